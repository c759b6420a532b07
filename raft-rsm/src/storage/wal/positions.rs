//! The positions of the log's entries on the disk. To save memory, a position is kept only for each *extent*,
//! which is a range of consecutive entries in one segment.

use std::collections::VecDeque;

use raft_core::LogIndex;

/// The maximum length of an [`Extent`] in bytes, without padding. Only an extent with a single entry can be longer.
/// To read one entry, the log reads its whole extent from the disk.
///
/// Records join the last extent for as long as they fit. So two neighbouring extents together usually exceed
/// this length, which bounds the number of extents, and the memory for their positions. An extent ends sooner
/// in two cases: a truncation or a new segment always starts a new extent, and a short log has a lower limit
/// (`EXTENT_SHARE`).
const EXTENT_BYTES: u64 = 64 * 1024;

/// A record joins an extent only if the extent stays within 1/`EXTENT_SHARE` of the log's size in bytes.
/// Larger extents would make a small log seem far too large, because [`Positions::bytes`] counts an extent in
/// full until all its entries are compacted. This rule shortens at most 200 extents of a growing log.
const EXTENT_SHARE: u64 = 16;

/// An extent may grow to this length in bytes, however short the log is.
const EXTENT_BYTES_MIN: u64 = 256;

/// The maximum padding in an extent of several records, in bytes. Up to 64 tiny records then share an extent.
const EXTENT_PADDING_MAX: u64 = 256 * 1024;

/// The place of a record in the log. All numbers but that of the segment are in bytes.
#[derive(Copy, Clone, Debug)]
pub(super) struct Place {
    pub(super) segment: u64,
    pub(super) offset: u64,
    /// The length of the record, including `padding`.
    pub(super) bytes: u64,
    pub(super) padding: u64,
}

/// A range of consecutive entries in one segment.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) struct Extent {
    /// The index of the first entry. The last entry is the one before the first entry of the next
    /// extent.
    pub(super) first: LogIndex,
    /// The number of the segment.
    pub(super) segment: u64,
    /// The offset of the extent in the segment's file, in bytes.
    pub(super) offset: u64,
    /// The length of the extent without `padding`, in bytes.
    pub(super) bytes: u64,
    /// The padding of the extent's records, in bytes.
    pub(super) padding: u32,
    /// Whether the extent consists of whole records. If not, it holds some of the entries of one
    /// long record.
    pub(super) whole_records: bool,
}

impl Extent {
    /// The length of the extent in its file, in bytes.
    pub(super) fn file_bytes(&self) -> u64 {
        self.bytes + u64::from(self.padding)
    }
}

/// The extents of all entries of the log, in ascending order of their indices.
#[derive(Debug, Default)]
pub(super) struct Positions {
    extents: VecDeque<Extent>,
    bytes: u64,
    /// Whether new records can be added to the last extent. After a truncation, the next record needs a new
    /// extent, because the last extent's byte range may still include truncated entries.
    open: bool,
}

