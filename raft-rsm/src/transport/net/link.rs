//! The outgoing connection to one peer. [`Link::run`] dials the peer, writes packets, and dials
//! again when the connection ends.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Poll;
use std::time::Duration;

use futures::FutureExt;
use futures::channel::oneshot;
use raft_core::NodeId;

use super::backoff::Backoff;
use super::batch::WriteBatch;
use super::dial::{DialError, Dialled, dial, hello_of_peer};
use super::endpoint::Endpoint;
use super::handshake::Hello;
use super::pump::{FrameReader, Outgoing, Setup, write_frames};
use super::queue::{BatchQueue, PushError};
use super::runs::{Connected, Process};
use super::socket::{Network, Socket};
use super::target::{ADDRESSES_MAX, Dial, Target};
use crate::codec::packet_codec::packet_bytes;
use crate::transport::{Packet, TcpLimits};
use crate::{Identity, Incarnation};

/// After a connection that lasted at least this long, the waits between dials start with the
/// shortest one again.
const GOOD: Duration = Duration::from_secs(1);

/// The outgoing connection to one peer, with its queue of packets.
pub(crate) struct Link {
    peer: NodeId,
    queue: BatchQueue<Packet>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    target: Target,
    /// Closes the current connection. `None` while there is none.
    close: Option<Box<dyn Fn() + Send>>,
    /// The incarnation of the process at the other end of the current connection.
    reached: Option<Incarnation>,
    /// Whether to dial the peer at once, without the wait between two attempts.
    dial_now: bool,
}

impl Link {
    /// Creates a link. `given` is the address of the peer in the options of the transport. If it is
    /// `None`, the caller must set another address before [`Link::run`] starts.
    pub(crate) fn new(peer: NodeId, given: Option<&str>, limits: &TcpLimits) -> Arc<Link> {
        let queue = BatchQueue::new(limits.queue_packets_max, limits.queue_bytes_max);
        let state = State { target: Target::new(given), ..State::default() };
        Arc::new(Link { peer, queue, state: Mutex::new(state) })
    }

    /// Queues a packet, or drops it if the queue is full.
    pub(crate) fn send(&self, packet: Packet, setup: &Setup) {
        let bytes = packet_bytes(&packet);
        match self.queue.push(packet, bytes) {
            Ok(()) => {}
            Err(PushError::Full) => setup.counters.dropped_full.add(1),
            Err(PushError::Closed) => setup.counters.dropped_unknown.add(1),
        }
    }

    pub(crate) fn peer(&self) -> NodeId {
        self.peer
    }

    /// Handles a new peer list that contains this peer. Dials the peer again if its address has
    /// changed, or if the current connection leads to an incarnation that the list excludes.
    pub(crate) fn name(&self, address: &str, incarnation: Option<Incarnation>) {
        let mut state = self.state();
        let is_news = state.target.name(address, incarnation);
        let is_at_other = state.reached.is_some_and(|reached| !state.target.counts(reached));
        if is_news || is_at_other {
            self.dial_anew(state);
        }
    }

    /// Handles a new peer list that does not contain this peer. Returns whether the link stays
    /// open.
    pub(crate) fn unname(&self) -> bool {
        let mut state = self.state();
        match state.target.unname() {
            Some(true) => self.dial_anew(state),
            Some(false) => {}
            None => {
                drop(state);
                self.close();
                return false;
            }
        }
        true
    }

    /// Handles a connection that this node has accepted from the peer. The connection shows that
    /// the peer is running. So if the link is not connected, it dials the peer at once.
    pub(crate) fn hear(
        &self,
        serial: u64,
        from: Incarnation,
        address: Option<&str>,
        now: Duration,
    ) {
        let mut state = self.state();
        if state.target.hear(serial, from, address, now) {
            self.dial_anew(state);
        } else if state.close.is_none() {
            state.dial_now = true;
            drop(state);
            self.queue.wake();
        }
    }

    /// Handles the end of a connection that this node had accepted from the peer. `serial` is the
    /// number that [`Link::hear`] got for this connection.
    pub(crate) fn left(&self, serial: u64, now: Duration) {
        self.state().target.left(serial, now);
    }

    /// Closes the current connection, so that the peer is dialled again at once.
    fn dial_anew(&self, mut state: MutexGuard<'_, State>) {
        state.dial_now = true;
        if let Some(close) = state.close.take() {
            close();
        }
        drop(state);
        self.queue.wake();
    }

    /// Returns the address that the peer itself has reported.
    pub(crate) fn heard(&self) -> Option<String> {
        self.state().target.heard().map(str::to_owned)
    }

    pub(crate) fn is_named(&self) -> bool {
        self.state().target.is_named()
    }

