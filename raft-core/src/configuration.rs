//! The members of a cluster: their ids, incarnations and addresses.

use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::fmt;

use crate::NodeId;

/// Identifies one data directory of a node. A node that has lost its disk starts with a new
/// incarnation, since it has forgotten its votes and acknowledgements.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Incarnation(pub u64);

impl Incarnation {
    /// A reserved incarnation that no data directory has. It marks a voter that is being replaced by a new
    /// incarnation. The mark can also remain after such a replacement has failed. Since no node has this
    /// incarnation, no vote and no acknowledgement counts for such a voter.
    ///
    /// If a later membership change gives no incarnation for such a member, the member's incarnation becomes
    /// unknown (`None`) again. The leader then learns it from a response ([`Member::incarnation`]).
    pub const NOBODY: Incarnation = Incarnation(u64::MAX);
}

impl fmt::Display for Incarnation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// One member of a configuration.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Member {
    /// The id of the node.
    pub id: NodeId,
    /// The only incarnation that can vote and acknowledge entries for this member. `None` if it is
    /// not known yet.
    ///
    /// Once a member without a known incarnation has responded, the leader appends a configuration that names
    /// the member's incarnation. If the member is a voter, the leader accepts the response only if
    /// [`crate::Envelope::is_meant`] is `true`. A node that has lost its disk sets that flag to `false`, so
    /// it cannot take the voter's place.
    pub incarnation: Option<Incarnation>,
    /// The address at which the node listens, in the form that the transport uses. May be empty.
    pub address: String,
}

impl Member {
    /// The maximum length of an address, in bytes.
    pub const ADDRESS_BYTES_MAX: usize = 512;

    /// Creates a member without a known incarnation.
    #[must_use]
    pub fn new(id: NodeId, address: impl Into<String>) -> Member {
        Member { id, incarnation: None, address: address.into() }
    }

    /// Creates a member with this incarnation.
    #[must_use]
    pub fn of_incarnation(
        id: NodeId,
        incarnation: Incarnation,
        address: impl Into<String>,
    ) -> Member {
        Member { id, incarnation: Some(incarnation), address: address.into() }
    }

    /// Returns whether this member is node `id` with `incarnation`. If the member's incarnation is
    /// not known, any incarnation matches.
    #[must_use]
    pub fn is(&self, id: NodeId, incarnation: Incarnation) -> bool {
        self.id == id && self.incarnation.is_none_or(|own| own == incarnation)
    }

    /// Whether votes and acknowledgements that `sender` sends count as those of this voter.
    pub(crate) fn matches_sender(&self, sender: Sender) -> bool {
        self.id == sender.id
            && self.incarnation.map_or(sender.is_meant, |own| own == sender.incarnation)
    }
}

/// The sender of a message, as its [`crate::Envelope`] describes it.
#[derive(Copy, Clone, Debug)]
#[cfg_attr(feature = "model", derive(Hash))]
pub(crate) struct Sender {
    pub(crate) id: NodeId,
    pub(crate) incarnation: Incarnation,
    pub(crate) is_meant: bool,
}

/// The members of a cluster (§6).
///
/// A joint configuration has two sets of voters. Every decision then needs a majority of each set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Configuration {
    /// The sets of members. They are in an `Arc` to make clones cheap, because each [`crate::Applies`]
    /// contains a clone of the configuration.
    sets: Arc<Sets>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
struct Sets {
    /// The voters. In a joint configuration, the voters of the new configuration.
    voters: Vec<Member>,
    /// In a joint configuration, the voters of the old configuration. Otherwise empty.
    outgoing: Vec<Member>,
    /// The members without a vote. In a joint configuration, they include the outgoing voters that
    /// become learners.
    learners: Vec<Member>,
}

impl Configuration {
    /// The maximum number of members that a change of membership can lead to.
    pub const MEMBERS_MAX: usize = 128;

