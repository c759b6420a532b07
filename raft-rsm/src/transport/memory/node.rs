//! The transport for the in-memory network.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use bytes::BytesMut;
use raft_core::{Member, NodeId};

use super::faults::Arrival;
use super::{MemoryConnector, Shared};
use crate::codec::packet_codec::{decode_packet, encode_packet, packet_bytes};
use crate::sync::lock;
use crate::transport::net::frame::HEADER_BYTES;
use crate::transport::{Connector, Inbox, Packet, Service, Transport};

/// The maximum time that a node's shutdown waits for the node to answer its pending calls.
const FINISH_WITHIN: Duration = Duration::from_secs(1);
const FINISH_POLL: Duration = Duration::from_millis(1);

/// The transport of one node in a [`MemoryNetwork`](super::MemoryNetwork).
pub struct MemoryTransport {
    pub(super) shared: Arc<Shared>,
    pub(super) id: NodeId,
    pub(super) running: Mutex<Option<Arc<RunningNode>>>,
}

/// The inbox and service of a node, from one start to the next shutdown.
pub(super) struct RunningNode {
    /// Identifies this start of the node. A message that was sent to an earlier start is not delivered.
    pub(super) start: u64,
    inbox: Arc<dyn Inbox>,
    pub(super) service: Arc<dyn Service>,
    /// Whether packets and requests are delivered. The shutdown sets this to false. Both a delivery
    /// and the shutdown lock this mutex, so no delivery can happen after the shutdown.
    is_open: Mutex<bool>,
    is_leaving: AtomicBool,
}

impl RunningNode {
    /// Returns false once the shutdown has begun.
    pub(super) fn takes_calls(&self) -> bool {
        !self.is_leaving.load(Ordering::Relaxed)
    }

    pub(super) fn if_open(&self, deliver: impl FnOnce()) {
        let is_open = lock(&self.is_open);
        if *is_open {
            deliver();
        }
    }

    pub(super) fn disconnected(&self, peer: NodeId) {
        self.if_open(|| self.inbox.disconnected(peer));
    }
}

impl MemoryTransport {
    /// Refuses new calls to this node, and waits briefly for the pending ones to finish.
    async fn finish_calls(&self) {
        let Some(node) = lock(&self.running).clone() else { return };
        node.is_leaving.store(true, Ordering::Relaxed);
        let Shared { runtime, state, .. } = &*self.shared;
        let has_open_calls = || lock(state).calls.values().any(|call| call.to == self.id);
        let ends_at = runtime.now().saturating_add(FINISH_WITHIN);
        while has_open_calls() && runtime.now() < ends_at {
            runtime.sleep(FINISH_POLL).await;
        }
    }
}

#[async_trait]
impl Transport for MemoryTransport {
    fn start(&self, inbox: Arc<dyn Inbox>, service: Arc<dyn Service>) {
        let mut state = lock(&self.shared.state);
        state.last_start += 1;
        let node = Arc::new(RunningNode {
            start: state.last_start,
            inbox,
            service,
            is_open: Mutex::new(true),
            is_leaving: AtomicBool::new(false),
        });
        state.nodes.insert(self.id, Arc::clone(&node));
        drop(state);
        *lock(&self.running) = Some(node);
    }

    /// Does nothing, since the network finds nodes by their id.
    fn set_peers(&self, _peers: &[Member]) {}

    fn send(&self, packet: Packet) {
        if lock(&self.running).is_some() {
            self.shared.send(self.id, packet);
        }
    }

    fn connector(&self) -> Option<Arc<dyn Connector>> {
        Some(MemoryConnector::new(&self.shared, Some(self.id)))
    }

    async fn shutdown(&self) {
        self.finish_calls().await;
        let Some(node) = lock(&self.running).take() else { return };
        *lock(&node.is_open) = false;
        let mut state = lock(&self.shared.state);
        // The node may have been started again, with another transport. In that case, the entry in
        // `state.nodes` belongs to the new transport, and must stay.
        if state.nodes.get(&self.id).is_none_or(|current| current.start != node.start) {
            return;
        }
        state.nodes.remove(&self.id);
        // Dropping the calls to this node tells their callers that the connection was closed.
        let calls: BTreeMap<_, _>;
        (calls, state.calls) =
            std::mem::take(&mut state.calls).into_iter().partition(|(_, call)| call.to == self.id);
        let others: Vec<_> = state.nodes.values().cloned().collect();
        drop(state);
        drop(calls);
        others.iter().for_each(|other| other.disconnected(self.id));
    }
}

impl fmt::Debug for MemoryTransport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemoryTransport").field("id", &self.id).finish_non_exhaustive()
    }
}

impl Shared {
    fn send(self: &Arc<Self>, from: NodeId, packet: Packet) {
        let to = packet.to();
        let lose = || lock(&self.state).counters.entry(from).or_default().lost += 1;
        let Some((packet, bytes)) = self.on_the_wire(packet) else { return lose() };
        let mut state = lock(&self.state);
        let counters = state.counters.entry(from).or_default();
        counters.packets_out += 1;
        counters.bytes_out += bytes;
        let fate = state.draw().zip(state.nodes.get(&to).map(|node| node.start));
        drop(state);
        let Some((Arrival { after, in_order, again }, start)) = fate else { return lose() };
        let carry = |after, order, packet| {
            if !self.carry(after, order, move |net| net.arrive(from, start, packet, bytes)) {
                lose();
            }
        };
        if let Some(after) = again {
            carry(after, None, packet.clone());
        }
        carry(after, in_order.then_some((from, to)), packet);
    }

    fn arrive(&self, from: NodeId, start: u64, packet: Packet, bytes: u64) {
        let to = packet.to();
        let mut state = lock(&self.state);
        let node = state.nodes.get(&to).filter(|node| node.start == start).cloned();
        let Some(node) = node.filter(|_| !state.cut.contains(&(from, to))) else {
            state.counters.entry(from).or_default().lost += 1;
            return;
        };
        let counters = state.counters.entry(to).or_default();
        counters.packets_in += 1;
        counters.bytes_in += bytes;
        drop(state);
        node.if_open(|| node.inbox.deliver(packet));
    }

    /// Returns the packet as its receiver decodes it, with its encoded length in bytes. Returns
    /// `None` if decoding fails.
    fn on_the_wire(&self, packet: Packet) -> Option<(Packet, u64)> {
        if !self.options.codec {
            let bytes = packet_bytes(&packet) as u64;
            return Some((packet, bytes));
        }
        let mut body = BytesMut::new();
        encode_packet(&packet, &mut body);
        let bytes = (HEADER_BYTES + body.len()) as u64;
        decode_packet(body.freeze()).ok().map(|packet| (packet, bytes))
    }
}
