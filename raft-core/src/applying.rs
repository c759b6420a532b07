//! Passes committed entries to the state machine, and handles the answers to fetches. A fetch is a
//! request to the driver to read entries from disk that are no longer in memory.
//!
//! `Node::drain_applies` puts the entries into the effects.

use alloc::collections::VecDeque;

use crate::node::RoleState;
use crate::stop::Stop;
use crate::{
    Applies, Effects, Entries, Entry, Fetch, FetchId, Fetched, LogIndex, Node, SnapshotMeta,
};

/// Limits early apply, so that a slow disk at the leader still slows the callers down. The leader applies
/// early only while its non-durable entries fill at most a quarter of [`crate::Limits::tail_bytes_max`].
/// Without this limit, callers would propose faster than the disk writes, the log's in-memory tail would fill
/// up, and the leader would refuse proposals.
const EARLY_TAIL_PART: usize = 4;

/// The progress of the state machine: the committed entries that it was given, and those that it
/// has yet to apply.
#[derive(Clone, Debug)]
#[cfg_attr(feature = "model", derive(Hash))]
pub(crate) struct Applying {
    /// The index of the last entry that was handed out to the state machine, or that a received
    /// snapshot covers.
    pub(crate) handed_out: LogIndex,
    /// If set, the next drain tells the driver to restore the state machine from this snapshot,
    /// before it applies further entries.
    pub(crate) restore: Option<SnapshotMeta>,
    /// The batches of entries that the state machine has been given and has not applied yet. For
    /// each batch: the index of its last entry, the number of its entries, and the sum of their
    /// `Entry::cost_bytes`.
    pub(crate) batches: VecDeque<(LogIndex, usize, usize)>,
    entries: usize,
    bytes: usize,
    fetch: ApplyFetch,
}

/// The state of the fetch (a read from disk by the driver) for committed entries that are no longer
/// in memory.
#[derive(Clone, Debug)]
#[cfg_attr(feature = "model", derive(Hash))]
enum ApplyFetch {
    None,
    Asked(FetchId),
    Found(Entries),
}

impl Applying {
    /// Creates the progress of a state machine that contains all entries up to `index`.
    pub(crate) fn new(index: LogIndex) -> Applying {
        Applying {
            handed_out: index,
            restore: None,
            batches: VecDeque::new(),
            entries: 0,
            bytes: 0,
            fetch: ApplyFetch::None,
        }
    }

    /// Records that the state machine has applied all entries up to `index`.
    #[inline]
    fn applied(&mut self, index: LogIndex) {
        while let Some((last, entries, bytes)) = self.batches.front().copied() {
            if last > index {
                break;
            }
            self.batches.pop_front();
            self.entries -= entries;
            self.bytes -= bytes;
        }
    }

    #[cfg(feature = "model")]
    pub(crate) fn awaits_fetch(&self) -> bool {
        matches!(self.fetch, ApplyFetch::Asked(_))
    }

    fn hand_out(&mut self, last: LogIndex, entries: usize, bytes: usize) {
        self.handed_out = last;
        self.batches.push_back((last, entries, bytes));
        self.entries += entries;
        self.bytes += bytes;
    }
}

impl Node {
    /// Sets whether this node, while it leads, applies committed entries before they are durable on
    /// its own disk. Default: `false`.
    ///
    /// Such entries are durable at a majority of the voters, so a slow disk at the leader then delays
    /// no response. But the state machine can be ahead of the log that the node finds after a crash.
    /// So **the driver must not store a state with entries after [`Node::durable`]**, neither as a
    /// snapshot nor in a database. The node ignores [`crate::Input::SnapshotTaken`] for such a state.
    ///
    /// Under steady load, the disk might never catch up with the state machine. To store the state, turn
    /// early apply off, wait until [`Node::durable`] has reached [`Node::handed_out`], begin the snapshot,
    /// and turn early apply on again.
    ///
    /// Early apply begins only once the first entry of the leader's term is durable on the leader's disk. It
    /// pauses while the non-durable entries exceed a quarter of [`crate::Limits::tail_bytes_max`].
    #[doc(alias = "max_apply_unpersisted_log_limit")]
    pub fn set_early_apply(&mut self, is_on: bool) {
        self.has_news |= is_on && !self.early_apply;
        self.early_apply = is_on;
    }

