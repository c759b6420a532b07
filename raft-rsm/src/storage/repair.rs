//! Repairs a damaged data directory by removing the damaged data, which the leader then sends again.
//!
//! The node must record what it has lost before it removes anything. Suppose that it truncated its log first,
//! and then crashed. After the restart it would look like an intact node with a short log, and could vote for
//! a candidate that lacks a committed entry. So a repair has these steps:
//!
//! 1. `scan.rs` finds the damage. `wal/damage.rs` finds the last term and entry that the log had.
//! 2. `start/source.rs` makes sure that another voter has the entries.
//! 3. If there is room, `Repair::begin` keeps copies of the affected log files, in case that voter fails too. It
//!    then records the last entry (`lost`) and a new, higher term (`repair_term`) in the `identity` file.
//!    From then on, each start continues the repair.
//! 4. `resume` removes the damaged data, and writes the new term into the log.
//! 5. The node runs with [`raft_core::Node::set_lost`], and the leader sends it the missing entries
//!    or a snapshot. When these are durable, `FileStorage` removes `lost` from the `identity` file.
//!
//! A stub whose database is lost counts as a damaged snapshot, so the same steps also rebuild a lost
//! database.

use std::io;
use std::path::{Path, PathBuf};

use raft_core::{
    Configuration, Entries, EntryId, HardState, LogIndex, NodeId, Term, Write, WriteId,
};

use super::advice::JOIN_AGAIN;
use super::append::AppendError;
use super::data_dir::{DAMAGED, DataDir, LOG, clear_dir, create_dirs};
use super::fs::{FileSystem, create_empty};
use super::scan::Scan;
use super::wal::Wal;
use super::{Env, FileStorage, StateFolder, StorageError, reserve};

/// The result of a search for damage: the open storage, or what is lost and the means to repair it.
pub(crate) enum Examined<S, R> {
    Intact(S),
    Damaged(Loss, R),
}

/// Data that a replica has lost, and that another voter must send again.
pub(crate) struct Loss {
    pub(crate) error: StorageError,
    /// The last entry that the log had before it was damaged.
    pub(crate) last: EntryId,
    /// The ids and addresses of the members, first from the snapshot and then from the log, as far as these
    /// have survived.
    pub(crate) members: Vec<(NodeId, String)>,
}

impl Loss {
    pub(crate) fn new<'c>(
        error: StorageError,
        last: EntryId,
        configurations: impl IntoIterator<Item = &'c Configuration>,
    ) -> Loss {
        let members = configurations.into_iter().flat_map(Configuration::members);
        let members = members.map(|member| (member.id, member.address.clone())).collect();
        Loss { error, last, members }
    }

    pub(crate) fn address_of(&self, node: NodeId) -> Option<String> {
        self.members.iter().rfind(|(id, _)| *id == node).map(|(_, address)| address.clone())
    }
}

/// A locked data directory that can be repaired. Dropping this value leaves the data unchanged.
pub(crate) struct Repair {
    pub(crate) dir: DataDir,
    /// See [`Loss::last`].
    last: EntryId,
    /// A term that is higher than any in which the node has voted or acknowledged entries.
    unused_term: Term,
    files_to_cut: Vec<PathBuf>,
}

/// Opens a data directory like [`FileStorage::open`], but also verifies the whole snapshot. This
/// function blocks.
pub(crate) fn examine(
    env: &Env,
    mut dir: DataDir,
) -> Result<Examined<FileStorage, Box<Repair>>, StorageError> {
    resume(env, &mut dir)?;
    let mut scan = Scan::at_start(env, &dir)?;
    if scan.can_rebuild_database()
        && let Some(damage) = scan.damage.take()
    {
        tracing::warn!(node = %dir.owner.identity.node, "rebuilding the database from the log");
        StateFolder::new(env.fs.clone(), &dir.path).record_if_lost(&damage);
        scan.remove_damaged_snapshots(&*env.fs, &dir)?;
    }
    let Some(error) = scan.damage.take() else {
        return FileStorage::of(env, dir, Some(scan.log)).map(Examined::Intact);
    };
    let log = dir.path.join(LOG);
    let Some(end) = scan.log.end_before_damage(&*env.fs, &log, &dir.owner)? else {
        let or_recover = match dir.owner.identity.is_witness() {
            true => "",
            false => {
                ", or recover a new cluster from this directory and accept the loss, if it still has a \
                 snapshot or a part of its log"
            }
        };
        let advice = format!("the node may have lost a vote; {JOIN_AGAIN}{or_recover}");
        return Err(error.with_advice(&advice));
    };
    let last = end.last.max(dir.owner.lost.unwrap_or_default());
    let unused_term = end.term.max(last.term).next();
    // The node must still be able to vote after the repair, which may remove the node's configuration. A node
    // without a configuration votes only if it knows that it has lost an entry. So at least entry 1 is marked
    // as lost, even if the log had only a configuration and no entries.
    let last = last.max(EntryId::new(Term(1), LogIndex(1)));
    let repair = Repair { dir, last, unused_term, files_to_cut: scan.log.files_to_cut(&log) };
    Ok(Examined::Damaged(Loss::new(error, last, &scan.configurations), Box::new(repair)))
}

