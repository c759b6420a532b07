//! Opens the database of a starting node, and checks that it belongs to the log.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use raft_core::{EntryId, LogIndex, Restored, SnapshotMeta, Write};

use super::diagnosis::{close, open_checked, open_files, read_whole};
use crate::error::{StartError, with_causes};
use crate::program::has_entries;
use crate::replica::applier::Opened;
use crate::replica::bookmark::{Bookmark, Frames, Unreadable};
use crate::replica::driver::{StateLocation, was_member};
use crate::replica::machine::Machine;
use crate::runtime::{Job, Unfinished};
use crate::storage::data_dir::STATE;
use crate::storage::own::no_change;
use crate::storage::{Evidence, ReplicaFiles, StateFolder, StorageError, has_stub, store_stub};
use crate::{ClusterId, Runtime, Storage};

/// The machine of a starting node.
pub(super) struct Loaded {
    pub(super) machine: Box<dyn Machine>,
    pub(super) database: Option<Opened>,
    pub(super) location: StateLocation,
}

/// Why a database cannot be used.
pub(super) enum Unusable {
    Damaged(String),
    Other(StartError),
}

impl Loaded {
    /// Opens the machine's database, if it has one. If the log is under repair, `lost` is the entry at which
    /// the log ended before it was damaged.
    pub(super) async fn open(
        StartingMachine { mut machine, opened }: StartingMachine,
        own_version: u32,
        storage: &Arc<dyn Storage>,
        files: &ReplicaFiles,
        runtime: &dyn Runtime,
        (log, lost): (&mut Restored, Option<EntryId>),
    ) -> Result<Loaded, StartError> {
        let folder = files.state_folder();
        let saved = if machine.commits() { None } else { machine.saved_bookmark() };
        let (location, advice) = match (&saved, &folder) {
            (None, _) if !machine.commits() => {
                return Ok(Loaded { machine, database: None, location: StateLocation::Snapshots });
            }
            (None, Some(folder)) => {
                let path = folder.path.display();
                (
                    StateLocation::Folder,
                    format!(
                        "move {path} away, and the node rebuilds it if the log or another node has the state"
                    ),
                )
            }
            (None, None) => (StateLocation::Snapshots, KEEP_TOGETHER.to_owned()),
            (Some(_), _) => (StateLocation::OwnDatabase, KEEP_TOGETHER.to_owned()),
        };
        // When a host deletes a replica, a database that the machine has opened by itself may remain. If the
        // group later returns to this host, that database contains committed entries which the new replica's
        // log does not have yet. So for a new replica, the bookmark may be ahead of the log.
        let is_new_replica = files.shared().is_some_and(|it| !was_member(it.owner(), log));
        let may_be_ahead = location == StateLocation::OwnDatabase && is_new_replica;
        let for_stub = Arc::clone(storage);
        let storage = Arc::clone(storage);
        // `cut_off_at` checks whether a recovery has removed the bookmark's entry from the log. A log under
        // repair is left out of this check. A repair also removes entries, but the leader sends those again, so
        // the bookmark must stay where it is.
        let is_compacted = log.start.last.index > LogIndex::ZERO;
        let whole_log = (lost.is_none() && is_compacted).then(|| log.clone());
        let had = lost.unwrap_or_default().index.max(log.terms.last().index);
        let own_folder = folder.clone().filter(|_| location == StateLocation::Folder);
        let work = move || {
            let clusters = folder.as_ref().map_or_default(StateFolder::clusters);
            let bookmark = match saved {
                Some(saved) => decode(&saved, own_version),
                None => {
                    let node = (own_version, had);
                    open_or_replace(&mut *machine, opened, node, folder.as_ref(), &*storage)
                        .and_then(|found| {
                            let Some(found) = found else { return Ok(None) };
                            match whole_log.and_then(|log| found.cut_off_at(&log, &clusters)) {
                                Some(at) if has_stub(&*storage)? => {
                                    move_to(&mut *machine, found, at, &clusters).map(Some)
                                }
                                Some(_) | None => Ok(Some(found)),
                            }
                        })
                }
            };
            let has_old_files = folder.as_ref().is_some_and(StateFolder::has_old_files);
            (machine, bookmark, clusters, has_old_files)
        };
        let done = Job::OpenDatabase.run(runtime, work).await;
        let (mut machine, bookmark, clusters, has_old_files) = done.map_err(unfinished)?;
        let refused = |problem| StartError::Database { problem };
        let bookmark = bookmark.map_err(|unusable| match unusable {
            Unusable::Damaged(problem) if location == StateLocation::Folder => {
                refused(format!("it is damaged: {problem}; {advice}"))
            }
            Unusable::Damaged(problem) => refused(format!(
                "it is damaged: {problem}; let the node join again with an empty disk"
            )),
            Unusable::Other(error) => error,
        })?;
        if let Some(bookmark) = &bookmark {
            if let Some(stub) =
                bookmark.stub_after_recovery(log, &clusters).filter(|_| lost.is_none())
            {
                *log = compact(&for_stub, stub, runtime).await?;
                let machine = StartingMachine::new(machine);
                return Box::pin(Loaded::open(
                    machine,
                    own_version,
                    &for_stub,
                    files,
                    runtime,
                    (log, lost),
                ))
                .await;
            }
            let may_be_ahead = may_be_ahead || bookmark.awaits_log(&clusters);
            let awaited = if may_be_ahead { Some(bookmark.meta.last) } else { lost };
            let checked = bookmark.check(log, awaited, &clusters);
            checked.map_err(|problem| refused(format!("{problem}; {advice}")))?;
            bookmark.raise_commit(log);
            if bookmark.lacks_stub(log, &clusters) {
                machine = complete_installation(machine, bookmark, log, for_stub, runtime).await?;
            }
        }
        let database = Some(Opened {
            bookmark,
            cluster: clusters.first().copied(),
            folder: own_folder,
            rebuilt_at: has_old_files.then_some(had),
        });
        Ok(Loaded { machine, database, location })
    }
}

