//! The outgoing connection to one peer. [`Link::run`] dials the peer, writes packets, and dials
//! again when the connection ends.
//!
//! A link is allowed to lose packets, because Raft sends them again. But when a connection ends, or a failed
//! dial drops queued packets, the link must tell the node through `Endpoint::disconnected`. Otherwise a
//! leader would notice lost entries only at a later heartbeat, and a follower would notice a dead leader only
//! at its election timeout.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::channel::oneshot;
use futures::future::{Either, maybe_done, select};
use raft_core::NodeId;

use super::backoff::Backoff;
use super::connection::Connection;
use super::context::Context;
use super::dial::{DialError, Dialled, Failure, dial};
use super::endpoint::Endpoint;
use super::handshake::{Hello, Refusal};
use super::queue::{BatchQueue, PushError};
use super::reader::FrameReader;
use super::runs::{Connected, NO_RUN_ID, Process};
use super::target::{ADDRESSES_MAX, Dial, Target};
use super::writer::{FrameWriter, KeepAlive};
use crate::codec::packet_codec::packet_bytes;
use crate::grace::{Grace, warn_if};
use crate::identity::GroupId;
use crate::runtime::within;
use crate::sync::lock;
use crate::transport::Packet;
use crate::{Identity, Incarnation};

/// If a connection has lasted at least this long, the reconnect backoff is reset to its minimum.
const RESET_BACKOFF_AFTER: Duration = Duration::from_secs(1);

/// The outgoing connection to one peer, with its queue of packets.
pub(crate) struct Link {
    pub(crate) peer: NodeId,
    context: Arc<Context>,
    queue: BatchQueue<(Option<GroupId>, Packet)>,
    state: Mutex<State>,
}

struct State {
    target: Target,
    /// The current connection, and the incarnation of the process at its other end.
    connection: Option<(Arc<Connection>, Incarnation)>,
    /// Dropping this sender skips the wait before the next dial.
    backoff_wait: Option<oneshot::Sender<()>>,
}

/// The failed dials since the latest connection.
#[derive(Default)]
struct Failures {
    /// The errors that were logged, the latest first.
    logged: VecDeque<String>,
    grace: Grace,
}

impl State {
    /// Closes the current connection, and makes the link dial the peer at once.
    fn redial(&mut self) {
        self.backoff_wait = None;
        if let Some((connection, _)) = self.connection.take() {
            connection.close();
        }
    }
}

impl Link {
    /// Creates a link. `given` is the peer's address in `TcpOptions::peers`. If it is `None`, the caller must
    /// provide an address through `list` or `accepted` before [`Link::run`] starts.
    pub(crate) fn new(peer: NodeId, given: Option<&str>, context: Arc<Context>) -> Arc<Link> {
        let limits = &context.limits;
        let queue = BatchQueue::new(limits.queue_packets_max, limits.queue_bytes_max);
        let state = State { target: Target::new(given), connection: None, backoff_wait: None };
        Arc::new(Link { peer, context, queue, state: Mutex::new(state) })
    }

    /// Queues a packet, or drops it if the queue is full.
    pub(crate) fn send(&self, group: Option<GroupId>, packet: Packet) {
        let bytes = packet_bytes(&packet);
        match self.queue.push_of(group, (group, packet), bytes) {
            Ok(()) => {}
            Err(PushError::Full) => self.context.counters.dropped_full.add(1),
            Err(PushError::Closed) => self.context.counters.dropped_unknown.add(1),
        }
    }

    /// Locks the [`Target`], which holds the peer's addresses, and passes the target to `work`. For a change
    /// that may need a new dial, use `list`, `unlist` or `accepted` instead.
    pub(crate) fn target<R>(&self, work: impl FnOnce(&mut Target) -> R) -> R {
        work(&mut lock(&self.state).target)
    }

    /// Handles a new peer list that contains this peer. Dials the peer again if its address has
    /// changed, or if the current connection leads to an incarnation that the list excludes.
    pub(crate) fn list(&self, address: &str, incarnation: Option<Incarnation>) {
        let state = &mut *lock(&self.state);
        let has_changed = state.target.list(address, incarnation);
        let reaches_excluded =
            state.connection.as_ref().is_some_and(|(_, reached)| !state.target.allows(*reached));
        if has_changed || reaches_excluded {
            state.redial();
        }
    }

    /// Handles a new peer list that does not contain this peer. Returns whether the link stays open.
    pub(crate) fn unlist(&self) -> bool {
        let mut state = lock(&self.state);
        let Some(redials) = state.target.unlist() else {
            drop(state);
            self.close();
            return false;
        };
        if redials {
            state.redial();
        }
        true
    }

