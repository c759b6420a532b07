//! The error of a command or a query, and the errors that stop a node instead.

use std::time::{Duration, Instant};
use std::{io, thread};

use rusqlite::ffi;
use serde::{Deserialize, Serialize};

/// Why a command or a query has failed. A failed command has changed nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
#[non_exhaustive]
pub struct SqlError {
    /// The [extended result code](https://www.sqlite.org/rescode.html), such as 2067 for a violated
    /// `UNIQUE` constraint. It is 0 if the error does not come from SQLite itself.
    pub code: i32,
    /// The reason.
    pub message: String,
}

impl SqlError {
    /// Creates an error of your own, with which a command undoes its changes.
    #[must_use]
    pub fn new(message: impl Into<String>) -> SqlError {
        SqlError { code: 0, message: message.into() }
    }

    pub(crate) fn primary_code(&self) -> i32 {
        self.code & 0xff
    }

    /// Returns whether the error depends on this node's disk, memory or locks. Such an error must not become
    /// the response to a command, because the other nodes would give another response.
    pub(crate) fn is_local(&self) -> bool {
        let is_determined = matches!(
            self.primary_code(),
            ffi::SQLITE_OK
                | ffi::SQLITE_ERROR
                | ffi::SQLITE_ABORT
                | ffi::SQLITE_LOCKED
                | ffi::SQLITE_TOOBIG
                | ffi::SQLITE_CONSTRAINT
                | ffi::SQLITE_MISMATCH
                | ffi::SQLITE_MISUSE
                | ffi::SQLITE_AUTH
                | ffi::SQLITE_RANGE
        );
        // These two codes look like faults of the disk, but a statement causes them on every node.
        // `SQLITE_CORRUPT_VTAB` occurs if a command has damaged a virtual table. `SQLITE_READONLY` occurs if
        // a query tries to write.
        !is_determined && ![ffi::SQLITE_CORRUPT_VTAB, ffi::SQLITE_READONLY].contains(&self.code)
    }

    pub(crate) fn is_damage(&self) -> bool {
        [ffi::SQLITE_CORRUPT, ffi::SQLITE_NOTADB].contains(&self.primary_code())
            || self.code == ffi::SQLITE_IOERR_CORRUPTFS
    }

    pub(crate) fn is_full(&self) -> bool {
        [ffi::SQLITE_FULL, ffi::SQLITE_IOERR_SHMSIZE].contains(&self.code)
    }

    /// Returns whether the file system has refused a lock, or the shared memory of a write-ahead log.
    pub(crate) fn lacks_file_system_support(&self) -> bool {
        let locks = [ffi::SQLITE_IOERR_LOCK, ffi::SQLITE_IOERR_RDLOCK, ffi::SQLITE_IOERR_SHMLOCK];
        locks.contains(&self.code) || self.code == ffi::SQLITE_IOERR_SHMMAP
    }

    /// Converts the error to the kinds by which [`raft_rsm::Database`] tells damage from other failures.
    pub(crate) fn into_io(mut self) -> io::Error {
        if self.lacks_file_system_support() {
            self.message +=
                "; SQLite needs locks and shared memory, which some network file systems lack";
        }
        let kind = match () {
            () if self.is_damage() => io::ErrorKind::InvalidData,
            () if self.is_full() => io::ErrorKind::StorageFull,
            () if self.primary_code() == ffi::SQLITE_BUSY => io::ErrorKind::ResourceBusy,
            () if self.primary_code() == ffi::SQLITE_NOMEM => io::ErrorKind::OutOfMemory,
            () => io::ErrorKind::Other,
        };
        io::Error::new(kind, self)
    }
}

impl From<rusqlite::Error> for SqlError {
    fn from(error: rusqlite::Error) -> SqlError {
        if let rusqlite::Error::SqlInputError { error, msg, .. } = error {
            // The message leaves out the offset of the error in the SQL text. A node that has the statement
            // in its cache gets no offset, and all nodes must give the same response.
            return SqlError { code: error.extended_code.into(), message: msg };
        }
        SqlError {
            code: error.sqlite_extended_error_code().unwrap_or(0),
            message: error.to_string(),
        }
    }
}

pub(crate) fn to_io(error: rusqlite::Error) -> io::Error {
    SqlError::from(error).into_io()
}

/// Returns an error after which the node keeps its database, because the other nodes may have the same problem.
pub(crate) fn refusal(problem: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> io::Error {
    io::Error::new(io::ErrorKind::Unsupported, problem)
}

/// Repeats `open` for up to a minute while the process has no free descriptor, as the node does for its log.
pub(crate) fn wait_for_descriptors<T>(open: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    wait_for_descriptors_while(|| true, open)
}

pub(crate) fn wait_for_descriptors_while<T>(
    is_wanted: impl Fn() -> bool,
    open: impl FnMut() -> io::Result<T>,
) -> io::Result<T> {
    wait_while(|error| lacks_descriptors(error) && is_wanted(), open)
}

/// Repeats `open` for up to a minute, as long as `may_pass` says that its error may be temporary.
pub(crate) fn wait_while<T>(
    may_pass: impl Fn(&io::Error) -> bool,
    mut open: impl FnMut() -> io::Result<T>,
) -> io::Result<T> {
    let mut began = None;
    loop {
        match open() {
            Err(error) if may_pass(&error) => {
                let waited = began.get_or_insert_with(Instant::now).elapsed();
                if waited >= Duration::from_mins(1) {
                    return Err(error);
                }
                thread::sleep(Duration::from_millis(10));
            }
            result => return result,
        }
    }
}

/// Returns whether the error may mean that the process has no free descriptor. SQLite does not tell why it
/// cannot open a file, so each `SQLITE_CANTOPEN` counts. [`crate::folder::Folder::open`] rules out other
/// causes first, such as a missing permission.
#[cfg(unix)]
pub(crate) fn lacks_descriptors(error: &io::Error) -> bool {
    use rustix::io::Errno;
    let is_lack = |error: &io::Error| {
        matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE))
    };
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref::<SqlError>());
    is_lack(error) || cause.is_some_and(|cause| cause.primary_code() == ffi::SQLITE_CANTOPEN)
}

#[cfg(not(unix))]
pub(crate) fn lacks_descriptors(_: &io::Error) -> bool {
    false
}
