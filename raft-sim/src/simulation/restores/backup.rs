//! Makes, damages and restores a backup, with the library's own functions on simulated disks.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{Either, select};
use raft_rsm::raft_core::{EntryId, HardState, LogIndex, NodeId, WriteId};
use raft_rsm::storage::fs::FileSystem;
use raft_rsm::storage::{Inspection, Recovery, StorageError};
use raft_rsm::{Client, ClientOptions, Status, with_causes};

use super::Found;
use crate::cluster::AnyCluster;
use crate::disk::Disk;
use crate::event::{Crash, Event};
use crate::expected_errors::is_database_unfit_for_backup;
use crate::observed::{FOLDER_FILE, ObservedStorage, last_in_file};
use crate::random::Random;
use crate::runtime::Inline;

/// The path of the data directory on each node's disk. A backup has the same path on a disk of its
/// own.
const DATA: &str = "/data";

/// The number of the client that fetches a backup.
const CLIENT: u64 = 900_000;

/// How long the operator waits for a backup over the network.
const DOWNLOAD_MAX: Duration = Duration::from_secs(4);

/// The files of a directory, by their paths.
type Files = BTreeMap<PathBuf, Vec<u8>>;

#[derive(Clone)]
pub(super) struct Backup {
    files: Files,
    /// The last entry of the backup.
    pub(super) last: EntryId,
    /// The last index that the backup's snapshot or database covers.
    pub(super) snapshot: LogIndex,
    /// Up to this index, the entries were on the node's disk and known to be committed.
    pub(super) commit: LogIndex,
    /// The file and the offset of a log byte that the simulator damages before the recovery.
    damage: Option<(PathBuf, usize)>,
    /// How many times the operator runs the recovery before the node starts.
    recoveries: u32,
}

impl Backup {
    /// Backs up a node, which may be running. The inner error means that the library has refused
    /// the backup.
    pub(super) fn of(cluster: &AnyCluster, node: NodeId) -> Result<Result<Backup, String>, Found> {
        let back_up = |files: &Files| {
            let target = Disk::new(Random::new(0));
            cluster
                .program()
                .back_up(cluster, node, disk_with(files)?, &target)
                .map(|copy| (copy, target))
        };
        let mut files = files_of(&cluster.disk(node));
        let (copy, target) = match back_up(&files) {
            Ok(made) => made,
            // It is a violation if the library refuses to back up an intact database. The exception is a node
            // whose files were replaced by copies while it ran. That node goes on saving to the original,
            // unlinked database, so the file in its directory really is outdated.
            Err(refusal)
                if refuses_intact_database(&refusal, &files)
                    && !cluster.has_damaged_rows(node)
                    && !cluster.disk(node).files_are_replaced() =>
            {
                return Err(lost(format!("node {node}: {refusal}")));
            }
            Err(refusal) => return Ok(Err(refusal.to_string())),
        };
        for (path, _) in &copy.database {
            files.get_mut(path).and_then(Vec::pop);
            if back_up(&files).is_ok() {
                return Err(lost(format!("node {node} is backed up with a damaged database")));
            }
        }
        Backup::checked(cluster, node, cluster.status(node), copy, &target).map(Ok)
    }

    /// Like [`Backup::of`], but a client fetches the files while the node works and the faults go on.
    pub(super) async fn over_network(
        cluster: &AnyCluster,
        node: NodeId,
    ) -> Result<Result<Backup, String>, Found> {
        let connector = cluster.network().connector(CLIENT);
        let runtime = cluster.world_runtime(CLIENT);
        let client = Client::<()>::new(connector, runtime, ClientOptions::default());
        let target = Disk::new(Random::new(0));
        let life = cluster.life(node);
        let status = cluster.status(node);
        let download = client.back_up_through_memory(node, target.mount(), Path::new(DATA));
        // At any time during the download, the client may ask a node with a database for a snapshot. So a
        // request is recorded both before and after the download.
        cluster.snapshot_is_requested(node);
        let ended = select(download.boxed(), cluster.sleep(DOWNLOAD_MAX)).await;
        cluster.snapshot_is_requested(node);
        match ended {
            Either::Left((Ok(copy), _)) => {
                // If the node has restarted meanwhile, its earlier status does not show which entries the
                // backup must contain, because the node may run on an old copy of its disk now.
                let status = status.filter(|_| cluster.life(node) == life);
                Backup::checked(cluster, node, status, copy, &target).map(Ok)
            }
            Either::Left((Err(refusal), _)) => Ok(Err(with_causes(&refusal))),
            Either::Right(_) => Ok(Err("the operator gives up".to_owned())),
        }
    }

