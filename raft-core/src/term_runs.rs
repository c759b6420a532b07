//! The term of each entry of the log, stored in a few bytes per term.

use alloc::vec::Vec;

use crate::{EntryId, LogIndex, Term};

/// The terms of all entries after the compaction point, which is the last compacted entry.
///
/// Terms never decrease along a log, so all entries of one term are neighbours. For each such run
/// of entries, only the first index and the term are stored. The consistency check (§5.3) needs no
/// other part of the log.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct TermRuns {
    start: EntryId,
    /// One run for each term in the log, in ascending order. The first run begins after `start`.
    runs: Vec<Run>,
    last: LogIndex,
    /// The term of the entry at `last`.
    last_term: Term,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq, Hash)]
struct Run {
    first: LogIndex,
    term: Term,
}

impl TermRuns {
    /// Creates the terms of an empty log that starts after `start`.
    #[must_use]
    pub fn new(start: EntryId) -> TermRuns {
        TermRuns { start, runs: Vec::new(), last: start.index, last_term: start.term }
    }

    /// Returns the compaction point: the id of the entry before the first one in the log.
    #[must_use]
    pub fn start(&self) -> EntryId {
        self.start
    }

    /// Returns the last entry, or [`TermRuns::start`] if the log is empty.
    #[must_use]
    pub fn last(&self) -> EntryId {
        EntryId::new(self.last_term, self.last)
    }

    /// Returns the term of the entry at `index`, which may be the compaction point. Returns `None`
    /// outside the log.
    #[must_use]
    #[inline]
    pub fn term(&self, index: LogIndex) -> Option<Term> {
        if index < self.start.index || index > self.last {
            return None;
        }
        // Most calls ask for an entry of the last run.
        match self.runs.last() {
            Some(run) if index >= run.first => Some(run.term),
            _ => {
                let after = self.runs.partition_point(|run| run.first <= index);
                Some(after.checked_sub(1).map_or(self.start.term, |i| self.runs[i].term))
            }
        }
    }

    /// Returns whether this entry is in the log or is its compaction point.
    #[must_use]
    #[inline]
    pub fn contains(&self, id: EntryId) -> bool {
        self.term(id.index) == Some(id.term)
    }

    /// Appends an entry of `term`. Returns `false`, and changes nothing, if `term` is lower than
    /// the last term.
    #[inline]
    pub fn push(&mut self, term: Term) -> bool {
        self.extend(term, 1)
    }

    /// Appends `count` entries of `term`. Returns `false`, and changes nothing, if `term` is lower
    /// than the last term.
    #[inline]
    pub fn extend(&mut self, term: Term, count: u64) -> bool {
        let last = self.last();
        if term < last.term {
            return false;
        }
        if count > 0 && (term > last.term || self.runs.is_empty()) {
            self.runs.push(Run { first: self.last.next(), term });
            self.last_term = term;
        }
        self.last.0 = self.last.0.saturating_add(count);
        true
    }

