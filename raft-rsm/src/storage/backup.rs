//! Copies a data directory without taking its lock, so the node can keep running. The copy goes from a
//! [`Source`] to a [`Target`], which may be on different machines.
//!
//! Two rules keep a backup from doing harm:
//!
//! - No node may start from it. A backup lacks the votes that its node has cast since the backup was taken,
//!   so a node that started from it could vote twice in one term. The copy's `identity` file therefore has
//!   the flag `Owner::is_unfinished`, which makes a node refuse to start.
//! - An interrupted copy must not look like a backup, or a restore would silently lose entries. The directory
//!   is therefore marked as incomplete (`incomplete.rs`) until the copy has been read back and verified.
//!
//! The submodules:
//!
//! - `file_list.rs`: the list of files, which shows whether a backup is still complete and intact.
//! - `label.rs`: records which of a host's groups a backup was taken from.
//! - `restore.rs`: the directory into which a backup is restored.
//! - `until.rs`: the part of a backup up to a chosen entry.

pub(super) mod file_list;
mod label;
pub(super) mod restore;
mod until;

use std::io;
use std::mem::DropGuard;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use bytes::Buf;
use raft_core::{LogIndex, Restored, SnapshotMeta};

use self::file_list::Listed;
use super::baseline::SHAPES;
use super::data_dir::{
    self, DataDir, GROUP_LABEL, IDENTITY, LOCK, LOG, SNAPSHOTS, STATE, SYNC_MARKER,
};
use super::fs::{File, FileSystem, Lock, ReadOnly, StdFileSystem};
use super::inspection::{ATTEMPTS_MAX, NO_DATA, changes_too_fast};
use super::service_name::{self, SERVICE};
use super::{Inspection, StateFolder, StorageError, incomplete, snapshots};
use crate::Quoted;
use crate::codec::protocol::{Chunk, Manifest};
use crate::codec::refusal::IN_DATABASE;
use crate::error::Cause;
use crate::identity::GroupLabel;

/// A function that opens the files of a backup. It blocks.
pub(crate) type OpenSource = Arc<dyn Fn() -> Result<Source, StorageError> + Send + Sync>;

impl Inspection {
    /// Copies the data directory `dir` to `to`, which must be empty or absent, and returns an `Inspection` of
    /// the copy. The node may be running. The copy is durable, and has all entries that were durable on the
    /// node when this call began. To see whether the copy is current, compare [`Inspection::last`] with the
    /// leader's commit index from before the call.
    ///
    /// The copy lists its files with their lengths and checksums. On Unix, only its owner can read it.
    ///
    /// The files of a [`crate::Database`] can be copied only while their node is stopped, and only
    /// [`Inspection::back_up_with`] detects damage in them. To back up a running node that has a database,
    /// make it take a [snapshot](crate::Raft::snapshot) first.
    ///
    /// A node cannot start from the copy, because the copy lacks the node's later votes and entries.
    /// To restore it, use [`super::Restore`]. This call checks only the bytes of the copy, and
    /// [`Inspection::try_restore`] checks whether your state machine can read them.
    ///
    /// # Errors
    /// Those of [`Inspection::of`]. The call also fails if `dir` is damaged, is under repair or has
    /// no state to restore, or if `to` lies inside a data directory or cannot be written. A second
    /// call replaces an unfinished copy.
    pub fn back_up(dir: &Path, to: &Path) -> Result<Inspection, StorageError> {
        refuse_nested(to)?;
        Inspection::back_up_between(Arc::new(ReadOnly), dir, Arc::new(StdFileSystem), to)
    }

    /// Like [`Inspection::back_up`], from `dir` in the file system `source` to `to` in the file system
    /// `target`. The caller is responsible for the copy's location and permissions.
    ///
    /// # Errors
    /// As for [`Inspection::back_up`].
    pub fn back_up_between(
        source: Arc<dyn FileSystem>,
        dir: &Path,
        target: Arc<dyn FileSystem>,
        to: &Path,
    ) -> Result<Inspection, StorageError> {
        Target::new(target, to)?.copy(&Source::open(&source, dir)?, None)
    }