    /// Checks that the backup `copy`, which is on the disk `target`, contains all entries that were committed
    /// and durable according to `status`. `status` is the node's status from before the backup.
    fn checked(
        cluster: &AnyCluster,
        node: NodeId,
        status: Option<Status>,
        copy: Inspection,
        target: &Disk,
    ) -> Result<Backup, Found> {
        let last = copy.last();
        let status = status.filter(|own| own.incarnation == copy.identity.incarnation);
        // If the node's files were replaced, it writes to the unlinked originals until it notices the
        // replacement. Its status then does not describe the files in the backup.
        let status = status.filter(|_| !cluster.disk(node).files_are_replaced());
        let commit = status.map_or(LogIndex::ZERO, |status| status.commit.min(status.durable));
        if last.index < commit {
            return Err(lost(format!(
                "node {node} had entry {commit} on its disk, but its backup ends at {last}"
            )));
        }
        let snapshot = copy.snapshot.map_or(LogIndex::ZERO, |file| file.last.index);
        let damaged = || lost(format!("the backup of node {node} has a damaged database"));
        let database = target.read_file(FOLDER_FILE.as_ref());
        let database = database.map(|file| last_in_file(&file).ok_or_else(damaged)).transpose()?;
        let snapshot = database.map_or(snapshot, |last| last.index.max(snapshot));
        let commit = copy.state.map_or(commit, |state| commit.max(state.hard_state.commit));
        Ok(Backup { files: files_of(target), last, snapshot, commit, damage: None, recoveries: 1 })
    }

    /// Returns the wall time of each recovery, if the first one is at `first`.
    pub(super) fn recovery_times(&self, first: Duration) -> impl Iterator<Item = Duration> {
        (0..self.recoveries).map(move |number| first + number * Duration::from_millis(1))
    }

    /// Returns the last index of the restored log that the snapshot or the database covers.
    pub(super) fn covered(&self) -> LogIndex {
        self.snapshot.min(self.last.index)
    }

    /// Returns a copy of this backup with one damaged byte in its log. The operator accepts the resulting
    /// loss of entries. Returns `None` if the library finds no usable data in the damaged copy.
    pub(super) fn with_damaged_log(&self, random: &mut Random) -> Option<Backup> {
        let log = Path::new(DATA).join("log");
        let segments: Vec<_> = self.files.iter().filter(|(it, _)| it.starts_with(&log)).collect();
        // The draw prefers late segments and late bytes, because damage early in the log often leaves no
        // entry after the snapshot.
        let mut late = |count| random.index(count).max(random.index(count));
        let (path, bytes) = *segments.get(late(segments.len()))?;
        let damaged = Backup { damage: Some((path.clone(), late(bytes.len()))), ..self.clone() };
        let recovery = damaged.open_on(&Disk::new(Random::new(0)), Duration::ZERO, 0).ok()?;
        let recoveries = *random.choose(&[1, 1, 2, 3]);
        Some(Backup { last: recovery.last(), commit: recovery.commit(), recoveries, ..damaged })
    }

    /// Damages a copy of the backup as an interrupted or faulty transfer would, and checks that the
    /// library refuses to restore it. Returns a description of the damage.
    pub(super) fn refuses_damage(&self, random: &mut Random) -> Result<String, Found> {
        let mut files = self.files.clone();
        files.retain(|_, bytes| !bytes.is_empty());
        let mut order: Vec<PathBuf> = files.keys().cloned().collect();
        random.shuffle(&mut order);
        // The first file in `order` is truncated or changed. The others are removed, as if an
        // archive was cut short.
        order.truncate(1 + random.index(order.len()));
        let first = &order[0];
        let missing = &order[1..];
        files.retain(|path, _| !missing.contains(path));
        let bytes = files.entry(first.clone()).or_default();
        let at = random.index(bytes.len());
        match random.chance(0.8) {
            true => bytes.truncate(at),
            false => bytes[at] ^= 1 << random.index(8),
        }
        let damage = format!("{} at byte {at}, without {missing:?}", first.display());
        match copy(&files, Disk::new(Random::new(0)).mount()) {
            Ok(_) => Err(lost(format!("a backup is restored despite its damage: {damage}"))),
            Err(_) => Ok(damage),
        }
    }

    /// Restores the backup on the disk of `node`, whose power may fail meanwhile. Returns the events
    /// that tell the checkers which log the node has.
    pub(super) fn restore(
        &self,
        cluster: &AnyCluster,
        node: NodeId,
        wall_time: Duration,
        random: &mut Random,
    ) -> Result<Vec<Event>, Found> {
        let disk = cluster.disk(node);
        disk.cut_within_work(u32::try_from(random.index(100)).unwrap_or(0), Crash::PowerLost);
        let mut attempt = || self.restore_on(cluster, node, wall_time, random.next());
        let mut restored = attempt();
        if disk.was_cut().is_some() {
            disk.wipe();
            restored = attempt();
        }
        // A restored directory must survive a power loss.
        disk.end_life(Crash::PowerLost);
        restored.map_err(|error| {
            lost(format!("a whole backup is not restored: {}", with_causes(&*error)))
        })
    }

