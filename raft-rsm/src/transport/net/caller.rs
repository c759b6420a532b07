//! A client's connections to nodes, over any kind of sockets.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};
use futures::FutureExt;
use futures::channel::oneshot;
use futures::future::{Either, select};
use raft_core::NodeId;

use super::address_book::AddressBook;
use super::backoff::Backoff;
use super::batch::WriteBatch;
use super::calls::{BeginError, Calls, Outcome};
use super::dial::{DialError, Dialled, dial, hello_of_client};
use super::frame::{Frame, FrameKind};
use super::handshake::Refusal;
use super::pump::{FrameReader, Outgoing, Setup, write_frames};
use super::socket::{Network, Socket};
use super::tasks::Tasks;
use crate::transport::{BUSY, CallError, DENIED, IdentifyError};
use crate::{Cluster, ClusterId, Identity};

/// A client's connections to nodes. It dials a node when a call needs it, and keeps one connection
/// to each node.
pub(crate) struct Caller<N: Network> {
    network: N,
    setup: Arc<Setup>,
    tasks: Arc<Tasks>,
    /// The cluster that was given at creation, if any.
    told: Option<ClusterId>,
    state: Mutex<State>,
}

struct State {
    /// The only cluster that may be called, if it is known.
    cluster: Option<ClusterId>,
    book: AddressBook,
    /// The cluster of each node to which this client has connected.
    found: BTreeMap<NodeId, ClusterId>,
    connections: BTreeMap<NodeId, Arc<Calls>>,
    pauses: BTreeMap<NodeId, Pause>,
}

/// A node that has refused the latest connection, because it has too many or because of TLS.
struct Pause {
    reason: String,
    /// Calls fail without a new connection until this time, on the runtime's clock.
    until: Duration,
    backoff: Backoff,
}

/// Abandons a call when its future is dropped. The request is still sent.
struct Abandon {
    calls: Arc<Calls>,
    id: u64,
}

impl Drop for Abandon {
    fn drop(&mut self) {
        self.calls.abandon(self.id);
    }
}

impl<N: Network> Caller<N> {
    pub(crate) fn new(
        network: N,
        nodes: Cluster,
        cluster: Option<ClusterId>,
        setup: Arc<Setup>,
    ) -> Arc<Caller<N>> {
        let (book, found, connections) =
            (AddressBook::new(nodes), BTreeMap::new(), BTreeMap::new());
        let state =
            Mutex::new(State { cluster, book, found, connections, pauses: BTreeMap::new() });
        Arc::new(Caller { network, setup, tasks: Tasks::new(), told: cluster, state })
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // No callback runs under this lock, so the state is consistent even if a thread has
        // panicked.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn nodes(&self) -> Vec<NodeId> {
        self.lock().book.nodes()
    }

    /// Replaces the addresses that were given at creation. The learned ones stay.
    pub(crate) fn set_nodes(&self, nodes: Cluster) {
        self.change(|book| book.give(nodes));
        self.stay_with(None);
    }

    /// Restricts calls to the cluster of `node`. `None` removes the restriction, unless a cluster
    /// was given at creation.
    pub(crate) fn stay_with(&self, node: Option<NodeId>) {
        let cluster = node.and_then(|node| self.lock().found.get(&node).copied());
        self.restrict(cluster);
    }

    /// Restricts calls to this cluster, unless a cluster was given at creation.
    pub(crate) fn stay_in(&self, cluster: ClusterId) {
        self.restrict(Some(cluster));
    }

    pub(crate) fn cluster_id(&self) -> Option<ClusterId> {
        self.lock().cluster
    }

    pub(crate) fn addresses_to_compare(&self) -> Vec<(NodeId, String)> {
        if self.told.is_some() { Vec::new() } else { self.lock().book.all() }
    }

    fn restrict(&self, to: Option<ClusterId>) {
        let mut state = self.lock();
        let State { cluster, found, connections, .. } = &mut *state;
        *cluster = self.told.or(to);
        if let Some(cluster) = *cluster {
            // Pending calls on a removed connection continue. The connection closes when it has no
            // more calls.
            connections.retain(|id, _| found.get(id).is_none_or(|other| *other == cluster));
        }
    }

