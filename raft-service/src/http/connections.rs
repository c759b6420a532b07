//! Accepts connections, and limits their number and idle time.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use axum::http::header::{CONNECTION, TRANSFER_ENCODING};
use axum::http::{HeaderValue, Request};
use futures::TryFutureExt;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use raft_rsm::transport::{ConnectionBudget, Counted};
use tokio::net::TcpStream;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::timeout;

use super::body::with_time_limit;
use super::dispatch::Dispatcher;
use super::error::HttpError;
use super::guard::{Guard, Peer, Stream};
use super::held::Held;
use super::limits::{HEAD_BYTES_MAX, HEAD_TIMEOUT, HEADERS_MAX, IDLE_TIMEOUT, STOP_TIMEOUT};
use super::lingering::{Arrival, linger};
use super::listener::Listener;

/// The pause after a failed accept. If the process has run out of file descriptors, an immediate
/// retry would fail again.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The pause before each accept while the process is short of file descriptors. It gives the tasks of closed
/// connections time to release their descriptors.
const SCARCE_PAUSE: Duration = Duration::from_millis(1);

/// A refused connection stays open until its client has read the error response. This is the
/// maximum number of such connections. Further ones are closed at once, and their clients may see a
/// reset instead of the response.
const REFUSED_OPEN_MAX: usize = 256;
/// The maximum number of refused connections that stay open while the budget of open files is used up.
const REFUSED_OPEN_BEYOND_BUDGET: usize = 8;

/// The limits of hyper's parser are set higher than the server's own limits on a request head (request line
/// and headers). This lets the server refuse an oversized head with its usual JSON error. A head that exceeds
/// even the parser's limits gets hyper's own error response, which has no body.
const PARSER_BYTES_MAX: usize = 2 * HEAD_BYTES_MAX;
const PARSER_HEADERS_MAX: usize = 2 * HEADERS_MAX;

/// With [`Policy::FirstCome`], the server closes each connection once it has been open for this long.
const AGE_MAX: Duration = Duration::from_secs(600);

/// How the server keeps the number of connections within its limit.
#[derive(Copy, Clone, PartialEq, Eq)]
pub(super) enum Policy {
    /// A new connection replaces an idle one. If none is idle, the new one gets an error response.
    ReplaceIdle,
    /// At the connection limit, the server closes new connections at once. It closes a served connection
    /// when that connection has been open for [`AGE_MAX`].
    FirstCome,
}

impl Policy {
    /// Returns the longest time from a response until the head of the next request has arrived.
    fn idle_timeout(self) -> Duration {
        match self {
            Policy::ReplaceIdle => IDLE_TIMEOUT,
            // Here an idle connection keeps other clients out.
            Policy::FirstCome => HEAD_TIMEOUT,
        }
    }
}

type Open = BTreeMap<u64, (Arc<Connection>, Counted)>;

/// The open connections.
pub(super) struct Connections {
    open_max: usize,
    policy: Policy,
    budget: ConnectionBudget,
    pub(super) guard: Guard,
    open: Mutex<Open>,
    /// A logical clock, which counts the connections and requests so far.
    clock: AtomicU64,
    refused: AtomicU64,
    /// Limits the refused connections that are still open. Each of them holds one permit.
    refused_open: Arc<Semaphore>,
}

/// An open connection.
struct Connection {
    id: u64,
    /// The number of requests whose responses are not sent yet.
    under_way: AtomicUsize,
    /// The clock value when the last request arrived, or when the connection was opened.
    active_at: AtomicU64,
    to_be_closed: Notify,
}

impl Connections {
    pub(super) fn new(
        open_max: usize,
        policy: Policy,
        budget: ConnectionBudget,
        guard: Guard,
    ) -> Connections {
        Connections {
            open_max,
            policy,
            budget,
            guard,
            open: Mutex::default(),
            clock: AtomicU64::new(0),
            refused: AtomicU64::new(0),
            refused_open: Arc::new(Semaphore::new(REFUSED_OPEN_MAX)),
        }
    }

    /// Returns the number of open connections.
    pub(super) fn count(&self) -> usize {
        self.lock().len()
    }

    /// Returns how many connections were refused since the start.
    pub(super) fn refused(&self) -> u64 {
        self.refused.load(Ordering::Relaxed)
    }

    /// Accepts and serves connections until the server stops.
    pub(super) async fn accept(
        self: Arc<Connections>,
        mut listener: Listener,
        dispatcher: Dispatcher,
        mut stopping: watch::Receiver<bool>,
    ) {
        let dispatcher = Arc::new(dispatcher);
        loop {
            if ConnectionBudget::are_files_scarce() {
                tokio::time::sleep(SCARCE_PAUSE).await;
            }
            let accepted = tokio::select! {
                biased;
                _ = stopping.changed() => return,
                accepted = listener.accept() => accepted,
            };
            let Ok(stream) = accepted else {
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            };
            match self.enter() {
                Some(connection) => {
                    let counted = CountedConnection { connections: Arc::clone(&self), connection };
                    let served = counted.serve(stream, Arc::clone(&dispatcher), stopping.clone());
                    match self.policy {
                        Policy::ReplaceIdle => drop(tokio::spawn(served)),
                        Policy::FirstCome => drop(tokio::spawn(timeout(AGE_MAX, served))),
                    }
                }
                None => {
                    self.refused.fetch_add(1, Ordering::Relaxed);
                    if self.policy == Policy::ReplaceIdle {
                        self.refuse(stream);
                    }
                }
            }
        }
    }

