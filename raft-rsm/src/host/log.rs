//! The log that all groups of a host share. One record, with one sync, holds the changes of many groups.
//!
//! A replica puts each change into a queue, and waits. One task takes the waiting changes, appends them as
//! one record, syncs the record, and only then answers the replicas. An earlier answer would let a replica
//! acknowledge an entry or a vote that a power failure can still erase.
//!
//! The files of this folder use these terms:
//!
//! - The *list* of a record describes its changes, with one *section* per change. The entries, and
//!   small snapshot images, follow the list as *pieces*, each with its own checksum.
//! - A *base* is a section that holds a group's label and the whole state of its log, without the entries.
//! - Data is *live* while a group still needs it. It is *dead* after it was compacted, replaced or deleted.
//!   Padding is always dead.
//! - A *move* copies live data from the oldest segment into a new record, so that the segment can be
//!   removed.
//!
//! | file | contents |
//! |---|---|
//! | `record.rs` | the binary format of a record |
//! | `segments.rs` | the files of the log |
//! | `lists.rs` | a third copy of each record's list, in case the disk loses a sector |
//! | `index.rs` | each group's state, and the locations of its data |
//! | `replay.rs` | reads the log when the host starts |
//! | `queue.rs` | the work that waits for the log's task |
//! | `request.rs` | a change that waits in the queue |
//! | `writer.rs` | appends and syncs records, and handles a full disk |
//! | `lengths.rs` | the lengths of the older segments |
//! | `space.rs` | reserves disk space for votes, moves and deletions |
//! | `moves.rs` | moves the live data out of the oldest segment |
//! | `group.rs` | the [`crate::Storage`] of one replica |
//! | `images.rs` | the snapshots of a replica: small ones in the log, and large ones in files |
//! | `damage.rs` | finds and removes the damaged data of one replica |
//! | `copies.rs` | turns a replica into an ordinary data directory and back, for backups |
//! | `salvage.rs` | reads the intact part of a damaged replica |
//! | `stopped.rs` | reads the log of a stopped host |

mod copies;
mod damage;
mod group;
mod images;
mod index;
mod lengths;
mod lists;
mod moves;
mod queue;
mod record;
mod replay;
mod request;
mod salvage;
mod segments;
mod space;
mod stopped;
#[cfg(test)]
mod tests;
mod writer;

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::mem;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use raft_core::{Configuration, EntryId, NodeId};
use tracing::Instrument;

use self::group::Flags;
pub(crate) use self::group::ReplicaStorage;
use self::index::{Index, Log, base};
use self::queue::Queue;
use self::record::{BYTES_MAX, Change, Sections};
use self::replay::{Mending, Replay};
use self::request::IfFull;
pub(crate) use self::salvage::SALVAGE;
use self::segments::Segments;
use self::space::Purpose;
pub(crate) use self::stopped::StoppedLog;
use self::writer::Writer;
use crate::identity::{GroupId, Identity, Incarnation};
use crate::runtime::{blocking, within};
use crate::storage::append::{AppendError, WRITE_AGAIN};
use crate::storage::data_dir::{
    DataDir, IDENTITY, LOG, Owner, SHARED, check_belongs, has_node_files, is_clutter,
};
use crate::storage::log_state::LogState;
use crate::storage::room::SharedRoom;
use crate::storage::wal::SyncMarker;
use crate::storage::{Env, StorageError, file, file_check, old_files, reserve};
use crate::sync::{Watch, Watcher, lock};
use crate::{Quoted, with_causes};

/// The name of the parent folder of the per-group folders. A group has its own folder only if it has a large
/// snapshot or a database.
const GROUPS: &str = "groups";

/// A segment must hold several records. Otherwise a move could not put the live data of two padded records into one,
/// and the log would move data for ever without getting shorter.
const SEGMENT_BYTES_MIN: u64 = 8 * reserve::BLOCK_BYTES;

/// How often the log checks its files and the free disk space.
const CHECK_EACH: Duration = Duration::from_millis(500);

/// The advice that an operator gets if damage to the log may have erased the replicas' votes.
const DISK_IS_LOST: &str = "the host may have lost votes; start it with an empty directory, and it gets \
                            its replicas back; restore a backup of each group that has no majority without it";

