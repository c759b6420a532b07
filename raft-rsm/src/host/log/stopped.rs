//! Read-only access to a stopped host's log. All functions block.

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

use raft_core::NodeId;

use super::{ReplicaStorage, SHARED, SharedLog, read_log};
use crate::ClusterId;
use crate::codec::refusal::HOST_COMMANDS;
use crate::identity::{GroupId, GroupLabel};
use crate::runtime::ThreadRuntime;
use crate::storage::SharedStorage;
use crate::storage::backup::Target;
use crate::storage::data_dir::{IDENTITY, LOCK, read_identity};
use crate::storage::export::{Original, export};
use crate::storage::fs::{FileSystem, Lock, ReadOnly};
use crate::storage::{Env, FileStorageOptions, Inspection, StorageError};

pub(crate) struct StoppedLog {
    pub(crate) log: Arc<SharedLog>,
    /// Keeps the host from starting while its log is read. `None` if the lock file is missing, as it may be
    /// in a copy of the directory.
    _lock: Option<Box<dyn Lock>>,
}

impl StoppedLog {
    /// Returns `None` if `dir` is not a host's directory.
    pub(crate) fn open(dir: &Path) -> Result<Option<StoppedLog>, StorageError> {
        let shared = dir.join(SHARED);
        if !shared.is_dir() || dir.join(IDENTITY).exists() {
            return Ok(None);
        }
        let lock = match ReadOnly.lock(&shared.join(LOCK)) {
            Ok(None) => {
                let problem = format!(
                    "a host of many groups runs on it; stop the host, or ask it over the network; {HOST_COMMANDS}"
                );
                return Err(StorageError::refused(dir, problem));
            }
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            locked => locked.map_err(StorageError::io("lock", &shared))?,
        };
        let identity = read_identity(&ReadOnly, &shared.join(IDENTITY))?.identity;
        // A read-only log uses only the path from these options, so the ids are placeholders.
        let options = FileStorageOptions::new(shared, ClusterId(0), NodeId(0));
        let env = Env::new(options, Arc::new(ReadOnly), Arc::new(ThreadRuntime::new()));
        let (segments, replay) = read_log(&env, identity, |_, _| Ok(()))?;
        let log = SharedLog::without_writer(env, identity, segments, replay.index);
        Ok(Some(StoppedLog { log: Arc::new(log), _lock: lock }))
    }

    pub(crate) fn storage(&self, group: GroupId) -> Result<ReplicaStorage, StorageError> {
        self.log.claim_group(group, None)
    }

    /// Writes a backup of a replica into the directory `to`. The replica is first exported into `staging`,
    /// a private temporary directory, and copied from there. With `accepts_loss`, the backup ends before the
    /// first damaged entry.
    pub(crate) fn back_up(
        &self,
        label: GroupLabel,
        to: &Path,
        staging: &Path,
        accepts_loss: bool,
    ) -> Result<Inspection, StorageError> {
        let storage = self.storage(label.id)?;
        let host_dir = self.log.groups_dir().parent().map_or_default(Path::to_owned);
        if std::path::absolute(to).is_ok_and(|to| is_within(&to, &host_dir)) {
            let problem = "it lies inside the directory of the host; choose a place outside";
            return Err(StorageError::refused(to, problem));
        }
        let target = Target::local(to)?;
        let fs: Arc<dyn FileSystem> = Arc::new(crate::storage::fs::StdFileSystem);
        let env = Env { fs, ..self.log.env.clone() };
        let copy = |original: &dyn Original| {
            export(original, Some(&storage.state_folder()), &env, staging)
        };
        let source = match accepts_loss {
            true => copy(&storage.intact_part()?)?,
            false => copy(&storage).map_err(|error| storage.advise_salvage(error))?,
        };
        target.with_label(Some(label)).copy(&source, None)
    }
}

fn is_within(path: &Path, dir: &Path) -> bool {
    let Ok(dir) = dir.join(".").canonicalize() else { return false };
    let existing = path.ancestors().find_map(|above| above.canonicalize().ok());
    existing.is_some_and(|above| above.starts_with(dir))
}