impl Positions {
    /// The total length of all extents without padding, in bytes.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn first(&self) -> Option<&Extent> {
        self.extents.front()
    }

    /// Returns the extent that holds `index`, and all later ones. Each extent is paired with the
    /// index after its last entry. For the last extent, this index is `None`.
    pub(super) fn from(
        &self,
        index: LogIndex,
    ) -> impl Iterator<Item = (Extent, Option<LogIndex>)> + '_ {
        let after = self.extents.partition_point(|extent| extent.first <= index);
        let range = self.extents.range(after.checked_sub(1).unwrap_or(self.extents.len())..);
        let ends = range.clone().skip(1).map(|next| Some(next.first)).chain([None]);
        range.copied().zip(ends)
    }

    /// Adds a record. `first` is the index of its first entry, or `None` if the record has no entries.
    /// `entry_offsets` are relative to the start of the record.
    pub(super) fn append(&mut self, place: Place, first: Option<LogIndex>, entry_offsets: &[u32]) {
        let Place { segment, offset, .. } = place;
        let bytes = place.bytes - place.padding;
        // A record is shorter than 4 GiB.
        let padding = u32::try_from(place.padding).unwrap_or(u32::MAX);
        let extent_bytes = (self.bytes / EXTENT_SHARE).clamp(EXTENT_BYTES_MIN, EXTENT_BYTES);
        if self.open
            && let Some(last) = self.extents.back_mut()
            && last.whole_records
            && last.segment == segment
            && last.offset + last.file_bytes() == offset
            && last.bytes + bytes <= extent_bytes
            && u64::from(last.padding) + place.padding <= EXTENT_PADDING_MAX
        {
            last.padding += padding;
            last.bytes += bytes;
            self.bytes += bytes;
            return;
        }
        let Some(first) = first else { return };
        if bytes <= EXTENT_BYTES {
            self.push(Extent { first, segment, offset, bytes, padding, whole_records: true });
            return;
        }
        let ends = entry_offsets.iter().skip(1).map(|end| u64::from(*end)).chain([place.bytes]);
        let mut index = first;
        let mut piece: Option<Extent> = None;
        for (start, end) in entry_offsets.iter().map(|start| u64::from(*start)).zip(ends) {
            match &mut piece {
                Some(piece) if piece.bytes + (end - start) <= EXTENT_BYTES => {
                    piece.bytes += end - start;
                }
                _ => {
                    let next = Extent {
                        first: index,
                        segment,
                        offset: offset + start,
                        bytes: end - start,
                        padding: 0,
                        whole_records: false,
                    };
                    if let Some(full) = piece.replace(next) {
                        self.push(full);
                    }
                }
            }
            index = index.next();
        }
        if let Some(last) = piece {
            self.push(last);
        }
    }

    fn push(&mut self, extent: Extent) {
        self.bytes += extent.bytes;
        self.extents.push_back(extent);
        self.open = true;
    }

    /// Removes the entry at `first` and all later ones.
    pub(super) fn truncate(&mut self, first: LogIndex) {
        while let Some(last) = self.extents.back().filter(|extent| extent.first >= first) {
            self.bytes -= last.bytes;
            self.extents.pop_back();
        }
        self.open = false;
    }

    /// Removes the entries up to `start`, in a log that ends at `last`. An extent is removed only
    /// when all of its entries are compacted.
    pub(super) fn compact(&mut self, start: LogIndex, last: LogIndex) {
        while let Some(front) = self.extents.front() {
            let end = self.extents.get(1).map_or(last.next(), |next| next.first);
            if end > start.next() {
                break;
            }
            self.bytes -= front.bytes;
            self.extents.pop_front();
        }
        self.open &= !self.extents.is_empty();
        // Frees most of the memory if the log was much longer before.
        if self.extents.capacity() > 64 && self.extents.len() < self.extents.capacity() / 4 {
            self.extents.shrink_to(self.extents.len() * 2);
        }
    }

    /// Moves the extents of a segment that has lost its padding. `moved` maps an old offset to the new one.
    pub(super) fn pack(&mut self, segment: u64, moved: impl Fn(u64) -> u64) {
        let first = self.extents.partition_point(|extent| extent.segment < segment);
        for extent in self.extents.range_mut(first..).take_while(|it| it.segment == segment) {
            let offset = moved(extent.offset);
            let bytes = moved(extent.offset + extent.file_bytes()) - offset;
            self.bytes = self.bytes - extent.bytes + bytes;
            *extent = Extent { offset, bytes, padding: 0, ..*extent };
        }
    }

    pub(super) fn clear(&mut self) {
        *self = Positions::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn firsts(positions: &Positions) -> Vec<u64> {
        positions.extents.iter().map(|extent| extent.first.0).collect()
    }

    fn place(offset: u64, bytes: u64) -> Place {
        Place { segment: 1, offset, bytes, padding: 0 }
    }

    /// Appends records of 1 KiB, with one entry each.
    fn small_records(records: u64) -> Positions {
        let mut positions = Positions::default();
        for i in 0..records {
            positions.append(place(i * 1024, 1024), Some(LogIndex(i + 1)), &[40]);
        }
        positions
    }

    #[test]
    fn small_records_share_an_extent() {
        let positions = small_records(10_000);
        assert_eq!(positions.bytes(), 10_000 * 1024);
        let longest = positions.extents.iter().map(|extent| extent.bytes).max();
        assert_eq!(longest, Some(EXTENT_BYTES));
        // The number of maximum-length extents that a log of this length needs. The log also has up to 200
        // shorter extents, which were created while it was still short.
        let extents = usize::try_from(10_000 * 1024 / EXTENT_BYTES).unwrap();
        assert!((extents..extents + 200).contains(&positions.extents.len()));
        let last_two = &firsts(&positions)[positions.extents.len() - 2..];
        let &[one, other] = last_two else { panic!("there are many") };
        let found: Vec<_> = positions
            .from(LogIndex(other - 1))
            .map(|(extent, end)| (extent.first.0, end))
            .collect();
        assert_eq!(found, [(one, Some(LogIndex(other))), (other, None)]);
        assert_eq!(positions.from(LogIndex(0)).count(), 0);
    }

    #[test]
    fn padded_records_share_an_extent_and_count_without_padding() {
        let mut positions = Positions::default();
        for i in 0..10_000 {
            let padded = Place { padding: 4000, ..place(i * 4096, 4096) };
            positions.append(padded, Some(LogIndex(i + 1)), &[4040]);
        }
        assert_eq!(positions.bytes(), 10_000 * 96);
        assert!(positions.extents.len() < 10_000 / 64 + 100);
    }

    #[test]
    fn long_record_has_several_extents() {
        let mut positions = Positions::default();
        let offsets: Vec<u32> = (0..100).map(|i| 40 + i * 1024).collect();
        positions.append(place(64, 40 + 100 * 1024), Some(LogIndex(1)), &offsets);
        assert_eq!(firsts(&positions), [1, 65]);
        assert_eq!(positions.bytes(), 100 * 1024);
    }

    #[test]
    fn truncated_and_replacing_entries_share_no_extent() {
        let mut positions = small_records(10_000);
        let &[.., before, _, _] = &firsts(&positions)[..] else { panic!("there are many") };
        positions.truncate(LogIndex(before + 10));
        assert_eq!(firsts(&positions).last(), Some(&before));
        positions.append(place(10_000 * 1024, 1024), Some(LogIndex(before + 10)), &[40]);
        assert!(firsts(&positions).ends_with(&[before, before + 10]));
    }

    #[test]
    fn compaction_removes_whole_extents() {
        let mut positions = small_records(100);
        let second = firsts(&positions)[50];
        positions.compact(LogIndex(second - 2), LogIndex(100));
        assert!(positions.first().is_some_and(|extent| extent.first < LogIndex(second)));
        positions.compact(LogIndex(second - 1), LogIndex(100));
        assert_eq!(positions.first().map(|extent| extent.first), Some(LogIndex(second)));
        positions.compact(LogIndex(100), LogIndex(100));
        assert_eq!((firsts(&positions), positions.bytes()), (vec![], 0));
    }

    #[test]
    fn size_excludes_compacted_entries_of_short_logs() {
        for (record_bytes, kept) in [(60, 20), (60, 500), (1000, 20), (1000, 500)] {
            let mut positions = Positions::default();
            for index in 1..=10 * kept {
                let offset = index * record_bytes;
                positions.append(place(offset, record_bytes), Some(LogIndex(index)), &[40]);
                let Some(start) = index.checked_sub(kept) else { continue };
                positions.compact(LogIndex(start), LogIndex(index));
                let more = positions.bytes() - (index - start) * record_bytes;
                let extent = (kept * record_bytes / 8).max(EXTENT_BYTES_MIN + record_bytes);
                assert!(more <= extent, "{more} bytes more than {kept} times {record_bytes}");
                assert!(positions.extents.len() < 200);
            }
        }
    }
}
