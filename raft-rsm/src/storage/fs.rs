//! The interface between storage and the file system. Storage accesses the disk only through
//! [`FileSystem`] and [`File`], and makes data durable by [`File::sync`] and
//! [`FileSystem::sync_dir`].
//!
//! The interface is small, so that a simulator can implement it. The simulator can then lose, tear
//! or corrupt written data on purpose.

mod early_sync;
pub(super) mod modes;
pub(crate) mod unlinked;

use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};
use std::{fmt, fs, io};

use self::early_sync::EarlySync;
use self::unlinked::Unlinked;
use super::StorageError;
use super::advice::{is_unsupported, lacks_descriptors, name_file_system};
use crate::sync::lock;

/// The time limit for getting a free file descriptor. A longer shortage is probably a descriptor leak, which
/// only a process restart can fix.
const DESCRIPTOR_WAIT: Duration = Duration::from_mins(1);
/// The pause between two attempts to get a file descriptor.
const OPEN_AGAIN: Duration = Duration::from_millis(10);

/// A file system that may lose data in a crash. After a crash, the disk may hold all, a part or
/// nothing of the data that was not synced.
///
/// All methods block, and may return any error of the operating system.
pub trait FileSystem: fmt::Debug + Send + Sync + 'static {
    /// Creates an empty file, and opens it for reading and writing. The file is durable only after
    /// [`FileSystem::sync_dir`] has been called on its directory.
    ///
    /// # Errors
    /// [`io::ErrorKind::AlreadyExists`], and any other error of the operating system.
    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>>;

    /// Opens a file for reading and writing.
    ///
    /// # Errors
    /// [`io::ErrorKind::NotFound`], and any other error of the operating system.
    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>>;

    /// Like [`FileSystem::open`], but may succeed for a file that this process cannot write. Default: calls `open`.
    ///
    /// # Errors
    /// [`io::ErrorKind::NotFound`], and any other error of the operating system.
    fn open_to_read(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.open(path)
    }

    /// Renames a file within its directory. The file replaces any other file with the new name. After a
    /// crash, the new name may still refer to the replaced file, unless [`FileSystem::sync_dir`] has
    /// completed since the rename.
    ///
    /// # Errors
    /// Any error of the operating system. In that case, nothing has changed.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Removes a file. The removal is durable only after [`FileSystem::sync_dir`]. A file that is
    /// open stays readable until it is closed.
    ///
    /// # Errors
    /// [`io::ErrorKind::NotFound`], and any other error of the operating system.
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Like [`FileSystem::remove`], but may leave it to the caller to free the file's space.
    #[doc(hidden)]
    fn unlink_to_free(&self, path: &Path) -> io::Result<Option<Unlinked>> {
        self.remove(path).map(|()| None)
    }

    /// Like [`FileSystem::rename`], for an old segment or snapshot that the caller wants to overwrite. Returns
    /// `false`, and changes nothing, unless the file surely has no other name and is not open. Default: returns
    /// `false`, so that a node reuses no files.
    ///
    /// # Errors
    /// Any error of the operating system.
    fn rename_to_reuse(&self, from: &Path, to: &Path) -> io::Result<bool> {
        let _ = (from, to);
        Ok(false)
    }

    /// Returns the names of all files and directories in a directory, sorted.
    ///
    /// # Errors
    /// [`io::ErrorKind::NotFound`], [`io::ErrorKind::NotADirectory`], and any other error of the
    /// operating system.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;

    /// Creates a directory in an existing one. The new directory is durable only after
    /// [`FileSystem::sync_dir`] has been called on its parent.
    ///
    /// # Errors
    /// [`io::ErrorKind::AlreadyExists`], and any other error of the operating system.
    fn create_dir(&self, dir: &Path) -> io::Result<()>;

    /// Makes a directory's listing durable: every creation, rename and removal of a file or subdirectory in
    /// it.
    ///
    /// # Errors
    /// After an error, it is unknown which of these changes are durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;

    /// Locks the file at `path`, and creates the file if it does not exist. Returns `None` if this
    /// process or another one already holds the lock. The lock is released when the [`Lock`] is
    /// dropped, or when the process ends for any reason.
    fn lock(&self, path: &Path) -> io::Result<Option<Box<dyn Lock>>>;

    /// Removes a directory with all its contents. Only hosts, and databases with subfolders, need this
    /// method.
    #[doc(hidden)]
    fn remove_all(&self, _dir: &Path) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Takes all rights on a file or directory from its Unix group and from other users, and returns whether
    /// they had any. A symbolic link, its target and the contents of a directory stay unchanged. A starting node
    /// calls this for its own files. Default: changes nothing, and returns `false`.
    ///
    /// # Errors
    /// [`io::ErrorKind::NotFound`], and any other error of the operating system, for example if the file belongs
    /// to another user.
    fn make_private(&self, path: &Path) -> io::Result<bool> {
        let _ = path;
        Ok(false)
    }

    /// Returns the free space for files in a directory, in bytes, or `None` if it is not known.
    fn available_bytes(&self, dir: &Path) -> Option<u64> {
        let _ = dir;
        None
    }

    /// Returns when a file was created, or `None` if that is not known. A node uses it to notice that its files are
    /// a copy, so the time must survive a restart and a remount. Default: `None`.
    fn birth_time(&self, path: &Path) -> Option<SystemTime> {
        let _ = path;
        None
    }

    /// Returns the length of a file. An implementation for a real disk must not open the file, because
    /// closing a file releases the POSIX locks that a database in this process holds on that file.
    ///
    /// # Errors
    /// As for [`FileSystem::open`].
    fn len_bytes(&self, path: &Path) -> io::Result<u64> {
        self.open(path)?.len_bytes()
    }
}

