//! Checks a data directory without taking its lock, so the node can keep running.
//!
//! This is possible because a running node only appends records, and removes whole files. A record that was
//! read once therefore does not change. The log must be read before the snapshot. In the other order, the
//! node could take a new snapshot and compact its log between the two reads, and there would seem to be a gap
//! between the snapshot and the log.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, io};

use raft_core::{Configuration, Entry, EntryId, LogIndex, Restored};

use super::backup::file_list;
use super::baseline::{Baseline, BaselineFile};
use super::data_dir::{self, IDENTITY, LOG, Owner, SNAPSHOTS};
use super::export::Original;
use super::fs::{FileSystem, ReadOnly};
use super::log_state::LogState;
use super::scan::Scan;
use super::wal::{LogReader, SyncMarker};
use super::{SnapshotReader, StateFolder, StorageError, incomplete, service_name, snapshots};
use crate::identity::{GroupLabel, Identity};
use crate::status::has_member;

/// The maximum number of attempts to read a directory that changes during the read.
pub(super) const ATTEMPTS_MAX: usize = 20;

pub(super) const NO_DATA: &str =
    "its node has not received the data of a cluster yet; use the directory of the leader";

/// The contents of a data directory. All methods block, and none changes the directory.
///
/// *Intact* means only that the bytes match their checksums. [`Inspection::try_restore`] checks whether a state
/// machine can read them.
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
    /// The files of the state machine's [database](crate::Database), each with its length in bytes. An
    /// inspection verifies their contents only in a backup, because a backup has checksums for them. In a
    /// node's data directory, only the state machine can verify them.
    pub database: Vec<(PathBuf, u64)>,
    /// The first damage. A torn record at the end of the log is not damage, except in a backup.
    pub damage: Option<StorageError>,
    /// The last entry that the log had before it was damaged. `None` unless a repair is in progress.
    pub lost: Option<EntryId>,
    /// Whether the directory is a backup that lists its files with their lengths and checksums. Without such
    /// a list, a truncated copy can look intact.
    pub has_file_list: bool,
    /// The group from which the backup was taken, if the directory is a backup from a host. Always `None` for
    /// backups that release 0.1.2 has written.
    pub group: Option<GroupLabel>,
    /// The name of the service, from the group's label or from the file `service`.
    pub(crate) service: Option<String>,
    pub(crate) owner: Owner,
    fs: Arc<dyn FileSystem>,
    dir: PathBuf,
    pub(super) log: LogReader,
    pub(super) marker: Option<SyncMarker>,
}

/// A file of the log, or a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DataFile {
    /// The path of the file.
    pub path: PathBuf,
    /// The length of the intact data at the start of the file, in bytes.
    pub bytes: u64,
    /// For a log file, the entry with which the log ended after the file's last intact record was written.
    /// For a snapshot, the last entry that it covers.
    pub last: EntryId,
}

impl Inspection {
    /// Reads the data directory `dir`, and verifies all its checksums. The node may be running.
    ///
    /// # Errors
    /// `dir` is not a data directory, is an incomplete copy, has an unsupported format or a damaged identity,
    /// or cannot be read.
    pub fn of(dir: &Path) -> Result<Inspection, StorageError> {
        Inspection::within(&(Arc::new(ReadOnly) as _), dir)
    }

    pub(crate) fn within(fs: &Arc<dyn FileSystem>, dir: &Path) -> Result<Inspection, StorageError> {
        // A record that the node is writing can look like damage, and a file that the node has just removed
        // causes an error. Such problems change from one attempt to the next. So a problem counts as real
        // only if two attempts in a row report exactly the same one.
        let mut before = None;
        for _ in 0..ATTEMPTS_MAX {
            let read = Inspection::read(fs, dir);
            let problem = read.as_ref().map_or_else(Some, |found| found.damage.as_ref());
            let problem = problem.map(ToString::to_string);
            if problem.is_none() || problem == before {
                return read;
            }
            before = problem;
        }
        Err(changes_too_fast(dir))
    }

    fn read(fs: &Arc<dyn FileSystem>, dir: &Path) -> Result<Inspection, StorageError> {
        let names = fs.list(dir).map_err(StorageError::io("open", dir))?;
        if incomplete::is_marked(&names) {
            return Err(incomplete::refusal(dir));
        }
        if !names.iter().any(|name| name == IDENTITY) {
            let mut problem = data_dir::no_identity(&names).to_owned();
            // A tool such as `cp` does not mark its target as incomplete. So a log without an identity may
            // be an interrupted copy of a backup.
            if names.iter().any(|name| name == LOG) {
                problem += "; if it is a backup, the copy is incomplete, so make it again";
            }
            return Err(StorageError::refused(dir, problem));
        }
        Inspection::read_files(fs, dir)
    }