    /// Replaces the learned addresses of the members.
    pub(crate) fn learn(&self, nodes: &[(NodeId, String)]) {
        if !self.lock().book.knows(nodes) {
            self.change(|book| book.learn(nodes));
        }
    }

    /// Changes the address book. If the addresses of a node change, its next call opens a new
    /// connection.
    fn change(&self, change: impl FnOnce(&mut AddressBook)) {
        let mut state = self.lock();
        let State { book, connections, .. } = &mut *state;
        let before = book.clone();
        change(book);
        connections.retain(|id, _| before.addresses(*id) == book.addresses(*id));
    }

    /// Asks the node at an address for its identity.
    pub(crate) async fn identify(
        self: &Arc<Self>,
        address: &str,
        deadline: Duration,
    ) -> Result<Identity, IdentifyError> {
        let error = |reason: String| IdentifyError { address: address.to_owned(), reason };
        let expected = self.lock().book.first_at(address);
        if let Some(reason) = expected.and_then(|node| self.paused(&self.lock(), node)) {
            return Err(error(reason));
        }
        let timeout = self.setup.runtime.sleep(deadline);
        let (found, identity) = oneshot::channel();
        let (caller, dialled_address) = (Arc::clone(self), address.to_owned());
        // Dialling may block, so it runs in a separate task. The timeouts of dial and handshake end
        // this task.
        self.spawn("net-identify", async move {
            let hello = hello_of_client(None, None);
            let Caller { network, setup, tasks, .. } = &*caller;
            // Each send fails if the caller has dropped its future.
            match dial(network, setup, tasks, dialled_address.clone(), hello).await {
                Ok(dialled) => {
                    let kept = caller.keep(dialled.identity, &dialled_address);
                    let _ = found.send(Ok(dialled.identity));
                    match kept {
                        Some(closing) => caller.serve(dialled, closing).await,
                        None => dialled.socket.close(),
                    }
                }
                Err(error) => {
                    let reason = reason_of(&error);
                    if let (Some(node), Some(Refusal::Busy | Refusal::Denied)) =
                        (expected, error.refusal())
                    {
                        caller.pause_dials(node, reason.clone());
                    }
                    let _ = found.send(Err(reason));
                }
            }
        });
        match select(identity, timeout).await {
            Either::Left((Ok(answer), _)) => answer.map_err(error),
            Either::Left((Err(oneshot::Canceled), _)) => {
                Err(error("the connector is shutting down".to_owned()))
            }
            Either::Right(_) => Err(error("no answer within the deadline".to_owned())),
        }
    }

    /// Enters a connection of [`Caller::identify`] in the table if a call to its node would open the
    /// same connection. So a client's comparison of clusters does not delay its first request.
    fn keep(&self, identity: Identity, address: &str) -> Option<CloseCalls> {
        let Identity { cluster, node, .. } = identity;
        let mut state = self.lock();
        let is_needed = state.cluster.is_none_or(|ours| ours == cluster)
            && state.book.first_at(address) == Some(node)
            && state.connections.get(&node).is_none_or(|calls| calls.is_closed());
        is_needed.then(|| {
            let calls = Arc::new(Calls::new(&self.setup.limits));
            state.found.insert(node, cluster);
            state.connections.insert(node, Arc::clone(&calls));
            CloseCalls(calls)
        })
    }

    /// Closes all connections.
    pub(crate) fn stop(&self) {
        self.tasks.stop();
        let connections = std::mem::take(&mut self.lock().connections);
        connections.values().for_each(|calls| calls.close("the connector was dropped"));
    }

