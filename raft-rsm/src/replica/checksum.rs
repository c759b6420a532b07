//! The running checksum, by which the replicas notice that their states differ.

use crc32fast::Hasher;
use raft_core::LogIndex;

use crate::Context;
pub(crate) use crate::codec::peer_message::ChecksumPoint;
use crate::deduplication::nanos;
use crate::user_types::encode::Compared;
use crate::versions::{LIBRARY_WITH_CANONICAL_FORM, Rules};

/// The checksum is reset to zero at each log index that is a multiple of this number. After a reset, a
/// replica that has restored a snapshot without a checksum can take part in the comparison again. A reset
/// also ends a false difference, which arises if a new version of the program serializes a response
/// differently. The number is not configurable, because all replicas must use the same one.
pub(crate) const ANEW_EACH_ENTRIES: u64 = 1 << 16;

/// Data is collected up to this size, in bytes, before it is added to the checksum. A CRC of a few
/// bytes costs several times as much per byte as a CRC of many bytes.
const PENDING_BYTES: usize = 4 * 1024;

/// After a long response, the buffer for the collected data keeps at most this capacity, in bytes.
const PENDING_BYTES_MAX: usize = 64 * 1024;

/// If a response cannot be serialized, this number is added to the checksum in place of the
/// response's length. The serialization of such a response fails on every replica, so the checksums
/// still agree.
const UNSERIALIZABLE: u64 = u64::MAX;

/// A node keeps the checksums of at most this many resets. They cover a log of 67 million entries.
pub(crate) const RESETS_MAX: usize = 1024;

/// Returns whether the checksum is reset after the entry at `index`.
pub(crate) fn is_reset(index: LogIndex) -> bool {
    index.0.is_multiple_of(ANEW_EACH_ENTRIES)
}

/// Returns the first reset at or after `index`.
pub(crate) fn next_reset(index: LogIndex) -> LogIndex {
    LogIndex(index.0.checked_next_multiple_of(ANEW_EACH_ENTRIES).unwrap_or(u64::MAX))
}

/// Returns whether the checksum at `later` includes the one at `earlier`. Applying entries never makes different
/// checksums equal. So if two nodes differed at `earlier` and agree at `later`, one has rebuilt its state.
pub(crate) fn covers(later: LogIndex, earlier: LogIndex) -> bool {
    (earlier..=next_reset(earlier)).contains(&later)
}

/// A CRC32 of all commands and responses of the machine. If the sums of two replicas differ once, they stay
/// different. So a divergence shows at each later comparison, until the next reset ([`ANEW_EACH_ENTRIES`]).
#[derive(Debug)]
pub(crate) struct RunningChecksum {
    /// The distance between two [`ChecksumPoint`]s, in entries: a point is made at each index that is a
    /// multiple of this number. 0 turns the points off.
    point_each_entries: u64,
    /// The checksum of all data except `pending`. `None` if `point_each_entries` is 0, or if a snapshot without
    /// a checksum was restored. After such a restore, the checksum is known again from its next reset on.
    sum: Option<Hasher>,
    /// Data that is not in `sum` yet. The buffer is reused, so that adding a command needs no
    /// allocation.
    pending: Vec<u8>,
    /// A lower bound on the index of the next checksum point. For entries below it, `passed` returns early
    /// and avoids a division.
    next_point: u64,
}

impl RunningChecksum {
    /// Creates the checksum of a machine that has applied no command. If `point_each_entries` is 0,
    /// no checksum is computed.
    pub(crate) fn new(point_each_entries: u64) -> RunningChecksum {
        let mut checksum =
            RunningChecksum { point_each_entries, sum: None, pending: Vec::new(), next_point: 0 };
        checksum.restored(Some(0));
        checksum
    }

    /// Returns the checksum. Each snapshot stores it, so that a replica's divergence is still detected after
    /// the replica has restarted from its own snapshot.
    pub(crate) fn value(&self) -> Option<u32> {
        let mut sum = self.sum.clone()?;
        sum.update(&self.pending);
        Some(sum.finalize())
    }

    /// Continues from `value`, the checksum in the snapshot that was restored.
    pub(crate) fn restored(&mut self, value: Option<u32>) {
        let value = value.filter(|_| self.point_each_entries > 0);
        self.sum = value.map(Hasher::new_with_initial);
        self.pending.clear();
    }