    /// Returns whether the peer is connected to this node, and has asked it on this connection to
    /// dial back.
    pub(crate) fn is_calling(&self) -> bool {
        self.state().target.is_calling()
    }

    /// Returns whether the link is needed. It is needed while the peer list contains the peer, and
    /// while the peer asks to be dialled back. After the peer has stopped asking, the link is
    /// needed for another [`TcpLimits::forget_after`].
    pub(crate) fn is_wanted(&self, setup: &Setup) -> bool {
        self.state().target.is_wanted(setup.runtime.now(), setup.limits.forget_after)
    }

    fn counts(&self, incarnation: Incarnation) -> bool {
        self.state().target.counts(incarnation)
    }

    /// Ends the link. Its writer then closes the connection.
    pub(crate) fn close(&self) {
        self.queue.close();
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // No code that may panic runs under this lock, so the state is consistent.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn next_dial(&self) -> Option<Dial> {
        let mut state = self.state();
        state.dial_now = false;
        state.target.dial()
    }

    /// Stores `close`, the function that closes the new connection. Returns false if the connection
    /// must be closed, because the peer's address or the peer list has changed during the dial.
    fn connected(
        &self,
        version: u64,
        reached: Incarnation,
        close: impl Fn() + Send + 'static,
    ) -> bool {
        let mut state = self.state();
        state.close = Some(Box::new(close));
        state.reached = Some(reached);
        state.target.connected(version) && state.target.counts(reached)
    }

    fn unconnected(&self) {
        let mut state = self.state();
        (state.close, state.reached) = (None, None);
    }

    /// Dials the peer. Closes the new connection if the peer list names another incarnation of the
    /// peer, or if the connection leads to a clone.
    async fn dial<N: Network>(
        &self,
        endpoint: &Endpoint<N>,
        address: &str,
        hello: &Hello,
    ) -> Result<(Dialled<N::Socket>, Connected), DialError> {
        let Endpoint { network, setup, tasks, runs, .. } = endpoint;
        let address = address.to_owned();
        let dialled = dial(network, setup, tasks, address.clone(), hello.clone()).await?;
        let identity @ Identity { node, incarnation, .. } = dialled.identity;
        let named = self.state().target.incarnation();
        let connected = match named.filter(|named| *named != incarnation) {
            Some(named) => {
                Err(DialError::OtherIncarnation { address, identity: Box::new(identity), named })
            }
            None => {
                let process = Process { node, incarnation, run: dialled.run, address };
                runs.connect(process, &*setup.runtime).await.map_err(DialError::Cloned)
            }
        };
        if connected.is_err() {
            dialled.socket.close();
        }
        Ok((dialled, connected?))
    }

    /// Dials the peer and writes packets. Dials again when the connection ends, until the link is
    /// closed.
    pub(crate) async fn run<N: Network>(self: Arc<Self>, endpoint: Arc<Endpoint<N>>) {
        let setup = &endpoint.setup;
        let mut backoff = Backoff::new(setup.limits.reconnect_min, setup.limits.reconnect_max);
        let mut last_errors = VecDeque::new();
        let mut is_first = true;
        while !self.queue.is_closed() && (self.is_wanted(setup) || !endpoint.forget(&self)) {
            let Some(Dial { address, asks_back, version }) = self.next_dial() else { return };
            let advertised = endpoint.advertised.clone().filter(|_| asks_back);
            let hello = hello_of_peer(&endpoint.identity, self.peer, advertised);
            match self.dial(&endpoint, &address, &hello).await {
                Ok((dialled, connected)) => {
                    let peer = self.peer;
                    tracing::info!(me = %endpoint.identity.node, %peer, address, "connected");
                    setup.counters.connects.add(1);
                    setup.counters.reconnects.add(u64::from(!is_first));
                    is_first = false;
                    last_errors.clear();
                    let since = setup.runtime.now();
                    let reached = dialled.identity.incarnation;
                    let mut next = Some(dialled);
                    while let Some(dialled) = next {
                        next = self
                            .use_connection(&endpoint, dialled, (&address, &hello), version)
                            .await;
                    }
                    drop(connected);
                    tracing::info!(me = %endpoint.identity.node, %peer, address, "disconnected");
                    if setup.runtime.now().saturating_sub(since) >= GOOD {
                        backoff.reset();
                    }
                    setup.counters.dropped_unreachable.add_len(self.queue.clear());
                    // The node must know when packets to a peer may be lost. If the peer list
                    // excludes the incarnation that was connected, no report is needed, because the
                    // valid incarnation did not use this connection.
                    if self.counts(reached) {
                        endpoint.disconnected(peer);
                    }
                }
                Err(error) => self.could_not_dial(&endpoint, &error, &mut last_errors),
            }
            let wait = backoff.next(setup.runtime.random());
            self.wait(setup, wait).await;
        }
    }