    pub(crate) async fn call(
        self: &Arc<Self>,
        to: NodeId,
        request: Bytes,
        deadline: Duration,
    ) -> Result<Bytes, CallError> {
        // The deadline includes the time for dialling.
        let timeout = self.setup.runtime.sleep(deadline);
        let (calls, id, outcome) = self.begin(to, request)?;
        let _abandon = Abandon { calls: Arc::clone(&calls), id };
        let outcome = match select(outcome, timeout).await {
            Either::Left((Ok(outcome), _)) => outcome,
            // `Calls` always sends an outcome. This branch is a precaution.
            Either::Left((Err(oneshot::Canceled), _)) => {
                Outcome::MaybeSent("the connection has ended".to_owned())
            }
            Either::Right(((), mut outcome)) => match calls.expire(id) {
                true => match outcome.try_recv() {
                    Ok(Some(outcome)) => outcome,
                    Ok(None) | Err(_) => Outcome::MaybeSent("the deadline has passed".to_owned()),
                },
                false => {
                    Outcome::NotSent("the deadline passed before the request was sent".to_owned())
                }
            },
        };
        match outcome {
            Outcome::Answer(answer) => Ok(answer),
            Outcome::NoAnswer => Err(CallError::MaybeSent {
                to,
                reason: "the node ended the request without an answer".to_owned(),
            }),
            Outcome::NotSent(reason) => Err(CallError::NotSent { to, reason }),
            Outcome::MaybeSent(reason) => Err(CallError::MaybeSent { to, reason }),
        }
    }

    /// Queues the request on the connection to the node, or on a new one.
    fn begin(
        self: &Arc<Self>,
        to: NodeId,
        request: Bytes,
    ) -> Result<(Arc<Calls>, u64, oneshot::Receiver<Outcome>), CallError> {
        let not_sent = |reason: String| CallError::NotSent { to, reason };
        let mut state = self.lock();
        if let Some(calls) = state.connections.get(&to) {
            match calls.begin(request.clone()) {
                Ok((id, outcome)) => return Ok((Arc::clone(calls), id, outcome)),
                Err(BeginError::Closed) => {}
                Err(error @ (BeginError::Full | BeginError::TooLong)) => {
                    return Err(not_sent(error.to_string()));
                }
            }
        }
        if let Some(reason) = self.paused(&state, to) {
            return Err(not_sent(reason));
        }
        let addresses: Vec<String> =
            state.book.addresses(to).into_iter().map(str::to_owned).collect();
        if addresses.is_empty() {
            return Err(not_sent("the node has no address".to_owned()));
        }
        let calls = Arc::new(Calls::new(&self.setup.limits));
        // The request is queued before the dial starts, so that the call gets the error even if the
        // dial fails at once.
        let (id, outcome) =
            calls.begin(request).map_err(|error: BeginError| not_sent(error.to_string()))?;
        state.connections.insert(to, Arc::clone(&calls));
        drop(state);
        let closing = CloseCalls(Arc::clone(&calls));
        self.spawn("net-calls", Arc::clone(self).run(to, addresses, closing));
        Ok((calls, id, outcome))
    }

    /// Serves one connection from its dial to its end.
    async fn run(self: Arc<Self>, to: NodeId, addresses: Vec<String>, closing: CloseCalls) {
        match self.dial_one(to, addresses).await {
            Ok(dialled) => self.serve(dialled, closing).await,
            Err(reason) => closing.0.close(&reason),
        }
    }

    /// Sends requests and reads answers until the connection ends.
    async fn serve(&self, dialled: Dialled<N::Socket>, closing: CloseCalls) {
        let (Dialled { socket, reader, open, identity, .. }, calls) = (dialled, &closing.0);
        self.lock().pauses.remove(&identity.node);
        self.setup.counters.connects.add(1);
        let (reading, reader_ended) = oneshot::channel();
        let (setup, table) = (Arc::clone(&self.setup), Arc::clone(calls));
        self.spawn("net-answers", read_answers(reader, table, reading, setup));
        let look_at = self.setup.runtime.now() + self.setup.limits.idle_max;
        let requests = Requests { calls, setup: &self.setup, look_at };
        write_frames(socket, &calls.queue, requests, reader_ended, &self.setup).await;
        drop(open);
    }