/// Stores the stub for a state from the leader, if a crash has prevented that: see `applier/install.rs`. Otherwise
/// the leader would send the state again, and the disk may have no room for a second one.
async fn complete_installation(
    mut machine: Box<dyn Machine>,
    bookmark: &Bookmark,
    log: &mut Restored,
    storage: Arc<dyn Storage>,
    runtime: &dyn Runtime,
) -> Result<Box<dyn Machine>, StartError> {
    let Some(base) = bookmark.installed.clone() else { return Ok(machine) };
    let meta = bookmark.meta.clone();
    let work = move || {
        // The crash may have come before the sync of the first save.
        let stored = Frames::begin(&base)
            .and_then(|(_, frame)| machine.save_with_bookmark(&frame))
            .map_err(StorageError::io("save the database in", STATE.as_ref()))
            .and_then(|()| store_stub(&*storage, meta));
        (machine, stored)
    };
    let (machine, stored) = Job::OpenDatabase.run(runtime, work).await.map_err(unfinished)?;
    match stored {
        Ok(()) => log.snapshot = Some(bookmark.meta.clone()),
        // A node must be able to start on a full disk.
        Err(error) if error.is_full() => {}
        Err(error) => return Err(error.into()),
    }
    Ok(machine)
}

/// Stores `stub`, and returns the log without the entries that it covers.
async fn compact(
    storage: &Arc<dyn Storage>,
    stub: SnapshotMeta,
    runtime: &dyn Runtime,
) -> Result<Restored, StorageError> {
    let for_job = Arc::clone(storage);
    let meta = stub.clone();
    Job::OpenDatabase
        .run(runtime, move || store_stub(&*for_job, meta))
        .await
        .map_err(unfinished)??;
    storage.write(Write { compact: Some(stub), ..no_change() }).await?;
    storage.load().await
}

fn unfinished(why: Unfinished) -> StorageError {
    StorageError::unfinished(STATE.as_ref(), why)
}

const KEEP_TOGETHER: &str = "keep or delete the database and the data directory together";

/// The machine of a replica whose storage is not open yet.
pub(crate) struct StartingMachine {
    pub(crate) machine: Box<dyn Machine>,
    /// The bookmark of the open database, or the damage of the database. An engine may replay its journal each time
    /// that it opens, and hide the damage by that. So [`Loaded::open`] does not open the database again.
    opened: Option<Result<Vec<u8>, String>>,
}

/// The result of opening a database, before the restarting replica examines its log.
pub(crate) struct Inspected {
    /// The last entry that the database has applied, or 0 if the database is lost or damaged.
    pub(crate) last: LogIndex,
    /// The folder of a damaged database, and the text of the engine's error.
    damage: Option<(PathBuf, String)>,
    /// Whether a failure is recorded, so that the database may be usable if no source for a rebuild exists.
    pub(crate) has_record: bool,
}

impl Inspected {
    fn at(last: LogIndex) -> Inspected {
        Inspected { last, damage: None, has_record: false }
    }

    fn damaged(folder: &StateFolder, cause: String) -> Inspected {
        let has_record = folder.recorded().is_some();
        Inspected { last: LogIndex::ZERO, damage: Some((folder.path.clone(), cause)), has_record }
    }

