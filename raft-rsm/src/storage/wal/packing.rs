//! Removes the padding from full segments, so that the log takes little more room than its entries.
//!
//! Padding does not count towards a snapshot, because a large state would otherwise be written far more often. But a
//! record with one tiny command is 98% padding, so a log with 16 MiB of entries could fill a gigabyte. Once the
//! padding exceeds an allowance, the log therefore replaces a segment with a *packed* copy, which has the same
//! records without padding. No write goes to that segment any more, so its blocks need no protection.
//!
//! Invariant: a segment is not removed while it is packed (`Removal::between_removals`). Otherwise the rename could
//! bring it back, and leave a gap in the log.

use std::path::Path;
use std::sync::PoisonError;

use super::super::StorageError;
use super::super::background::{LogTraffic, Steps};
use super::super::fs::File;
use super::super::replacement::{PART_BYTES, Replacement};
use super::file_check::LastRecord;
use super::reader::LogReader;
use super::record::{HEADER_BYTES, Header, decode_record, encode_packed};
use super::segment::{self, RECORDS_OFFSET};
use super::window::Window;
use crate::sync::lock;

/// Padding may add this fraction to the size of the entries. So a log with long records is not written twice.
const ALLOWED_PART: u64 = 4;
/// The same if the free space is less than twice the size of the entries, because a snapshot may then need the room.
const ALLOWED_PART_IF_SHORT: u64 = 64;

/// For each record of a segment: its old offset, and how many bytes the packing has removed before that offset.
struct Shifts {
    records: Vec<(u64, u64)>,
    all_bytes: u64,
}

impl Shifts {
    /// Returns the new place of the start of a record, of an entry, or of the end of either.
    fn moved(&self, offset: u64) -> u64 {
        let next = self.records.partition_point(|(start, _)| *start < offset);
        offset - self.records.get(next).map_or(self.all_bytes, |(_, removed)| *removed)
    }
}

impl LogReader {
    /// Returns the last record of the segment to pack next, if the full segments have too much padding. Half of
    /// `segment_bytes` is always allowed, because a short log is soon compacted anyway.
    pub(super) fn next_to_pack(&self, segment_bytes: u64) -> Option<LastRecord> {
        let free_bytes = self.fs.available_bytes(&self.dir);
        let view = lock(&self.view);
        let is_short = free_bytes.is_some_and(|free| free / 2 < view.positions.bytes());
        let part = if is_short { ALLOWED_PART_IF_SHORT } else { ALLOWED_PART };
        let first = view.positions.first()?.segment;
        let needed = view.closed.iter().filter(|last| last.segment >= first);
        let padding: u64 = needed.clone().map(|last| last.padding).sum();
        if padding <= segment_bytes / 2 + view.positions.bytes() / part {
            return None;
        }
        // The newest segment is still in the page cache, and will stay in the log for the longest time.
        needed.copied().rfind(|last| last.padding > last.packed_bytes() / part)
    }

    /// Packs segments until the padding is within its allowance, or the disk has no room for a copy.
    pub(super) fn pack(
        &self,
        segment_bytes: u64,
        traffic: &LogTraffic,
    ) -> Result<(), StorageError> {
        while let Some(last) = self.next_to_pack(segment_bytes)
            && self.pack_segment(last, traffic)?
        {}
        Ok(())
    }

    /// Returns `false` if the old file stays.
    fn pack_segment(&self, last: LastRecord, traffic: &LogTraffic) -> Result<bool, StorageError> {
        let path = segment::path(&self.dir, last.segment);
        let temporary = segment::temporary_path(&self.dir, last.segment);
        // The old file stays open until the end, so that the rename does not have to free its space under the lock.
        let old = self.fs.open(&path).map_err(StorageError::io("open", &path))?;
        let mut shifts = Shifts { records: Vec::new(), all_bytes: 0 };
        let fill = |new: &dyn File| {
            let window = Window::new(&*old, &path, last.end);
            copy_packed(window, last.salt, new, &temporary, traffic, &mut shifts)
        };
        let Some(new) = Replacement::write(&*self.fs, &temporary, last.packed_bytes(), fill)?
        else {
            return Ok(false);
        };
        let files = self.files.write().unwrap_or_else(PoisonError::into_inner);
        if new.install(&path)?.is_none() {
            return Ok(false);
        }
        let offset = shifts.moved(last.offset);
        let packed = LastRecord { offset, end: shifts.moved(last.end), padding: 0, ..last };
        let mut view = lock(&self.view);
        view.positions.pack(last.segment, |offset| shifts.moved(offset));
        view.closed.iter_mut().filter(|it| it.segment == last.segment).for_each(|it| *it = packed);
        drop(view);
        drop(files);
        self.fs.sync_dir(&self.dir).map_err(StorageError::io("sync", &self.dir))?;
        Ok(true)
    }
}

/// Verifies each record in `old`, and writes it without padding to the file `new` at `path`.
fn copy_packed(
    mut old: Window<'_>,
    salt: u64,
    new: &dyn File,
    path: &Path,
    traffic: &LogTraffic,
    shifts: &mut Shifts,
) -> Result<(), StorageError> {
    let old_path = old.path;
    let mut steps = Steps::beside(traffic);
    let mut part = old.read(0, RECORDS_OFFSET)?.to_vec();
    let mut packed = Vec::new();
    let mut written = 0;
    let mut offset = RECORDS_OFFSET;
    while offset < old.file_bytes {
        let damaged =
            |within, problem: &str| StorageError::damaged(old_path, offset + within, problem);
        let header = Header::decode(old.read(offset, HEADER_BYTES as u64)?, salt)
            .ok_or_else(|| damaged(0, "the header of a record is damaged"))?;
        let bytes = old.read(offset, header.record_bytes())?;
        let record =
            decode_record(&header, bytes).map_err(|(within, problem)| damaged(within, &problem))?;
        packed.clear();
        encode_packed(&header, &record, bytes, salt, &mut packed)?;
        part.extend_from_slice(&packed);
        shifts.records.push((offset, shifts.all_bytes));
        shifts.all_bytes += (bytes.len() - packed.len()) as u64;
        offset += header.record_bytes();
        if part.len() >= PART_BYTES || offset >= old.file_bytes {
            steps.sync_if_due(new, written).map_err(StorageError::io("sync", path))?;
            new.write_at(&part, written).map_err(StorageError::io("write", path))?;
            written += part.len() as u64;
            part.clear();
        }
    }
    Ok(())
}
