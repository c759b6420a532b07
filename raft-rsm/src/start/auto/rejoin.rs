//! Lets a node replace its former incarnation in the configuration, without an operator's help.
//!
//! The node asks the leader for this membership change. The leader carries it out only if its configuration
//! still contains the node's id at the node's address, so a removed node stays removed.

use std::pin::pin;
use std::time::Duration;

use futures::future::select;
use raft_core::{Configuration, Member};
use tracing::Instrument;

use super::claims::Claims;
use super::decision::Own;
use super::poll::{Asker, request};
use super::{ASK_AGAIN, Automatic};
use crate::codec::protocol::{Failure, Kind};
use crate::grace::Grace;
use crate::replica::wait::WaitKind;
use crate::storage::consent::Consent;
use crate::transport::request::identify;
use crate::versions::FIRST;
use crate::{Identity, MembershipError, Raft, Status};

/// How often a node checks that it is still a member, once its membership is committed.
pub(super) const LOOK_AGAIN: Duration = Duration::from_secs(1);

const ADMISSION: &str = "the leader to send its log and to admit this node";

impl Automatic {
    /// Starts a task that watches the configuration. Whenever the configuration contains another incarnation
    /// of this node, the task asks the leader to replace that incarnation with the node's current one. The
    /// task ends when the node stops.
    pub(crate) fn keep_place(self, raft: Raft<()>, identity: Identity) {
        // The configuration may still name an earlier incarnation of this node. The status must
        // then show at once that the node waits, even before the task below has run.
        if !has_place(&raft.status().configuration, &self.own(identity)) {
            raft.set_usual_wait(ADMISSION.to_owned(), &mut Grace::default(), self.runtime.now());
        }
        let runtime = self.runtime.clone();
        let task = async move {
            select(pin!(raft.stopped()), pin!(self.watch_place(&raft, identity))).await;
        };
        runtime.spawn("rejoin", Box::pin(task.in_current_span()));
    }

    pub(super) fn own(&self, identity: Identity) -> Own<'_> {
        Own {
            id: identity.node,
            incarnation: identity.incarnation,
            address: self.address.as_deref(),
            list: &self.cluster,
            program: &self.program,
            pinned: Some(identity.cluster),
            consent: &Consent::Missing,
        }
    }

    async fn watch_place(&self, raft: &Raft<()>, identity: Identity) {
        let own = self.own(identity);
        let mut asker = Asker::new(self, own.id);
        // The last log index at the moment when this incarnation first appeared in the configuration. Once this
        // index is committed, so is the node's membership.
        let mut placed_at = None;
        let mut claims = Claims::default();
        let mut grace = Grace::default();
        loop {
            let status = raft.status();
            let is_placed = has_place(&status.configuration, &own);
            // A new leader may truncate the log, so lower `placed_at` if the log has become shorter.
            let last = status.last.index;
            placed_at = is_placed.then(|| placed_at.map_or(last, |index| last.min(index)));
            let is_committed = placed_at.is_some_and(|index| index <= status.commit);
            if is_committed {
                raft.set_waits_for(claims.check(raft, identity).await);
            }
            // A large state may take long to arrive, and the leader warns if this node does not catch up.
            if is_committed || !status.catching_up.is_empty() {
                grace = Grace::default();
            }
            // A node with the wrong program would never catch up, and would block other membership changes.
            let may_ask = raft.wait_kind() != Some(WaitKind::Program);
            if may_ask && (!is_placed || status.leader.is_none()) {
                let text = self.ask_for_place(&own, &status, &mut asker).await;
                // Set `waits_for` only if the configuration still lacks this incarnation. A member that merely
                // has no leader during an election does not count as waiting.
                if !has_place(&raft.status().configuration, &own) {
                    raft.set_usual_wait(text, &mut grace, self.runtime.now());
                }
            }
            self.runtime.sleep(if is_committed { LOOK_AGAIN } else { ASK_AGAIN }).await;
        }
    }

    /// Asks the leader to replace the node's former incarnation, if that is necessary and allowed.
    /// Returns what the node waits for.
    async fn ask_for_place(&self, own: &Own<'_>, status: &Status, asker: &mut Asker) -> String {
        let poll = asker.poll(false).await;
        let leader = match own.leader_with_place(&poll) {
            Ok((_, leader)) => leader,
            Err(text) => return text,
        };
        let catches_up = || ADMISSION.to_owned();
        let place = leader.configuration.member(own.id);
        let Some(place) = place.filter(|_| !has_place(&leader.configuration, own)) else {
            return catches_up();
        };
        if !may_follow(&status.configuration, &leader.configuration, own) {
            return format!(
                "an operator: node {} leads another cluster with the same id",
                leader.id
            );
        }
        if let Ok(there) = identify(&*asker.running, &place.address, self.patience).await
            && there.incarnation != own.incarnation
        {
            return format!("the end of the other process that answers at {}", place.address);
        }
        let member = Member { incarnation: Some(own.incarnation), ..place.clone() };
        let connector = &*asker.running;
        let wait = self.patience;
        match request::<Configuration>(connector, leader.id, (Kind::Rejoin, FIRST), &member, wait)
            .await
        {
            Ok(Err(Failure::Membership(error @ MembershipError::Invalid { .. }))) => {
                format!("the leader, which refuses to admit this node: {error}")
            }
            Ok(Err(Failure::NotAdmitted { problem })) => {
                format!("the leader, which refuses to admit this node: {problem}")
            }
            // If the request times out, the leader still continues the membership change. Each further `Rejoin`
            // request gives this node more time to catch up.
            Ok(_) => catches_up(),
            Err(reason) => format!("{ADMISSION} ({})", reason.text),
        }
    }
}