    /// Handles a connection that this node has accepted from the peer: see [`Target::accepted`]. The
    /// peer is evidently running. So if the link is not connected, it dials the peer at once.
    pub(crate) fn accepted(&self, serial: u64, from: Incarnation, address: Option<&str>) {
        let now = self.context.runtime.now();
        let state = &mut *lock(&self.state);
        let has_changed = state.target.accepted(serial, from, address, now);
        if has_changed || state.connection.is_none() {
            state.redial();
        }
    }

    pub(crate) fn is_wanted(&self) -> bool {
        let Context { runtime, limits, .. } = &*self.context;
        self.target(|target| target.is_wanted(runtime.now(), limits.forget_after))
    }

    /// Ends the link. Its writer then closes the connection.
    pub(crate) fn close(&self) {
        self.queue.close();
        lock(&self.state).backoff_wait = None;
    }

    /// Dials the peer and writes packets. Dials again when the connection ends, until the link is
    /// closed.
    pub(crate) async fn run(self: Arc<Self>, endpoint: Arc<Endpoint>) {
        let Context { runtime, limits, counters, .. } = &*self.context;
        let me = endpoint.identity.node;
        let peer = self.peer;
        let mut backoff = Backoff::new(limits.reconnect_min, limits.reconnect_max);
        let mut failures = Failures::default();
        let mut is_first = true;
        while !self.queue.is_closed() {
            if !self.is_wanted() && endpoint.remove_link(&self) {
                return;
            }
            let (backoff_wait, skip_wait) = oneshot::channel();
            let Some(Dial { address, asks_back, version }) = self.next_dial(backoff_wait) else {
                return;
            };
            let advertised = endpoint.advertised.clone().filter(|_| asks_back);
            let hello = Hello::of_peer(endpoint.identity, peer, advertised);
            let hello = Hello { version: endpoint.peer_version(), ..hello };
            match self.dial(&endpoint, &address, &hello).await {
                Ok((dialled, connected)) => {
                    tracing::info!(%me, %peer, address, "connected");
                    counters.connects.add(1);
                    counters.reconnects.add(u64::from(!is_first));
                    is_first = false;
                    failures = Failures::default();
                    let since = runtime.now();
                    let reached = dialled.identity.incarnation;
                    let mut next = Some(dialled);
                    while let Some(dialled) = next {
                        next = self.serve(&endpoint, dialled, &address, &hello, version).await;
                    }
                    drop(connected);
                    tracing::info!(%me, %peer, address, "disconnected");
                    if runtime.now().saturating_sub(since) >= RESET_BACKOFF_AFTER {
                        backoff.reset();
                    }
                    counters.dropped_unreachable.add_len(self.queue.clear());
                    // The node must know when packets to a peer may be lost. If the peer list
                    // excludes the incarnation that was connected, no report is needed, because the
                    // valid incarnation did not use this connection.
                    if self.target(|target| target.allows(reached)) {
                        endpoint.disconnected(peer);
                    }
                }
                Err(error) => self.dial_failed(&endpoint, error, &mut failures),
            }
            // Skip the backoff if the link is closed. Normally `close` ends the wait by dropping
            // `backoff_wait`. But if `close` ran before `next_dial` stored that sender, the sender still
            // exists, and the task would sleep for the whole backoff.
            if !self.queue.is_closed() {
                within(&**runtime, backoff.next(runtime.random()), skip_wait).await;
            }
        }
    }

    fn next_dial(&self, backoff_wait: oneshot::Sender<()>) -> Option<Dial> {
        let mut state = lock(&self.state);
        state.backoff_wait = Some(backoff_wait);
        state.target.dial()
    }

    /// Dials the peer. Fails if the connection leads to a clone, or to a different incarnation than the one in
    /// the peer list.
    async fn dial(
        &self,
        endpoint: &Endpoint,
        address: &str,
        hello: &Hello,
    ) -> Result<(Dialled, Connected), DialError> {
        let dialled = dial(&self.context, address, hello).await?;
        let Identity { node, incarnation, .. } = dialled.identity;
        let listed = self.target(|target| target.incarnation);
        if let Some(listed) = listed.filter(|listed| *listed != incarnation) {
            let text = format!(
                "{address} is node {node} with incarnation {incarnation}, but the configuration names incarnation {listed}"
            );
            return Err(DialError(Failure::Refused(Refusal::OtherIncarnation), text));
        }
        let lacks_run = || DialError(Failure::Other, format!("{address}: {NO_RUN_ID}"));
        let run = dialled.run.ok_or_else(lacks_run)?;
        let process = Process { node, incarnation, run, address: address.to_owned() };
        match endpoint.runs.connect(process, &*self.context.runtime).await {
            Ok(connected) => Ok((dialled, connected)),
            Err(reason) => Err(DialError(Failure::Refused(Refusal::DuplicateNode), reason)),
        }
    }

