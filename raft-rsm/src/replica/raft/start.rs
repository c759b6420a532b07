//! Starts a replica. Its handle exists before its storage does, so a node can wait for its cluster
//! in the background.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::channel::oneshot;
use futures::future::{BoxFuture, Either, select};
use raft_core::{Configuration, Incarnation, Node, NodeId, Restored};

use super::database::{Loaded, StartingMachine};
use super::rebuild::check_rebuild;
use super::{AnyRaft, Raft, first_status};
use crate::error::{StartError, StopReason};
use crate::grace::{Grace, warn_if};
use crate::identity::GroupId;
use crate::options::Options;
use crate::program::{Program, has_entries};
use crate::replica::backups::Backups;
use crate::replica::driver::{Driver, Hosting, Io, Parts, Stored, Suspicion, was_member};
use crate::replica::handle::{Handle, StopGuard};
use crate::replica::intake::{Batch, Completion};
use crate::replica::machine::Machine;
use crate::replica::program_check::{Acceptance, Expected, ProgramCheck};
use crate::replica::request::Refusal;
use crate::replica::server::Server;
use crate::replica::wait::{Wait, WaitKind};
use crate::replica::worker::{Worker, WorkerHandle};
use crate::runtime::Job;
use crate::storage::StorageError;
use crate::storage::baseline::BaselineFile;
use crate::storage::birth_time::BirthTime;
use crate::storage::export::STEP_BYTES;
use crate::sync::Watcher;
use crate::user_types::shape::CommandShapes;
use crate::{Runtime, TlsStatus, versions, witness};

/// A replica that has a handle, but no driver yet. If this value is dropped before the driver runs,
/// the handle reports that the replica has stopped.
pub(crate) struct Starting {
    pub(crate) replica: AnyRaft,
    options: Options,
    /// The worker that will run the driver. `None` once the driver has been handed to it.
    worker: Option<WorkerHandle>,
    /// A single node's own worker. `None` on a host, and once the worker has been spawned.
    own_worker: Option<Worker>,
    /// `None` for a single node, and once the driver has taken it.
    hosting: Option<Box<dyn Hosting>>,
    /// See [`Stored::known_voter`].
    pub(crate) known_voter: Option<(NodeId, Incarnation)>,
    /// A host sets this. A single node reads its own file.
    pub(crate) suspicion: Option<Suspicion>,
    /// `None` once the driver has taken it.
    stop: Option<StopGuard>,
}

impl Starting {
    pub(crate) fn new(
        options: Options,
        machine: &dyn Machine,
        runtime: &Arc<dyn Runtime>,
    ) -> Result<Starting, StartError> {
        options.warn_of_extremes(|_| true);
        let (own_worker, worker) = Worker::new(Arc::clone(runtime));
        let starting = Starting::on_worker(options, machine, runtime, worker, None)?;
        Ok(Starting { own_worker: Some(own_worker), ..starting })
    }

    /// Like [`Starting::new`], for a replica that shares a running worker with others.
    pub(crate) fn on_worker(
        options: Options,
        machine: &dyn Machine,
        runtime: &Arc<dyn Runtime>,
        worker: WorkerHandle,
        hosting: Option<Box<dyn Hosting>>,
    ) -> Result<Starting, StartError> {
        let own_version = machine.version().min(options.version_max);
        let node = empty_node(raft_core::Options::new(options.core.id))?;
        let mut status = first_status(&node, None, 0, &options);
        status.version_known = own_version;
        let validator = machine.validator(own_version);
        let handle = Handle::new(&options, status, worker.new_intake(&options), hosting.is_some());
        handle.runtime.get_or_init(|| Arc::downgrade(runtime));
        let stop = Some(StopGuard { handle: Arc::clone(&handle), reason: StopReason::Dropped });
        Ok(Starting {
            replica: AnyRaft::new(handle, validator),
            options,
            worker: Some(worker),
            own_worker: None,
            hosting,
            known_voter: None,
            suspicion: None,
            stop,
        })
    }

