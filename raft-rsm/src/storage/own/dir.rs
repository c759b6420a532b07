//! The data directory of a node with a user-defined storage, and the steps that create that storage.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use raft_core::{Configuration, Entries, HardState, Incarnation, Term, Write, WriteId};

use super::super::birth_time::BIRTH_TIME;
use super::super::data_dir::{
    DAMAGED, IDENTITY, LOG, Owner, SNAPSHOTS, STATE, SYNC_MARKER, check_belongs, create_dirs,
    is_clutter, read_identity, refuse_unknown, rename_durably, take_lock, write_owner,
};
use super::super::export::is_export;
use super::super::file::first_write;
use super::super::fs::Lock;
use super::super::old_files::protect_node;
use super::super::service_name::SERVICE;
use super::super::state_folder::remove_from;
use super::super::{Env, Storage, StorageError, empty_dir, incomplete, reserve};
use super::{OwnStorage, StorageFactory};
use crate::Identity;
use crate::runtime::Job;

pub(crate) const OWNER: &str = "own-storage";
/// While this file exists without [`OWNER`], the storage is unfinished, and a starting node is allowed to
/// replace the storage's data.
const OWNER_TEMPORARY: &str = "own-storage.tmp";
/// The temporary file through which [`OWNER`] is updated. [`OWNER_TEMPORARY`] is not used for this purpose,
/// because that name marks the storage as unfinished.
const OWNER_CHANGED: &str = ".own-storage.new";
pub(in super::super) const FOLDER: &str = "storage";

const WITHOUT_DATA: &str = "the node has run here before, but its storage has no data; check the path \
                            and the mount of the storage; if its data is lost, empty this directory too";

const WITHOUT_OWNER: &str = "the storage has data of this node, but this directory has lost its file \
                             `own-storage`; check the path and the mount; to let the node join as a new \
                             one, empty this directory, and delete the data of the storage too";

const OWNER_IS_DAMAGED: &str = "to let the node join as a new one, empty this directory, and delete the \
                                data of the storage too";

const IN_USE: &str = "it holds the library's own files, but the storage has data too; if the files are \
                      the right ones, as after a restore, delete the data of the storage";

/// The contents of a data directory.
pub(crate) enum Found {
    Empty(OwnDir),
    Data(OwnStorage),
}

/// A locked data directory.
pub(crate) struct OwnDir {
    pub(super) env: Env,
    factory: Arc<dyn StorageFactory>,
    _lock: Box<dyn Lock>,
}

impl Found {
    /// Locks the data directory, and completes an interrupted import or repair. A missing directory is
    /// created only if `is_first_start` is set. If the directory holds the files of a `FileStorage`, the call
    /// fails if `is_first_start` is set, and otherwise imports these files.
    pub(crate) async fn open(
        env: &Env,
        factory: Arc<dyn StorageFactory>,
        is_first_start: bool,
    ) -> Result<Found, StorageError> {
        let path = &env.options.dir;
        let list = move |env: &Env| {
            if is_first_start {
                create_dirs(&*env.fs, &env.options.dir)?;
            }
            names(env)
        };
        if env.run(Job::OpenStorage, list).await?.iter().any(|name| name == IDENTITY) {
            if is_first_start {
                return Err(super::super::data_dir::has_data(path));
            }
            super::import::import(env, &*factory).await?;
        }
        let Locked { lock, names, owner } = env.run(Job::OpenStorage, lock_and_read).await?;
        let dir = OwnDir { env: env.clone(), factory, _lock: lock };
        if let Some(owner) = owner.clone() {
            check_belongs(owner.identity, &env.options)?;
            if let Some(term) = owner.repair_term {
                return dir.resume_repair(owner, term).await.map(Found::Data);
            }
        } else if names.iter().any(|name| name == OWNER_TEMPORARY) {
            return Ok(Found::Empty(dir));
        }
        let runtime = Arc::clone(&env.runtime);
        match (dir.factory.open(&folder(env), env.options.node, runtime).await?, owner) {
            (Some((identity, storage)), owner) => {
                // A storage without the file `own-storage` is refused, because only that file shows whether
                // the node has discarded its log after losing its database. Without the file, the node could
                // vote as if it had never had the discarded entries. The exception is a storage that the user
                // has just moved here. The node assumes such a move if the storage's folder has files, and
                // the data directory has no database yet.
                let has_state = names.iter().any(|name| name == STATE);
                if owner.is_none() && (has_state || files_in_folder(env).await?.is_empty()) {
                    return Err(StorageError::refused(path, WITHOUT_OWNER));
                }
                dir.resume(identity, storage, owner).await
            }
            (None, Some(_)) => Err(StorageError::refused(path, WITHOUT_DATA)),
            (None, None) => {
                let others: Vec<_> = names
                    .into_iter()
                    .filter(|name| ![FOLDER, SERVICE, BIRTH_TIME].contains(&name.as_str()))
                    .collect();
                refuse_unknown(path, &others, false)?;
                // The factory has found no storage in the folder. If the folder has files nevertheless, the
                // start is refused, because creating a new storage would delete these files.
                refuse_unknown(&folder(env), &files_in_folder(env).await?, false)?;
                Ok(Found::Empty(dir))
            }
        }
    }
}

