//! Disaster recovery: when most voters of a cluster are lost forever, one surviving node starts a
//! new cluster with its own data.
//!
//! Raft has no such step, because the survivor cannot know which entries the lost nodes acknowledged, and
//! committed entries may be lost. So only an operator can start a recovery, while the node is stopped. The
//! new cluster has a new cluster id, so it rejects the old cluster's nodes if they come back.

pub(super) mod skip;

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use raft_core::{
    Configuration, Entry, EntryId, HardState, LogIndex, Member, NodeId, Payload, SnapshotMeta,
    Write, WriteId,
};

use super::backup::file_list;
use super::data_dir::{DataDir, FORMER_MAX, LOG, Owner};
use super::fs::{FileSystem, StdFileSystem};
use super::log_state::LogState;
use super::scan::Scan;
use super::wal::{Replay, Wal};
use super::{Env, FileStorageOptions, StateFolder, StorageError, snapshots};
use crate::identity::{Cluster, Identity, Incarnation};
use crate::runtime::{Runtime, blocking_with_cause};

/// The locked data directory of a surviving node. Dropping this value leaves the data unchanged.
pub struct Recovery {
    dir: DataDir,
    state: LogState,
    scan: Scan,
    /// The highest [`crate::Context::index`] of the entries that a restore has left out.
    used_index: Option<u64>,
    fs: Arc<dyn FileSystem>,
    runtime: Arc<dyn Runtime>,
}

/// The result of a recovery. Its `Display` text is a message for the operator.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct Recovered {
    /// The new identity of the data directory.
    pub identity: Identity,
    /// The last entry of the old cluster that the survivor holds.
    ///
    /// Up to `commit`, the survivor holds every entry that the old cluster committed. After
    /// `commit`, committed entries may be lost: the survivor's log may end before them, or may hold
    /// other entries at their indices.
    pub last: EntryId,
    /// The last index that the survivor knew to be committed in the old cluster. It is unknown
    /// whether the old cluster committed the entries after this index. The new cluster treats all
    /// entries up to `last` as committed.
    pub commit: LogIndex,
}

impl Recovery {
    /// Locks the data directory `dir`, and reads its contents.
    ///
    /// # Errors
    /// - [`StorageError::InUse`] if the node is running.
    /// - [`StorageError::Unsuitable`] or [`StorageError::Refused`] if the directory holds no data to start a cluster with.
    /// - [`StorageError::Damaged`] if a file is damaged, or a backup is incomplete.
    pub async fn open(
        dir: impl Into<PathBuf>,
        fs: Arc<dyn FileSystem>,
        runtime: Arc<dyn Runtime>,
    ) -> Result<Recovery, StorageError> {
        let mut recovery = Recovery::open_accepting_loss(dir, fs, runtime).await?;
        recovery.scan.damage.take().map_or(Ok(recovery), Err)
    }

    /// Like [`Recovery::open`], but also accepts a damaged directory. The new cluster starts with the newest
    /// intact snapshot, and with the log up to its first damage. All entries after [`Recovery::last`] are
    /// lost, and [`Recovery::begin_cluster`] deletes them. However, if the state is stored only in a
    /// [`crate::Database`], any changes that those entries have made to the database remain.
    ///
    /// # Errors
    /// Those of [`Recovery::open`]. [`StorageError::Damaged`] means that no usable data is left.
    pub async fn open_accepting_loss(
        dir: impl Into<PathBuf>,
        fs: Arc<dyn FileSystem>,
        runtime: Arc<dyn Runtime>,
    ) -> Result<Recovery, StorageError> {
        let dir = dir.into();
        let for_work = Arc::clone(&runtime);
        let path = dir.clone();
        let work = move || Recovery::open_blocking(dir, fs, for_work);
        blocking_with_cause(runtime.as_ref(), "look at storage", work)
            .await
            .map_err(|why| StorageError::unfinished(&path, why))?
    }

