//! Starts a replica. Its handle exists before its storage does, so a node can wait for its cluster
//! in the background.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;

use futures::future::{Either, select};
use raft_core::{Configuration, Node, Restored};

use super::{Raft, first_status};
use crate::error::{StartError, StopReason};
use crate::options::Options;
use crate::replica::applier::Bookmark;
use crate::replica::driver::{Driver, Found, Parts, is_wait_of_driver, was_member};
use crate::replica::intake::{Batch, Completion, Intake, Pending, Refusal};
use crate::replica::machine::{Gate, MachineGate};
use crate::replica::server::Server;
use crate::sync::{Watch, Watcher};
use crate::transport::Connector;
use crate::{Runtime, StateMachine, Storage, TlsStatus, Transport};

/// A replica that has a handle, but no driver yet. If this value is dropped before the driver runs,
/// the handle reports that the replica has stopped.
pub(crate) struct Starting<M: StateMachine> {
    pub(crate) raft: Raft<M>,
    options: Options,
    gate: Arc<dyn Gate>,
    /// The reason that the handle reports after the drop. `None` once the driver runs.
    stop_reason: Option<StopReason>,
}

impl<M: StateMachine> Starting<M> {
    pub(crate) fn new(options: Options, machine: &M) -> Result<Starting<M>, StartError> {
        let own_version = M::version().min(options.version_max);
        let node = empty_node(raft_core::Options::new(options.core.id))?;
        let mut status = first_status(&node, None, 0, &options);
        status.version_known = own_version;
        let (admission, gate) = MachineGate::of(machine, own_version);
        let raft = Raft {
            intake: Arc::new(Intake::new(&options)),
            metrics: Arc::default(),
            status: Arc::new(Watch::new(status)),
            stopped: Arc::new(Watch::new(None)),
            port: Arc::default(),
            admission,
            session_limits: options.session_limits(),
            name_limits: options.name_limits(),
        };
        Ok(Starting { raft, options, gate, stop_reason: Some(StopReason::Dropped) })
    }

    /// Makes the checks of the options that [`Starting::launch`] would make only after the wait.
    pub(crate) fn check_options(&self, packet_bytes_max: usize) -> Result<(), StartError> {
        self.options.check(Some(packet_bytes_max)).map_err(StartError::Options)?;
        empty_node(self.options.core.clone()).map(drop)
    }

    /// Sets [`crate::Status::tls`] for the time before the replica has its transport.
    pub(crate) fn set_tls(&self, tls: Option<TlsStatus>) {
        self.raft.status.change(|status| {
            status.tls = tls;
            false
        });
    }

    /// Records the results of [`Raft::local_address`] and [`Raft::cluster_id`].
    pub(crate) fn listens_on(&self, address: SocketAddr, cluster: crate::ClusterId) {
        self.raft.port.cluster.get_or_init(|| cluster);
        self.raft.port.address.get_or_init(|| address);
    }

