//! The log that all groups of a host share. One record, with one sync, holds the changes of many groups.
//!
//! | file | contents |
//! |---|---|
//! | `record.rs` | the binary form of a record |
//! | `segments.rs` | the files of the log |
//! | `lists.rs` | copies of the records' lists, which outlast a lost sector |
//! | `index.rs` | the state of each group, and the places of its data |
//! | `replay.rs` | reads the log when the host starts |
//! | `request.rs` | a change that waits for its record |
//! | `writer.rs` | appends and syncs records, also on a full disk |
//! | `lengths.rs` | the lengths of the older segments |
//! | `space.rs` | keeps room for votes, moves and deletions |
//! | `moves.rs` | frees the oldest segment |
//! | `group.rs` | the [`crate::Storage`] of one replica |
//! | `images.rs` | its snapshots: small ones in the log, and large ones in files |
//! | `damage.rs` | finds and removes the damaged data of one replica |
//! | `copies.rs` | turns a replica into an ordinary data directory and back, for backups |
//! | `stopped.rs` | reads the log of a host that does not run |

mod copies;
mod damage;
mod group;
mod images;
mod index;
mod lengths;
mod lists;
mod moves;
mod record;
mod replay;
mod request;
mod segments;
mod space;
mod stopped;
#[cfg(test)]
mod tests;
mod writer;

use std::collections::{BTreeSet, VecDeque};
use std::future::poll_fn;
use std::mem;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures::channel::oneshot;
use raft_core::{Configuration, EntryId};
use tracing::Instrument;

use self::group::Flags;
pub(crate) use self::group::ReplicaStorage;
use self::index::{Index, Log, base};
use self::record::{BYTES_MAX, Change, Sections};
use self::replay::{Mending, Replay};
use self::request::{IfFull, Request};
use self::segments::Segments;
use self::space::Purpose;
pub(crate) use self::stopped::StoppedLog;
use self::writer::Writer;
use crate::codec::refusal::OF_SINGLE_NODE;
use crate::identity::{GroupId, Identity, Incarnation};
use crate::runtime::{blocking, within};
use crate::storage::data_dir::{
    DataDir, IDENTITY, LOG, Owner, SHARED, check_belongs, has_node_files, is_clutter,
};
use crate::storage::log_state::LogState;
use crate::storage::room::SharedRoom;
use crate::storage::wal::SyncMarker;
use crate::storage::{Env, StorageError, file, file_check, reserve};
use crate::sync::{Watch, Watcher, lock};
use crate::{Quoted, with_causes};

/// The folder with the folders of the groups. A group has one only for a large snapshot or a database.
const GROUPS: &str = "groups";

/// The time between two checks of the files and the free space.
const CHECK_EACH: Duration = Duration::from_millis(500);
/// The pause before the next attempt of a write that does not fit on the disk.
const WRITE_AGAIN: Duration = Duration::from_millis(200);

const DISK_IS_LOST: &str = "the host may have lost votes; start it with an empty directory, and it gets \
                            its replicas back; restore a backup of each group that has no majority without it";

pub(crate) struct SharedLog {
    /// Its directory is the folder [`SHARED`].
    env: Env,
    pub(crate) identity: Identity,
    segments: Segments,
    queue: Mutex<Queue>,
    /// It is locked during a whole write, and before `index`. `None` after the log has stopped.
    writer: Mutex<Option<Writer>>,
    /// The lock of the directory. It lasts while the writer or a [`Lease`] exists.
    dir: Weak<DataDir>,
    index: Mutex<Index>,
    usage: Mutex<Usage>,
    room: Arc<SharedRoom>,
    /// The size of the backups that are being copied.
    exporting_bytes: AtomicU64,
    /// When the task began the write or the check that it waits for.
    busy_since: Mutex<Option<Duration>>,
    /// Why the log has stopped, if an error was the cause.
    failure: Arc<Watch<Option<String>>>,
}

#[derive(Default)]
struct Queue {
    /// Each replica has only a few changes at a time, so the number of groups limits this queue.
    requests: VecDeque<Request>,
    is_closed: bool,
    waker: Option<Waker>,
}