    /// Adds a command, as it is serialized in the log, and its response. Returns whether that has put the order of a map
    /// or a set into the checksum.
    #[inline]
    pub(crate) fn applied(
        &mut self,
        context: &Context,
        command: &[u8],
        response: &dyn Compared,
    ) -> bool {
        let Some(sum) = &mut self.sum else { return false };
        let pending = &mut self.pending;
        let fields = [context.index.0, context.term.0, nanos(context.time), command.len() as u64];
        pending.extend_from_slice(fields.map(u64::to_le_bytes).as_flattened());
        let start = pending.len();
        let mut written = response.append_canonical_to(pending);
        let order_counts =
            written != Ok(false) && Rules::current().library < LIBRARY_WITH_CANONICAL_FORM;
        if order_counts {
            pending.truncate(start);
            written = response.append_to(pending).map(|()| false);
        }
        let response_bytes = match written {
            Ok(_) => (pending.len() - start) as u64,
            Err(_) => {
                pending.truncate(start);
                UNSERIALIZABLE
            }
        };
        pending.extend_from_slice(&response_bytes.to_le_bytes());
        if pending.len() + command.len() < PENDING_BYTES {
            pending.extend_from_slice(command);
        } else {
            sum.update(pending);
            sum.update(command);
            pending.clear();
            pending.shrink_to(PENDING_BYTES_MAX);
        }
        order_counts
    }

    /// Adds `pending` to the checksum at the end of each batch, so that the buffer stays small on a replica
    /// that gets few commands.
    pub(crate) fn end_batch(&mut self) {
        if let Some(sum) = &mut self.sum {
            sum.update(&self.pending);
            self.pending.clear();
        }
    }

    /// Frees the buffer. The checksum stays the same.
    pub(crate) fn shrink(&mut self) {
        self.restored(self.value());
        self.pending = Vec::new();
    }

