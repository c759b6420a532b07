//! Verifies the data of a replica, repairs it, and starts its node.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{Either, select};
use raft_core::LogIndex;

use super::{Age, Factory, Parts, Replica};
use crate::host::ReplicaEvent;
use crate::host::log::{ReplicaStorage, SALVAGE};
use crate::host::sleep::driver::OnHost;
use crate::host::sleep::link::HostLink;
use crate::panics::describe;
use crate::replica::driver;
use crate::replica::machine::Machine;
use crate::replica::raft::database::{Inspected, StartingMachine};
use crate::replica::raft::{AnyRaft, Starting};
use crate::runtime::{Job, within};
use crate::start::source::await_source;
use crate::storage::{ReplicaFiles, SharedStorage, StorageError};
use crate::sync::{Permit, lock};
use crate::{ServeError, Storage, with_causes};

/// The delay before the host retries a failed start. A start fails, for example, if the disk is full, or if
/// the replica's data is damaged and no other voter can send it again.
const START_AGAIN: Duration = Duration::from_secs(5);

const NO_SOURCE: &str = "no other voter that answers has the data; start the other hosts of the group, \
                         or restore a backup under a new id";

/// Keeps trying to start the replica until a start succeeds or the replica is told to stop. A replica that
/// later stops by itself starts again only if its data may be damaged: see `healing/repair.rs`. The guard
/// `end` marks the replica as ended when it is dropped. That happens when the started replica stops, or when
/// this function returns without having started it.
pub(super) async fn start(
    make: Factory,
    parts: Arc<Parts>,
    replica: Arc<Replica>,
    end: impl Send + 'static,
) {
    let group = replica.group;
    let stop = || replica.until(|it| it.must_stop);
    let started = loop {
        let Either::Right((permit, _)) = select(stop(), parts.starting.acquire()).await else {
            return;
        };
        // The future of `launch` is large, so it is boxed. Otherwise it would be part of this function's
        // future, and would take memory even while the replica waits for a permit above. When a host starts,
        // all its replicas wait there at once.
        let launched = launch(Arc::clone(&make), &parts, &replica, permit.ok()).boxed();
        match AssertUnwindSafe(launched).catch_unwind().await {
            Ok(Ok(started)) => break started,
            Ok(Err(problem)) => replica.cannot_start(problem),
            Err(panic) => replica.cannot_start(describe("its machine", &panic)),
        }
        if within(&**parts.lane(group), START_AGAIN, stop()).await.is_some() {
            return;
        }
    };
    let raft = started.raft.clone();
    if let Some(probe) = &parts.probe {
        let raft = raft.clone();
        probe.started(group, Box::new(move |read| raft.read_status(read)));
    }
    {
        let mut state = lock(&replica.state);
        state.raft = Some(started);
        state.problem = None;
    }
    replica.reach(|it| it.is_tried = true);
    // If `Replica::stop` was called during the start, `state.raft` was still `None`, so that call could not
    // shut the node down. Do it here instead.
    if replica.progress.read(|it| it.must_stop) {
        raft.begin_shutdown();
    }
    // The replica keeps running even if the application's listener panics.
    let _ = parts.tell(group, ReplicaEvent::Started).await;
    raft.on_stop(move |reason| {
        let lane = Arc::clone(parts.lane(group));
        let clean_up = async move {
            if let Some(probe) = &parts.probe {
                probe.stopped(group, &reason);
            }
            replica.note_stop(&reason, &parts.log);
            // Normally the driver calls `Transport::shutdown`, which removes the group from the host's
            // routing table. Remove the group here too, because a driver that has panicked never makes that
            // call.
            parts.routes.remove(group);
            drop(end);
        };
        // This callback runs while the driver is being dropped, possibly during a panic, so the cleanup runs
        // in a new task.
        lane.spawn("replica", clean_up.boxed());
    });
}

