//! The data directory of a node, with its identity and its lock. The identity contains an incarnation: a
//! random number that distinguishes this data directory from any other that the same node has had.
//!
//! ```text
//! identity     names the cluster, the node and the incarnation; written last, and changed only by
//!              a recovery or a repair
//! identity.tmp there while the identity is being written
//! .incarnation before an automatic start has created the other files: see `empty_dir.rs`
//! .init        the same: see `consent.rs`
//! birth-time   shows whether the files are a copy: see `birth_time.rs`
//! .database    empty; the node has had a database in `state`
//! service      the name of the service: see `service_name.rs`
//! lock         held by the process that uses it
//! log/         the write-ahead log
//! synced       names the last synced record of the log
//! reserve      space that the node frees if the disk is full
//! snapshots/
//! state/       the files of a `Database`: see `state_folder.rs`
//! files        in a backup: the lengths and checksums of its files
//! shapes       in a backup: the shapes of the commands: see `baseline.rs`
//! group        in the backup of a group: its id and its machine
//! copy-incomplete  while a backup or a restore writes the directory: see `incomplete.rs`
//! damaged/     during a repair: the log files as they were before it
//! ```

use std::fmt::Write as _;
use std::io;
use std::path::{Path, PathBuf};

use raft_core::{EntryId, LogIndex, NodeId, Term};

use super::advice::{FIRST_START, JOIN_AGAIN, is_unsupported, name_file_system};
use super::append::{self, AppendError};
use super::baseline::SHAPES;
use super::fs::{FileSystem, Lock, StdFileSystem, empty_if_missing, read_up_to};
use super::old_files::{OF_FILE_STORAGE, protect_node};
use super::service_name::SERVICE;
use super::{Env, FileStorageOptions, StorageError, incomplete, own};
use crate::error::Cause;
use crate::identity::{ClusterId, Identity, Incarnation};

pub(crate) const LOG: &str = "log";
pub(crate) const SNAPSHOTS: &str = "snapshots";
pub(crate) const STATE: &str = "state";
pub(crate) const SYNC_MARKER: &str = "synced";
pub(super) const FILE_LIST: &str = "files";
pub(super) const GROUP_LABEL: &str = "group";
pub(super) const DAMAGED: &str = "damaged";

/// The file that holds the identity. A directory with this file is the data directory of a node.
pub(crate) const IDENTITY: &str = "identity";
/// The folder that holds a host's shared log. A single node refuses a directory that contains this folder.
pub(crate) const SHARED: &str = "shared";
const OF_OWN_STORAGE: &str = "the node keeps its log in a storage of its own; start it with \
                              `ServeOptions::own_storage`, and back it up over the network, which needs no \
                              majority; then inspect or restore that backup";
const NO_IDENTITY: &str =
    "this is not a data directory, there is no file 'identity' in it; check the path";
pub(super) const IDENTITY_TEMPORARY: &str = "identity.tmp";
pub(crate) const LOCK: &str = "lock";
const FORMER: &str = "before";
const UNFINISHED: &str = "recovery unfinished";
const HAS_FILE_LIST: &str = "backup with a list of files";
const LOST: &str = "lost";
const REPAIR_TERM: &str = "repair in term";
/// The format version of a directory that never went through a disaster recovery (see
/// `disaster_recovery.rs`). A directory always gets the lowest version that can describe it.
const FORMAT_VERSION_PLAIN: u32 = 1;
/// The format version of a directory that went through at least one disaster recovery.
const FORMAT_VERSION_RECOVERED: u32 = 2;
/// The format version of a directory whose log has lost entries and is under repair (`repair.rs`).
const FORMAT_VERSION_REPAIR: u32 = 3;
/// The newest format version. It is used for a backup with a file list, and for a directory whose node id was
/// changed by a recovery.
const FORMAT_VERSION: u32 = 4;
/// The maximum number of former identities (`Owner::former`). The limit keeps the `identity` file within
/// `IDENTITY_BYTES_MAX`, because each disaster recovery adds a line with one former identity to that file.
pub(super) const FORMER_MAX: usize = 32;
/// The maximum length of the file `identity`, in bytes.
const IDENTITY_BYTES_MAX: usize = 4096;

