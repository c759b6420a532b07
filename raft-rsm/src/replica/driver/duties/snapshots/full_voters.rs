//! Lets a witness compact its log only up to an entry that all full voters have: see `witness.rs`.
//!
//! Suppose that the leader and the witness have committed entries while the other full node was down, and that the
//! leader then loses its disk. Only the witness's log can still give these entries to that node.

use std::time::Duration;

use raft_core::{Configuration, Incarnation, LogIndex, Member};

use super::{Action, State};
use crate::grace::Grace;
use crate::maps::map_of;
use crate::status::Status;
use crate::witness;

/// The full voters that have confirmed the last entry of one stub.
#[derive(Default)]
pub(super) struct FullVoters {
    confirmed: Vec<Incarnation>,
    /// A voter's commit index, with the configuration that is committed there. A full witness stores no further
    /// commands, so its own log may never get the removal of the voter for which it waits.
    told: Option<(LogIndex, Configuration)>,
    grace: Grace,
    ask_at: Duration,
}

impl FullVoters {
    /// Records the status of a node. Its entries up to `commit` are final, and those up to `durable` survive a crash.
    pub(super) fn take_status(&mut self, status: &Status, last: LogIndex, state: &State) {
        let Status { id, incarnation, commit, durable, .. } = *status;
        if !self.members(state).is_voter_as(id, incarnation) {
            return;
        }
        if commit.min(durable) >= last && !self.confirmed.contains(&incarnation) {
            self.confirmed.push(incarnation);
        }
        if commit >= status.last.index && self.told.as_ref().is_none_or(|(at, _)| *at < commit) {
            self.told = Some((commit, status.configuration.clone()));
        }
    }

    fn members<'s>(&'s self, state: &'s State) -> &'s Configuration {
        let newer = self.told.as_ref().filter(|(at, _)| *at > state.node.last().index);
        newer.map_or(state.node.configuration(), |(_, members)| members)
    }

    /// Asks the full voters until all have confirmed the entry `last`. Returns when to ask again, or `None` if the
    /// witness may compact its log.
    pub(super) fn ask(&mut self, last: LogIndex, state: &mut State) -> Option<Duration> {
        let members = self.members(state).clone();
        let voters = members.voters().iter().chain(members.outgoing());
        let full = Vec::from_iter(voters.filter(|it| !witness::is_witness(it)));
        let has_confirmed =
            |it: &Member| it.incarnation.is_some_and(|it| self.confirmed.contains(&it));
        let missing = Vec::from_iter(full.iter().filter(|it| !has_confirmed(it)).map(|it| it.id.0));
        if missing.is_empty() && !full.is_empty() {
            return None;
        }
        if self.ask_at <= state.now {
            let addresses = map_of(full.iter().map(|it| (it.id, it.address.clone())));
            let peers = Vec::from_iter(addresses.keys().copied());
            if self.grace.runs_out(true, state.now) {
                tracing::warn!(
                    node = %state.node.id(), nodes = ?missing, entry = %last,
                    "the log of this witness grows until all full voters have confirmed this entry; check that these \
                     nodes run and that the witness can reach them, or remove them"
                );
            }
            let timeout = state.election_timeout();
            self.ask_at = state.after(timeout);
            state.actions.push(Action::LearnAddresses { addresses, dialers: Vec::new() });
            state.actions.extend(peers.into_iter().map(|peer| Action::AskStatus { peer, timeout }));
        }
        Some(self.ask_at)
    }
}

#[test]
fn witness_learns_of_a_removal_that_its_log_lacks() {
    use raft_core::NodeId;

    let (mut state, _) = crate::replica::driver::fixtures::leader_with_witness();
    let stub = state.node.last().index;
    let mut status = crate::testing::status::new_status(NodeId(1), Configuration::default());
    status.configuration = state.node.configuration().without_member(NodeId(2));
    status.incarnation = state.node.incarnation();
    status.last.index = stub.next();
    status.durable = stub.next();
    let mut voters = FullVoters::default();
    for (commit, waits) in [(stub, true), (stub.next(), false)] {
        status.commit = commit;
        voters.take_status(&status, stub, &state);
        assert_eq!(voters.ask(stub, &mut state).is_some(), waits);
    }
}
