//! The proposals that the driver has not passed to the core yet. They wait for these reasons:
//!
//! - During a write, proposals wait for up to `Options::batch_delay_max`. The entries of a batch then share
//!   syncs, messages and thread switches.
//! - Proposals also wait for up to `batch_delay_max` while many batches are uncommitted. Each batch becomes one
//!   message, and at most `inflight_messages_max` messages may be in flight. On a link with a long round trip,
//!   small batches would soon reach that limit, and the leader could send nothing for the rest of the round
//!   trip.
//! - Large commands let short ones overtake them (`proposals/large.rs`).
//! - A new cluster accepts no command until it is founded, and a new leader none until it has loaded the
//!   replicated state. A leader also holds commands while it tries a migration (`State::holds_commands`).
//! - If the state machine has a database, a new cluster's first commands wait briefly until a state machine
//!   version is in force (`State::lacks_rules`).

mod large;

use std::collections::VecDeque;
use std::time::Duration;

use raft_core::{LogIndex, Term};

use self::large::LargeCommands;
use super::state::State;
use crate::codec::payload::{Draft, UnusedBytes};
use crate::error::ProposeError;
use crate::replica::responder::Proposer;

/// The size limit of a batch, in bytes. A larger batch would not lower the cost per byte.
const BATCH_BYTES_MAX: usize = 256 * 1024;

/// While [`State::lacks_rules`] is true, proposals wait for at most this time in each term. The wait needs a
/// limit, because a state machine version is put in force only when all members are up, and some member might
/// never start.
const RULES_WAIT_MAX: Duration = Duration::from_millis(500);

pub(super) struct Proposal {
    pub(super) draft: Draft,
    pub(super) respond: Proposer,
    /// When the driver took the proposal, on the runtime's clock.
    pub(super) arrived_at: Duration,
}

/// Collects waiting proposals into a batch. After a `release_*` method has returned `true`, the driver must
/// [pop](Proposals::pop) the whole batch.
#[derive(Default)]
pub(super) struct Proposals {
    batch: VecDeque<Proposal>,
    batch_bytes: usize,
    /// The latest time until which the batch waits for earlier batches to be written or committed.
    release_at: Duration,
    /// The last index of each recent batch that may be uncommitted, oldest first.
    batch_ends: VecDeque<LogIndex>,
    large: LargeCommands<Proposal>,
    /// The latest term in which proposals have waited because of [`State::lacks_rules`].
    rules_wait_term: Term,
    /// When that wait ends.
    rules_wait_until: Duration,
    unused: UnusedBytes,
    /// How many bytes the last popped proposal occupied in a shared buffer.
    shared_bytes: usize,
}

impl Proposals {
    pub(super) fn len(&self) -> usize {
        self.batch.len() + self.large.len()
    }

    pub(super) fn push(&mut self, draft: Draft, respond: Proposer, state: &mut State) {
        let proposal = Proposal { draft, respond, arrived_at: state.now };
        let bytes = proposal.draft.encoded().len();
        if state.lacks_rules() && self.rules_wait_term != state.node.term() {
            self.rules_wait_term = state.node.term();
            self.rules_wait_until = state.after(RULES_WAIT_MAX);
        }
        if state.holds_commands() {
            // The proposals wait here, where the core's limit on proposed bytes does not apply. So the batch
            // needs a limit of its own.
            let bytes_max = state.options.requests_pending_bytes_max;
            if !self.batch.is_empty() && self.batch_bytes + bytes > bytes_max {
                return self.refuse(proposal, state);
            }
        } else if let Some(large_bytes) = state.options.large_command_bytes {
            if bytes >= large_bytes {
                return self.large.push(proposal, bytes, state.now);
            }
            self.large.short_arrived(state.now);
        }
        self.add_to_batch(proposal);
    }

    fn add_to_batch(&mut self, proposal: Proposal) {
        self.batch_bytes += proposal.draft.overhead() + proposal.draft.encoded().len();
        self.batch.push_back(proposal);
    }

    fn refuse(&mut self, mut proposal: Proposal, state: &mut State) {
        let shared_bytes = self.unused.prepare(&mut proposal.draft);
        self.unused.count(shared_bytes, false);
        state.refused.requests += 1;
        proposal.respond.fail(ProposeError::Busy);
    }

    /// Returns whether the batch is due. Refuses proposals that the leader has held for too long.
    pub(super) fn release_short(&mut self, state: &mut State) -> bool {
        while state.holds_commands()
            && self.batch_deadline(state) <= state.now
            && let Some(late) = self.batch.pop_front()
        {
            self.batch_bytes -= late.draft.overhead() + late.draft.encoded().len();
            self.refuse(late, state);
        }
        self.batch_deadline(state) <= state.now
    }

