//! The file in which a state machine keeps its database.
//!
//! The file is in the data directory, so it is copied and lost with that directory. Each change of the
//! file is atomic. But a change can fail, a crash can
//! interrupt it, and a power loss can undo a database commit.

use std::io;
use std::path::Path;

use crate::disk::directory::{NameChange, Node};
use crate::disk::faults::{Course, cut_off};
use crate::disk::{Disk, Inode, Operation, State, split};

/// The probability that a database commit becomes durable without a sync, because the operating system writes
/// it back before the next database commit.
const WRITTEN_BACK: f64 = 0.3;

/// The open file of a database.
#[derive(Debug)]
pub(crate) struct DatabaseFile {
    disk: Disk,
    life: u64,
    inode: u64,
}

impl Disk {
    /// Opens or creates the file of a database for the current process, and returns its content.
    pub(crate) fn open_database(&self, path: &Path) -> io::Result<(DatabaseFile, Vec<u8>)> {
        let mut state = self.lock();
        let inode = match state.file(path) {
            Ok(inode) => inode,
            Err(_) => {
                let (dir, name) = split(path)?;
                let inode = state.add_inode();
                let directory = state.directory_mut(dir)?;
                directory.change(NameChange::Create(name.to_owned(), Node::File(inode)));
                directory.sync();
                inode
            }
        };
        let content = state.inodes.get(&inode).map(|file| file.bytes().to_vec());
        let file = DatabaseFile { disk: self.clone(), life: state.life, inode };
        Ok((file, content.unwrap_or_default()))
    }

    /// Durably replaces the content of a database's file, as damage does.
    pub(crate) fn overwrite_database(&self, path: &Path, content: Vec<u8>) {
        let state = &mut *self.lock();
        if let Some(file) = state.file(path).ok().and_then(|inode| state.inodes.get_mut(&inode)) {
            *file = Inode::new(content);
        }
    }
}

impl DatabaseFile {
    pub(crate) fn read_if_longer(&self, bytes: usize) -> Option<Vec<u8>> {
        let state = self.disk.lock();
        let content = state.inodes.get(&self.inode)?.bytes();
        (content.len() > bytes).then(|| content.to_vec())
    }

    /// Replaces the content durably, as if the file were on another disk: the free space of the node's disk
    /// does not change. After an error, the file has the old content or the new one.
    pub(crate) fn save_elsewhere(&self, content: Vec<u8>) -> io::Result<()> {
        let state = &mut *self.disk.lock();
        let used_before = state.used_bytes();
        let result = self.replace(state, content, Operation::Sync);
        let used = state.used_bytes();
        let capacity = &mut state.faults.capacity_bytes;
        *capacity = capacity.map(|bytes| bytes.saturating_add(used).saturating_sub(used_before));
        result
    }

    /// Replaces the content. If the disk is full, the file keeps the old content. After any other
    /// error, it has the old content or the new one.
    pub(crate) fn write(&self, content: Vec<u8>, is_synced: bool) -> io::Result<()> {
        let state = &mut *self.disk.lock();
        let old_bytes = state.inodes.get(&self.inode).map_or(0, |file| file.bytes().len());
        if content.len().saturating_sub(old_bytes) as u64 > state.free_bytes() {
            return Err(state.full());
        }
        self.replace(state, content, if is_synced { Operation::Sync } else { Operation::Write })
    }

    fn replace(&self, state: &mut State, content: Vec<u8>, by: Operation) -> io::Result<()> {
        let result = match state.begin(self.life, by)? {
            Course::Free => Ok(()),
            Course::Fails(kind) => Err(io::Error::other(kind.to_string())),
            Course::IsCut(_) => Err(cut_off()),
        };
        if (result.is_ok() || state.random.chance(0.5))
            && let Some(file) = state.inodes.get_mut(&self.inode)
        {
            match by == Operation::Sync || state.random.chance(WRITTEN_BACK) {
                true => *file = Inode::new(content),
                false => file.replace(content),
            }
        }
        result
    }
}
