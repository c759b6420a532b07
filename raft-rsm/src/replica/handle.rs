//! The part of a replica that [`crate::Raft`], the server and the driver share.

use std::fmt;
use std::net::SocketAddr;
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::Stream;
use raft_core::{NodeId, Role};

use crate::deduplication::TableLimits;
use crate::error::StopReason;
use crate::options::Options;
use crate::quoted::escaped;
use crate::replica::forwarder::Forwarder;
use crate::replica::intake::{Completion, Intake};
use crate::replica::metrics::Recorded;
use crate::replica::wait::{AtomicWaitKind, HANGING_DISK, Wait, WaitKind};
use crate::status::Status;
use crate::sync::{Watch, Watcher, lock};
use crate::{ClusterId, Runtime, Transport};

type OnStop = Box<dyn FnOnce(StopReason) + Send>;

pub(crate) struct Handle {
    pub(crate) intake: Arc<Intake>,
    pub(crate) metrics: Arc<Mutex<Recorded>>,
    /// The status as the driver has published it.
    pub(crate) published: Arc<Watch<Status>>,
    /// The fencing number of the current leadership, as the driver has published it.
    pub(crate) fencing_number: Arc<Watch<Option<u64>>>,
    pub(crate) stopped: Arc<Watch<Option<StopReason>>>,
    pub(crate) on_stop: Mutex<Option<OnStop>>,
    pub(crate) session_limits: TableLimits,
    pub(crate) name_limits: TableLimits,
    pub(crate) is_witness: bool,
    /// Whether the driver has a [`Hosting`](super::driver::Hosting).
    pub(crate) is_hosted: bool,
    /// Why the node waits. [`Status::waits_for`] holds the same reason as a text. This field is read and
    /// written only under the lock of `published`, so that the kind and the text always belong together.
    wait_kind: AtomicWaitKind,
    /// Whether the node waits for its disk. This wait is kept apart, so that it neither replaces nor ends another.
    disk_hangs: AtomicBool,
    pub(crate) forwarder: Forwarder,
    pub(crate) runtime: OnceLock<Weak<dyn Runtime>>,
    /// The node's transport. After an automatic start, this field and `listens` (the address and the cluster
    /// id) stay empty until the node has a data directory.
    pub(crate) transport: OnceLock<Weak<dyn Transport>>,
    pub(crate) listens: OnceLock<(Option<SocketAddr>, ClusterId)>,
}

impl Handle {
    pub(crate) fn new(
        options: &Options,
        status: Status,
        intake: Intake,
        is_hosted: bool,
    ) -> Arc<Handle> {
        Arc::new(Handle {
            intake: Arc::new(intake),
            metrics: Arc::new(Mutex::new(Recorded::new(options))),
            published: Arc::new(Watch::new(status)),
            fencing_number: Arc::default(),
            stopped: Arc::new(Watch::new(None)),
            on_stop: Mutex::default(),
            session_limits: options.session_limits(),
            name_limits: options.name_limits(),
            is_witness: options.witness,
            is_hosted,
            wait_kind: AtomicWaitKind::default(),
            disk_hangs: AtomicBool::new(false),
            forwarder: Forwarder::new(options),
            runtime: OnceLock::new(),
            transport: OnceLock::new(),
            listens: OnceLock::new(),
        })
    }

    /// May return `None` after the replica has stopped.
    pub(crate) fn runtime(&self) -> Option<Arc<dyn Runtime>> {
        self.runtime.get()?.upgrade()
    }

    pub(crate) fn transport(&self) -> Option<Arc<dyn Transport>> {
        self.transport.get()?.upgrade()
    }

    /// Tells a replica on a host that a caller waits until the replica knows a leader. When the host chooses
    /// which replicas may look for their leaders, it then prefers this replica to replicas without callers.
    pub(crate) fn mark_awaited(&self) {
        if self.is_hosted && self.transport().is_some() {
            self.intake.complete(Completion::Awaited);
        }
    }

    pub(crate) fn status(&self) -> Status {
        self.complete(self.published.read(Status::clone))
    }

    /// Returns the leader to which this node sends its callers.
    pub(crate) fn other_leader(&self) -> Option<NodeId> {
        self.published.read(|status| status.leader.filter(|leader| *leader != status.id))
    }

    /// Returns why a request that needs the leader would fail again, after it has failed for the time `waited`.
    pub(crate) fn why_it_cannot_serve(&self, waited: Duration) -> Option<String> {
        self.published.read(|status| {
            // A new node also counts as removed until it hears the leader.
            let is_outside = status.is_removed() && waited >= self.forwarder.election_timeout;
            let why = match self.is_witness {
                true => "is a witness, which has no state; use a full node",
                false if status.knows_removal => "was removed from the cluster; use a member",
                false if is_outside => "was removed from the cluster, or has not joined it yet",
                false => return None,
            };
            Some(format!("node {} {why}", status.id))
        })
    }

