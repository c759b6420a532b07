//! Records that a database has failed, and keeps its files while the node builds a replacement.
//! `replica/raft/database.rs` decides at the next start whether to replace the database.
//!
//! Invariant: only a node that has a source for the rebuild moves or deletes a file of the database. A record alone
//! is not enough, because one command or query can make all nodes write it.
//!
//! All these files are hidden and lie in the folder `state`. So they follow the database if an operator moves it,
//! stay on its disk if the folder is a mount point, and enter no backup.

use std::error::Error;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use super::super::advice::lacks_descriptors;
use super::super::data_dir::{STATE, create_dirs};
use super::super::fs::{create_empty, empty_if_missing, read_file};
use super::{StateFolder, StorageError, remove_from};
use crate::error::{is_full, with_causes};
use crate::quoted::escaped;

/// An empty file that says that the files `.NAME.old` are a whole earlier database.
const REPLACED: &str = ".replaced";
/// Engines recognize their files by the extension, so a prefix would not be enough.
const OLD: &str = ".old";
/// An empty folder that shows whether the engine can open any database.
const TRIAL: &str = ".trial";

/// Exists while the engine opens the database. It has the size of the files (u64 LE) before each attempt that has not
/// returned. An attempt that has changed the size does not count, because it may be a long conversion.
const OPENING: &str = ".opening";
/// An engine can hang or abort on damaged files. But a single such attempt may have been ended by the operator.
const LOST_OPENS_MAX: usize = 2;

const CAUSE_BYTES_MAX: u64 = 4096;

/// How strongly a failure points to damage of the database.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Evidence {
    /// The database has reported damage.
    Proof,
    /// Damage would explain the failure, but so would a bug.
    Suspicion,
}

impl Evidence {
    /// Returns `None` if the cause lies outside of the database, so that a rebuild would not help.
    pub(crate) fn of(error: &io::Error) -> Option<Evidence> {
        if error.kind() == ErrorKind::InvalidData {
            return Some(Evidence::Proof);
        }
        let first: &(dyn Error + 'static) = error;
        // The `source` of an `io::Error` would skip the error that it contains.
        let causes = std::iter::successors(Some(first), |&cause| match cause.downcast_ref() {
            Some(error) => io::Error::get_ref(error).map(|inner| inner as _),
            None => cause.source(),
        });
        let is_outside = causes.filter_map(|cause| cause.downcast_ref()).any(is_outside);
        (!is_outside).then_some(Evidence::Suspicion)
    }

    /// The name holds the evidence, because a full disk may have room only for an empty file.
    fn file_name(self) -> &'static str {
        match self {
            Evidence::Proof => ".damaged",
            Evidence::Suspicion => ".suspect",
        }
    }
}

fn is_outside(error: &io::Error) -> bool {
    use ErrorKind::{
        OutOfMemory, PermissionDenied, ReadOnlyFilesystem, ResourceBusy, Unsupported, WouldBlock,
    };
    let is_lock = matches!(error.kind(), WouldBlock | ResourceBusy);
    let is_refusal = matches!(error.kind(), PermissionDenied | ReadOnlyFilesystem | Unsupported);
    let is_shortage = is_full(error) || error.kind() == OutOfMemory || lacks_descriptors(error);
    is_lock || is_refusal || is_shortage
}

impl StateFolder {
    /// Records a failure for the next start, and returns `problem` with the remedy. An earlier record stays.
    pub(crate) fn record(&self, evidence: Evidence, problem: &str) -> String {
        let path = self.path.join(evidence.file_name());
        let recorded = self.fs.create(&path).and_then(|file| {
            // The cause only improves a message.
            let _ = file.write_at(problem.as_bytes(), 0).and_then(|()| file.sync());
            self.fs.sync_dir(&self.path)
        });
        let folder = self.path.display();
        match (recorded, evidence) {
            (Err(error), _) if error.kind() != ErrorKind::AlreadyExists => format!(
                "{problem}; if the database is damaged, move {folder} away, and restart the node"
            ),
            (_, Evidence::Proof) => format!(
                "{problem}; restart the node, which then rebuilds the database in {folder} if its log or \
                 another node has the state"
            ),
            (_, Evidence::Suspicion) => format!(
                "{problem}; the next start checks the database in {folder}, and rebuilds it if it is damaged"
            ),
        }
    }

