//! The parts that all connections of one transport or connector share.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};

use futures::FutureExt;
use futures::channel::oneshot;
use futures::future::Shared;

use super::connection::Connection;
use super::counters::Counters;
use super::resolver::Resolver;
use super::runs::RunId;
use super::security::MaybeTls;
use super::socket::Network;
use crate::Runtime;
use crate::sync::lock;
use crate::transport::TcpLimits;

/// The settings of a transport or connector. It also tracks their tasks and connections, so that a
/// shutdown can end them.
pub(crate) struct Context {
    pub(crate) network: Box<dyn Network>,
    pub(crate) runtime: Arc<dyn Runtime>,
    pub(crate) limits: TcpLimits,
    pub(crate) tls: MaybeTls,
    pub(crate) counters: Counters,
    pub(crate) resolver: Resolver,
    pub(crate) run: RunId,
    /// Completes after [`Context::stop`], when the last task has ended.
    pub(crate) tasks_ended: Shared<oneshot::Receiver<()>>,
    /// `None` after [`Context::stop`].
    running: Mutex<Option<Running>>,
    /// The readers check this flag for each frame, because it needs no lock.
    is_stopped: AtomicBool,
}

struct Running {
    /// Each task holds a clone. Dropping the last clone completes [`Context::tasks_ended`].
    task_token: Arc<oneshot::Sender<()>>,
    connections: Vec<Weak<Connection>>,
}

impl Context {
    pub(crate) fn new(
        network: impl Network,
        runtime: Arc<dyn Runtime>,
        limits: TcpLimits,
        tls: MaybeTls,
    ) -> Arc<Context> {
        let (task_token, tasks_ended) = oneshot::channel();
        let running = Running { task_token: Arc::new(task_token), connections: Vec::new() };
        Arc::new(Context {
            network: Box::new(network),
            run: RunId(runtime.random()),
            runtime,
            limits,
            tls,
            counters: Counters::default(),
            resolver: Resolver::new(),
            tasks_ended: tasks_ended.shared(),
            running: Mutex::new(Some(running)),
            is_stopped: AtomicBool::new(false),
        })
    }

    /// Calls [`Network::spawn`]. After [`Context::stop`], drops the task instead.
    pub(crate) fn spawn(&self, name: &str, task: impl Future<Output = ()> + Send + 'static) {
        let token = lock(&self.running).as_ref().map(|running| Arc::clone(&running.task_token));
        if let Some(token) = token {
            self.network.spawn(name, task.map(move |()| drop(token)).boxed());
        }
    }

    /// Makes [`Context::stop`] close this connection. Returns `None` if the stop has happened.
    pub(crate) fn track(&self, connection: Connection) -> Option<Arc<Connection>> {
        let mut running = lock(&self.running);
        let connections = &mut running.as_mut()?.connections;
        if connections.len() == connections.capacity() {
            connections.retain(|connection| connection.strong_count() > 0);
            // Reserves as many free slots as are in use, so that the `retain` above runs rarely.
            connections.reserve(connections.len());
        }
        let connection = Arc::new(connection);
        connections.push(Arc::downgrade(&connection));
        Some(connection)
    }

    /// Closes all connections, and refuses new tasks and connections.
    pub(crate) fn stop(&self) {
        self.is_stopped.store(true, Ordering::Release);
        let Some(running) = lock(&self.running).take() else { return };
        running.connections.iter().filter_map(Weak::upgrade).for_each(|open| open.close());
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.is_stopped.load(Ordering::Acquire)
    }
}
