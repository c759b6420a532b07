//! Log matching: if two logs contain an entry with the same index and term, both are identical up
//! to this entry (Raft paper, §5.3).
//!
//! A follower relies on this property, because it compares only the entry that precedes the new ones with its
//! own log. Without the property, the follower could acknowledge a log that differs from the leader's in an
//! earlier entry.

use std::collections::BTreeMap;
use std::time::Duration;

use raft_rsm::raft_core::{EntryId, LogIndex};

use super::{Checker, View};
use crate::event::{Digest, EntrySummary, Event};

/// Checks that an entry has the same payload and the same predecessor in every log. By induction,
/// all entries before it are the same too.
#[derive(Debug, Default)]
pub(crate) struct LogMatching {
    entries: BTreeMap<EntryId, KnownEntry>,
}

#[derive(Copy, Clone, Debug)]
struct KnownEntry {
    payload: Digest,
    previous: EntryId,
}

impl LogMatching {
    fn write(&mut self, previous: EntryId, entry: EntrySummary) -> Result<(), String> {
        let new = KnownEntry { payload: entry.payload, previous };
        let known = *self.entries.entry(entry.id).or_insert(new);
        if known.previous != previous {
            return Err(format!(
                "entry {} follows {} in one log and {previous} in another",
                entry.id, known.previous
            ));
        }
        if known.payload != entry.payload {
            return Err(format!("entry {} does not say the same in two logs", entry.id));
        }
        Ok(())
    }
}

impl Checker for LogMatching {
    fn name(&self) -> &'static str {
        "log matching"
    }

    fn observe(&mut self, _: Duration, before: &View, event: &Event) -> Result<(), String> {
        // The node that founded the cluster can lose its disk before another node has any entry.
        // The cluster is then founded again, with a different first entry.
        if let Event::Wiped { node } = event
            && before
                .nodes()
                .all(|(id, other)| id == *node || other.stored.log.end() == LogIndex::ZERO)
        {
            self.entries.clear();
        }
        let Event::WriteBegan { node, reset, entries, .. } = event else { return Ok(()) };
        let Some(first) = entries.first() else { return Ok(()) };
        let at = first.id.index.previous();
        let log = before.node(*node).map(|node| &node.stored.log);
        let previous = reset.or_else(|| log?.id(at));
        let Some(mut previous) = previous.filter(|previous| previous.index == at) else {
            return Err(format!("node {node} writes {} and has no entry before it", first.id));
        };
        for entry in entries {
            self.write(previous, *entry)?;
            previous = entry.id;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::{assert_caught, check_events, started, summary, writes};
    use super::*;

    fn check(story: &[Event]) -> Result<(), String> {
        check_events(LogMatching::default(), story)
    }

    #[test]
    fn log_matching_accepts_equal_and_replaced_entries() {
        let story = [
            started(1),
            started(2),
            writes(1, 1, &[summary(1, 1), summary(1, 2), summary(1, 3)]),
            writes(2, 1, &[summary(1, 1)]),
            writes(2, 2, &[summary(2, 2)]),
            writes(1, 2, &[summary(2, 2)]),
        ];
        assert_eq!(check(&story), Ok(()));
    }

    #[test]
    fn log_matching_reports_different_payload() {
        let mut other = summary(1, 1);
        other.payload.0 += 1;
        let logs = [writes(1, 1, &[summary(1, 1)]), writes(2, 1, &[other])];
        let story = [&[started(1), started(2)], &logs[..]].concat();
        assert_caught(check(&story), "1.1 does not say the same");
    }

    #[test]
    fn log_matching_reports_different_predecessor() {
        let story = [
            started(1),
            started(2),
            writes(1, 1, &[summary(1, 1), summary(3, 2)]),
            writes(2, 1, &[summary(2, 1), summary(3, 2)]),
        ];
        assert_caught(check(&story), "2.3 follows 1.1 in one log and 1.2 in another");
    }

    #[test]
    fn log_matching_reports_gap() {
        let story = [started(1), writes(1, 1, &[summary(1, 2)])];
        assert_caught(check(&story), "has no entry before it");
    }
}
