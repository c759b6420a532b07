//! The proposals that the driver has not passed to the core yet. They wait for these reasons:
//!
//! - During a write, proposals wait for up to `Options::batch_delay_max`. The entries of a batch then share
//!   syncs, messages and thread switches.
//! - Proposals also wait for up to `batch_delay_max` while many batches are uncommitted. Each batch becomes one
//!   message, and at most `inflight_messages_max` messages may be in flight. On a link with a long round trip,
//!   small batches would soon reach that limit, and the leader could send nothing for the rest of the round
//!   trip.
//! - Large commands let short ones overtake them (`large.rs`).
//! - The gate holds them (`gate.rs`).

use std::collections::VecDeque;
use std::time::Duration;

use raft_core::LogIndex;

use super::gate::{Gate, Hold};
use super::large::LargeCommands;
use crate::codec::payload::{Draft, UnusedBytes};
use crate::error::ProposeError;
use crate::replica::driver::duties::Duties;
use crate::replica::driver::state::State;
use crate::replica::request::Patience;
use crate::replica::responder::Proposer;

/// The size limit of a batch, in bytes. A larger batch would not lower the cost per byte.
const BATCH_BYTES_MAX: usize = 256 * 1024;

pub(crate) struct Proposal {
    pub(crate) draft: Draft,
    pub(crate) respond: Proposer,
    pub(crate) patience: Patience,
    /// When the driver took the proposal, on the runtime's clock.
    pub(crate) arrived_at: Duration,
}

/// Collects waiting proposals into a batch. After a `release_*` method has returned `true`, the driver must
/// [pop](Proposals::pop) the whole batch.
#[derive(Default)]
pub(crate) struct Proposals {
    batch: VecDeque<Proposal>,
    batch_bytes: usize,
    /// The latest time until which the batch waits for earlier batches to be written or committed.
    release_at: Duration,
    /// The last index of each recent batch that may be uncommitted, oldest first.
    batch_ends: VecDeque<LogIndex>,
    /// `None` unless `Options::large_command_bytes` is set.
    large: Option<Box<LargeCommands<Proposal>>>,
    unused: UnusedBytes,
    /// How many bytes the last popped proposal occupied in a shared buffer.
    shared_bytes: usize,
}

impl Proposals {
    pub(crate) fn len(&self) -> usize {
        self.batch.len() + self.large.as_ref().map_or(0, |large| large.len())
    }

    pub(crate) fn push(
        &mut self,
        draft: Draft,
        respond: Proposer,
        patience: Patience,
        gate: &mut Gate,
        duties: &Duties,
        state: &State,
    ) {
        let proposal = Proposal { draft, respond, patience, arrived_at: state.now };
        let bytes = proposal.draft.encoded().len();
        gate.command_arrived(state);
        if let Some(hold) = Gate::hold(duties, state) {
            if !self.batch.is_empty() && self.batch_bytes + bytes > Hold::bytes_max(state) {
                return self.refuse(proposal, gate.refuse_held(hold, state));
            }
        } else if let Some(large_bytes) = state.options.large_command_bytes {
            if bytes >= large_bytes {
                return self.large.get_or_insert_default().push(proposal, bytes, state.now);
            }
            self.large.get_or_insert_default().short_arrived(state.now);
        }
        self.add_to_batch(proposal);
    }

    fn add_to_batch(&mut self, proposal: Proposal) {
        self.batch_bytes += proposal.draft.overhead() + proposal.draft.encoded().len();
        self.batch.push_back(proposal);
    }

    fn refuse(&mut self, mut proposal: Proposal, error: ProposeError) {
        let shared_bytes = self.unused.prepare(&mut proposal.draft);
        self.unused.count(shared_bytes, false);
        proposal.respond.fail(error);
    }

