//! Performs the driver's I/O: it calls the storage and the transport, and spawns tasks. This file makes no
//! decisions.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::channel::oneshot;
use futures::future::{BoxFuture, Either, MaybeDone, OptionFuture, select};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use raft_core::{Fetch, Fetched, NodeId, Write, WriteId};

use super::StateLocation;
use super::hosting::SnapshotLimits;
use crate::error::{StopReason, with_causes};
use crate::options::Options;
use crate::replica::applier::{Applier, Frozen, Staged};
use crate::replica::handle::{Handle, StopGuard};
use crate::replica::intake::Completion;
use crate::replica::snapshot_transfer::receiving::{Chunks, Receiving, Staging};
use crate::replica::snapshot_transfer::sending::{Answers, Sending, TransferResult};
use crate::replica::tasks::Tasks;
use crate::runtime::Job;
use crate::status::Status;
use crate::storage::baseline::{Baseline, BaselineFile};
use crate::storage::{ReplicaFiles, SharedStorage, StorageError};
use crate::sync::{Pace, Permits};
use crate::transport::request::{NoStatus, try_status_of};
use crate::transport::{Connector, Packet, SnapshotChunk};
use crate::{Runtime, Storage, Transport};

/// On a host, an applier gives its thread to the other replicas after this time.
const APPLY_SLICE: Duration = Duration::from_millis(10);

/// The objects through which a driver performs I/O.
pub(crate) struct Parts {
    pub(crate) storage: Arc<dyn Storage>,
    pub(crate) files: ReplicaFiles,
    pub(crate) transport: Arc<dyn Transport>,
    /// Without a connector, the node does not ask other nodes for their status.
    pub(crate) connector: Option<Arc<dyn Connector>>,
    pub(crate) runtime: Arc<dyn Runtime>,
}

impl Parts {
    /// Returns the parts of a replica whose files are in [`Storage::data_dir`], if it has any.
    pub(crate) fn new(
        storage: Arc<dyn Storage>,
        transport: Arc<dyn Transport>,
        connector: Option<Arc<dyn Connector>>,
        runtime: Arc<dyn Runtime>,
    ) -> Parts {
        Parts { files: ReplicaFiles::of(&*storage), storage, transport, connector, runtime }
    }
}

/// A write that has become durable.
pub(super) struct Written {
    pub(super) id: WriteId,
    pub(super) entry_bytes: u64,
}

pub(crate) struct Io {
    pub(super) storage: Arc<dyn Storage>,
    pub(super) on_host: Option<Arc<dyn SharedStorage>>,
    pub(super) transport: Arc<dyn Transport>,
    pub(super) connector: Option<Arc<dyn Connector>>,
    pub(super) tasks: Tasks,
    /// The write in progress, or its result. The driver polls the write itself, to avoid a task switch.
    write: MaybeDone<BoxFuture<'static, Result<Written, StorageError>>>,
    /// The `Storage::check` in progress. It keeps the data directory locked, so a shutdown waits for it.
    check: Option<BoxFuture<'static, Completion>>,
    /// The free-space and status calls in progress. A shutdown drops them without waiting.
    calls: Option<FuturesUnordered<BoxFuture<'static, Completion>>>,
    /// The queue to the task that receives snapshots. The first chunk starts this task.
    chunks: Option<Arc<Chunks>>,
    /// Set if the machine has a [`crate::Restorer`].
    pub(super) staging: Option<Arc<Staging>>,
    /// Set if the node has a data directory of its own.
    pub(crate) baseline: Option<Arc<BaselineFile>>,
    pace: Arc<Pace>,
    /// On a host: the semaphore that limits how many snapshots its replicas send at once.
    shared_senders: Option<Arc<Permits>>,
    /// This field is dropped last, so the storage is released before the node publishes its `StopReason`. A
    /// caller that sees the `StopReason` can therefore open the storage again.
    stop: StopGuard,
}