    /// Like [`StartingMachine::inspect`], for `Begin::storage`. It notices only lost files and recorded damage.
    pub(crate) fn without_machine(
        folder: &StateFolder,
        may_rebuild: bool,
    ) -> Result<Option<Inspected>, StorageError> {
        if folder.has_lost_database()? {
            return Ok(Some(Inspected::at(LogIndex::ZERO)));
        }
        let proof = folder.recorded().filter(|(it, _)| may_rebuild && *it == Evidence::Proof);
        Ok(proof.map(|(_, cause)| Inspected::damaged(folder, cause)))
    }

    /// Adds the damage of the database to `error`, which is the first damage that the storage has found.
    pub(crate) fn explain(&self, error: &mut StorageError) {
        let Some((folder, cause)) = &self.damage else { return };
        if let StorageError::Damaged { path, problem, .. } = error
            && path == folder
        {
            *problem = format!("the database cannot be opened: {cause}");
        } else {
            error.append(&format!("the database cannot be opened either: {cause}"));
        }
    }
}

impl StartingMachine {
    pub(crate) fn new(machine: Box<dyn Machine>) -> StartingMachine {
        StartingMachine { machine, opened: None }
    }

    /// Opens the database in `folder`, and leaves it open. The caller has locked the data directory.
    /// `may_rebuild` is false if the replica has found no source for a rebuild. This function blocks.
    pub(crate) fn inspect(
        &mut self,
        folder: &StateFolder,
        may_rebuild: bool,
    ) -> Result<Inspected, StorageError> {
        self.opened = None;
        // An empty folder is not opened. Opening it would create a new database, and a later backup or
        // recovery would not notice that the real database is lost.
        if folder.is_empty()? {
            return folder.create().map(|()| Inspected::at(LogIndex::ZERO));
        }
        let found = open_checked(&mut *self.machine, folder, may_rebuild).and_then(|saved| {
            let found = decode(&saved, u32::MAX);
            self.opened = Some(Ok(saved));
            found
        });
        // A database that is too new or belongs to another cluster must be refused, not repaired. A result of
        // 0 would mark the database as lost, and begin a repair. So the result is `u64::MAX`, which lets the
        // start go on to the step that refuses the database.
        let refused = Inspected::at(LogIndex(u64::MAX));
        match found {
            Ok(Some(found)) if found.other_cluster(&folder.clusters()).is_some() => Ok(refused),
            Ok(found) => Ok(Inspected::at(found.map_or(LogIndex::ZERO, |it| it.index()))),
            Err(Unusable::Damaged(cause)) => {
                self.opened = Some(Err(cause.clone()));
                Ok(Inspected::damaged(folder, cause))
            }
            Err(Unusable::Other(StartError::Storage(error))) => Err(error),
            Err(Unusable::Other(_)) => Ok(refused),
        }
    }

    /// Closes the database of a replica that does not start now. This function blocks.
    pub(crate) fn close(&mut self) {
        self.opened.take_if(|opened| opened.is_ok());
        close(&mut *self.machine);
    }

    /// Like [`StateFolder::record_if_lost`], for damage that another voter repairs.
    pub(crate) fn give_up_if_lost(&mut self, damage: &StorageError) {
        if damage.is_lost_database() && !matches!(self.opened, Some(Err(_))) {
            self.opened = Some(Err(damage.to_string()));
        }
    }
}

/// Opens the database, unless `opened` has the result already. Replaces a damaged database with an empty one,
/// unless the snapshot is a stub. With a stub, the damaged database is this node's only copy of the state. `had` is
/// the last entry that the node has ever had.
fn open_or_replace(
    machine: &mut dyn Machine,
    opened: Option<Result<Vec<u8>, String>>,
    (own_version, had): (u32, LogIndex),
    folder: Option<&StateFolder>,
    storage: &dyn Storage,
) -> Result<Option<Bookmark>, Unusable> {
    let Some(folder) = folder else {
        return decode(&machine.open(None).map_err(|it| Unusable::other(&it))?, own_version);
    };
    folder.mark_used()?;
    let has_stub = has_stub(storage)?;
    if folder.is_empty()? && !folder.is_partly_deleted()? {
        folder.remove_records()?;
        let found = open(machine, own_version, folder);
        if !has_stub || !matches!(found, Ok(None)) {
            return found;
        }
        // The stub refers to a database that is gone. `open` has just created an empty database in its place.
        // The empty database is deleted again, because otherwise the next start would not notice the loss.
        machine.open(None).map_err(StorageError::io("close", &folder.path))?;
        folder.empty_with(|| folder.clear())?;
        let problem = format!(
            "the database in {} is lost; start the node through `ServeOptions` or `Begin::storage`, \
             which rebuild it",
            folder.path.display()
        );
        return Err(Unusable::Other(StartError::Database { problem }));
    }
    let saved = match (opened, folder.recorded()) {
        (Some(Err(cause)), _) => Err(Unusable::Damaged(cause)),
        (_, Some((Evidence::Proof, cause))) if !has_stub => Err(Unusable::Damaged(cause)),
        (Some(Ok(saved)), _) => Ok(saved),
        (None, _) => open_checked(machine, folder, !has_stub),
    };
    let path = folder.path.display();
    match saved.and_then(|saved| decode(&saved, own_version)) {
        // `Begin::storage` learns only from the record that the next start needs a source.
        Err(Unusable::Damaged(problem)) if has_stub => {
            folder.record(Evidence::Proof, &problem);
            return Err(Unusable::Damaged(problem));
        }
        Err(Unusable::Damaged(problem)) => {
            tracing::warn!(%path, %problem, "replacing a damaged database");
        }
        // An engine may have lost the bookmark and kept rows, to which the node would apply its entries again.
        Ok(None) if !has_stub && has_entries(had) => {
            tracing::info!(%path, "replacing a database without a bookmark");
        }
        found @ (Ok(_) | Err(Unusable::Other(_))) => return found,
    }
    close(machine);
    folder.set_aside()?;
    open(machine, own_version, folder)
}

