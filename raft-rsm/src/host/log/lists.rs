//! Keeps a third copy of each record's header and *list*, the part that describes the record's changes. Each
//! segment has a separate *file of copies* for this.
//!
//! A record has its header and its list at both ends. But most records fill only one sector, so one lost
//! sector destroys both ends. Only the lists show which groups had terms, votes and
//! entries in such a record. Without the third copy, any group might have lost a vote, so no replica of the
//! host could trust its data.
//!
//! A list is copied only after its record is synced, because a starting host treats the copy as proof that
//! the record was synced. If the copy were written before the sync, it could describe a record that a crash
//! has torn. It could also describe a record that did not fit on the disk, and was replaced by another
//! record.
//!
//! The copies are synced twice a second, and not after each record. If a power failure loses the latest
//! copies, the next start writes them again from the segments. The delay therefore does harm only if a power
//! failure erases a copy, and the disk also loses the sector that holds the original record.
//!
//! A log that release 0.1.2 has stored has no copies. A start writes the missing ones.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::record::Frame;
use super::segments::{Contents, Segments};
use super::unchanged;
use crate::storage::StorageError;
use crate::storage::append::{self, AppendError};
use crate::storage::data_dir::{create_dirs, try_create_dirs};
use crate::storage::fs::{File, FileSystem, empty_if_missing, open_or_create};

/// The name of the folder for the copies. This folder is next to the segments' folder, and has one file for
/// each segment, with the same name as the segment.
const LISTS: &str = "lists";

fn folder(segments: &Segments) -> PathBuf {
    segments.dir.with_file_name(LISTS)
}

fn path(segments: &Segments, segment: u64) -> PathBuf {
    folder(segments).join(segments.name(segment))
}

/// Reads a segment's file of copies. A missing file counts as empty.
pub(super) fn read(segments: &Segments, segment: u64) -> Result<Contents, StorageError> {
    let path = path(segments, segment);
    match segments.fs.open(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Contents::default()),
        opened => Contents::read(&*opened.map_err(StorageError::io("open", &path))?, &path),
    }
}

/// Parses a file of copies, and returns the intact copies by sequence number. After a damaged copy, parsing
/// advances byte by byte until it finds the next intact one.
pub(super) fn parse(mut bytes: &[u8], salt: u64) -> BTreeMap<u64, Frame<'_>> {
    let mut frames = BTreeMap::new();
    while !bytes.is_empty() {
        let frame = Frame::of_copy(bytes, salt);
        bytes = &bytes[frame.map_or(1, |frame| frame.len_bytes())..];
        frames.extend(frame.map(|frame| (frame.header.sequence, frame)));
    }
    frames
}

/// Overwrites a segment's file of copies with `copies`.
pub(super) fn renew(segments: &Segments, segment: u64, copies: &[u8]) -> Result<(), StorageError> {
    let fs = &*segments.fs;
    let path = path(segments, segment);
    create_dirs(fs, &folder(segments))?;
    let written = write_whole(fs, &path, copies).and_then(|()| fs.sync_dir(&folder(segments)));
    written.map_err(StorageError::io("write", &path))
}

/// Like [`renew`], for a file that must not be overwritten in place. This function writes a new file
/// instead, and renames it over the old one.
pub(super) fn replace(
    segments: &Segments,
    segment: u64,
    copies: &[u8],
) -> Result<(), StorageError> {
    let fs = &*segments.fs;
    let new = folder(segments).join("new.tmp");
    let replace = || {
        write_whole(fs, &new, copies)?;
        fs.rename(&new, &path(segments, segment))?;
        fs.sync_dir(&folder(segments))
    };
    replace().map_err(StorageError::io("write", &new))
}

fn write_whole(fs: &dyn FileSystem, path: &Path, bytes: &[u8]) -> io::Result<()> {
    let file = open_or_create(fs, path)?;
    file.write_at(bytes, 0)?;
    file.set_len(bytes.len() as u64)?;
    file.sync()
}

/// Appends to the files of copies while the host runs. All methods block.
#[derive(Default)]
pub(super) struct Lists {
    /// The number of the newest segment, and its open file of copies.
    open: Option<(u64, Arc<dyn File>)>,
    /// The length of each file of copies, by segment number.
    lengths: BTreeMap<u64, u64>,
    has_unsynced_copies: bool,
    has_unsynced_name: bool,
}