    /// An index that is too high still ends the batches that were handed out. Otherwise a driver whose state
    /// is ahead of the log would get no further entries.
    #[inline]
    pub(crate) fn applied(&mut self, index: LogIndex) {
        if index > self.applying.handed_out {
            self.counters.malformed += 1;
        }
        self.applying.applied(index);
    }

    /// Passes committed entries to the state machine, if they are durable at this node or may be
    /// applied early.
    pub(crate) fn drain_applies(&mut self, effects: &mut Effects) {
        if self.applying.restore.is_some() {
            effects.restore = self.applying.restore.take();
        }
        let first = self.applying.handed_out.next();
        let mut last = self.commit;
        if last > self.disk.durable() && !self.may_apply_early() {
            last = self.disk.durable();
        }
        if first <= last {
            self.hand_out(first, last, effects);
        }
    }

    /// The log must have a committed entry that is not durable.
    fn may_apply_early(&self) -> bool {
        let RoleState::Leader(leader) = &self.role else { return false };
        let durable = self.disk.durable();
        // Entries must not be applied before a snapshot that this node received as a follower. The state
        // machine gets that snapshot only after the write that replaces the log is done. That write is
        // certainly done once `leader.first`, the first entry of this term, is durable.
        self.early_apply
            && durable >= leader.first
            && self.log.bytes_from(durable.next())
                <= self.options.limits.tail_bytes_max / EARLY_TAIL_PART
    }

    /// Runs at each heartbeat, and records the commit index if this leader applies early.
    ///
    /// Returns whether this leader answers its callers without its own disk: it applies early, and has applied
    /// all entries that were committed at the previous heartbeat. The second condition fails if, for example,
    /// the state machine uses the same disk as the log.
    pub(crate) fn track_early_apply(&mut self) -> bool {
        if self.commit <= self.disk.durable() || !self.may_apply_early() {
            return false;
        }
        let waiting = self.applying.entries as u64;
        let applied = LogIndex(self.applying.handed_out.0.saturating_sub(waiting));
        let RoleState::Leader(leader) = &mut self.role else { return false };
        let awaited = core::mem::replace(&mut leader.commit_at_heartbeat, self.commit);
        applied > self.disk.durable() && applied >= awaited
    }

    #[inline(never)]
    fn hand_out(&mut self, first: LogIndex, last: LogIndex, effects: &mut Effects) {
        let limits = &self.options.limits;
        let entries_max = limits.applying_entries_max.saturating_sub(self.applying.entries);
        let bytes_max = limits.applying_bytes_max.saturating_sub(self.applying.bytes);
        let idle = self.applying.batches.is_empty();
        if !idle && (entries_max == 0 || bytes_max == 0) {
            return;
        }
        let (entries, bytes) = if first >= self.log.tail_first() {
            self.log.entries(first, last, entries_max, bytes_max)
        } else {
            let Some(entries) = self.fetched_applies(first, last, entries_max, bytes_max, effects)
            else {
                return;
            };
            let bytes = entries.cost_bytes();
            (entries, bytes)
        };
        let Some(end) = entries.last().map(|entry| entry.id.index) else { return };
        self.applying.hand_out(end, entries.len(), bytes);
        // The next drain can fetch further entries while the state machine applies these.
        self.has_news |= end < last && end.next() < self.log.tail_first();
        effects.applies =
            Some(Applies { entries, configuration: self.configurations.at(end).clone() });
    }