/// Files that operating systems and file managers create by themselves, for example in the root of a
/// new volume. Hidden files are treated in the same way.
const CLUTTER: [&str; 9] = [
    "lost+found",
    "aquota.user",
    "aquota.group",
    "quota.user",
    "quota.group",
    "System Volume Information",
    "$RECYCLE.BIN",
    "Thumbs.db",
    "desktop.ini",
];

/// A data directory that this process has locked.
#[derive(Debug)]
pub(crate) struct DataDir {
    pub(crate) path: PathBuf,
    pub(crate) owner: Owner,
    /// Whether the directory was marked as an incomplete copy (`incomplete.rs`) when it was opened.
    is_incomplete: bool,
    _lock: Box<dyn Lock>,
}

/// The node to which a data directory belongs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Owner {
    pub(crate) identity: Identity,
    /// The identities that the directory had before its recoveries. Segments that were created before a
    /// recovery still have one of these identities in their headers.
    pub(crate) former: Vec<Identity>,
    /// Whether a node is forbidden to start from the directory. This is set in a backup, and also while a
    /// recovery has started but is not complete.
    pub(crate) is_unfinished: bool,
    /// Whether the directory is a backup that must have the file [`FILE_LIST`].
    pub(crate) has_file_list: bool,
    /// The last entry that the log had before it was damaged. `None` unless a repair is in progress.
    pub(crate) lost: Option<EntryId>,
    /// The term in which the node starts after a repair. The field is reset to `None` once the damaged data
    /// is removed and the log has stored this term in its hard state.
    pub(crate) repair_term: Option<Term>,
}

impl Owner {
    pub(crate) fn of(identity: Identity) -> Owner {
        Owner {
            identity,
            former: Vec::new(),
            is_unfinished: false,
            has_file_list: false,
            lost: None,
            repair_term: None,
        }
    }

    /// Whether `identity` is the present or a former identity of the directory.
    pub(super) fn was(&self, identity: &Identity) -> bool {
        self.identity == *identity || self.former.contains(identity)
    }
}

impl DataDir {
    /// Creates a data directory. `fill` creates the first files, after the directories for the log and the
    /// snapshots exist. A crash may leave the directory unfinished. Such a directory cannot be opened, but
    /// another call of this function creates its files again.
    pub(crate) fn create(
        fs: &dyn FileSystem,
        path: &Path,
        owner: Owner,
        fill: impl FnOnce(&Path) -> Result<(), StorageError>,
    ) -> Result<DataDir, StorageError> {
        let lock = lock_new(fs, path, refuse_foreign)?;
        // An interrupted first start may have left files that this one keeps.
        protect_node(fs, path, &OF_FILE_STORAGE)?;
        DataDir::write_files(fs, path, &owner, fill)?;
        Ok(DataDir { path: path.to_owned(), owner, is_incomplete: false, _lock: lock })
    }

    /// Does the work of [`DataDir::create`] in a directory that the caller has checked and locked.
    pub(super) fn write_files(
        fs: &dyn FileSystem,
        path: &Path,
        owner: &Owner,
        fill: impl FnOnce(&Path) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        // `identity.tmp` is written first. It marks the creation as unfinished, so that a later attempt may
        // delete the files. A missing `identity` cannot serve as this mark: a complete directory that has
        // lost only `identity` would then have its log deleted. Such a directory has no
        // `identity.tmp`, so `refuse_foreign` refuses it, and its log survives.
        write_temporary(fs, path, owner)?;
        fs.sync_dir(path).map_err(StorageError::io("sync", path))?;
        for name in [LOG, SNAPSHOTS] {
            clear_dir(fs, &path.join(name)).map_err(AppendError::into_cause)?;
        }
        // Removes any sync marker that an earlier attempt has left. That marker could point to a record that
        // the new log does not have, and the new log would then count as damaged.
        let marker = path.join(SYNC_MARKER);
        empty_if_missing(fs.remove(&marker)).map_err(StorageError::io("remove", &marker))?;
        fs.sync_dir(path).map_err(StorageError::io("sync", path))?;
        fill(path)?;
        rename_temporary(fs, path)
    }

