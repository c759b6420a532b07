//! The snapshots of one node, each in its own file. `Writer::make_durable` makes a snapshot durable.
//!
//! A snapshot is written to a temporary file and synced. Then the file gets its final name, the directory is
//! synced, and older snapshots are removed. So a snapshot file that has its final name is always complete. If
//! the older snapshots were removed any sooner, a crash could leave a compacted log without any snapshot.

mod image;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use raft_core::{EntryId, LogIndex, SnapshotMeta, Term};

pub(crate) use self::image::ImageWriter;
use self::image::{ImageReader, TRAILER_BYTES};
use super::background::{LogTraffic, remove_old_snapshot};
use super::data_dir::{DataDir, SNAPSHOTS, STATE, create_dirs};
use super::file_check::{readable, unchanged};
use super::fs::{FileSystem, empty_if_missing};
use super::reuse::{Kind, UsedFiles};
use super::{Env, SnapshotReader, SnapshotWriter, StorageError};
use crate::codec::image::STUB_BYTES;
use crate::sync::lock;
use crate::with_causes;

const SUFFIX: &str = ".snapshot";
const TEMPORARY_SUFFIX: &str = ".tmp";

pub(super) struct Snapshots {
    env: Env,
    dir: PathBuf,
    /// Keeps the data directory locked until the last snapshot writer is dropped. So if a writer
    /// outlives its node, the node cannot start again while the writer may still change files.
    _data_dir: Arc<DataDir>,
    /// The newest complete snapshot. The mutex is held while the snapshot is replaced or opened, so that
    /// its file is not removed just before a reader opens it.
    newest: Mutex<Option<SnapshotMeta>>,
    /// The number in the name of the next temporary file.
    temporaries: AtomicU64,
    used: Arc<UsedFiles>,
}

impl Snapshots {
    /// Finds the newest complete snapshot, and removes older ones and unfinished files.
    pub(super) fn open(
        env: &Env,
        data_dir: Arc<DataDir>,
        used: Arc<UsedFiles>,
    ) -> Result<Snapshots, StorageError> {
        let fs = &env.fs;
        let dir = data_dir.path.join(SNAPSHOTS);
        if fs.list(&dir).is_err_and(|error| error.kind() == io::ErrorKind::NotFound) {
            // The data directory may be a copy, and many copy tools omit empty folders. So a missing folder
            // is not an error.
            create_dirs(fs.as_ref(), &dir)?;
        }
        let newest = Mutex::new(None);
        let temporaries = AtomicU64::new(0);
        let snapshots =
            Snapshots { env: env.clone(), dir, _data_dir: data_dir, newest, temporaries, used };
        let names = snapshots.list()?;
        for name in names.iter().filter(|name| is_temporary(name)) {
            let path = snapshots.dir.join(name);
            snapshots.env.fs.remove(&path).map_err(StorageError::io("remove", &path))?;
        }
        // This sync makes the name of the newest snapshot durable, in case a crash interrupted its creation.
        // The sync also makes the removal of the temporary files durable. That matters because new temporary
        // files reuse the same names, and an old file must not reappear under such a name after a power loss.
        let dir = &snapshots.dir;
        snapshots.env.fs.sync_dir(dir).map_err(StorageError::io("sync", dir))?;
        let newest = names.iter().filter_map(|name| id(name)).max_by_key(|id| id.index);
        if let Some(newest) = newest {
            let meta = snapshots.read(newest)?.meta().clone();
            *lock(&snapshots.newest) = Some(meta);
            snapshots.remove_before(newest)?;
        }
        Ok(snapshots)
    }

    pub(super) fn newest(&self) -> Option<SnapshotMeta> {
        lock(&self.newest).clone()
    }

    /// See [`super::Storage::create_snapshot`].
    pub(super) fn create(
        self: &Arc<Self>,
        meta: SnapshotMeta,
        is_received: bool,
    ) -> Result<Box<dyn SnapshotWriter>, StorageError> {
        let writer = |file| ImageWriter::new(file, is_received, &self.env.log_traffic);
        let (image, temporary) = match self.used.take(Kind::Snapshot) {
            Some((file, used)) => (writer(file).over_old_bytes(used.bytes), used.path),
            None => {
                let path = self.next_temporary();
                let file = self.env.fs.create(&path).map_err(StorageError::io("create", &path))?;
                (writer(file), path)
            }
        };
        let unfinished = Unfinished { snapshots: self.clone(), temporary, renamed: false };
        Ok(Box::new(Writer { image, meta, unfinished }))
    }

    fn next_temporary(&self) -> PathBuf {
        let number = self.temporaries.fetch_add(1, Ordering::Relaxed);
        self.dir.join(format!("{number}{TEMPORARY_SUFFIX}"))
    }

