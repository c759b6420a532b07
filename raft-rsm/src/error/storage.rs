//! The error of a storage.

use std::io;
use std::path::{Path, PathBuf};

use super::Cause;
use crate::quoted::escaped;

/// An error of a [`crate::Storage`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StorageError {
    /// The operating system reported an error.
    #[error("cannot {action} {}", path.display())]
    Io {
        /// The operation that failed, such as "sync" or "open".
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// A file does not hold what was written to it.
    #[error("{} is damaged{}: {}", path.display(), position(path, *offset), escaped(problem))]
    Damaged {
        /// The damaged file.
        path: PathBuf,
        /// The position of the damage, in bytes from the start of the file.
        offset: u64,
        /// A description of the damage.
        problem: String,
    },
    /// The directory or file cannot be used with the given options. For example, it belongs to
    /// another node, or has another format.
    #[error("{}: {problem}", path.display())]
    Refused {
        /// The directory or file.
        path: PathBuf,
        /// The reason, and how to correct it.
        problem: String,
    },
    /// The directory has no data, has data already, or lacks a part of the data that the operation needs.
    #[error("{}: {problem}{}", path.display(), how_to_begin(*cause))]
    Unsuitable {
        /// The directory or file.
        path: PathBuf,
        /// The reason, and how to correct it.
        problem: String,
        /// [`Cause::NoData`], [`Cause::HasData`], [`Cause::LostData`] or [`Cause::InDatabase`].
        cause: Cause,
    },
    /// Another process, or another node in this process, uses the directory. Stop that node first. If the
    /// other process was killed, it can take a moment until the operating system releases the directory's
    /// lock.
    #[error("{}: another process, or another node in this process, uses it; stop that node first", path.display())]
    InUse {
        /// The directory.
        path: PathBuf,
    },
    /// The write is inconsistent with the stored state, so the code that requested it has a bug. Nothing of
    /// the write is stored.
    #[error("a write does not follow from the stored state: {problem}")]
    Inconsistent {
        /// The reason.
        problem: String,
    },
    /// An earlier write failed. The contents of the disk are unknown until the node is restarted.
    #[error("an earlier write failed; restart the node")]
    Stopped,
}

impl StorageError {
    pub(crate) fn is_full(&self) -> bool {
        matches!(self, StorageError::Io { source, .. } if is_full(source))
    }
}

#[expect(clippy::wildcard_enum_match_arm, reason = "the other causes need no particular start")]
fn how_to_begin(cause: Cause) -> &'static str {
    match cause {
        Cause::NoData => "; create a node with `Begin::Anew`, or join with `Begin::Join`",
        Cause::HasData => "; to restart a node, use `Begin::Again`",
        Cause::LostData => "; to join again, use `Begin::Join`",
        _ => "",
    }
}

/// The folder of a database is damaged as a whole, and not at a position.
fn position(path: &Path, offset: u64) -> String {
    if offset == 0 && path.ends_with("state") {
        String::new()
    } else {
        format!(" at byte {offset}")
    }
}

/// Returns whether the disk is full, or the user's quota is used up.
pub(crate) fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}
