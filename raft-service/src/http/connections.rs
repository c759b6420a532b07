//! Accepts connections, and limits their number and idle time.
//!
//! Under overload, every connection may have a request that waits for the state machine. Probes must still get
//! through, or a load balancer would take a working node out of service. So a connection beyond the limit becomes
//! a *spare* connection: it carries one request, which is refused unless it is for one of the [`MONITORING_PATHS`].

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use axum::http::header::CONNECTION;
use axum::http::{HeaderValue, Request};
use axum::response::IntoResponse;
use futures::future::{Either, ok};
use futures::stream::FuturesUnordered;
use futures::{StreamExt, TryFutureExt};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use raft_rsm::transport::{ConnectionBudget, Counted};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{Instant, timeout};

use super::body::with_time_limit;
use super::dispatch::Dispatcher;
use super::error::HttpError;
use super::guard::{Guard, Peer, Stream};
use super::held::Held;
use super::limits::{HEAD_BYTES_MAX, HEAD_TIMEOUT, HEADERS_MAX, IDLE_TIMEOUT, STOP_TIMEOUT};
use super::lingering::{Observed, linger};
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
/// The maximum number of refused and spare connections that stay open while the budget of open files is used up.
const REFUSED_OPEN_BEYOND_BUDGET: usize = 8;

const MONITORING_PATHS: [&str; 4] = ["/healthz", "/readyz", "/leaderz", "/metrics"];

/// The maximum number of spare connections. Further ones are refused before their request is read.
const SPARE_OPEN_MAX: usize = 256;

/// A client with work begins a request within this time after it has connected, or has got a response.
const REQUEST_EXPECTED_WITHIN: Duration = Duration::from_secs(1);

/// The limits of hyper's parser are set higher than the server's own limits on a request head (request line
/// and headers). This lets the server refuse an oversized head with its usual JSON error. A head that exceeds
/// even the parser's limits gets hyper's own error response, which has no body.
const PARSER_BYTES_MAX: usize = 2 * HEAD_BYTES_MAX;
/// The margin is small, because hyper allocates room for this many headers for each request.
const PARSER_HEADERS_MAX: usize = HEADERS_MAX + 25;

/// With [`Policy::FirstCome`], the server closes each connection once it has been open for this long.
const AGE_MAX: Duration = Duration::from_mins(10);

/// How the server keeps the number of connections within its limit.
#[derive(Copy, Clone, PartialEq, Eq)]
pub(super) enum Policy {
    /// A new connection replaces an idle one. If none is idle, the new one becomes a spare connection.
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

/// Allows a refused or spare connection to stay open.
type Place = (OwnedSemaphorePermit, Counted);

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
    /// The same for the spare connections.
    spare_open: Arc<Semaphore>,
}

/// An open connection.
struct Connection {
    id: u64,
    /// The number of requests whose responses are not sent yet.
    under_way: AtomicUsize,
    /// The clock value when the last request arrived, or when the connection was opened.
    active_at: AtomicU64,
    /// When the last response was sent, or when the connection was opened.
    quiet_since: Mutex<Instant>,
    is_spare: bool,
    to_be_closed: Notify,
}