pub(super) fn all_members(configuration: &Configuration) -> impl Iterator<Item = &Member> {
    configuration.voters().iter().chain(configuration.outgoing()).chain(configuration.learners())
}

/// Whether the configuration contains this incarnation of the node, and no other one.
fn has_place(configuration: &Configuration, own: &Own<'_>) -> bool {
    let mut places = all_members(configuration).filter(|member| member.id == own.id);
    configuration.contains(own.id) && places.all(|place| place.incarnation == Some(own.incarnation))
}

/// Whether this node, whose configuration is `ours`, may rejoin through a leader whose configuration is
/// `theirs`. Two clusters that were started by hand can have the same id, and a member of one must not bring
/// its log into the other. So if this incarnation is a member in `ours`, the two configurations must have at
/// least one incarnation in common.
fn may_follow(ours: &Configuration, theirs: &Configuration, own: &Own<'_>) -> bool {
    let named = |configuration| all_members(configuration).filter_map(|member| member.incarnation);
    let is_member = named(ours).any(|incarnation| incarnation == own.incarnation);
    !is_member || named(ours).any(|one| named(theirs).any(|other| one == other))
}

#[cfg(test)]
mod tests {
    use raft_core::{Incarnation, NodeId};

    use super::*;

    fn voters(incarnations: [u64; 3]) -> Configuration {
        let member = |(id, own)| Member::of_incarnation(NodeId(id), Incarnation(own), "");
        Configuration::of_members((1..).zip(incarnations).map(member), [], [])
    }

    fn with_node_2(check: impl FnOnce(&Own<'_>)) {
        let list = "2=h:2".parse().unwrap();
        let id = NodeId(2);
        let incarnation = Incarnation(20);
        let program = &Default::default();
        check(&Own {
            id,
            incarnation,
            address: None,
            list: &list,
            program,
            pinned: None,
            consent: &Consent::Missing,
        });
    }

    #[test]
    fn node_has_no_place_while_it_replaces_a_voter() {
        let learner = Member::of_incarnation(NodeId(2), Incarnation(20), "");
        let staged =
            Configuration::of_members(voters([10, 21, 30]).voters().to_vec(), [], [learner]);
        with_node_2(|own| {
            assert!(has_place(&voters([10, 20, 30]), own));
            assert!(!has_place(&staged, own));
            assert!(!has_place(&Configuration::default(), own));
        });
    }

    #[test]
    fn member_asks_no_leader_of_another_founding() {
        with_node_2(|own| {
            assert!(!may_follow(&voters([10, 20, 30]), &voters([11, 21, 31]), own));
            assert!(may_follow(&voters([10, 20, 30]), &voters([10, 21, 31]), own));
            assert!(may_follow(&Configuration::default(), &voters([11, 21, 31]), own));
        });
    }
}