    /// Opens the data directory `env.options.dir`. If the options specify no cluster, a directory of any
    /// cluster is accepted.
    pub(crate) fn open(env: &Env) -> Result<DataDir, StorageError> {
        let path = &env.options.dir;
        let dir = DataDir::open_any(&*env.fs, path)?;
        if dir.is_incomplete {
            return Err(incomplete::refusal(path));
        }
        check_belongs(dir.owner.identity, &env.options)?;
        if dir.owner.is_unfinished {
            let problem = "it is a backup, or its recovery was interrupted; restore the backup as \
                a new cluster, or run the recovery once more";
            return Err(StorageError::refused(path, problem));
        }
        protect_node(&*env.fs, path, &OF_FILE_STORAGE)?;
        Ok(dir)
    }

    /// Opens the data directory of any node, even if its recovery was interrupted.
    pub(super) fn open_any(fs: &dyn FileSystem, path: &Path) -> Result<DataDir, StorageError> {
        DataDir::open_or_advise(fs, path, JOIN_AGAIN)
    }

    /// Like [`DataDir::open_any`]. If the file `identity` is damaged, the error ends with `advice`.
    pub(crate) fn open_or_advise(
        fs: &dyn FileSystem,
        path: &Path,
        advice: &str,
    ) -> Result<DataDir, StorageError> {
        let names = empty_if_missing(fs.list(path)).map_err(StorageError::io("open", path))?;
        if !names.iter().any(|name| name == IDENTITY) {
            return Err(without_identity(path, &names));
        }
        let lock = take_lock(fs, path)?;
        let owner =
            read_identity(fs, &path.join(IDENTITY)).map_err(|error| error.with_advice(advice))?;
        // The process that wrote `identity` may have been killed before it synced the directory, so the
        // file's name may not be durable yet.
        fs.sync_dir(path).map_err(unusable("sync", path))?;
        let is_incomplete = incomplete::is_marked(&names);
        Ok(DataDir { path: path.to_owned(), owner, is_incomplete, _lock: lock })
    }

    /// Gives the directory a new identity. Until [`DataDir::finish_recovery`], only another
    /// recovery can open the directory.
    pub(super) fn begin_recovery(
        &mut self,
        fs: &dyn FileSystem,
        identity: Identity,
    ) -> Result<(), StorageError> {
        let mut former = self.owner.former.clone();
        former.push(self.owner.identity);
        if former.len() > FORMER_MAX {
            let problem = format!("it was recovered {FORMER_MAX} times, which is the maximum");
            return Err(StorageError::refused(&self.path, problem));
        }
        self.change_owner(fs, |owner| {
            *owner = Owner { former, is_unfinished: true, ..Owner::of(identity) }
        })
    }

    /// Ends a recovery, so that a node can start from the directory again. Before this call, the
    /// log must hold the configuration of the new cluster.
    pub(super) fn finish_recovery(&mut self, fs: &dyn FileSystem) -> Result<(), StorageError> {
        self.change_owner(fs, |owner| owner.is_unfinished = false)?;
        // If a backup is being restored, the directory is still marked as incomplete. The recovery is the
        // last step of restoring a backup, so it removes the mark.
        incomplete::unmark(fs, &self.path)
    }

    /// Ends a repair once the log has all its entries again: deletes the copies in `damaged/`, and removes
    /// `lost` from the `identity` file. This runs as the last step of `Wal::attempt`, so it returns an
    /// [`AppendError`], which says whether the attempt may be retried.
    pub(super) fn finish_repair(&self, fs: &dyn FileSystem) -> Result<(), AppendError> {
        clear_dir(fs, &self.path.join(DAMAGED))?;
        let repaired = Owner { lost: None, ..self.owner.clone() };
        try_write_owner(fs, &self.path, IDENTITY_TEMPORARY, &repaired)?;
        try_rename_durably(fs, &self.path, IDENTITY_TEMPORARY, IDENTITY)
    }

    /// Atomically changes the `Owner` that is stored in the `identity` file. A crash leaves either the old
    /// value or the new one.
    pub(super) fn change_owner(
        &mut self,
        fs: &dyn FileSystem,
        change: impl FnOnce(&mut Owner),
    ) -> Result<(), StorageError> {
        let mut owner = self.owner.clone();
        change(&mut owner);
        write_temporary(fs, &self.path, &owner)?;
        rename_temporary(fs, &self.path)?;
        self.owner = owner;
        Ok(())
    }
}