    /// Opens the directory into which a backup was copied up to the entry `until`.
    pub(super) fn of_part(
        dir: PathBuf,
        until: LogIndex,
        used_index: u64,
        runtime: Arc<dyn Runtime>,
    ) -> Result<Recovery, StorageError> {
        let mut recovery = Recovery::open_blocking(dir, Arc::new(StdFileSystem), runtime)?;
        if let Some(damage) = recovery.scan.damage {
            return Err(damage);
        }
        if recovery.last().index != until {
            let problem =
                format!("the copy does not end with entry {until}; run the restore again");
            return Err(StorageError::refused(&recovery.dir.path, problem));
        }
        recovery.used_index = Some(used_index);
        Ok(recovery)
    }

    fn open_blocking(
        path: PathBuf,
        fs: Arc<dyn FileSystem>,
        runtime: Arc<dyn Runtime>,
    ) -> Result<Recovery, StorageError> {
        let dir = DataDir::open_any(fs.as_ref(), &path)?;
        if dir.owner.identity.is_witness() {
            return Err(StorageError::refused(&path, crate::witness::HAS_NO_STATE));
        }
        // An interrupted recovery must not be checked like a backup: its directory may lack the sync marker,
        // and `file_list::damage` would count that as damage. Both that directory and a backup from an older
        // release are marked as unfinished, and have no file list. But a recovery always adds an identity to
        // `Owner::former`. So the report is ignored if the directory has a former identity and no file list.
        let is_backup = dir.owner.has_file_list || dir.owner.former.is_empty();
        let not_whole = file_list::damage(fs.as_ref(), &path, &dir.owner)?.filter(|_| is_backup);
        let mut scan = match Scan::of(fs.as_ref(), &path, &dir.owner) {
            Ok(scan) => scan,
            Err(error) => return Err(not_whole.unwrap_or(error)),
        };
        scan.damage = not_whole.or(scan.damage.take());
        let empty = || LogState::first_start(Configuration::default());
        let state = scan.log.state.clone().unwrap_or_else(empty);
        let mut recovery = Recovery { dir, state, scan, used_index: None, fs, runtime };
        if let Some(EntryId { term, index }) =
            recovery.dir.owner.lost.filter(|lost| *lost > recovery.last())
        {
            let problem = format!(
                "its repair is not complete: the log ended with entry {index} of term {term}"
            );
            recovery.scan.damage.get_or_insert(StorageError::damaged(&path, 0, &problem));
        }
        if recovery.configuration().members().is_empty() {
            if let Some(damage) = recovery.scan.damage {
                return Err(
                    damage.with_advice("no usable data is left; use another full node or a backup")
                );
            }
            let problem =
                "its node has never been a member of a cluster, so there is no data to recover";
            return Err(StorageError::refused(&path, problem));
        }
        if recovery.stub().is_some() && recovery.state_folder().is_emptied()? {
            let problem =
                "the database in its folder `state` is lost; use another full node or a backup";
            return Err(StorageError::refused(&path, problem));
        }
        Ok(recovery)
    }

    fn state_folder(&self) -> StateFolder {
        StateFolder::new(Arc::clone(&self.fs), &self.dir.path)
    }

    /// Returns the newest snapshot if it is a stub, which means that the state is only in a database.
    fn stub(&self) -> Option<&SnapshotMeta> {
        self.scan
            .snapshot
            .as_ref()
            .filter(|it| snapshots::is_stub(&*self.fs, &self.dir.path, it.last))
    }

    /// The identity of the data directory.
    #[must_use]
    pub fn identity(&self) -> Identity {
        self.dir.owner.identity
    }

    /// The last entry that the survivor holds.
    ///
    /// If there are several survivors, recover the one with the greatest last entry: compare the
    /// terms first, and the indices only if the terms are equal. Voters compare the logs of
    /// candidates in the same way (§5.4.1).
    #[must_use]
    pub fn last(&self) -> EntryId {
        self.received().map_or(self.state.terms.last(), |snapshot| snapshot.last)
    }