    /// Dials the addresses of a node in order, until one succeeds. The error contains the reason
    /// for each address.
    async fn dial_one(
        &self,
        to: NodeId,
        addresses: Vec<String>,
    ) -> Result<Dialled<N::Socket>, String> {
        let (mut reasons, mut is_denied) = (Vec::new(), false);
        for address in addresses {
            let hello = hello_of_client(self.lock().cluster, Some(to));
            let dialled =
                dial(&self.network, &self.setup, &self.tasks, address.clone(), hello).await;
            match dialled.and_then(|dialled| self.of_the_cluster(dialled, address)) {
                Ok(dialled) => return Ok(dialled),
                Err(error) => {
                    tracing::debug!(%to, %error, "cannot connect");
                    self.setup.counters.failed_dials.add(1);
                    if error.refusal() == Some(Refusal::Busy) {
                        return Err(self.pause_dials(to, reason_of(&error)));
                    }
                    is_denied |= error.refusal() == Some(Refusal::Denied);
                    reasons.push(error.to_string());
                }
            }
        }
        let reasons = reasons.join("; ");
        Err(if is_denied { self.pause_dials(to, format!("{DENIED}{reasons}")) } else { reasons })
    }

    /// Returns why the node is not dialled at the moment.
    fn paused(&self, state: &State, node: NodeId) -> Option<String> {
        let pause = state.pauses.get(&node).filter(|pause| self.setup.runtime.now() < pause.until);
        pause.map(|pause| pause.reason.clone())
    }

    /// Begins a pause in the dials of a node that has refused the connection. Returns the reason for calls.
    fn pause_dials(&self, node: NodeId, reason: String) -> String {
        let Setup { runtime, limits, .. } = &*self.setup;
        let mut state = self.lock();
        let first = Backoff::new(limits.reconnect_min, limits.reconnect_max);
        let mut backoff = state.pauses.remove(&node).map_or(first, |pause| pause.backoff);
        let until = runtime.now().saturating_add(backoff.next(runtime.random()));
        state.pauses.insert(node, Pause { reason: reason.clone(), until, backoff });
        reason
    }

    /// Refuses a connection to another cluster. The handshake does not always detect this, because
    /// the client may have selected the cluster during the dial.
    fn of_the_cluster(
        &self,
        dialled: Dialled<N::Socket>,
        address: String,
    ) -> Result<Dialled<N::Socket>, DialError> {
        let identity = dialled.identity;
        let mut state = self.lock();
        state.found.insert(identity.node, identity.cluster);
        let Some(ours) = state.cluster.filter(|ours| *ours != identity.cluster) else {
            return Ok(dialled);
        };
        drop(state);
        dialled.socket.close();
        let to = format!("node {} of cluster {ours}", identity.node);
        let identity = Box::new(identity);
        Err(DialError::Misdirected { address, identity, to })
    }

    fn spawn(&self, name: &str, task: impl Future<Output = ()> + Send + 'static) {
        let Some(running) = self.tasks.task() else { return };
        let task = async move {
            task.await;
            drop(running);
        };
        self.network.spawn(name, task.boxed());
    }
}

/// Returns the text of the error, marked if the node is busy or has denied the connection.
fn reason_of(error: &DialError) -> String {
    match error.refusal() {
        Some(Refusal::Busy) => format!("{BUSY}{error}"),
        Some(Refusal::Denied) => format!("{DENIED}{error}"),
        Some(_) | None => error.to_string(),
    }
}

/// Ends the calls of a connection when the connection ends, or when its task never starts.
struct CloseCalls(Arc<Calls>);

impl Drop for CloseCalls {
    fn drop(&mut self) {
        self.0.close("the connection was closed");
    }
}