/// An open file. Any number of threads may use it at the same time. All methods may return any error
/// of the operating system.
pub trait File: fmt::Debug + Send + Sync + 'static {
    /// Reads up to `data.len()` bytes from `offset` on, and returns the number of bytes that were
    /// read. Returns 0 only at the end of the file.
    fn read_at(&self, data: &mut [u8], offset: u64) -> io::Result<usize>;

    /// Writes all of `data` at `offset`. If `offset` is after the end of the file, zeroes fill the
    /// gap.
    ///
    /// # Errors
    /// Any error of the operating system. Any part of `data` may have been written.
    fn write_at(&self, data: &[u8], offset: u64) -> io::Result<()>;

    /// Like [`File::write_at`], for data in several parts.
    #[doc(hidden)]
    fn write_parts_at(&self, parts: &[&[u8]], offset: u64) -> io::Result<()> {
        self.write_at(&parts.concat(), offset)
    }

    /// Makes the contents and the length of the file durable.
    ///
    /// # Errors
    /// After an error, it is unknown which data is durable. Even a later sync that succeeds does not prove
    /// that the data written before the error is durable.
    fn sync(&self) -> io::Result<()>;

    /// Hints that these bytes can go to the disk now, so that the next sync is short. This call does not
    /// wait, and guarantees nothing: only that sync reports an error.
    #[doc(hidden)]
    fn start_write_back(&self, bytes: Range<u64>) {
        let _ = bytes;
    }

    /// Truncates the file, or extends it with zeroes.
    fn set_len(&self, bytes: u64) -> io::Result<()>;

    /// The length of the file, in bytes.
    fn len_bytes(&self) -> io::Result<u64>;

    /// Returns whether `path` still refers to this open file, and not to another one such as a copy. The
    /// default implementation always returns `true`, so a node can then detect a replaced file only by its
    /// contents.
    ///
    /// # Errors
    /// [`io::ErrorKind::NotFound`], and any other error of the operating system.
    fn is_at(&self, path: &Path) -> io::Result<bool> {
        let _ = path;
        Ok(true)
    }
}

/// A lock that is held until this value is dropped.
pub trait Lock: fmt::Debug + Send + Sync + 'static {}

/// Reads until `data` is full or the file ends. Returns the number of bytes that were read.
pub(crate) fn read_up_to(file: &dyn File, data: &mut [u8], offset: u64) -> io::Result<usize> {
    let mut done = 0;
    while done < data.len() {
        match file.read_at(&mut data[done..], offset + done as u64)? {
            0 => break,
            read => done += read,
        }
    }
    Ok(done)
}

/// Reads a file that this process may be unable to write. Returns at most its first `bytes_max` bytes.
pub(crate) fn read_file(fs: &dyn FileSystem, path: &Path, bytes_max: u64) -> io::Result<Vec<u8>> {
    let file = fs.open_to_read(path)?;
    let len = usize::try_from(file.len_bytes()?.min(bytes_max)).map_err(io::Error::other)?;
    let mut bytes = vec![0; len];
    read_up_to(&*file, &mut bytes, 0)?;
    Ok(bytes)
}