    /// Copies the backup to `disk`, and begins the recovery.
    fn open_on(
        &self,
        disk: &Disk,
        wall_time: Duration,
        seed: u64,
    ) -> Result<Recovery, Box<dyn std::error::Error>> {
        let fs = disk.mount();
        copy(&self.files, Arc::clone(&fs))?;
        let runtime = tool_runtime(wall_time, seed);
        let opened = if let Some((path, at)) = &self.damage {
            let file = fs.open(path)?;
            file.write_at(&[!self.files[path][*at]], *at as u64).and_then(|()| file.sync())?;
            Recovery::open_accepting_loss(DATA, fs, runtime).now_or_never()
        } else {
            Recovery::open(DATA, fs, runtime).now_or_never()
        };
        Ok(opened.ok_or("the recovery waits")??)
    }

    fn restore_on(
        &self,
        cluster: &AnyCluster,
        node: NodeId,
        wall_time: Duration,
        seed: u64,
    ) -> Result<Vec<Event>, Box<dyn std::error::Error>> {
        let disk = &cluster.disk(node);
        let members = format!("{node}=restored:1").parse()?;
        let recover = self.open_on(disk, wall_time, seed)?.begin_cluster_as(node, &members);
        recover.now_or_never().ok_or("the recovery waits")??;
        for (number, time) in (0..).zip(self.recovery_times(wall_time)).skip(1) {
            let opened = Recovery::open(DATA, disk.mount(), tool_runtime(time, seed ^ number));
            let again = async { opened.await?.begin_cluster(&members).await };
            again.now_or_never().ok_or("the recovery waits")??;
        }

        let found = copy(&files_of(disk), Disk::new(Random::new(0)).mount())?;
        cluster.set_cluster_id(found.identity.cluster);
        let start = found.state.as_ref().ok_or("it has no log")?.start.last;
        let entries = found.entries(start.index.next(), found.last().index, usize::MAX)?;
        let id = WriteId(0);
        let entries = entries.iter().flatten().map(ObservedStorage::summary).collect();
        Ok(vec![
            Event::Started {
                node,
                hard_state: HardState::default(),
                start,
                last: start,
                runs: Vec::new(),
            },
            Event::WriteBegan { node, id, reset: None, compact: None, entries, hard_state: None },
            Event::WriteEnded { node, id, error: None },
            Event::Crashed { node, crash: Crash::Killed },
        ])
    }
}

/// Returns whether the library has wrongly refused to back up an intact database. Such a database must always
/// fit its log, except between a recovery and the next start.
fn refuses_intact_database(refusal: &StorageError, files: &Files) -> bool {
    files.get(Path::new(FOLDER_FILE)).and_then(|file| last_in_file(file)).is_some()
        && is_database_unfit_for_backup(refusal)
}

fn lost(problem: String) -> Found {
    ("durability".to_owned(), problem)
}

fn files_of(disk: &Disk) -> Files {
    let paths = disk.files().into_iter().filter(|path| path.starts_with(DATA));
    paths.filter_map(|path| disk.read_file(&path).map(|bytes| (path, bytes))).collect()
}

/// Backs up a directory that contains `files` to the same path in `target`.
fn copy(files: &Files, target: Arc<dyn FileSystem>) -> Result<Inspection, StorageError> {
    Inspection::back_up_between(disk_with(files)?, Path::new(DATA), target, Path::new(DATA))
}

fn disk_with(files: &Files) -> Result<Arc<dyn FileSystem>, StorageError> {
    let source = Disk::new(Random::new(0)).mount();
    let dir = Path::new(DATA);
    let write = |(path, bytes): (&PathBuf, &Vec<u8>)| -> io::Result<()> {
        // The directories may exist already.
        let _ = (source.create_dir(dir), path.parent().map(|parent| source.create_dir(parent)));
        source.create(path)?.write_at(bytes, 0)
    };
    let failed = |source| StorageError::Io { action: "fill", path: dir.to_owned(), source };
    files.iter().try_for_each(write).map_err(failed)?;
    Ok(source)
}

/// Returns the runtime for the operator's recovery tool.
fn tool_runtime(wall_time: Duration, seed: u64) -> Arc<Inline> {
    Inline::new(wall_time, !seed, seed)
}