#[derive(Copy, Clone, Debug, Default)]
pub(crate) struct Usage {
    /// The length of all segments.
    pub(crate) bytes: u64,
    pub(crate) live_bytes: u64,
    /// How many more bytes of entries or snapshots fit on the disk.
    pub(crate) room_bytes: u64,
    pub(crate) syncs: u64,
}

/// The right to change the data of one group. It lasts until all work of a replica has ended.
struct Lease {
    group: GroupId,
    log_bytes: AtomicU64,
    /// It is locked while the files of the group's snapshots change or are opened.
    files: Mutex<()>,
    flags: Flags,
    /// `None` for a log that is only read.
    _dir: Option<Arc<DataDir>>,
}

impl SharedLog {
    /// Opens or creates the log. The directory of `env` is that of the host. This function blocks.
    pub(crate) fn open(env: &Env) -> Result<Arc<SharedLog>, StorageError> {
        let host = &env.options;
        let mut env = env.clone();
        env.options.dir = host.dir.join(SHARED);
        env.options.segment_bytes = env.options.segment_bytes.clamp(1, BYTES_MAX as u64);
        let dir = Arc::new(match is_new(&host.dir, &env)? {
            true => create(&env)?,
            false => DataDir::open_or_advise(&*env.fs, &env.options.dir, DISK_IS_LOST)?,
        });
        // Its remedies concern the whole directory of the host.
        check_belongs(dir.owner.identity, host)?;
        let identity = dir.owner.identity;
        let (segments, replay) = read_log(&env, identity, Mending::write)?;
        let writer = reserve::at_start(&env, || Writer::open(&env, &dir, &segments, &replay))?;
        let mut log = SharedLog::without_writer(env, identity, segments, replay.index);
        log.writer = Mutex::new(Some(writer));
        log.dir = Arc::downgrade(&dir);
        lock(&log.writer).iter_mut().try_for_each(|writer| writer.check(&log))?;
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
            failure: Arc::default(),
        }
    }

    /// Starts the task that writes the records. It ends when the log stops.
    pub(crate) fn start(self: &Arc<Self>) {
        let log = Arc::clone(self);
        let runtime = &self.env.runtime;
        lock(&self.writer).iter_mut().for_each(|writer| writer.marker.start_syncs(runtime));
        runtime
            .spawn("shared log", Box::pin(async move { log.write_all().await }.in_current_span()));
    }

    /// As a task, the writer runs after the replicas that are ready. So it gets the changes of all of them.
    async fn write_all(self: &Arc<Self>) {
        let runtime = &*self.env.runtime;
        let mut check_at = runtime.now() + CHECK_EACH;
        let mut has_written = false;
        loop {
            // Moves can remain, or become due after a write.
            if !(has_written && self.may_free()) {
                let requests = poll_fn(|cx| self.poll_requests(cx));
                within(runtime, check_at.saturating_sub(runtime.now()), requests).await;
            }
            let log = Arc::clone(self);
            let checks = runtime.now() >= check_at;
            if checks {
                check_at = runtime.now().saturating_add(CHECK_EACH);
            }
            let flush = move || log.flush(&mut lock(&log.writer), checks);
            *lock(&self.busy_since) = Some(runtime.now());
            let flushed = blocking(runtime, "write", flush).await;
            *lock(&self.busy_since) = None;
            match flushed {
                Ok(Some(written)) => has_written = written,
                _ if lock(&self.queue).is_closed => return,
                // The disk is full, or the next flush finds that this one has panicked.
                Ok(None) | Err(_) => {
                    runtime.sleep(WRITE_AGAIN).await;
                    check_at = Duration::ZERO;
                }
            }
        }
    }

    /// Returns whether the log has enough dead data to free its oldest segment.
    fn may_free(&self) -> bool {
        let usage @ Usage { bytes, live_bytes, .. } = self.usage();
        let segment_bytes = self.env.options.segment_bytes;
        match self.is_short(usage) {
            true => bytes > live_bytes + live_bytes / 2 + reserve::reserve_bytes(&self.env),
            false => bytes > 2 * (live_bytes + segment_bytes),
        }
    }

    /// Returns whether space matters more than speed.
    fn is_short(&self, usage: Usage) -> bool {
        usage.room_bytes < self.env.options.segment_bytes
    }

    /// Fails the changes in the queue whose callers do not wait for room.
    fn refuse_impatient(&self) {
        let mut queue = lock(&self.queue);
        let all = mem::take(&mut queue.requests).into_iter();
        let impatient: VecDeque<_>;
        (impatient, queue.requests) = all.partition(|request| request.if_full == IfFull::Fail);
        drop(queue);
        for request in impatient {
            let full = std::io::ErrorKind::StorageFull.into();
            request.answer(Err(StorageError::io("write", &self.segments.dir)(full)));
        }
    }

    fn poll_requests(&self, cx: &mut Context<'_>) -> Poll<()> {
        let mut queue = lock(&self.queue);
        if queue.is_closed || !queue.requests.is_empty() {
            return Poll::Ready(());
        }
        queue.waker = Some(cx.waker().clone());
        Poll::Pending
    }

    /// Returns whether it has written a record, or `None` if the disk is full or the log has stopped.
    fn flush(&self, slot: &mut Option<Writer>, checks: bool) -> Option<bool> {
        let writer = slot.as_mut()?;
        let flushed = match mem::replace(&mut writer.is_busy, true) {
            true => Err(StorageError::Stopped),
            false if checks => writer.check(self).and_then(|()| writer.flush(self)),
            false => writer.flush(self),
        };
        writer.is_busy = false;
        flushed.unwrap_or_else(|error| {
            let host = self.identity.node;
            let problem = with_causes(&error);
            tracing::error!(%host, problem, "the shared log has stopped; check the disk, and restart the host");
            self.failure.set(Some(problem));
            self.stop(slot);
            None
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
        drop((slot.take(), requests));
        self.failure.close();
        waker.into_iter().for_each(Waker::wake);
    }

    /// Completes when the log has stopped, with the error that was the cause.
    pub(crate) fn failure(&self) -> impl Future<Output = Option<String>> + use<> {
        let watcher = Watcher::new(&self.failure);
        async move { watcher.until(Option::is_some).await.flatten() }
    }

    pub(crate) fn problem(&self) -> Option<String> {
        self.failure.read(Clone::clone)
    }

    /// Returns the error for a change that has got no answer.
    fn stopped(&self) -> StorageError {
        let Some(problem) = self.problem() else { return StorageError::Stopped };
        StorageError::refused(&self.env.options.dir, format!("{problem}; restart the host"))
    }

    pub(crate) fn usage(&self) -> Usage {
        *lock(&self.usage)
    }

    /// Returns how long the log has waited for the disk. A full disk answers at once.
    pub(crate) fn busy_for(&self, now: Duration) -> Duration {
        lock(&self.busy_since).map_or(Duration::ZERO, |since| now.saturating_sub(since))
    }

    /// Returns the label of each group, in the order of the groups.
    pub(crate) fn labels(&self) -> Vec<(GroupId, Box<[u8]>)> {
        let index = lock(&self.index);
        let bases = index.groups.iter().filter_map(|(id, group)| Some((*id, group.base.as_ref()?)));
        let mut labels = Vec::from_iter(bases.map(|(id, base)| (id, base.label.clone())));
        labels.sort_unstable();
        labels
    }

    /// Returns the last entry and the latest configuration in the log of a replica.
    pub(crate) fn end_of(&self, group: GroupId) -> Option<(EntryId, Configuration)> {
        let index = lock(&self.index);
        let state = &index.groups.get(&group)?.log()?.state;
        Some((state.terms.last(), state.configuration().clone()))
    }

    /// Returns the addresses that the configurations of the groups record for this host.
    pub(crate) fn own_addresses(&self) -> BTreeSet<String> {
        let index = lock(&self.index);
        let logs = index.groups.values().filter_map(|group| group.log());
        let own = logs.filter_map(|log| log.state.configuration().member(self.identity.node));
        BTreeSet::from_iter(own.map(|member| &member.address)).into_iter().cloned().collect()
    }

    /// Returns the folder that holds the folders of the groups.
    pub(crate) fn groups_dir(&self) -> PathBuf {
        self.env.options.dir.with_file_name(GROUPS)
    }

    pub(crate) fn dir_of(&self, group: GroupId) -> PathBuf {
        self.groups_dir().join(group.to_string())
    }

    /// Returns the storage of a group, which need not have a replica yet. This function blocks.
    ///
    /// # Errors
    /// Some work still uses an earlier result.
    pub(crate) fn storage(
        self: &Arc<Self>,
        group: GroupId,
    ) -> Result<ReplicaStorage, StorageError> {
        self.lease(group, Some(self.dir.upgrade().ok_or_else(|| self.stopped())?))
    }

    fn lease(
        self: &Arc<Self>,
        group: GroupId,
        dir: Option<Arc<DataDir>>,
    ) -> Result<ReplicaStorage, StorageError> {
        let mut index = lock(&self.index);
        let data = index.groups.entry(group).or_default();
        if data.lease.strong_count() > 0 {
            return Err(StorageError::InUse { path: self.dir_of(group) });
        }
        let log_bytes = data.log_bytes().into();
        let lease = Arc::new(Lease {
            group,
            log_bytes,
            files: Mutex::default(),
            flags: Flags::default(),
            _dir: dir,
        });
        data.lease = Arc::downgrade(&lease);
        Ok(ReplicaStorage { log: Arc::clone(self), lease })
    }

    /// Deletes the replica of a group, if there is one. Only `label` remains.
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
        lease: Option<&Arc<Lease>>,
        if_full: IfFull,
    ) -> impl Future<Output = Result<(), StorageError>> + use<'_> {
        let answer = self.submit(sections, lease, if_full);
        async { answer.await.unwrap_or_else(|_| Err(self.stopped())) }
    }

    /// Like [`SharedLog::write`], but blocks, and fails on a full disk. The thread writes the records
    /// itself, because a simulator runs no task meanwhile.
    fn write_now(&self, sections: Sections, lease: &Arc<Lease>) -> Result<(), StorageError> {
        let mut answer = self.submit(sections, Some(lease), IfFull::Fail);
        let mut slot = lock(&self.writer);
        loop {
            match answer.try_recv() {
                Ok(Some(result)) => return result,
                Ok(None) if slot.is_some() => _ = self.flush(&mut slot, false),
                Ok(None) | Err(_) => return Err(self.stopped()),
            }
        }
    }

    fn submit(
        &self,
        sections: Sections,
        lease: Option<&Arc<Lease>>,
        if_full: IfFull,
    ) -> oneshot::Receiver<Result<(), StorageError>> {
        let (reply, answer) = oneshot::channel();
        let mut queue = lock(&self.queue);
        if !queue.is_closed {
            queue.requests.push_back(Request { sections, lease: lease.cloned(), if_full, reply });
        }
        let waker = queue.waker.take();
        drop(queue);
        waker.into_iter().for_each(Waker::wake);
        answer
    }
}