/// Fails if `identity` does not match the node and the cluster in `options`.
pub(crate) fn check_belongs(
    identity: Identity,
    options: &FileStorageOptions,
) -> Result<(), StorageError> {
    let FileStorageOptions { dir: ref path, cluster, node, .. } = *options;
    if let Some(cluster) = cluster
        && identity.cluster != cluster
    {
        let problem = format!(
            "it belongs to cluster {}, not to {cluster}; check the path, the members' addresses \
                 and the given cluster id; if this directory is the right one, for example after \
                 a restore or a recovery, give its id if you give one, and stop the other nodes and empty their \
                 directories; otherwise empty this one",
            identity.cluster
        );
        return Err(StorageError::refused(path, problem));
    }
    if identity.node != node {
        let problem = format!(
            "it belongs to node {}, not to node {node}; check the path and the id",
            identity.node
        );
        return Err(StorageError::refused(path, problem));
    }
    Ok(())
}

/// Returns whether these file names belong to a data directory whose creation was complete.
pub(crate) fn has_node_files(names: &[String]) -> bool {
    let has = |wanted| names.iter().any(|name| name == wanted);
    let has_log = has(SYNC_MARKER) || (has(LOG) && has(LOCK));
    let is_being_created = has(IDENTITY_TEMPORARY);
    has(IDENTITY) || (has_log && !is_being_created)
}

/// Explains why a directory with the files `names` is not a node's data directory.
pub(super) fn no_identity(names: &[String]) -> &'static str {
    of_other_kind(names).unwrap_or(NO_IDENTITY)
}

const HAS_SHARED_LOG: &str = "it has the folder 'shared' of a host of many groups, and is no data directory of a \
    single node; check the path, or back up a group of the host with `raftctl group backup`";

/// Returns an error message if the files `names` belong to a host, or to a node with a user-defined storage.
fn of_other_kind(names: &[String]) -> Option<&'static str> {
    names.iter().find_map(|name| match name.as_str() {
        SHARED => Some(HAS_SHARED_LOG),
        own::OWNER => Some(OF_OWN_STORAGE),
        _ => None,
    })
}

/// The error for a new node whose directory has data.
pub(super) fn has_data(path: &Path) -> StorageError {
    let problem = "it is a data directory already; restart the node with this data, or choose an empty directory";
    StorageError::unsuitable(path, Cause::HasData, problem)
}

/// The error for a directory that holds the files `names`, but no identity.
fn without_identity(path: &Path, names: &[String]) -> StorageError {
    if incomplete::is_marked(names) {
        return incomplete::refusal(path);
    }
    let has = |wanted| names.iter().any(|name| name == wanted);
    if has(IDENTITY_TEMPORARY) {
        let problem = "its creation was interrupted; create it once more, as for the first start";
        StorageError::unsuitable(path, Cause::NoData, problem)
    } else if names.iter().all(|name| is_clutter(name)) {
        StorageError::unsuitable(
            path,
            Cause::NoData,
            format!("there is no data of a node here; {FIRST_START}"),
        )
    } else if has_node_files(names) {
        let problem = format!(
            "the file 'identity' of this data directory is missing; put it back, or {JOIN_AGAIN}"
        );
        StorageError::unsuitable(path, Cause::LostData, problem)
    } else {
        StorageError::refused(path, no_identity(names))
    }
}

/// Returns whether `name` is *clutter*: a file that is ignored when deciding whether a directory is empty.
pub(crate) fn is_clutter(name: &str) -> bool {
    name == LOCK
        || name.starts_with('.')
        || CLUTTER.iter().any(|clutter| clutter.eq_ignore_ascii_case(name))
}

/// Returns whether the directory at `path` is absent or empty, so that a data directory can be created there.
/// Hidden files are ignored, and so are other files that operating systems and file managers create by
/// themselves, such as `lost+found`.
#[must_use]
pub fn is_unused(path: &Path) -> bool {
    is_unused_on(&StdFileSystem, path)
}

pub(crate) fn is_unused_on(fs: &dyn FileSystem, path: &Path) -> bool {
    let names = empty_if_missing(fs.list(path));
    names.is_ok_and(|names| names.iter().all(|name| is_clutter(name)))
}