/// Creates a file in the place of anything with that name. Unlike [`create_empty`], this also works if the old
/// file belongs to another user.
pub(crate) fn create_anew(fs: &dyn FileSystem, path: &Path) -> io::Result<Arc<dyn File>> {
    match fs.create(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            fs.remove(path).or_else(|error| fs.remove_all(path).map_err(|_| error))?;
            fs.create(path)
        }
        created => created,
    }
}

/// Durably creates or replaces a short file. A power failure could tear an overwrite, so the bytes go into a new file.
pub(super) fn write_atomically(
    fs: &dyn FileSystem,
    dir: &Path,
    name: &str,
    bytes: &[u8],
) -> Result<(), StorageError> {
    let path = dir.join(name);
    let temporary = path.with_extension("tmp");
    let written = create_anew(fs, &temporary).and_then(|file| {
        file.write_at(bytes, 0)?;
        file.sync()
    });
    let renamed = written.and_then(|()| fs.rename(&temporary, &path));
    renamed.map_err(StorageError::io("write", &path))?;
    fs.sync_dir(dir).map_err(StorageError::io("sync", dir))
}

/// Creates a file, or empties the file that a failed attempt has left.
pub(crate) fn create_empty(fs: &dyn FileSystem, path: &Path) -> io::Result<Arc<dyn File>> {
    match fs.create(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            fs.open(path).and_then(|file| file.set_len(0).map(|()| file))
        }
        created => created,
    }
}

pub(crate) fn open_or_create(fs: &dyn FileSystem, path: &Path) -> io::Result<Arc<dyn File>> {
    match fs.open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => fs.create(path),
        opened => opened,
    }
}

/// Treats a missing file or directory like an empty one.
pub(crate) fn empty_if_missing<T: Default>(result: io::Result<T>) -> io::Result<T> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(T::default()),
        result => result,
    }
}

/// Retries `open` while the process or the system has too many open files. This is safe, because a call that
/// fails with this error has changed nothing.
fn wait_for_descriptor<T>(path: &Path, open: impl Fn() -> io::Result<T>) -> io::Result<T> {
    let mut since = None;
    loop {
        let error = match open() {
            Err(error) if lacks_descriptors(&error) => error,
            opened => return opened,
        };
        let since = since.get_or_insert_with(|| {
            tracing::warn!(path = %path.display(), %error, "waits for a free file descriptor; raise the limit on open files");
            Instant::now()
        });
        if since.elapsed() > DESCRIPTOR_WAIT {
            return Err(error);
        }
        std::thread::sleep(OPEN_AGAIN);
    }
}

fn create_for_writing(path: &Path, options: &mut fs::OpenOptions) -> io::Result<fs::File> {
    options.read(true).write(true);
    wait_for_descriptor(path, || modes::create_file(path, options))
}

/// The file system of the operating system. If the process has too many open files, an operation
/// waits up to a minute for a free descriptor.
///
/// On Unix, new files have the mode 600 and new directories the mode 700, whatever the umask.
#[derive(Copy, Clone, Debug, Default)]
pub struct StdFileSystem;

impl FileSystem for StdFileSystem {
    fn len_bytes(&self, path: &Path) -> io::Result<u64> {
        Ok(fs::metadata(path)?.len())
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        let file = create_for_writing(path, fs::OpenOptions::new().create_new(true))?;
        Ok(StdFile::shared(file))
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        let file =
            wait_for_descriptor(path, || fs::File::options().read(true).write(true).open(path))?;
        Ok(StdFile::shared(unlinked::protect(file, path)?))
    }

    fn open_to_read(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        wait_for_descriptor(path, || ReadOnly.open(path))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn unlink_to_free(&self, path: &Path) -> io::Result<Option<Unlinked>> {
        unlinked::unlink(path, self.available_bytes(path).unwrap_or(0))
    }

    fn rename_to_reuse(&self, from: &Path, to: &Path) -> io::Result<bool> {
        unlinked::rename_to_reuse(from, to)
    }

    fn remove_all(&self, dir: &Path) -> io::Result<()> {
        fs::remove_dir_all(dir)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in wait_for_descriptor(dir, || fs::read_dir(dir))? {
            // A lossy conversion is harmless, because all files that the storage creates have valid UTF-8
            // names.
            names.push(entry?.file_name().to_string_lossy().into_owned());
        }
        names.sort_unstable();
        Ok(names)
    }

    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        modes::create_dir(dir)
    }