    /// Adds a connection. If a limit is reached, the connection that has been idle for longest is
    /// closed to make room. Returns `None` if a limit is reached and no connection is idle.
    fn enter(&self) -> Option<Arc<Connection>> {
        let mut open = self.lock();
        let counted = self.budget.count();
        if open.len() >= self.open_max || self.budget.is_exceeded() {
            if self.policy == Policy::FirstCome {
                return None;
            }
            let others = open.values().map(|(other, _)| other);
            // If most connections have never sent a request, close one of those. Otherwise a flood of unused
            // connections could displace the connections of real clients.
            let is_flood =
                others.clone().filter(|other| other.is_unused()).count() * 2 > open.len();
            let quiet = others.filter(|other| other.is_quiet() && (other.is_unused() || !is_flood));
            let longest = quiet.min_by_key(|other| other.active_at.load(Ordering::Relaxed))?;
            let id = longest.id;
            let longest = Arc::clone(longest);
            open.remove(&id);
            longest.to_be_closed.notify_one();
        }
        let id = self.tick();
        let connection = Arc::new(Connection {
            id,
            under_way: AtomicUsize::new(0),
            active_at: AtomicU64::new(id),
            to_be_closed: Notify::new(),
        });
        open.insert(id, (Arc::clone(&connection), counted));
        Some(connection)
    }

    /// Sends an error response, and closes the connection once the client has read it.
    fn refuse(&self, stream: TcpStream) {
        let error = HttpError::unavailable("busy", "too many connections are open");
        let Ok(mut stream) = stream.into_std() else { return };
        // This write does not block, because the socket's send buffer is still empty and the response fits
        // into it.
        let _ = std::io::Write::write(&mut stream, &error.on_the_wire());
        let counted = self.budget.count();
        let lingering = REFUSED_OPEN_MAX - self.refused_open.available_permits();
        if lingering >= REFUSED_OPEN_BEYOND_BUDGET && self.budget.is_exceeded() {
            return;
        }
        if let (Ok(permit), Ok(mut stream)) =
            (Arc::clone(&self.refused_open).try_acquire_owned(), TcpStream::from_std(stream))
        {
            tokio::spawn(async move {
                linger(&mut stream).await;
                drop((permit, counted));
            });
        }
    }

    fn tick(&self) -> u64 {
        self.clock.fetch_add(1, Ordering::Relaxed)
    }

    fn lock(&self) -> MutexGuard<'_, Open> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Connection {
    fn is_unused(&self) -> bool {
        self.active_at.load(Ordering::Relaxed) == self.id
    }

    /// Completes if the first request has not arrived after [`HEAD_TIMEOUT`].
    async fn stays_unused(&self) {
        tokio::time::sleep(HEAD_TIMEOUT).await;
        if !self.is_unused() {
            std::future::pending::<()>().await;
        }
    }

    fn is_quiet(&self) -> bool {
        self.under_way.load(Ordering::Relaxed) == 0
    }
}

/// An open connection that counts towards the limit. Dropping this value removes the connection
/// from [`Connections`].
struct CountedConnection {
    connections: Arc<Connections>,
    connection: Arc<Connection>,
}

impl CountedConnection {
    async fn serve(
        self,
        stream: TcpStream,
        dispatcher: Arc<Dispatcher>,
        mut stopping: watch::Receiver<bool>,
    ) {
        let _ = stream.set_nodelay(true);
        let accepted = tokio::select! {
            biased;
            accepted = timeout(HEAD_TIMEOUT, self.connections.guard.handshake(stream)) => accepted,
            () = self.connection.to_be_closed.notified() => return,
            _ = stopping.wait_for(|stop| *stop) => return,
        };
        let Ok(Some((mut stream, peer))) = accepted else { return };
        let is_read = self.answer(&mut stream, &peer, &dispatcher, &mut stopping).await;
        if !is_read {
            // This connection is idle now, so the server may close it to make room for another one.
            tokio::select! {
                () = linger(&mut stream) => {}
                () = self.connection.to_be_closed.notified() => {}
            }
        }
    }