    /// The last index that the survivor knew to be committed.
    #[must_use]
    pub fn commit(&self) -> LogIndex {
        let snapshot = self.scan.snapshot.as_ref().map_or(LogIndex::ZERO, |meta| meta.last.index);
        self.state.hard_state.commit.max(snapshot)
    }

    /// The last configuration that the survivor holds.
    #[must_use]
    pub fn configuration(&self) -> &Configuration {
        if let Some(snapshot) = self.received().filter(|s| !s.configuration.voters().is_empty()) {
            return &snapshot.configuration;
        }
        self.state.configuration()
    }

    /// Returns the newest snapshot if its last entry is not in the log. In that case the node has received
    /// the snapshot from a leader (§7), but has not yet replaced its log with the snapshot.
    fn received(&self) -> Option<&SnapshotMeta> {
        self.scan.snapshot.as_ref().filter(|meta| !self.state.terms.contains(meta.last))
    }

    /// Starts a new cluster with a new id. This node becomes the only voter, with a new
    /// incarnation (a random number that identifies its data directory). All entries of the node
    /// count as committed.
    ///
    /// The state machine must not see an index that was already used by the lost nodes, or by a cluster that
    /// was restored earlier. So [`crate::Context::index`] jumps ahead to the number of microseconds since
    /// 1970 ([`Runtime::wall_time`]). If that number is not above the current index, the index jumps ahead by
    /// at least 2^32 instead.
    ///
    /// The other `members` become learners. Start them with empty data directories, and make them
    /// voters later. Usually, `members` contains only this node.
    ///
    /// After a crash during this call, the directory is either unchanged, or can be opened only by
    /// another recovery. In both cases, run the recovery again.
    ///
    /// # Errors
    /// [`StorageError::Refused`] if the node is not among `members`, or the clock is not set. In that case,
    /// nothing has changed. After any other error, run the recovery again.
    pub async fn begin_cluster(self, members: &Cluster) -> Result<Recovered, StorageError> {
        let node = self.identity().node;
        self.begin_cluster_as(node, members).await
    }

    /// Like [`Recovery::begin_cluster`], but also changes the directory's node id to `node`.
    ///
    /// # Errors
    /// As for [`Recovery::begin_cluster`].
    pub async fn begin_cluster_as(
        self,
        node: NodeId,
        members: &Cluster,
    ) -> Result<Recovered, StorageError> {
        if members.address(node).is_none() {
            let problem = format!("its node {node} is not among the members {members}");
            return Err(StorageError::refused(&self.dir.path, problem));
        }
        skip::clock_micros(self.runtime.as_ref())
            .map_err(|problem| StorageError::refused(&self.dir.path, problem))?;
        let members = members.clone();
        let runtime = Arc::clone(&self.runtime);
        let path = self.dir.path.clone();
        let work = move || self.begin_blocking(node, &members);
        blocking_with_cause(runtime.as_ref(), "recover storage", work)
            .await
            .map_err(|why| StorageError::unfinished(&path, why))?
    }

