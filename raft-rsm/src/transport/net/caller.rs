//! A client's connections to nodes. The client dials a node when a call needs a connection, and keeps one
//! connection to each node.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::channel::oneshot;
use futures::future::BoxFuture;
use raft_core::NodeId;

use super::address_book::AddressBook;
use super::backoff::Backoff;
use super::calls::{BeginError, Call, Calls, Outcome};
use super::context::Context;
use super::dial::{DialError, Dialled, dial};
use super::handshake::{Hello, Refusal};
use crate::codec::refusal::{BUSY, CONNECTOR_STOPS, DENIED, NO_SOCKET};
use crate::maps::SmallMap;
use crate::runtime::{within, yield_if_ended};
use crate::sync::lock;
use crate::transport::CallError;
use crate::{Addresses, Cluster, ClusterId, Identity};

/// Limits the search for a node behind a load balancer: the client dials the balancer at most this many times
/// per known node. If the first `DIALS_PER_NODE` dials all reach the same wrong node, the client concludes that
/// the address is not a load balancer, and stops early.
const DIALS_PER_NODE: usize = 4;

const NO_ADDRESS: &str = "the node has no address";

pub(crate) struct Caller {
    context: Arc<Context>,
    /// The cluster that was given at creation, if any.
    given_cluster: Option<ClusterId>,
    state: Mutex<State>,
}

struct State {
    /// The only cluster that may be called, if it is known.
    cluster: Option<ClusterId>,
    book: AddressBook,
    /// The cluster of each node to which this client has connected.
    found: SmallMap<NodeId, ClusterId>,
    /// The connection to each node. A connection that is removed from this map still serves its pending calls,
    /// and closes when it is idle.
    connections: SmallMap<NodeId, Arc<Calls>>,
    pauses: SmallMap<NodeId, Pause>,
}

/// A period during which the client does not dial a node. The pause begins when the node refuses a
/// connection, either because the node has too many connections or because of a TLS error.
struct Pause {
    reason: String,
    /// Until this time on the runtime's clock, calls to the node fail at once, without dialling.
    until: Duration,
    backoff: Backoff,
}

impl Caller {
    pub(crate) fn new(
        nodes: Addresses,
        cluster: Option<ClusterId>,
        context: Arc<Context>,
    ) -> Arc<Caller> {
        let state = State {
            cluster,
            book: AddressBook::new(nodes),
            found: SmallMap::new(),
            connections: SmallMap::new(),
            pauses: SmallMap::new(),
        };
        Arc::new(Caller { context, given_cluster: cluster, state: Mutex::new(state) })
    }

    pub(crate) fn nodes(&self) -> Vec<NodeId> {
        lock(&self.state).book.nodes()
    }

    pub(crate) fn cluster_id(&self) -> Option<ClusterId> {
        lock(&self.state).cluster
    }

    /// Returns the cluster of a node to which this client has connected.
    pub(crate) fn cluster_of(&self, node: NodeId) -> Option<ClusterId> {
        lock(&self.state).found.get(&node).copied()
    }

    pub(crate) fn addresses_to_compare(&self) -> Vec<(NodeId, String)> {
        if self.given_cluster.is_some() { Vec::new() } else { lock(&self.state).book.all() }
    }

    pub(crate) fn plain_addresses(&self) -> Vec<String> {
        lock(&self.state).book.plain().to_vec()
    }

    /// Restricts calls to one cluster, or removes the restriction. A cluster that was given at
    /// creation takes precedence.
    pub(crate) fn restrict_to(&self, to: Option<ClusterId>) {
        let State { cluster, book, found, connections, .. } = &mut *lock(&self.state);
        *cluster = self.given_cluster.or(to);
        book.select(*cluster);
        if let Some(cluster) = cluster {
            connections.retain(|id, _| found.get(id).is_none_or(|other| other == cluster));
        }
    }

    pub(crate) fn set_nodes(&self, nodes: Cluster) {
        self.change_addresses(|book| book.give(nodes));
        self.restrict_to(self.cluster_id());
    }

    pub(crate) fn learn(&self, nodes: &[(NodeId, String)]) {
        if !lock(&self.state).book.knows(nodes) {
            let is_valid = |address: &str| self.context.network.understands(address);
            self.change_addresses(|book| book.learn(nodes, is_valid));
        }
    }

