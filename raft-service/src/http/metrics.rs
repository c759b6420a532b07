//! `/metrics`: serves the replica's metrics, followed by the user's metrics and the HTTP server's metrics.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use axum::extract::State;
use axum::http::{Method, StatusCode};
use futures::future::BoxFuture;
use raft_dashboard::Exporter;
use raft_rsm::raft_core::EntryId;
use raft_rsm::{Latencies, Status};

use super::checks::Port;
use super::routes::Extras;
use super::server::Node;

/// How long to wait for the user's metrics before the response is sent without them. The limit ensures that
/// operators still get the built-in metrics from an overloaded node, when they need them most.
const ADD_TIMEOUT: Duration = Duration::from_millis(200);

/// The number of panics of the user's code in all HTTP servers of this process. The counter is global,
/// because the functions that parse and write JSON do not know which server calls them.
static PANICS: AtomicU64 = AtomicU64::new(0);

/// Logs and counts a panic in `what`.
pub(super) fn note_panic(what: &str) {
    tracing::error!("a request has failed: {what} has panicked");
    PANICS.fetch_add(1, Ordering::Relaxed);
}

/// A function of the user that adds metrics: see [`super::Routes::metrics`].
pub(super) type AddMetrics = Box<dyn Fn(Exporter) -> BoxFuture<'static, Exporter> + Send + Sync>;

/// The request metrics of the HTTP server.
#[derive(Default)]
pub(crate) struct Metrics {
    /// The requests that were answered, by route.
    answered: Mutex<BTreeMap<String, Answered>>,
    in_flight: AtomicU64,
    /// The number of writes that were refused because the cluster remembers too many idempotency
    /// keys.
    idempotency_keys_refused: AtomicU64,
}

/// The requests to one route that were answered. The maps stay small, because the number of routes,
/// methods and statuses is limited.
#[derive(Clone, Default)]
struct Answered {
    /// The number of requests, by method and status.
    counts: BTreeMap<(&'static str, u16), u64>,
    latencies: Latencies,
}

/// A request that is not answered yet.
pub(crate) struct InFlight {
    metrics: Arc<Metrics>,
    method: &'static str,
    begun: Instant,
}

impl Metrics {
    pub(super) fn idempotency_key_refused(&self) {
        self.idempotency_keys_refused.fetch_add(1, Ordering::Relaxed);
    }

    fn answered(&self) -> MutexGuard<'_, BTreeMap<String, Answered>> {
        self.answered.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl InFlight {
    pub(crate) fn begin(metrics: &Arc<Metrics>, method: &Method) -> InFlight {
        let method = match method.as_str() {
            "GET" => "GET",
            "HEAD" => "HEAD",
            "PUT" => "PUT",
            "POST" => "POST",
            "DELETE" => "DELETE",
            _ => "other",
        };
        metrics.in_flight.fetch_add(1, Ordering::Relaxed);
        InFlight { metrics: Arc::clone(metrics), method, begun: Instant::now() }
    }

    /// Counts the request as answered.
    pub(super) fn end(self, route: &str, status: StatusCode) {
        let took = self.begun.elapsed();
        let mut routes = self.metrics.answered();
        // Try `get_mut` first, because `entry` would allocate a copy of the route's name for each request.
        let answered = match routes.get_mut(route) {
            Some(answered) => answered,
            None => routes.entry(route.to_owned()).or_default(),
        };
        *answered.counts.entry((self.method, status.as_u16())).or_default() += 1;
        answered.latencies.add(took);
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.metrics.in_flight.fetch_sub(1, Ordering::Relaxed);
    }
}

pub(super) async fn get(State(node): State<Arc<Node>>) -> Exporter {
    let mut text = Exporter::of_replica(&node.replica);
    let status = node.replica.status();
    let age = snapshot_age(&node, &status).await.map(|age| ([("", ""); 0], age.as_secs()));
    let help = "Seconds since this node wrote or received its newest snapshot.";
    text.family("raft_snapshot_age_seconds", "gauge", help, age);
    for add in &node.added_metrics {
        if let Ok(longer) = tokio::time::timeout(ADD_TIMEOUT, add(text.clone())).await {
            text = longer;
        }
    }
    of_http(&mut text, &node);
    text
}

/// Returns the age of the newest snapshot's file.
async fn snapshot_age(node: &Node, status: &Status) -> Option<Duration> {
    let EntryId { index, term } = status.snapshot?;
    let file = format!("{:020}-{:020}.snapshot", index.0, term.0);
    let file = node.data.as_ref()?.join("snapshots").join(file);
    tokio::fs::metadata(file).await.ok()?.modified().ok()?.elapsed().ok()
}

fn of_http(text: &mut Exporter, node: &Node) {
    let Extras { metric_prefix, streams, .. } = node.extras;
    let name = |name: &str| format!("{metric_prefix}_http_{name}");
    of_port(text, &node.port, metric_prefix);
    let refused = node.port.metrics.idempotency_keys_refused.load(Ordering::Relaxed);
    let help = "Writes refused because the cluster remembers too many idempotency keys.";
    text.single(&name("idempotency_keys_refused_total"), "counter", help, refused);
    let help = "Requests at which a handler, a `Deserialize` or a `Serialize` has panicked.";
    text.single(&name("panics_total"), "counter", help, PANICS.load(Ordering::Relaxed));
    let open = (node.streams_max - node.streams.available_permits()) as u64;
    text.single(&name(streams), "gauge", &format!("Open {streams}."), open);
}

/// Adds the metrics that the servers of nodes and of hosts share.
pub(crate) fn of_port(text: &mut Exporter, port: &Port, prefix: &str) {
    let name = |name: &str| format!("{prefix}_http_{name}");
    let routes = port.metrics.answered().clone();
    let counts = routes.iter().flat_map(|(route, answered)| {
        answered.counts.iter().map(move |(&(method, status), count)| {
            let method = method.to_owned();
            let status = status.to_string();
            ([("route", route.clone()), ("method", method), ("status", status)], *count)
        })
    });
    text.family(&name("requests_total"), "counter", "Requests that were answered.", counts);
    text.histograms(
        &name("request_seconds"),
        "Time until the response begins; its body may take longer.",
        routes.iter().map(|(route, answered)| ([("route", route)], &answered.latencies)),
    );
    let in_flight = port.metrics.in_flight.load(Ordering::Relaxed);
    text.single(&name("requests_in_flight"), "gauge", "Requests without an answer.", in_flight);
    let open = port.connections.count() as u64;
    text.single(&name("connections"), "gauge", "Connections that are open.", open);
    let help = "Connections that were refused because too many were open.";
    text.single(&name("connections_refused_total"), "counter", help, port.connections.refused());
    let refused = port
        .connections
        .guard
        .refused()
        .into_iter()
        .map(|(code, count)| ([("reason", code)], count));
    let help = "TLS handshakes that failed, and requests without TLS or a sufficient role.";
    text.family(&name("access_refused_total"), "counter", help, refused);
}