    /// Answers the requests on a connection. Returns `false` if the client may still be sending.
    async fn answer(
        &self,
        stream: &mut Box<dyn Stream>,
        peer: &Arc<Peer>,
        dispatcher: &Dispatcher,
        stopping: &mut watch::Receiver<bool>,
    ) -> bool {
        let is_read = AtomicBool::new(true);
        let service = service_fn(|request: Request<Incoming>| {
            let under_way = UnderWay::new(self);
            // A request with `Transfer-Encoding` may also have had a `Content-Length`, which hyper
            // removes. RFC 9112, section 6.1, requires the server to close the connection after
            // such a request, because a proxy may disagree about the end of its body.
            let is_last = request.headers().contains_key(TRANSFER_ENCODING);
            let (request, arrival) = Arrival::of(request);
            let is_read = &is_read;
            let response = dispatcher.call(Arc::clone(peer), request.map(with_time_limit));
            response.map_ok(move |mut response| {
                let is_complete = arrival.is_complete() && !is_last;
                is_read.store(is_complete, Ordering::Relaxed);
                if !is_complete {
                    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
                }
                response.map(|body| Held::new(body, under_way))
            })
        });
        let mut served = std::pin::pin!(
            http1::Builder::new()
                .timer(TokioTimer::new())
                .header_read_timeout(self.connections.policy.idle_timeout())
                .max_buf_size(PARSER_BYTES_MAX)
                .max_headers(PARSER_HEADERS_MAX)
                .serve_connection(TokioIo::new(stream), service)
        );
        let told_to_stop = async {
            let _ = stopping.wait_for(|stop| *stop).await;
        };
        let mut revoked = std::pin::pin!(self.connections.guard.revoked(peer));
        let ended = tokio::select! {
            biased;
            () = revoked.as_mut() => {
                served.as_mut().graceful_shutdown();
                let _ = timeout(STOP_TIMEOUT, served).await;
                return true;
            }
            ended = served.as_mut() => Some(ended),
            () = self.connection.to_be_closed.notified() => {
                if self.connection.is_quiet() {
                    return true;
                }
                None
            }
            () = told_to_stop => None,
            () = self.connection.stays_unused() => return true,
        };
        let ended = match ended {
            Some(ended) => ended,
            None => {
                served.as_mut().graceful_shutdown();
                // When the server stops, end the connection after `STOP_TIMEOUT` at the latest. Otherwise a
                // stream of events would keep the connection open for as long as the replica runs.
                let stopped = async {
                    let _ = stopping.wait_for(|stop| *stop).await;
                    tokio::time::sleep(STOP_TIMEOUT).await;
                };
                tokio::select! {
                    ended = served => ended,
                    () = stopped => return true,
                    () = revoked => return true,
                }
            }
        };
        // After a parse error, the client may still be sending the rest of the request.
        is_read.load(Ordering::Relaxed) && !ended.is_err_and(|error| error.is_parse())
    }
}

impl Drop for CountedConnection {
    fn drop(&mut self) {
        self.connections.lock().remove(&self.connection.id);
    }
}

/// A request whose response is not sent yet.
struct UnderWay(Arc<Connection>);

impl UnderWay {
    fn new(counted: &CountedConnection) -> UnderWay {
        let connection = Arc::clone(&counted.connection);
        connection.active_at.store(counted.connections.tick(), Ordering::Relaxed);
        connection.under_way.fetch_add(1, Ordering::Relaxed);
        UnderWay(connection)
    }
}

impl Drop for UnderWay {
    fn drop(&mut self) {
        self.0.under_way.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use tokio::io::AsyncWriteExt;
    use tokio::time::Instant;

    use super::*;

    const REQUEST: &str = "GET / HTTP/1.1\r\nhost: x\r\n\r\n";
    const BEGUN_REQUEST: &str = "GET / HTTP/1.1\r\nho";

    /// Returns for how many seconds the server keeps a connection whose client sends only `sent`.
    async fn seconds_open(policy: Policy, sent: &str) -> u64 {
        let connections =
            Arc::new(Connections::new(1, policy, ConnectionBudget::new(), Guard::default()));
        let connection = connections.enter().unwrap();
        let counted = CountedConnection { connections, connection };
        let (stream, mut client) = tokio::io::duplex(1024);
        let mut stream: Box<dyn Stream> = Box::new(stream);
        client.write_all(sent.as_bytes()).await.unwrap();
        let peer = Arc::new(Peer::default());
        let dispatcher = Dispatcher::new(Router::new());
        let (_stop, mut stopping) = watch::channel(false);
        let begun = Instant::now();
        counted.answer(&mut stream, &peer, &dispatcher, &mut stopping).await;
        begun.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn used_connection_outlasts_the_idle_time_of_proxies() {
        assert_eq!(seconds_open(Policy::ReplaceIdle, REQUEST).await, 180);
        let second_is_begun = format!("{REQUEST}{BEGUN_REQUEST}");
        assert_eq!(seconds_open(Policy::ReplaceIdle, &second_is_begun).await, 180);
    }

    #[tokio::test(start_paused = true)]
    async fn connection_without_a_whole_head_is_closed_early() {
        assert_eq!(seconds_open(Policy::ReplaceIdle, "").await, 10);
        assert_eq!(seconds_open(Policy::ReplaceIdle, BEGUN_REQUEST).await, 10);
    }

    #[tokio::test(start_paused = true)]
    async fn idle_connection_that_keeps_others_out_is_closed_early() {
        assert_eq!(seconds_open(Policy::FirstCome, REQUEST).await, 10);
    }
}