    /// Adds the fields that only the transport knows, and the wait for the disk.
    fn complete(&self, mut status: Status) -> Status {
        if status.running && self.disk_hangs.load(Ordering::Relaxed) {
            status.waits_for.get_or_insert_with(|| HANGING_DISK.to_owned());
        }
        let tls = self.transport().and_then(|transport| transport.tls_status());
        Status { tls: tls.or(status.tls), ..status }
    }

    /// Returns what the node waits for, if it waits.
    pub(super) fn wait_kind(&self) -> Option<WaitKind> {
        self.published.read(|_| self.wait_kind.load())
    }

    /// Publishes what the driver waits for, or that its wait has ended. This replaces any other wait.
    pub(super) fn set_wait_of_driver(&self, wait: Option<Wait>) {
        self.published.change(|status| {
            self.wait_kind.store(wait.as_ref().map(|wait| wait.kind));
            status.waits_for = wait.map(|wait| wait.text);
            true
        });
    }

    /// Publishes what a task in `start/` waits for, or that its wait has ended. Does nothing if the driver has
    /// reported a wait or the node has stopped. Returns the id of the node if the status has changed.
    pub(super) fn set_wait_of_start(&self, wait: Option<&Wait>) -> Option<NodeId> {
        let text = wait.map(|wait| &wait.text);
        let mut changed_node = None;
        self.published.change(|status| {
            let driver_waits = self.wait_kind.load().is_some_and(WaitKind::is_of_driver);
            if status.running && !driver_waits && status.waits_for.as_ref() != text {
                self.wait_kind.store(wait.map(|wait| wait.kind));
                status.waits_for = text.cloned();
                changed_node = Some(status.id);
            }
            changed_node.is_some()
        });
        changed_node
    }

    /// Publishes whether the node waits for its disk, and logs a change. Only the driver calls this.
    pub(super) fn set_disk_hangs(&self, hangs: bool, node: NodeId) {
        if self.disk_hangs.load(Ordering::Relaxed) == hangs {
            return;
        }
        self.published.change(|_| {
            self.disk_hangs.store(hangs, Ordering::Relaxed);
            true
        });
        match hangs {
            true => tracing::warn!(%node, "waits for {HANGING_DISK}"),
            false => tracing::info!(%node, "no longer waits for its disk"),
        }
    }

    /// Logs and counts a request for which the user's code has failed. Returns `problem`.
    #[cold]
    pub(crate) fn failed(&self, problem: String) -> String {
        let node = self.published.read(|status| status.id);
        tracing::error!(%node, problem = %escaped(&problem), "a request has failed in the code of the service");
        lock(&self.metrics).failed_requests += 1;
        problem
    }

    pub(crate) fn call_back_if_stopped(&self) {
        let Some(reason) = self.stopped.read(Clone::clone) else { return };
        let Some(callback) = lock(&self.on_stop).take() else { return };
        callback(reason);
    }

    /// Refuses all further requests, and publishes that the node neither leads nor follows.
    pub(crate) fn close(&self) {
        self.fencing_number.change(|number| number.take().is_some());
        self.fencing_number.close();
        self.published.change(|status| {
            status.role = Role::Follower;
            status.leader = None;
            status.transferring = None;
            status.catching_up.clear();
            status.silent.clear();
            status.impaired.clear();
            std::mem::take(&mut status.running)
        });
        self.published.close();
        self.intake.close().refuse();
    }
}

impl fmt::Debug for Handle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.published.read(|status| f.debug_tuple("Raft").field(status).finish())
    }
}

/// Dropping this guard publishes why the replica has stopped.
pub(crate) struct StopGuard {
    pub(crate) handle: Arc<Handle>,
    pub(crate) reason: StopReason,
}

impl Drop for StopGuard {
    fn drop(&mut self) {
        self.handle.close();
        self.handle.stopped.set(Some(self.reason.clone()));
        self.handle.call_back_if_stopped();
    }
}

/// A stream of the node's status after each important change: see
/// [`crate::Raft::status_changes`].
#[derive(Debug)]
pub struct StatusChanges {
    watcher: Watcher<Status>,
    /// `AssertUnwindSafe` keeps the stream `UnwindSafe`. That is correct, because the stream uses the handle
    /// only to read the transport's TLS status.
    handle: AssertUnwindSafe<Arc<Handle>>,
}

impl StatusChanges {
    pub(crate) fn new(handle: Arc<Handle>) -> StatusChanges {
        StatusChanges { watcher: Watcher::new(&handle.published), handle: AssertUnwindSafe(handle) }
    }
}

impl Stream for StatusChanges {
    type Item = Status;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Status>> {
        self.watcher.poll_next(cx).map(|status| Some(self.handle.complete(status?)))
    }
}
