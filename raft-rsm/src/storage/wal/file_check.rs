//! Checks that the files of the log are still those that the node has written.
//!
//! In each segment, the check reads only the last record's header, which is enough to detect a replaced file.
//! An older copy of the segment lacks that record. Another node's segment has a different salt (the random
//! number in each header checksum), so the header fails its checksum.

use std::io;
use std::sync::Arc;

use super::super::StorageError;
use super::super::file_check::unchanged;
use super::super::fs::{File, read_up_to};
use super::record::{HEADER_BYTES, Header};
use super::{Wal, padded_segment_bytes, segment};
use crate::sync::lock;

/// The position of a record that is, or once was, the last one in its segment.
#[derive(Copy, Clone, Debug)]
pub(super) struct LastRecord {
    pub(super) segment: u64,
    pub(super) salt: u64,
    /// The offset of the record, in bytes.
    pub(super) offset: u64,
    /// The offset of the end of the record, in bytes.
    pub(super) end: u64,
    /// The padding of all records of the segment up to this one, in bytes.
    pub(super) padding: u64,
}

impl LastRecord {
    /// The length of the segment up to the end of this record, without padding.
    pub(super) fn packed_bytes(&self) -> u64 {
        self.end - self.padding
    }

    fn is_in(&self, file: &dyn File) -> io::Result<bool> {
        let mut bytes = [0; HEADER_BYTES];
        read_up_to(file, &mut bytes, self.offset)?;
        let header = Header::decode(&bytes, self.salt);
        Ok(header.is_some_and(|header| self.offset + header.record_bytes() == self.end)
            && file.len_bytes()? >= self.end)
    }
}

impl Wal {
    /// See [`crate::Storage::check`]. The writer's lock is held only for the sync marker and for old bytes, so the
    /// other checks do not delay writes.
    pub(in super::super) fn check(&self) -> Result<(), StorageError> {
        // Otherwise an idle node would keep the failure of its background work, and fail the next command with it.
        self.removal.check()?;
        let mut writer = lock(&self.writer);
        writer.marker.check()?;
        writer.expire_old_bytes(padded_segment_bytes(&self.env.options))?;
        // Suppose that another program has truncated or overwritten the file, and the log has appended to it
        // since. The file then has the last record, but lacks earlier ones. So the check also looks for the
        // record that was the last one at the previous check.
        let last = writer.last;
        let _same_files = self.reader.keep_files();
        let closed = lock(&self.reader.view).closed.clone();
        // Packing has moved the records of a segment if the segment has lost its padding.
        let has_moved = |record: &LastRecord| {
            closed.iter().any(|it| it.segment == record.segment && it.padding < record.padding)
        };
        let previous = writer.checked.replace(last).filter(|record| !has_moved(record));
        let records = closed.iter().copied().chain(previous).chain([last]);
        let file = Arc::clone(&writer.file);
        let path = writer.path.clone();
        // Another check may cut old bytes off meanwhile.
        let allocated = if writer.old_bytes_checks.is_some() { last.end } else { writer.allocated };
        drop(writer);

        unchanged(&path, file.is_at(&path))?;
        unchanged(&path, file.len_bytes().map(|bytes| bytes >= allocated))?;
        for record in records {
            let path = segment::path(&self.reader.dir, record.segment);
            let is_same = self.reader.fs.open(&path).and_then(|file| record.is_in(file.as_ref()));
            // A compaction may have removed the segment meanwhile.
            if self.removal.is_needed(record.segment) {
                unchanged(&path, is_same)?;
            }
        }
        Ok(())
    }
}
