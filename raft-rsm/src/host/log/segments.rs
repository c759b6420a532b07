//! The files of the shared log.
//!
//! A segment has no header, because damage to a header would make the whole file useless. Instead, the file
//! name holds two numbers. The first is the sequence number of the segment's first record, and serves as the
//! segment number. The second is a random salt, which is part of the checksum of each record's header. A
//! client does not know the salt, so it cannot send a command whose bytes look like a record.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use raft_core::Incarnation;

use super::index::Extent;
use crate::storage::append::{self, AppendError};
use crate::storage::fs::{File, FileSystem, read_up_to};
use crate::storage::replacement::replace_with_copy;
use crate::storage::reserve::BLOCK_BYTES;
use crate::storage::{StorageError, zeroes};
use crate::sync::lock;

/// The maximum number of segments that are kept open for reads.
const OPEN_MAX: usize = 32;

pub(super) struct Segments {
    pub(super) fs: Arc<dyn FileSystem>,
    pub(super) dir: PathBuf,
    incarnation: Incarnation,
    state: Mutex<State>,
}

struct State {
    /// The salt from each segment's file name, by segment number.
    salts: BTreeMap<u64, u64>,
    open: BTreeMap<u64, Arc<dyn File>>,
}

/// The result of reading a piece.
enum PieceRead {
    Done,
    /// The segment no longer exists. If the piece is still live, the index has its new location.
    SegmentRemoved,
    /// The disk reports a lost sector.
    Unreadable,
}

fn name(segment: u64, salt: u64) -> String {
    format!("{segment:020}-{salt:016x}.log")
}

/// Parses a file name into the segment number and the salt. Returns `None` if the file is not a segment.
pub(super) fn parse(text: &str) -> Option<(u64, u64)> {
    let (segment, salt) = text.strip_suffix(".log")?.split_once('-')?;
    let segment = segment.parse().ok()?;
    let salt = u64::from_str_radix(salt, 16).ok()?;
    (name(segment, salt) == text && (1..u64::MAX / 2).contains(&segment)).then_some((segment, salt))
}

impl Segments {
    pub(super) fn list(
        fs: Arc<dyn FileSystem>,
        dir: PathBuf,
        incarnation: Incarnation,
    ) -> Result<Segments, StorageError> {
        let mut salts = BTreeMap::new();
        let names = fs.list(&dir).map_err(StorageError::io("list", &dir))?;
        for (segment, salt) in names.iter().filter_map(|name| parse(name)) {
            if salts.insert(segment, salt).is_some() {
                let problem = "two files of the log begin with the same record";
                return Err(StorageError::damaged(&dir.join(name(segment, salt)), 0, problem));
            }
        }
        let state = Mutex::new(State { salts, open: BTreeMap::new() });
        Ok(Segments { fs, dir, incarnation, state })
    }

    pub(super) fn all(&self) -> Vec<u64> {
        lock(&self.state).salts.keys().copied().collect()
    }

    pub(super) fn name(&self, segment: u64) -> String {
        name(segment, lock(&self.state).salts.get(&segment).map_or(0, |salt| *salt))
    }

    pub(super) fn path(&self, segment: u64) -> PathBuf {
        self.dir.join(self.name(segment))
    }

    /// Returns the salt for the checksums in a segment. The result combines the salt in the file name with
    /// the host's incarnation, so the records in a file from another host fail their checksums.
    pub(super) fn salt(&self, segment: u64) -> u64 {
        lock(&self.state).salts.get(&segment).map_or(0, |salt| salt ^ self.incarnation.0)
    }

    /// Creates an empty segment, and syncs its directory entry. A retry for the same segment ignores `salt`,
    /// and reuses the salt from the first call. The salt is part of the file name, so a new salt could leave
    /// two files for one segment.
    pub(super) fn create(&self, segment: u64, salt: u64) -> Result<Arc<dyn File>, AppendError> {
        let salt = *lock(&self.state).salts.entry(segment).or_insert(salt);
        let path = self.dir.join(name(segment, salt));
        let file = append::create_empty(&*self.fs, &path)?;
        self.sync_names()?;
        Ok(file)
    }

    pub(super) fn remove(&self, segment: u64) -> Result<(), StorageError> {
        let path = self.path(segment);
        let mut state = lock(&self.state);
        state.salts.remove(&segment);
        let file = state.open.remove(&segment);
        // Closing a file may block, so the lock is released first.
        drop(state);
        drop(file);
        self.fs.remove(&path).map_err(StorageError::io("remove", &path))?;
        self.sync_names()
    }

    /// Replaces a segment with a copy of its first `bytes`, with `patches`. Returns `false` if the old file stays.
    /// Only a starting host may call this, because a reader could still hold the old file.
    pub(super) fn replace(
        &self,
        segment: u64,
        bytes: u64,
        patches: &[(u64, Vec<u8>)],
    ) -> Result<bool, StorageError> {
        let old = self.open(segment)?.ok_or(StorageError::Stopped)?;
        lock(&self.state).open.remove(&segment);
        let copy = replace_with_copy(&*self.fs, &*old, &self.path(segment), bytes, patches)?;
        Ok(copy.is_some())
    }

    pub(super) fn sync_names(&self) -> Result<(), StorageError> {
        self.fs.sync_dir(&self.dir).map_err(StorageError::io("sync", &self.dir))
    }