    fn make_private(&self, path: &Path) -> io::Result<bool> {
        modes::make_private(path)
    }

    fn birth_time(&self, path: &Path) -> Option<SystemTime> {
        fs::metadata(path).ok()?.created().ok()
    }

    #[cfg(not(windows))]
    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        wait_for_descriptor(dir, || fs::File::open(dir))?.sync_all().map_err(name_file_system)
    }

    #[cfg(windows)]
    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        use std::os::windows::fs::OpenOptionsExt;
        const FILE_FLAG_BACKUP_SEMANTICS: u32 = 0x0200_0000;
        const ERROR_INVALID_FUNCTION: i32 = 1;
        const ERROR_NOT_SUPPORTED: i32 = 50;
        // Windows opens a directory only with this flag, and syncs it only with write access.
        let mut options = fs::OpenOptions::new();
        let dir = options.write(true).custom_flags(FILE_FLAG_BACKUP_SEMANTICS).open(dir)?;
        dir.sync_all().or_else(|error| match error.raw_os_error() {
            // Some network shares cannot sync a directory, and that error is ignored. Otherwise a node
            // could not open the data and the backups on such a share.
            Some(ERROR_INVALID_FUNCTION | ERROR_NOT_SUPPORTED) => Ok(()),
            _ => Err(error),
        })
    }

    #[cfg(unix)]
    fn available_bytes(&self, dir: &Path) -> Option<u64> {
        // Some virtual file systems report a total size of zero. Their free space counts as unknown.
        let disk = rustix::fs::statvfs(dir).ok().filter(|disk| disk.f_blocks > 0)?;
        Some(disk.f_bavail.saturating_mul(disk.f_frsize))
    }

    #[cfg(windows)]
    fn available_bytes(&self, dir: &Path) -> Option<u64> {
        let disk = fs4::statvfs(dir).ok().filter(|disk| disk.total_space() > 0)?;
        Some(disk.available_space())
    }

    fn lock(&self, path: &Path) -> io::Result<Option<Box<dyn Lock>>> {
        try_lock(create_for_writing(path, fs::OpenOptions::new().create(true).truncate(false))?)
    }
}

fn try_lock(file: fs::File) -> io::Result<Option<Box<dyn Lock>>> {
    match file.try_lock() {
        Ok(()) => Ok(Some(Box::new(StdLock { file }))),
        Err(fs::TryLockError::WouldBlock) => Ok(None),
        Err(fs::TryLockError::Error(error)) => Err(name_file_system(error)),
    }
}

/// A read-only view of the operating system's file system. Every attempt to change it fails.
#[derive(Debug)]
pub(crate) struct ReadOnly;

impl FileSystem for ReadOnly {
    fn len_bytes(&self, path: &Path) -> io::Result<u64> {
        StdFileSystem.len_bytes(path)
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        Ok(StdFile::shared(unlinked::protect(fs::File::open(path)?, path)?))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        StdFileSystem.list(dir)
    }

    fn create(&self, _: &Path) -> io::Result<Arc<dyn File>> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn rename(&self, _: &Path, _: &Path) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn remove(&self, _: &Path) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn create_dir(&self, _: &Path) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn sync_dir(&self, _: &Path) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    /// Unlike other implementations, this one fails if the lock file does not exist. The lock keeps a node out,
    /// but is shared with other readers, because NFS gives an exclusive lock only for a file that is open for
    /// writing.
    fn lock(&self, path: &Path) -> io::Result<Option<Box<dyn Lock>>> {
        let file = fs::File::open(path)?;
        match file.try_lock_shared() {
            Ok(()) => {}
            Err(fs::TryLockError::WouldBlock) => return Ok(None),
            // No node starts on a mount without locks, but one may run on the file server.
            Err(fs::TryLockError::Error(error)) if is_unsupported(&error) => {
                tracing::warn!(path = %path.display(), %error, "the file system has no locks, so make sure that no other machine uses this directory");
            }
            Err(fs::TryLockError::Error(error)) => return Err(error),
        }
        Ok(Some(Box::new(StdLock { file })))
    }
}

#[derive(Debug)]
struct StdFile {
    file: Arc<fs::File>,
    early_sync: Mutex<EarlySync>,
}

impl StdFile {
    fn shared(file: fs::File) -> Arc<StdFile> {
        Arc::new(StdFile { file: Arc::new(file), early_sync: Mutex::default() })
    }
}