impl Lists {
    /// Finds the files of copies, and removes those whose segments no longer exist.
    pub(super) fn open(segments: &Segments) -> Result<Lists, StorageError> {
        let fs = &*segments.fs;
        let dir = folder(segments);
        let mut lists = Lists::default();
        for name in empty_if_missing(fs.list(&dir)).map_err(StorageError::io("list", &dir))? {
            let Some((segment, _)) = super::segments::parse(&name) else { continue };
            let path = dir.join(&name);
            if segments.name(segment) == name {
                let bytes = fs.len_bytes(&path).map_err(StorageError::io("read", &path))?;
                lists.lengths.insert(segment, bytes);
            } else {
                fs.remove(&path).map_err(StorageError::io("remove", &path))?;
            }
        }
        Ok(lists)
    }

    /// Appends the copy of a synced record's header and list. The call is safe to retry after a disk-full
    /// error.
    pub(super) fn append(
        &mut self,
        segments: &Segments,
        segment: u64,
        copy: &[u8],
    ) -> Result<(), AppendError> {
        let file = self.file_for(segments, segment)?;
        let length = self.lengths.entry(segment).or_default();
        append::write_at(&*file, copy, *length, || path(segments, segment))?;
        *length += copy.len() as u64;
        self.has_unsynced_copies = true;
        Ok(())
    }

    fn file_for(
        &mut self,
        segments: &Segments,
        segment: u64,
    ) -> Result<Arc<dyn File>, AppendError> {
        if let Some((_, file)) = self.open.as_ref().filter(|(open, _)| *open == segment) {
            return Ok(Arc::clone(file));
        }
        self.sync(segments)?;
        try_create_dirs(&*segments.fs, &folder(segments))?;
        let file = append::open_or_create(&*segments.fs, &path(segments, segment))?;
        self.open = Some((segment, Arc::clone(&file)));
        self.has_unsynced_name = true;
        Ok(file)
    }

    /// Syncs the copies. Some file systems report a full disk only at the sync. That error is ignored,
    /// because no acknowledgement depends on a copy, and the next start writes any missing copies again.
    pub(super) fn sync(&mut self, segments: &Segments) -> Result<(), StorageError> {
        self.try_sync(segments).or_else(|error| if error.is_full() { Ok(()) } else { Err(error) })
    }

    fn try_sync(&mut self, segments: &Segments) -> Result<(), StorageError> {
        let Some((segment, file)) = &self.open else { return Ok(()) };
        if self.has_unsynced_copies {
            self.has_unsynced_copies = false;
            file.sync().map_err(StorageError::io("sync", &path(segments, *segment)))?;
        }
        if self.has_unsynced_name {
            self.has_unsynced_name = false;
            let dir = folder(segments);
            segments.fs.sync_dir(&dir).map_err(StorageError::io("sync", &dir))?;
        }
        Ok(())
    }

    /// Fails if an operator has removed or truncated a segment's file of copies.
    pub(super) fn check(&self, segments: &Segments, segment: u64) -> Result<(), StorageError> {
        let Some(length) = self.lengths.get(&segment).filter(|length| **length > 0) else {
            return Ok(());
        };
        let path = path(segments, segment);
        unchanged(&path, segments.fs.len_bytes(&path).map(|it| it >= *length))
    }

    /// Removes a segment that the log no longer needs, and then the segment's file of copies.
    pub(super) fn remove_with_segment(
        &mut self,
        segments: &Segments,
        segment: u64,
    ) -> Result<(), StorageError> {
        self.open.take_if(|(open, _)| *open == segment);
        self.lengths.remove(&segment);
        let path = path(segments, segment);
        segments.remove(segment)?;
        empty_if_missing(segments.fs.remove(&path)).map_err(StorageError::io("remove", &path))?;
        // Some file systems free the space only when the removal is durable.
        let dir = folder(segments);
        empty_if_missing(segments.fs.sync_dir(&dir)).map_err(StorageError::io("sync", &dir))
    }
}
