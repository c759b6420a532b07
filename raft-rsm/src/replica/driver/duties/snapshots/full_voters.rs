//! Lets a witness compact its log only up to an entry that all full voters have: see `witness.rs`.
//!
//! Suppose that the leader and the witness have committed entries while the other full node was down, and that the
//! leader then loses its disk. Only the witness's log can still give these entries to that node.

use std::time::Duration;

use raft_core::{Incarnation, LogIndex, Member};

use super::{Action, State};
use crate::maps::map_of;
use crate::status::Status;
use crate::witness;

/// The witness logs a warning once it has asked this often.
const QUESTIONS_BEFORE_WARNING: u32 = 10;

/// The full voters that have confirmed the last entry of one stub.
#[derive(Default)]
pub(super) struct FullVoters {
    confirmed: Vec<Incarnation>,
    questions: u32,
    ask_at: Duration,
}

impl FullVoters {
    /// Records the status of a node. Its entries up to `commit` are final, and those up to `durable` survive a crash.
    pub(super) fn take_status(&mut self, status: &Status, last: LogIndex, state: &State) {
        let Status { id, incarnation, commit, durable, .. } = *status;
        if commit.min(durable) >= last
            && state.node.configuration().is_voter_as(id, incarnation)
            && !self.confirmed.contains(&incarnation)
        {
            self.confirmed.push(incarnation);
        }
    }

    /// Asks the full voters that have not confirmed the entry `last`. Returns when to ask again, or `None` if the
    /// witness may compact its log.
    pub(super) fn ask(&mut self, last: LogIndex, state: &mut State) -> Option<Duration> {
        let members = state.node.configuration().clone();
        let voters = members.voters().iter().chain(members.outgoing());
        let full = Vec::from_iter(voters.filter(|it| !witness::is_witness(it)));
        let has_confirmed =
            |it: &Member| it.incarnation.is_some_and(|it| self.confirmed.contains(&it));
        let missing = full.iter().filter(|it| !has_confirmed(it));
        let addresses = map_of(missing.map(|it| (it.id, it.address.clone())));
        if addresses.is_empty() && !full.is_empty() {
            return None;
        }
        if self.ask_at <= state.now {
            let peers = Vec::from_iter(addresses.keys().copied());
            self.questions = self.questions.saturating_add(1);
            if self.questions == QUESTIONS_BEFORE_WARNING {
                tracing::warn!(
                    node = %state.node.id(), nodes = ?Vec::from_iter(peers.iter().map(|id| id.0)), entry = %last,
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
