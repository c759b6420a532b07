//! Recognises *lone writes*: short writes of a replica that has nothing else to do. The thread of the driver
//! may carry out such a write itself: see `runtime/event_loop/lone_write.rs`.
//!
//! Commands that arrive during a write must wait for its end anyway, but reads need not. So no write is lone
//! while the replica serves reads. Otherwise one steady writer would hold up all readers.

use std::time::Duration;

use raft_core::Write;

/// A longer batch shows that many clients write. The driver should then prepare the next batch while another
/// thread writes this one.
const ENTRIES_MAX: usize = 2;
const BYTES_MAX: usize = 16 * 1024;

/// How long a replica counts as serving reads after the latest one has arrived.
const AFTER_READ: Duration = Duration::from_millis(2);

#[derive(Default)]
pub(super) struct LoneWrites {
    serves_reads_until: Duration,
}

impl LoneWrites {
    /// Records a query, or a message with which another node may be confirming reads. A periodic heartbeat
    /// looks the same, but is too rare to matter.
    pub(super) fn read_arrived(&mut self, now: Duration) {
        self.serves_reads_until = now.saturating_add(AFTER_READ);
    }

    pub(super) fn includes(&self, write: &Write, now: Duration) -> bool {
        let Write { id: _, reset, compact, entries, hard_state: _ } = write;
        let only_appends = reset.is_none() && compact.is_none();
        let is_short =
            (1..=ENTRIES_MAX).contains(&entries.len()) && entries.cost_bytes() <= BYTES_MAX;
        only_appends && is_short && now >= self.serves_reads_until
    }
}

#[cfg(test)]
mod tests {
    use raft_core::{Entry, EntryId, LogIndex, Term, WriteId};

    use super::*;

    fn write(entries: u64, bytes: usize) -> Write {
        let entry = |index| Entry::command(EntryId::new(Term(1), LogIndex(index)), vec![0; bytes]);
        let entries = (1..=entries).map(entry).collect();
        Write { id: WriteId(1), reset: None, compact: None, entries, hard_state: None }
    }

    #[test]
    fn only_a_few_short_entries_are_a_lone_write() {
        let is_lone = |write| LoneWrites::default().includes(&write, Duration::ZERO);
        assert!(is_lone(write(1, 100)));
        assert!(is_lone(write(2, 100)));
        assert!(!is_lone(write(3, 100)));
        assert!(!is_lone(write(1, BYTES_MAX + 1)));
    }

    #[test]
    fn no_write_is_lone_soon_after_a_read() {
        let mut lone = LoneWrites::default();
        let now = Duration::from_secs(1);
        lone.read_arrived(now);
        assert!(!lone.includes(&write(1, 100), now + AFTER_READ / 2));
        assert!(lone.includes(&write(1, 100), now + AFTER_READ));
    }
}