impl File for StdFile {
    fn read_at(&self, data: &mut [u8], offset: u64) -> io::Result<usize> {
        loop {
            #[cfg(unix)]
            let read = std::os::unix::fs::FileExt::read_at(&*self.file, data, offset);
            #[cfg(windows)]
            let read = std::os::windows::fs::FileExt::seek_read(&*self.file, data, offset);
            match read {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                result => return result,
            }
        }
    }

    fn write_at(&self, mut data: &[u8], mut offset: u64) -> io::Result<()> {
        while !data.is_empty() {
            #[cfg(unix)]
            let written = std::os::unix::fs::FileExt::write_at(&*self.file, data, offset);
            #[cfg(windows)]
            let written = std::os::windows::fs::FileExt::seek_write(&*self.file, data, offset);
            match written {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => {
                    data = &data[written..];
                    offset += written as u64;
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    #[cfg(target_os = "linux")]
    fn write_parts_at(&self, parts: &[&[u8]], mut offset: u64) -> io::Result<()> {
        let parts = parts.iter().filter(|part| !part.is_empty());
        let mut slices: Vec<_> = parts.map(|part| io::IoSlice::new(part)).collect();
        let mut rest = &mut slices[..];
        while !rest.is_empty() {
            match rustix::io::retry_on_intr(|| rustix::io::pwritev(&*self.file, rest, offset))? {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                written => {
                    io::IoSlice::advance_slices(&mut rest, written);
                    offset += written as u64;
                }
            }
        }
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        lock(&self.early_sync).finish()?;
        self.file.sync_data()
    }

    fn start_write_back(&self, _: Range<u64>) {
        // On other systems, a sync may block the writes to its file.
        if cfg!(target_os = "linux") {
            let file = Arc::clone(&self.file);
            lock(&self.early_sync).start(move || file.sync_data());
        }
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.file.set_len(bytes)
    }

    fn len_bytes(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn is_at(&self, path: &Path) -> io::Result<bool> {
        is_at(&self.file, path)
    }
}

#[cfg(unix)]
fn is_at(file: &fs::File, path: &Path) -> io::Result<bool> {
    use std::os::unix::fs::MetadataExt;
    // While a file is open, no other file can get its inode number.
    let named = fs::metadata(path)?;
    let own = file.metadata()?;
    Ok((named.dev(), named.ino()) == (own.dev(), own.ino()))
}

#[cfg(not(unix))]
fn is_at(_: &fs::File, path: &Path) -> io::Result<bool> {
    Ok(fs::metadata(path)?.is_file())
}

/// The operating system releases the lock when the file is closed.
#[derive(Debug)]
struct StdLock {
    file: fs::File,
}

impl Lock for StdLock {}

impl Drop for StdLock {
    /// Closing the file is not enough. If another thread is starting a process, that process shares the lock until
    /// it executes its program.
    fn drop(&mut self) {
        // After an error, the lock ends with the last handle of the file.
        let _ = self.file.unlock();
    }
}

/// Linux takes at most 1,024 parts in one call.
#[test]
fn parts_are_written_in_order_however_many_they_are() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("file");
    let data: Vec<u8> = (0..=250).cycle().take(10_000).collect();
    let parts: Vec<&[u8]> = data.chunks(3).flat_map(|part| [part, &[]]).collect();
    StdFileSystem.create(&path).unwrap().write_parts_at(&parts, 2).unwrap();
    assert_eq!(fs::read(path).unwrap(), [&[0, 0], &data[..]].concat());
}

#[cfg(unix)]
#[test]
fn lock_ends_although_a_copy_of_its_handle_is_open() {
    let dir = tempfile::tempdir().unwrap();
    let open = || fs::File::open(dir.path()).unwrap();
    let file = open();
    let _in_child = file.try_clone().unwrap();
    drop(try_lock(file).unwrap().unwrap());
    assert!(try_lock(open()).unwrap().is_some());
}

#[test]
fn readers_share_a_lock_that_excludes_a_node() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("lock");
    let node = StdFileSystem.lock(&path).unwrap().unwrap();
    assert!(ReadOnly.lock(&path).unwrap().is_none());
    drop(node);
    let _readers = [(); 2].map(|()| ReadOnly.lock(&path).unwrap().unwrap());
    assert!(StdFileSystem.lock(&path).unwrap().is_none());
}
