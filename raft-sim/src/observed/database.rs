//! A [`Database`] keeps the saved state of any machine on the simulated disk of its node.
//!
//! A save stores the bookmark together with an image of the machine. At each start of a node, the simulator
//! creates a new machine and restores it from this image. Only then does the node get the machine.

use std::io;

use bytes::Bytes;
use raft_rsm::StateMachine;
use raft_rsm::raft_core::{EntryId, SnapshotMeta};

use crate::disk::DatabaseFile;
use crate::model::machine::save;

/// The text of the error with which a save reports a fault of the simulated disk.
pub(crate) const DATABASE_FAILED: &str = "the disk of the database has failed";

#[derive(Debug)]
pub(crate) struct Database {
    file: DatabaseFile,
    /// Whether the simulator is allowed to downgrade the node to a program without a database. `None` if the
    /// database is new.
    pub(crate) may_return: Option<bool>,
    pub(super) bookmark: Vec<u8>,
    /// The saved state, until a machine is restored from it.
    image: Bytes,
}

impl Database {
    pub(crate) fn open((file, content): (DatabaseFile, Vec<u8>)) -> io::Result<Database> {
        let (may_return, bookmark, image) = match content.is_empty() {
            true => Default::default(),
            false => postcard::from_bytes(&content).map_err(io::Error::other)?,
        };
        Ok(Database { file, may_return, bookmark, image })
    }

    /// Gives a new machine the saved state.
    pub(super) fn load<M: StateMachine>(&mut self, machine: &mut M) -> io::Result<()> {
        if self.bookmark.is_empty() {
            return Ok(());
        }
        machine.restore(&mut &*std::mem::take(&mut self.image))?;
        save(machine)
    }

    pub(super) fn save<M: StateMachine>(&self, machine: &mut M, bookmark: &[u8]) -> io::Result<()> {
        save(machine)?;
        let mut image = Vec::new();
        machine.snapshot().write_to(&mut image)?;
        self.write(bookmark, &image)
    }

    pub(super) fn write(&self, bookmark: &[u8], image: &[u8]) -> io::Result<()> {
        // Serde encodes `Bytes` in one piece, but a slice byte by byte.
        let [bookmark, image] = [bookmark, image].map(Bytes::copy_from_slice);
        let content = postcard::to_allocvec(&(self.may_return, bookmark, image));
        self.file.save_elsewhere(content.map_err(io::Error::other)?).map_err(failed)
    }

    /// Returns the last entry that the saved state contained when the database was opened.
    pub(super) fn last(&self) -> Option<EntryId> {
        last_of(&self.bookmark)
    }
}

/// Prefixes an error of the simulated disk with `DATABASE_FAILED`, so that the simulator can recognize it
/// later.
pub(super) fn failed(error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{DATABASE_FAILED}: {error}"))
}

/// Returns the entry that a bookmark names.
pub(super) fn last_of(bookmark: &[u8]) -> Option<EntryId> {
    // A bookmark begins with a checksum.
    let after_checksum = bookmark.get(size_of::<u32>()..)?;
    Some(postcard::take_from_bytes::<SnapshotMeta>(after_checksum).ok()?.0.last)
}
