//! The lengths of all segments except the newest one. Their sum and their maximum are cached, because the
//! writer needs both for each record, and a large log has thousands of segments.

use std::collections::BTreeMap;

use crate::maps::map_of;

pub(super) struct Lengths {
    /// The length of each segment in bytes, by segment number.
    bytes: BTreeMap<u64, u64>,
    total: u64,
    longest: u64,
    /// The segment at which the next call of `Writer::check_files` resumes.
    unchecked: u64,
}

impl Lengths {
    pub(super) fn new(lengths: impl Iterator<Item = (u64, u64)>) -> Lengths {
        let mut lengths = Lengths { bytes: map_of(lengths), total: 0, longest: 0, unchecked: 0 };
        lengths.count();
        lengths
    }

    fn count(&mut self) {
        self.total = self.bytes.values().sum();
        self.longest = self.bytes.values().copied().max().unwrap_or(0);
    }

    pub(super) fn insert(&mut self, segment: u64, bytes: u64) {
        self.bytes.insert(segment, bytes);
        self.count();
    }

    pub(super) fn remove(&mut self, segment: u64) {
        self.bytes.remove(&segment);
        self.count();
    }

    pub(super) fn total(&self) -> u64 {
        self.total
    }

    pub(super) fn longest(&self) -> u64 {
        self.longest
    }

    /// Returns the segment numbers, oldest first.
    pub(super) fn segments(&self) -> impl Iterator<Item = u64> {
        self.bytes.keys().copied()
    }

    /// Returns up to `count` segments with their lengths. Each call continues where the previous call
    /// stopped. After the last segment, the next call starts over with the first.
    pub(super) fn next_to_check(&mut self, count: usize) -> Vec<(u64, u64)> {
        let mut rest = self.bytes.range(self.unchecked..).map(|(segment, it)| (*segment, *it));
        let next = Vec::from_iter(rest.by_ref().take(count));
        self.unchecked = rest.next().map_or(0, |(segment, _)| segment);
        next
    }
}

#[test]
fn checks_go_round_all_segments() {
    let mut lengths = Lengths::new([(1, 10), (5, 30), (9, 20)].into_iter());
    assert_eq!(lengths.next_to_check(2), [(1, 10), (5, 30)]);
    assert_eq!(lengths.next_to_check(2), [(9, 20)]);
    lengths.remove(5);
    assert_eq!(lengths.next_to_check(2), [(1, 10), (9, 20)]);
    assert_eq!([lengths.total(), lengths.longest()], [30, 20]);
}