    /// Applies `change` to the address book. If the addresses of a node have changed, the next call to that
    /// node opens a new connection.
    fn change_addresses(&self, change: impl FnOnce(&mut AddressBook)) {
        let State { book, connections, .. } = &mut *lock(&self.state);
        let before = book.clone();
        change(book);
        connections.retain(|id, _| before.addresses(*id) == book.addresses(*id));
    }

    pub(crate) fn stop(&self) {
        self.context.stop();
        let connections = std::mem::take(&mut lock(&self.state).connections);
        connections.values().for_each(|calls| calls.close("the connector was dropped"));
    }

    /// Asks the node at `address` for its identity. If this is a plain address (one given without a node id),
    /// and a cluster was given at creation, the call fails for a node of any other cluster.
    pub(crate) async fn identify(
        self: &Arc<Self>,
        address: &str,
        deadline: Duration,
    ) -> Result<Identity, String> {
        let expected = lock(&self.state).book.first_at(address);
        if let Some(node) = expected {
            self.check_pause(&lock(&self.state), node)?;
        }
        self.check_network()?;
        let cluster = self.given_cluster.filter(|_| lock(&self.state).book.is_plain(address));
        let (found, identity) = oneshot::channel();
        let caller = Arc::clone(self);
        let timed_out = || format!("{address}: no answer within the deadline");
        let address = address.to_owned();
        // Dial in a spawned task, because sockets work only on the network's runtime, and any executor may
        // poll this future. The task ignores the result of `found.send`, which fails only if this call has
        // stopped waiting.
        self.context.spawn("net-identify", async move {
            match dial(&caller.context, &address, &Hello::of_client(cluster, None)).await {
                Ok(dialled) => {
                    let calls = caller.keep(dialled.identity, &address);
                    let _ = found.send(Ok(dialled.identity));
                    if let Some(calls) = calls {
                        calls.serve(dialled.reader, &caller.context).await;
                    }
                }
                Err(error) => {
                    let reason = caller.refused(expected, error.refusal(), error.to_string());
                    let _ = found.send(Err(reason));
                }
            }
        });
        match within(&*self.context.runtime, deadline, identity).await {
            Some(Ok(identity)) => identity,
            Some(Err(oneshot::Canceled)) => Err(CONNECTOR_STOPS.to_owned()),
            None => Err(timed_out()),
        }
    }

    /// Keeps the connection that [`Caller::identify`] has opened, if a request to that node would dial the
    /// same address. Otherwise a new client would dial each node twice: once to check which cluster the node
    /// belongs to, and again for the first request.
    fn keep(&self, identity: Identity, address: &str) -> Option<Arc<Calls>> {
        let Identity { cluster, node, .. } = identity;
        let mut state = lock(&self.state);
        let ours = state.cluster;
        state.book.reached(address, identity, ours);
        let is_needed = ours.is_none_or(|ours| ours == cluster)
            && state.book.addresses(node).first() == Some(&address)
            && state.connections.get(&node).is_none_or(|calls| calls.is_closed());
        is_needed.then(|| {
            let calls = Arc::new(Calls::new(&self.context.limits));
            state.found.insert(node, cluster);
            state.pauses.remove(&node);
            state.connections.insert(node, Arc::clone(&calls));
            calls
        })
    }

    pub(crate) async fn call(
        self: &Arc<Self>,
        to: NodeId,
        request: Bytes,
        deadline: Duration,
    ) -> Result<Bytes, CallError> {
        yield_if_ended(&*self.context.runtime).await;
        let not_sent = |reason| CallError::NotSent { to, reason };
        let mut call = self.begin(to, request).map_err(not_sent)?;
        // The deadline includes the time for dialling.
        match call.outcome(&*self.context.runtime, deadline).await {
            Outcome::Answer(answer) => Ok(answer),
            Outcome::NotSent(reason) => Err(not_sent(reason)),
            Outcome::MaybeSent(reason) => Err(CallError::MaybeSent { to, reason }),
        }
    }

