//! The history of recent changes to keys, which watches read.
//!
//! The history is not part of the replicated state. A node records events from the moment it starts or
//! restores a snapshot, and keeps the latest ones, up to a size limit. So two nodes may have different
//! ranges of events, but they agree on each event that both have.
//!
//! For the revisions up to the restored snapshot, a node knows only which keys changed. That is enough to
//! continue a watch whose position is older than the snapshot, provided that none of the watched keys
//! changed between that position and the snapshot.
//!
//! A recovery of the cluster, or a restore from a backup, may undo changes that a watch has seen. No event
//! reports the undone changes, so the history starts afresh at the recovery or restore.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use super::Key;
use super::command::{Change, Changes, Cursor, Event, Revision, Version, Versioned};
use super::recent::RECENT_BYTES_MAX;

/// The maximum size of the events in one answer, in bytes. This limit ensures that the answer fits
/// into a message. An answer has at least one event, even if that event exceeds the limit.
const ANSWER_BYTES_MAX: usize = 1024 * 1024;

/// The fixed part of the size of an event, in bytes. An event's size is this number plus the lengths of its
/// key and its value.
pub(super) const EVENT_OVERHEAD_BYTES: usize = 128;

/// The latest events of all keys, in order.
#[derive(Clone, Debug, Default)]
pub(super) struct History {
    events: VecDeque<Remembered>,
    bytes: usize,
    /// The total size of all events so far, including the discarded ones, in bytes.
    bytes_ever: u64,
    /// From this revision on, the history has at least the key of every event.
    oldest: Revision,
    /// The first revision after the restored snapshot. For earlier events, the history has only the
    /// keys.
    complete_from: Revision,
    /// The last revision that the node has applied.
    last: Revision,
}

/// An event in the history. It shares the memory of its key and value with the store, as long as
/// the store still has them.
#[derive(Clone, Debug)]
struct Remembered {
    revision: Revision,
    /// The log time of the event.
    time: Duration,
    key: Key,
    happened: Happened,
    /// The total size of this event and all earlier ones, including the discarded ones, in bytes.
    bytes_ever: u64,
}

/// The revision and the log time of an event.
#[derive(Copy, Clone, Debug)]
pub(super) struct At {
    pub(super) revision: Revision,
    pub(super) time: Duration,
}

/// A change to a key.
#[derive(Clone, Debug)]
pub(super) enum Happened {
    Put(Arc<Versioned>),
    Deleted(Version),
    /// A change that the node knows only from a restored snapshot, which records the key but not the kind
    /// of change.
    Forgotten,
}

impl History {
    /// Creates an empty history for a node that has restored the state of `revision`.
    pub(super) fn since(revision: Revision) -> History {
        let next = revision.next();
        History { oldest: next, complete_from: next, last: revision, ..History::default() }
    }

    /// Creates the history of a node that has restored the state of `revision`. `recent` lists the
    /// keys that changed between `oldest` and `revision`.
    pub(super) fn after_restore(
        revision: Revision,
        (oldest, recent): (Revision, Vec<(Revision, Key)>),
    ) -> History {
        // After a disaster recovery, `oldest` is greater than the revision of the last change. The
        // history then starts at `oldest`.
        let revision = revision.max(Revision(oldest.0.saturating_sub(1)));
        let mut history = History { oldest, ..History::since(revision) };
        for (revision, key) in recent {
            history.remember(At { revision, time: Duration::ZERO }, key, Happened::Forgotten);
        }
        history
    }

    /// Returns the last revision before the start of the history. A watch can start at the next
    /// revision, even if no key has changed since.
    pub(super) fn begins_after(&self) -> Revision {
        Revision(self.oldest.0.saturating_sub(1))
    }

    /// Records that the node has applied all entries up to `revision`.
    pub(super) fn passed(&mut self, revision: Revision) {
        self.last = self.last.max(revision);
    }

    pub(super) fn push(&mut self, at: At, key: Key, happened: Happened, bytes_max: usize) {
        let revision = at.revision;
        self.passed(revision);
        self.remember(at, key, happened);
        // Keep the events of the latest revision even if they exceed the limit. Otherwise no watch
        // could ever read them.
        while self.bytes > bytes_max
            && self.events.front().is_some_and(|oldest| oldest.revision < revision)
            && let Some(forgotten) = self.events.pop_front()
        {
            self.bytes -= forgotten.cost();
            self.oldest = forgotten.revision.next();
        }
        // The history keeps a revision completely or not at all. If one event of a revision was
        // removed, remove its other events too.
        let oldest = self.oldest;
        while let Some(event) = self.events.front()
            && event.revision < oldest
            && let Some(forgotten) = self.events.pop_front()
        {
            self.bytes -= forgotten.cost();
        }
    }

    fn remember(&mut self, At { revision, time }: At, key: Key, happened: Happened) {
        let cost = cost(&key, &happened);
        self.bytes += cost;
        self.bytes_ever += cost as u64;
        let bytes_ever = self.bytes_ever;
        self.events.push_back(Remembered { revision, time, key, happened, bytes_ever });
    }

