//! The sync marker: a small file next to the log that points to the last synced record.
//!
//! A torn record and a damaged last record look the same. A torn record is safe to remove at startup, but a
//! damaged one might have been acknowledged. The marker is written after a record is synced, and before the
//! record is acknowledged. So if the marker points to a bad record, that record is damaged, and not torn. The
//! marker also reveals a log whose end is missing.
//!
//! The marker must never point to a record that was not durable, or a starting node would report a torn
//! record as damage. But the marker may lag behind. Syncing the marker for each record would double the time
//! of a write, so only a record with a new term or vote waits for that sync. After any other record, a task
//! syncs the marker a little later. After a power failure, the marker may therefore point to an earlier
//! record, or be torn itself.
//!
//! ```text
//! 36 bytes, little-endian
//!   0  sequence of the record     8
//!   8  term of the node           8
//!  16  term of the last entry     8
//!  24  index of the last entry    8
//!  32  checksum                   4   over the incarnation and bytes 0 to 32
//! ```

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BufMut};
use futures::StreamExt;
use futures::channel::mpsc;
use raft_core::{EntryId, Incarnation, LogIndex, Term};

use super::super::append::{self, AppendError};
use super::super::data_dir::SYNC_MARKER;
use super::super::file_check::{starts_with, unchanged};
use super::super::fs::{File, FileSystem, read_up_to};
use super::super::log_state::LogEnd;
use super::super::{StorageError, salted_checksum};
use crate::runtime::{Runtime, blocking};
use crate::with_causes;

const FIELDS_BYTES: usize = 32;
const MARKER_BYTES: usize = FIELDS_BYTES + 4;

/// The delay between writing the marker and syncing it. One sync covers all writes during this delay.
const SYNC_AFTER: Duration = Duration::from_millis(250);

#[derive(Copy, Clone, Debug)]
pub(crate) struct SyncMarker {
    pub(crate) sequence: u64,
    /// The node's term and last entry just after record number `sequence` was written.
    pub(super) end: LogEnd,
}

impl SyncMarker {
    /// Returns a marker with only a sequence number. Its term and last entry are zero.
    pub(crate) fn of(sequence: u64) -> SyncMarker {
        SyncMarker { sequence, end: LogEnd::default() }
    }

    /// Reads the marker of the log in the directory `log`. Returns `None` if there is no valid marker.
    pub(crate) fn read(
        fs: &dyn FileSystem,
        log: &Path,
        incarnation: Incarnation,
    ) -> Result<Option<SyncMarker>, StorageError> {
        let path = log.with_file_name(SYNC_MARKER);
        let mut bytes = [0; MARKER_BYTES];
        match fs.open(&path).and_then(|file| read_up_to(file.as_ref(), &mut bytes, 0)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => read.map_err(StorageError::io("read", &path))?,
        };
        let mut fields = &bytes[..];
        let sequence = fields.get_u64_le();
        let term = Term(fields.get_u64_le());
        let last = EntryId::new(Term(fields.get_u64_le()), LogIndex(fields.get_u64_le()));
        let marker = SyncMarker { sequence, end: LogEnd { term, last } };
        Ok((marker.encode(incarnation) == bytes).then_some(marker))
    }

    pub(crate) fn encode(&self, incarnation: Incarnation) -> [u8; MARKER_BYTES] {
        let LogEnd { term, last } = self.end;
        let mut bytes = [0; MARKER_BYTES];
        let mut rest = &mut bytes[..];
        for field in [self.sequence, term.0, last.term.0, last.index.0] {
            rest.put_u64_le(field);
        }
        let checksum = salted_checksum(&bytes[..FIELDS_BYTES], incarnation.0);
        bytes[FIELDS_BYTES..].copy_from_slice(&checksum.to_le_bytes());
        bytes
    }
}

pub(crate) struct MarkerFile {
    file: Arc<dyn File>,
    path: PathBuf,
    incarnation: Incarnation,
    /// The expected contents of the file, for `check`. `None` after a failed write.
    bytes: Option<[u8; MARKER_BYTES]>,
    /// Wakes the task that syncs the file. The task ends when this sender is dropped.
    written: Option<mpsc::Sender<()>>,
}

impl MarkerFile {
    /// Opens or creates the file beside the directory `log`, and makes `marker` durable.
    pub(crate) fn open(
        fs: &dyn FileSystem,
        log: &Path,
        incarnation: Incarnation,
        marker: SyncMarker,
    ) -> Result<MarkerFile, StorageError> {
        let path = log.with_file_name(SYNC_MARKER);
        let file = match fs.open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let file = fs.create(&path).map_err(StorageError::io("create", &path))?;
                let dir = log.parent().unwrap_or(log);
                fs.sync_dir(dir).map_err(StorageError::io("sync", dir))?;
                file
            }
            opened => opened.map_err(StorageError::io("open", &path))?,
        };
        let mut opened = MarkerFile { file, path, incarnation, bytes: None, written: None };
        opened.write(marker).map_err(AppendError::into_cause)?;
        opened.sync()?;
        Ok(opened)
    }

    pub(crate) fn sync(&self) -> Result<(), StorageError> {
        self.file.sync().map_err(StorageError::io("sync", &self.path))
    }

    /// Fails if the file was removed, replaced or overwritten.
    pub(crate) fn check(&self) -> Result<(), StorageError> {
        unchanged(&self.path, self.file.is_at(&self.path))?;
        let Some(bytes) = &self.bytes else { return Ok(()) };
        unchanged(&self.path, starts_with(self.file.as_ref(), bytes))
    }

    /// Starts the background task that syncs the file shortly after each write.
    pub(crate) fn start_syncs(&mut self, runtime: &Arc<dyn Runtime>) {
        let (written, mut writes) = mpsc::channel(0);
        let file = Arc::clone(&self.file);
        let path = self.path.clone();
        let for_task = Arc::clone(runtime);
        let task = async move {
            while writes.next().await.is_some() {
                for_task.sleep(SYNC_AFTER).await;
                let file = Arc::clone(&file);
                let synced = blocking(&*for_task, "sync mark", move || file.sync()).await;
                if let Ok(Err(error)) = synced {
                    // Unlike a failed sync of the log, this failure is harmless. No acknowledged data depends
                    // on this sync, and the next write of the marker replaces the whole file.
                    tracing::warn!(path = %path.display(), error = %with_causes(&error), "cannot sync");
                }
            }
        };
        runtime.spawn("mark", Box::pin(task));
        self.written = Some(written);
    }

    /// Replaces the marker, without a sync. The record that `marker` points to must already be durable.
    pub(crate) fn write(&mut self, marker: SyncMarker) -> Result<(), AppendError> {
        let bytes = marker.encode(self.incarnation);
        self.bytes = None;
        append::write_at(&*self.file, &bytes, 0, || &self.path)?;
        self.bytes = Some(bytes);
        if let Some(written) = &mut self.written {
            // If the channel is full, a sync is already pending.
            let _ = written.try_send(());
        }
        Ok(())
    }
}