    /// Checks the options early. [`Starting::launch`] checks them too, but only after the node has found its
    /// cluster.
    pub(crate) fn check_options(&self, packet_bytes_max: Option<usize>) -> Result<(), StartError> {
        check_options(&self.options, packet_bytes_max)
    }

    /// Sets [`crate::Status::tls`] for the time before the replica has its transport.
    pub(crate) fn set_tls(&self, tls: Option<TlsStatus>) {
        self.replica.raft.handle.published.change(|status| {
            status.tls = tls;
            false
        });
    }

    /// Records the results of [`Raft::local_address`] and [`Raft::cluster_id`].
    pub(crate) fn listens_on(&self, address: Option<SocketAddr>, cluster: crate::ClusterId) {
        self.replica.raft.handle.listens.get_or_init(|| (address, cluster));
    }

    /// Runs `work`, and meanwhile refuses all requests to the handle. Returns `None` if [`Raft::shutdown`] is
    /// called before `work` completes.
    pub(crate) async fn refuse_during<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        let intake = Arc::clone(&self.replica.raft.handle.intake);
        let refusing = async move {
            let mut batch = Box::<Batch>::default();
            loop {
                poll_fn(|cx| intake.poll_take(cx, &mut batch)).await;
                batch
                    .requests
                    .drain(..)
                    .for_each(|request| request.refuse(Refusal::NotLeader(None)));
                batch.packets.clear();
                batch.disconnected.clear();
                for completion in batch.completions.drain(..) {
                    if let Completion::Stop(reason) = completion {
                        return reason;
                    } else if let Completion::Abort = completion {
                        return StopReason::Dropped;
                    }
                }
            }
        };
        match select(pin!(work), pin!(refusing)).await {
            Either::Left((result, _)) => Some(result),
            Either::Right((reason, _)) => {
                self.stop_with(reason);
                None
            }
        }
    }

    /// Makes the handle report that the start has failed.
    pub(crate) fn fail(mut self, problem: String) {
        self.stop_with(StopReason::NotStarted { problem });
    }

    fn stop_with(&mut self, reason: StopReason) {
        if let Some(stop) = &mut self.stop {
            stop.reason = reason;
        }
    }

    /// Reads the storage, and starts the transport and the driver.
    pub(crate) async fn launch(
        &mut self,
        mut machine: StartingMachine,
        parts: Parts,
    ) -> Result<(), StartError> {
        let Parts { storage, files, transport, connector, runtime } = parts;
        let handle = &self.replica.raft.handle;
        let mut options = self.options.clone();
        options.check(transport.packet_bytes_max()).map_err(StartError::Options)?;
        let (mut restored, lost) = storage.load_partial().await?;
        witness::check_role(restored.incarnation, options.witness).map_err(StartError::Options)?;
        let mut baseline = files.baseline().map(Arc::new);
        // Only a node with a connector can verify its start.
        let directory = baseline.clone().filter(|_| connector.is_some());
        if options.witness {
            // A witness has no responses to compare. It may still share its options with the full nodes.
            baseline = None;
            options.divergence_check_entries = 0;
        }
        let is_new = !has_entries(restored.terms.last().index) && restored.snapshot.is_none();
        let is_unused = is_new && lost.is_none();
        let acceptance = Acceptance::new(options.accept_change, runtime.wall_time());
        let (check, service) = match &baseline {
            Some(file) => {
                let program = (machine.machine.service(), machine.machine.command_shapes());
                let (check, service) =
                    check_program(file, program, is_unused, &restored, acceptance, &*runtime)
                        .await?;
                (Some(check), service)
            }
            None => (None, None),
        };
        let own_version = machine.machine.version().min(options.version_max);
        let mut program = machine.machine.program();
        // A host compares the names when it creates a replica, and keeps the shapes once for all its groups.
        if self.hosting.is_some() {
            program = program.only_migrations();
        }
        let log = (&mut restored, lost);
        let Loaded { machine, database, location } =
            Loaded::open(machine, own_version, &storage, &files, &*runtime, log).await?;
        let snapshot = restored.snapshot.as_ref().map(|meta| meta.last);
        let has_no_state = database.as_ref().is_some_and(|it| it.bookmark.is_none());
        if let Some(connector) = &connector
            && has_no_state
            && !is_new
            && snapshot.is_none()
        {
            check_rebuild(&program, options.core.id, &restored, &**connector).await?;
        }
        // A node under repair has had entries, so its own data has confirmed its name.
        let compared = match is_unused {
            true => Some(program.clone()),
            false => is_new.then(|| program.only_migrations()),
        };
        let mut stored = Stored { snapshot, database, location, check, ..Stored::default() };
        if !options.witness {
            let read = |first, last| storage.read(first, last, STEP_BYTES);
            stored.expected =
                Expected::of(&restored, stored.state_index(), acceptance, read).await?;
        }
        // The stored commit index can lag. With this one, the node checks its state without a leader.
        restored.hard_state.commit = restored.hard_state.commit.max(stored.checks_until());
        let mut core = options.core.clone();
        // The random number makes replicas draw different election timeouts even if they were
        // started with the same options.
        core.seed ^= runtime.random();
        let was_member = was_member(core.id, &restored);
        let mut node = Node::new(core, restored)?;
        if let Some(it) = directory {
            let own = node.incarnation();
            // The storage keeps the data directory locked.
            let storage = Arc::clone(&storage);
            let open = move || {
                (
                    BirthTime::open(Arc::clone(&it.fs), it.dir.clone(), own, vec![GroupId(0)]),
                    storage,
                )
            };
            let opened =
                Job::Baseline.run(&*runtime, open).await.map_err(|_| StorageError::Stopped)?;
            self.suspicion = Some(Suspicion::new(opened.0, GroupId(0)));
        }
        if let Some(last) = lost {
            node.set_lost(last);
        }
        node.set_clock_counts_suspension(runtime.counts_suspension());

        let free_bytes = storage.room_bytes().await;
        let mut first = first_status(&node, snapshot, storage.log_bytes(), &options);
        first.version_known = if options.witness { versions::UNKNOWN } else { own_version };
        handle.published.change(|status| {
            // The node may still be waiting after this step of the start, so the new status keeps `waits_for`.
            // Otherwise the handle would still have the `WaitKind`, but no text for it.
            first.waits_for = status.waits_for.take();
            *status = first;
            false
        });
        handle.transport.get_or_init(|| Arc::downgrade(&transport));
        if let Some(connector) = &connector {
            handle.forwarder.connector.get_or_init(|| Arc::downgrade(connector));
        }
        let validator = Arc::clone(&self.replica.validator);
        let backups = Backups::new(&files, service, &options);
        let server = Server {
            handle: Arc::clone(handle),
            validator,
            backups,
            dials: Default::default(),
            migrations: (!program.migrations.is_empty())
                .then(|| Box::new(program.only_migrations())),
            has_refused_forward: false.into(),
        };
        transport.start(Arc::clone(&handle.intake) as _, Arc::new(server));
        let Some((stop, worker)) = self.stop.take().zip(self.worker.take()) else { return Ok(()) };
        let hosting = self.hosting.take();
        let prepared = hosting.as_ref().map(|it| it.prepare(&options, Arc::clone(&handle.intake)));
        let (permission, shared_limits) = prepared.unzip();
        let parts = Parts { storage, files, transport, connector, runtime: Arc::clone(&runtime) };
        let stored = Stored {
            free_bytes,
            was_member,
            known_voter: self.known_voter,
            suspicion: self.suspicion.take(),
            program: compared.filter(Program::is_identifiable).map(Arc::new),
            scrub_pace: shared_limits.as_ref().map(|it| Arc::clone(&it.scrub_pace)),
            check_budget: shared_limits.as_ref().map(|it| Arc::clone(&it.check_budget)),
            ..stored
        };
        let mut io = Io::new(parts, stop, &options, shared_limits);
        io.baseline = baseline;
        let add = move || {
            worker.add(Driver::new(node, options, machine, own_version, stored, io, hosting));
        };
        match permission {
            Some(permission) => runtime.spawn("replica", run_after(permission, Box::new(add))),
            None => add(),
        }
        if let Some(own_worker) = self.own_worker.take() {
            runtime.spawn("raft", Box::pin(own_worker.run()));
        }
        Ok(())
    }
}

