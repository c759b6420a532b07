//! Finds the results that a replay must repeat.

use raft_core::{Entry, EntryId, LogIndex, Restored};

use super::Acceptance;
use crate::codec::check::Check;
use crate::codec::payload::check_in;
use crate::storage::StorageError;

/// The search begins with this many of the last entries, and doubles their number in each step.
const FIRST_ENTRIES: u64 = 16;

#[derive(Clone, Default)]
pub(crate) struct Expected {
    /// The last check in the log. It need not be committed, because it describes only entries that were applied.
    pub(crate) last_check: Option<Box<(EntryId, Check)>>,
    /// The value of [`crate::Options::accept_change`] unless it has expired, or 0.
    pub(crate) accepts: u64,
    /// The accepted change in `last_check`, or 0.
    pub(crate) accepted: u64,
}

impl Expected {
    /// Searches the entries after the snapshot and after `state`. `read` works like [`crate::Storage::read`].
    pub(crate) async fn of<F: Future<Output = Result<Option<Vec<Entry>>, StorageError>>>(
        log: &Restored,
        state: LogIndex,
        acceptance: Acceptance,
        read: impl Fn(LogIndex, LogIndex) -> F,
    ) -> Result<Expected, StorageError> {
        let snapshot = log.snapshot.as_ref().map_or_default(|meta| meta.last);
        let start = state.max(snapshot.index).max(log.start.last.index);
        // A snapshot from a leader replaces a log that lacks the snapshot's last entry (§7).
        let mut last = if log.terms.contains(snapshot) { log.terms.last().index } else { start };
        let mut count = FIRST_ENTRIES;
        let mut last_check = None;
        while last > start && last_check.is_none() {
            let before = LogIndex(last.0.saturating_sub(count)).max(start);
            let mut seen = before;
            while seen < last {
                let entries = read(seen.next(), last).await?.unwrap_or_default();
                seen = entries.last().map_or(last, |entry| entry.id.index);
                let found = entries.iter().rev().find_map(|it| Some((it.id, check_in(it)?)));
                last_check = found.map(Box::new).or(last_check);
            }
            last = before;
            count = count.saturating_mul(2);
        }
        let accepted = last_check.as_ref().map_or(0, |it| it.1.accepted);
        Ok(Expected {
            last_check,
            accepts: acceptance.fresh_value(accepted).unwrap_or(0),
            accepted,
        })
    }

    pub(crate) fn last_recorded(&self) -> LogIndex {
        self.last_check.as_ref().map_or_default(|it| it.1.last_recorded())
    }
}
