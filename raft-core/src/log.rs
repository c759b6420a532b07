//! The log: the terms of all entries, and the newest entries themselves.

use alloc::collections::VecDeque;
use alloc::vec::Vec;

use crate::{Entries, Entry, EntryId, LogIndex, Payload, Term, TermRuns};

/// The log after the compaction point, which is the last compacted entry. The terms of all entries
/// are in memory. The entries themselves are in memory only for the newest part, the tail, which
/// has a limited size in bytes.
///
/// The tail consists of runs of entries, one run for each batch that was proposed or received.
/// Writes, messages and the state machine get shared slices of these runs, not copies.
#[derive(Clone, Debug)]
pub(crate) struct Log {
    terms: TermRuns,
    /// The runs of the tail, without a gap between them.
    runs: VecDeque<Run>,
    /// The entries that were pushed since the latest call of [`Log::seal`]. They follow the last
    /// run.
    open: Vec<Entry>,
    open_bytes: usize,
    tail_bytes: usize,
}

#[derive(Clone, Debug)]
struct Run {
    first: LogIndex,
    last: LogIndex,
    /// Never empty.
    entries: Entries,
    cost_bytes: usize,
    /// The sum of `cost_bytes` of the earlier runs. The sum may wrap around. This does no harm, because only
    /// the differences between offsets are used.
    offset_bytes: usize,
}

impl Run {
    #[inline(always)]
    fn new(entries: Entries, cost_bytes: usize, offset_bytes: usize) -> Option<Run> {
        let first = entries.first()?.id.index;
        let last = LogIndex(first.0 + entries.len() as u64 - 1);
        Some(Run { first, last, entries, cost_bytes, offset_bytes })
    }

    /// Returns the position within this run of the entry at the log index `index`, which must not
    /// be before the run.
    fn position(&self, index: LogIndex) -> usize {
        usize::try_from(index.0 - self.first.0).unwrap_or(usize::MAX)
    }
}

impl Log {
    pub(crate) fn new(terms: TermRuns) -> Log {
        Log { terms, runs: VecDeque::new(), open: Vec::new(), open_bytes: 0, tail_bytes: 0 }
    }

    pub(crate) fn terms(&self) -> &TermRuns {
        &self.terms
    }

    /// Returns the compaction point: the id of the entry before the first one in the log.
    pub(crate) fn start(&self) -> EntryId {
        self.terms.start()
    }

    pub(crate) fn last(&self) -> EntryId {
        self.terms.last()
    }

    /// Returns the index of the last entry before `open`. No message or write has contained a later one.
    pub(crate) fn last_sealed(&self) -> LogIndex {
        LogIndex(self.last().index.0 - self.open.len() as u64)
    }

    /// Returns the size of the tail: the sum of [`Entry::cost_bytes`] of its entries.
    pub(crate) fn tail_bytes(&self) -> usize {
        self.tail_bytes + self.open_bytes
    }

    /// Returns the index of the first entry in the tail. If the tail is empty, returns the index
    /// after the last entry.
    pub(crate) fn tail_first(&self) -> LogIndex {
        let first = self.runs.front().map(|run| run.first);
        first.unwrap_or_else(|| {
            self.open.first().map_or(self.last().index.next(), |entry| entry.id.index)
        })
    }

    #[inline(always)]
    pub(crate) fn push(&mut self, term: Term, payload: Payload) -> EntryId {
        let appended = self.terms.push(term);
        assert!(appended, "terms never decrease along a log (§5.3)");
        let entry = Entry { id: self.terms.last(), payload };
        let id = entry.id;
        self.open_bytes += entry.cost_bytes();
        self.open.push(entry);
        id
    }

    /// Turns the entries that were pushed since the last call into a run. [`Log::entries`] and
    /// [`Log::back_from`] see only entries in runs.
    #[inline]
    pub(crate) fn seal(&mut self) {
        if !self.open.is_empty() {
            self.seal_open();
        }
    }

    #[inline(never)]
    fn seal_open(&mut self) {
        let bytes = core::mem::take(&mut self.open_bytes);
        let entries = self.open.drain(..).collect();
        self.push_run(entries, bytes);
        const KEPT_ENTRIES: usize = 1024;
        if self.open.capacity() > KEPT_ENTRIES {
            self.open.shrink_to(KEPT_ENTRIES);
        }
    }