/// Also returns the name of the service to which the data belongs.
async fn check_program(
    file: &Arc<BaselineFile>,
    (name, commands): (Option<&'static str>, CommandShapes),
    is_unused: bool,
    log: &Restored,
    acceptance: Acceptance,
    runtime: &dyn Runtime,
) -> Result<(Box<ProgramCheck>, Option<String>), StorageError> {
    let own = log.incarnation;
    let reader = Arc::clone(file);
    let read = move || reader.claim(name, is_unused).map(|it| (it, reader.read(own)));
    let read = Job::Baseline.run(runtime, read).await;
    let (service, found) = read.map_err(|why| StorageError::unfinished(&file.dir, why))??;
    let check = ProgramCheck::begin(found, log, commands, acceptance)
        .map_err(|problem| StorageError::refused(&file.dir, problem))?;
    Ok((Box::new(check), service))
}

/// Starts a single node whose storage and transport are open already.
pub(super) fn with_parts(
    options: Options,
    machine: Box<dyn Machine>,
    parts: Parts,
) -> BoxFuture<'static, Result<AnyRaft, StartError>> {
    Box::pin(async move {
        if options.witness {
            return Err(StartError::Options("start a witness through `ServeOptions`"));
        }
        let mut starting = Starting::new(options, &*machine, &parts.runtime)?;
        starting.launch(StartingMachine::new(machine), parts).await?;
        Ok(starting.replica)
    })
}