    /// See [`super::Storage::open_snapshot`].
    pub(super) fn open_newest(&self) -> Result<Option<Box<dyn SnapshotReader>>, StorageError> {
        let newest = lock(&self.newest);
        let Some(meta) = newest.as_ref() else { return Ok(None) };
        Ok(Some(Box::new(self.read(meta.last)?)))
    }

    /// See [`super::Storage::check`].
    pub(super) fn check(&self) -> Result<(), StorageError> {
        unchanged(&self.dir, self.env.fs.list(&self.dir).map(|_| true))?;
        let newest = lock(&self.newest);
        let Some(meta) = newest.as_ref() else { return Ok(()) };
        readable(&self.path(meta.last), self.read(meta.last).map(|_| true))
    }

    fn read(&self, last: EntryId) -> Result<ImageReader, StorageError> {
        read(self.env.fs.as_ref(), self.path(last), last)
    }

    /// Removes all snapshots whose last index is at most `newest.index`, except `newest` itself.
    fn remove_before(&self, newest: EntryId) -> Result<(), StorageError> {
        for name in self.list()? {
            if id(&name).is_some_and(|id| id != newest && id.index <= newest.index) {
                let path = self.dir.join(name);
                if self.keep_for_reuse(&path, newest)? {
                    continue;
                }
                remove_old_snapshot(&self.env, &path).map_err(StorageError::io("remove", &path))?;
            }
        }
        Ok(())
    }

    fn keep_for_reuse(&self, old: &Path, newest: EntryId) -> Result<bool, StorageError> {
        let bytes = |path: &Path| self.env.fs.len_bytes(path).unwrap_or(0);
        // The trailer goes, so that a program that is still copying the file cannot end up with a valid snapshot.
        let kept = bytes(old).saturating_sub(TRAILER_BYTES as u64);
        // A much shorter snapshot, such as a stub, would have to free most of the file in one step.
        if kept == 0 || kept / 2 > bytes(&self.path(newest)) {
            return Ok(false);
        }
        self.used.keep(Kind::Snapshot, (old, self.next_temporary()), kept, |_| Ok(Vec::new()))
    }

    fn list(&self) -> Result<Vec<String>, StorageError> {
        self.env.fs.list(&self.dir).map_err(StorageError::io("list", &self.dir))
    }

    fn path(&self, last: EntryId) -> PathBuf {
        self.dir.join(name(last))
    }
}

/// Whether this is the name of an unfinished snapshot.
pub(crate) fn is_temporary(name: &str) -> bool {
    name.ends_with(TEMPORARY_SUFFIX)
}

/// Opens the file of the snapshot that ends with `last`.
pub(crate) fn read(
    fs: &dyn FileSystem,
    path: PathBuf,
    last: EntryId,
) -> Result<ImageReader, StorageError> {
    let file = fs.open(&path).map_err(StorageError::io("open", &path))?;
    ImageReader::open(file, path, last)
}

/// Returns whether the snapshot up to `last` in the data directory `dir` is a stub.
pub(super) fn is_stub(fs: &dyn FileSystem, dir: &Path, last: EntryId) -> bool {
    let image = read(fs, dir.join(SNAPSHOTS).join(name(last)), last);
    image.is_ok_and(|image| image.len_bytes() == STUB_BYTES)
}

/// Implements `Seek` for an image reader: updates `position` within an image of length `image_bytes`.
pub(super) fn seek(position: &mut u64, image_bytes: u64, to: io::SeekFrom) -> io::Result<u64> {
    let new = match to {
        io::SeekFrom::Start(offset) => Some(offset),
        io::SeekFrom::Current(offset) => position.checked_add_signed(offset),
        io::SeekFrom::End(offset) => image_bytes.checked_add_signed(offset),
    };
    *position = new.ok_or_else(|| {
        io::Error::new(io::ErrorKind::InvalidInput, "a position before the start of the image")
    })?;
    Ok(*position)
}

/// The newest intact snapshot of a data directory, and the damaged ones that are newer.
#[derive(Default)]
pub(crate) struct Verified {
    pub(crate) intact: Option<SnapshotMeta>,
    /// The damaged snapshot files, each with the error that describes its damage.
    pub(crate) damaged: Vec<(PathBuf, StorageError)>,
}

