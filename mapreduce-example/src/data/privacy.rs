//! Keeps local intermediate files from other users.
//!
//! `object_store` creates files and folders with the modes of the umask. So the private folder is created before
//! each write, and protects the new file until that file gets its own mode. One creation at the beginning of a
//! job would not be enough, because a late attempt may write after the folder has been removed.
//!
//! All errors are ignored. The write itself reports an unusable folder, and some shared file systems have no modes.

use std::path::{Path, PathBuf};

use raft_rsm::storage::fs::{FileSystem, StdFileSystem};

/// How a file in a private folder is protected.
#[derive(Clone, Debug)]
pub(super) struct Privacy {
    /// The outermost private folder.
    pub(super) folder: PathBuf,
    /// Whether the file keeps the mode of the umask, so that only its folders protect it. A result is a hard
    /// link to such a file, and so has the same mode.
    pub(super) becomes_result: bool,
}

impl Privacy {
    pub(super) fn before_write(&self) {
        if StdFileSystem.create_dir(&self.folder).is_ok()
            && let Some(parent) = self.folder.parent()
        {
            let _ = StdFileSystem.sync_dir(parent);
        }
    }

    pub(super) fn after_write(&self, file: &Path) {
        let paths = file.ancestors().take_while(|path| path.starts_with(&self.folder));
        for path in paths.skip(usize::from(self.becomes_result)) {
            let _ = StdFileSystem.make_private(path);
        }
    }
}