    /// Creates a configuration without addresses, in which all members have incarnation 0. Use it
    /// if the driver does not distinguish incarnations.
    ///
    /// A repeated id counts once. If an id is in both `voters` and `learners`, the node is a voter.
    #[must_use]
    pub fn new(
        voters: impl IntoIterator<Item = NodeId>,
        learners: impl IntoIterator<Item = NodeId>,
    ) -> Configuration {
        Configuration::joint(voters, [], learners)
    }

    /// Creates a joint configuration for the change from the voters `outgoing` to the voters
    /// `incoming` (§6). As with [`Configuration::new`], the members have no address, and their
    /// incarnation is 0.
    #[must_use]
    pub fn joint(
        incoming: impl IntoIterator<Item = NodeId>,
        outgoing: impl IntoIterator<Item = NodeId>,
        learners: impl IntoIterator<Item = NodeId>,
    ) -> Configuration {
        fn member(id: NodeId) -> Member {
            Member::of_incarnation(id, Incarnation(0), "")
        }
        Configuration::of_members(
            incoming.into_iter().map(member),
            outgoing.into_iter().map(member),
            learners.into_iter().map(member),
        )
    }

    /// Creates a configuration of these members. `outgoing` is empty unless the configuration is
    /// joint.
    ///
    /// If an id occurs several times in one set, only the first member with this id is kept. A
    /// learner is left out if `voters` contains it with the same incarnation.
    #[must_use]
    pub fn of_members(
        voters: impl IntoIterator<Item = Member>,
        outgoing: impl IntoIterator<Item = Member>,
        learners: impl IntoIterator<Item = Member>,
    ) -> Configuration {
        Configuration::of_lists(
            Vec::from_iter(voters),
            Vec::from_iter(outgoing),
            Vec::from_iter(learners),
        )
    }

    /// This function is not generic, because each caller would otherwise compile three sorts of its own.
    fn of_lists(
        voters: Vec<Member>,
        outgoing: Vec<Member>,
        learners: Vec<Member>,
    ) -> Configuration {
        let voters = sorted(voters);
        let outgoing = sorted(outgoing);
        let mut learners = sorted(learners);
        let votes = |learner: &Member| {
            voters.iter().any(|v| v.id == learner.id && v.incarnation == learner.incarnation)
        };
        learners.retain(|learner| !votes(learner));
        Configuration { sets: Arc::new(Sets { voters, outgoing, learners }) }
    }

    /// Returns the voters, sorted by id. In a joint configuration, these are the voters of the new
    /// configuration.
    #[must_use]
    pub fn voters(&self) -> &[Member] {
        &self.sets.voters
    }

    /// Returns the voters of the old configuration, sorted by id, if this configuration is joint.
    /// Otherwise returns an empty slice.
    #[must_use]
    pub fn outgoing(&self) -> &[Member] {
        &self.sets.outgoing
    }

    /// Returns the members without a vote, sorted by id. In a joint configuration, they include the
    /// outgoing voters that become learners.
    #[must_use]
    pub fn learners(&self) -> &[Member] {
        &self.sets.learners
    }

    /// Returns whether the configuration is joint, so that decisions need majorities of two sets of
    /// voters.
    #[must_use]
    pub fn is_joint(&self) -> bool {
        !self.sets.outgoing.is_empty()
    }

    /// Returns whether node `id` is a voter, with any incarnation.
    #[must_use]
    pub fn is_voter(&self, id: NodeId) -> bool {
        self.all_voters().any(|voter| voter.id == id)
    }

    /// Returns whether node `id` is a voter with this incarnation. If the voter's incarnation is
    /// not known, any incarnation matches.
    #[must_use]
    pub fn is_voter_as(&self, id: NodeId, incarnation: Incarnation) -> bool {
        self.all_voters().any(|voter| voter.is(id, incarnation))
    }

    /// Whether `sender` is a voter, so that its votes and acknowledgements count.
    pub(crate) fn matches_sender(&self, sender: Sender) -> bool {
        self.all_voters().any(|voter| voter.matches_sender(sender))
    }

