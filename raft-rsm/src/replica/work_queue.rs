//! The work that the driver gives to the applier.

use std::collections::VecDeque;
use std::mem;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use raft_core::{Applies, LogIndex, SnapshotMeta};

use crate::replica::applier::Applier;
use crate::sync::lock;

/// A piece of work for the applier. The driver queues it, and the applier does all work in the
/// order of the queue.
#[derive(Debug)]
pub(crate) enum Work {
    /// Replace the state with the newest snapshot in storage. The newest one is this snapshot or a
    /// later one.
    Restore(SnapshotMeta),
    /// Apply these entries.
    Apply(Applies),
    /// Answer the group of queries with this id.
    Answer(u64),
    /// Answer the queries that have waited for the machine as long as they may, even if the machine
    /// is still not ready for them.
    AnswerLate,
    /// Take a snapshot, if the state contains entries after this index.
    Snapshot { after: LogIndex },
    /// Save the state in the machine's own database, and store a stub as the snapshot.
    Stub,
    /// Save the state in the machine's own database, and leave the snapshot as it is.
    Save,
}

/// The queue from the driver to the applier.
///
/// The length of the queue is bounded, for these reasons. The core hands out only a limited number
/// of entries that are not applied yet. A received snapshot replaces all entries in the queue.
/// Between two batches of entries there is at most one group of queries, and there is at most one
/// [`Work::AnswerLate`]. Each [`Work::Save`] follows a batch of entries.
#[derive(Default)]
pub(crate) struct WorkQueue {
    inner: Mutex<Inner>,
    /// The index of the last entry that the applier has applied.
    applied: AtomicU64,
}

#[derive(Default)]
struct Inner {
    work: VecDeque<Work>,
    closed: bool,
    /// The applier, while it does not run.
    idle: Option<Box<Applier>>,
}

impl WorkQueue {
    pub(crate) fn push(&self, work: Work) {
        let mut inner = lock(&self.inner);
        if !inner.closed {
            inner.work.push_back(work);
        }
    }

    /// Queues the restore of a received snapshot. Removes all entries and earlier restores from the
    /// queue, because the snapshot replaces them. Otherwise the queue would grow while snapshots
    /// arrive faster than a slow machine restores them.
    pub(crate) fn push_restore(&self, meta: SnapshotMeta) {
        let mut inner = lock(&self.inner);
        if inner.closed {
            return;
        }
        inner.work.retain(|work| match work {
            Work::Restore(_) | Work::Apply(_) | Work::Save => false,
            Work::Answer(_) | Work::AnswerLate | Work::Snapshot { .. } | Work::Stub => true,
        });
        // Queries stay in the queue. They must see at least the entries that were removed, so the
        // restore goes in front of them.
        inner.work.push_front(Work::Restore(meta));
    }

    /// Queues queries behind all other work. If the last work in the queue is a group of queries,
    /// `place` is called with the id of this group, and adds the queries to it. Otherwise `place`
    /// is called with `None` and creates a group. In both cases it returns the id of the group.
    /// There is thus at most one group between two batches of entries, however long the machine
    /// takes.
    pub(crate) fn push_answer(&self, place: impl FnOnce(Option<u64>) -> u64) {
        let mut inner = lock(&self.inner);
        if inner.closed {
            return;
        }
        match inner.work.back() {
            Some(Work::Answer(group)) => {
                let group = *group;
                place(Some(group));
            }
            Some(
                Work::Restore(_)
                | Work::Apply(_)
                | Work::AnswerLate
                | Work::Snapshot { .. }
                | Work::Stub
                | Work::Save,
            )
            | None => {
                let group = place(None);
                inner.work.push_back(Work::Answer(group));
            }
        }
    }

    /// Closes the queue, and drops the work in it. Returns the applier if it is idle.
    pub(crate) fn close(&self) -> Option<Box<Applier>> {
        let mut inner = lock(&self.inner);
        inner.closed = true;
        inner.work.clear();
        inner.idle.take()
    }