pub(crate) struct SharedLog {
    /// `env.options.dir` is the [`SHARED`] folder inside the host's directory.
    env: Env,
    pub(crate) identity: Identity,
    segments: Segments,
    queue: Mutex<Queue>,
    /// `None` after the log has stopped. This mutex is held for the whole duration of a write. Code that
    /// locks both `writer` and `index` must lock `writer` first.
    writer: Mutex<Option<Writer>>,
    /// The locked directory. The writer and each [`GroupClaim`] hold a strong reference to it. The directory
    /// stays locked against other processes until the last of these references is dropped.
    dir: Weak<DataDir>,
    index: Mutex<Index>,
    usage: Mutex<Usage>,
    room: Arc<SharedRoom>,
    /// The total size of the temporary replica copies that are being written for backups (`copies.rs`).
    exporting_bytes: AtomicU64,
    /// When the log's task began its current write or check. `None` while the task is idle.
    busy_since: Mutex<Option<Duration>>,
    /// The groups in whose data a read has met damage, until the healing task takes them.
    damaged: Mutex<BTreeSet<GroupId>>,
    /// Why the log has stopped, if an error was the cause.
    failure: Arc<Watch<Option<String>>>,
}

#[derive(Copy, Clone, Debug, Default)]
pub(crate) struct Usage {
    /// The total size of all segment files.
    pub(crate) bytes: u64,
    /// An estimate of how much of `bytes` the groups still need.
    pub(crate) live_bytes: u64,
    /// How many more bytes of entries or snapshots fit on the disk.
    pub(crate) room_bytes: u64,
    /// The number of syncs done for writes since the log was opened.
    pub(crate) syncs: u64,
}

/// A replica's exclusive right to change the data of its group.
///
/// The claim prevents a late write by a stopped replica from changing the stored state after a new replica
/// has loaded that state. The replica's storage holds the claim, and so does each of its queued changes. The
/// host cannot start another replica of the group until all these holders have been dropped.
struct GroupClaim {
    group: GroupId,
    /// The value that [`crate::Storage::log_bytes`] returns. The writer keeps it up to date, so that the
    /// replica can read it without locking the index.
    log_bytes: AtomicU64,
    /// Held while the group's snapshot files are changed or opened, so that no file is removed just before a
    /// reader opens it.
    files: Mutex<()>,
    flags: Flags,
    /// Keeps the host's directory locked. `None` if the log was opened only for reading.
    _dir: Option<Arc<DataDir>>,
}

/// The result of one attempt to write the waiting changes.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
enum Flushed {
    /// One record has been written and synced, and its changes have been answered.
    Record,
    /// No change was waiting, and no move was due.
    Nothing,
    /// The disk is full. The attempt can be repeated later.
    Full,
    /// The log has stopped, and writes nothing more.
    Stopped,
}

impl SharedLog {
    /// Opens or creates the log. `env.options.dir` must be the host's directory. This function blocks.
    pub(crate) fn open(env: &Env) -> Result<Arc<SharedLog>, StorageError> {
        let host = &env.options;
        let mut env = env.clone();
        env.options.dir = host.dir.join(SHARED);
        env.options.segment_bytes =
            env.options.segment_bytes.clamp(SEGMENT_BYTES_MIN, BYTES_MAX as u64);
        let dir = Arc::new(match is_new(&host.dir, &env)? {
            true => create(&env)?,
            false => DataDir::open_or_advise(&*env.fs, &env.options.dir, DISK_IS_LOST)?,
        });
        // Pass the host's options instead of `env.options`, so that an error message shows the host's
        // directory rather than the log's subfolder.
        check_belongs(dir.owner.identity, host)?;
        old_files::protect(&*env.fs, &host.dir, &[SHARED, GROUPS])?;
        let identity = dir.owner.identity;
        let (segments, replay) = read_log(&env, identity, Mending::write)?;
        let writer = reserve::at_start(&env, || Writer::open(&env, &dir, &segments, &replay))?;
        let mut log = SharedLog::without_writer(env, identity, segments, replay.index);
        log.writer = Mutex::new(Some(writer));
        log.dir = Arc::downgrade(&dir);
        if let Some(writer) = lock(&log.writer).as_mut() {
            writer.check(&log)?;
        }
        Ok(Arc::new(log))
    }