    /// Returns the committed entries from `first` on if the driver has read them from disk.
    /// Otherwise asks the driver to read them, and returns `None`.
    #[cold]
    fn fetched_applies(
        &mut self,
        first: LogIndex,
        last: LogIndex,
        entries_max: usize,
        bytes_max: usize,
        effects: &mut Effects,
    ) -> Option<Entries> {
        match core::mem::replace(&mut self.applying.fetch, ApplyFetch::None) {
            ApplyFetch::Found(entries)
                if entries.first().is_some_and(|entry| entry.id.index == first) =>
            {
                let known = entries.partition_point(|entry| entry.id.index <= last);
                return Some(entries.slice(0..known));
            }
            ApplyFetch::Asked(id) => {
                self.applying.fetch = ApplyFetch::Asked(id);
                return None;
            }
            ApplyFetch::Found(_) | ApplyFetch::None => {}
        }
        let id = FetchId(self.next_fetch);
        self.next_fetch += 1;
        self.applying.fetch = ApplyFetch::Asked(id);
        let count = entries_max as u64;
        let last = last.min(LogIndex(first.0.saturating_add(count.saturating_sub(1))));
        let last = last.min(self.log.tail_first().previous());
        effects.fetches.push(Fetch { id, first, last, bytes_max });
        None
    }

    /// Returns whether this node still needs the answer to the [`Fetch`] with this id. If not, the
    /// driver can skip the fetch.
    #[must_use]
    pub fn awaits_fetch(&self, id: FetchId) -> bool {
        let for_applies = matches!(self.applying.fetch, ApplyFetch::Asked(asked) if asked == id);
        for_applies || self.asked_for_peer(id).is_some()
    }

    /// Handles the driver's answer to a fetch.
    #[cold]
    pub(crate) fn fetched(&mut self, id: FetchId, result: Fetched) {
        let for_applies = matches!(self.applying.fetch, ApplyFetch::Asked(asked) if asked == id);
        let first = match for_applies {
            true => Some(self.applying.handed_out.next()),
            false => self.asked_for_peer(id),
        };
        let Some(first) = first else {
            // The node does not need this answer any more. But a failed fetch still stops the node, because
            // it shows that the log cannot be read.
            if result == Fetched::Failed {
                self.stop(Stop::Unreadable);
            }
            self.counters.malformed += u64::from(!(1..self.next_fetch).contains(&id.0));
            return;
        };
        let start = self.log.start().index;
        match result {
            Fetched::Entries(entries) => match Entries::from(entries) {
                entries if entries.first().is_none_or(|entry| entry.id.index != first) => {
                    self.stop(Stop::MissingEntry);
                }
                entries if !self.are_of_the_log(first, &entries) => self.stop(Stop::OtherEntries),
                entries if !self.configurations.agree_with(&entries, start) => {
                    self.stop(Stop::OtherConfigurations);
                }
                entries if for_applies => self.applying.fetch = ApplyFetch::Found(entries),
                entries => self.fetched_for_peer(id, Some(entries)),
            },
            // The log never compacts entries that the state machine has not received yet.
            Fetched::Compacted if for_applies => self.stop(Stop::MissingEntry),
            Fetched::Compacted => {
                self.counters.malformed += u64::from(first > start);
                self.fetched_for_peer(id, None);
            }
            Fetched::Failed => self.stop(Stop::Unreadable),
        }
    }

    /// Whether `entries`, which start at `first`, belong to this log and have no gap. The terms of entries
    /// that were compacted in the meantime are unknown, so these terms are not checked.
    fn are_of_the_log(&self, first: LogIndex, entries: &Entries) -> bool {
        let start = self.log.start().index;
        let follows = |pair: &[Entry]| pair[0].id.index.next() == pair[1].id.index;
        let own = |entry: &Entry| entry.id.index < start || self.log.terms().contains(entry.id);
        if entries.is_plain() && first >= start {
            // All `entries` have one term. If the first and the last match the log, so do those in between,
            // because terms in the log never decrease.
            return entries.first().is_some_and(own) && entries.last().is_some_and(own);
        }
        entries.windows(2).all(follows) && entries.iter().all(own)
    }
}