    /// Returns whether the batch is due. Refuses proposals that the leader has held for too long.
    pub(crate) fn release_short(
        &mut self,
        gate: &mut Gate,
        duties: &Duties,
        state: &State,
    ) -> bool {
        while let Some(hold) = Gate::hold(duties, state)
            && self.batch_deadline(gate, duties, state) <= state.now
            && let Some(late) = self.batch.pop_front()
        {
            self.batch_bytes -= late.draft.overhead() + late.draft.encoded().len();
            self.refuse(late, gate.refuse_held(hold, state));
        }
        self.batch_deadline(gate, duties, state) <= state.now
    }

    /// Adds the large commands that are due to the batch. Returns whether the driver must pass the batch to
    /// the core now. `held` commands have left the batch, but still wait for the state machine.
    pub(crate) fn release_large(&mut self, held: usize, duties: &Duties, state: &State) -> bool {
        let last = LogIndex(state.node.last().index.0.saturating_add(held as u64));
        let due = self.large.get_or_insert_default().take_due(state.applied, last, state.now);
        let is_due = !due.is_empty();
        due.into_iter().for_each(|proposal| self.add_to_batch(proposal));
        is_due && Gate::hold(duties, state).is_none()
    }

    /// Adds all large commands to the batch. Returns whether the driver may pass the batch to the core.
    pub(crate) fn release_all(&mut self, duties: &Duties, state: &State) -> bool {
        self.take_large().into_iter().for_each(|proposal| self.add_to_batch(proposal));
        Gate::hold(duties, state).is_none()
    }

    fn take_large(&mut self) -> Vec<Proposal> {
        self.large.as_mut().map(|large| large.take_all()).unwrap_or_default()
    }

    /// Returns the next proposal of the batch. The caller must then report to [`Proposals::count`] whether
    /// the proposal was accepted.
    pub(crate) fn pop(&mut self, state: &State) -> Option<Proposal> {
        let Some(mut proposal) = self.batch.pop_front() else {
            self.batch_bytes = 0;
            self.release_at = state.after(state.options.batch_delay_max);
            self.batch_released(state);
            return None;
        };
        self.shared_bytes = self.unused.prepare(&mut proposal.draft);
        Some(proposal)
    }

    /// Records whether the last popped proposal has become an entry.
    pub(crate) fn count(&mut self, is_accepted: bool) {
        self.unused.count(self.shared_bytes, is_accepted);
    }

    fn batch_released(&mut self, state: &State) {
        let ends = &mut self.batch_ends;
        let last = state.node.last().index;
        if ends.back() != Some(&last) {
            ends.push_back(last);
        }
        while ends.len() > quick_batches_max(state)
            || ends.front().is_some_and(|end| *end <= state.node.commit())
        {
            ends.pop_front();
        }
    }

    fn has_many_uncommitted(&self, state: &State) -> bool {
        self.batch_ends.len() == quick_batches_max(state)
            && self.batch_ends.front().is_some_and(|end| *end > state.node.commit())
            && state.leads()
    }

    fn batch_deadline(&self, gate: &Gate, duties: &Duties, state: &State) -> Duration {
        let Some(first) = self.batch.front() else { return Duration::MAX };
        if Gate::hold(duties, state).is_some() {
            first.arrived_at.saturating_add(Hold::wait_max(state))
        } else if let Some(until) = gate.awaits_first_version_until(state) {
            until
        } else if (state.writing_since.is_some() || self.has_many_uncommitted(state))
            && self.batch_bytes < BATCH_BYTES_MAX
        {
            self.release_at
        } else {
            Duration::ZERO
        }
    }

    pub(crate) fn next_deadline(&self, gate: &Gate, duties: &Duties, state: &State) -> Duration {
        let large_at = self.large.as_ref().map_or(Duration::MAX, |large| large.next_deadline());
        self.batch_deadline(gate, duties, state).min(large_at)
    }

    pub(crate) fn shrink(&mut self) {
        self.batch.shrink_to_fit();
        self.batch_ends.shrink_to_fit();
    }

    pub(crate) fn stop(&mut self) {
        let large = self.take_large();
        for Proposal { respond, .. } in self.batch.drain(..).chain(large) {
            respond.fail(ProposeError::Stopped);
        }
    }
}