    fn without_writer(env: Env, identity: Identity, segments: Segments, index: Index) -> SharedLog {
        SharedLog {
            env,
            identity,
            segments,
            queue: Mutex::default(),
            writer: Mutex::default(),
            dir: Weak::new(),
            index: Mutex::new(index),
            usage: Mutex::default(),
            room: Arc::default(),
            exporting_bytes: AtomicU64::new(0),
            busy_since: Mutex::default(),
            damaged: Mutex::default(),
            failure: Arc::default(),
        }
    }

    /// Starts the task that writes the records. The task ends when the log stops.
    pub(crate) fn start(self: &Arc<Self>) {
        let log = Arc::clone(self);
        let runtime = &self.env.runtime;
        if let Some(writer) = lock(&self.writer).as_mut() {
            writer.marker.start_syncs(runtime);
        }
        runtime
            .spawn("shared log", Box::pin(async move { log.write_all().await }.in_current_span()));
    }

    /// Writes records until the log stops.
    ///
    /// This loop is an async task, so the runtime runs all replicas that have work to do before the loop
    /// writes. All their changes then go into one record. A dedicated thread would instead wake at the first
    /// change, and write that change alone.
    async fn write_all(self: &Arc<Self>) {
        let runtime = &*self.env.runtime;
        let mut check_at = runtime.now() + CHECK_EACH;
        let mut has_written = false;
        loop {
            // A write can leave enough dead data to make moves worthwhile. In that case the task starts the
            // next record at once, without waiting for a replica to queue a change.
            let has_moves = has_written && self.may_free();
            if !has_moves {
                let work = poll_fn(|cx| self.poll_queue(cx, Queue::has_work));
                within(runtime, check_at.saturating_sub(runtime.now()), work).await;
            }
            let log = Arc::clone(self);
            let awaiting_check = mem::take(&mut lock(&self.queue).awaiting_check);
            let checks = runtime.now() >= check_at || !awaiting_check.is_empty();
            if checks {
                check_at = runtime.now().saturating_add(CHECK_EACH);
            }
            let flush = move || log.flush(&mut lock(&log.writer), checks);
            *lock(&self.busy_since) = Some(runtime.now());
            let flushed = blocking(runtime, "write", flush).await;
            *lock(&self.busy_since) = None;
            awaiting_check.into_iter().for_each(|caller| _ = caller.send(()));
            match flushed {
                Ok(Flushed::Record) => has_written = true,
                Ok(Flushed::Nothing) => has_written = false,
                // `Err` means that the flush has panicked. The next flush then finds `Writer::is_busy`
                // still set, and stops the log.
                Ok(Flushed::Full | Flushed::Stopped) | Err(_) => {
                    let is_closed = lock(&self.queue).is_closed;
                    if is_closed {
                        return;
                    }
                    let is_wanted = poll_fn(|cx| self.poll_queue(cx, Queue::wants_check));
                    within(runtime, WRITE_AGAIN, is_wanted).await;
                    check_at = Duration::ZERO;
                }
            }
        }
    }

    /// Returns whether the log has so much dead data that its oldest segment is worth freeing. Freeing a
    /// segment means writing its live data again, so the log normally waits until more than half of all data
    /// is dead. If the disk is nearly full, the log waits only until about a third is dead.
    fn may_free(&self) -> bool {
        let usage @ Usage { bytes, live_bytes, .. } = self.usage();
        let segment_bytes = self.env.options.segment_bytes;
        match self.is_short(usage) {
            true => bytes > live_bytes + live_bytes / 2 + reserve::reserve_bytes(&self.env),
            false => bytes > 2 * (live_bytes + segment_bytes),
        }
    }

    /// Returns whether the disk has room for less than one segment. The log then favours saving space over
    /// speed.
    fn is_short(&self, usage: Usage) -> bool {
        usage.room_bytes < self.env.options.segment_bytes
    }