    /// Adds the large commands that are due to the batch. Returns whether the driver must pass the batch to
    /// the core now.
    pub(super) fn release_large(&mut self, state: &State) -> bool {
        let due = self.large.take_due(state.applied, state.node.last().index, state.now);
        let is_due = !due.is_empty();
        due.into_iter().for_each(|proposal| self.add_to_batch(proposal));
        is_due && !state.holds_commands()
    }

    /// Adds all large commands to the batch. Returns whether the driver may pass the batch to the core.
    pub(super) fn release_all(&mut self, state: &State) -> bool {
        self.large.take_all().into_iter().for_each(|proposal| self.add_to_batch(proposal));
        !state.holds_commands()
    }

    /// Returns the next proposal of the batch. The caller must then report to [`Proposals::count`] whether
    /// the proposal was accepted.
    pub(super) fn pop(&mut self, state: &State) -> Option<Proposal> {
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
    pub(super) fn count(&mut self, is_accepted: bool) {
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

    fn batch_deadline(&self, state: &State) -> Duration {
        let Some(first) = self.batch.front() else { return Duration::MAX };
        if state.holds_commands() {
            first.arrived_at.saturating_add(state.options.request_timeout)
        } else if state.lacks_rules() && state.now < self.rules_wait_until {
            self.rules_wait_until
        } else if (state.writing_since.is_some() || self.has_many_uncommitted(state))
            && self.batch_bytes < BATCH_BYTES_MAX
        {
            self.release_at
        } else {
            Duration::ZERO
        }
    }

    pub(super) fn next_deadline(&self, state: &State) -> Duration {
        self.batch_deadline(state).min(self.large.next_deadline())
    }

    pub(super) fn shrink(&mut self) {
        self.batch.shrink_to_fit();
        self.batch_ends.shrink_to_fit();
    }

    pub(super) fn stop(&mut self) {
        for Proposal { respond, .. } in self.batch.drain(..).chain(self.large.take_all()) {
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
        proposals.push(command(bytes), Proposer::Command(caller), state);
        receipt
    }

    fn pop_all(proposals: &mut Proposals, state: &State) -> Vec<usize> {
        std::iter::from_fn(|| proposals.pop(state)).map(|it| it.draft.encoded().len()).collect()
    }

    #[test]
    fn batch_waits_during_a_write_until_it_is_late_or_large() {
        let mut proposals = Proposals::default();
        let mut state = leader();
        push(&mut proposals, 1, &mut state);
        assert!(proposals.release_short(&mut state));
        assert_eq!(pop_all(&mut proposals, &state), [1]);
        state.writing_since = Some(state.now);
        push(&mut proposals, 2, &mut state);
        assert!(!proposals.release_short(&mut state));
        assert_eq!(proposals.next_deadline(&state), state.after(state.options.batch_delay_max));
        push(&mut proposals, BATCH_BYTES_MAX, &mut state);
        assert!(proposals.release_short(&mut state));
    }

    #[test]
    fn new_leader_holds_commands_until_its_state_is_loaded() {
        let latest = crate::versions::LIBRARY;
        for (library_version, is_machine_behind, holds) in
            [(0, false, true), (latest, true, true), (latest, false, false)]
        {
            let mut proposals = Proposals::default();
            let mut state = leader();
            let term = state.up_to_date_in.take();
            state.library_version = library_version;
            state.is_machine_behind = is_machine_behind;
            let _receipt = push(&mut proposals, 1, &mut state);
            assert_eq!(proposals.release_short(&mut state), !holds);
            state.up_to_date_in = term;
            assert!(proposals.release_short(&mut state));
        }
    }

    #[test]
    fn proposals_during_a_founding_are_limited_in_bytes_and_time() {
        let mut proposals = Proposals::default();
        let mut state = leader();
        state.is_founded = false;
        state.options_mut().requests_pending_bytes_max = 1000;
        let mut late = push(&mut proposals, 600, &mut state);
        let late_at = state.after(state.options.request_timeout);
        state.now += SECOND;
        let _kept = push(&mut proposals, 300, &mut state);
        assert_eq!(push(&mut proposals, 200, &mut state).error(), Some(ProposeError::Busy));
        assert!(!proposals.release_short(&mut state) && !proposals.release_all(&state));
        assert_eq!(proposals.next_deadline(&state), late_at);
        state.now = late_at;
        assert!(!proposals.release_short(&mut state));
        assert_eq!((late.error(), state.refused.requests), (Some(ProposeError::Busy), 2));
        let _fits_now = push(&mut proposals, 500, &mut state);
        state.is_founded = true;
        assert!(proposals.release_short(&mut state));
        assert_eq!(pop_all(&mut proposals, &state), [300, 500]);
        state.is_founded = false;
        assert!(
            push(&mut proposals, 9999, &mut state).error().is_none(),
            "the first may be larger"
        );
    }
}