impl OwnDir {
    /// Resumes with the existing storage of a node that has run before. `owner` is `None` if the node used to
    /// be started with [`crate::Raft::start`], and so had no data directory.
    async fn resume(
        self,
        identity: Identity,
        inner: Arc<dyn Storage>,
        owner: Option<Owner>,
    ) -> Result<Found, StorageError> {
        check_belongs(identity, &self.env.options)?;
        let mut current = owner.clone().unwrap_or_else(|| Owner::of(identity));
        if current.identity != identity {
            let problem = format!(
                "it belongs to incarnation {}, but the storage to incarnation {}; check their paths",
                current.identity.incarnation, identity.incarnation
            );
            return Err(StorageError::refused(&self.env.options.dir, problem));
        }
        if current.lost.is_some() {
            // The node may have crashed after the write that completed its repair, but before it removed
            // `lost` from the file `own-storage`.
            let last = inner.load_partial().await?.0.terms.last();
            current.lost.take_if(|lost| *lost <= last);
        }
        if owner.as_ref() != Some(&current) {
            self.write_owner(current.clone()).await?;
        }
        self.env.run(Job::OpenStorage, tidy).await?;
        Ok(Found::Data(OwnStorage::new(inner, current, self)))
    }

    /// Returns the incarnation for an automatic start. The incarnation is kept in the otherwise empty data
    /// directory: see `empty_dir.rs`.
    pub(crate) async fn keep_incarnation(&self) -> Result<Incarnation, StorageError> {
        self.env.run(Job::OpenStorage, empty_dir::keep_incarnation).await
    }

    /// Creates the storage of a new node. [`FileStorage::create_as`](super::super::FileStorage::create_as)
    /// explains why a founder that starts automatically writes its configuration as entry 1.
    pub(crate) async fn create(
        self,
        identity: Identity,
        configuration: Configuration,
        is_automatic: bool,
    ) -> Result<OwnStorage, StorageError> {
        let owner = Owner::of(identity);
        mark_unfinished(&self.env, owner.clone()).await?;
        let inner = replace(&self.env, &*self.factory, identity, configuration.clone()).await?;
        if is_automatic && !configuration.voters().is_empty() {
            inner.write(first_write(configuration)).await?;
        }
        let end = |env: &Env| {
            rename_durably(&*env.fs, &env.options.dir, OWNER_TEMPORARY, OWNER)?;
            tidy(env)
        };
        self.env.blocking("create storage", end).await?;
        Ok(OwnStorage::new(inner, owner, self))
    }

    /// Replaces the storage with an empty one, and sets its current term to `term`.
    pub(super) async fn resume_repair(
        self,
        owner: Owner,
        term: Term,
    ) -> Result<OwnStorage, StorageError> {
        let without_members = Configuration::default();
        let inner = replace(&self.env, &*self.factory, owner.identity, without_members).await?;
        let hard_state = Some(HardState { term, ..HardState::default() });
        inner.write(Write { hard_state, ..no_change() }).await?;
        let owner = Owner { repair_term: None, ..owner };
        self.write_owner(owner.clone()).await?;
        Ok(OwnStorage::new(inner, owner, self))
    }

    /// Atomically replaces the file `own-storage` with one that records `owner`.
    pub(super) async fn write_owner(&self, owner: Owner) -> Result<(), StorageError> {
        let write = move |Env { fs, options, .. }: &Env| {
            write_owner(&**fs, &options.dir, OWNER_CHANGED, &owner)?;
            rename_durably(&**fs, &options.dir, OWNER_CHANGED, OWNER)
        };
        self.env.blocking("write owner", write).await
    }
}

pub(crate) fn no_change() -> Write {
    Write { id: WriteId(0), reset: None, compact: None, entries: Entries::new(), hard_state: None }
}

fn folder(env: &Env) -> PathBuf {
    env.options.dir.join(FOLDER)
}

/// Lists the folder of the user's storage, without clutter such as hidden files. Creates the folder if it is
/// missing.
async fn files_in_folder(env: &Env) -> Result<Vec<String>, StorageError> {
    let list = |env: &Env| {
        let path = folder(env);
        create_dirs(&*env.fs, &path)?;
        let names = env.fs.list(&path).map_err(StorageError::io("list", &path))?;
        Ok(names.into_iter().filter(|name| !is_clutter(name)).collect())
    };
    env.run(Job::OpenStorage, list).await
}