/// Makes one attempt to start the replica: opens and verifies its data, repairs the data if necessary, and
/// starts the node. `permit` comes from the semaphore [`Parts::starting`].
async fn launch(
    make: Factory,
    parts: &Parts,
    replica: &Replica,
    mut permit: Option<Permit>,
) -> Result<AnyRaft, String> {
    let group = replica.group;
    let identity = replica.stored.identity;
    let runtime = Arc::clone(parts.lane(group));
    let connector = parts.hosts.of_group(group);
    let log = Arc::clone(&parts.log);
    let options = Arc::clone(&parts.options);
    let may_rebuild = !replica.progress.read(|it| it.lacked_source);
    let birth_time = Arc::clone(&parts.birth_time);
    // A copy may be older than a group, whose founder then looks new.
    let is_suspect = birth_time.is_copy && replica.age == Age::Stored;
    let open = move || {
        if is_suspect && birth_time.set_suspect(group, true) {
            birth_time.store();
        }
        let storage = log.storage(group)?;
        let (mut machine, database) = inspect(make(group), &storage, may_rebuild)?;
        let mut damage = storage.verify(database.as_ref().map(|it| it.last))?;
        if let Some((damage, database)) = damage.as_mut().zip(database) {
            database.explain(&mut damage.loss.error);
            // The replica releases its storage while it waits for another voter.
            machine.close();
            machine.give_up_if_lost(&damage.loss.error);
        }
        Ok::<_, StorageError>((storage, damage, machine, options(group)))
    };
    let opened = Job::OpenStorage.run(&*runtime, open).await;
    let opened =
        opened.map_err(|why| format!("cannot create its machine or its options: {why}"))?;
    let started = async {
        let (mut storage, damage, mut machine, mut options) = opened?;
        if machine.machine.commits() {
            replica.reach(|it| it.has_database = true);
        }
        options.verify_start &= replica.age == Age::Stored;
        if let Some(mut damage) = damage {
            // Release the permit, so that another replica can start. The search for a voter that can send the
            // damaged data again may take seconds. Release the storage too, so that a backup can read it.
            permit = None;
            drop(storage);
            let found =
                await_source(identity, &mut damage.loss, &*connector, &*runtime).await.is_ok();
            if !found && !damage.is_covered() {
                replica.reach(|it| it.lacked_source = true);
                return Err(damage.loss.error.with_advice(NO_SOURCE).with_advice(SALVAGE).into());
            }
            storage = parts.log.storage(group)?;
            storage.repair(if found { damage } else { damage.by_compaction() }).await?;
        }
        let storage = Arc::new(storage);
        let files = ReplicaFiles::Shared(Arc::clone(&storage) as _);
        let storage: Arc<dyn Storage> = match &parts.probe {
            Some(probe) => probe.storage(group, identity.incarnation, storage),
            None => storage,
        };
        let link = HostLink::new(group, Arc::clone(&parts.routes.host));
        let transport = parts.routes.transport_of(Arc::clone(&link));
        options.warn_of_extremes(|problem| lock(&parts.warned).insert(problem));
        let worker = parts.lanes.next_worker();
        let mut starting = Starting::on_worker(
            options,
            &*machine.machine,
            &runtime,
            worker,
            Some(OnHost::new(link)),
        )?;
        starting.known_voter = replica.stored.known_voter;
        starting.suspicion = Some(driver::Suspicion::new(Arc::clone(&parts.birth_time), group));
        let parts =
            driver::Parts { storage, files, transport, connector: Some(connector), runtime };
        starting.launch(machine, parts).await?;
        Ok(starting.replica)
    };
    started.await.map_err(|error: ServeError| with_causes(&error))
}

/// Opens the machine's database, if it has one. This function blocks.
fn inspect(
    mut machine: Box<dyn Machine>,
    storage: &ReplicaStorage,
    may_rebuild: bool,
) -> Result<(StartingMachine, Option<Inspected>), StorageError> {
    machine.share_process();
    let has_database = machine.commits();
    let mut machine = StartingMachine::new(machine);
    let inspect = || machine.inspect(&storage.state_folder(), may_rebuild);
    let database = has_database.then(inspect).transpose()?;
    Ok((machine, database))
}

impl Replica {
    /// Reads the data of a stopped replica, and returns whether it is damaged. An empty database counts too,
    /// because it looks like a lost one.
    pub(crate) async fn has_damage(&self, parts: &Parts) -> Result<bool, StorageError> {
        let group = self.group;
        let Some(make) = parts.machines.get(&*self.stored.machine).cloned() else {
            return Ok(false);
        };
        let log = Arc::clone(&parts.log);
        let check = move || {
            let storage = log.storage(group)?;
            let (mut machine, database) = inspect(make(group), &storage, true)?;
            if database.is_some() {
                machine.close();
            }
            let is_empty = database.is_some_and(|it| it.last == LogIndex::ZERO);
            Ok(is_empty || storage.first_damage()?.is_some())
        };
        Job::OpenStorage.run(&**parts.lane(group), check).await.unwrap_or(Ok(false))
    }
}