    /// Returns the checksum point at `index`, if there is one. Must be called once for each entry, in ascending
    /// order and after the entry is applied, because this method also resets the checksum.
    #[inline]
    pub(crate) fn passed(&mut self, index: LogIndex) -> Option<ChecksumPoint> {
        if index.0 < self.next_point {
            return None;
        }
        let next = |each| index.0.saturating_add(1).checked_next_multiple_of(each);
        let points = [self.point_each_entries, ANEW_EACH_ENTRIES].into_iter().filter_map(next);
        self.next_point = points.min().unwrap_or(u64::MAX);
        let begins_anew = is_reset(index);
        if !begins_anew && !index.0.is_multiple_of(self.point_each_entries) {
            return None;
        }
        let point = self.value().map(|checksum| ChecksumPoint { index, checksum });
        if begins_anew {
            self.restored(Some(0));
        }
        point
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::collections::HashMap;
    use std::time::Duration;

    use raft_core::Term;
    use serde::{Serialize, Serializer};

    use super::*;

    const CONTEXT: Context =
        Context { index: LogIndex(7), term: Term(3), time: Duration::from_millis(5) };

    fn after(context: &Context, command: &[u8], response: &impl Serialize) -> u32 {
        let mut checksum = RunningChecksum::new(1);
        checksum.applied(context, command, response);
        checksum.value().expect("it is on")
    }

    struct Refuses;

    impl Serialize for Refuses {
        fn serialize<S: Serializer>(&self, _: S) -> Result<S::Ok, S::Error> {
            Err(serde::ser::Error::custom("not today"))
        }
    }

    #[test]
    fn checksum_covers_context_command_and_response() {
        let same = after(&CONTEXT, b"add", &9u32);
        assert_eq!(same, after(&CONTEXT, b"add", &9u32));
        let others = [
            after(&Context { index: LogIndex(8), ..CONTEXT }, b"add", &9u32),
            after(&Context { term: Term(4), ..CONTEXT }, b"add", &9u32),
            after(&Context { time: Duration::ZERO, ..CONTEXT }, b"add", &9u32),
            after(&CONTEXT, b"sub", &9u32),
            after(&CONTEXT, b"add", &8u32),
            after(&CONTEXT, b"add\x09", &()),
            after(&CONTEXT, b"add", &Refuses),
        ];
        assert!(!others.contains(&same), "{same} among {others:?}");
        assert_ne!(after(&CONTEXT, b"add", &Refuses), after(&CONTEXT, b"add", &()));
    }

    #[test]
    fn checksum_covers_long_commands_and_responses() {
        let long = [vec![1u8; 10_000], vec![2u8; 10_000]];
        let sums = [0, 1, 0].map(|command| after(&CONTEXT, &long[command], &9u8));
        assert!(sums[0] == sums[2] && sums[0] != sums[1], "{sums:?}");
        let sums = [0, 1, 0].map(|response| after(&CONTEXT, b"add", &long[response]));
        assert!(sums[0] == sums[2] && sums[0] != sums[1], "{sums:?}");
    }

    #[test]
    fn order_of_a_map_counts_only_before_version_4() {
        let map = || HashMap::<u32, u32>::from_iter((0..99).zip(0..));
        assert_eq!(after(&CONTEXT, b"add", &map()), after(&CONTEXT, b"add", &map()));
        Rules { library: 3, date_offset: 0 }.apply_to(|| {
            let map = map();
            let entries = Vec::from_iter(&map);
            assert_eq!(after(&CONTEXT, b"add", &map), after(&CONTEXT, b"add", &entries));
            let mut checksum = RunningChecksum::new(1);
            assert!(!checksum.applied(&CONTEXT, b"add", &entries));
            assert!(checksum.applied(&CONTEXT, b"add", &map));
        });
    }

    #[test]
    fn restored_checksum_continues() {
        let mut one = RunningChecksum::new(2);
        one.applied(&CONTEXT, b"add", &1u8);
        let mut other = RunningChecksum::new(3);
        other.restored(one.value());
        for checksum in [&mut one, &mut other] {
            checksum.applied(&CONTEXT, b"sub", &2u8);
        }
        assert!(one.value().is_some());
        assert_eq!(one.value(), other.value());
        let one = one.passed(LogIndex(6));
        let other = other.passed(LogIndex(6));
        assert!(one.is_some());
        assert_eq!(one, other, "how often a mark is made changes no mark");
    }

    #[test]
    fn one_difference_shows_at_every_later_mark() {
        let mut pair = [RunningChecksum::new(1), RunningChecksum::new(1)];
        for (checksum, response) in pair.iter_mut().zip(0u8..) {
            checksum.applied(&CONTEXT, b"add", &response);
        }
        for _ in 0..10_000 {
            pair.iter_mut().for_each(|checksum| _ = checksum.applied(&CONTEXT, b"add", &9u8));
            assert_ne!(pair[0].value(), pair[1].value());
        }
    }

    #[test]
    fn checksum_is_unknown_without_marks_or_a_stored_value() {
        let mut off = RunningChecksum::new(0);
        off.restored(Some(5));
        off.applied(&CONTEXT, b"add", &1u8);
        assert_eq!((off.value(), off.passed(LogIndex(0))), (None, None));
        let mut unknown = RunningChecksum::new(1);
        unknown.restored(None);
        unknown.applied(&CONTEXT, b"add", &1u8);
        assert_eq!((unknown.value(), unknown.passed(LogIndex(9))), (None, None));
    }

    #[test]
    fn checksum_begins_anew_at_the_same_index_everywhere() {
        let mut known = RunningChecksum::new(1000);
        let mut unknown = RunningChecksum::new(1 << 20);
        unknown.restored(None);
        let mut off = RunningChecksum::new(0);
        let all = |checksums: [&mut RunningChecksum; 3], index: u64| {
            checksums.map(|checksum| {
                checksum.applied(&CONTEXT, b"add", &1u8);
                checksum.passed(LogIndex(index))
            })
        };
        let marks = all([&mut known, &mut unknown, &mut off], ANEW_EACH_ENTRIES);
        assert_matches!(marks, [Some(_), None, None]);
        let marks = all([&mut known, &mut unknown, &mut off], 2 * ANEW_EACH_ENTRIES);
        assert_matches!(marks, [Some(one), Some(other), None] if one == other);
    }

    #[test]
    fn marks_are_at_each_multiple_and_where_the_sum_begins_anew() {
        let mut checksum = RunningChecksum::new(30_000);
        let marks = (1..140_000).filter_map(|index| checksum.passed(LogIndex(index)));
        let indexes: Vec<u64> = marks.map(|mark| mark.index.0).collect();
        assert_eq!(indexes, [30_000, 60_000, 65_536, 90_000, 120_000, 131_072]);
    }

    #[test]
    fn checksum_buffer_is_reused_and_shrinks() {
        let mut checksum = RunningChecksum::new(1);
        let tell = |checksum: &mut RunningChecksum, response_bytes| {
            checksum.applied(&CONTEXT, b"add", &vec![1u8; response_bytes]);
            (checksum.pending.as_ptr(), checksum.pending.capacity())
        };
        let place = tell(&mut checksum, PENDING_BYTES);
        for len in (0..PENDING_BYTES).step_by(100) {
            assert_eq!(tell(&mut checksum, len), place);
        }
        let (_, capacity) = tell(&mut checksum, 4 * PENDING_BYTES_MAX);
        assert!(capacity <= PENDING_BYTES_MAX, "{capacity}");
    }

    #[test]
    fn freed_buffer_changes_no_checksum() {
        let mut pair = [RunningChecksum::new(1), RunningChecksum::new(1)];
        for _ in 0..3 {
            pair.iter_mut().for_each(|checksum| _ = checksum.applied(&CONTEXT, b"add", &9u8));
            pair[0].shrink();
        }
        assert_eq!((pair[0].value(), pair[0].pending.capacity()), (pair[1].value(), 0));
    }
}
