//! The parts that all connections of one transport or connector share.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use futures::FutureExt;
use futures::channel::oneshot;
use futures::future::{Either, Shared, select};
use tracing::{Instrument, Span};

use super::connection::Connection;
use super::counters::Counters;
use super::resolver::Resolver;
use super::runs::RunId;
use super::security::{Denial, MaybeTls, Protection, one_line};
use super::socket::{ByteStream, Network, Socket, is_disconnection};
use crate::runtime::within;
use crate::sync::lock;
use crate::transport::{PortAccess, TcpLimits};
use crate::{Runtime, with_causes};

/// The minimum time between two warnings of the same kind.
const WARN_AGAIN: Duration = Duration::from_secs(10);

/// How many errors of the application's streams are remembered, so that they are not logged again.
const STREAM_ERRORS_MAX: usize = 16;

/// The settings of a transport or connector. The context also tracks the running tasks and the open
/// connections, so that a shutdown can end them.
pub(crate) struct Context {
    pub(crate) network: Network,
    pub(crate) runtime: Arc<dyn Runtime>,
    pub(crate) limits: TcpLimits,
    pub(crate) tls: MaybeTls,
    pub(crate) access: PortAccess,
    pub(crate) counters: Counters,
    pub(crate) resolver: Resolver,
    pub(crate) run: RunId,
    /// Completes once [`Context::stop`] has been called and the last task has ended.
    pub(crate) tasks_ended: Shared<oneshot::Receiver<()>>,
    /// Completes when [`Context::stop`] is called.
    stopped: Shared<oneshot::Receiver<()>>,
    /// For each kind of warning, the time at which it was last logged.
    warned: Mutex<BTreeMap<String, Duration>>,
    /// The texts that [`Context::log_stream_error`] has logged, the latest first.
    stream_errors: Mutex<VecDeque<String>>,
    /// The tracing span in which all tasks run.
    span: Span,
    /// `None` after [`Context::stop`].
    running: Mutex<Option<Running>>,
    /// Whether [`Context::stop`] has been called. The reading tasks check this for each frame. They could
    /// also tell from `running`, but locking it would be too slow.
    is_stopped: AtomicBool,
}

struct Running {
    /// Each task holds a clone. Dropping the last clone completes [`Context::tasks_ended`].
    task_token: Arc<oneshot::Sender<()>>,
    /// Dropping this sender completes [`Context::stopped`].
    _stop: oneshot::Sender<()>,
    connections: Vec<Weak<Connection>>,
}

impl Context {
    pub(crate) fn new(
        network: Network,
        runtime: Arc<dyn Runtime>,
        limits: TcpLimits,
        protection: Protection,
        span: Span,
    ) -> Arc<Context> {
        span.in_scope(|| limits.warn_of_extremes());
        let (task_token, tasks_ended) = oneshot::channel();
        let (_stop, stopped) = oneshot::channel();
        let running = Running { task_token: Arc::new(task_token), _stop, connections: Vec::new() };
        Arc::new(Context {
            network,
            run: RunId(runtime.random()),
            runtime,
            limits: limits.with_valid_keep_alive(),
            access: protection.access(),
            tls: protection.tls,
            counters: Counters::default(),
            resolver: Resolver::new(),
            tasks_ended: tasks_ended.shared(),
            stopped: stopped.shared(),
            warned: Mutex::default(),
            stream_errors: Mutex::default(),
            span,
            running: Mutex::new(Some(running)),
            is_stopped: AtomicBool::new(false),
        })
    }

    /// Runs a task on the network's runtime. The task is dropped instead if [`Context::stop`] has been called,
    /// or if the runtime cannot be created.
    pub(crate) fn spawn(&self, name: &str, task: impl Future<Output = ()> + Send + 'static) {
        let token = lock(&self.running).as_ref().map(|running| Arc::clone(&running.task_token));
        if let Some(token) = token
            && let Ok(runtime) = self.network.runtime()
        {
            let task = task.instrument(self.span.clone());
            runtime.spawn(name, task.map(move |()| drop(token)).boxed());
        }
    }

    /// Waits until `attempt` has opened a stream, for at most `timeout`. [`Context::stop`] ends the wait.
    pub(crate) async fn connect(
        &self,
        timeout: Duration,
        attempt: impl Future<Output = io::Result<Box<dyn ByteStream>>>,
    ) -> io::Result<Socket> {
        let runtime = self.network.runtime()?;
        let stream = match within(&*runtime, timeout, select(pin!(attempt), self.stopped.clone()))
            .await
        {
            Some(Either::Left((stream, _))) => stream?,
            Some(Either::Right(_)) => return Err(io::ErrorKind::ConnectionAborted.into()),
            None => return Err(io::Error::new(io::ErrorKind::TimedOut, "connection timed out")),
        };
        Ok(Socket::new(stream, runtime))
    }

    /// Registers a connection, so that [`Context::stop`] will close it. Returns `None` if `stop` has already
    /// been called.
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

    /// Logs that a connection or a request was denied, unless a similar denial was logged recently.
    pub(crate) fn report(&self, denial: &Denial, from: Option<SocketAddr>) {
        match &self.tls {
            Some(tls) => tls.report(denial, from),
            None if self.may_warn(denial.cause.name()) => {
                tracing::warn!(from = from.map(tracing::field::display), "refused: {denial}");
            }
            None => {}
        }
    }

    /// Logs a failed read or write on one of the application's [`Streams`](crate::transport::Streams), once for
    /// each text. A disconnection is no warning, and is logged only if it has a text of its own.
    #[cold]
    pub(crate) fn log_stream_error(&self, error: &io::Error) {
        let is_ordinary = is_disconnection(error);
        let is_needless = error.get_ref().map_or(is_ordinary, |inner| inner.is::<Denial>());
        if is_needless || self.network.streams().is_none() {
            return;
        }
        let error = one_line(&with_causes(error));
        let kind = if is_ordinary { "ended stream" } else { "failed stream" };
        let mut logged = lock(&self.stream_errors);
        if logged.contains(&error) || !self.may_warn(kind) {
            return;
        }
        match is_ordinary {
            true => tracing::info!(%error, "a stream has ended"),
            false => tracing::warn!(%error, "a stream has failed"),
        }
        logged.truncate(STREAM_ERRORS_MAX - 1);
        logged.push_front(error);
    }

    /// Returns whether to log a warning of this kind. A refused node may dial again every second,
    /// for days, so the same warning is logged at most every [`WARN_AGAIN`].
    pub(crate) fn may_warn(&self, kind: &str) -> bool {
        let now = self.runtime.now();
        let mut warned = lock(&self.warned);
        let is_due = warned.get(kind).is_none_or(|last| now.saturating_sub(*last) >= WARN_AGAIN);
        if is_due {
            warned.insert(kind.to_owned(), now);
        }
        is_due
    }

    /// Returns the result of `work`, or `None` as soon as the transport stops.
    pub(crate) async fn unless_stopped<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        match select(self.stopped.clone(), pin!(work)).await {
            Either::Left(_) => None,
            Either::Right((result, _)) => Some(result),
        }
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.is_stopped.load(Ordering::Acquire)
    }
}
