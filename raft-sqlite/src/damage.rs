//! The errors that prove a fault of this node's disk.

use std::io;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Damage {
    /// The page with this index, counted from 0, differs from its checksum.
    #[error("page {} of state.db does not match its checksum, so it has changed on this disk", .0 + 1)]
    Page(usize),
    #[error("the disk cannot read a part of state.db or of its write-ahead log: {0}")]
    Unreadable(io::Error),
    /// SQLite has found this broken b-tree in a database whose checksums were lost.
    #[error("state.db has lost its checksums in a crash, and is damaged: {0}")]
    Unchecked(String),
}

impl Damage {
    pub(crate) fn is_cause_of(error: &io::Error) -> bool {
        error.get_ref().is_some_and(|cause| cause.is::<Damage>())
    }

    /// Returns whether an error of a read means that the disk has lost the bytes. A bad sector causes such an
    /// error, and so does a changed byte on a file system with checksums of its own.
    pub(crate) fn is_lost_data(error: &io::Error) -> bool {
        // `ERROR_CRC` on Windows, and `EIO` elsewhere.
        error.raw_os_error() == Some(if cfg!(windows) { 23 } else { 5 })
    }
}

impl From<Damage> for io::Error {
    fn from(damage: Damage) -> io::Error {
        io::Error::new(io::ErrorKind::InvalidData, damage)
    }
}