    /// Returns the last entry of each run, in ascending order. A run contains all entries of one
    /// term.
    pub fn runs(&self) -> impl Iterator<Item = EntryId> + '_ {
        let ends = self.runs.iter().skip(1).map(|run| run.first.previous());
        self.runs
            .iter()
            .zip(ends.chain([self.last]))
            .map(|(run, last)| EntryId::new(run.term, last))
    }

    /// Removes the entry at `first` and all after it. Compacted entries stay compacted.
    pub fn truncate(&mut self, first: LogIndex) {
        if first > self.last {
            return;
        }
        self.last = first.previous().max(self.start.index);
        let last = self.last;
        while self.runs.last().is_some_and(|run| run.first > last) {
            self.runs.pop();
        }
        self.last_term = self.runs.last().map_or(self.start.term, |run| run.term);
    }

    /// Moves the compaction point to `index`. Changes nothing if `index` is outside the log.
    pub fn compact(&mut self, index: LogIndex) {
        let Some(term) = self.term(index) else { return };
        self.start = EntryId::new(term, index);
        let gone = self.runs.partition_point(|run| run.first <= index);
        // Keep the run that contains `index`, because it may continue after `index`.
        let keep_from = gone.saturating_sub(1);
        self.runs.drain(..keep_from);
        if let Some(run) = self.runs.first_mut() {
            run.first = run.first.max(index.next());
            if run.first > self.last
                || self.runs.get(1).is_some_and(|next| next.first <= index.next())
            {
                self.runs.remove(0);
            }
        }
    }

    /// Returns the last entry at or before `index` with a term of at most `term`, or the compaction
    /// point if there is none.
    ///
    /// If another log has `term` at `index`, all entries after the returned one and up to `index`
    /// conflict with that log (§5.3).
    #[must_use]
    pub fn last_at_most(&self, index: LogIndex, term: Term) -> EntryId {
        let mut end = index.min(self.last);
        for run in self.runs.iter().rev() {
            if run.first > end {
                continue;
            }
            if run.term <= term {
                return EntryId::new(run.term, end);
            }
            end = run.first.previous();
        }
        self.start
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates a log that starts after `start` and has one entry for each of these terms.
    fn runs(start: (u64, u64), terms: &[u64]) -> TermRuns {
        let mut runs = TermRuns::new(EntryId::new(Term(start.0), LogIndex(start.1)));
        for term in terms {
            assert!(runs.push(Term(*term)));
        }
        runs
    }

    /// Returns the same log as a list of (index, term), with which the tests compare.
    fn model(start: (u64, u64), terms: &[u64]) -> Vec<(u64, u64)> {
        let mut all = alloc::vec![(start.1, start.0)];
        all.extend(terms.iter().enumerate().map(|(i, term)| (start.1 + 1 + i as u64, *term)));
        all
    }

    fn agrees(runs: &TermRuns, model: &[(u64, u64)]) {
        assert_eq!((runs.start().index.0, runs.start().term.0), model[0]);
        let last = model[model.len() - 1];
        assert_eq!((runs.last().index.0, runs.last().term.0), last);
        for (index, term) in model {
            assert_eq!(runs.term(LogIndex(*index)), Some(Term(*term)), "at {index} of {model:?}");
        }
        assert_eq!(runs.term(LogIndex(last.0 + 1)), None);
        if model[0].0 > 0 {
            assert_eq!(runs.term(LogIndex(model[0].0 - 1)), None);
        }
    }

    const TERMS: [u64; 8] = [2, 2, 3, 5, 5, 5, 8, 8];

    #[test]
    fn term_is_known_for_each_index_since_compaction() {
        agrees(&runs((1, 10), &TERMS), &model((1, 10), &TERMS));
        agrees(&runs((2, 10), &TERMS), &model((2, 10), &TERMS));
        agrees(&runs((0, 0), &[]), &model((0, 0), &[]));
    }

    #[test]
    fn truncate_keeps_earlier_entries() {
        for keep in 0..=TERMS.len() {
            let mut log = runs((1, 10), &TERMS);
            log.truncate(LogIndex(11 + keep as u64));
            agrees(&log, &model((1, 10), &TERMS[..keep]));
            assert!(log.push(Term(9)));
            agrees(&log, &model((1, 10), &[&TERMS[..keep], &[9]].concat()));
        }
    }

    #[test]
    fn compact_keeps_later_entries() {
        for gone in 1..=TERMS.len() {
            let mut log = runs((1, 10), &TERMS);
            let start = (TERMS[gone - 1], 10 + gone as u64);
            log.compact(LogIndex(start.1));
            agrees(&log, &model(start, &TERMS[gone..]));
            assert_eq!(log, runs(start, &TERMS[gone..]), "the runs differ");
            assert!(log.push(Term(8)));
            agrees(&log, &model(start, &[&TERMS[gone..], &[8]].concat()));
        }
    }

    #[test]
    fn push_refuses_lower_term() {
        let mut log = runs((4, 10), &[]);
        assert!(!log.push(Term(3)));
        assert_eq!(log.last(), log.start());
    }

    #[test]
    fn runs_rebuild_the_same_log() {
        for terms in [&TERMS[..], &TERMS[..1], &[]] {
            for start in [(1, 10), (2, 10)] {
                let log = runs(start, terms);
                let mut again = TermRuns::new(log.start());
                for last in log.runs() {
                    assert!(again.extend(last.term, last.index.0 - again.last().index.0));
                }
                agrees(&again, &model(start, terms));
            }
        }
    }

    #[test]
    fn extend_equals_repeated_push() {
        let mut log = runs((1, 10), &TERMS);
        assert!(log.extend(Term(8), 2) && log.extend(Term(9), 3));
        let all = [&TERMS[..], &[8, 8, 9, 9, 9]].concat();
        agrees(&log, &model((1, 10), &all));
        assert_eq!(log, runs((1, 10), &all));
        assert!(log.extend(Term(10), 0), "zero entries are allowed");
        assert!(!log.extend(Term(8), 1), "the term decreases");
        assert_eq!(log, runs((1, 10), &all), "nothing was added");
    }

    #[test]
    fn last_at_most_skips_greater_terms() {
        let log = runs((1, 10), &TERMS);
        let hint = |index, term| {
            let id = log.last_at_most(LogIndex(index), Term(term));
            (id.index.0, id.term.0)
        };
        assert_eq!(hint(17, 8), (17, 8));
        assert_eq!(hint(99, 9), (18, 8));
        assert_eq!(hint(17, 7), (16, 5));
        assert_eq!(hint(15, 5), (15, 5));
        assert_eq!(hint(16, 4), (13, 3));
        assert_eq!(hint(16, 1), (10, 1));
    }
}