    fn begin_blocking(
        mut self,
        node: NodeId,
        members: &Cluster,
    ) -> Result<Recovered, StorageError> {
        let last = self.last();
        let commit = self.commit();
        let identity = Identity {
            cluster: self.identity().cluster.successor(self.runtime.random()),
            incarnation: Incarnation(self.runtime.random()),
            node,
        };
        self.forget_unused_identities();
        // The identity must change before the log. In the other order, a crash between the two
        // steps would leave a node that still belongs to the old cluster, but has an entry that the
        // old cluster never created.
        self.dir.begin_recovery(self.fs.as_ref(), identity)?;
        file_list::remove(self.fs.as_ref(), &self.dir.path)?;
        super::baseline::adopt_shapes(self.fs.as_ref(), &self.dir.path)?;
        self.scan.remove_damage(self.fs.as_ref(), self.runtime.as_ref(), &self.dir)?;
        let options = FileStorageOptions::new(&self.dir.path, None, identity.node);
        let env = Env::new(options, Arc::clone(&self.fs), Arc::clone(&self.runtime));
        let log = Wal::open(&env, &self.dir.path, &self.dir.owner, None)?;
        let snapshot = self.scan.snapshot.as_ref().map(|meta| meta.last);
        let skipped =
            skip::so_far(self.fs.as_ref(), &self.dir.path, snapshot, &log.reader, last.index)?;
        log.write(&self.write(identity, members, skipped))?;
        drop(log);
        self.dir.finish_recovery(self.fs.as_ref())?;
        Ok(Recovered { identity, last, commit })
    }

    /// If the list of former identities is full, removes the ones that no segment header refers to.
    fn forget_unused_identities(&mut self) {
        let owner = self.dir.owner.clone();
        let is_used = |identity: &Identity| {
            let former = owner.former.iter().filter(|other| *other != identity).copied().collect();
            let without = Owner { former, ..owner.clone() };
            Replay::read(self.fs.as_ref(), &self.dir.path.join(LOG), &without).is_err()
        };
        if owner.former.len() >= FORMER_MAX {
            self.dir.owner.former = owner.former.iter().copied().filter(is_used).collect();
        }
    }

    /// Returns the write that makes the survivor the only voter.
    fn write(&self, identity: Identity, members: &Cluster, skipped: Option<u64>) -> Write {
        let last = self.last();
        let term = last.term.max(self.state.hard_state.term).next();
        let id = EntryId::new(term, last.index.next());
        let (voters, learners): (Vec<_>, Vec<_>) = members
            .addresses()
            .map(|(id, address)| match id == identity.node {
                true => Member::of_incarnation(id, identity.incarnation, address),
                false => Member::new(id, address),
            })
            .partition(|member| member.id == identity.node);
        let configuration = Configuration::of_members(voters, [], learners);
        let second = EntryId::new(term, id.index.next());
        let begin = skip::payload(second.index, skipped, self.used_index, self.runtime.as_ref())
            .stamp(Duration::ZERO);
        Write {
            id: WriteId(0),
            reset: self.received().cloned(),
            // The database may contain the effects of entries that this recovery, or an interrupted one, has
            // deleted from the log. A new node that applied the log from its start would lack these effects,
            // and so get a different state. So if the snapshot is a stub, the log is compacted up to the
            // stub. New nodes then receive the state of the database instead of the old entries.
            compact: self
                .stub()
                .filter(|_| self.received().is_none())
                .filter(|stub| stub.last.index > self.state.start.last.index)
                .cloned(),
            entries: vec![
                Entry { id, payload: Payload::Configuration(configuration) },
                Entry::command(second, begin),
            ]
            .into(),
            hard_state: Some(HardState { term, vote: None, commit: second.index }),
        }
    }
}

impl fmt::Debug for Recovery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Recovery").field("dir", &self.dir).finish_non_exhaustive()
    }
}

impl fmt::Display for Recovered {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Recovered { identity: Identity { cluster, node, .. }, last, commit } = self;
        write!(
            f,
            "node {node} is the only voter of the new cluster {cluster}; entries up to {commit} are known to have been \
             committed in the old one; later entries that other nodes acknowledged may be lost, or replaced by what this log \
             holds up to entry {} of term {}",
            last.index, last.term
        )?;
        let first = commit.next();
        if first > last.index {
            return Ok(());
        }
        let (entries, them) = match first == last.index {
            true => (format!("entry {first} counts"), "it"),
            false => (format!("the entries from {first} to {} count", last.index), "them"),
        };
        write!(f, "; {entries} as committed, even if the old cluster had not committed {them}")
    }
}