impl ReplicaStorage {
    /// Gives the group a new replica. `first` has no members unless the replica founds the group. The
    /// future fails on a full disk.
    pub(crate) fn create(
        &self,
        label: &[u8],
        identity: Identity,
        first: Configuration,
    ) -> Result<impl Future<Output = Result<(), StorageError>> + use<'_>, StorageError> {
        let group = self.lease.group;
        let state = LogState::first_start(first.clone());
        let log = Log { identity, former: Vec::new(), state, lost: None };
        let mut sections =
            Sections::default().with(group, Change::Clear).with(group, base(label, Some(&log)));
        if !first.voters().is_empty() {
            sections = sections.with_write(group, file::first_write(first))?;
        }
        let sections = sections.with_purpose(Purpose::Commands);
        Ok(self.log.write(sections, Some(&self.lease), IfFull::Fail))
    }
}

/// Lists and reads the segments. `mend` gets the writes that would remove the damage of each.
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

/// Fails if `is_same` shows that an operator has changed a file of the log.
fn unchanged(path: &Path, is_same: std::io::Result<bool>) -> Result<(), StorageError> {
    let Some(change) = file_check::change(is_same) else { return Ok(()) };
    let problem = format!("{change}; put it back, and restart the host; otherwise {DISK_IS_LOST}");
    Err(StorageError::refused(path, problem))
}

/// Returns whether the host directory `dir` needs a log. Fails if it has other files instead.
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
            format!(
                "it {OF_SINGLE_NODE}; give the host an empty directory, and restore a backup as a group"
            )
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
        Segments::list(Arc::clone(fs), dir.join(LOG), incarnation)?
            .create(1, runtime.random())
            .map(drop)
    })
}