/// Verifies the snapshots in `dir`, newest first, and stops at the first intact one.
///
/// If the node has a database, `database` is the index of the last entry in that database. If the database
/// has reached a snapshot's last entry, the node does not need that snapshot's image, so the image is not
/// verified unless it is a stub. If the database has not reached that entry, a stub counts as damaged,
/// because it holds no state of its own.
pub(crate) fn verify(
    fs: &dyn FileSystem,
    dir: &Path,
    database: Option<LogIndex>,
) -> Result<Verified, StorageError> {
    let mut verified = Verified::default();
    // The folder may be missing: a backup that was kept in an object store loses its empty directories.
    let names = empty_if_missing(fs.list(dir)).map_err(StorageError::io("list", dir))?;
    for last in names.iter().rev().filter_map(|name| id(name)) {
        let path = dir.join(name(last));
        let database_is_behind = database.is_some_and(|saved| saved < last.index);
        let database_covers_it = database.is_some_and(|saved| saved >= last.index);
        let check = |image: ImageReader| {
            let is_stub = image.len_bytes() == STUB_BYTES;
            if is_stub && database_is_behind {
                Err(lost_database(&dir.with_file_name(STATE)))
            } else if !is_stub && database_covers_it {
                Ok(image.meta().clone())
            } else {
                image.verify()
            }
        };
        match read(fs, path.clone(), last).and_then(check) {
            Err(damage @ StorageError::Damaged { .. }) => verified.damaged.push((path, damage)),
            read => return Ok(Verified { intact: Some(read?), ..verified }),
        }
    }
    Ok(verified)
}

/// The error for a database in `folder` that lacks the last entry of the newest stub.
pub(crate) fn lost_database(folder: &Path) -> StorageError {
    let problem =
        "the database is lost or damaged, or comes from an old copy, or must still be moved here";
    StorageError::damaged(folder, 0, problem)
}

/// Writes a snapshot into the unfinished backup `dir`, and returns its path. No node starts on such a directory,
/// so the file needs no temporary name. The caller syncs the folder.
pub(super) fn write_to_backup(
    fs: &dyn FileSystem,
    dir: &Path,
    meta: &SnapshotMeta,
    mut image: impl io::Read,
    log: &LogTraffic,
) -> Result<PathBuf, StorageError> {
    let path = dir.join(SNAPSHOTS).join(name(meta.last));
    let file = fs.create(&path).map_err(StorageError::io("create", &path))?;
    let mut writer = ImageWriter::new(file, false, log);
    io::copy(&mut image, &mut writer).map_err(StorageError::io("write", &path))?;
    writer.finish(&path, meta)?;
    Ok(path)
}

/// Returns the file name of the snapshot that ends with entry `last`.
pub(crate) fn name(last: EntryId) -> String {
    format!("{:020}-{:020}{SUFFIX}", last.index.0, last.term.0)
}

/// Parses a snapshot's file name, and returns the id of the snapshot's last entry. Returns `None` if the file
/// is not a snapshot.
pub(crate) fn id(of: &str) -> Option<EntryId> {
    let (index, term) = of.strip_suffix(SUFFIX)?.split_once('-')?;
    let id = EntryId::new(Term(term.parse().ok()?), LogIndex(index.parse().ok()?));
    (name(id) == of).then_some(id)
}

struct Writer {
    image: ImageWriter,
    meta: SnapshotMeta,
    unfinished: Unfinished,
}

impl io::Write for Writer {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.image.write(data)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl SnapshotWriter for Writer {
    fn finish(self: Box<Self>) -> Result<(), StorageError> {
        self.make_durable().map_err(StorageError::in_running_node)
    }
}

impl Writer {
    fn make_durable(self) -> Result<(), StorageError> {
        let Writer { image, meta, mut unfinished } = self;
        image.finish(&unfinished.temporary, &meta)?;
        let snapshots = unfinished.snapshots.clone();
        let mut newest = lock(&snapshots.newest);
        if newest.as_ref().is_some_and(|old| old.last.index > meta.last.index) {
            return Ok(());
        }
        let from = &unfinished.temporary;
        let to = snapshots.path(meta.last);
        snapshots.env.fs.rename(from, &to).map_err(StorageError::io("rename", from))?;
        unfinished.renamed = true;
        let dir = &snapshots.dir;
        snapshots.env.fs.sync_dir(dir).map_err(StorageError::io("sync", dir))?;
        let last = meta.last;
        *newest = Some(meta);
        snapshots.remove_before(last)
    }
}

/// Removes the temporary file if the writer is dropped before the file gets its final name.
struct Unfinished {
    snapshots: Arc<Snapshots>,
    temporary: PathBuf,
    renamed: bool,
}

impl Drop for Unfinished {
    fn drop(&mut self) {
        if !self.renamed
            && let Err(error) = self.snapshots.env.fs.remove(&self.temporary)
        {
            // The next start of the node tries again to remove the file.
            let path = self.temporary.display();
            tracing::warn!(%path, error = %with_causes(&error), "cannot remove an unfinished snapshot");
        }
    }
}