    /// Returns the changes to keys that start with `prefix`.
    pub(super) fn changes(&self, prefix: &str, from: Cursor) -> Changes {
        if from.revision < self.oldest {
            return Changes::Compacted { oldest: self.complete_from() };
        }
        if self.last < from.revision {
            return Changes::Events { events: Vec::new(), next: from };
        }
        let first = self.after(prefix, from);
        let skip = u32::try_from(first - self.first(from.revision)).unwrap_or(u32::MAX);
        let mut next = Cursor { skip, ..from };
        let mut events = Vec::new();
        let mut bytes = 0;
        for event in self.events.range(first..) {
            let here = match event.revision == next.revision {
                true => Cursor { skip: next.skip.saturating_add(1), ..next },
                false => Cursor { revision: event.revision, skip: 1 },
            };
            if event.key.starts_with(prefix) {
                let Some(told) = event.to_event() else {
                    return Changes::Compacted { oldest: self.complete_from() };
                };
                bytes += event.cost();
                if bytes > ANSWER_BYTES_MAX && !events.is_empty() {
                    return Changes::Events { events, next };
                }
                events.push(told);
            }
            next = here;
        }
        // The answer covers all events so far, so the next query starts after the last applied
        // revision.
        next = next.max(Cursor::from(self.last.next()));
        Changes::Events { events, next }
    }

    /// Returns whether a waiting watch should get its answer now. An earlier call has already
    /// checked the events up to `since`.
    ///
    /// A watch gets an answer when one of its keys has changed. A watch of unchanged keys must also move
    /// forward from time to time. Otherwise the history would discard its position, and the watch would fail
    /// although it missed nothing. So a watch also gets an answer, with a later position, when the events
    /// since its position exceed half of the size limit. That limit is the smaller of `bytes_max` and
    /// `RECENT_BYTES_MAX`, because a restore rebuilds the history from a list of at most `RECENT_BYTES_MAX`
    /// bytes.
    pub(super) fn is_ready(
        &self,
        prefix: &str,
        from: Cursor,
        since: Revision,
        bytes_max: usize,
    ) -> bool {
        let new = from.max(Cursor::from(since.next()));
        let bytes_max = bytes_max.min(RECENT_BYTES_MAX);
        from.revision < self.oldest
            || self.bytes_since(from.revision) > bytes_max as u64 / 2
            || self
                .events
                .range(self.after(prefix, new)..)
                .any(|event| event.key.starts_with(prefix))
    }

    /// Returns the size of the remembered events, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the first and the last revision for which the history has all events.
    pub(super) fn span(&self) -> (Revision, Revision) {
        (self.complete_from(), self.last)
    }

    /// Returns the log time of the oldest remembered event.
    pub(super) fn begins_at(&self) -> Option<Duration> {
        self.events.get(self.first(self.complete_from())).map(|event| event.time)
    }

    /// Returns the first revision of the range in which the history has whole events, and not only their
    /// keys.
    fn complete_from(&self) -> Revision {
        self.complete_from.max(self.oldest)
    }

    /// Returns the size of the remembered events from `revision` on, in bytes.
    fn bytes_since(&self, revision: Revision) -> u64 {
        let first = self.first(revision);
        let before = first.checked_sub(1).and_then(|last| self.events.get(last));
        before.map_or(self.bytes as u64, |before| self.bytes_ever - before.bytes_ever)
    }

    /// Returns the index of the first event from `revision` on.
    fn first(&self, revision: Revision) -> usize {
        self.events.partition_point(|event| event.revision < revision)
    }

    /// Returns the index of the first event after a position of a watch.
    fn after(&self, prefix: &str, from: Cursor) -> usize {
        let first = self.first(from.revision);
        let (mut skip, only_watched) = from.skips();
        if !only_watched && from.revision < self.complete_from {
            // This revision was restored from a snapshot, which does not record the order of its events.
            // Any of them may come after the watch's position, so skip none.
            skip = 0;
        }
        let here = self.events.range(first..).take_while(|event| event.revision == from.revision);
        let counted = (first + 1..)
            .zip(here)
            .filter(|(_, event)| !only_watched || event.key.starts_with(prefix));
        counted.take(skip).last().map_or(first, |(after, _)| after)
    }
}

impl Remembered {
    fn cost(&self) -> usize {
        cost(&self.key, &self.happened)
    }

    /// Returns the complete event, or `None` if the history has only its key.
    fn to_event(&self) -> Option<Event> {
        let change = match &self.happened {
            Happened::Put(versioned) => Change::Put((**versioned).clone()),
            Happened::Deleted(version) => Change::Deleted { version: *version },
            Happened::Forgotten => return None,
        };
        Some(Event { revision: self.revision, key: self.key.clone().into(), change })
    }
}

fn cost(key: &str, happened: &Happened) -> usize {
    let value = match happened {
        Happened::Put(versioned) => versioned.value.len(),
        Happened::Deleted(_) | Happened::Forgotten => 0,
    };
    EVENT_OVERHEAD_BYTES + key.len() + value
}