/// Lists a directory, but omits `own::FOLDER`, the folder for a user-defined storage, if that folder is
/// empty. The folder may be a mount point, which an operator cannot remove. If the folder were listed, a
/// restore would refuse the directory as not empty.
pub(super) fn names_in(fs: &dyn FileSystem, path: &Path) -> Result<Vec<String>, StorageError> {
    let mut names = fs.list(path).map_err(StorageError::io("list", path))?;
    let is_empty = |name: &str| {
        fs.list(&path.join(name)).is_ok_and(|names| names.iter().all(|name| is_clutter(name)))
    };
    names.retain(|name| !(name == own::FOLDER && is_empty(name)));
    Ok(names)
}

/// Fails if the directory holds anything other than [`CLUTTER`] and the leftovers of an interrupted
/// [`DataDir::create`].
pub(super) fn refuse_foreign(fs: &dyn FileSystem, path: &Path) -> Result<(), StorageError> {
    let names = names_in(fs, path)?;
    let has = |wanted| names.iter().any(|name| name == wanted);
    if incomplete::is_marked(&names) {
        return Err(incomplete::refusal(path));
    }
    if has(IDENTITY) {
        return Err(has_data(path));
    }
    refuse_unknown(path, &names, has(IDENTITY_TEMPORARY))
}

/// Fails if `names` has any file that is not clutter. With `is_unfinished`, the files that an interrupted
/// creation leaves are accepted too.
pub(super) fn refuse_unknown(
    path: &Path,
    names: &[String],
    is_unfinished: bool,
) -> Result<(), StorageError> {
    let ours = |name: &String| {
        is_clutter(name)
            || (is_unfinished
                && [
                    IDENTITY_TEMPORARY,
                    LOG,
                    SNAPSHOTS,
                    SYNC_MARKER,
                    FILE_LIST,
                    GROUP_LABEL,
                    SERVICE,
                    SHAPES,
                ]
                .contains(&name.as_str()))
    };
    if let Some(problem) = of_other_kind(names) {
        return Err(StorageError::refused(path, problem));
    }
    if let Some(foreign) = names.iter().find(|name| !ours(name)) {
        let problem = format!(
            "it holds {}; a data directory is created in an empty directory or a new one",
            crate::Quoted(foreign)
        );
        return Err(StorageError::refused(path, problem));
    }
    Ok(())
}

/// Creates the directory if it is absent, and locks it if `check` accepts its contents.
pub(super) fn lock_new(
    fs: &dyn FileSystem,
    path: &Path,
    check: fn(&dyn FileSystem, &Path) -> Result<(), StorageError>,
) -> Result<Box<dyn Lock>, StorageError> {
    create_dirs(fs, path)?;
    check(fs, path)?;
    fs.sync_dir(path).map_err(unusable("sync", path))?;
    let lock = take_lock(fs, path)?;
    // Check again, because another process may have changed the directory before the lock was taken.
    check(fs, path)?;
    Ok(lock)
}

pub(crate) fn take_lock(fs: &dyn FileSystem, path: &Path) -> Result<Box<dyn Lock>, StorageError> {
    let file = path.join(LOCK);
    let lock = fs.lock(&file).map_err(unusable("lock", &file))?;
    lock.ok_or_else(|| StorageError::InUse { path: path.to_owned() })
}

