//! Reads a whole data directory, and finds the part of it that is intact. A repair or a disaster
//! recovery then removes the damaged data with `Scan::remove_damage`.

use std::path::{Path, PathBuf};

use raft_core::{Configuration, LogIndex, Member, SnapshotMeta};

use super::data_dir::{DataDir, LOG, Owner, SNAPSHOTS, create_dirs};
use super::fs::FileSystem;
use super::log_state::LogState;
use super::snapshots::{self, Verified};
use super::wal::Replay;
use super::{Env, StorageError};
use crate::codec::refusal::HOST_COMMANDS;
use crate::runtime::Runtime;

pub(super) struct Scan {
    /// The log up to its first damage. Its `state` is `None` if entries are missing between
    /// `snapshot` and the log.
    pub(super) log: Replay,
    /// The newest intact snapshot.
    pub(super) snapshot: Option<SnapshotMeta>,
    /// The intact snapshot's configuration, and the intact log's latest one. They are kept even if
    /// `log.state` is `None` because of a gap between the snapshot and the log.
    pub(super) configurations: Vec<Configuration>,
    damaged_snapshots: Vec<PathBuf>,
    /// The first damage that was found.
    pub(super) damage: Option<StorageError>,
}

impl Scan {
    /// Verifies all checksums in the data directory `dir`, and changes nothing.
    pub(super) fn of(fs: &dyn FileSystem, dir: &Path, owner: &Owner) -> Result<Scan, StorageError> {
        Scan::read(fs, dir, owner, None)
    }

    /// Like [`Scan::of`], for a node that starts. If the snapshot is a stub, this function also checks that
    /// the node's database contains the snapshot's last entry.
    pub(super) fn at_start(env: &Env, dir: &DataDir) -> Result<Scan, StorageError> {
        Scan::read(&*env.fs, &dir.path, &dir.owner, env.database)
    }

    fn read(
        fs: &dyn FileSystem,
        dir: &Path,
        owner: &Owner,
        database: Option<LogIndex>,
    ) -> Result<Scan, StorageError> {
        // A host's shared log is recognized by its file names, which contain a hyphen. A single node's
        // segment names never do.
        let is_shared = |names: Vec<String>| names.iter().any(|name| name.contains('-'));
        let mut log = Replay::read(fs, &dir.join(LOG), owner)?;
        if log.state.is_none()
            && dir.ends_with(super::data_dir::SHARED)
            && fs.list(&dir.join(LOG)).is_ok_and(is_shared)
        {
            let problem = format!(
                "it is the log of a host of many groups; start the host, and back up a group; {HOST_COMMANDS}"
            );
            return Err(StorageError::refused(dir, problem));
        }
        let snapshots = dir.join(SNAPSHOTS);
        let Verified { intact: snapshot, damaged } = snapshots::verify(fs, &snapshots, database)?;
        let (damaged_snapshots, errors): (_, Vec<_>) = damaged.into_iter().unzip();
        if let (Some(meta), Some(state)) = (&snapshot, &log.state)
            && is_foreign(meta, state, owner)
        {
            let problem = "this snapshot comes from another cluster than the log; move it away";
            let path = snapshots.join(snapshots::name(meta.last));
            return Err(StorageError::refused(&path, problem));
        }
        let covered = snapshot.as_ref().map_or(LogIndex::ZERO, |meta| meta.last.index);
        let of_log = log.state.iter().map(|state| state.configuration());
        let configurations =
            snapshot.iter().map(|meta| &meta.configuration).chain(of_log).cloned().collect();
        let gap = log.state.take_if(|state| state.start.last.index > covered).map(|state| {
            let problem = format!("the snapshot up to entry {} is missing", state.start.last.index);
            StorageError::damaged(&snapshots, 0, &problem)
        });
        let damage = log.damage.take().or(errors.into_iter().next()).or(gap);
        Ok(Scan { log, snapshot, configurations, damaged_snapshots, damage })
    }

    /// Whether only the database is damaged, and the log still has all entries to rebuild it.
    pub(super) fn can_rebuild_database(&self) -> bool {
        self.log.state.is_some() && self.damage.as_ref().is_some_and(StorageError::is_lost_database)
    }

    /// Removes the damaged data, along with any part of the log that depends on that data.
    pub(super) fn remove_damage(
        &mut self,
        fs: &dyn FileSystem,
        runtime: &dyn Runtime,
        dir: &DataDir,
    ) -> Result<(), StorageError> {
        self.remove_damaged_snapshots(fs, dir)?;
        self.log.cut(fs, runtime, &dir.path.join(LOG), &dir.owner)
    }

    pub(super) fn remove_damaged_snapshots(
        &self,
        fs: &dyn FileSystem,
        dir: &DataDir,
    ) -> Result<(), StorageError> {
        for path in &self.damaged_snapshots {
            fs.remove(path).map_err(StorageError::io("remove", path))?;
        }
        let snapshots = dir.path.join(SNAPSHOTS);
        create_dirs(fs, &snapshots)?;
        fs.sync_dir(&snapshots).map_err(StorageError::io("sync", &snapshots))
    }
}

/// Returns whether the snapshot and the log come from different clusters. A snapshot holds no cluster id.
/// Entry ids do not help either, because two young clusters can have entries with the same terms and indexes.
/// So this function looks at each voter whose incarnation is recorded in both the snapshot and the log. The
/// snapshot is foreign if the two incarnations differ for every such voter.
fn is_foreign(snapshot: &SnapshotMeta, log: &LogState, owner: &Owner) -> bool {
    let earlier = log.configurations.iter().rfind(|(index, _)| *index <= snapshot.last.index);
    let ours = earlier.map_or(&log.start.configuration, |(_, configuration)| configuration);
    // A founder's first configuration might not record the founder's own incarnation. In that case, the
    // incarnation is taken from the directory's identity.
    let is_first = earlier.is_none() && log.start.last.index == LogIndex::ZERO;
    let founder = (is_first && owner.former.is_empty()).then_some(owner.identity);
    let differs = |own: &Member| {
        let implied = founder.filter(|it| it.node == own.id).map(|it| it.incarnation);
        let theirs = snapshot.configuration.voters().iter().find(|voter| voter.id == own.id)?;
        Some(theirs.incarnation? != own.incarnation.or(implied)?)
    };
    let mut compared = ours.voters().iter().filter_map(differs).peekable();
    log.terms.contains(snapshot.last)
        && compared.peek().is_some()
        && compared.all(|differs| differs)
}
