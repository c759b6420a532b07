//! Lets short commands overtake large ones (`Options::large_command_bytes`).
//!
//! An entry waits for all entries before it, on the disk and in the network. So large commands enter the log
//! in *portions*. After each portion, short commands have the log to themselves for a while.

use std::collections::VecDeque;
use std::time::Duration;

use raft_core::LogIndex;

use crate::replica::intake::Load;

/// A portion ends once its commands have this many bytes.
const PORTION_BYTES: usize = 512 * 1024;
/// If the waiting large commands exceed this total size, they are no longer delayed.
const WAITING_BYTES_MAX: usize = 16 * 1024 * 1024;
const WAIT_MAX: Duration = Duration::from_millis(200);
/// How long short commands have the log to themselves after each portion.
const PAUSE: Duration = Duration::from_millis(5);
/// Large commands are delayed only if a short command has arrived within this time.
const SHARED: Duration = Duration::from_millis(100);

/// The large commands that wait to enter the log. All times are on the runtime's clock.
pub(super) struct LargeCommands<T> {
    /// Each command, with its length in bytes and the latest time at which it enters the log.
    waiting: VecDeque<(T, usize, Duration)>,
    waiting_bytes: usize,
    /// Whether the latest command to arrive was put here. The commands of a round arrive in a row.
    pub(super) has_latest: bool,
    /// Until this time, large commands share the log with short ones: see [`SHARED`].
    shared_until: Duration,
    /// The index of the latest portion's first entry. `None` once that entry is applied.
    running: Option<LogIndex>,
    paused_until: Duration,
}

impl<T> Default for LargeCommands<T> {
    fn default() -> LargeCommands<T> {
        LargeCommands {
            waiting: VecDeque::new(),
            waiting_bytes: 0,
            has_latest: false,
            shared_until: Duration::ZERO,
            running: None,
            paused_until: Duration::ZERO,
        }
    }
}

impl<T> LargeCommands<T> {
    pub(super) fn load(&self) -> Load {
        Load { count: self.waiting.len(), bytes: self.waiting_bytes }
    }

    pub(super) fn short_arrived(&mut self, now: Duration) {
        self.has_latest = false;
        self.shared_until = now.saturating_add(SHARED);
    }

    pub(super) fn push(&mut self, command: T, bytes: usize, now: Duration) {
        self.waiting.push_back((command, bytes, now.saturating_add(WAIT_MAX)));
        self.waiting_bytes += bytes;
        self.has_latest = true;
    }

    /// Returns the latest time at which the next portion must enter the log.
    pub(super) fn next_deadline(&self) -> Duration {
        match self.waiting.front() {
            None => Duration::MAX,
            Some(_) if self.waiting_bytes > WAITING_BYTES_MAX => Duration::ZERO,
            Some((_, _, until)) if self.running.is_some() => self.shared_until.min(*until),
            Some((_, _, until)) => self.shared_until.min(*until).min(self.paused_until),
        }
    }

    /// Returns the commands that may enter the log now. `last` is the log's last index before these commands
    /// are appended.
    pub(super) fn take_due(&mut self, applied: LogIndex, last: LogIndex, now: Duration) -> Vec<T> {
        // The pause begins when the first entry of the portion is applied. It also begins if the log lacks that
        // entry, which means that the core has refused the commands.
        if self.running.take_if(|entry| *entry <= applied || *entry > last).is_some() {
            self.paused_until = now.saturating_add(PAUSE);
        }
        let mut due = Vec::new();
        let mut due_bytes = 0;
        while (self.next_deadline() <= now || (1..PORTION_BYTES).contains(&due_bytes))
            && let Some((command, bytes, _)) = self.waiting.pop_front()
        {
            due.push(command);
            due_bytes += bytes;
            self.waiting_bytes -= bytes;
            self.running = Some(last.next());
        }
        due
    }

    pub(super) fn take_all(&mut self) -> Vec<T> {
        self.waiting_bytes = 0;
        self.waiting.drain(..).map(|(command, ..)| command).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Duration = Duration::ZERO;

    fn with(count: u8, has_short: bool) -> LargeCommands<u8> {
        let mut large = LargeCommands::default();
        (0..count).for_each(|command| large.push(command, 1 << 20, START));
        if has_short {
            large.short_arrived(START);
        }
        large
    }

    #[test]
    fn large_commands_alone_do_not_wait() {
        assert_eq!(with(3, false).take_due(LogIndex(1), LogIndex(1), START), [0, 1, 2]);
    }

    #[test]
    fn next_turn_follows_the_apply_and_a_pause() {
        let mut large = with(3, true);
        assert_eq!(large.take_due(LogIndex(1), LogIndex(1), START), [0]);
        assert!(large.take_due(LogIndex(1), LogIndex(2), PAUSE).is_empty());
        assert!(large.take_due(LogIndex(2), LogIndex(2), 2 * PAUSE).is_empty());
        assert_eq!(large.next_deadline(), 3 * PAUSE);
        assert_eq!(large.take_due(LogIndex(2), LogIndex(2), 3 * PAUSE), [1]);
    }

    #[test]
    fn wait_is_limited_in_size_and_time() {
        let mut large = with(20, true);
        assert_eq!(large.take_due(LogIndex(1), LogIndex(1), START), [0, 1, 2, 3]);
        large.short_arrived(WAIT_MAX);
        assert_eq!(large.take_due(LogIndex(1), LogIndex(5), WAIT_MAX).len(), 16);
    }
}