    /// Whether node `id` is a voter without a known incarnation.
    pub(crate) fn has_unnamed_voter(&self, id: NodeId) -> bool {
        self.all_voters().any(|voter| voter.id == id && voter.incarnation.is_none())
    }

    /// Returns whether node `id` is a voter or a learner.
    #[must_use]
    pub fn contains(&self, id: NodeId) -> bool {
        self.member(id).is_some()
    }

    /// Returns the member with this id. If a new incarnation is replacing an old one, returns the
    /// new one.
    #[must_use]
    pub fn member(&self, id: NodeId) -> Option<&Member> {
        self.every_incarnation().find(|member| member.id == id)
    }

    /// Returns each member once, with its newest incarnation, sorted by id.
    #[must_use]
    pub fn members(&self) -> Vec<&Member> {
        let mut members: Vec<&Member> = self.every_incarnation().collect();
        // The sort is stable, so the newest incarnation of each member stays the first.
        members.sort_by_key(|member| member.id);
        members.dedup_by_key(|member| member.id);
        members
    }

    /// Returns the same members without their incarnations. Use it for the first start of a
    /// cluster, when the incarnations are not known yet.
    #[must_use]
    pub fn unnamed(&self) -> Configuration {
        let unnamed = |member: &Member| Member { incarnation: None, ..member.clone() };
        Configuration::of_members(
            self.voters().iter().map(unnamed),
            self.outgoing().iter().map(unnamed),
            self.learners().iter().map(unnamed),
        )
    }

    /// Returns the configuration with `member` as a voter, in place of any member with the same id.
    #[must_use]
    pub fn with_voter(&self, member: Member) -> Configuration {
        let (voters, learners) = self.without(member.id);
        Configuration::of_members(voters.into_iter().chain([member]), [], learners)
    }

    /// Returns the configuration with `member` as a learner, in place of any member with the same
    /// id.
    #[must_use]
    pub fn with_learner(&self, member: Member) -> Configuration {
        let (voters, learners) = self.without(member.id);
        Configuration::of_members(voters, [], learners.into_iter().chain([member]))
    }

    /// Returns the configuration without node `id`.
    #[must_use]
    pub fn without_member(&self, id: NodeId) -> Configuration {
        let (voters, learners) = self.without(id);
        Configuration::of_members(voters, [], learners)
    }

    fn without(&self, id: NodeId) -> (Vec<Member>, Vec<Member>) {
        let others = |set: &[Member]| set.iter().filter(|m| m.id != id).cloned().collect();
        (others(self.voters()), others(self.learners()))
    }

    /// Returns the joint configuration for the change from this configuration to `target` (§6).
    /// This configuration must not be joint itself.
    pub(crate) fn towards(&self, target: &Configuration) -> Configuration {
        let outgoing = self.voters().iter().map(|voter| {
            let same = target.member(voter.id).is_none_or(|m| m.incarnation == voter.incarnation);
            let mut voter = voter.clone();
            if !same {
                // The target replaces this voter by another incarnation. The old incarnation has
                // lost its disk, and the new one has never voted or acknowledged entries as one of
                // the old voters. So neither incarnation counts among the old voters.
                voter.incarnation = Some(Incarnation::NOBODY);
            }
            voter
        });
        Configuration::of_members(
            target.voters().iter().cloned(),
            outgoing,
            target.learners().iter().cloned(),
        )
    }

    /// Whether a majority of the current voters can still vote and acknowledge entries while the
    /// cluster changes to `target`. A voter cannot do so if its incarnation is
    /// [`Incarnation::NOBODY`], or if `target` names another incarnation for it.
    pub(crate) fn stays_a_quorum_in(&self, target: &Configuration) -> bool {
        let stays = |voter: &&Member| {
            voter.incarnation != Some(Incarnation::NOBODY)
                && target.member(voter.id).is_none_or(|m| m.incarnation == voter.incarnation)
        };
        self.voters().iter().filter(stays).count() > self.voters().len() / 2
    }

