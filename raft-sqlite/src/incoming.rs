//! Writes the pages of the leader's snapshot into a new database file, while they arrive.
//!
//! The checksum of each page is computed from the bytes that have arrived, and not from the file. So a page that
//! the disk changes during a long transfer is noticed later. For the same reason, the node's bookmark is written
//! through a write-ahead log (WAL), which shows the pages that need new checksums.

use std::fs;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use raft_rsm::storage::fs::{FileSystem, StdFileSystem};
use rusqlite::Connection;

use crate::bookmark::random_row;
use crate::checksums::Checksums;
use crate::error::{to_io, wait_for_descriptors};
use crate::folder::Folder;
use crate::image::{Head, JOURNAL_MODE, invalid};
use crate::pages::Pages;

/// The files are hidden, so that the backup of a killed node leaves them out.
const PREFIX: &str = ".incoming-";

/// The disk begins to write after this many bytes, so that the sync at the end is short.
const WRITE_BACK_BYTES: u64 = 8 * 1024 * 1024;

/// Dropping this value removes its file, unless the file has been renamed.
pub(crate) struct Incoming {
    pub(crate) path: PathBuf,
    checksums: Checksums,
}

impl Incoming {
    pub(crate) fn read(folder: &Path, image: &mut dyn Read) -> io::Result<Incoming> {
        let Head::Pages(size) = Head::read(image)? else {
            return Err(invalid("it has statements instead of pages"));
        };
        let path = folder.join(format!("{PREFIX}{:x}", random_row()));
        let mut incoming = Incoming { path, checksums: Checksums::new(size.page_bytes) };
        let file = StdFileSystem.create(&incoming.path)?;
        let mut unwritten = 0..0;
        size.copy(image, |block| {
            if unwritten.end == 0 {
                // This value says that the file uses a WAL.
                block[JOURNAL_MODE].fill(2);
            }
            incoming.checksums.of_pages.extend(block.chunks(size.page_bytes).map(crc32fast::hash));
            file.write_at(block, unwritten.end)?;
            unwritten.end += block.len() as u64;
            if unwritten.end - unwritten.start >= WRITE_BACK_BYTES {
                file.start_write_back(unwritten.clone());
                unwritten.start = unwritten.end;
            }
            Ok(())
        })?;
        // Some file systems report a full disk only at the sync. The node can still refuse the snapshot now.
        file.sync()?;
        Ok(incoming)
    }

    /// Removes the files that a crash has left.
    pub(crate) fn remove_all(folder: &Folder) -> io::Result<()> {
        let names = StdFileSystem.list(&folder.path)?;
        names
            .iter()
            .filter(|name| name.starts_with(PREFIX))
            .try_for_each(|name| folder.remove(name))
    }

    /// Opens the file. Its changes stay in the WAL until [`Incoming::checkpoint`].
    pub(crate) fn connect(&self) -> io::Result<Connection> {
        wait_for_descriptors(|| {
            // Without the prefix, SQLite could read a relative path as a URI.
            let connection = Connection::open(Path::new(".").join(&self.path)).map_err(to_io)?;
            let settings = "PRAGMA synchronous = OFF; PRAGMA wal_autocheckpoint = 0";
            connection.execute_batch(settings).map_err(to_io).map(|()| connection)
        })
    }

    /// Moves the commits of `connection` into the file, without a sync. Returns the checksums of the result.
    pub(crate) fn checkpoint(&self, connection: &Connection) -> io::Result<Checksums> {
        let mut wal = self.path.clone().into_os_string();
        wal.push("-wal");
        let checksums = wait_for_descriptors(|| {
            Pages::checksums_after(&self.path, fs::File::open(&wal)?, self.checksums.clone())
        })?;
        let checkpoint = "PRAGMA main.wal_checkpoint(TRUNCATE)";
        let is_busy: bool =
            connection.query_one(checkpoint, [], |row| row.get(0)).map_err(to_io)?;
        match is_busy {
            true => Err(io::Error::other(format!("another program uses {}", self.path.display()))),
            false => Ok(checksums),
        }
    }
}

impl Drop for Incoming {
    fn drop(&mut self) {
        // After an error, the next start removes the file.
        let _ = fs::remove_file(&self.path);
    }
}
