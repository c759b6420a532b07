//! Adds advice for the operator to storage errors.

use std::io::{self, ErrorKind};

use super::StorageError;
use crate::error::with_causes;

/// The remedy for a directory that has lost track of the node's votes or acknowledged entries.
pub(super) const JOIN_AGAIN: &str = "replace the data directory by an empty one, and let the node \
    join again; if the other nodes lack a majority, first recover the cluster from one of them, but not \
    from a witness; if no other full node has the data, restore a backup";

/// The remedy for a restart without data.
pub(crate) const FIRST_START: &str = "a first start must create a cluster or join one; if the data is lost, \
    let the node join again";

/// The remedy for damage that a running node finds.
const RESTART: &str = "restart the node, which repairs the damage or says what \
    else to do";

impl StorageError {
    /// Adds the remedy to an I/O error that keeps a node from starting.
    pub(crate) fn at_start(self) -> StorageError {
        self.with_io_remedy("start the node again", JOIN_AGAIN)
    }

    /// Like [`StorageError::at_start`], for a host. `if_lost` is the remedy to suggest in case the host's
    /// data is lost.
    #[cfg(feature = "hosts")]
    pub(crate) fn at_start_of_host(self, if_lost: &str) -> StorageError {
        self.with_io_remedy("start the host again", if_lost)
    }

    /// Adds the remedy to an error that stops a running node.
    pub(super) fn in_running_node(self) -> StorageError {
        self.with_io_remedy("restart the node", JOIN_AGAIN).with_advice(RESTART)
    }

    /// Removes the remedy that the library has added to an I/O error.
    pub(crate) fn without_remedy(mut self) -> StorageError {
        if let StorageError::Io { source, .. } = &mut self
            && let Some(WithRemedy { problem, .. }) =
                source.get_ref().and_then(|it| it.downcast_ref())
        {
            *source = io::Error::new(source.kind(), problem.clone());
        }
        self
    }

    fn with_io_remedy(mut self, start: &str, if_lost: &str) -> StorageError {
        // An I/O error with a custom message already includes its remedy.
        if let StorageError::Io { source, .. } = &mut self
            && source.get_ref().is_none()
        {
            *source = advised(source, start, if_lost);
        }
        self
    }
}

/// Like [`StorageError::in_running_node`], for the I/O errors that snapshot readers and writers return.
pub(super) fn in_snapshot(error: io::Error) -> io::Error {
    match error.downcast::<StorageError>() {
        Ok(damage) => io::Error::new(ErrorKind::InvalidData, damage.in_running_node()),
        Err(error) => advised(&error, "restart the node", JOIN_AGAIN),
    }
}

/// Returns `error` with a remedy appended to its text. `start` is the remedy's last step, such as "start the
/// node again". The advice `if_lost` follows if the error may mean that the data is lost.
#[expect(clippy::wildcard_enum_match_arm, reason = "the other kinds share one remedy")]
fn advised(error: &io::Error, start: &str, if_lost: &str) -> io::Error {
    let (first, is_lost_otherwise) = match error.kind() {
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => ("free some space", false),
        ErrorKind::FileTooLarge => ("raise the limit on the size of files", false),
        ErrorKind::ReadOnlyFilesystem => ("check the disk, mount it for writing", false),
        ErrorKind::PermissionDenied => {
            ("let this user read and write the data directory and its files", false)
        }
        ErrorKind::NotFound => ("check the path and the mount, move renamed files back", true),
        ErrorKind::NotADirectory | ErrorKind::IsADirectory => {
            ("check the path, or move this file or folder away", false)
        }
        ErrorKind::StaleNetworkFileHandle => ("check the mount of this network file system", true),
        _ if error.get_ref().is_none() && is_unsupported(error) => (
            "use a local disk if this is a network file system, which may lack the operation",
            false,
        ),
        _ if lacks_descriptors(error) => ("raise the limit on open files", false),
        _ => ("check the disk", true),
    };
    let mut remedy = format!("{first}, and {start}");
    if is_lost_otherwise {
        remedy = format!("{remedy}; if the data is lost, {if_lost}");
    }
    with_remedy(error.kind(), with_causes(error), remedy)
}

fn with_remedy(kind: ErrorKind, problem: String, remedy: String) -> io::Error {
    io::Error::new(kind, WithRemedy { problem, remedy })
}

#[derive(Debug, thiserror::Error)]
#[error("{problem}; {remedy}")]
struct WithRemedy {
    problem: String,
    remedy: String,
}

/// Adds the cause and the remedy to the error of a lock or of a directory sync, if the file system lacks that
/// operation. An error with a custom message already has them.
pub(super) fn name_file_system(error: io::Error) -> io::Error {
    if error.get_ref().is_some() || !is_unsupported(&error) {
        return error;
    }
    let text = format!(
        "{error}; the file system must be able to lock files and to sync directories, which some \
         network file systems cannot, so choose a directory on a local disk"
    );
    io::Error::new(error.kind(), text)
}

/// Whether `error` means that the operation is not supported, as happens on some network and FUSE file
/// systems.
pub(super) fn is_unsupported(error: &io::Error) -> bool {
    #[cfg(unix)]
    if rustix::io::Errno::from_io_error(error) == Some(rustix::io::Errno::NOLCK) {
        return true;
    }
    matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::Unsupported)
}

#[cfg(unix)]
pub(super) fn lacks_descriptors(error: &io::Error) -> bool {
    use rustix::io::Errno;
    matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE))
}

#[cfg(not(unix))]
pub(super) fn lacks_descriptors(_: &io::Error) -> bool {
    false
}

#[test]
fn only_the_remedy_of_the_library_is_removed() {
    let text = |source| {
        let error = StorageError::io("open", "db".as_ref())(source);
        with_causes(&error.at_start().without_remedy())
    };
    let full = ErrorKind::StorageFull;
    assert_eq!(text(full.into()), format!("cannot open db: {full}"));
    let own = io::Error::new(full, "the map is full; raise its size");
    assert_eq!(text(own), "cannot open db: the map is full; raise its size");
}