/// Like [`StorageError::io`], but adds a remedy if the error means that the location is unsuitable for a data
/// directory.
fn unusable(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> StorageError {
    move |error| {
        let remedy = if error.kind() == io::ErrorKind::ReadOnlyFilesystem {
            "mount it for writing, or choose another directory"
        } else if error.kind() == io::ErrorKind::PermissionDenied {
            "let this user write to the data directory and its files, or choose another directory"
        } else {
            return StorageError::io(action, path)(name_file_system(error));
        };
        StorageError::io(action, path)(io::Error::new(error.kind(), format!("{error}; {remedy}")))
    }
}

/// Creates a directory and its missing parents, and makes them durable.
pub(crate) fn create_dirs(fs: &dyn FileSystem, path: &Path) -> Result<(), StorageError> {
    try_create_dirs(fs, path).map_err(AppendError::into_cause)
}

/// Like [`create_dirs`], for a caller that repeats the call on a full disk.
pub(crate) fn try_create_dirs(fs: &dyn FileSystem, path: &Path) -> Result<(), AppendError> {
    let parent = match path.parent() {
        Some(parent) if parent.as_os_str().is_empty() => Path::new("."),
        Some(parent) => parent,
        None => return Ok(()),
    };
    if !append::dir_exists(fs, path)? {
        try_create_dirs(fs, parent)?;
        // It does not matter whether another process has created the directory in the meantime.
        append::create_dir(fs, path, unusable("create", path))?;
    }
    // The parent is synced even if the directory existed. The process that created the directory may have
    // been killed before it could sync the parent.
    sync_parent(fs, parent).map_err(AppendError::Failed)
}

/// Makes the data directory's name durable by syncing its parent. The sync is skipped if this user may not
/// read the parent, or if the file system cannot sync it. Skipping is safe: if a crash loses the name, the
/// whole directory is missing, and the node refuses to start.
fn sync_parent(fs: &dyn FileSystem, parent: &Path) -> Result<(), StorageError> {
    match fs.sync_dir(parent) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied || is_unsupported(&error) => {
            Ok(())
        }
        synced => synced.map_err(StorageError::io("sync", parent)),
    }
}

/// Creates a directory. If it exists already, removes all its files except clutter (`is_clutter`).
pub(super) fn clear_dir(fs: &dyn FileSystem, dir: &Path) -> Result<(), AppendError> {
    let is_new = append::create_dir(fs, dir, StorageError::io("create", dir))?;
    if is_new {
        return Ok(());
    }
    for name in fs.list(dir).map_err(StorageError::io("list", dir))? {
        if is_clutter(&name) {
            continue;
        }
        let path = dir.join(name);
        fs.remove(&path).map_err(StorageError::io("remove", &path))?;
    }
    fs.sync_dir(dir).map_err(StorageError::io("sync", dir))?;
    Ok(())
}

fn write_temporary(fs: &dyn FileSystem, dir: &Path, owner: &Owner) -> Result<(), StorageError> {
    write_owner(fs, dir, IDENTITY_TEMPORARY, owner)
}

/// Writes `owner` to the file `name`, which may already exist, and syncs the file. The directory is not
/// synced, so the file's name may not be durable yet.
pub(super) fn write_owner(
    fs: &dyn FileSystem,
    dir: &Path,
    name: &str,
    owner: &Owner,
) -> Result<(), StorageError> {
    try_write_owner(fs, dir, name, owner).map_err(AppendError::into_cause)
}

/// Like [`write_owner`], for a caller that repeats the call on a full disk.
fn try_write_owner(
    fs: &dyn FileSystem,
    dir: &Path,
    name: &str,
    owner: &Owner,
) -> Result<(), AppendError> {
    let path = dir.join(name);
    let names = fs.list(dir).map_err(StorageError::io("list", dir))?;
    let file = if names.iter().any(|other| other == name) {
        fs.open(&path).map_err(StorageError::io("open", &path))?
    } else {
        append::create(fs, &path)?
    };
    append::rewrite(&*file, render(owner).as_bytes(), &path)
}

fn rename_temporary(fs: &dyn FileSystem, dir: &Path) -> Result<(), StorageError> {
    rename_durably(fs, dir, IDENTITY_TEMPORARY, IDENTITY)
}

/// Renames a file in `dir`, and syncs the directory.
pub(super) fn rename_durably(
    fs: &dyn FileSystem,
    dir: &Path,
    from: &str,
    to: &str,
) -> Result<(), StorageError> {
    try_rename_durably(fs, dir, from, to).map_err(AppendError::into_cause)
}

/// Like [`rename_durably`], for a caller that repeats the call on a full disk.
fn try_rename_durably(
    fs: &dyn FileSystem,
    dir: &Path,
    from: &str,
    to: &str,
) -> Result<(), AppendError> {
    append::rename(fs, &dir.join(from), &dir.join(to))?;
    fs.sync_dir(dir).map_err(StorageError::io("sync", dir))?;
    Ok(())
}

