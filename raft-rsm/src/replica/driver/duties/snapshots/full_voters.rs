//! Lets a witness compact its log only up to an entry that all full voters have: see `witness.rs`.
//!
//! Suppose that the leader and the witness have committed entries while the other full node was down, and that the
//! leader then loses its disk. Only the witness's log can still give these entries to that node.
//!
//! A full witness also compacts if a later entry than its last one is committed. A majority has then stored its whole
//! log without it, as for a leader's snapshot. Otherwise it could never store the removal of the voter for which it
//! waits, because that comes after the commands that it has dropped.

use std::time::Duration;

use raft_core::{Incarnation, LogIndex, Member};

use super::{Action, State};
use crate::grace::Grace;
use crate::maps::map_of;
use crate::status::Status;
use crate::witness;

/// The full voters that have confirmed the last entry of one stub.
#[derive(Default)]
pub(super) struct FullVoters {
    confirmed: Vec<Incarnation>,
    /// The highest commit index that a voter has reported.
    commit: LogIndex,
    grace: Grace,
    ask_at: Duration,
}

impl FullVoters {
    /// Records the status of a node. Its entries up to `commit` are final, and those up to `durable` survive a crash.
    pub(super) fn take_status(&mut self, status: &Status, last: LogIndex, state: &State) {
        let Status { id, incarnation, commit, durable, .. } = *status;
        if !state.node.configuration().is_voter_as(id, incarnation) {
            return;
        }
        if commit.min(durable) >= last && !self.confirmed.contains(&incarnation) {
            self.confirmed.push(incarnation);
        }
        self.commit = self.commit.max(commit);
    }

    /// Asks the full voters until all have confirmed the entry `last`. Returns when to ask again, or `None` if the
    /// witness may compact its log.
    pub(super) fn ask(
        &mut self,
        last: LogIndex,
        is_full: bool,
        state: &mut State,
    ) -> Option<Duration> {
        // The entries that a witness has lost may have been committed with its help.
        let lost = state.node.lost().map_or(LogIndex::ZERO, |it| it.index);
        if is_full && self.commit > state.node.last().index.max(lost) {
            return None;
        }
        let members = state.node.configuration().clone();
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
fn full_witness_compacts_if_the_others_commit_without_it() {
    let (mut state, _) = crate::replica::driver::fixtures::leader_with_witness();
    let stub = state.node.last().index;
    let mut status = crate::testing::status::new_status(state.node.id(), Default::default());
    status.incarnation = state.node.incarnation();
    let mut voters = FullVoters::default();
    for (commit, is_full, waits) in
        [(stub, true, true), (stub.next(), false, true), (stub.next(), true, false)]
    {
        status.commit = commit;
        voters.take_status(&status, stub, &state);
        assert_eq!(voters.ask(stub, is_full, &mut state).is_some(), waits);
    }
    state.node.set_lost(raft_core::EntryId::new(state.node.term(), stub.next()));
    assert!(voters.ask(stub, true, &mut state).is_some());
}