    /// Records `damage` if it says that the database lacks the entry of its stub. Call this before the stub is
    /// removed. An engine that has lost synced data may have lost only a part of a commit.
    pub(crate) fn record_if_lost(&self, damage: &StorageError) {
        if damage.is_lost_database() && self.is_empty().is_ok_and(|is_empty| !is_empty) {
            self.record(Evidence::Proof, "it lacks entries that it has saved");
        }
    }

    /// Returns the strongest recorded evidence, and its cause.
    pub(crate) fn recorded(&self) -> Option<(Evidence, String)> {
        let names = self.fs.list(&self.path).ok()?;
        if names.iter().any(|name| name == OPENING) && self.lost_opens() >= LOST_OPENS_MAX {
            return Some((
                Evidence::Proof,
                "two starts have ended while they opened it".to_owned(),
            ));
        }
        let is_recorded = |it: &Evidence| names.iter().any(|name| name == it.file_name());
        let evidence = [Evidence::Proof, Evidence::Suspicion].into_iter().find(is_recorded)?;
        let cause = read_file(&*self.fs, &self.path.join(evidence.file_name()), CAUSE_BYTES_MAX);
        let cause = escaped(&String::from_utf8_lossy(&cause.unwrap_or_default()));
        Some((evidence, format!("it has failed earlier: {cause}")))
    }

    /// Calls `open`, and leaves a record if that never returns. A node must start even if it cannot write the record.
    pub(crate) fn count_open<T>(&self, open: impl FnOnce() -> T) -> T {
        let path = self.path.join(OPENING);
        let attempts =
            self.len_bytes().to_le_bytes().repeat(LOST_OPENS_MAX.min(self.lost_opens() + 1));
        let _ = create_empty(&*self.fs, &path).and_then(|file| file.write_at(&attempts, 0));
        let opened = open();
        // Without the sync, a power failure could bring the record back, and count this attempt as lost.
        let _ = self.fs.remove(&path).and_then(|()| self.fs.sync_dir(&self.path));
        opened
    }

    fn lost_opens(&self) -> usize {
        let Ok(sizes) = read_file(&*self.fs, &self.path.join(OPENING), CAUSE_BYTES_MAX) else {
            return 0;
        };
        let now = self.len_bytes().to_le_bytes();
        sizes.as_chunks().0.iter().filter(|size| **size == now).count()
    }

    pub(crate) fn remove_records(&self) -> Result<(), StorageError> {
        let records = [Evidence::Proof, Evidence::Suspicion].map(Evidence::file_name);
        self.remove_hidden(|name| records.contains(&name) || name == OPENING)
    }

    /// Fails if the database is known to be damaged.
    pub(in crate::storage) fn check_for_backup(&self) -> Result<(), StorageError> {
        let Some((Evidence::Proof, cause)) = self.recorded() else { return Ok(()) };
        let problem = format!("{cause}; back up another node, or start this one first");
        Err(StorageError::damaged(&self.path, 0, &problem))
    }

    /// Returns whether a file is locked, or this user cannot write it. Not every engine says so with the kind of
    /// its error. The database must be closed.
    pub(crate) fn is_blocked(&self) -> bool {
        let is_blocked = |path: &PathBuf| match self.fs.lock(path) {
            Ok(lock) => lock.is_none(),
            Err(error) => is_outside(&error),
        };
        self.files().map_or_else(|error| is_outside(&error), |files| files.iter().any(is_blocked))
    }

    /// Calls `opens` with a temporary empty folder on the same disk, and returns whether that has succeeded.
    pub(crate) fn try_empty(&self, opens: impl FnOnce(&Path) -> bool) -> bool {
        let path = self.path.join(TRIAL);
        let remove = || self.remove_hidden(|name| name == TRIAL);
        let has_opened =
            remove().and_then(|()| create_dirs(&*self.fs, &path)).is_ok() && opens(&path);
        // The next trial removes any remains.
        let _ = remove();
        has_opened
    }

