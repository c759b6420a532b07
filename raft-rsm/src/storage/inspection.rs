//! Checks and copies a data directory without its lock, so the node may run meanwhile.
//!
//! A running node only appends records, and removes whole files. So the records that were read once
//! stay as they are. The log is read before the snapshot, so the snapshot reaches at least to the
//! start of the log.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, fs};

use raft_core::{Entry, EntryId, LogIndex, Restored};

use super::data_dir::{self, DataDir, IDENTITY, LOG, Owner, SNAPSHOTS};
use super::fs::{FileSystem, ReadOnly, StdFileSystem};
use super::survey::Survey;
use super::wal::{LogReader, Mark, MarkFile};
use super::{SnapshotReader, StorageError, snapshots};
use crate::cluster::identity::Identity;
use crate::codec::image::STUB_BYTES;

/// How often a directory is read at most, if its node changes it each time.
const ATTEMPTS_MAX: usize = 20;

/// The contents of a data directory. All methods block, and none changes the directory.
#[non_exhaustive]
pub struct Inspection {
    /// The node to which the directory belongs.
    pub identity: Identity,
    /// The hard state and the log, up to the first damage. `None` if no part of the log is usable.
    pub state: Option<Restored>,
    /// The files of the log, up to the first damage.
    pub segments: Vec<DataFile>,
    /// The newest intact snapshot.
    pub snapshot: Option<DataFile>,
    /// The first damage. A torn record at the end of the log is not damage.
    pub damage: Option<StorageError>,
    /// The last entry that the log had before it was damaged, if its repair is not complete.
    pub lost: Option<EntryId>,
    owner: Owner,
    log: LogReader,
    mark: Option<Mark>,
}

/// A file of the log, or a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DataFile {
    /// The path of the file.
    pub path: PathBuf,
    /// The length of the intact data at the start of the file, in bytes.
    pub bytes: u64,
    /// The last entry of the log after this data, or the last entry that the snapshot covers.
    pub last: EntryId,
}

impl Inspection {
    /// Reads the data directory `dir`, and verifies all its checksums. The node may be running.
    ///
    /// # Errors
    /// `dir` is no data directory, has another format or a damaged identity, or cannot be read.
    pub fn of(dir: &Path) -> Result<Inspection, StorageError> {
        // A record that the node is writing can look like damage, and a file that the node has just
        // removed causes an error. A real problem is the same at the next attempt.
        let mut before = None;
        for _ in 0..ATTEMPTS_MAX {
            let read = Inspection::read(dir);
            let problem = read.as_ref().map_or_else(Some, |found| found.damage.as_ref());
            let problem = problem.map(ToString::to_string);
            if problem.is_none() || problem == before {
                return read;
            }
            before = problem;
        }
        Err(changes_too_fast(dir))
    }

    fn read(dir: &Path) -> Result<Inspection, StorageError> {
        let names = ReadOnly.list(dir).map_err(StorageError::io("open", dir))?;
        if !names.iter().any(|name| name == IDENTITY) {
            return Err(StorageError::refused(dir, data_dir::NO_IDENTITY.to_owned()));
        }
        let owner = data_dir::read_identity(&ReadOnly, &dir.join(IDENTITY))?;
        let Survey { mut log, snapshot, damage, .. } = Survey::of(&ReadOnly, dir, &owner)?;
        let file = snapshot.as_ref().map(|meta| {
            let path = dir.join(SNAPSHOTS).join(snapshots::name(meta.last));
            let bytes = fs::metadata(&path).map_err(StorageError::io("read", &path))?.len();
            Ok::<_, StorageError>(DataFile { path, bytes, last: meta.last })
        });
        Ok(Inspection {
            identity: owner.identity,
            log: LogReader::new(Arc::new(ReadOnly), dir.join(LOG), owner.clone(), &mut log),
            mark: log.last_mark(),
            state: log.state.map(|state| state.restored(owner.identity.incarnation, snapshot)),
            segments: log.files,
            snapshot: file.transpose()?,
            damage,
            lost: owner.lost,
            owner,
        })
    }