impl Repair {
    /// Returns whether the copies would leave as much room again for the data that the leader sends.
    fn has_room_for_copies(&self, fs: &dyn FileSystem) -> bool {
        let len = |path: &Path| fs.open(path).and_then(|file| file.len_bytes()).unwrap_or(0);
        let bytes: u64 =
            self.copies().map(|(from, to)| (2 * len(from)).saturating_sub(len(&to))).sum();
        fs.available_bytes(&self.dir.path).is_none_or(|free| free >= bytes)
    }

    /// Returns each log file that the repair removes or truncates, paired with the path of the file's copy.
    fn copies(&self) -> impl Iterator<Item = (&Path, PathBuf)> {
        self.files_to_cut.iter().map(|path| {
            let name = path.file_name().unwrap_or_default().display();
            (&**path, self.dir.path.join(DAMAGED).join(format!("{}-{name}", self.unused_term)))
        })
    }

    fn keep_copies(&self, fs: &dyn FileSystem) -> Result<(), StorageError> {
        let folder = self.dir.path.join(DAMAGED);
        create_dirs(fs, &folder)?;
        for (from, to) in self.copies() {
            copy(fs, from, &to).map_err(StorageError::io("write", &to))?;
        }
        fs.sync_dir(&folder).map_err(StorageError::io("sync", &folder))
    }

    /// Removes the damaged data, and opens the rest. This function blocks.
    pub(crate) fn begin(self, env: &Env) -> Result<FileStorage, StorageError> {
        let fs = &*env.fs;
        match self.has_room_for_copies(fs).then(|| self.keep_copies(fs)) {
            Some(Ok(())) => {}
            Some(Err(error)) if !error.is_full() => return Err(error),
            // The log of a witness may fill most of its disk, and the cluster may have no majority without this node.
            Some(Err(_)) | None => {
                let node = self.dir.owner.identity.node;
                tracing::warn!(%node, "the disk has no room for copies of the damaged files, so the repair keeps none");
                let folder = self.dir.path.join(DAMAGED);
                reserve::at_start(env, || clear_dir(fs, &folder).map_err(AppendError::into_cause))?;
            }
        }
        let Repair { mut dir, last, unused_term, .. } = self;
        reserve::at_start(env, || {
            dir.change_owner(fs, |owner| {
                owner.lost = Some(last);
                owner.repair_term = Some(unused_term);
            })
        })?;
        resume(env, &mut dir)?;
        FileStorage::of(env, dir, None)
    }
}

/// Copies a file. `to` may be the unfinished copy of an earlier attempt.
fn copy(fs: &dyn FileSystem, from: &Path, to: &Path) -> io::Result<()> {
    let from = fs.open(from)?;
    let to = create_empty(fs, to)?;
    let mut buffer = vec![0; 64 * 1024];
    let mut offset = 0;
    while let read @ 1.. = from.read_at(&mut buffer, offset)? {
        to.write_at(&buffer[..read], offset)?;
        offset += read as u64;
    }
    to.sync()
}

/// Removes the damaged data (step 4 in the module's documentation), if a repair has begun but has not yet
/// completed this step.
pub(super) fn resume(env: &Env, dir: &mut DataDir) -> Result<(), StorageError> {
    let Some(term) = dir.owner.repair_term else { return Ok(()) };
    reserve::at_start(env, || remove_damage(env, dir, term))
}

fn remove_damage(env: &Env, dir: &mut DataDir, term: Term) -> Result<(), StorageError> {
    let Env { fs, runtime, .. } = env;
    let mut scan = Scan::at_start(env, dir)?;
    scan.remove_damage(fs.as_ref(), runtime.as_ref(), dir)?;
    let log = Wal::open(env, &dir.path, &dir.owner, None)?;
    let hard_state = Some(HardState { term, vote: None, ..log.state()?.hard_state });
    let entries = Entries::new();
    log.write(&Write { id: WriteId(0), reset: None, compact: None, entries, hard_state })?;
    dir.change_owner(fs.as_ref(), |owner| owner.repair_term = None)
}
