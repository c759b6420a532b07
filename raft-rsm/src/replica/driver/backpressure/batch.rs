//! Collects commands into a batch. They wait here for these reasons, and are never refused:
//!
//! - During a write, commands wait for up to `Options::batch_delay_max`. The entries of a batch then share
//!   syncs, messages and thread switches.
//! - Commands also wait for up to `batch_delay_max` while many batches are uncommitted. Each batch becomes one
//!   message, and at most `inflight_messages_max` messages may be in flight. On a link with a long round trip,
//!   small batches would soon reach that limit, and the leader could send nothing for the rest of the round
//!   trip.
//! - Large commands let short ones overtake them (`large.rs`).

use std::collections::VecDeque;
use std::time::Duration;

use raft_core::LogIndex;

use super::Proposal;
use super::large::LargeCommands;
use crate::error::ProposeError;
use crate::replica::driver::state::State;
use crate::replica::intake::Load;

/// The size limit of a batch, in bytes. A larger batch would not lower the cost per byte.
const BATCH_BYTES_MAX: usize = 256 * 1024;

/// Once the batch is due, the caller must [pop](Batch::pop) all of it.
#[derive(Default)]
pub(super) struct Batch {
    commands: VecDeque<Proposal>,
    bytes: usize,
    /// The latest time until which the batch waits for earlier batches to be written or committed.
    release_at: Duration,
    /// The last index of each recent batch that may be uncommitted, oldest first.
    ends: VecDeque<LogIndex>,
    /// `None` unless `Options::large_command_bytes` is set.
    large: Option<Box<LargeCommands<Proposal>>>,
}

impl Batch {
    /// Leaves out the large commands that are not due yet.
    pub(super) fn wanted_room(&self) -> usize {
        self.commands.iter().filter(|it| it.needs_room()).count()
    }

    pub(super) fn load(&self) -> Load {
        let large = self.large.as_ref().map_or_default(|large| large.load());
        large + Load { count: self.commands.len(), bytes: self.bytes }
    }

    pub(super) fn push(&mut self, proposal: Proposal, state: &State) {
        if let Some(large_bytes) = state.options.large_command_bytes {
            let large = self.large.get_or_insert_default();
            let bytes = proposal.len_bytes();
            // The session table would refuse a command of a round that has overtaken its predecessor.
            if bytes >= large_bytes || large.has_latest && proposal.draft.follows() {
                return large.push(proposal, bytes, state.now);
            }
            large.short_arrived(state.now);
        }
        self.add(proposal);
    }

    fn add(&mut self, proposal: Proposal) {
        self.bytes += proposal.len_bytes();
        self.commands.push_back(proposal);
    }

    pub(super) fn is_due(&self, state: &State) -> bool {
        self.due_at(state) <= state.now
    }

    /// Adds the large commands that are due, and returns whether there were any. `throttled` commands have left the
    /// batch, but are not in the log yet.
    pub(super) fn add_due_large(&mut self, throttled: usize, state: &State) -> bool {
        let Some(large) = &mut self.large else { return false };
        let last = LogIndex(state.node.last().index.0.saturating_add(throttled as u64));
        let due = large.take_due(state.applied, last, state.now);
        let is_due = !due.is_empty();
        due.into_iter().for_each(|proposal| self.add(proposal));
        is_due
    }

    pub(super) fn add_all_large(&mut self) {
        let all = self.large.as_mut().map_or_default(|large| large.take_all());
        all.into_iter().for_each(|proposal| self.add(proposal));
    }

    pub(super) fn pop(&mut self, state: &State) -> Option<Proposal> {
        let next = self.commands.pop_front();
        if next.is_none() {
            self.note_end(state);
        }
        next
    }

    fn note_end(&mut self, state: &State) {
        self.bytes = 0;
        self.release_at = state.after(state.options.batch_delay_max);
        let ends = &mut self.ends;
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
        self.ends.len() == quick_batches_max(state)
            && self.ends.front().is_some_and(|end| *end > state.node.commit())
            && state.leads()
    }

    fn due_at(&self, state: &State) -> Duration {
        if self.commands.is_empty() {
            Duration::MAX
        } else if (state.writing_since.is_some() || self.has_many_uncommitted(state))
            && self.bytes < BATCH_BYTES_MAX
        {
            self.release_at
        } else {
            Duration::ZERO
        }
    }

    pub(super) fn next_deadline(&self, state: &State) -> Duration {
        let large_at = self.large.as_ref().map_or(Duration::MAX, |large| large.next_deadline());
        self.due_at(state).min(large_at)
    }

    pub(super) fn shrink(&mut self) {
        self.commands.shrink_to_fit();
        self.ends.shrink_to_fit();
    }

    pub(super) fn stop(&mut self) {
        self.add_all_large();
        self.commands.drain(..).for_each(|it| it.respond.fail(ProposeError::Stopped));
    }
}

/// Once this many batches are uncommitted, the next batch has to wait.
fn quick_batches_max(state: &State) -> usize {
    state.options.core.limits.inflight_messages_max.div_ceil(2)
}