/// Reads answers until the connection ends. The function then drops `reading`, which ends the
/// writer.
async fn read_answers<S: Socket>(
    mut reader: FrameReader<S>,
    calls: Arc<Calls>,
    reading: oneshot::Sender<()>,
    setup: Arc<Setup>,
) {
    let mut got_goodbye = false;
    let reason = loop {
        if (got_goodbye || reader.channel().is_outdated()) && calls.retire() {
            break "the connection was replaced".to_owned();
        }
        let mut body = match reader.next(setup.limits.silence_max).await {
            Ok(Frame { kind: FrameKind::Response, body }) => body,
            Ok(frame @ Frame { kind: FrameKind::KeepAlive, .. }) => {
                got_goodbye |= frame.is_goodbye();
                continue;
            }
            Ok(Frame { kind, .. }) => {
                break format!("the node sent an unexpected frame of kind {kind:?}");
            }
            Err(error) => break error.to_string(),
        };
        let (Ok(id), Ok(is_answered)) = (body.try_get_u64_le(), body.try_get_u8()) else {
            break "the node sent an invalid answer".to_owned();
        };
        match is_answered {
            0 => calls.complete(id, Outcome::NoAnswer),
            _ => calls.complete(id, Outcome::Answer(body)),
        }
    };
    calls.close(&reason);
    drop(reading);
}

/// Encodes requests for the writer.
struct Requests<'c> {
    calls: &'c Calls,
    setup: &'c Setup,
    /// When to check next whether the connection is still used, on the runtime's clock.
    look_at: Duration,
}

impl Outgoing for Requests<'_> {
    type Item = (u64, Bytes);

    fn encode(&mut self, (id, request): (u64, Bytes), batch: &mut WriteBatch) {
        if !self.calls.send(id) {
            return;
        }
        let body_bytes_max = self.setup.limits.frame_bytes_max;
        let encoded = batch.frame(FrameKind::Request, body_bytes_max, |out| {
            out.put_u64_le(id);
            Some(&request)
        });
        if let Err(error) = encoded {
            self.calls.complete(id, Outcome::NotSent(error.to_string()));
        }
    }

    /// A caller that has got an answer often sends its next request at once.
    fn expects_more(&mut self, taken: usize) -> bool {
        self.calls.take_answered() > taken
    }

    fn is_wanted(&mut self) -> bool {
        let now = self.setup.runtime.now();
        if now < self.look_at {
            return true;
        }
        self.look_at = now + self.setup.limits.idle_max;
        !self.calls.close_if_unused()
    }
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::net::SocketAddr;

    use futures::executor::block_on;
    use futures::future::BoxFuture;

    use super::*;
    use crate::runtime::ThreadRuntime;
    use crate::transport::TcpLimits;
    use crate::transport::net::frame::FrameDecoder;

    /// A network that refuses each connection at once, before the call waits for its outcome.
    #[derive(Clone)]
    struct Hasty;

    #[derive(Clone)]
    enum NoSocket {}

    impl Network for Hasty {
        type Socket = NoSocket;

        fn spawn(&self, _name: &str, task: BoxFuture<'static, ()>) {
            assert!(task.now_or_never().is_some(), "the task does not wait");
        }

        async fn connect(&self, _address: SocketAddr, _timeout: Duration) -> io::Result<NoSocket> {
            Err(io::ErrorKind::ConnectionRefused.into())
        }
    }

    impl Socket for NoSocket {
        async fn read(&self, _: &mut FrameDecoder, _: Duration) -> io::Result<usize> {
            match *self {}
        }

        async fn write(&self, _: &mut WriteBatch, _: Duration) -> io::Result<()> {
            match *self {}
        }

        fn close(&self) {
            match *self {}
        }

        fn peer_address(&self) -> Option<SocketAddr> {
            match *self {}
        }
    }

    #[test]
    fn call_reports_reason_of_immediate_dial_failure() {
        let limits = TcpLimits::default();
        let runtime = Arc::new(ThreadRuntime::new());
        let setup = Setup::new(runtime, limits, None);
        let caller = Caller::new(Hasty, "1=10.0.0.1:1".parse().unwrap(), None, setup);
        caller.learn(&[(NodeId(1), "10.0.0.2:2".to_owned())]);
        let call = caller.call(NodeId(1), Bytes::new(), Duration::from_secs(30));
        let error = block_on(call).unwrap_err().to_string();
        assert!(error.contains("10.0.0.1:1: connection refused"), "{error}");
        assert!(error.contains("10.0.0.2:2: connection refused"), "{error}");
    }
}
