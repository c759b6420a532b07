//! A file backend for redb that remembers the file's header and length, so that [`crate::Storage::check`] can
//! detect a file that was replaced or truncated.

use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::{fs, io};

use redb::backends::FileBackend;
use redb::{BackendError, Error, StorageBackend};

use super::super::StorageError;
use super::super::file_check::{change, starts_with};
use super::super::fs::{File, FileSystem, StdFileSystem};
use super::JOIN_AGAIN;
use crate::sync::lock;

/// An upper bound on the size of redb's file header, in bytes. Each redb commit changes the header.
const HEADER_BYTES_MAX: usize = 512;

/// Forwards redb's calls to its standard [`FileBackend`], and records header and length changes in `written`.
#[derive(Debug)]
pub(super) struct Backend {
    inner: FileBackend,
    pub(super) written: Arc<Written>,
}

/// The header and length that redb last gave the file. `Written::check` compares the file with them. Keeping
/// this value alive does not keep the database file locked.
#[derive(Debug)]
pub(super) struct Written {
    file: Arc<dyn File>,
    path: PathBuf,
    /// This lock is held while redb changes the header or the length, so that a check never sees half of
    /// such a change.
    expected: Mutex<Expected>,
    /// Whether a check has failed.
    has_changed: AtomicBool,
}

#[derive(Debug, Default)]
struct Expected {
    header: Vec<u8>,
    len_bytes: u64,
}

impl Backend {
    /// Wraps `file`, which is open under the name `path`.
    pub(super) fn new(file: fs::File, path: &Path) -> Result<Backend, Error> {
        let inner = FileBackend::new(file);
        let expected = Mutex::new(Expected { header: Vec::new(), len_bytes: inner.len()? });
        let file = StdFileSystem.open(path)?;
        let path = path.to_owned();
        let written = Written { file, path, expected, has_changed: AtomicBool::new(false) };
        Ok(Backend { inner, written: Arc::new(written) })
    }

    /// Returns the inner backend, or fails if `Written::check` has found the file removed or replaced. This
    /// keeps redb away from a copy with which an operator has overwritten the file. redb might panic on
    /// reading the copy, and would damage it, because redb commits a transaction when it closes.
    fn usable(&self) -> io::Result<&FileBackend> {
        match self.written.has_changed.load(Ordering::SeqCst) {
            true => Err(io::Error::other("the file was removed or replaced while the node ran")),
            false => Ok(&self.inner),
        }
    }
}

impl Written {
    pub(super) fn check(&self) -> Result<(), StorageError> {
        let Some(change) = change(self.is_same()) else { return Ok(()) };
        self.has_changed.store(true, Ordering::SeqCst);
        let problem =
            format!("{change}; move a renamed file back and open it again, or {JOIN_AGAIN}");
        Err(StorageError::refused(&self.path, problem))
    }

    fn is_same(&self) -> io::Result<bool> {
        let expected = lock(&self.expected);
        Ok(self.file.is_at(&self.path)?
            && self.file.len_bytes()? >= expected.len_bytes
            && starts_with(self.file.as_ref(), &expected.header)?)
    }
}

impl StorageBackend for Backend {
    fn len(&self) -> Result<u64, BackendError> {
        self.inner.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.usable()?.read(offset, out)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        let mut expected = lock(&self.written.expected);
        // The call fails if another program has truncated the file. Without this refusal, `set_len` would
        // fill the missing part with zeroes, and `Written::check` could no longer detect the damage from the
        // file's length.
        if self.inner.len()? < expected.len_bytes {
            return Err(io::Error::other("the file was cut short while the node ran").into());
        }
        self.usable()?.set_len(len)?;
        expected.len_bytes = len;
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.inner.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        if offset > 0 {
            return self.usable()?.write(offset, data);
        }
        let mut expected = lock(&self.written.expected);
        expected.header.clear();
        self.usable()?.write(offset, data)?;
        expected.header.extend_from_slice(&data[..data.len().min(HEADER_BYTES_MAX)]);
        Ok(())
    }

    fn close(&self) -> Result<(), BackendError> {
        self.inner.close()
    }

    // Without these methods, redb would not lock the file, and two processes could open it.

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.inner.try_lock_range(start, end)
    }

    fn try_lock_shared_range(
        &self,
        start: Bound<u64>,
        end: Bound<u64>,
    ) -> Result<bool, BackendError> {
        self.inner.try_lock_shared_range(start, end)
    }

    fn lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.inner.lock_range(start, end)
    }

    fn lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.inner.lock_shared_range(start, end)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.inner.unlock_range(start, end)
    }

    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.inner.query_lock_range(start, end)
    }
}