    /// Reads a directory that has an identity, even if it is marked as incomplete.
    pub(super) fn read_files(
        fs: &Arc<dyn FileSystem>,
        dir: &Path,
    ) -> Result<Inspection, StorageError> {
        let owner = data_dir::read_identity(&**fs, &dir.join(IDENTITY))?;
        let not_whole = file_list::damage(&**fs, dir, &owner)?;
        let Scan { mut log, snapshot, damage, .. } = match Scan::of(&**fs, dir, &owner) {
            Ok(scan) => scan,
            Err(error) => return Err(not_whole.unwrap_or(error)),
        };
        let file = snapshot.as_ref().map(|meta| {
            let path = dir.join(SNAPSHOTS).join(snapshots::name(meta.last));
            let bytes = fs.open(&path).and_then(|file| file.len_bytes());
            let bytes = bytes.map_err(StorageError::io("read", &path))?;
            Ok::<_, StorageError>(DataFile { path, bytes, last: meta.last })
        });
        let folder = StateFolder::new(Arc::clone(fs), dir);
        let with_length = |path: PathBuf| match fs.len_bytes(&path) {
            Ok(bytes) => Some(Ok((path, bytes))),
            // If the node is running, its database may have removed the file since the folder was listed.
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => Some(Err(StorageError::io("read", &path)(error))),
        };
        let database = folder.files().map_err(StorageError::io("list", &folder.path))?;
        let group = if owner.has_file_list { GroupLabel::read(&**fs, dir)? } else { None };
        let machine = group.as_ref().map(|label| label.machine.clone());
        Ok(Inspection {
            database: database.into_iter().filter_map(with_length).collect::<Result<_, _>>()?,
            identity: owner.identity,
            log: LogReader::new(Arc::clone(fs), dir.join(LOG), owner.clone(), &mut log),
            marker: log.last_marker(),
            state: log.state.map(|state| state.restored(owner.identity.incarnation, snapshot)),
            segments: log.files,
            snapshot: file.transpose()?,
            damage: not_whole.or(damage),
            has_file_list: owner.has_file_list,
            service: machine.or_else(|| service_name::read(&**fs, dir)),
            group,
            lost: owner.lost,
            owner,
            fs: Arc::clone(fs),
            dir: dir.to_owned(),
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

    /// Compares the stored [name of the service](crate::StateMachine::service_name) with `own`. Call this before you
    /// restore a backup. If either side has no name, the call succeeds.
    ///
    /// # Errors
    /// The data belongs to another service. The error has both names.
    pub fn check_service(&self, own: Option<&str>) -> Result<(), StorageError> {
        service_name::compare(&self.dir, self.service.as_deref(), own, self.owner.has_file_list)
    }

    /// Returns the baseline of a data directory, or the shapes of a backup.
    pub(crate) fn stored_baseline(&self) -> Option<Baseline> {
        if self.has_file_list {
            return Baseline::of_backup(&*self.fs, &self.dir);
        }
        BaselineFile::new(Arc::clone(&self.fs), self.dir.clone()).read(self.identity.incarnation)
    }

    /// Returns the file `shapes` for a copy of this directory.
    pub(super) fn shapes_file(&self) -> Option<Vec<u8>> {
        self.stored_baseline()?.into_shapes(self.identity.incarnation)
    }

    /// Returns the last entry that the log or the snapshot holds.
    #[must_use]
    pub fn last(&self) -> EntryId {
        let of_log = self.state.as_ref().map(|state| state.terms.last());
        of_log.max(self.snapshot.as_ref().map(|file| file.last)).unwrap_or_default()
    }

    /// Returns the latest configuration, or `None` if no configuration in the directory has any members.
    #[must_use]
    pub fn configuration(&self) -> Option<&Configuration> {
        let state = self.state.as_ref()?;
        let of_log =
            state.configurations.last().map_or(&state.start.configuration, |(_, last)| last);
        let received = state.snapshot.iter().filter(|meta| !state.terms.contains(meta.last));
        let mut known = received.map(|meta| &meta.configuration).chain([of_log]);
        known.find(|configuration| !configuration.members().is_empty())
    }

    /// Returns whether the latest configuration includes this node, with this directory's incarnation. If
    /// not, the node has been removed or has not been added yet, and its data may be old.
    #[must_use]
    pub fn is_member(&self) -> bool {
        let Identity { node, incarnation, .. } = self.identity;
        self.configuration().is_some_and(|members| has_member(members, node, incarnation))
    }

    /// Returns whether this node is the only voter in the latest configuration. No other node can then have committed
    /// entries that this one lacks.
    #[must_use]
    pub fn is_sole_voter(&self) -> bool {
        let votes_alone = |it: &Configuration| it.voters().len() == 1 && !it.is_joint();
        self.configuration().is_some_and(|it| votes_alone(it) && it.is_voter(self.identity.node))
    }
}

impl Original for Inspection {
    fn place(&self) -> PathBuf {
        self.dir.clone()
    }

    fn log(&self) -> Result<(Owner, LogState), StorageError> {
        let has_data = self.last().index > LogIndex::ZERO && self.configuration().is_some();
        match (&self.damage, self.state.clone().filter(|_| has_data)) {
            (Some(damage), _) => Err(StorageError::refused(&self.dir, crate::with_causes(damage))),
            (None, None) => Err(StorageError::refused(&self.dir, NO_DATA)),
            (None, Some(state)) => Ok((self.owner.clone(), LogState::of(state).0)),
        }
    }

    fn entries(
        &self,
        first: LogIndex,
        last: LogIndex,
        bytes_max: usize,
    ) -> Result<Option<Vec<Entry>>, StorageError> {
        self.log.read(first, last, bytes_max)
    }

    fn image(&self) -> Result<Option<Box<dyn SnapshotReader>>, StorageError> {
        let Some(file) = &self.snapshot else { return Ok(None) };
        Ok(Some(Box::new(snapshots::read(&*self.fs, file.path.clone(), file.last)?)))
    }

    fn baseline(&self) -> Option<Baseline> {
        let baseline = self.stored_baseline();
        if baseline.is_none() {
            tracing::warn!(
                "this data has no baseline, so the trial does not compare the types of its commands"
            );
        }
        baseline
    }
}

pub(super) fn changes_too_fast(dir: &Path) -> StorageError {
    let problem = "its node replaces the files faster than they can be read; try again with less \
                   load, or stop the node";
    StorageError::refused(dir, problem)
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