    /// Returns `None` if the segment was removed.
    pub(super) fn open(&self, segment: u64) -> Result<Option<Arc<dyn File>>, StorageError> {
        let mut state = lock(&self.state);
        let Some(&salt) = state.salts.get(&segment) else { return Ok(None) };
        if !state.open.contains_key(&segment) {
            let path = self.dir.join(name(segment, salt));
            let file = self.fs.open(&path).map_err(StorageError::io("open", &path))?;
            if state.open.len() >= OPEN_MAX {
                state.open.pop_first();
            }
            state.open.insert(segment, file);
        }
        Ok(state.open.get(&segment).cloned())
    }

    /// Appends a piece to `out`, without verifying its checksum.
    fn read(&self, extent: &Extent, out: &mut Vec<u8>) -> Result<PieceRead, StorageError> {
        let Some(file) = self.open(extent.segment)? else { return Ok(PieceRead::SegmentRemoved) };
        let start = out.len();
        zeroes::resize(out, start + extent.piece.bytes as usize);
        match read_up_to(&*file, &mut out[start..], extent.offset.into()) {
            Ok(_) => Ok(PieceRead::Done),
            Err(error) if is_unreadable(&error) => Ok(PieceRead::Unreadable),
            Err(error) => Err(StorageError::io("read", &self.path(extent.segment))(error)),
        }
    }

    /// Appends pieces that directly follow each other to `out`, with a single read. Returns `false` and leaves `out`
    /// as it was if that read fails.
    pub(super) fn read_adjacent(&self, extents: &[Extent], out: &mut Vec<u8>) -> bool {
        let Some(mut all) = extents.first().copied() else { return true };
        all.piece.bytes = extents.iter().map(|extent| extent.piece.bytes).sum();
        let start = out.len();
        let is_read = matches!(self.read(&all, out), Ok(PieceRead::Done));
        if !is_read {
            out.truncate(start);
        }
        is_read
    }

    /// Appends a piece to `out` for a move, without verifying it. Returns `false` if its segment was
    /// removed.
    ///
    /// If two attempts to read the piece fail, `out` gets zeroes for the unreadable part. The move then goes
    /// on, so that one lost sector does not stop all groups. The replica that owns the piece detects the
    /// damage later, when it verifies the checksum.
    pub(super) fn salvage(&self, extent: &Extent, out: &mut Vec<u8>) -> Result<bool, StorageError> {
        let start = out.len();
        for _ in 0..2 {
            out.truncate(start);
            match self.read(extent, out)? {
                PieceRead::Done => return Ok(true),
                PieceRead::SegmentRemoved => return Ok(false),
                PieceRead::Unreadable => {}
            }
        }
        tracing::error!(path = %self.path(extent.segment).display(), "the disk cannot read a part of the log; replace it");
        Ok(true)
    }

    /// Returns a verified piece, or `None` if its segment was removed.
    pub(super) fn piece(&self, extent: &Extent) -> Result<Option<Vec<u8>>, StorageError> {
        let mut data = Vec::new();
        match self.read(extent, &mut data)? {
            PieceRead::Done if extent.piece.matches(&data) => Ok(Some(data)),
            PieceRead::Done => Err(self.damaged(extent, "its checksum is wrong")),
            PieceRead::SegmentRemoved => Ok(None),
            PieceRead::Unreadable => Err(self.damaged(extent, "the disk cannot read it")),
        }
    }

    pub(super) fn damaged(&self, extent: &Extent, problem: &str) -> StorageError {
        StorageError::damaged(&self.path(extent.segment), extent.offset.into(), problem)
    }
}

/// The complete contents of a segment or of a file of copies (`lists.rs`).
#[derive(Default)]
pub(super) struct Contents {
    pub(super) bytes: Vec<u8>,
    /// The ranges that the disk cannot read. These ranges of `bytes` are filled with zeroes.
    unreadable: Vec<Range<usize>>,
}

impl Contents {
    pub(super) fn read(file: &dyn File, path: &Path) -> Result<Contents, StorageError> {
        let len = file.len_bytes().map_err(StorageError::io("read", path))?;
        let too_long = |_| StorageError::damaged(path, 0, "it is longer than any file of a log");
        let bytes = vec![0; u32::try_from(len).map_err(too_long)? as usize];
        let mut contents = Contents { bytes, unreadable: Vec::new() };
        let read = match read_up_to(file, &mut contents.bytes, 0) {
            Err(error) if is_unreadable(&error) => contents.read_each_block(file),
            read => read.map(drop),
        };
        read.map(|()| contents).map_err(StorageError::io("read", path))
    }

    fn read_each_block(&mut self, file: &dyn File) -> io::Result<()> {
        let block_bytes = usize::try_from(BLOCK_BYTES).unwrap_or(usize::MAX);
        for (block, start) in self.bytes.chunks_mut(block_bytes).zip((0..).step_by(block_bytes)) {
            match read_up_to(file, block, start as u64) {
                Err(error) if is_unreadable(&error) => {
                    block.fill(0);
                    self.unreadable.push(start..start + block.len());
                }
                read => _ = read?,
            }
        }
        Ok(())
    }

    pub(super) fn is_whole(&self) -> bool {
        self.unreadable.is_empty()
    }

    /// Fails if any byte at or after `offset` was unreadable.
    pub(super) fn check_from(&self, offset: usize, path: &Path) -> Result<(), StorageError> {
        match self.unreadable.iter().find(|range| range.end > offset) {
            Some(range) => Err(StorageError::damaged(
                path,
                range.start as u64,
                "the disk cannot read it, which may pass; check the disk, and start again",
            )),
            None => Ok(()),
        }
    }
}

/// Returns whether the error is `EIO`, which is how a disk reports a lost sector.
fn is_unreadable(error: &io::Error) -> bool {
    cfg!(unix) && error.raw_os_error() == Some(5)
}