    /// Returns the path and length of each segment, the snapshot and, if `has_stub`, each database file.
    fn files(&self, has_stub: bool) -> impl Iterator<Item = (&Path, u64)> {
        let database = self.database.iter().filter(move |_| has_stub);
        let own = self.segments.iter().chain(&self.snapshot).map(|file| (&*file.path, file.bytes));
        own.chain(database.map(|(path, bytes)| (&**path, *bytes)))
    }

    fn has_stub(&self, fs: &dyn FileSystem, dir: &Path) -> bool {
        self.snapshot.as_ref().is_some_and(|file| snapshots::is_stub(fs, dir, file.last))
    }

    /// Fails if a cluster could not be restored from a copy of the directory.
    fn restorable(mut self, fs: &dyn FileSystem, dir: &Path) -> Result<Inspection, StorageError> {
        let problem = if self.identity.is_witness() {
            crate::witness::HAS_NO_STATE
        } else if self.lost.is_some() {
            "its repair is not complete; use the directory of another node"
        } else if let Some(damage) = self.damage.take() {
            return Err(damage);
        } else if self.last().index == LogIndex::ZERO || self.configuration().is_none() {
            NO_DATA
        } else if self.database.is_empty() && self.has_stub(fs, dir) {
            return Err(in_database(dir));
        } else {
            return Ok(self);
        };
        Err(StorageError::refused(dir, problem))
    }
}

/// The open files of a data directory. An open file stays readable if the node removes it.
pub(crate) struct Source {
    pub(crate) manifest: Manifest,
    /// The open files, with their paths, in the order in which `manifest` lists them.
    files: Vec<(Arc<dyn File>, PathBuf)>,
    pub(crate) log: Option<Restored>,
    label: Option<GroupLabel>,
    dir: PathBuf,
    /// Keeps the node from starting while its database files are being copied.
    _lock: Option<Box<dyn Lock>>,
    /// Removes `dir` on drop, if `dir` is a temporary copy. This field is last, so that the files are closed
    /// before the removal.
    removal: Option<Removal>,
}

type Removal = DropGuard<(), Box<dyn FnOnce(()) + Send + Sync>>;

impl Source {
    /// Verifies the data directory `dir`, and opens its files.
    pub(crate) fn open(fs: &Arc<dyn FileSystem>, dir: &Path) -> Result<Source, StorageError> {
        let mut lock = None;
        for _ in 0..ATTEMPTS_MAX {
            let found = Inspection::within(fs, dir)?.restorable(&**fs, dir)?;
            let has_stub = found.has_stub(&**fs, dir);
            let is_backup = found.owner.is_unfinished;
            // If the snapshot is a stub, the state is in the files of a database. A running node changes
            // these files in place, so they can be copied only while this process holds the lock of the
            // directory. If `dir` is itself a backup, no lock is needed, because no node runs on a backup.
            let needs_lock = has_stub && !is_backup;
            if needs_lock && lock.is_none() {
                match fs.lock(&dir.join(LOCK)) {
                    Ok(None) => return Err(in_database(dir)),
                    // The node is stopped now, but may have been running during the inspection above. So the
                    // loop inspects the directory again, this time with the lock.
                    Ok(taken) => {
                        lock = taken;
                        continue;
                    }
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                    Err(error) => return Err(StorageError::io("lock", dir)(error)),
                }
            }
            if has_stub {
                StateFolder::new(Arc::clone(fs), dir).check_for_backup()?;
            }
            let opened =
                found.files(has_stub).map(|(path, _)| Ok((found.log.open(path)?, path.to_owned())));
            let files: Vec<_> = match opened.collect() {
                Err::<_, io::Error>(error) if error.kind() == io::ErrorKind::NotFound => continue,
                opened => opened.map_err(StorageError::io("open the files of", dir))?,
            };
            // A segment is shorter than it was if the node has packed it since the inspection.
            let mut lengths = files.iter().zip(&found.segments);
            let is_shorter = |file: &dyn File, was: u64| file.len_bytes().is_ok_and(|it| it < was);
            if lengths
                .any(|((file, path), was)| *path == was.path && is_shorter(&**file, was.bytes))
            {
                continue;
            }
            if !found.is_member() {
                let path = dir.display();
                let node = found.identity.node;
                tracing::warn!(%path, %node, "the node is not a member, so its data may be old");
            }
            let name = |path: &Path| name_within(dir, path);
            let manifest = Manifest {
                identity: data_dir::render(&found.owner),
                marker: found.marker.map(|marker| marker.encode(found.identity.incarnation).into()),
                files: found.files(has_stub).map(|(path, bytes)| (name(path), bytes)).collect(),
                shapes: found.shapes_file(),
                service: found.service,
            };
            return Ok(Source {
                manifest,
                files,
                log: found.state,
                label: found.group,
                dir: dir.to_owned(),
                _lock: lock,
                removal: None,
            });
        }
        Err(changes_too_fast(dir))
    }