    /// Writes at most one record, and stops the log after any error. `slot` is the content of the locked
    /// `self.writer`. If `checks` is true, the writer first checks its files and measures the free space.
    fn flush(&self, slot: &mut Option<Writer>, checks: bool) -> Flushed {
        let Some(writer) = slot.as_mut() else { return Flushed::Stopped };
        let has_panicked = mem::replace(&mut writer.is_busy, true);
        let flushed = match has_panicked {
            true => Err(StorageError::Stopped),
            false if checks => writer.check(self).and_then(|()| writer.flush(self)),
            false => writer.flush(self),
        };
        writer.is_busy = false;
        flushed.unwrap_or_else(|error| {
            let host = self.identity.node;
            let problem = with_causes(&error);
            tracing::error!(%host, %problem, "the shared log has stopped; check the disk, and restart the host");
            self.failure.set(Some(problem));
            self.stop(slot);
            Flushed::Stopped
        })
    }

    /// Refuses all changes from now on. The directory stays locked until all replicas have ended.
    pub(crate) async fn close(self: &Arc<Self>) {
        let log = Arc::clone(self);
        let _ =
            blocking(&*self.env.runtime, "write", move || log.stop(&mut lock(&log.writer))).await;
    }

    fn stop(&self, slot: &mut Option<Writer>) {
        let closed = Queue { is_closed: true, ..Queue::default() };
        let Queue { requests, waker, .. } = mem::replace(&mut *lock(&self.queue), closed);
        *slot = None;
        // Dropping a request closes its reply channel, so the waiting `write` or `write_now` call fails with
        // the error from `SharedLog::stopped`.
        drop(requests);
        self.failure.close();
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Completes when the log has stopped. Yields the error that stopped the log, if any.
    pub(crate) fn failure(&self) -> impl Future<Output = Option<String>> + use<> {
        let watcher = Watcher::new(&self.failure);
        async move { watcher.until(Option::is_some).await.flatten() }
    }

    pub(crate) fn problem(&self) -> Option<String> {
        self.failure.read(Clone::clone)
    }

    /// Returns the error to report for a change that was dropped because the log has stopped.
    fn stopped(&self) -> StorageError {
        let Some(problem) = self.problem() else { return StorageError::Stopped };
        StorageError::refused(&self.env.options.dir, format!("{problem}; restart the host"))
    }

    pub(crate) fn usage(&self) -> Usage {
        *lock(&self.usage)
    }

    /// Like [`SharedLog::room_for`], but blocks. The calling thread does the check itself, for the same reason as
    /// in [`SharedLog::write_now`].
    fn room_now_for(&self, wanted_bytes: u64) -> u64 {
        if self.usage().room_bytes < wanted_bytes {
            self.flush(&mut lock(&self.writer), true);
        }
        self.usage().room_bytes
    }

    /// Returns how long the current write or check has taken so far. A long time indicates that the disk
    /// hangs. A full disk is not mistaken for a hanging one, because each attempt to write fails at once, and
    /// the pauses between the attempts are not counted.
    pub(crate) fn busy_for(&self, now: Duration) -> Duration {
        lock(&self.busy_since).map_or(Duration::ZERO, |since| now.saturating_sub(since))
    }

    /// Returns each group's label, sorted by group id.
    pub(crate) fn labels(&self) -> Vec<(GroupId, Box<[u8]>)> {
        let index = lock(&self.index);
        let bases = index.groups.iter().filter_map(|(id, group)| Some((*id, group.base.as_ref()?)));
        let mut labels = Vec::from_iter(bases.map(|(id, base)| (id, base.label.clone())));
        labels.sort_unstable();
        labels
    }

    pub(crate) fn label(&self, group: GroupId) -> Option<Box<[u8]>> {
        Some(lock(&self.index).groups.get(&group)?.base.as_ref()?.label.clone())
    }

    pub(crate) fn report_damage(&self, group: GroupId) {
        lock(&self.damaged).insert(group);
    }

    pub(crate) fn take_damaged(&self) -> BTreeSet<GroupId> {
        mem::take(&mut *lock(&self.damaged))
    }

    /// Returns for each host the address at which most of its replicas are recorded. Learners count too, because a
    /// host that has lost its disk may have nothing else. Reads the configurations of at most `replicas_max` replicas,
    /// because writes wait meanwhile.
    pub(crate) fn usual_addresses(&self, replicas_max: usize) -> BTreeMap<NodeId, String> {
        let index = lock(&self.index);
        let logs = index.groups.values().filter_map(|group| group.log()).take(replicas_max);
        let mut counts = BTreeMap::<_, usize>::new();
        for member in logs.flat_map(|log| log.state.configuration().members()) {
            *counts.entry((member.id, &member.address)).or_default() += 1;
        }
        let mut counts = Vec::from_iter(counts);
        counts.sort_by_key(|(_, count)| *count);
        let mut usual = BTreeMap::new();
        usual.extend(counts.into_iter().map(|((host, address), _)| (host, address.clone())));
        usual
    }

    /// Returns the last entry and the latest configuration in a replica's log.
    pub(crate) fn end_of(&self, group: GroupId) -> Option<(EntryId, Configuration)> {
        let index = lock(&self.index);
        let state = &index.groups.get(&group)?.log()?.state;
        Some((state.terms.last(), state.configuration().clone()))
    }

    /// Returns every address under which this host appears in a group's configuration.
    pub(crate) fn own_addresses(&self) -> BTreeSet<String> {
        let index = lock(&self.index);
        let logs = index.groups.values().filter_map(|group| group.log());
        let own = logs.filter_map(|log| log.state.configuration().member(self.identity.node));
        BTreeSet::from_iter(own.map(|member| &member.address)).into_iter().cloned().collect()
    }

    /// Returns the parent folder of the per-group folders.
    pub(crate) fn groups_dir(&self) -> PathBuf {
        self.env.options.dir.with_file_name(GROUPS)
    }

    pub(crate) fn dir_of(&self, group: GroupId) -> PathBuf {
        self.groups_dir().join(group.to_string())
    }

    /// Returns a group's storage, even if this host has no replica of the group yet. This function blocks.
    ///
    /// # Errors
    /// [`StorageError::InUse`] if an earlier storage of this group, or one of its queued changes, still
    /// exists. Another error if the log has stopped and released its directory.
    pub(crate) fn storage(
        self: &Arc<Self>,
        group: GroupId,
    ) -> Result<ReplicaStorage, StorageError> {
        let dir = self.dir.upgrade().ok_or_else(|| self.stopped())?;
        self.claim_group(group, Some(dir))
    }

    fn claim_group(
        self: &Arc<Self>,
        group: GroupId,
        dir: Option<Arc<DataDir>>,
    ) -> Result<ReplicaStorage, StorageError> {
        let mut index = lock(&self.index);
        let data = index.groups.entry(group).or_default();
        if data.claim.strong_count() > 0 {
            return Err(StorageError::InUse { path: self.dir_of(group) });
        }
        let log_bytes = data.log_bytes().into();
        let claim = Arc::new(GroupClaim {
            group,
            log_bytes,
            files: Mutex::default(),
            flags: Flags::default(),
            _dir: dir,
        });
        data.claim = Arc::downgrade(&claim);
        Ok(ReplicaStorage { log: Arc::clone(self), claim })
    }

    /// Deletes the replica of a group, if there is one. Afterwards the log holds only `label` for this
    /// group.
    pub(crate) fn delete(
        &self,
        group: GroupId,
        label: &[u8],
    ) -> impl Future<Output = Result<(), StorageError>> {
        let sections = Sections::default().with(group, base(label, None));
        self.write(sections.with_purpose(Purpose::Deletion), None, IfFull::Wait)
    }

    /// Queues the change at once. The future completes when the change is durable.
    fn write(
        &self,
        sections: Sections,
        claim: Option<&Arc<GroupClaim>>,
        if_full: IfFull,
    ) -> impl Future<Output = Result<(), StorageError>> + use<'_> {
        let answer = self.submit(sections, claim, if_full);
        async { answer.await.unwrap_or_else(|_| Err(self.stopped())) }
    }