    /// Puts unfinished work back at the front of the queue.
    pub(crate) fn put_back(&self, mut work: VecDeque<Work>) {
        let mut inner = lock(&self.inner);
        if !inner.closed {
            work.append(&mut inner.work);
            inner.work = work;
        }
    }

    pub(crate) fn is_closed(&self) -> bool {
        lock(&self.inner).closed
    }

    /// Returns the applier if it is idle and there is work. The caller must run it. Also returns the
    /// number of queued entries, or `None` if some work needs the disk.
    pub(crate) fn wake(&self) -> Option<(Box<Applier>, Option<usize>)> {
        let Inner { work, idle, .. } = &mut *lock(&self.inner);
        let entries = |work: &Work| match work {
            Work::Apply(applies) => Some(applies.entries.len()),
            Work::Answer(_) | Work::AnswerLate => Some(0),
            Work::Restore(_) | Work::Snapshot { .. } | Work::Stub | Work::Save => None,
        };
        Some((idle.take_if(|_| !work.is_empty())?, work.iter().map(entries).sum()))
    }

    /// Returns the applier with all queued work. If there is none, the queue keeps the applier until
    /// [`WorkQueue::wake`]. A closed queue drops it.
    pub(crate) fn take(&self, applier: Box<Applier>) -> Option<(Box<Applier>, VecDeque<Work>)> {
        let mut inner = lock(&self.inner);
        if !inner.work.is_empty() {
            return Some((applier, mem::take(&mut inner.work)));
        }
        if !inner.closed {
            inner.idle = Some(applier);
        }
        None
    }

    /// Records that the applier has applied the entry at `index`.
    pub(crate) fn set_applied(&self, index: LogIndex) {
        self.applied.store(index.0, Ordering::Relaxed);
    }

    /// Returns the last entry that the applier has applied. The driver learns of it earlier than
    /// from the applier's completions, which cover whole batches of entries.
    pub(crate) fn applied(&self) -> LogIndex {
        LogIndex(self.applied.load(Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use raft_core::{Configuration, Entry, EntryId, NodeId, Term};

    use super::*;

    fn id(index: u64) -> EntryId {
        EntryId::new(Term(1), LogIndex(index))
    }

    fn voters() -> Configuration {
        Configuration::new([NodeId(1)], [])
    }

    fn apply(index: u64) -> Work {
        let entries = [Entry::command(id(index), "x")].into_iter().collect();
        Work::Apply(Applies { entries, configuration: voters() })
    }

    fn queued(queue: &WorkQueue) -> Vec<String> {
        let name = |work: &Work| match work {
            Work::Restore(meta) => format!("restore {}", meta.last.index),
            Work::Apply(applies) => format!("apply {}", applies.entries.len()),
            Work::Answer(group) => format!("answer {group}"),
            Work::AnswerLate => "answer late".to_owned(),
            Work::Snapshot { .. } | Work::Stub | Work::Save => "snapshot".to_owned(),
        };
        lock(&queue.inner).work.iter().map(name).collect()
    }

    /// New queries join the group that is queued already, however long the machine takes and
    /// however many rounds of the driver bring queries.
    #[test]
    fn queries_for_a_busy_machine_form_one_group() {
        let queue = WorkQueue::default();
        for _ in 0..3 {
            queue.push_answer(|group| group.unwrap_or(7));
        }
        queue.push(apply(1));
        for _ in 0..3 {
            queue.push_answer(|group| group.unwrap_or(8));
        }
        assert_eq!(queued(&queue), ["answer 7", "apply 1", "answer 8"]);
    }

    /// Snapshots may arrive faster than a slow machine restores them, with entries between them.
    /// Queries that wait for these entries are answered from the snapshot, which contains them.
    #[test]
    fn received_snapshot_replaces_queued_entries() {
        let queue = WorkQueue::default();
        for last in [10, 20, 30] {
            queue.push(apply(last - 2));
            queue.push_restore(SnapshotMeta::new(id(last), voters()));
            queue.push(Work::Answer(last));
        }
        queue.push(apply(31));
        assert_eq!(
            queued(&queue),
            ["restore 30", "answer 10", "answer 20", "answer 30", "apply 1"]
        );
    }
}