    /// Runs `work`, and meanwhile refuses all requests to the handle. Returns `None` after a call of
    /// [`Raft::shutdown`].
    pub(crate) async fn refuse_during<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        let intake = Arc::clone(&self.raft.intake);
        let refusing = async move {
            let mut batch = Batch::default();
            loop {
                poll_fn(|cx| intake.poll_take(cx, &mut batch, Pending::default())).await;
                batch.requests.drain(..).for_each(|request| request.refuse(Refusal::NoLeader));
                for completion in batch.completions.drain(..) {
                    if let Completion::Stop(reason) = completion {
                        return reason;
                    }
                }
            }
        };
        match select(pin!(work), pin!(refusing)).await {
            Either::Left((result, _)) => Some(result),
            Either::Right((reason, _)) => {
                self.stop_reason = Some(reason);
                None
            }
        }
    }

    /// Lets the handle report that the start has failed.
    pub(crate) fn fail(mut self, problem: String) {
        self.stop_reason = Some(StopReason::NotStarted { problem });
    }

    /// Reads the storage, and starts the transport and the driver. The arguments are those of
    /// [`Raft::start_with_connector`].
    pub(crate) async fn launch(
        &mut self,
        machine: M,
        storage: Arc<dyn Storage>,
        transport: Arc<dyn Transport>,
        runtime: Arc<dyn Runtime>,
        connector: Option<Arc<dyn Connector>>,
    ) -> Result<(), StartError> {
        let (raft, options) = (&self.raft, self.options.clone());
        options.check(transport.packet_bytes_max()).map_err(StartError::Options)?;
        let (mut restored, lost) = storage.load_partial().await?;
        let snapshot = restored.snapshot.clone();
        let own_version = M::version().min(options.version_max);
        let bookmark = machine
            .saved_bookmark()
            .map(|saved| Bookmark::open(&saved, own_version, &restored, lost));
        let bookmark = bookmark.transpose().map_err(|problem| StartError::Database { problem })?;
        if let Some(bookmark) = &bookmark {
            bookmark.raise_commit(&mut restored);
        }
        let mut core = options.core.clone();
        // The random number makes replicas draw different election timeouts even if they were
        // started with the same options.
        core.seed ^= runtime.random();
        let was_member = was_member(core.id, &restored);
        let mut node = Node::new(core, restored)?;
        if let Some(last) = lost {
            node.set_lost(last);
        }
        node.set_clock_counts_suspension(runtime.counts_suspension());

        let room_bytes = storage.room_bytes().await;
        let mut first = first_status(&node, snapshot.as_ref(), storage.log_bytes(), &options);
        first.version_known = own_version;
        raft.status.change(|status| {
            first.waits_for = status.waits_for.take();
            *status = first;
            false
        });
        raft.port.transport.get_or_init(|| Arc::downgrade(&transport));
        let server = Server::new(
            Arc::clone(&raft.intake),
            Arc::clone(&raft.status),
            Arc::clone(&raft.port),
            Arc::clone(&self.gate),
            raft.session_limits,
            raft.name_limits,
        );
        transport.start(Arc::clone(&raft.intake) as _, Arc::new(server));
        let parts = Parts {
            intake: Arc::clone(&raft.intake),
            metrics: Arc::clone(&raft.metrics),
            status: Arc::clone(&raft.status),
            stopped: Arc::clone(&raft.stopped),
            storage,
            transport,
            runtime: Arc::clone(&runtime),
        };
        let found = Found { snapshot, bookmark, room_bytes };
        let mut driver = Driver::new(node, options, Box::new(machine), own_version, found, parts);
        if let Some(connector) = connector {
            driver.check_with_peers(connector, was_member);
        }
        self.stop_reason = None;
        runtime.spawn("raft", Box::pin(driver.run()));
        Ok(())
    }
}

fn empty_node(options: raft_core::Options) -> Result<Node, StartError> {
    Ok(Node::new(options, Restored::first_start(Configuration::default()))?)
}

impl<M: StateMachine> Drop for Starting<M> {
    fn drop(&mut self) {
        let Some(reason) = self.stop_reason.take() else { return };
        let Raft { intake, status, stopped, .. } = &self.raft;
        status.change(|status| {
            status.running = false;
            true
        });
        status.close();
        intake.close().requests.into_iter().for_each(|request| request.refuse(Refusal::Stopped));
        stopped.change(|stopped| {
            *stopped = Some(reason);
            true
        });
    }
}

impl<M: StateMachine> Raft<M> {
    /// Sets [`crate::Status::waits_for`], and logs each new text.
    pub(crate) fn set_waits_for(&self, text: Option<String>) {
        let mut news = None;
        self.status.change(|status| {
            let is_free = !status.waits_for.as_deref().is_some_and(is_wait_of_driver);
            if status.running && is_free && status.waits_for != text {
                news = Some(status.id);
                status.waits_for.clone_from(&text);
            }
            news.is_some()
        });
        match (news, text) {
            (Some(node), Some(text)) => tracing::warn!(%node, "waits for {text}"),
            (Some(node), None) => tracing::info!(%node, "takes part in the cluster"),
            (None, _) => {}
        }
    }

    /// Completes when [`crate::Status::waits_for`] has a value, or when the replica has stopped.
    pub(crate) async fn begins_to_wait(&self) {
        let mut watcher = Watcher::new(Arc::clone(&self.status));
        while poll_fn(|cx| watcher.poll_next(cx)).await.is_some_and(|now| now.waits_for.is_none()) {
        }
    }
}
