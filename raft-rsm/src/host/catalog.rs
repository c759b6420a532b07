//! Stores which groups a host has, or had.
//!
//! The catalog is the log of a [`FileStorage`] that is not replicated. So it has the same checksums, lock
//! and identity as any log. Each entry holds `(GroupId, Record)` in postcard, and replaces the earlier
//! entries of its group.

use std::collections::BTreeMap;
use std::path::Path;

use raft_core::{Configuration, Entry, EntryId, LogIndex, Payload, Term, Write, WriteId};
use serde::{Deserialize, Serialize};

use super::GroupId;
use crate::storage::{Env, FileStorage, IDENTITY, StorageError, is_clutter};
use crate::{Identity, Quoted, Storage};

/// The folders in the directory of a host.
pub(super) const CATALOG: &str = "catalog";
pub(super) const GROUPS: &str = "groups";

const READ_BYTES_MAX: usize = 1024 * 1024;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Record {
    /// It is written after the data directory of the replica is complete.
    Replica(Stored),
    /// The group has moved to other hosts. This and the next record are written before the deletion.
    Moved,
    Destroyed,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Stored {
    pub(super) machine: String,
    /// Is the same on all replicas of a group. It tells two groups apart that got the same id by mistake.
    pub(super) origin: u64,
    /// The identity of the replica's data directory.
    pub(super) identity: Identity,
    /// The first configuration of the group, if this replica is one of its founders.
    pub(super) first: Option<Configuration>,
}

pub(super) struct Catalog {
    storage: FileStorage,
    last: LogIndex,
    /// Whether a write has failed or was given up. Only a restart shows whether its record is stored.
    pub(super) has_failed: bool,
}

impl Catalog {
    /// Opens or creates the catalog of the host directory `dir`, and returns it with its records.
    pub(super) async fn open(
        dir: &Path,
        env: Env,
    ) -> Result<(Catalog, BTreeMap<GroupId, Record>), StorageError> {
        let (dir, path) = (dir.to_owned(), env.options.dir.clone());
        let storage = match env.blocking("open storage", move |env| is_new(&dir, env)).await? {
            true => FileStorage::create_as(&env, None, Configuration::default()).await?,
            false => FileStorage::open(env.options, env.fs, env.runtime).await?,
        };
        let last = storage.load_partial().await?.0.terms.last().index;
        let (mut records, mut next) = (BTreeMap::new(), LogIndex(1));
        while let Some(entries) = storage.read(next, last, READ_BYTES_MAX).await? {
            for Entry { id, payload } in entries {
                let bytes = if let Payload::Command(bytes) = &payload { &bytes[..] } else { &[] };
                let (group, record) = postcard::from_bytes(bytes).map_err(|_| {
                    StorageError::refused(
                        &path,
                        "it has an unknown record; start the version that wrote it",
                    )
                })?;
                records.insert(group, record);
                next = id.index.next();
            }
        }
        let catalog = Catalog { storage, last, has_failed: false };
        catalog.fill_reserve().await;
        Ok((catalog, records))
    }

    pub(super) fn identity(&self) -> Identity {
        self.storage.identity()
    }

    /// Fills the reserve of the storage, with which a group can be deleted on a full disk.
    pub(super) async fn fill_reserve(&self) {
        self.storage.room_bytes().await;
    }

    /// Returns when the record is durable.
    pub(super) async fn append(
        &mut self,
        group: GroupId,
        record: &Record,
    ) -> Result<(), StorageError> {
        let bytes = postcard::to_allocvec(&(group, record)).map_err(|_| StorageError::Stopped)?;
        self.last = self.last.next();
        let entries = vec![Entry::command(EntryId::new(Term(1), self.last), bytes)].into();
        self.has_failed = true;
        let write = Write { id: WriteId(0), reset: None, compact: None, entries, hard_state: None };
        self.storage.write(write).await.map(|()| self.has_failed = false)
    }
}

/// Returns whether the host directory `dir` needs a catalog. Fails if it has other files instead.
fn is_new(dir: &Path, env: &Env) -> Result<bool, StorageError> {
    let names = env.fs.list(dir).map_err(StorageError::io("open the host's directory", dir))?;
    if env.fs.list(&env.options.dir).is_ok_and(|names| names.iter().any(|name| name == IDENTITY)) {
        return Ok(false);
    }
    let problem = match names.iter().find(|name| !is_clutter(name) && *name != CATALOG) {
        None => return Ok(true),
        Some(_) if names.iter().any(|name| name == IDENTITY) => {
            "it belongs to a single node; give the host an empty directory, and restore a backup as a group"
                .to_owned()
        }
        Some(name) => format!(
            "it holds {}, but no catalog; check the path, or give the host an empty directory",
            Quoted(name)
        ),
    };
    Err(StorageError::refused(dir, problem))
}
