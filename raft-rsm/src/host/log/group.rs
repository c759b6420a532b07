//! The [`Storage`] of one replica, backed by its host's shared log.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use raft_core::{Entry, EntryId, LogIndex, NodeId, Restored, SnapshotMeta, Write};

use super::index::{Extent, Group, Log};
use super::record::Sections;
use super::request::IfFull;
use super::{GroupClaim, SharedLog};
use crate::codec::entry_codec::decode_entry;
use crate::runtime::{blocking, blocking_with_cause};
use crate::storage::backup::OpenSource;
use crate::storage::room::Claim;
use crate::storage::{
    SharedStorage, SnapshotReader, SnapshotWriter, StateFolder, Storage, StorageError, file_check,
};
use crate::sync::lock;

/// How long a read waits before it returns damage, which stops its replica. Meanwhile the replica takes a
/// snapshot, and a leader hands over. Otherwise the leader might stop with entries that no other voter has, and a
/// repair needs a voter with all entries.
const HAND_OVER_WITHIN: Duration = Duration::from_secs(2);

/// The data of one group on a host.
#[derive(Clone)]
pub(crate) struct ReplicaStorage {
    pub(super) log: Arc<SharedLog>,
    pub(super) claim: Arc<GroupClaim>,
}

#[derive(Default)]
pub(super) struct Flags {
    /// Set during a call of [`Storage::write`]. The flag stays set if that call fails or is cancelled. All
    /// later writes are then refused, because it is unknown whether the unfinished write is stored.
    is_writing: AtomicBool,
    /// Whether the group has a snapshot file or a database in its own folder. If so, `Storage::check`
    /// verifies that no operator has removed these files.
    pub(super) has_files: AtomicBool,
    /// Whether an earlier check has found database files in the group's folder.
    has_seen_database: AtomicBool,
    /// See [`SharedStorage::needs_new_snapshot`].
    pub(super) has_met_damage: AtomicBool,
}

impl ReplicaStorage {
    /// Returns the path of the group's folder. The folder may not exist.
    pub(super) fn dir(&self) -> PathBuf {
        self.log.dir_of(self.claim.group)
    }

    /// Calls `read` with the group's data, while the index is locked. Fails if the replica is deleted.
    pub(super) fn with<T>(&self, read: impl FnOnce(&Group, &Log) -> T) -> Result<T, StorageError> {
        let index = lock(&self.log.index);
        let group = index.groups.get(&self.claim.group);
        let found = group.and_then(|group| Some(read(group, group.log()?)));
        found.ok_or_else(|| StorageError::refused(&self.dir(), "the replica is deleted"))
    }

    /// The synchronous implementation of [`Storage::load_partial`].
    pub(crate) fn stored(&self) -> Result<(Restored, Option<EntryId>), StorageError> {
        self.with(|group, log| {
            let snapshot = group.snapshot.as_ref().map(|it| it.meta.clone());
            (log.state.clone().restored(log.identity.incarnation, snapshot), log.lost)
        })
    }

    /// Removes the group's folder, if it exists. This function blocks.
    pub(crate) fn remove_files(&self) -> Result<(), StorageError> {
        let fs = &self.log.env.fs;
        let dir = self.dir();
        if fs.list(&dir).is_err_and(|error| error.kind() == io::ErrorKind::NotFound) {
            return Ok(());
        }
        fs.remove_all(&dir).map_err(StorageError::io("remove", &dir))?;
        let parent = self.log.groups_dir();
        fs.sync_dir(&parent).map_err(StorageError::io("sync", &parent))
    }

    /// The blocking implementation of [`Storage::read`].
    pub(crate) fn read_now(
        &self,
        first: LogIndex,
        last: LogIndex,
        bytes_max: usize,
    ) -> Result<Option<Vec<Entry>>, StorageError> {
        // A segment may be removed during the read, after its live pieces were moved to a newer segment. The
        // read then starts over, and looks up the pieces' new locations in the index.
        'moved: loop {
            let mut entries = Vec::new();
            let mut bytes = 0_usize;
            let (extents, last) = self.extents(first, last, bytes_max)?;
            for (key, extent) in extents {
                let Some(data) = self.log.segments.piece(&extent)? else { continue 'moved };
                let mut data = Bytes::from(data);
                for index in (key.0..extent.end(key).0).take_while(|index| *index <= last.0) {
                    let missing = || self.log.segments.damaged(&extent, "an entry is missing");
                    let entry = decode_entry(&mut data).ok().filter(|it| it.id.index.0 == index);
                    let entry = entry.ok_or_else(missing)?;
                    if index >= first.0 {
                        bytes = bytes.saturating_add(entry.cost_bytes());
                        if bytes > bytes_max && !entries.is_empty() {
                            return Ok(Some(entries));
                        }
                        entries.push(entry);
                    }
                }
            }
            return Ok(Some(entries).filter(|entries| !entries.is_empty()));
        }
    }