    /// Reads entries, like [`super::Storage::read`].
    ///
    /// # Errors
    /// A file cannot be read, for example because the node has compacted its log in the meantime.
    pub fn entries(
        &self,
        first: LogIndex,
        last: LogIndex,
        bytes_max: usize,
    ) -> Result<Option<Vec<Entry>>, StorageError> {
        self.log.read(first, last, bytes_max)
    }

    /// Copies the data directory `dir` to `to`, which must be empty or absent, and returns the
    /// contents of the copy. The node may be running. The copy is durable, and has all entries that
    /// were durable at the node when this call began.
    ///
    /// A node cannot start from the copy, because the copy lacks the node's later votes and entries.
    /// [`super::Recovery`] starts a new cluster from it.
    ///
    /// # Errors
    /// Those of [`Inspection::of`]. The call also fails if `dir` is damaged or under repair, or if
    /// `to` cannot be written. A second call replaces an unfinished copy.
    pub fn back_up(dir: &Path, to: &Path) -> Result<Inspection, StorageError> {
        if to.join(IDENTITY).exists() {
            let problem = "it holds the data of a node or a backup already; choose a new directory";
            return Err(StorageError::refused(to, problem.to_owned()));
        }
        for _ in 0..ATTEMPTS_MAX {
            let source = Inspection::of(dir)?.complete(dir)?;
            // An open file stays readable if the node removes it.
            let files = || source.segments.iter().chain(&source.snapshot);
            let opened: Vec<File> = match files().map(|file| File::open(&file.path)).collect() {
                Err::<_, io::Error>(error) if error.kind() == io::ErrorKind::NotFound => continue,
                opened => opened.map_err(StorageError::io("open the files of", dir))?,
            };
            if let Some(file) = &source.snapshot
                && snapshots::read(&ReadOnly, file.path.clone(), file.last)
                    .is_ok_and(|image| image.len_bytes() == STUB_BYTES)
            {
                let problem = "its state is in the state machine's own database; ask the node for a snapshot, and then begin the backup within a minute";
                return Err(StorageError::refused(dir, problem.to_owned()));
            }
            let mut owner = source.owner.clone();
            owner.is_unfinished = true;
            DataDir::create(&StdFileSystem, to, owner, |to| {
                // The mark shows if the end of the copy gets lost.
                if let Some(mark) = source.mark {
                    MarkFile::open(
                        &StdFileSystem,
                        &to.join(LOG),
                        source.identity.incarnation,
                        mark,
                    )?;
                }
                files().zip(opened).try_for_each(|(file, opened)| {
                    let path = to.join(file.path.strip_prefix(dir).unwrap_or(&file.path));
                    copy(opened, file.bytes, &path).map_err(StorageError::io("write", &path))
                })
            })?;
            return Inspection::read(to)?.complete(to);
        }
        Err(changes_too_fast(dir))
    }

    /// Fails if the directory lacks entries that it once had.
    fn complete(mut self, dir: &Path) -> Result<Inspection, StorageError> {
        if self.lost.is_some() {
            let problem = "its repair is not complete; use the directory of another node";
            return Err(StorageError::refused(dir, problem.to_owned()));
        }
        self.damage.take().map_or(Ok(self), Err)
    }
}

/// Copies the first `bytes` of a file to the new file `to`, durably.
fn copy(from: File, bytes: u64, to: &Path) -> io::Result<()> {
    let mut file = File::create_new(to)?;
    if io::copy(&mut from.take(bytes), &mut file)? < bytes {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    file.sync_all()?;
    to.parent().map_or(Ok(()), |dir| StdFileSystem.sync_dir(dir))
}

fn changes_too_fast(dir: &Path) -> StorageError {
    let problem = "its node replaces the files faster than they can be read; try again with less \
                   load, or stop the node";
    StorageError::refused(dir, problem.to_owned())
}

impl fmt::Debug for Inspection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = f.debug_struct("Inspection");
        fields
            .field("identity", &self.identity)
            .field("damage", &self.damage)
            .finish_non_exhaustive()
    }
}