/// When the server closes a connection.
enum Close {
    Now,
    AfterResponse,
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
            spare_open: Arc::new(Semaphore::new(SPARE_OPEN_MAX)),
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
            // This check comes first, so that another user cannot displace the connections of clients.
            if let Err(error) = self.guard.admit(&stream) {
                self.close_with(stream, &error);
                continue;
            }
            match self.enter() {
                Some(connection) => {
                    let counted = CountedConnection { connections: Arc::clone(&self), connection };
                    let served = counted.serve(stream, Arc::clone(&dispatcher), stopping.clone());
                    match self.policy {
                        Policy::ReplaceIdle => drop(tokio::spawn(served)),
                        Policy::FirstCome => drop(tokio::spawn(timeout(AGE_MAX, served))),
                    }
                }
                None if self.policy == Policy::FirstCome => self.count_refusal(),
                None => match self.place_beyond_limit(&self.spare_open) {
                    Some(place) => {
                        let connection =
                            Arc::new(Connection { is_spare: true, ..Connection::new(self.tick()) });
                        let spare =
                            CountedConnection { connections: Arc::clone(&self), connection };
                        tokio::spawn(spare.serve_spare(
                            stream,
                            place,
                            Arc::clone(&dispatcher),
                            stopping.clone(),
                        ));
                    }
                    None => self.refuse(stream),
                },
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
            let longest = replaceable(&open)?;
            let id = longest.id;
            let longest = Arc::clone(longest);
            open.remove(&id);
            longest.to_be_closed.notify_one();
        }
        let id = self.tick();
        let connection = Arc::new(Connection::new(id));
        open.insert(id, (Arc::clone(&connection), counted));
        Some(connection)
    }

    fn refuse(&self, stream: TcpStream) {
        self.count_refusal();
        self.close_with(stream, &too_many_connections());
    }

    /// Sends an error response, and closes the connection once the client has read it.
    fn close_with(&self, stream: TcpStream, error: &HttpError) {
        let Ok(mut stream) = stream.into_std() else { return };
        // This write does not block, because the socket's send buffer is still empty and the response fits
        // into it.
        let _ = std::io::Write::write(&mut stream, &error.on_the_wire());
        if let Ok(stream) = TcpStream::from_std(stream) {
            self.close_refused(stream);
        }
    }

    fn close_refused(&self, mut stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static) {
        if let Some(place) = self.place_beyond_limit(&self.refused_open) {
            tokio::spawn(async move {
                linger(&mut stream).await;
                drop(place);
            });
        }
    }

    fn place_beyond_limit(&self, permits: &Arc<Semaphore>) -> Option<Place> {
        let counted = self.budget.count();
        let lingering = REFUSED_OPEN_MAX - self.refused_open.available_permits();
        let spare = SPARE_OPEN_MAX - self.spare_open.available_permits();
        if lingering + spare >= REFUSED_OPEN_BEYOND_BUDGET && self.budget.is_exceeded() {
            return None;
        }
        Some((Arc::clone(permits).try_acquire_owned().ok()?, counted))
    }

    fn count_refusal(&self) {
        self.refused.fetch_add(1, Ordering::Relaxed);
    }

    fn tick(&self) -> u64 {
        self.clock.fetch_add(1, Ordering::Relaxed)
    }

    fn lock(&self) -> MutexGuard<'_, Open> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn too_many_connections() -> HttpError {
    HttpError::unavailable("busy", "too many connections are open")
}

/// Returns the idle connection that should make room for a new one.
fn replaceable(open: &Open) -> Option<&Arc<Connection>> {
    let mut quiet = Vec::from_iter(open.values().map(|(it, _)| it).filter(|it| it.is_quiet()));
    // If most connections have never sent a request, close one of those. Otherwise a flood of unused
    // connections could displace the connections of real clients.
    if quiet.iter().filter(|it| it.is_unused()).count() * 2 > open.len() {
        quiet.retain(|it| it.is_unused());
    }
    // Under overload, the few idle connections are about to get a request. If the server closed one, its client
    // could not tell whether that request has taken effect.
    if quiet.len() * 4 < open.len() {
        quiet.retain(|it| it.quiet_since().elapsed() >= REQUEST_EXPECTED_WITHIN);
    }
    quiet.into_iter().min_by_key(|it| it.active_at.load(Ordering::Relaxed))
}

impl Connection {
    fn new(id: u64) -> Connection {
        Connection {
            id,
            under_way: AtomicUsize::new(0),
            active_at: AtomicU64::new(id),
            quiet_since: Mutex::new(Instant::now()),
            is_spare: false,
            to_be_closed: Notify::new(),
        }
    }

    fn quiet_since(&self) -> MutexGuard<'_, Instant> {
        self.quiet_since.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_unused(&self) -> bool {
        self.active_at.load(Ordering::Relaxed) == self.id
    }

