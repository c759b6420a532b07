//! Reads the files of a database directly, while SQLite has them open too.
//!
//! The process must close no descriptor of a database file while a connection uses that file. On Unix, a
//! process loses all its locks on a file when it closes any descriptor of it. An `sqlite3` shell would then
//! conclude that it is the only user, and delete the WAL at its exit. So this crate opens only one descriptor
//! of its own for each database file, and keeps that descriptor until the last connection is closed.

use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;

use crate::damage::Damage;

/// Opens the file of a database. The result must outlive the caller's connections to it.
#[cfg(unix)]
pub(crate) fn open_shared(path: &Path) -> io::Result<Arc<File>> {
    use std::collections::BTreeMap;
    use std::os::unix::fs::MetadataExt;
    use std::sync::{Mutex, Weak};

    // All callers that open the same file share one descriptor. There can be several callers, because a
    // snapshot's read transaction can outlive its node, and that node can start again in the same process.
    static OPEN: Mutex<BTreeMap<(u64, u64), Weak<File>>> = Mutex::new(BTreeMap::new());
    let metadata = std::fs::metadata(path)?;
    let inode = (metadata.dev(), metadata.ino());
    let mut open = crate::lock(&OPEN);
    open.retain(|_, file| file.strong_count() > 0);
    if let Some(file) = open.get(&inode).and_then(Weak::upgrade) {
        return Ok(file);
    }
    let file = Arc::new(File::open(path)?);
    open.insert(inode, Arc::downgrade(&file));
    Ok(file)
}

#[cfg(not(unix))]
pub(crate) fn open_shared(path: &Path) -> io::Result<Arc<File>> {
    File::open(path).map(Arc::new)
}

/// Sets the length of a buffer that the caller then overwrites. Without optimisation, `Vec::resize` would
/// take longer than the read, because it writes one byte at a time.
pub(crate) fn prepare_buffer(buffer: &mut Vec<u8>, bytes: usize) {
    if bytes > buffer.len() {
        *buffer = vec![0; bytes];
    } else {
        buffer.truncate(bytes);
    }
}

/// Fills `buffer` from `offset` on. Bytes beyond the end of the file are read as zeroes, as in SQLite.
pub(crate) fn read_at(file: &File, mut offset: u64, mut buffer: &mut [u8]) -> io::Result<()> {
    while !buffer.is_empty() {
        #[cfg(unix)]
        let read = std::os::unix::fs::FileExt::read_at(file, buffer, offset);
        #[cfg(windows)]
        let read = std::os::windows::fs::FileExt::seek_read(file, buffer, offset);
        match read {
            Ok(0) => break,
            Ok(bytes) => {
                buffer = &mut buffer[bytes..];
                offset += bytes as u64;
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) if Damage::is_lost_data(&error) => {
                return Err(Damage::Unreadable(error).into());
            }
            Err(error) => return Err(error),
        }
    }
    buffer.fill(0);
    Ok(())
}