    /// Writes packets until the connection ends. Returns its successor if a certificate has changed.
    async fn use_connection<N: Network>(
        &self,
        endpoint: &Arc<Endpoint<N>>,
        dialled: Dialled<N::Socket>,
        (address, hello): (&str, &Hello),
        version: u64,
    ) -> Option<Dialled<N::Socket>> {
        let Dialled { socket, reader, open, identity, run } = dialled;
        let closing = socket.clone();
        if !self.connected(version, identity.incarnation, move || closing.close()) {
            socket.close();
        }
        let (reading, reader_ended) = oneshot::channel();
        let (renewed, successor) = oneshot::channel();
        let watching = watch(Arc::clone(endpoint), reader, address.to_owned(), hello.clone());
        endpoint.spawn("net-watch", async move {
            let _ = renewed.send(watching.await);
            drop(reading);
        });
        let packets = Packets { link: self, setup: &endpoint.setup };
        write_frames(socket, &self.queue, packets, reader_ended, &endpoint.setup).await;
        self.unconnected();
        drop(open);
        successor.await.ok().flatten().filter(|new| (new.identity, new.run) == (identity, run))
    }

    fn could_not_dial<N: Network>(
        &self,
        endpoint: &Endpoint<N>,
        error: &DialError,
        last_errors: &mut VecDeque<String>,
    ) {
        let counters = &endpoint.setup.counters;
        if error.refusal().is_some() {
            counters.refused_dials.add(1);
        } else {
            counters.failed_dials.add(1);
        }
        // The dial may be repeated every second, for days. So an error is logged only if it is not
        // among the latest ones, of which there may be one for each address of the peer.
        let error = error.to_string();
        if !last_errors.contains(&error) {
            let me = endpoint.identity.node;
            tracing::warn!(%me, peer = %self.peer, error, "cannot connect; trying again");
            last_errors.push_back(error);
            if last_errors.len() > ADDRESSES_MAX {
                last_errors.pop_front();
            }
        }
        self.state().target.failed();
        // The queued packets are dropped, because they would be outdated at the next attempt.
        let dropped = self.queue.clear();
        counters.dropped_unreachable.add_len(dropped);
        if dropped > 0 {
            endpoint.disconnected(self.peer);
        }
    }

    /// Waits before the next dial. Returns early if the link is closed or `dial_now` is set.
    async fn wait(&self, setup: &Setup, duration: Duration) {
        let mut sleep = setup.runtime.sleep(duration);
        poll_fn(|context| {
            if self.queue.poll_closed(context).is_ready() || self.state().dial_now {
                return Poll::Ready(());
            }
            sleep.poll_unpin(context)
        })
        .await;
    }
}

/// Reads the peer's keep-alive frames until the connection ends.
///
/// If a certificate changes, the function dials the peer again and returns the new connection. The old
/// one carries packets until then, because a follower takes a closed or silent connection for a failure
/// of its leader.
async fn watch<N: Network>(
    endpoint: Arc<Endpoint<N>>,
    mut reader: FrameReader<N::Socket>,
    address: String,
    hello: Hello,
) -> Option<Dialled<N::Socket>> {
    let Endpoint { network, setup, tasks, .. } = &*endpoint;
    loop {
        let frame = reader.next(setup.limits.silence_max).await.ok()?;
        if !frame.is_goodbye() && !reader.channel().is_outdated() {
            continue;
        }
        match dial(network, setup, tasks, address.clone(), hello.clone()).await {
            Ok(successor) => {
                setup.counters.connects.add(1);
                setup.counters.reconnects.add(1);
                return Some(successor);
            }
            Err(error) => {
                setup.counters.failed_dials.add(1);
                if endpoint.warns("no renewal") {
                    tracing::warn!(me = %endpoint.identity.node, %error, "cannot move a connection to the new certificates");
                }
            }
        }
    }
}

/// Encodes packets for the writer.
struct Packets<'s> {
    link: &'s Link,
    setup: &'s Setup,
}

impl Outgoing for Packets<'_> {
    type Item = Packet;

    const IS_ECHOED: bool = true;

    fn encode(&mut self, packet: Packet, batch: &mut WriteBatch) {
        if let Err(error) = batch.packet(&packet, self.setup.limits.frame_bytes_max) {
            self.setup.counters.dropped_too_long.add(1);
            tracing::warn!(to = %packet.to(), %error, "a packet is too long to be sent");
        }
    }

    fn is_wanted(&mut self) -> bool {
        self.link.is_wanted(self.setup)
    }
}