    pub(crate) fn await_room(&self, to: NodeId) -> Option<BoxFuture<'static, bool>> {
        let calls = Arc::clone(lock(&self.state).connections.get(&to)?);
        calls.await_room()
    }

    /// Queues the request on the connection to the node, or on a new one.
    fn begin(self: &Arc<Self>, to: NodeId, request: Bytes) -> Result<Call, String> {
        let mut state = lock(&self.state);
        if let Some(calls) = state.connections.get(&to) {
            match calls.begin(request.clone()) {
                Ok(call) => return Ok(call),
                Err(BeginError::Closed) => {}
                Err(error) => return Err(error.to_string()),
            }
        }
        self.check_pause(&state, to)?;
        self.check_network()?;
        let addresses: Vec<_> = state.book.addresses(to).into_iter().map(str::to_owned).collect();
        // Both lists must be from the same moment. When the node answers at a plain address, that address
        // moves from the second list to the first.
        let detours = state.book.detours(to);
        if addresses.is_empty() && detours.is_empty() {
            return Err(NO_ADDRESS.to_owned());
        }
        let calls = Arc::new(Calls::new(&self.context.limits));
        // The request is queued before the dial starts, so that the call gets the error even if the
        // dial fails at once.
        let call = calls.begin(request).map_err(|error| error.to_string())?;
        state.connections.insert(to, Arc::clone(&calls));
        drop(state);
        let caller = Arc::clone(self);
        let closing = calls.close_on_drop();
        self.context.spawn("net-calls", async move {
            match caller.dial_any(to, addresses, detours).await {
                Ok(dialled) => calls.serve(dialled.reader, &caller.context).await,
                Err(reason) => calls.close(&reason),
            }
            drop(closing);
        });
        Ok(call)
    }

    /// Dials the addresses of a node in order, until one succeeds. The error contains the reason
    /// for each address.
    async fn dial_any(
        &self,
        to: NodeId,
        addresses: Vec<String>,
        detours: Vec<String>,
    ) -> Result<Dialled, String> {
        let mut reasons = Vec::new();
        let mut denied = None;
        for address in addresses {
            let error = match self.dial(to, &address).await {
                Ok(dialled) => return Ok(dialled),
                Err(error) => error,
            };
            tracing::debug!(%to, %error, "cannot connect");
            if error.refusal() == Some(Refusal::Busy) {
                return Err(self.refused(Some(to), error.refusal(), error.to_string()));
            }
            denied = denied.or(error.refusal().filter(|refusal| *refusal == Refusal::Denied));
            reasons.push(error.to_string());
        }
        for address in detours {
            if let Some(dialled) = self.dial_until_found(to, &address).await {
                return Ok(dialled);
            }
        }
        let reason = if reasons.is_empty() { NO_ADDRESS.to_owned() } else { reasons.join("; ") };
        Err(self.refused(Some(to), denied, reason))
    }

    /// Dials `address` repeatedly until the node `to` answers. The address may belong to a load balancer, so
    /// each dial can reach a different node.
    async fn dial_until_found(&self, to: NodeId, address: &str) -> Option<Dialled> {
        // The text of each refusal names the node that has answered. So the size of this set is the number of
        // different nodes that the dials have reached.
        let mut refusals = BTreeSet::new();
        for dials in 1..=DIALS_PER_NODE * self.nodes().len() {
            match self.dial(to, address).await {
                Ok(dialled) => return Some(dialled),
                Err(error) if error.refusal() == Some(Refusal::WrongNode) => {
                    refusals.insert(error.to_string());
                }
                Err(_) => break,
            }
            if dials >= DIALS_PER_NODE && refusals.len() == 1 {
                break;
            }
        }
        None
    }

    async fn dial(&self, to: NodeId, address: &str) -> Result<Dialled, DialError> {
        let hello = Hello::of_client(self.cluster_id(), Some(to));
        let dialled = dial(&self.context, address, &hello).await?;
        let mut state = lock(&self.state);
        let found = dialled.identity;
        state.found.insert(to, found.cluster);
        // The client may have selected another cluster during the dial.
        if let Some(ours) = state.cluster.filter(|ours| *ours != found.cluster) {
            let wanted = format!("node {to} of cluster {ours}");
            return Err(DialError::misdirected(address, found, &wanted));
        }
        let ours = state.cluster;
        state.book.reached(address, found, ours);
        state.pauses.remove(&to);
        Ok(dialled)
    }

    /// Fails if the network's runtime cannot be created, because the dialling task would then never start.
    fn check_network(&self) -> Result<(), String> {
        let runtime = self.context.network.runtime();
        runtime.map(drop).map_err(|error| format!("{NO_SOCKET}{error}"))
    }

    /// Fails if `node` has refused a connection recently, and its [`Pause`] has not ended yet.
    fn check_pause(&self, state: &State, node: NodeId) -> Result<(), String> {
        let pause =
            state.pauses.get(&node).filter(|pause| self.context.runtime.now() < pause.until);
        pause.map_or(Ok(()), |pause| Err(pause.reason.clone()))
    }

    /// Returns the error text for the calls that waited for a failed dial. If the node is busy or has denied
    /// the connection, the text gets a prefix that says so, and a [`Pause`] begins for the node.
    fn refused(&self, node: Option<NodeId>, refusal: Option<Refusal>, reason: String) -> String {
        let reason = match refusal {
            Some(Refusal::Busy) => format!("{BUSY}{reason}"),
            Some(Refusal::Denied) => format!("{DENIED}{reason}"),
            Some(_) | None => return reason,
        };
        let Some(node) = node else { return reason };
        let Context { runtime, limits, .. } = &*self.context;
        let mut state = lock(&self.state);
        let first = Backoff::new(limits.reconnect_min, limits.reconnect_max);
        let mut backoff = state.pauses.remove(&node).map_or(first, |pause| pause.backoff);
        let until = runtime.now().saturating_add(backoff.next(runtime.random()));
        state.pauses.insert(node, Pause { reason: reason.clone(), until, backoff });
        reason
    }
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::sync::OnceLock;

    use futures::FutureExt;
    use futures::executor::block_on;
    use futures::io::Cursor;

    use super::*;
    use crate::testing::fakes::{Hooked, Inline};
    use crate::transport::net::socket::Network;
    use crate::transport::{Streams, TcpLimits};
    use crate::{Incarnation, Runtime};

    /// Returns a runtime that runs each task at once, before the call waits for its outcome. No sleep ends.
    fn at_once() -> Arc<dyn Runtime> {
        let runtime = Hooked::new(Arc::new(Inline::default()));
        Arc::new(runtime.with_sleep(|_| std::future::pending::<()>().boxed()))
    }

    #[test]
    fn call_reports_reason_of_immediate_dial_failure() {
        let refuse =
            |_| async { Err::<Cursor<Vec<u8>>, _>(io::ErrorKind::ConnectionRefused.into()) };
        let network = Network::Streams(Streams::new(refuse), at_once());
        let span = tracing::Span::none();
        let context =
            Context::new(network, at_once(), TcpLimits::default(), Default::default(), span);
        let caller = Caller::new("1=10.0.0.1:1".parse().unwrap(), None, context);
        caller.learn(&[(NodeId(1), "10.0.0.2:2".to_owned())]);
        let call = caller.call(NodeId(1), Bytes::new(), Duration::from_secs(30));
        let error = block_on(call).unwrap_err().to_string();
        assert!(error.contains("10.0.0.1:1: connection refused"), "{error}");
        assert!(error.contains("10.0.0.2:2: connection refused"), "{error}");
    }

    #[test]
    fn tunnel_that_is_identified_during_a_dial_is_tried() {
        const MEMBER: &str = "hidden:1";
        const TUNNEL: &str = "tunnel:1";
        static CALLER: OnceLock<Arc<Caller>> = OnceLock::new();
        static DIALLED: Mutex<Vec<String>> = Mutex::new(Vec::new());
        let identify_and_refuse = |address| async move {
            lock(&DIALLED).push(address);
            let node =
                Identity { cluster: ClusterId(1), node: NodeId(1), incarnation: Incarnation(1) };
            lock(&CALLER.get().unwrap().state).book.reached(TUNNEL, node, None);
            Err::<Cursor<Vec<u8>>, _>(io::ErrorKind::ConnectionRefused.into())
        };
        let network = Network::Streams(Streams::new(identify_and_refuse), at_once());
        let span = tracing::Span::none();
        let context =
            Context::new(network, at_once(), TcpLimits::default(), Default::default(), span);
        let caller = CALLER.get_or_init(|| Caller::new(TUNNEL.parse().unwrap(), None, context));
        caller.learn(&[(NodeId(1), MEMBER.to_owned())]);
        block_on(caller.call(NodeId(1), Bytes::new(), Duration::from_secs(30))).unwrap_err();
        assert_eq!(*lock(&DIALLED), [MEMBER, TUNNEL]);
    }
}
