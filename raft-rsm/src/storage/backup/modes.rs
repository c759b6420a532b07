//! Keeps a backup as private as its source.
//!
//! If all users can read the source, all users can read the backup. Otherwise only the backup's owner can.
//! Group permissions are not copied, because the backup may belong to a different Unix group than the source,
//! and that group's members could then read the data.
//!
//! On Windows, a backup inherits the access rules of its parent folder instead.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use super::super::data_dir::{LOG, SNAPSHOTS, STATE};
use super::super::fs::{File, FileSystem, Lock, StdFileSystem};

/// Wraps [`StdFileSystem`], and restricts the Unix modes of new files and directories.
#[derive(Debug)]
#[cfg_attr(not(unix), expect(dead_code, reason = "only Unix has modes"))]
pub(super) struct PrivateFileSystem {
    /// The most permissive mode that a new directory may get. Files get the same mode without the execute
    /// bits.
    mode: u32,
    /// The directory of the backup.
    to: PathBuf,
}

impl PrivateFileSystem {
    /// Returns a file system that keeps the backup in `to` as private as the data directory `source`. The
    /// path `to` must be absolute, and free of symbolic links.
    pub(super) fn like(source: &Path, to: &Path) -> io::Result<PrivateFileSystem> {
        let source = source.canonicalize()?;
        // The source is public only if all users can enter its ancestor directories. Common ancestors of the
        // source and the backup are skipped, because their modes protect both equally.
        let mut above = source.ancestors().skip(1).take_while(|above| !to.starts_with(above));
        let is_public = above.all(|above| allows(above, 0o011))
            && allows(&source, 0o055)
            && [LOG, SNAPSHOTS, STATE].iter().all(|folder| is_public(&source.join(folder)));
        Ok(PrivateFileSystem { mode: if is_public { 0o755 } else { 0o700 }, to: to.to_owned() })
    }

    /// Returns a file system that lets only the owner read the backup in `to`. The path must be absolute, and
    /// free of symbolic links.
    pub(super) fn for_owner(to: &Path) -> PrivateFileSystem {
        PrivateFileSystem { mode: 0o700, to: to.to_owned() }
    }

    /// Creates the file with its final mode, so that there is no moment at which an unauthorized user could
    /// open it.
    fn create_file(&self, path: &Path) -> io::Result<()> {
        let mut options = fs::OpenOptions::new();
        #[cfg(unix)]
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, self.mode & 0o666);
        options.write(true).create_new(true).open(path).map(drop)
    }
}

/// Whether all users can read the directory with all its contents.
fn is_public(dir: &Path) -> bool {
    let mut files = fs::read_dir(dir).into_iter().flatten().flatten();
    let is_readable = |file: fs::DirEntry| match file.file_type().is_ok_and(|it| it.is_dir()) {
        true => is_public(&file.path()),
        false => allows(&file.path(), 0o044),
    };
    allows(dir, 0o055) && files.all(is_readable)
}

/// Whether the mode of a file has all of `bits`. Also true if the file does not exist.
fn allows(path: &Path, bits: u32) -> bool {
    match fs::metadata(path) {
        Ok(metadata) => mode(&metadata) & bits == bits,
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    }
}

#[cfg(unix)]
fn mode(metadata: &fs::Metadata) -> u32 {
    std::os::unix::fs::MetadataExt::mode(metadata)
}

#[cfg(not(unix))]
fn mode(_: &fs::Metadata) -> u32 {
    0o777
}

impl FileSystem for PrivateFileSystem {
    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.create_file(path)?;
        StdFileSystem.open(path)
    }

    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        let mut builder = fs::DirBuilder::new();
        #[cfg(unix)]
        std::os::unix::fs::DirBuilderExt::mode(&mut builder, self.mode);
        builder.recursive(false).create(dir)
    }

    /// Takes the lock, and also restricts the mode of the backup's directory, in case the directory already
    /// existed. The mode is set here because the lock file is the first file that a backup creates. By now
    /// the caller has checked that the directory is unused, so this never changes the mode of a directory
    /// with unrelated data.
    fn lock(&self, path: &Path) -> io::Result<Option<Box<dyn Lock>>> {
        #[cfg(unix)]
        if let Ok(found) = fs::metadata(&self.to) {
            let mode = mode(&found) & (self.mode | 0o7000);
            // This fails if the directory belongs to another user. In that case, the modes of the individual
            // files still protect the data.
            let _ =
                fs::set_permissions(&self.to, std::os::unix::fs::PermissionsExt::from_mode(mode));
        }
        // An error is ignored, because the file may exist already. `lock` below reports any other problem.
        let _ = self.create_file(path);
        StdFileSystem.lock(path)
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        StdFileSystem.open(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        StdFileSystem.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        StdFileSystem.remove(path)
    }

    fn remove_all(&self, dir: &Path) -> io::Result<()> {
        StdFileSystem.remove_all(dir)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        StdFileSystem.list(dir)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        StdFileSystem.sync_dir(dir)
    }
}