    /// Arranges for the directory to be removed when this value is dropped. A failure to remove it is
    /// ignored.
    pub(super) fn remove_on_drop(&mut self, fs: Arc<dyn FileSystem>) {
        let dir = self.dir.clone();
        self.removal = Some(DropGuard::new((), Box::new(move |()| drop(fs.remove_all(&dir)))));
    }

    /// Reads a chunk for a remote client. The caller must limit the chunk's length.
    pub(crate) fn read(&self, chunk: Chunk) -> Result<Vec<u8>, StorageError> {
        if chunk.file == Chunk::SHAPES {
            let shapes = self.manifest.shapes.iter().flatten();
            let offset = usize::try_from(chunk.offset).unwrap_or(usize::MAX);
            return Ok(shapes.skip(offset).take(chunk.bytes).copied().collect());
        }
        let mut data = vec![0; chunk.bytes];
        self.fill(chunk.file, chunk.offset, &mut data)?;
        Ok(data)
    }

    fn fill(&self, file: usize, offset: u64, piece: &mut [u8]) -> Result<(), StorageError> {
        let end = offset.saturating_add(piece.len() as u64);
        match self.files.get(file).zip(self.manifest.files.get(file)) {
            Some(((file, path), (_, bytes))) if end <= *bytes => {
                file_list::read_exact(&**file, path, piece, offset)
            }
            Some(_) | None => Err(StorageError::refused(&self.dir, "the backup has no such chunk")),
        }
    }
}

/// The directory into which a backup is written.
pub(crate) struct Target {
    fs: Arc<dyn FileSystem>,
    pub(crate) dir: PathBuf,
    label: Option<GroupLabel>,
}

/// A function that fills a buffer with bytes of a source file. Its arguments are the position of the file in
/// the manifest, the offset in the file, and the buffer.
pub(crate) type Fill<'f> = dyn FnMut(usize, u64, &mut [u8]) -> Result<(), StorageError> + 'f;

/// A function that verifies the copy of a database. It may modify the copied files, because it has to open
/// the database. If a crash has kept the node from storing the stub for this database, it returns that stub.
pub(crate) type Verify<'f> =
    dyn FnMut(&StateFolder) -> Result<Option<SnapshotMeta>, StorageError> + 'f;

impl Target {
    /// Prepares a backup in the file system of the operating system.
    pub(crate) fn local(dir: &Path) -> Result<Target, StorageError> {
        refuse_nested(dir)?;
        Target::new(Arc::new(StdFileSystem), dir)
    }

    pub(crate) fn new(fs: Arc<dyn FileSystem>, dir: &Path) -> Result<Target, StorageError> {
        if fs.list(dir).is_ok_and(|names| holds_data(&names)) {
            let problem = "it holds the data of a node or a backup already; choose a new directory";
            return Err(StorageError::refused(dir, problem));
        }
        Ok(Target { fs, dir: dir.to_owned(), label: None })
    }

