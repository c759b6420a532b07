//! Creates files that only their owner can read. SQLite itself would let all users read a new database. It gives a
//! journal and a write-ahead log the mode of their database.

use std::path::Path;
use std::{fs, io};

use raft_rsm::storage::fs::{FileSystem, StdFileSystem};

/// Creates an empty file, unless it exists. An existing file is not opened, because closing it would release
/// SQLite's locks. An error is ignored, because the caller opens the file next, and then reports the cause.
pub(crate) fn prepare(path: &Path) {
    if !path.exists() {
        let _ = StdFileSystem.create(path);
    }
}

/// Like [`fs::write`].
pub(crate) fn write(path: &Path, contents: impl AsRef<[u8]>) -> io::Result<()> {
    prepare(path);
    fs::write(path, contents)
}