    /// Returns the configuration that follows this joint one (§6).
    pub(crate) fn after_joint(&self) -> Configuration {
        let voters = self.voters();
        let learners = self.learners();
        Configuration::of_members(voters.iter().cloned(), [], learners.iter().cloned())
    }

    /// Returns a copy of this configuration that omits each learner with the same id as a voter. Such a
    /// learner is a new incarnation that is meant to replace the voter. Returns `None` if there is no such
    /// learner.
    pub(crate) fn without_learning_voters(&self) -> Option<Configuration> {
        let votes = |learner: &&Member| self.is_voter(learner.id);
        self.learners().iter().find(votes)?;
        let learners = self.learners().iter().filter(|learner| !votes(learner)).cloned();
        let voters = self.voters().iter().cloned();
        let outgoing = self.outgoing().iter().cloned();
        Some(Configuration::of_members(voters, outgoing, learners))
    }

    /// Returns `target` with its missing incarnations and addresses copied from this configuration.
    /// [`Incarnation::NOBODY`] is not copied, because it identifies no data directory. Such a
    /// member stays without an incarnation.
    pub(crate) fn complete(&self, target: &Configuration) -> Configuration {
        let complete = |member: &Member| {
            let mut member = member.clone();
            if let Some(known) = self.member(member.id) {
                if member.incarnation.is_none() {
                    let known = known.incarnation;
                    member.incarnation = known.filter(|known| *known != Incarnation::NOBODY);
                }
                if member.address.is_empty() {
                    member.address.clone_from(&known.address);
                }
            }
            member
        };
        Configuration::of_members(
            target.voters().iter().map(complete),
            [],
            target.learners().iter().map(complete),
        )
    }

    /// Returns this configuration, but each member without an incarnation gets the one that `known`
    /// returns.
    pub(crate) fn with_incarnations(
        &self,
        known: impl Fn(NodeId) -> Option<Incarnation>,
    ) -> Configuration {
        // No incarnation is missing, so return a clone, which shares its memory with `self`.
        if !self.is_joint() && self.names_all_incarnations() {
            return self.clone();
        }
        let name = |member: &Member| {
            let incarnation = member.incarnation.or_else(|| known(member.id));
            Member { incarnation, ..member.clone() }
        };
        Configuration::of_members(
            self.voters().iter().map(name),
            self.outgoing().iter().map(name),
            self.learners().iter().map(name),
        )
    }

    /// Whether the incarnations of all voters and learners are known.
    pub(crate) fn names_all_incarnations(&self) -> bool {
        let Sets { voters, outgoing: _, learners } = &*self.sets;
        let is_named = |member: &Member| member.incarnation.is_some();
        voters.iter().all(is_named) && learners.iter().all(is_named)
    }

    /// Whether both configurations have the same voters with the same incarnations. A change
    /// between them needs no joint configuration.
    pub(crate) fn has_voters_of(&self, other: &Configuration) -> bool {
        let names =
            |set: &[Member]| -> Vec<_> { set.iter().map(|m| (m.id, m.incarnation)).collect() };
        names(self.voters()) == names(other.voters())
            && names(self.outgoing()) == names(other.outgoing())
    }

    /// Returns the approximate size in bytes of the stored configuration.
    pub(crate) fn len_bytes(&self) -> usize {
        const MEMBER_BYTES: usize = 32;
        self.every_incarnation().map(|member| MEMBER_BYTES + member.address.len()).sum()
    }

    fn all_voters(&self) -> impl Iterator<Item = &Member> {
        self.sets.voters.iter().chain(&self.sets.outgoing)
    }

    /// Returns all members. A node occurs twice if a new incarnation is replacing an old one. While the new
    /// incarnation catches up, the node is both a learner and a voter. In a joint configuration, it is both a
    /// new and an outgoing voter. The newest incarnation comes first.
    pub(crate) fn every_incarnation(&self) -> impl Iterator<Item = &Member> {
        self.sets.learners.iter().chain(self.all_voters())
    }
}