    pub(crate) fn with_label(self, label: Option<GroupLabel>) -> Target {
        Target { label, ..self }
    }

    /// Writes and verifies a backup of `source`.
    pub(crate) fn copy(
        mut self,
        source: &Source,
        verify: Option<&mut Verify<'_>>,
    ) -> Result<Inspection, StorageError> {
        self.label = self.label.or_else(|| source.label.clone());
        let fill = &mut |file, offset, piece: &mut [u8]| source.fill(file, offset, piece);
        let (copy, _lock) = self.write_marked(&source.manifest, fill, verify)?;
        incomplete::unmark(&*self.fs, &self.dir)?;
        Ok(copy)
    }

    /// Writes and verifies the backup. `fill` is called for all bytes of all files, in order.
    pub(crate) fn write(
        &self,
        manifest: &Manifest,
        fill: &mut Fill<'_>,
    ) -> Result<Inspection, StorageError> {
        let (copy, _lock) = self.write_marked(manifest, fill, None)?;
        incomplete::unmark(&*self.fs, &self.dir)?;
        Ok(copy)
    }

    /// Like [`Target::write`], but leaves the directory locked and marked as incomplete.
    fn write_marked(
        &self,
        manifest: &Manifest,
        fill: &mut Fill<'_>,
        verify: Option<&mut Verify<'_>>,
    ) -> Result<(Inspection, Box<dyn Lock>), StorageError> {
        let Target { fs, dir, label } = self;
        if let Some((name, _)) = manifest.files.iter().find(|(name, _)| !is_data_file(name)) {
            let problem = format!("a backup cannot have the file {}", Quoted(name));
            return Err(StorageError::refused(dir, problem));
        }
        let mut owner = data_dir::parse_identity(manifest.identity.clone().into(), dir)?;
        owner.is_unfinished = true;
        owner.has_file_list = true;
        let lock = incomplete::mark(&**fs, dir)?;
        incomplete::discard_earlier_copy(&**fs, dir)?;
        DataDir::write_files(&**fs, dir, &owner, |_| {
            let folder = StateFolder::new(Arc::clone(fs), dir);
            folder.clear()?;
            let has_database = manifest.files.iter().any(|(name, _)| name.starts_with(STATE));
            if has_database {
                folder.create()?;
            }
            let mut list = Vec::new();
            for (file, (name, bytes)) in manifest.files.iter().enumerate() {
                list.push(
                    self.write_file(name, *bytes, |piece, offset| fill(file, offset, piece))?,
                );
            }
            if let Some(verify) = verify.filter(|_| has_database) {
                if let Some(stub) = verify(&folder)? {
                    file_list::replace_stub(&**fs, dir, &stub, &mut list)?;
                }
                file_list::renew_database(&**fs, dir, &folder, &mut list)?;
            }
            if let Some(marker) = &manifest.marker {
                list.push(self.write_short_file(SYNC_MARKER, marker)?);
            }
            if let Some(label) = label {
                list.push(self.write_short_file(GROUP_LABEL, label.render().as_bytes())?);
            } else if let Some(name) = &manifest.service {
                list.push(self.write_short_file(SERVICE, service_name::render(name).as_bytes())?);
            }
            if let Some(shapes) = &manifest.shapes {
                list.push(self.write_short_file(SHAPES, shapes)?);
            }
            file_list::write(&**fs, dir, &list)
        })?;
        let copy = Inspection::read_files(fs, dir)?.restorable(&**fs, dir)?;
        Ok((copy, lock))
    }

    fn write_short_file(&self, name: &str, mut contents: &[u8]) -> Result<Listed, StorageError> {
        self.write_file(name, contents.len() as u64, |piece, _| {
            contents.copy_to_slice(piece);
            Ok(())
        })
    }