    /// Appends `entries`, which must follow the last entry. `bytes` is the sum of their
    /// [`Entry::cost_bytes`], the size that counts towards the limits.
    #[inline(always)]
    pub(crate) fn append(&mut self, entries: Entries, bytes: usize) {
        self.seal();
        let mut extend =
            |same_term: &[Entry]| self.terms.extend(same_term[0].id.term, same_term.len() as u64);
        let appended = match entries.is_plain() {
            true => extend(&entries),
            false => entries.chunk_by(|a, b| a.id.term == b.id.term).all(extend),
        };
        assert!(appended, "terms never decrease along a log (§5.3)");
        self.push_run(entries, bytes);
    }

    #[inline]
    fn push_run(&mut self, entries: Entries, bytes: usize) {
        if let Some(run) = Run::new(entries, bytes, self.end_offset_bytes()) {
            self.tail_bytes += bytes;
            self.runs.push_back(run);
        }
    }

    fn end_offset_bytes(&self) -> usize {
        self.runs.back().map_or(0, |run| run.offset_bytes.wrapping_add(run.cost_bytes))
    }

    /// Returns the total size in bytes of the run that contains the entry at `first` and of all later runs.
    /// That entry must be in memory. If it is in no run yet, returns the size of `open`.
    pub(crate) fn bytes_from(&self, first: LogIndex) -> usize {
        if first > self.last_sealed() {
            return self.open_bytes;
        }
        self.end_offset_bytes().wrapping_sub(self.runs[self.run_with(first)].offset_bytes)
    }

    /// Removes the entry at `first` and all after it.
    pub(crate) fn truncate(&mut self, first: LogIndex) {
        self.seal();
        while let Some(run) = self.runs.pop_back() {
            self.tail_bytes -= run.cost_bytes;
            if run.first < first {
                let kept = run.entries.slice(0..run.position(first).min(run.entries.len()));
                let bytes = kept.cost_bytes();
                self.push_run(kept, bytes);
                break;
            }
        }
        self.terms.truncate(first);
    }

    /// Removes the entries up to `index`, which becomes the compaction point. If a run also has
    /// entries after `index`, the whole run stays in memory.
    pub(crate) fn compact(&mut self, index: LogIndex) {
        self.seal();
        self.terms.compact(index);
        while self.runs.front().is_some_and(|run| run.last <= index) {
            self.pop_front();
        }
        const KEPT_RUNS: usize = 64;
        if self.runs.capacity() > KEPT_RUNS && self.runs.len() < self.runs.capacity() / 8 {
            self.runs.shrink_to(KEPT_RUNS.max(self.runs.len() * 2));
        }
    }

    /// Becomes an empty log that starts after `start`.
    pub(crate) fn reset(&mut self, start: EntryId) {
        *self = Log::new(TermRuns::new(start));
    }

    /// Removes the oldest runs from memory until [`Log::tail_bytes`] is at most `bytes_max`. Keeps
    /// each run that has entries after `durable`, since these entries are not on disk yet.
    #[inline]
    pub(crate) fn evict(&mut self, durable: LogIndex, bytes_max: usize) {
        if self.tail_bytes() > bytes_max {
            self.evict_runs(durable, bytes_max);
        }
    }

    /// Frees the spare capacity of `runs` and `open`.
    pub(crate) fn shrink(&mut self) {
        self.runs.shrink_to_fit();
        self.open.shrink_to_fit();
    }

    #[inline(never)]
    fn evict_runs(&mut self, durable: LogIndex, bytes_max: usize) {
        while self.tail_bytes() > bytes_max
            && self.runs.front().is_some_and(|run| run.last <= durable)
        {
            self.pop_front();
        }
    }

    /// Returns the entries from `first` to `last`, and the sum of their [`Entry::cost_bytes`].
    /// Returns fewer entries if the limits require it, but at least one. The entry at `first` must
    /// be in memory.
    #[inline(always)]
    pub(crate) fn entries(
        &self,
        first: LogIndex,
        last: LogIndex,
        entries_max: usize,
        bytes_max: usize,
    ) -> (Entries, usize) {
        debug_assert!(self.open.is_empty(), "`seal` was not called");
        match self.runs.back() {
            Some(newest)
                if (newest.first, newest.last) == (first, last)
                    && last.0 - first.0 < entries_max as u64
                    && newest.cost_bytes <= bytes_max =>
            {
                (newest.entries.clone(), newest.cost_bytes)
            }
            Some(_) | None => self.gather(first, last, entries_max, bytes_max),
        }
    }