impl Io {
    pub(crate) fn new(
        Parts { storage, files, transport, connector, runtime }: Parts,
        stop: StopGuard,
        options: &Options,
        shared_limits: Option<SnapshotLimits>,
    ) -> Io {
        let (pace, shared_senders) = match shared_limits {
            Some(SnapshotLimits { pace, senders, .. }) => (pace, Some(senders)),
            None => (Arc::new(Pace::new(options.snapshot_bytes_per_second_max)), None),
        };
        Io {
            tasks: Tasks::new(Arc::clone(&stop.handle.intake), runtime),
            storage,
            on_host: files.shared().cloned(),
            transport,
            connector,
            write: MaybeDone::Gone,
            check: None,
            calls: None,
            chunks: None,
            staging: None,
            baseline: None,
            pace,
            shared_senders,
            stop,
        }
    }

    pub(super) fn handle(&self) -> &Handle {
        &self.stop.handle
    }

    /// Returns `None` if this node has never received a part of a snapshot.
    pub(super) fn chunks(&self) -> Option<&Chunks> {
        self.chunks.as_deref()
    }

    pub(super) fn now(&self) -> Duration {
        self.tasks.runtime.now()
    }

    /// Polls the storage check, the free-space measurement and the status requests to peers, and adds their
    /// results to `completions`. Returns `Ready` if that list has items or a write has ended.
    pub(super) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        completions: &mut Vec<Completion>,
    ) -> Poll<()> {
        if let Some(Poll::Ready(checked)) = self.check.as_mut().map(|check| check.poll_unpin(cx)) {
            completions.push(checked);
            self.check = None;
        }
        while let Some(calls) = self.calls.as_mut().filter(|calls| !calls.is_empty())
            && let Poll::Ready(Some(completion)) = calls.poll_next_unpin(cx)
        {
            completions.push(completion);
        }
        self.poll_write(cx);
        if self.has_written() || !completions.is_empty() { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Returns whether a storage check, a free-space measurement or a status request is in progress.
    pub(super) fn has_calls(&self) -> bool {
        self.check.is_some() || self.calls.as_ref().is_some_and(|calls| !calls.is_empty())
    }

    /// Prepares a write. [`Io::poll_write`] starts it. The storage syncs before the write ends.
    pub(super) fn write(&mut self, write: Write, is_lone: bool) {
        let written = Written { id: write.id, entry_bytes: write.entries.cost_bytes() as u64 };
        let storage = Arc::clone(&self.storage);
        let writing = async move {
            let writing = match is_lone {
                true => storage.write_alone(write, Job::LoneWrite),
                false => storage.write(write),
            };
            writing.await.map(|()| written)
        };
        self.write = MaybeDone::Future(Box::pin(writing));
    }

    pub(super) fn poll_write(&mut self, cx: &mut Context<'_>) {
        if let MaybeDone::Future(_) = self.write
            && let Err(panic) = catch_unwind(AssertUnwindSafe(|| self.write.poll_unpin(cx)))
        {
            self.write = MaybeDone::Gone;
            self.tasks.raise_of_storage("`Storage::write`", panic);
        }
    }

    pub(super) fn has_written(&self) -> bool {
        matches!(self.write, MaybeDone::Done(_))
    }

    pub(super) fn take_written(&mut self) -> Option<Result<Written, StorageError>> {
        std::pin::Pin::new(&mut self.write).take_output()
    }

    pub(super) fn fetch(&self, Fetch { id, first, last, bytes_max }: Fetch) {
        let storage = Arc::clone(&self.storage);
        let tasks = self.tasks.clone();
        let intake = Arc::clone(&self.handle().intake);
        let reading = async move { storage.read(first, last, bytes_max).await };
        let fetching = AssertUnwindSafe(reading).catch_unwind().map(move |read| match read {
            Ok(read) => {
                let result = read.map(|it| it.map_or(Fetched::Compacted, Fetched::Entries));
                intake.complete(Completion::Fetched { id, result });
            }
            Err(panic) => tasks.raise_of_storage("`Storage::read`", panic),
        });
        self.tasks.spawn("fetch", fetching);
    }

    /// Returns whether the storage has files to check. A host checks the files that its replicas share.
    pub(super) fn has_files(&self) -> bool {
        self.on_host.as_ref().is_none_or(|group| group.has_files())
    }

    pub(super) fn check_storage(&mut self) {
        let storage = Arc::clone(&self.storage);
        self.check = Some(async move { Completion::StorageChecked(storage.check().await) }.boxed());
    }

    pub(super) fn measure_free_space(&mut self) {
        let storage = Arc::clone(&self.storage);
        self.calls
            .get_or_insert_default()
            .push(async move { Completion::FreeSpace(storage.room_bytes().await) }.boxed());
    }

    pub(super) fn save_baseline(&self, baseline: Box<Baseline>) {
        if let Some(file) = self.baseline.clone() {
            self.save(move || file.store(&baseline));
        }
    }

    /// Writes a file beside the log.
    pub(super) fn save(&self, write: impl FnOnce() + Send + 'static) {
        // The storage keeps the data directory locked.
        let storage = Arc::clone(&self.storage);
        self.tasks.spawn_job(Job::Baseline, move || {
            write();
            drop(storage);
        });
    }

    pub(super) fn send(&self, packet: Packet) {
        self.transport.send(packet);
    }

    pub(super) fn learn(&self, mut addresses: BTreeMap<NodeId, String>, dialers: Vec<NodeId>) {
        let Io { connector: Some(connector), transport, .. } = self else { return };
        addresses
            .extend(dialers.into_iter().filter_map(|id| Some((id, transport.address_of(id)?))));
        connector.learn(&addresses.into_iter().collect::<Vec<_>>());
    }

    pub(super) fn ask_status(&mut self, peer: NodeId, timeout: Duration) {
        let Some(connector) = self.connector.clone() else { return };
        self.calls.get_or_insert_default().push(Box::pin(async move {
            match try_status_of(&*connector, peer, timeout).await {
                Ok(status) => Completion::PeerStatus(peer, Some(Box::new(status))),
                Err(NoStatus::TooOld(_)) => Completion::OldPeer(peer),
                Err(NoStatus::Failed(_)) if connector.lacks_replica(peer) => {
                    Completion::NoReplica(peer)
                }
                Err(NoStatus::Failed(_)) => Completion::PeerStatus(peer, None),
            }
        }));
    }

    /// Starts a task that sends a snapshot. For [`StateLocation::Folder`], the task sends a read view of the database,
    /// which `freeze` requests from the applier. Otherwise it sends the newest stored snapshot.
    ///
    /// A database cannot free old data while a read view of it exists, so the view should not be opened long
    /// before the transfer. A replica on a host must first wait for a permit to send. So on a host, this
    /// method does not call `freeze`. Instead, the task requests the view after that wait, through a
    /// [`Completion::MayFreeze`].
    pub(super) fn send_snapshot(
        &self,
        to: NodeId,
        transfer: u64,
        answers: Arc<Answers>,
        location: StateLocation,
        freeze: impl FnOnce(oneshot::Sender<Frozen>),
        options: &Options,
    ) {
        let sending = Sending {
            from: options.core.id,
            to,
            transfer,
            chunk_bytes_max: options.snapshot_chunk_bytes,
            election_timeout: options.core.election_timeout,
            has_database: location != StateLocation::Snapshots,
            answers,
            pace: Arc::clone(&self.pace),
            storage: Arc::clone(&self.storage),
            on_host: self.on_host.clone(),
            transport: Arc::clone(&self.transport),
            runtime: Arc::clone(&self.tasks.runtime),
        };
        let (mut sender, frozen) =
            (location == StateLocation::Folder).then(oneshot::channel).unzip();
        if let Some(sender) = sender.take_if(|_| !self.shares_process()) {
            freeze(sender);
        }
        let intake = Arc::clone(&self.handle().intake);
        let permitted = OptionFuture::from(self.shared_senders.as_ref().map(Permits::acquire));
        self.spawn("snapshot sender", async move {
            let _permit = match select(permitted, pin!(sending.answers.cancelled())).await {
                Either::Left((permit, _)) => permit,
                Either::Right(_) => {
                    return Completion::SnapshotSent {
                        to,
                        transfer,
                        result: Ok(TransferResult::Failed),
                    };
                }
            };
            if let Some(sender) = sender {
                intake.complete(Completion::MayFreeze(sender));
            }
            let result = match frozen {
                Some(frozen) => sending.stream(frozen).boxed().await,
                None => sending.run().boxed().await,
            };
            Completion::SnapshotSent { to, transfer, result }
        });
    }

    pub(super) fn receive_chunk(
        &mut self,
        chunk: SnapshotChunk,
        location: StateLocation,
        options: &Options,
    ) {
        let Io { storage, transport, tasks, chunks, staging, stop, .. } = self;
        let chunks = chunks.get_or_insert_with(|| {
            let chunks = Arc::<Chunks>::default();
            let receiving = Receiving {
                id: options.core.id,
                image_bytes_max: options.snapshot_bytes_max,
                has_folder: location == StateLocation::Folder,
                is_witness: options.witness,
                staging: staging.clone(),
                chunks: Arc::clone(&chunks),
                intake: Arc::clone(&stop.handle.intake),
                storage: Arc::clone(storage),
                transport: Arc::clone(transport),
                runtime: Arc::clone(&tasks.runtime),
            };
            tasks.spawn("snapshot receiver", receiving.run());
            chunks
        });
        chunks.push(chunk);
    }

    /// Drops a state on another thread, because that can take long.
    pub(super) fn discard(&self, staged: Option<Box<Staged>>) {
        if let Some(staged) = staged {
            self.tasks.spawn_job(Job::DropMachine, || drop(staged));
        }
    }

    /// Runs the applier in this task up to the time `until`, and moves any remaining work to another thread.
    /// If `until` is `None`, all work runs outside this task.
    pub(super) fn run_applier(&self, mut applier: Box<Applier>, until: Option<Duration>) {
        if until.is_some() {
            applier = match catch_unwind(AssertUnwindSafe(|| applier.run(until))) {
                Ok(Some(late)) => late,
                Ok(None) => return,
                // The applier has reported the panic, so the next pass stops the node. `raise` rethrows the
                // panic in another task, so that the runtime sees it and the driver's task continues.
                Err(panic) => return self.tasks.raise(panic),
            };
        }
        if self.shares_process() {
            apply_in_slices(applier, &self.tasks);
        } else if until.is_none() && applier.is_brief() {
            let tasks = self.tasks.clone();
            // The driver may queue long work before this job begins.
            self.tasks.spawn_job(Job::BriefApply, move || match applier.is_brief() {
                true => drop(applier.run(None)),
                false => tasks.spawn_job(Job::Apply, || drop(applier.run(None))),
            });
        } else {
            self.tasks.spawn_job(Job::Apply, || drop(applier.run(None)));
        }
    }

    fn shares_process(&self) -> bool {
        self.shared_senders.is_some()
    }

    fn spawn(&self, name: &str, task: impl Future<Output = Completion> + Send + 'static) {
        let intake = Arc::clone(&self.handle().intake);
        self.tasks.spawn(name, task.map(move |done| intake.complete(done)));
    }

    pub(super) fn publish(&self, status: &mut Status) {
        if let Some(chunks) = &self.chunks {
            status.refused.chunks_damaged = chunks.damaged();
            status.refused.snapshots_too_long = chunks.too_long();
        }
    }

    pub(super) fn shrink(&mut self) {
        self.calls.take_if(|calls| calls.is_empty());
        self.handle().intake.shrink();
    }

    /// Drops the calls, and ends the task that receives snapshots.
    pub(super) fn stop(&mut self) {
        self.calls = None;
        if let Some(chunks) = &self.chunks {
            chunks.close();
        }
    }

    /// Waits at most `timeout` for the transport to shut down, and for the storage calls and all tasks to
    /// end. The node publishes `reason` when this `Io` is dropped.
    pub(super) async fn end(&mut self, reason: StopReason, skips_write: bool, timeout: Duration) {
        if skips_write {
            self.write = MaybeDone::Gone;
        }
        let timeout = self.tasks.runtime.sleep(timeout);
        let ended = async {
            self.transport.shutdown().await;
            // No caller waits for these results.
            if let MaybeDone::Future(write) = &mut self.write
                && let Err(error) = write.await
                && !matches!(error, StorageError::Stopped)
            {
                tracing::warn!(error = %with_causes(&error), "the last write has failed");
            }
            if let Some(check) = &mut self.check {
                check.await;
            }
            self.tasks.ended().await;
        };
        select(Box::pin(ended), timeout).await;
        self.stop.reason = reason;
    }
}

/// Gives the thread to the next replica of the host after each [`APPLY_SLICE`].
fn apply_in_slices(applier: Box<Applier>, tasks: &Tasks) {
    let own = tasks.clone();
    tasks.spawn_job(Job::Apply, move || {
        if let Some(unfinished) = applier.run(Some(own.runtime.now().saturating_add(APPLY_SLICE))) {
            apply_in_slices(unfinished, &own);
        }
    });
}