    fn write_file(
        &self,
        name: &str,
        bytes: u64,
        mut fill: impl FnMut(&mut [u8], u64) -> Result<(), StorageError>,
    ) -> Result<Listed, StorageError> {
        let path = self.dir.join(name);
        let write = |error| StorageError::io("write", &self.dir)(error);
        if let Some(subfolder) = path.parent().filter(|_| name.matches('/').count() > 1) {
            data_dir::create_dirs(&*self.fs, subfolder)?;
        }
        let copy = self.fs.create(&path).map_err(StorageError::io("create", &path))?;
        let listed = Listed::of_pieces(name, bytes, |piece, offset| {
            fill(piece, offset)?;
            copy.write_at(piece, offset).map_err(write)
        })?;
        copy.sync().map_err(write)?;
        self.fs.sync_dir(path.parent().unwrap_or(&self.dir)).map_err(write)?;
        Ok(listed)
    }
}

/// Returns `path` relative to `dir`, with `/` as the separator.
fn name_within(dir: &Path, path: &Path) -> String {
    let parts = path.strip_prefix(dir).unwrap_or(path).iter();
    parts.map(|part| part.to_string_lossy()).collect::<Vec<_>>().join("/")
}

/// Returns whether a directory with these file names holds a node's data or a complete backup.
fn holds_data(names: &[String]) -> bool {
    let is_owner = |name: &String| name == IDENTITY || name == super::own::OWNER;
    names.iter().any(is_owner) && !incomplete::is_marked(names)
}

/// Returns whether `name` can be a file of the log, a snapshot or the database. The name may come from
/// another machine, so this check rejects any path that would escape the backup directory.
fn is_data_file(name: &str) -> bool {
    let Some((folder @ (LOG | SNAPSHOTS | STATE), file)) = name.split_once('/') else {
        return false;
    };
    let is_plain = |part: &str| {
        part.starts_with(|c: char| c.is_ascii_digit() || (folder == STATE && c != '.'))
            && part.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
    };
    // Only a database has subfolders.
    if folder == STATE { file.split('/').all(is_plain) } else { is_plain(file) }
}

/// Fails if `to` lies inside a data directory.
pub(crate) fn refuse_nested(to: &Path) -> Result<(), StorageError> {
    let resolved = resolve(to).map_err(StorageError::io("find", to))?;
    let is_data_dir = |dir: &&Path| {
        let owners = [IDENTITY, super::own::OWNER];
        owners.iter().any(|name| data_dir::read_identity(&ReadOnly, &dir.join(name)).is_ok())
    };
    if let Some(outer) = resolved.ancestors().skip(1).find(is_data_dir) {
        let problem = format!(
            "it lies inside {}, which holds the data of a node or a backup, and would be lost \
             with it; choose a place outside",
            outer.display()
        );
        return Err(StorageError::refused(to, problem));
    }
    Ok(())
}

/// Makes `path` absolute, and resolves symbolic links. Its last components need not exist.
fn resolve(path: &Path) -> io::Result<PathBuf> {
    let mut resolved = PathBuf::new();
    for part in std::path::absolute(path)?.components() {
        if part == Component::ParentDir {
            resolved.pop();
        } else {
            resolved.push(part);
            resolved = resolved.canonicalize().unwrap_or(resolved);
        }
    }
    Ok(resolved)
}

#[test]
fn names_of_another_machine_stay_inside_the_backup() {
    assert!(is_data_file("log/01.log") && is_data_file("snapshots/07-02.snapshot"));
    assert!(is_data_file("state/state.db-wal") && is_data_file("state/tables/7/1.sst"));
    for name in [
        "identity",
        "state/..",
        "state/a/../../b",
        "state/a//b",
        "state/a/",
        "log/1/2",
        "log/",
        "log/..",
        "log/1/../../x",
        "/log/1.log",
        "../log/1",
        "log/1 2",
    ] {
        assert!(!is_data_file(name), "{name}");
    }
}

pub(super) fn in_database(dir: &Path) -> StorageError {
    StorageError::unsuitable(dir, Cause::InDatabase, IN_DATABASE)
}