/// `work` is boxed, so that the future is small.
fn run_after(
    first: BoxFuture<'static, ()>,
    work: Box<dyn FnOnce() + Send>,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        first.await;
        work();
    })
}

pub(crate) fn check_options(
    options: &Options,
    packet_bytes_max: Option<usize>,
) -> Result<(), StartError> {
    options.check(packet_bytes_max).map_err(StartError::Options)?;
    empty_node(options.core.clone()).map(drop)
}

fn empty_node(options: raft_core::Options) -> Result<Node, StartError> {
    Ok(Node::new(options, Restored::first_start(Configuration::default()))?)
}

impl Raft<()> {
    /// Sets [`crate::Status::waits_for`] for a task in `start/`, and logs each change. The call has no effect
    /// while the driver reports a wait of its own.
    pub(crate) fn set_waits_for(&self, wait: Option<Wait>) {
        let Some(node) = self.handle.set_wait_of_start(wait.as_ref()) else { return };
        match wait {
            Some(Wait { text, .. }) => tracing::warn!(%node, "waits for {text}"),
            None => tracing::info!(%node, "takes part in the cluster"),
        }
    }

    /// Like [`Raft::set_waits_for`], for a wait that a healthy start has too. It is a warning only once it has lasted.
    pub(crate) fn set_usual_wait(&self, text: String, grace: &mut Grace, now: Duration) {
        let wait = Wait::for_cluster(text);
        let is_new = self.handle.set_wait_of_start(Some(&wait)).is_some();
        if grace.runs_out(self.wait_kind() == Some(wait.kind), now) || is_new {
            let node = self.handle.published.read(|status| status.id);
            warn_if!(grace.is_over(), %node, "waits for {}", wait.text);
        }
    }

    /// Makes the node refuse commands until all `claimants` have joined its cluster. The result lists those that
    /// have not joined yet.
    pub(crate) fn set_claimants(&self, claimants: Vec<NodeId>) -> oneshot::Receiver<Vec<NodeId>> {
        let (respond, remaining) = oneshot::channel();
        self.handle.intake.complete(Completion::Claimed(claimants, respond));
        remaining
    }

    pub(crate) fn wait_kind(&self) -> Option<WaitKind> {
        self.handle.wait_kind()
    }

    /// Completes when [`crate::Status::waits_for`] has a value, or when the replica has stopped.
    pub(crate) async fn begins_to_wait(&self) {
        Watcher::new(&self.handle.published).until(|status| status.waits_for.is_some()).await;
    }
}
