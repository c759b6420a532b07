//! The mark: a small file beside the log that names the last synced record.
//!
//! A torn record and a damaged last record look the same. The mark tells them apart, because it is
//! written after the sync of a record, and before the write is acknowledged. It also shows if the
//! end of the log is missing.
//!
//! Only the write of a new term or vote waits for the sync of the mark, because a second sync doubles
//! the time of a write. Otherwise a task syncs the mark a little later. So after a power failure, the
//! mark may name an earlier record, or be torn. It never names a record that was not durable.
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

use super::super::StorageError;
use super::super::check::{starts_with, unchanged};
use super::super::data_dir::MARK;
use super::super::fs::{File, FileSystem};
use super::super::log_state::Promises;
use super::read_up_to;
use super::record::salted_checksum;
use crate::runtime::{Runtime, blocking};

const FIELDS_BYTES: usize = 32;
const MARK_BYTES: usize = FIELDS_BYTES + 4;

/// The time from a write of the mark to its sync. All writes in this time share the sync.
const SYNC_AFTER: Duration = Duration::from_millis(250);

#[derive(Copy, Clone, Debug)]
pub(in super::super) struct Mark {
    pub(super) sequence: u64,
    /// The term and the last entry after that record.
    pub(super) promises: Promises,
}

impl Mark {
    /// Reads the mark of the log in the directory `log`. Returns `None` if there is no valid mark.
    pub(super) fn read(
        fs: &dyn FileSystem,
        log: &Path,
        incarnation: Incarnation,
    ) -> Result<Option<Mark>, StorageError> {
        let path = log.with_file_name(MARK);
        let mut bytes = [0; MARK_BYTES];
        match fs.open(&path).and_then(|file| read_up_to(file.as_ref(), &mut bytes, 0)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => read.map_err(StorageError::io("read", &path))?,
        };
        let mut fields = &bytes[..];
        let (sequence, term) = (fields.get_u64_le(), Term(fields.get_u64_le()));
        let last = EntryId::new(Term(fields.get_u64_le()), LogIndex(fields.get_u64_le()));
        let mark = Mark { sequence, promises: Promises { term, last } };
        Ok((mark.encode(incarnation) == bytes).then_some(mark))
    }

    fn encode(&self, incarnation: Incarnation) -> [u8; MARK_BYTES] {
        let Promises { term, last } = self.promises;
        let mut bytes = [0; MARK_BYTES];
        let mut rest = &mut bytes[..];
        for field in [self.sequence, term.0, last.term.0, last.index.0] {
            rest.put_u64_le(field);
        }
        let checksum = salted_checksum(&bytes[..FIELDS_BYTES], incarnation.0);
        bytes[FIELDS_BYTES..].copy_from_slice(&checksum.to_le_bytes());
        bytes
    }
}

pub(in super::super) struct MarkFile {
    file: Arc<dyn File>,
    path: PathBuf,
    incarnation: Incarnation,
    /// The content of the file.
    bytes: [u8; MARK_BYTES],
    /// Wakes the task that syncs the file. The task ends when this sender is dropped.
    written: Option<mpsc::Sender<()>>,
}

impl MarkFile {
    /// Opens or creates the file beside the directory `log`, and makes `mark` durable.
    pub(in super::super) fn open(
        fs: &dyn FileSystem,
        log: &Path,
        incarnation: Incarnation,
        mark: Mark,
    ) -> Result<MarkFile, StorageError> {
        let path = log.with_file_name(MARK);
        let file = match fs.open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let file = fs.create(&path).map_err(StorageError::io("create", &path))?;
                let dir = log.parent().unwrap_or(log);
                fs.sync_dir(dir).map_err(StorageError::io("sync", dir))?;
                file
            }
            opened => opened.map_err(StorageError::io("open", &path))?,
        };
        let mut opened =
            MarkFile { file, path, incarnation, bytes: [0; MARK_BYTES], written: None };
        opened.write(mark)?;
        opened.sync()?;
        Ok(opened)
    }

    pub(super) fn sync(&self) -> Result<(), StorageError> {
        self.file.sync().map_err(StorageError::io("sync", &self.path))
    }

    /// Fails if the file was removed, replaced or overwritten.
    pub(super) fn check(&self) -> Result<(), StorageError> {
        unchanged(&self.path, self.file.is_at(&self.path))?;
        unchanged(&self.path, starts_with(self.file.as_ref(), &self.bytes))
    }

    /// Starts the task that syncs the file after later writes.
    pub(super) fn start_syncs(&mut self, runtime: &Arc<dyn Runtime>) {
        let (written, mut writes) = mpsc::channel(0);
        let (file, path, beside) = (Arc::clone(&self.file), self.path.clone(), Arc::clone(runtime));
        let task = async move {
            while writes.next().await.is_some() {
                beside.sleep(SYNC_AFTER).await;
                let file = Arc::clone(&file);
                if let Ok(Err(error)) = blocking(&*beside, "sync mark", move || file.sync()).await {
                    // No acknowledged data depends on this sync, and the next write replaces the
                    // whole content.
                    tracing::warn!(path = %path.display(), %error, "cannot sync");
                }
            }
        };
        runtime.spawn("mark", Box::pin(task));
        self.written = Some(written);
    }

    pub(super) fn write(&mut self, mark: Mark) -> Result<(), StorageError> {
        let bytes = mark.encode(self.incarnation);
        self.file.write_at(&bytes, 0).map_err(StorageError::io("write", &self.path))?;
        self.bytes = bytes;
        if let Some(written) = &mut self.written {
            // If the channel is full, a sync is due already.
            let _ = written.try_send(());
        }
        Ok(())
    }
}
