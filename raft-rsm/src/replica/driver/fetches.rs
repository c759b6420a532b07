//! Limits the reads of log entries that the core no longer keeps in memory.

use std::collections::VecDeque;
use std::time::Duration;

use raft_core::{Fetch, LogIndex};

use super::state::State;

/// Old entries are read in batches of this size, in bytes. The applier works on one batch while the
/// next is read. A small batch stays in the processor's cache until it is applied.
const BYTES_MAX: usize = 1024 * 1024;
const ENTRIES_MAX: u64 = 2048;

#[derive(Default)]
pub(super) struct Fetches {
    running: u32,
    /// When the first of the running fetches began, or when the latest fetch ended if that is later. The time is
    /// rounded up to whole seconds on the runtime's clock, so that a replica stays small.
    progress_second: u32,
    waiting: VecDeque<Fetch>,
}

impl Fetches {
    /// Queues the `new` fetches, and starts as many as `Options::reads_at_once_max` allows.
    pub(super) fn start(
        &mut self,
        new: &mut Vec<Fetch>,
        state: &State,
        mut start: impl FnMut(Fetch),
    ) {
        if new.is_empty() && self.waiting.is_empty() {
            return;
        }
        self.waiting.extend(new.drain(..));
        // Drops the fetches whose result the core no longer needs. Otherwise, while a disk hangs, each change
        // of leader would add more fetches to the queue.
        self.waiting.retain(|fetch| state.node.awaits_fetch(fetch.id));
        while (self.running as usize) < state.options.reads_at_once_max
            && let Some(fetch) = self.waiting.pop_front()
        {
            if self.running == 0 {
                self.note_progress(state);
            }
            self.running += 1;
            let last = fetch.last.min(LogIndex(fetch.first.0.saturating_add(ENTRIES_MAX - 1)));
            start(Fetch { last, bytes_max: fetch.bytes_max.min(BYTES_MAX), ..fetch });
        }
    }

    pub(super) fn shrink(&mut self) {
        self.waiting.shrink_to_fit();
    }

    pub(super) fn ended(&mut self, state: &State) {
        self.running = self.running.saturating_sub(1);
        self.note_progress(state);
    }

    fn note_progress(&mut self, state: &State) {
        self.progress_second =
            u32::try_from(state.now.as_secs().saturating_add(1)).unwrap_or(u32::MAX);
    }

    /// Returns since when fetches run and none has ended.
    pub(super) fn waiting_since(&self) -> Option<Duration> {
        (self.running > 0).then(|| Duration::from_secs(self.progress_second.into()))
    }
}

#[cfg(test)]
mod tests {
    use raft_core::{Effects, Node, Restored, Term};

    use super::*;
    use crate::replica::driver::fixtures::*;

    /// Returns a restarted follower, and the fetch with which it begins to apply its log.
    fn restarted() -> (State, Effects) {
        let mut state = follower();
        let mut effects = Effects::default();
        let mut restored = Restored::first_start(state.node.configuration().clone());
        assert!(restored.terms.extend(Term(1), 9000));
        restored.hard_state.term = Term(1);
        restored.hard_state.commit = LogIndex(9000);
        state.node = Node::new(state.options.core.clone(), restored).unwrap();
        state.node.drain(&mut effects);
        (state, effects)
    }

    #[test]
    fn fetch_waits_from_its_start_until_its_end() {
        let mut fetches = Fetches::default();
        let (mut state, mut effects) = restarted();
        for now in [SECOND * 15 / 2, 60 * SECOND] {
            state.now = now;
            fetches.start(&mut effects.fetches, &state, drop);
            assert_eq!(fetches.waiting_since(), Some(8 * SECOND));
        }
        fetches.ended(&state);
        assert_eq!(fetches.waiting_since(), None);
    }

    #[test]
    fn fetches_are_limited_in_number_and_length() {
        let mut fetches = Fetches::default();
        let (state, mut effects) = restarted();
        let mut started = Vec::new();
        fetches.running = state.options.reads_at_once_max.try_into().unwrap();
        fetches.start(&mut effects.fetches, &state, |fetch| started.push(fetch.last));
        assert_eq!(started, []);
        fetches.ended(&state);
        fetches.start(&mut effects.fetches, &state, |fetch| started.push(fetch.last));
        assert_eq!(started, [LogIndex(ENTRIES_MAX)]);
    }
}
