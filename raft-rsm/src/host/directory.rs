//! Reads the directory of a stopped host. All methods block, and none changes the directory.

mod try_restore;

use std::fmt;
use std::path::Path;

use raft_core::{Entry, EntryId, LogIndex, Restored};

use super::groups::Groups;
use super::{GroupId, GroupLabel};
use crate::Identity;
use crate::host::groups::record::Record;
use crate::host::log::StoppedLog;
use crate::storage::{Inspection, StorageError};

/// The locked directory of a stopped host. The `inspect` and `backup` commands use it.
pub struct HostDirectory {
    /// The host's identity.
    pub identity: Identity,
    /// The groups with a replica here, in ascending order.
    pub groups: Vec<GroupLabel>,
    /// The destroyed groups that the host remembers, in ascending order.
    pub destroyed: Vec<GroupId>,
    pub(super) stopped: StoppedLog,
}

/// The verified data of one replica.
#[derive(Debug)]
#[non_exhaustive]
pub struct StoredReplica {
    /// The replica's hard state, log and snapshot.
    pub state: Restored,
    /// See [`Inspection::lost`].
    pub lost: Option<EntryId>,
    /// The first damage found in the replica's entries or snapshot.
    pub damage: Option<StorageError>,
}

impl HostDirectory {
    /// Opens and locks a host's directory. Returns `None` if `dir` does not belong to a host.
    ///
    /// # Errors
    /// The host is running, or its log cannot be read.
    pub fn open(dir: &Path) -> Result<Option<HostDirectory>, StorageError> {
        let Some(stopped) = StoppedLog::open(dir)? else { return Ok(None) };
        let identity = stopped.log.identity;
        let label = |(id, record)| match record {
            Record::Replica(it) => {
                Some(GroupLabel { cluster: identity.cluster, id, machine: it.machine })
            }
            Record::Moved | Record::Destroyed(_) => None,
        };
        let records = Groups::records(&stopped.log, dir)?;
        let destroyed = records.iter().filter(|(_, record)| matches!(record, Record::Destroyed(_)));
        let destroyed = destroyed.map(|(id, _)| *id).collect();
        let groups = records.into_iter().filter_map(label).collect();
        Ok(Some(HostDirectory { identity, groups, destroyed, stopped }))
    }

    /// Verifies the checksums of all of a replica's data, except its database. No state machine reads the data.
    ///
    /// # Errors
    /// The host has no such replica, or a file cannot be read.
    pub fn verify(&self, group: GroupId) -> Result<StoredReplica, StorageError> {
        let storage = self.stopped.storage(group)?;
        let (state, lost) = storage.stored()?;
        Ok(StoredReplica { state, lost, damage: storage.first_damage()? })
    }

    /// Reads entries of a replica, like [`Inspection::entries`].
    ///
    /// # Errors
    /// Those of [`HostDirectory::verify`], or an entry is damaged.
    pub fn entries(
        &self,
        group: GroupId,
        first: LogIndex,
        last: LogIndex,
        bytes_max: usize,
    ) -> Result<Option<Vec<Entry>>, StorageError> {
        self.stopped.storage(group)?.read_now(first, last, bytes_max)
    }

    /// Writes a backup of a replica, like [`Inspection::back_up`]. The data passes through the private
    /// directory `staging`.
    ///
    /// # Errors
    /// Those of [`HostDirectory::verify`] and of [`Inspection::back_up`].
    pub fn back_up(
        &self,
        group: &GroupLabel,
        to: &Path,
        staging: &Path,
    ) -> Result<Inspection, StorageError> {
        self.stopped.back_up(group.clone(), to, staging, false)
    }

    /// Like [`HostDirectory::back_up`], but leaves out the first damaged entry and all later ones, unless an intact
    /// snapshot covers them.
    ///
    /// # Errors
    /// No part of the state is intact, or the backup cannot be written.
    pub fn back_up_intact_part(
        &self,
        group: &GroupLabel,
        to: &Path,
        staging: &Path,
    ) -> Result<Inspection, StorageError> {
        self.stopped.back_up(group.clone(), to, staging, true)
    }
}

impl fmt::Debug for HostDirectory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HostDirectory").field("identity", &self.identity).finish_non_exhaustive()
    }
}