    /// Returns the locations of the pieces that hold the entries from `first` to `last`, but stops early once
    /// the pieces are enough to fill `bytes_max`. Also returns `last`, clamped to the end of the log.
    fn extents(
        &self,
        first: LogIndex,
        last: LogIndex,
        bytes_max: usize,
    ) -> Result<(Vec<(LogIndex, Extent)>, LogIndex), StorageError> {
        self.with(|group, Log { state, .. }| {
            let last = last.min(state.terms.last().index);
            let mut bytes = 0_u64;
            let mut extents = Vec::new();
            let is_in_log = state.start.last.index < first && first <= last;
            if !is_in_log {
                return (extents, last);
            }
            for (key, extent) in group.extents_from(first) {
                // Stop once the pieces are sure to hold enough entries. `bytes_max` limits the sum of
                // `Entry::cost_bytes`, whereas `bytes` counts bytes on the disk. A stored entry takes less
                // than twice its cost, so pieces with a total size of twice `bytes_max` are enough. The first
                // piece is not counted, because the read may need only a part of it.
                if key > last || bytes / 2 > bytes_max as u64 {
                    break;
                }
                if key > first {
                    bytes += u64::from(extent.piece.bytes);
                }
                extents.push((key, extent));
            }
            (extents, last)
        })
    }

    fn check_files(&self) -> Result<(), StorageError> {
        self.state_folder().check(&self.claim.flags.has_seen_database)?;
        file_check::readable(&self.dir(), self.open_snapshot().map(|_| true))
    }
}

impl SharedStorage for ReplicaStorage {
    fn owner(&self) -> NodeId {
        self.log.identity.node
    }

    fn has_files(&self) -> bool {
        self.claim.flags.has_files.load(Ordering::Relaxed)
    }

    fn claim(&self) -> Claim {
        self.log.room.claim()
    }

    fn state_folder(&self) -> StateFolder {
        let identities = self.with(|_, log| [&[log.identity][..], &log.former].concat());
        let clusters = identities.iter().flatten().map(|identity| identity.cluster).collect();
        StateFolder::new(Arc::clone(&self.log.env.fs), &self.dir()).with_clusters(clusters)
    }

    fn find_damage(&self) -> bool {
        let is_damaged = matches!(self.first_damage(), Ok(Some(_)));
        if is_damaged {
            self.report_damage();
        }
        is_damaged
    }

    fn needs_new_snapshot(&self) -> bool {
        self.claim.flags.has_met_damage.load(Ordering::Relaxed)
    }

    fn backup_source(&self) -> OpenSource {
        let storage = self.clone();
        Arc::new(move || storage.export())
    }
}

#[async_trait]
impl Storage for ReplicaStorage {
    async fn load(&self) -> Result<Restored, StorageError> {
        match self.load_partial().await? {
            (restored, None) => Ok(restored),
            (_, Some(_)) => Err(StorageError::refused(&self.dir(), "its repair is not complete")),
        }
    }

    async fn load_partial(&self) -> Result<(Restored, Option<EntryId>), StorageError> {
        // The write that has failed is missing from the index, but it may have reached the disk.
        if self.log.problem().is_some() {
            return Err(self.log.stopped());
        }
        self.stored()
    }

    async fn write(&self, write: Write) -> Result<(), StorageError> {
        let has_unfinished_write = self.claim.flags.is_writing.swap(true, Ordering::Relaxed);
        if has_unfinished_write {
            return Err(StorageError::Stopped);
        }
        let sections = Sections::default().with_write(self.claim.group, write)?;
        self.log.write(sections, Some(&self.claim), IfFull::Wait).await?;
        self.claim.flags.is_writing.store(false, Ordering::Relaxed);
        Ok(())
    }

    async fn read(
        &self,
        first: LogIndex,
        last: LogIndex,
        bytes_max: usize,
    ) -> Result<Option<Vec<Entry>>, StorageError> {
        let own = self.clone();
        let read = move || own.read_now(first, last, bytes_max);
        let read = blocking_with_cause(&*self.log.env.runtime, "read", read).await;
        let read = read.map_err(|why| StorageError::unfinished(&self.dir(), why))?;
        if let Err(StorageError::Damaged { .. }) = read {
            self.report_damage();
            self.log.env.runtime.sleep(HAND_OVER_WITHIN).await;
        }
        read
    }

    fn log_bytes(&self) -> u64 {
        self.claim.log_bytes.load(Ordering::Relaxed)
    }

    async fn room_bytes(&self) -> Option<u64> {
        Some(self.log.usage().room_bytes)
    }

    /// Checks only the group's own files. The shared log's files are checked by its writer.
    async fn check(&self) -> Result<(), StorageError> {
        if !self.has_files() {
            return Ok(());
        }
        let own = self.clone();
        let check = blocking(&*self.log.env.runtime, "check storage", move || own.check_files());
        check.await.unwrap_or(Ok(()))
    }

    fn create_snapshot(&self, meta: SnapshotMeta) -> Result<Box<dyn SnapshotWriter>, StorageError> {
        Ok(Box::new(super::images::Writer::new(self.clone(), meta)))
    }

    fn open_snapshot(&self) -> Result<Option<Box<dyn SnapshotReader>>, StorageError> {
        self.open_image()
    }
}