/// Returns the limit for uncommitted batches. Once this many batches are uncommitted, the next batch has to
/// wait.
fn quick_batches_max(state: &State) -> usize {
    state.options.core.limits.inflight_messages_max.div_ceil(2)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::driver::fixtures::*;
    use crate::replica::machine::Value;

    fn push(
        proposals: &mut Proposals,
        bytes: usize,
        state: &mut State,
    ) -> Receipt<Value, ProposeError> {
        let (caller, receipt) = caller();
        proposals.push(
            command(bytes),
            Proposer::Command(caller),
            Patience::Local,
            &mut Gate::default(),
            &duties(state, None),
            state,
        );
        receipt
    }

    fn pop_all(proposals: &mut Proposals, state: &State) -> Vec<usize> {
        std::iter::from_fn(|| proposals.pop(state)).map(|it| it.draft.encoded().len()).collect()
    }

    #[test]
    fn batch_waits_during_a_write_until_it_is_late_or_large() {
        let mut proposals = Proposals::default();
        let mut state = leader();
        let duties = duties(&mut state, None);
        push(&mut proposals, 1, &mut state);
        assert!(proposals.release_short(&mut Gate::default(), &duties, &state));
        assert_eq!(pop_all(&mut proposals, &state), [1]);
        state.writing_since = Some(state.now);
        push(&mut proposals, 2, &mut state);
        assert!(!proposals.release_short(&mut Gate::default(), &duties, &state));
        assert_eq!(
            proposals.next_deadline(&Gate::default(), &duties, &state),
            state.after(state.options.batch_delay_max)
        );
        push(&mut proposals, BATCH_BYTES_MAX, &mut state);
        assert!(proposals.release_short(&mut Gate::default(), &duties, &state));
    }

    #[test]
    fn new_leader_holds_commands_until_its_state_is_loaded() {
        let latest = crate::versions::LIBRARY;
        for (library_version, is_machine_behind, holds) in
            [(0, false, true), (latest, true, true), (latest, false, false)]
        {
            let mut proposals = Proposals::default();
            let mut state = leader();
            let duties = duties(&mut state, None);
            let term = state.up_to_date_in.take();
            state.in_force.library = library_version;
            state.is_machine_behind = is_machine_behind;
            let _receipt = push(&mut proposals, 1, &mut state);
            assert_eq!(proposals.release_short(&mut Gate::default(), &duties, &state), !holds);
            state.up_to_date_in = term;
            assert!(proposals.release_short(&mut Gate::default(), &duties, &state));
        }
    }

    #[test]
    fn proposals_during_a_founding_are_limited_in_bytes_and_time() {
        let mut proposals = Proposals::default();
        let mut state = leader();
        let duties = duties(&mut state, None);
        state.is_founded = false;
        state.options_mut().requests_pending_bytes_max = 1000;
        let mut late = push(&mut proposals, 600, &mut state);
        let late_at = state.after(state.options.request_timeout);
        state.now += SECOND;
        let _kept = push(&mut proposals, 300, &mut state);
        assert_eq!(push(&mut proposals, 200, &mut state).error(), Some(ProposeError::Busy));
        assert!(
            !proposals.release_short(&mut Gate::default(), &duties, &state)
                && !proposals.release_all(&duties, &state)
        );
        assert_eq!(proposals.next_deadline(&Gate::default(), &duties, &state), late_at);
        state.now = late_at;
        assert!(!proposals.release_short(&mut Gate::default(), &duties, &state));
        assert_eq!((late.error(), state.refused.requests), (Some(ProposeError::Busy), 0));
        let _fits_now = push(&mut proposals, 500, &mut state);
        state.is_founded = true;
        assert!(proposals.release_short(&mut Gate::default(), &duties, &state));
        assert_eq!(pop_all(&mut proposals, &state), [300, 500]);
        state.is_founded = false;
        assert!(
            push(&mut proposals, 9999, &mut state).error().is_none(),
            "the first may be larger"
        );
    }
}