/// Checks that a node with this `log` could start on the database in `folder`, and reads the whole state.
/// `clusters` has the data directory's current and former cluster ids. The database is closed afterwards.
///
/// Returns the stub that the node's next start would store: see [`complete_installation`].
pub(crate) fn verify(
    machine: &mut dyn Machine,
    folder: &StateFolder,
    log: &Restored,
    clusters: &[ClusterId],
) -> Result<Option<SnapshotMeta>, String> {
    let version = machine.version();
    let found = open(machine, version, folder).map_err(|unusable| match unusable {
        Unusable::Damaged(problem) => format!("it is damaged: {problem}"),
        Unusable::Other(StartError::Database { problem }) => problem,
        Unusable::Other(error) => with_causes(&error),
    });
    let verified = found.and_then(|found| {
        let stub = log.snapshot.as_ref().map_or(LogIndex::ZERO, |meta| meta.last.index);
        let bookmark = found.filter(|bookmark| bookmark.index() >= stub);
        let bookmark = bookmark.ok_or("it is empty, or comes from an old copy")?;
        if bookmark.cut_off_at(log, clusters).is_some() {
            return Err("its node has not started since the recovery".to_owned());
        }
        let lacks_stub = bookmark.lacks_stub(log, clusters);
        bookmark.check(log, lacks_stub.then_some(bookmark.meta.last), clusters)?;
        let read = read_whole(machine, bookmark.header.version);
        read.map_err(|error| format!("it cannot be read: {}", with_causes(&error)))?;
        Ok(lacks_stub.then_some(bookmark.meta))
    });
    let closed = machine.open(None).map_err(|error| with_causes(&error));
    verified.and_then(|stub| closed.map(|_| stub))
}

/// Saves the database with a bookmark that names the entry `meta.last`.
///
/// A recovery from a damaged log removes entries that the database has already applied. The database cannot be
/// rolled back, and is the only copy of the state. So from now on, its content counts as the state at `meta`.
/// This is safe because no node can compute another state for that entry: the log is compacted, and the
/// snapshot is a stub.
fn move_to(
    machine: &mut dyn Machine,
    mut bookmark: Bookmark,
    meta: SnapshotMeta,
    clusters: &[ClusterId],
) -> Result<Bookmark, Unusable> {
    let contains = bookmark.index().0;
    let log = meta.last.index.0;
    tracing::warn!(contains, log, "the database keeps the entries that the recovery has cut off");
    let saved = bookmark.move_to(meta, clusters.first().copied());
    saved.and_then(|it| machine.save_with_bookmark(&it)).map_err(|it| Unusable::other(&it))?;
    Ok(bookmark)
}

fn open(
    machine: &mut dyn Machine,
    own_version: u32,
    folder: &StateFolder,
) -> Result<Option<Bookmark>, Unusable> {
    decode(&open_files(machine, folder)?, own_version)
}

fn decode(saved: &[u8], own_version: u32) -> Result<Option<Bookmark>, Unusable> {
    Bookmark::decode(saved, own_version).map_err(|error| match error {
        Unreadable::Damaged => Unusable::Damaged("its bookmark cannot be read".to_owned()),
        Unreadable::Refused(error) => Unusable::other(&error),
    })
}

impl Unusable {
    fn other(error: &io::Error) -> Unusable {
        Unusable::Other(StartError::Database { problem: with_causes(error) })
    }
}

impl From<StorageError> for Unusable {
    fn from(error: StorageError) -> Unusable {
        Unusable::Other(error.into())
    }
}
