//! Stores a group's snapshots. A small image is stored as a piece in the shared log. A larger image gets its
//! own file in the group's folder, in the same format as on a single node. In both cases, the shared log
//! records which snapshot is the newest.
//!
//! The snapshot file that the log refers to must always exist. So a new file is made durable before the log
//! refers to it, and older files are removed only afterwards. In any other order, a crash could leave a
//! compacted log without its snapshot.

use std::io::{self, Cursor};
use std::path::PathBuf;
use std::sync::atomic::Ordering;

use raft_core::SnapshotMeta;

use super::ReplicaStorage;
use super::index::Snapshot;
use super::record::{Change, Sections};
use super::space::Purpose;
use crate::storage::background::remove_old_snapshot;
use crate::storage::data_dir::{SNAPSHOTS, create_dirs};
use crate::storage::fs::empty_if_missing;
use crate::storage::memory::MemorySnapshotReader;
use crate::storage::snapshots::{self, ImageWriter};
use crate::storage::{SnapshotReader, SnapshotWriter, StorageError};
use crate::sync::lock;
use crate::with_causes;

/// The maximum length of an image that is stored in the shared log. If one sixteenth of the segment size is
/// less, that is the limit instead.
const SMALL_BYTES_MAX: u64 = 64 * 1024;

impl ReplicaStorage {
    pub(super) fn snapshot(&self) -> Result<Option<Snapshot>, StorageError> {
        self.with(|group, _| group.snapshot.as_deref().cloned())
    }

    pub(super) fn snapshots_dir(&self) -> PathBuf {
        self.dir().join(SNAPSHOTS)
    }

    pub(super) fn open_image(&self) -> Result<Option<Box<dyn SnapshotReader>>, StorageError> {
        let _files = lock(&self.claim.files);
        while let Some(Snapshot { meta, image, .. }) = self.snapshot()? {
            let Some(extent) = image else {
                let path = self.snapshots_dir().join(snapshots::name(meta.last));
                return Ok(Some(Box::new(snapshots::read(&*self.log.env.fs, path, meta.last)?)));
            };
            // `None` means that the image has just moved to another segment. The loop then looks it up
            // again.
            if let Some(image) = self.log.segments.piece(&extent)? {
                let image = Cursor::new(image.into());
                return Ok(Some(Box::new(MemorySnapshotReader { meta, image })));
            }
        }
        Ok(None)
    }

    /// Removes all snapshot files except the newest snapshot's. `is_idle` promises that no snapshot is being
    /// written. In that case, unfinished files are removed too.
    pub(super) fn remove_old_images(&self, is_idle: bool) -> Result<(), StorageError> {
        let fs = &self.log.env.fs;
        let dir = self.snapshots_dir();
        let in_file = self.snapshot()?.filter(|it| it.image.is_none());
        let newest = in_file.map(|it| snapshots::name(it.meta.last));
        let names = empty_if_missing(fs.list(&dir)).map_err(StorageError::io("list", &dir))?;
        let is_old = |name: &&String| match snapshots::is_temporary(name) {
            true => is_idle,
            false => snapshots::id(name).is_some() && newest.as_ref() != Some(name),
        };
        for path in names.iter().filter(is_old).map(|name| dir.join(name)) {
            remove_old_snapshot(&self.log.env, &path).map_err(StorageError::io("remove", &path))?;
        }
        Ok(())
    }
}

pub(super) struct Writer {
    storage: ReplicaStorage,
    meta: SnapshotMeta,
    /// Buffers the image while it is still small enough for the shared log.
    small: Vec<u8>,
    /// Writes the image into a file, once the image has become too long for the shared log.
    large: Option<ImageWriter>,
    /// The temporary path that `large` writes to. `None` again once the file has been renamed.
    temporary: Option<PathBuf>,
}

impl Writer {
    pub(super) fn new(storage: ReplicaStorage, meta: SnapshotMeta) -> Writer {
        Writer { storage, meta, small: Vec::new(), large: None, temporary: None }
    }

    fn continue_in_file(&mut self) -> io::Result<()> {
        let env = &self.storage.log.env;
        let dir = self.storage.snapshots_dir();
        create_dirs(&*env.fs, &dir).map_err(|error| match error.is_full() {
            true => io::Error::new(io::ErrorKind::StorageFull, error),
            false => io::Error::other(error),
        })?;
        let path = dir.join(format!("{}.tmp", env.runtime.random()));
        let is_received = self.storage.with(|_, log| !log.state.terms.contains(self.meta.last));
        let large =
            ImageWriter::new(env.fs.create(&path)?, is_received.unwrap_or(false), &env.log_traffic);
        self.large = Some(large);
        self.temporary = Some(path);
        self.storage.claim.flags.has_files.store(true, Ordering::Relaxed);
        let small = std::mem::take(&mut self.small);
        io::Write::write_all(self, &small)
    }
}

impl io::Write for Writer {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let bytes_max = SMALL_BYTES_MAX.min(self.storage.log.env.options.segment_bytes / 16);
        if self.large.is_none() && (self.small.len() + data.len()) as u64 > bytes_max {
            self.continue_in_file()?;
        }
        match &mut self.large {
            Some(large) => large.write(data),
            None => self.small.write(data),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl SnapshotWriter for Writer {
    fn finish(mut self: Box<Self>) -> Result<(), StorageError> {
        let storage = self.storage.clone();
        let meta = self.meta.clone();
        if let Some((large, path)) = self.large.take().zip(self.temporary.as_ref()) {
            large.finish(path, &meta)?;
        }
        let ReplicaStorage { log, claim } = &storage;
        let _files = lock(&storage.claim.files);
        let sections = match &self.temporary {
            None => Sections::default().with_image(claim.group, meta, &self.small),
            Some(from) => {
                let fs = &log.env.fs;
                let dir = storage.snapshots_dir();
                let renamed = fs.rename(from, &dir.join(snapshots::name(meta.last)));
                renamed.map_err(StorageError::io("rename", from))?;
                self.temporary = None;
                fs.sync_dir(&dir).map_err(StorageError::io("sync", &dir))?;
                Sections::default().with(claim.group, Change::Snapshot(meta))
            }
        };
        // A snapshot lets the replica compact its log. If the compaction can free at least as much space as
        // the image takes in the shared log, storing the snapshot helps to recover from a full disk. Such a
        // snapshot gets `Purpose::Upkeep`, which is allowed to use more of the reserve than
        // `Purpose::Commands`.
        let gains = self.small.len() as u64 <= claim.log_bytes.load(Ordering::Relaxed);
        let purpose = if gains { Purpose::Upkeep } else { Purpose::Commands };
        let written = log.write_now(sections.with_purpose(purpose), claim);
        claim.flags.has_met_damage.fetch_and(written.is_err(), Ordering::Relaxed);
        // Remove the snapshot file, old or new, that the log does not refer to. After a success, the log
        // refers to the new snapshot. After a disk-full error, it still refers to the old one. After any
        // other error, the record may or may not be stored, so both files must stay.
        let is_known = written.as_ref().err().is_none_or(StorageError::is_full);
        if is_known && claim.flags.has_files.load(Ordering::Relaxed) {
            storage.remove_old_images(false)?;
        }
        written
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        if let Some(path) = &self.temporary
            && let Err(error) = self.storage.log.env.fs.remove(path)
        {
            // The replica retries the removal when it next starts.
            tracing::warn!(path = %path.display(), error = %with_causes(&error), "cannot remove an unfinished snapshot");
        }
    }
}
