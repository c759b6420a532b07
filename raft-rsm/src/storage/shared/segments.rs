//! The files of the shared log.
//!
//! A segment has no header, which damage could destroy. Its name has the sequence of its first record,
//! by which the code refers to it, and a random salt for the checksums of its headers.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use raft_core::Incarnation;

use super::super::StorageError;
use super::super::fs::{File, FileSystem, read_up_to};
use super::index::Extent;
use crate::sync::lock;

/// The most files that stay open for reads.
const OPEN_MAX: usize = 32;

pub(super) struct Segments {
    fs: Arc<dyn FileSystem>,
    pub(super) dir: PathBuf,
    incarnation: Incarnation,
    state: Mutex<State>,
}

struct State {
    /// The salt in the name of each segment.
    salts: BTreeMap<u64, u64>,
    open: BTreeMap<u64, Arc<dyn File>>,
}

fn name(segment: u64, salt: u64) -> String {
    format!("{segment:020}-{salt:016x}.log")
}

fn parse(text: &str) -> Option<(u64, u64)> {
    let (segment, salt) = text.strip_suffix(".log")?.split_once('-')?;
    let (segment, salt) = (segment.parse().ok()?, u64::from_str_radix(salt, 16).ok()?);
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

    pub(super) fn path(&self, segment: u64) -> PathBuf {
        self.dir.join(name(segment, lock(&self.state).salts.get(&segment).map_or(0, |salt| *salt)))
    }

    /// Returns the salt of the checksums. With the incarnation in it, the files of other hosts do not pass.
    pub(super) fn salt(&self, segment: u64) -> u64 {
        lock(&self.state).salts.get(&segment).map_or(0, |salt| salt ^ self.incarnation.0)
    }

    /// Creates an empty segment durably. The call can be repeated after an error.
    pub(super) fn create(&self, segment: u64, salt: u64) -> Result<Arc<dyn File>, StorageError> {
        let salt = *lock(&self.state).salts.entry(segment).or_insert(salt);
        let path = self.dir.join(name(segment, salt));
        let file = super::super::wal::create_empty(&*self.fs, &path);
        let file = file.map_err(StorageError::io("create", &path))?;
        self.sync_names().map(|()| file)
    }

    pub(super) fn remove(&self, segment: u64) -> Result<(), StorageError> {
        let (path, mut state) = (self.path(segment), lock(&self.state));
        let closed = (state.salts.remove(&segment), state.open.remove(&segment));
        drop((state, closed));
        self.fs.remove(&path).map_err(StorageError::io("remove", &path))?;
        self.sync_names()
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

    /// Appends a piece to `out`, unverified. Returns `false` if its segment was removed.
    pub(super) fn read(&self, extent: &Extent, out: &mut Vec<u8>) -> Result<bool, StorageError> {
        let Some(file) = self.open(extent.segment)? else { return Ok(false) };
        let start = out.len();
        out.resize(start + extent.piece.bytes as usize, 0);
        let read = read_up_to(&*file, &mut out[start..], extent.offset.into());
        read.map(|_| true)
            .map_err(|error| StorageError::io("read", &self.path(extent.segment))(error))
    }

    /// Returns a verified piece, or `None` if its segment was removed.
    pub(super) fn piece(&self, extent: &Extent) -> Result<Option<Vec<u8>>, StorageError> {
        let mut data = Vec::new();
        match self.read(extent, &mut data)? {
            true if !extent.piece.matches(&data) => {
                Err(self.damaged(extent, "its checksum is wrong"))
            }
            is_there => Ok(is_there.then_some(data)),
        }
    }

    pub(super) fn damaged(&self, extent: &Extent, problem: &str) -> StorageError {
        StorageError::damaged(&self.path(extent.segment), extent.offset.into(), problem)
    }
}