/// Returns the contents of the `identity` file. The file is plain text, so that an operator can see which
/// node the directory belongs to.
pub(super) fn render(owner: &Owner) -> String {
    let Owner { identity, former, is_unfinished, has_file_list, lost, repair_term } = owner;
    let Identity { cluster, node, incarnation } = identity;
    let version = match lost {
        _ if *has_file_list || former.iter().any(|former| former.node != *node) => FORMAT_VERSION,
        Some(_) => FORMAT_VERSION_REPAIR,
        None if former.is_empty() => FORMAT_VERSION_PLAIN,
        None => FORMAT_VERSION_RECOVERED,
    };
    let mut text = format!(
        "data directory of a raft-rsm node\nformat {version}\ncluster {cluster}\n\
         node {node}\nincarnation {incarnation}\n"
    );
    // Writing into a string does not fail.
    for Identity { cluster, node: before, incarnation } in former {
        let other_id = if before == node { String::new() } else { format!(" {before}") };
        let _ = writeln!(text, "{FORMER} {cluster} {incarnation}{other_id}");
    }
    if *is_unfinished {
        let _ = writeln!(text, "{UNFINISHED}");
    }
    if *has_file_list {
        let _ = writeln!(text, "{HAS_FILE_LIST}");
    }
    if let Some(EntryId { term, index }) = lost {
        let _ = writeln!(text, "{LOST} {index} {term}");
    }
    if let Some(term) = repair_term {
        let _ = writeln!(text, "{REPAIR_TERM} {term}");
    }
    let checksum = crc32fast::hash(text.as_bytes());
    let _ = writeln!(text, "checksum {checksum:08x}");
    text
}

pub(crate) fn read_identity(fs: &dyn FileSystem, path: &Path) -> Result<Owner, StorageError> {
    let file = fs.open(path).map_err(StorageError::io("open", path))?;
    let mut bytes = vec![0; IDENTITY_BYTES_MAX];
    let read = read_up_to(file.as_ref(), &mut bytes, 0).map_err(StorageError::io("read", path))?;
    bytes.truncate(read);
    parse_identity(bytes, path)
}

/// Parses the output of [`render`]. `path` is used only in error messages.
pub(super) fn parse_identity(bytes: Vec<u8>, path: &Path) -> Result<Owner, StorageError> {
    let damaged = || StorageError::damaged(path, 0, "it does not hold a valid identity");
    let text = String::from_utf8(bytes).map_err(|_| damaged())?;
    let field = |name: &str| {
        text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')).ok_or_else(damaged)
    };
    let version: u32 = field("format")?.parse().map_err(|_| damaged())?;
    if version > FORMAT_VERSION {
        return Err(StorageError::other_format(path, version, FORMAT_VERSION));
    }
    let hexadecimal = |text: &str| u64::from_str_radix(text, 16).map_err(|_| damaged());
    let node = NodeId(field("node")?.parse().map_err(|_| damaged())?);
    let identity = |cluster: &str, incarnation: &str| {
        let cluster = ClusterId(hexadecimal(cluster)?);
        Ok(Identity { cluster, node, incarnation: Incarnation(hexadecimal(incarnation)?) })
    };
    let former = text.lines().filter_map(|line| line.strip_prefix(FORMER)?.strip_prefix(' '));
    let former = former.map(|line| match line.split(' ').collect::<Vec<_>>()[..] {
        [cluster, incarnation] => identity(cluster, incarnation),
        [cluster, incarnation, node] => {
            let node = NodeId(node.parse().map_err(|_| damaged())?);
            Ok(Identity { node, ..identity(cluster, incarnation)? })
        }
        _ => Err(damaged()),
    });
    let owner = Owner {
        identity: identity(field("cluster")?, field("incarnation")?)?,
        former: former.collect::<Result<_, StorageError>>()?,
        is_unfinished: text.lines().any(|line| line == UNFINISHED),
        has_file_list: text.lines().any(|line| line == HAS_FILE_LIST),
        lost: field(LOST).ok().and_then(|line| {
            let (index, term) = line.split_once(' ')?;
            Some(EntryId::new(Term(term.parse().ok()?), LogIndex(index.parse().ok()?)))
        }),
        repair_term: field(REPAIR_TERM).ok().and_then(|term| term.parse().ok()).map(Term),
    };
    if render(&owner) == text { Ok(owner) } else { Err(damaged()) }
}