    #[inline(never)]
    fn gather(
        &self,
        first: LogIndex,
        last: LogIndex,
        entries_max: usize,
        bytes_max: usize,
    ) -> (Entries, usize) {
        let count =
            usize::try_from(last.0 - first.0 + 1).unwrap_or(usize::MAX).min(entries_max.max(1));
        let at = self.run_with(first);
        let run = &self.runs[at];
        let from = run.position(first);
        if from + count <= run.entries.len() || at + 1 == self.runs.len() {
            let to = run.entries.len().min(from + count);
            if from == 0 && to == run.entries.len() && run.cost_bytes <= bytes_max {
                return (run.entries.clone(), run.cost_bytes);
            }
            let (fitting, bytes) = fitting(run.entries[from..to].iter(), bytes_max);
            return (run.entries.slice(from..from + fitting), bytes);
        }
        // The entries lie in several runs, so each entry is copied, but not its payload.
        let all =
            || self.runs.range(at..).flat_map(|run| run.entries.iter()).skip(from).take(count);
        let (fitting, bytes) = fitting(all(), bytes_max);
        let mut gathered = Vec::with_capacity(fitting);
        gathered.extend(all().take(fitting).cloned());
        (gathered.into(), bytes)
    }

    /// Returns the position of the run that contains the entry at `index`, which must be in memory.
    fn run_with(&self, index: LogIndex) -> usize {
        // Most entries that the node needs are recent, so the newest runs are checked first. A binary search
        // over a long tail would miss the processor's cache at each step.
        const RECENT_RUNS: usize = 8;
        let recent = self.runs.iter().rev().take(RECENT_RUNS).position(|run| run.first <= index);
        match recent {
            Some(newer) => self.runs.len() - 1 - newer,
            None => self.runs.partition_point(|run| run.first <= index) - 1,
        }
    }

    /// Returns the entries in memory from `last` back to the oldest one.
    pub(crate) fn back_from(&self, last: LogIndex) -> impl Iterator<Item = &Entry> {
        let runs = self.runs.range(..self.runs.partition_point(|run| run.first <= last));
        runs.rev()
            .flat_map(move |run| run.entries[..=run.position(last.min(run.last))].iter().rev())
    }

    fn pop_front(&mut self) {
        if let Some(run) = self.runs.pop_front() {
            self.tail_bytes -= run.cost_bytes;
        }
    }
}

/// The hash does not depend on how the tail is divided into runs, since the division has no effect on the
/// protocol.
#[cfg(feature = "model")]
impl core::hash::Hash for Log {
    fn hash<H: core::hash::Hasher>(&self, state: &mut H) {
        (&self.terms, self.tail_first()).hash(state);
        for entry in self.runs.iter().flat_map(|run| run.entries.iter()).chain(&self.open) {
            entry.hash(state);
        }
    }
}

/// Returns how many of `entries`, from the first on, fit into `bytes_max`, and the sum of their
/// [`Entry::cost_bytes`]. Counts at least one entry, even if it is larger than `bytes_max`.
pub(crate) fn fitting<'a>(
    entries: impl Iterator<Item = &'a Entry>,
    bytes_max: usize,
) -> (usize, usize) {
    let mut count = 0;
    let mut bytes = 0_usize;
    for entry in entries {
        let cost = entry.cost_bytes();
        if count > 0 && bytes.saturating_add(cost) > bytes_max {
            break;
        }
        count += 1;
        bytes += cost;
    }
    (count, bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a log with a run of each length.
    fn log_of(lengths: impl IntoIterator<Item = usize>) -> Log {
        let mut log = Log::new(TermRuns::new(EntryId::ZERO));
        for length in lengths {
            (0..length).for_each(|_| _ = log.push(Term(1), Payload::Empty));
            log.seal();
        }
        log
    }

    #[test]
    fn newest_run_is_cut_at_the_limit_of_entries() {
        let log = log_of([4, 3]);
        for entries_max in 1..=3 {
            let (entries, _) = log.entries(LogIndex(5), LogIndex(7), entries_max, usize::MAX);
            assert_eq!(entries.len(), entries_max);
        }
    }

    #[test]
    fn eviction_ends_when_the_tail_fits_exactly() {
        let mut log = log_of([1, 1, 1]);
        log.evict(LogIndex(3), 2 * Entry::OVERHEAD_BYTES);
        assert_eq!(log.tail_first(), LogIndex(2));
    }

    #[test]
    fn lists_shrink_after_a_burst() {
        assert_eq!(log_of([5_000]).open.capacity(), 1024);
        let mut log = log_of([1; 1024]);
        log.compact(LogIndex(800));
        assert_eq!(log.runs.capacity(), 1024, "more than an eighth is in use");
        log.compact(LogIndex(974));
        assert_eq!(log.runs.capacity(), 100);
        log.shrink();
        assert_eq!((log.runs.capacity(), log.open.capacity()), (50, 0));
    }
}