/// Marks the storage as unfinished, which allows a later start to replace the storage's data.
async fn mark_unfinished(env: &Env, owner: Owner) -> Result<(), StorageError> {
    let mark = move |Env { fs, options, .. }: &Env| {
        write_owner(&**fs, &options.dir, OWNER_TEMPORARY, &owner)?;
        fs.sync_dir(&options.dir).map_err(StorageError::io("sync", &options.dir))
    };
    env.blocking("create storage", mark).await
}

/// Allows an import to replace the storage. Fails if the storage already has data, unless that data was
/// written by an interrupted import.
pub(super) async fn begin_import(
    env: &Env,
    factory: &dyn StorageFactory,
    identity: Identity,
) -> Result<(), StorageError> {
    if env.run(Job::OpenStorage, names).await?.iter().any(|name| name == OWNER_TEMPORARY) {
        return Ok(());
    }
    let runtime = Arc::clone(&env.runtime);
    if !files_in_folder(env).await?.is_empty()
        || factory.open(&folder(env), identity.node, runtime).await?.is_some()
    {
        return Err(StorageError::refused(&env.options.dir, IN_USE));
    }
    mark_unfinished(env, Owner::of(identity)).await
}

/// Removes the user's data, and creates an empty storage. The caller must first have recorded this step on
/// disk, so that the next start repeats it after a crash.
pub(super) async fn replace(
    env: &Env,
    factory: &dyn StorageFactory,
    identity: Identity,
    configuration: Configuration,
) -> Result<Arc<dyn Storage>, StorageError> {
    let clear = |env: &Env| {
        // The folder itself stays, because it may be a mount point or a symbolic link.
        let path = folder(env);
        create_dirs(&*env.fs, &path)?;
        let names = env.fs.list(&path).map_err(StorageError::io("list", &path))?;
        let paths = names.iter().filter(|name| *name != "lost+found").map(|name| path.join(name));
        remove_from(&*env.fs, &path, &paths.collect::<Vec<_>>())
    };
    env.blocking("create storage", clear).await?;
    let runtime = Arc::clone(&env.runtime);
    let storage = factory.create(&folder(env), identity, configuration, runtime).await?;
    // The result is not needed, but a storage may rely on `load` being called before any other method.
    storage.load().await?;
    Ok(storage)
}

fn names(env: &Env) -> Result<Vec<String>, StorageError> {
    let path = &env.options.dir;
    match env.fs.list(path) {
        Ok(names) if incomplete::is_marked(&names) => Err(incomplete::refusal(path)),
        Ok(names) => Ok(names),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let problem = "the directory does not exist; check the path, or create it";
            Err(StorageError::refused(path, problem))
        }
        Err(error) => Err(StorageError::io("list", path)(error).at_start()),
    }
}

struct Locked {
    lock: Box<dyn Lock>,
    names: Vec<String>,
    owner: Option<Owner>,
}

fn lock_and_read(env: &Env) -> Result<Locked, StorageError> {
    let path = &env.options.dir;
    let lock = take_lock(&*env.fs, path)?;
    let names = names(env)?;
    let has_owner = names.iter().any(|name| name == OWNER);
    if !has_owner {
        // A directory that lacks the file `own-storage` is refused if it has unknown files. These files might
        // belong to a `FileStorage` that has lost its file `identity`. If the node started, `tidy` would
        // remove them as leftovers of an import.
        let is_ours =
            |name: &str| [FOLDER, STATE, OWNER_TEMPORARY, SERVICE, BIRTH_TIME].contains(&name);
        let others: Vec<_> = names.iter().filter(|name| !is_ours(name)).cloned().collect();
        refuse_unknown(path, &others, false)?;
    }
    let owner = has_owner.then(|| read_identity(&*env.fs, &path.join(OWNER))).transpose();
    let owner = owner.map_err(|error| error.with_advice(OWNER_IS_DAMAGED))?;
    // An earlier process may have been killed before its last rename was durable.
    env.fs.sync_dir(path).map_err(StorageError::io("sync", path))?;
    create_dirs(&*env.fs, &folder(env))?;
    protect_node(&*env.fs, path, &[FOLDER, OWNER, OWNER_TEMPORARY, OWNER_CHANGED])?;
    Ok(Locked { lock, names, owner })
}

/// Removes the files that an automatic start, an import or a backup has left behind.
fn tidy(env: &Env) -> Result<(), StorageError> {
    let Env { fs, options, .. } = env;
    for name in names(env)? {
        let path = options.dir.join(&name);
        let removed = match name.as_str() {
            LOG | SNAPSHOTS | DAMAGED => fs.remove_all(&path),
            SYNC_MARKER | reserve::NAME | OWNER_TEMPORARY => fs.remove(&path),
            _ if is_export(&name) => fs.remove_all(&path),
            _ => Ok(()),
        };
        removed.map_err(StorageError::io("remove", &path))?;
    }
    empty_dir::forget(&**fs, &options.dir)
}