    /// Empties the folder for a new database, and keeps the old files under hidden names. If the files of an
    /// earlier database are still kept, these stay instead, because their replacement has never caught up.
    pub(crate) fn set_aside(&self) -> Result<(), StorageError> {
        // A state from the leader may need room twice: as a snapshot, and in the database.
        let needed_bytes = self.len_bytes().saturating_mul(2);
        let has_room = self.fs.available_bytes(&self.path).is_none_or(|it| it > needed_bytes);
        if !has_room {
            tracing::warn!(path = %self.path.display(), "the disk has no room to keep the old database during the rebuild");
        }
        if !has_room || !(self.has_old_files() || self.is_partly_deleted()?) {
            self.remove_old_files()?;
        }
        self.empty_with(|| {
            if has_room && !self.has_old_files() {
                match self.rename_files() {
                    Err(error) if is_full(&error) => self.remove_old_files()?,
                    renamed => {
                        renamed.map_err(StorageError::io("move the files in", &self.path))?
                    }
                }
            }
            self.clear().and_then(|()| self.remove_records())
        })
    }

    fn rename_files(&self) -> io::Result<()> {
        for path in self.list(&self.path)? {
            let name = path.file_name().unwrap_or_default().display();
            self.fs.rename(&path, &self.path.join(format!(".{name}{OLD}")))?;
        }
        self.fs.sync_dir(&self.path)?;
        create_empty(&*self.fs, &self.path.join(REPLACED))?;
        self.fs.sync_dir(&self.path)
    }

    pub(crate) fn has_old_files(&self) -> bool {
        self.fs.len_bytes(&self.path.join(REPLACED)).is_ok()
    }

    /// Deletes the files of [`StateFolder::set_aside`], because their replacement works.
    pub(crate) fn end_replacement(&self) {
        let path = self.path.display();
        match self.remove_old_files() {
            Ok(()) => tracing::info!(%path, "the database is rebuilt"),
            Err(error) => {
                tracing::warn!(error = %with_causes(&error), "cannot delete the old database")
            }
        }
    }

    fn remove_old_files(&self) -> Result<(), StorageError> {
        self.remove_hidden(|name| name.starts_with('.') && name.ends_with(OLD))?;
        self.remove_hidden(|name| name == REPLACED)
    }

    fn remove_hidden(&self, is_chosen: impl Fn(&str) -> bool) -> Result<(), StorageError> {
        let names = empty_if_missing(self.fs.list(&self.path));
        let names = names.map_err(StorageError::io("list", &self.path))?;
        let paths = names.iter().filter(|name| is_chosen(name)).map(|name| self.path.join(name));
        remove_from(&*self.fs, &self.path, &Vec::from_iter(paths))
    }
}

impl StorageError {
    /// Returns whether this is the error of [`crate::storage::snapshots::lost_database`].
    pub(crate) fn is_lost_database(&self) -> bool {
        matches!(self, StorageError::Damaged { path, .. } if path.ends_with(STATE))
    }
}

#[test]
fn cause_outside_of_the_database_is_no_evidence() {
    #[derive(Debug, thiserror::Error)]
    #[error("the engine has failed")]
    struct OfEngine(#[source] io::Error);

    let wrapped =
        |kind: ErrorKind| io::Error::other(OfEngine(io::Error::other(io::Error::from(kind))));
    for kind in [ErrorKind::WouldBlock, ErrorKind::PermissionDenied, ErrorKind::StorageFull] {
        assert_eq!([Evidence::of(&kind.into()), Evidence::of(&wrapped(kind))], [None; 2]);
    }
    assert_eq!(Evidence::of(&ErrorKind::InvalidData.into()), Some(Evidence::Proof));
    assert_eq!(Evidence::of(&wrapped(ErrorKind::InvalidData)), Some(Evidence::Suspicion));
}