fn sorted(mut members: Vec<Member>) -> Vec<Member> {
    members.sort_by_key(|member| member.id);
    members.dedup_by_key(|member| member.id);
    members
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids<'a>(members: impl IntoIterator<Item = &'a Member>) -> Vec<u64> {
        members.into_iter().map(|member| member.id.0).collect()
    }

    fn member(id: u64, incarnation: u64) -> Member {
        Member::of_incarnation(NodeId(id), Incarnation(incarnation), "")
    }

    #[test]
    fn members_include_both_voter_sets_and_learners() {
        let joint = Configuration::joint([1, 2].map(NodeId), [2, 3].map(NodeId), [NodeId(4)]);
        assert_eq!(ids(joint.voters()), [1, 2]);
        assert_eq!(ids(joint.outgoing()), [2, 3]);
        assert_eq!(ids(joint.learners()), [4]);
        assert_eq!(ids(joint.members()), [1, 2, 3, 4]);
        for id in 0..6 {
            assert_eq!(joint.contains(NodeId(id)), (1..=4).contains(&id), "{id}");
        }
    }

    #[test]
    fn joint_configuration_ignores_replaced_incarnation() {
        let old = Configuration::of_members([1, 2, 3].map(|id| member(id, 7)), [], []);
        let target = old.with_learner(member(3, 8));
        assert_eq!((ids(target.voters()), ids(target.learners())), (vec![1, 2], vec![3]));
        let joint = old.towards(&target);
        assert!(joint.is_voter_as(NodeId(2), Incarnation(7)));
        for incarnation in [7, 8] {
            assert!(!joint.is_voter_as(NodeId(3), Incarnation(incarnation)));
        }
        assert_eq!(joint.member(NodeId(3)), Some(&member(3, 8)));
        assert_eq!(joint.after_joint(), target);
    }

    #[test]
    fn complete_fills_open_fields_from_current_members() {
        let known = Member::of_incarnation(NodeId(1), Incarnation(7), "a:1");
        let old = Configuration::of_members([known.clone()], [], []);
        let moved = Member::new(NodeId(1), "b:1");
        let target = Configuration::of_members([moved, Member::new(NodeId(2), "")], [], []);
        let complete = old.complete(&target);
        assert_eq!(complete.voters()[0].incarnation, Some(Incarnation(7)));
        assert_eq!(complete.voters()[0].address, "b:1");
        assert_eq!(complete.voters()[1].incarnation, None);
        assert!(!old.has_voters_of(&complete));
        let same = Configuration::of_members([Member::new(NodeId(1), "")], [], []);
        assert_eq!(old.complete(&same), old);
    }

    use alloc::vec;

    #[test]
    fn outgoing_voters_get_their_incarnations_too() {
        let named = Configuration::joint([NodeId(1)], [NodeId(2)], []);
        let outgoing = [Member::new(NodeId(2), "")];
        let partly = Configuration::of_members(named.voters().to_vec(), outgoing, []);
        assert_eq!(partly.with_incarnations(|_| Some(Incarnation(0))), named);
    }

    #[test]
    fn unnamed_configuration_keeps_ids_and_addresses() {
        let named = |id| [Member::of_incarnation(NodeId(id), Incarnation(7), "host:1")];
        let unnamed = |id| [Member::new(NodeId(id), "host:1")];
        let configuration = Configuration::of_members(named(1), named(2), named(3));
        let expected = Configuration::of_members(unnamed(1), unnamed(2), unnamed(3));
        assert_eq!(configuration.unnamed(), expected);
    }

    #[test]
    fn size_counts_32_bytes_and_the_address_of_each_member() {
        let voters = [Member::new(NodeId(1), "host:1"), Member::new(NodeId(2), "")];
        assert_eq!(Configuration::of_members(voters, [], []).len_bytes(), 70);
    }
}
