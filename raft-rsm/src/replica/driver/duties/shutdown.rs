//! Decides when a node that shuts down may stop.
//!
//! A leader first waits for the transfer of its leadership, for at most one election timeout, and keeps answering
//! callers during this time. A node that has applied entries early also uses this time to write them to its disk.
//! The only voter answers the commands in its log itself, and records their results. A former leader answers the commands that it has
//! accepted. A node with none of these tasks stops at once.

use std::time::Duration;

use super::NEVER;
use super::identity_check::votes_alone;
use super::succession::stays_leader;
use crate::error::StopReason;
use crate::replica::driver::callers::Callers;
use crate::replica::driver::state::State;

/// A longer election timeout only serves to prevent elections, and says nothing about the time for a transfer.
const ELECTION_TIMEOUT_MAX: Duration = Duration::from_hours(1);

/// The wait of a node whose election timeout is above [`ELECTION_TIMEOUT_MAX`].
const FALLBACK_WAIT: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct Shutdown {
    /// The latest time at which the node stops. Set only during a shutdown.
    leaving_until: Option<Duration>,
}

impl Shutdown {
    /// Begins the shutdown, after the attempt to hand over. Returns [`StopReason::Shutdown`] if the node may stop
    /// at once.
    pub(super) fn begin(
        &mut self,
        asked_at: Duration,
        state: &State,
        callers: &Callers,
        owes_record: bool,
    ) -> Result<(), StopReason> {
        let transfers = state.node.transferring().is_some();
        let owes_answers = !state.leads() && callers.wait_for_entries();
        let wait = if answers_alone(state, callers, owes_record) {
            state.options.shutdown_timeout.saturating_sub(state.now.saturating_sub(asked_at))
        } else if transfers || owes_answers || state.is_ahead_of_disk() {
            let timeout = state.election_timeout();
            if timeout > ELECTION_TIMEOUT_MAX { FALLBACK_WAIT } else { timeout }
        } else {
            return Err(StopReason::Shutdown);
        };
        self.leaving_until = Some(state.after(wait));
        Ok(())
    }

    pub(super) fn has_begun(&self) -> bool {
        self.leaving_until.is_some()
    }

    pub(super) fn next_deadline(&self) -> Duration {
        self.leaving_until.unwrap_or(NEVER)
    }

    /// Returns [`StopReason::Shutdown`] if the node is shutting down and may stop now.
    pub(super) fn settle(
        &self,
        state: &State,
        callers: &Callers,
        owes_record: bool,
    ) -> Result<(), StopReason> {
        let Some(until) = self.leaving_until else { return Ok(()) };
        let has_handed_over = !state.leads() && !callers.wait_for_entries();
        let has_no_successor = stays_leader(state) && !answers_alone(state, callers, owes_record);
        let is_done = (has_handed_over || has_no_successor) && !state.is_ahead_of_disk();
        if until <= state.now && state.is_ahead_of_disk() {
            tracing::warn!(node = %state.node.id(), "the disk is too slow: only other nodes have the latest commands");
        }
        match until <= state.now || is_done {
            true => Err(StopReason::Shutdown),
            false => Ok(()),
        }
    }
}

/// Whether this node leads as the only voter, and callers wait for entries in its log, or a record is missing.
fn answers_alone(state: &State, callers: &Callers, owes_record: bool) -> bool {
    state.leads()
        && votes_alone(state.node.configuration(), state.node.id())
        && (callers.wait_for_entries() || owes_record)
}

#[cfg(test)]
mod tests {
    use raft_core::NodeId;

    use super::*;
    use crate::replica::driver::fixtures::*;
    use crate::replica::responder::Proposer;

    /// A host stops a removed leader at once, and an operator stops a leader right after its transfer.
    #[test]
    fn former_leader_stops_after_it_has_answered_its_commands() {
        let (mut state, mut others) = leader_with_followers();
        let mut callers = Callers::default();
        let (caller, _receipt) = caller();
        callers.add_proposal(state.node.last(), Proposer::Command(caller), &state);
        state.node.transfer_leadership(Some(NodeId(3))).unwrap();
        exchange(&mut state, &mut others);
        assert!(!state.leads());
        let mut shutdown = Shutdown::default();
        assert_eq!(shutdown.begin(state.now, &state, &callers, false), Ok(()));
        assert_eq!(shutdown.settle(&state, &callers, false), Ok(()));
        assert_eq!(shutdown.settle(&state, &Callers::default(), false), Err(StopReason::Shutdown));
    }
}