    /// Like [`SharedLog::write`], but blocks, and fails on a full disk. The calling thread writes the records
    /// itself. If it waited for the log's task to write them, it would deadlock in the simulator, which runs
    /// no task while blocking work is in progress.
    fn write_now(&self, sections: Sections, claim: &Arc<GroupClaim>) -> Result<(), StorageError> {
        let mut answer = self.submit(sections, Some(claim), IfFull::Fail);
        let mut slot = lock(&self.writer);
        loop {
            match answer.try_recv() {
                Ok(Some(result)) => return result,
                Ok(None) if slot.is_some() => _ = self.flush(&mut slot, false),
                Ok(None) | Err(_) => return Err(self.stopped()),
            }
        }
    }
}

impl ReplicaStorage {
    /// Stores a new replica of the group, in place of any earlier data. `first` is the replica's initial
    /// configuration, which is empty unless the replica is a founder. The future fails on a full disk.
    pub(crate) fn create(
        &self,
        label: &[u8],
        identity: Identity,
        first: Configuration,
    ) -> Result<impl Future<Output = Result<(), StorageError>> + use<'_>, StorageError> {
        let group = self.claim.group;
        let state = LogState::first_start(first.clone());
        let log = Log { identity, former: Vec::new(), state, lost: None };
        let mut sections =
            Sections::default().with(group, Change::Clear).with(group, base(label, Some(&log)));
        if !first.voters().is_empty() {
            sections = sections.with_write(group, file::first_write(first))?;
        }
        let sections = sections.with_purpose(Purpose::Commands);
        Ok(self.log.write(sections, Some(&self.claim), IfFull::Fail))
    }
}