    /// Completes when the connection is replaced or stays unused, or when the server stops.
    async fn closing(&self, mut stopping: watch::Receiver<bool>) -> Close {
        tokio::select! {
            biased;
            () = self.to_be_closed.notified() => {
                if self.is_quiet() { Close::Now } else { Close::AfterResponse }
            }
            _ = stopping.wait_for(|stop| *stop) => Close::AfterResponse,
            () = self.stays_unused() => Close::Now,
        }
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

/// An open connection that counts towards the limit, unless it is spare. Dropping this value removes the
/// connection from [`Connections`].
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

    async fn serve_spare(
        self,
        stream: TcpStream,
        place: Place,
        dispatcher: Arc<Dispatcher>,
        mut stopping: watch::Receiver<bool>,
    ) {
        if timeout(REQUEST_EXPECTED_WITHIN, stream.peek(&mut [0])).await.is_err() {
            drop(place);
            return self.connections.refuse(stream);
        }
        let _ = stream.set_nodelay(true);
        let served = async {
            let (mut stream, peer) = self.connections.guard.handshake(stream).await?;
            let is_read = self.answer(&mut stream, &peer, &dispatcher, &mut stopping).await;
            (!is_read).then_some(stream)
        };
        let unread = timeout(HEAD_TIMEOUT, served).await;
        drop(place);
        if let Ok(Some(stream)) = unread {
            self.connections.close_refused(stream);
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
        let is_read = Arc::new(AtomicBool::new(true));
        let service = service_fn(|request: Request<Incoming>| {
            let under_way = UnderWay::new(self);
            let request = Observed::wrap(request, &is_read);
            let is_read = &is_read;
            let is_spare = self.connection.is_spare;
            let response = if is_spare && !MONITORING_PATHS.contains(&request.uri().path()) {
                self.connections.count_refusal();
                Either::Left(ok(too_many_connections().into_response()))
            } else {
                Either::Right(dispatcher.call(Arc::clone(peer), request.map(with_time_limit)))
            };
            response.map_ok(move |mut response| {
                if !is_read.load(Ordering::Relaxed) || is_spare {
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
        // This set polls its future only when that future has been woken, and not at each step of a request.
        // Each poll would lock a mutex of `stopping`, which other connections share.
        let mut closing = FuturesUnordered::from_iter([self.connection.closing(stopping.clone())]);
        let mut revoked = std::pin::pin!(self.connections.guard.revoked(peer));
        let ended = tokio::select! {
            biased;
            () = revoked.as_mut() => {
                served.as_mut().graceful_shutdown();
                let _ = timeout(STOP_TIMEOUT, served).await;
                return true;
            }
            ended = served.as_mut() => Some(ended),
            Some(close) = closing.next() => match close {
                Close::Now => return true,
                Close::AfterResponse => None,
            },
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
        *self.0.quiet_since() = Instant::now();
        self.0.under_way.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    const REQUEST: &str = "GET / HTTP/1.1\r\nhost: x\r\n\r\n";
    const BEGUN_REQUEST: &str = "GET / HTTP/1.1\r\nho";

    fn guard() -> Guard {
        Guard::new(&crate::http::Options::new("127.0.0.1:0")).unwrap()
    }

    /// Returns for how many seconds the server keeps a connection whose client sends only `sent`.
    async fn seconds_open(policy: Policy, sent: &str) -> u64 {
        let connections = Arc::new(Connections::new(1, policy, ConnectionBudget::new(), guard()));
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

    /// Sends `first`, and after a second `rest` and another request. Returns the number of responses.
    async fn responses_to(first: &str, rest: &str) -> usize {
        let connections =
            Connections::new(1, Policy::ReplaceIdle, ConnectionBudget::new(), guard());
        let connection = connections.enter().unwrap();
        let counted = CountedConnection { connections: Arc::new(connections), connection };
        let (stream, mut client) = tokio::io::duplex(1 << 20);
        let router = Router::new().route("/read", axum::routing::post(async |body: String| body));
        let dispatcher = Dispatcher::new(router);
        let (_stop, mut stopping) = watch::channel(false);
        let serve = async {
            let mut stream: Box<dyn Stream> = Box::new(stream);
            counted.answer(&mut stream, &Arc::default(), &dispatcher, &mut stopping).await;
        };
        let send = async {
            client.write_all(first.as_bytes()).await.unwrap();
            tokio::time::sleep(Duration::from_secs(1)).await;
            // The server may have closed the connection.
            let _ = client.write_all(format!("{rest}{REQUEST}").as_bytes()).await;
            let mut responses = String::new();
            client.read_to_string(&mut responses).await.unwrap();
            responses.matches("HTTP/1.1 ").count()
        };
        tokio::join!(serve, send).1
    }

    #[tokio::test(start_paused = true)]
    async fn connection_outlasts_chunked_and_small_unread_bodies() {
        let chunked = "transfer-encoding: chunked";
        let long_chunk = format!("20000\r\n{}\r\n0\r\n\r\n", "x".repeat(0x20000));
        for (path, headers, body, expected) in [
            ("/read", chunked, "2\r\n{}\r\n0\r\n\r\n", 2),
            ("/unread", chunked, "2\r\n{}\r\n0\r\n\r\n", 2),
            ("/unread", "content-length: 2", "{}", 2),
            ("/unread", chunked, &long_chunk, 1),
            ("/unread", "content-length: 60000", "{}", 1),
            ("/unread", "content-length: 2\r\nexpect: 100-continue", "{}", 1),
        ] {
            let head = format!("POST {path} HTTP/1.1\r\nhost: x\r\n{headers}\r\n\r\n");
            assert_eq!(responses_to(&head, body).await, expected, "{head}");
        }
    }

    /// Returns a port at its limit, on which each connection has a request under way.
    fn full_port() -> (Arc<Connections>, Vec<UnderWay>) {
        let connections =
            Connections::new(5, Policy::ReplaceIdle, ConnectionBudget::new(), guard());
        let entered = Vec::from_iter((0..5).map(|_| connections.enter().unwrap()));
        entered.iter().for_each(|it| it.under_way.store(1, Ordering::Relaxed));
        (Arc::new(connections), entered.into_iter().map(UnderWay).collect())
    }

    #[tokio::test(start_paused = true)]
    async fn full_port_keeps_a_connection_that_expects_a_request() {
        let (connections, mut requests) = full_port();
        tokio::time::sleep(REQUEST_EXPECTED_WITHIN).await;
        requests.pop();
        assert!(connections.enter().is_none(), "the answered connection was replaced");
        tokio::time::sleep(REQUEST_EXPECTED_WITHIN).await;
        assert!(connections.enter().is_some());
        assert!(connections.enter().is_none(), "the new connection was replaced");
    }

    #[tokio::test]
    async fn full_port_serves_probes_and_refuses_other_requests() {
        let (connections, _requests) = full_port();
        let socket = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = socket.local_addr().unwrap();
        let listener = Listener::new(vec![(address, socket)], address.to_string()).unwrap();
        let mut clients = Vec::new();
        for (start, rest, expected) in [
            ("POST /v1/commands", "content-length: 2\r\n\r\n{}", "retry-after: 1"),
            ("GET /readyz", "\r\n", "200 OK"),
            ("GET /metrics", "\r\n", "200 OK"),
        ] {
            let mut client = TcpStream::connect(address).await.unwrap();
            let request = format!("{start} HTTP/1.1\r\nhost: x\r\n{rest}");
            client.write_all(request.as_bytes()).await.unwrap();
            clients.push((client, expected));
        }
        let dispatcher = Dispatcher::new(Router::new().fallback(async || "served"));
        let (_stop, stopping) = watch::channel(false);
        tokio::spawn(Arc::clone(&connections).accept(listener, dispatcher, stopping));
        for (mut client, expected) in clients {
            let mut response = String::new();
            client.read_to_string(&mut response).await.unwrap();
            assert!(
                response.contains(expected) && response.contains("connection: close"),
                "{response}"
            );
        }
        assert_eq!(connections.refused(), 1);
    }
}