    /// Writes packets until the connection ends. If a certificate has changed, returns the
    /// connection that replaces this one.
    async fn serve(
        &self,
        endpoint: &Arc<Endpoint>,
        Dialled { reader, identity, run }: Dialled,
        address: &str,
        hello: &Hello,
        version: u64,
    ) -> Option<Dialled> {
        let connection = Arc::clone(&reader.connection);
        {
            let state = &mut *lock(&self.state);
            state.connection = Some((Arc::clone(&connection), identity.incarnation));
            // The peer's address or the peer list may have changed during the dial.
            let is_current = state.target.connected(version);
            if !is_current || !state.target.allows(identity.incarnation) {
                connection.close();
            }
        }
        let (successor, reader_ended) = oneshot::channel();
        let reading = read_echoes(Arc::clone(endpoint), reader, address.to_owned(), hello.clone());
        self.context.spawn("net-watch", async { drop(successor.send(reading.await)) });
        let mut reader_ended = pin!(maybe_done(reader_ended));
        let mut writer =
            FrameWriter::new(connection, &self.queue, KeepAlive::Always, &self.context);
        while matches!(
            select(&mut reader_ended, pin!(writer.wait())).await,
            Either::Right((true, _))
        ) {
            writer.encode(|(group, packet), batch| {
                if let Err(error) =
                    batch.packet(group, &packet, self.context.limits.frame_bytes_max)
                {
                    self.context.counters.dropped_too_long.add(1);
                    tracing::warn!(to = %packet.to(), %error, "a packet is too long to be sent");
                }
            });
            if !writer.flush(|| self.is_wanted()).await {
                break;
            }
        }
        drop(writer);
        lock(&self.state).connection = None;
        reader_ended.as_mut().await;
        let successor = reader_ended.take_output()?.ok()??;
        // `read_echoes` has dialled the new connection, `successor`, without checking for a wrong incarnation
        // or a clone, as `Link::dial` would. So use `successor` only if it still reaches the same process.
        let is_same_process = successor.identity == identity && successor.run == run;
        is_same_process.then_some(successor)
    }

    fn dial_failed(&self, endpoint: &Endpoint, error: DialError, failures: &mut Failures) {
        let Failures { logged, grace } = failures;
        let counters = &self.context.counters;
        match error.refusal() {
            Some(_) => counters.refused_dials.add(1),
            None => counters.failed_dials.add(1),
        }
        // A removed peer may be gone for good. So may a drained host, and only the host knows which ones it needs.
        let is_needed = self.target(|it| it.is_listed || it.wants_return()) && !endpoint.is_host();
        if grace.runs_out(is_needed, self.context.runtime.now()) {
            logged.clear();
        }
        let is_trouble = grace.is_over() || !error.occurs_in_restart();
        // The dial may be repeated every second, for days. So the link remembers its latest errors, and does
        // not log them again. The link keeps `ADDRESSES_MAX` errors, because each of the peer's addresses can
        // fail differently.
        let error = error.to_string();
        if !logged.contains(&error) {
            let me = endpoint.identity.node;
            warn_if!(is_trouble, %me, peer = %self.peer, %error, "cannot connect; trying again");
            logged.truncate(ADDRESSES_MAX - 1);
            logged.push_front(error);
        }
        self.target(Target::failed);
        // The queued packets are dropped, because they would be outdated at the next attempt.
        let dropped = self.queue.clear();
        counters.dropped_unreachable.add_len(dropped);
        if dropped > 0 {
            endpoint.disconnected(self.peer);
        }
    }
}

/// Reads the peer's answers to keep-alive frames, until the connection ends.
///
/// If a certificate changes, the function dials the peer again and returns the new connection. The old
/// connection keeps carrying packets until the new one is open. If the old one were closed first, a follower
/// would conclude that its leader has failed.
async fn read_echoes(
    endpoint: Arc<Endpoint>,
    mut reader: FrameReader,
    address: String,
    hello: Hello,
) -> Option<Dialled> {
    let context = &endpoint.context;
    loop {
        let frame = reader.next().await.ok()?;
        reader.connection.note_progress();
        if !frame.is_goodbye() && !reader.connection.is_outdated() {
            continue;
        }
        match dial(context, &address, &hello).await {
            Ok(successor) => {
                context.counters.connects.add(1);
                context.counters.reconnects.add(1);
                return Some(successor);
            }
            Err(error) => {
                context.counters.failed_dials.add(1);
                if endpoint.context.may_warn("no renewal") {
                    tracing::warn!(me = %endpoint.identity.node, %error, "cannot move a connection to the new certificates");
                }
            }
        }
    }
}