/// Finds and reads the segments. For each one, `mend` is called with the writes that would restore its
/// damaged headers and its records' damaged lists. A read-only caller passes a `mend` that does nothing.
fn read_log(
    env: &Env,
    identity: Identity,
    mend: fn(Mending, &Segments) -> Result<(), StorageError>,
) -> Result<(Segments, Replay), StorageError> {
    let folder = env.options.dir.join(LOG);
    let read = || {
        let marker = SyncMarker::read(&*env.fs, &folder, identity.incarnation)?;
        let segments = Segments::list(Arc::clone(&env.fs), folder.clone(), identity.incarnation)?;
        let marked = marker.map_or(0, |it| it.sequence);
        let replay = Replay::read(&segments, marked, |mending| mend(mending, &segments))?;
        Ok((segments, replay))
    };
    read().map_err(|error: StorageError| {
        error.at_start_of_host(DISK_IS_LOST).with_advice(DISK_IS_LOST)
    })
}

/// Fails if an operator has removed, replaced or truncated the file at `path`. The caller checks the file,
/// and passes the result as `is_same`, which is `Ok(true)` if the file is unchanged.
fn unchanged(path: &Path, is_same: std::io::Result<bool>) -> Result<(), StorageError> {
    let Some(change) = file_check::change(is_same) else { return Ok(()) };
    let problem = format!("{change}; put it back, and restart the host; otherwise {DISK_IS_LOST}");
    Err(StorageError::refused(path, problem))
}

/// Returns whether the host directory `dir` is empty, so that a new log must be created. Fails if `dir` holds
/// other files but no usable log, because the operator may have given a wrong path.
fn is_new(dir: &Path, env: &Env) -> Result<bool, StorageError> {
    let names = env.fs.list(dir).map_err(StorageError::io("open the host's directory", dir))?;
    let shared = env.fs.list(&env.options.dir).unwrap_or_default();
    if shared.iter().any(|name| name == IDENTITY) {
        return Ok(false);
    }
    if has_node_files(&shared) {
        let problem =
            format!("its file 'shared/identity' is missing; put it back; otherwise {DISK_IS_LOST}");
        return Err(StorageError::refused(dir, problem));
    }
    let problem = match names.iter().find(|name| !is_clutter(name) && *name != SHARED) {
        None => return Ok(true),
        Some(_) if names.iter().any(|name| name == IDENTITY) => {
            "it belongs to a single node; give the host an empty directory, and restore a backup as a group: see \
             `raftctl group restore --help`".to_owned()
        }
        Some(name) => format!(
            "it holds {}, but no shared log; check the path, or give the host an empty directory",
            Quoted(name)
        ),
    };
    Err(StorageError::refused(dir, problem))
}

fn create(Env { options, fs, runtime, .. }: &Env) -> Result<DataDir, StorageError> {
    let cluster = options.cluster.ok_or(StorageError::Stopped)?;
    let incarnation = Incarnation(runtime.random());
    let owner = Owner::of(Identity { cluster, node: options.node, incarnation });
    DataDir::create(&**fs, &options.dir, owner, |dir| {
        let segments = Segments::list(Arc::clone(fs), dir.join(LOG), incarnation)?;
        segments.create(1, runtime.random()).map(drop).map_err(AppendError::into_cause)
    })
}
