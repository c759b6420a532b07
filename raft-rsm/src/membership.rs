//! Requests to change the members of a cluster.

use raft_core::{Configuration, Member, NodeId};
use serde::{Deserialize, Serialize};

/// A change of membership. Except for `To`, each change applies to the configuration that is in
/// force when the leader begins to carry it out.
///
/// If the change does not specify a member's incarnation ([`crate::Incarnation`]), the leader waits for a
/// message from that node to learn the current incarnation. So if a node has lost its disk and is added
/// again, its new incarnation replaces the former one. If the node is already a member as requested, but does
/// not answer the leader, the change fails with [`crate::MembershipError::NotHeard`].
///
/// If the requested configuration is already in force, the change succeeds and has no effect. So a change is
/// safe to repeat, and removing a node that is not a member succeeds too. The returned configuration shows
/// the resulting members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum MembershipChange {
    /// Replaces the whole configuration by this one.
    To(Configuration),
    /// Adds a voter, makes a learner a voter, or changes the address or the incarnation of a voter.
    /// A new voter first catches up as a learner.
    AddVoter(Member),
    /// Adds a learner, makes a voter a learner, or changes the address or the incarnation of a
    /// learner.
    AddLearner(Member),
    /// Removes a member.
    Remove(NodeId),
}

impl MembershipChange {
    /// Returns the change that replaces the former incarnation of `member`. A voter stays a voter, and a
    /// learner stays a learner. The change has no effect if `configuration` lacks the member's id, or if the
    /// member's address has changed and `may_move` is false.
    pub(crate) fn rejoin(
        member: Member,
        configuration: &Configuration,
        may_move: bool,
    ) -> MembershipChange {
        let former = configuration.member(member.id);
        let may_replace = former.is_some_and(|former| may_move || former.address == member.address);
        if !may_replace {
            MembershipChange::To(configuration.clone())
        } else if configuration.is_voter(member.id) {
            MembershipChange::AddVoter(member)
        } else {
            MembershipChange::AddLearner(member)
        }
    }

    /// The approximate size of the request in memory, in bytes.
    pub(crate) fn len_bytes(&self) -> usize {
        let one = |member: &Member| size_of::<Member>() + member.address.len();
        match self {
            MembershipChange::To(target) => {
                let sets = [target.voters(), target.outgoing(), target.learners()];
                sets.into_iter().flatten().map(one).sum()
            }
            MembershipChange::AddVoter(member) | MembershipChange::AddLearner(member) => {
                one(member)
            }
            MembershipChange::Remove(_) => 0,
        }
    }

    /// Returns the members that this change contains.
    pub(crate) fn members(&self) -> Vec<&Member> {
        match self {
            MembershipChange::To(target) => target.members(),
            MembershipChange::AddVoter(member) | MembershipChange::AddLearner(member) => {
                vec![member]
            }
            MembershipChange::Remove(_) => Vec::new(),
        }
    }

    /// Applies `map` to each member in this change, and returns the resulting change.
    pub(crate) fn map_members(self, map: impl Fn(Member) -> Member) -> MembershipChange {
        let all = |set: &[Member]| set.iter().cloned().map(&map).collect::<Vec<_>>();
        match self {
            MembershipChange::To(target) => MembershipChange::To(Configuration::of_members(
                all(target.voters()),
                all(target.outgoing()),
                all(target.learners()),
            )),
            MembershipChange::AddVoter(member) => MembershipChange::AddVoter(map(member)),
            MembershipChange::AddLearner(member) => MembershipChange::AddLearner(map(member)),
            MembershipChange::Remove(id) => MembershipChange::Remove(id),
        }
    }

    /// Returns the configuration that this change requests.
    pub(crate) fn target(self, configuration: &Configuration) -> Configuration {
        match self {
            MembershipChange::To(target) => target,
            MembershipChange::AddVoter(member) => configuration.with_voter(member),
            MembershipChange::AddLearner(member) => configuration.with_learner(member),
            MembershipChange::Remove(id) => configuration.without_member(id),
        }
    }
}

#[cfg(test)]
mod tests {
    use raft_core::Incarnation;

    use super::*;

    #[test]
    fn rejoin_keeps_the_role_and_adds_no_member() {
        let member =
            |id, own, address| Member::of_incarnation(NodeId(id), Incarnation(own), address);
        let of = |voter, learner| {
            Configuration::of_members([member(1, voter, "h:1")], [], [member(2, learner, "h:2")])
        };
        let after =
            |member| MembershipChange::rejoin(member, &of(10, 20), false).target(&of(10, 20));
        assert_eq!(after(member(1, 11, "h:1")), of(11, 20));
        assert_eq!(after(member(2, 21, "h:2")), of(10, 21));
        assert_eq!(after(member(2, 21, "other:2")), of(10, 20));
        assert_eq!(after(member(3, 31, "h:3")), of(10, 20));
    }
}
