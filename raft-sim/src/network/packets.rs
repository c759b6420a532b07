//! The transport of a node: carries packets from node to node.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use raft_rsm::Transport;
use raft_rsm::host::GroupId;
use raft_rsm::raft_core::{Envelope, Incarnation, Member, Message, NodeId};
use raft_rsm::transport::{Inbox, Packet, Service};
use raft_rsm::wire::{decode_packet, encode_packet};

use super::conditions::Direction;
use super::lies::{LIE_CHANCE, Lie, with_sender};
use super::slow_links::REPEAT_AFTER;
use super::{Cause, Endpoint, Network, State};
use crate::event::{Crash, Digest, Event, ParcelId, Site};

/// The length that the framing of a connection adds to each packet, in bytes.
const FRAME_BYTES: usize = 20;

/// The transport for one life of a node, from the start of its process to the end.
pub(super) struct NodeTransport {
    network: Network,
    node: NodeId,
    life: u64,
}

/// A packet in flight.
#[derive(Clone)]
pub(super) struct Flight {
    id: u64,
    from: NodeId,
    to: NodeId,
    /// Identifies the process of the node `to` at the time of sending. If the node restarts before
    /// the packet arrives, the packet is lost.
    life: u64,
    connection: u64,
    /// The group of a packet between hosts. `None` between single nodes.
    group: Option<GroupId>,
    packet: Bytes,
    /// The forged sender. `None`: the sender is `from`.
    forged_sender: Option<(NodeId, Option<Incarnation>)>,
}

impl NodeTransport {
    pub(super) fn new(network: Network, node: NodeId, life: u64) -> NodeTransport {
        NodeTransport { network, node, life }
    }
}

#[async_trait]
impl Transport for NodeTransport {
    fn start(&self, inbox: Arc<dyn Inbox>, service: Arc<dyn Service>) {
        let mut state = self.network.lock();
        if let Some(life) = &mut state.node(self.node).life
            && life.id == self.life
        {
            life.endpoint = Some(Endpoint { process: life.process, inbox, service });
        }
    }

    /// Does nothing, because the simulated network finds nodes by their id.
    fn set_peers(&self, _peers: &[Member]) {}

    fn send(&self, packet: Packet) {
        self.network.send(self.node, self.life, None, packet);
    }

    fn send_in_group(&self, group: GroupId, packet: Packet) {
        self.network.send(self.node, self.life, Some(group), packet);
    }

    async fn shutdown(&self) {
        self.network.finish_calls(self.node, self.life).await;
        self.network.end(self.node, Some(self.life), Crash::Killed);
    }
}

impl Network {
    fn send(&self, from: NodeId, life: u64, group: Option<GroupId>, packet: Packet) {
        let mut state = self.lock();
        if !self.is_alive(&state, from, life) {
            return;
        }
        let to = packet.to();
        let direction = direction(&packet);
        let is_chunk = matches!(&packet, Packet::SnapshotChunk(chunk) if !chunk.data.is_empty());
        let encoded = encode_packet(&packet);
        let bytes = encoded.len() + FRAME_BYTES;
        let id = state.next_id();
        let now = self.now();
        let digest = Digest::of(&encoded);
        if let Packet::Raft(envelope) = &packet {
            state.node(from).incarnation = Some(envelope.incarnation);
        }
        let event = Event::Sent { parcel: ParcelId(id), packet: Arc::new(packet), bytes, digest };
        self.emit(&state, now, event);
        let counters = &mut state.node(from).counters;
        counters.packets_out += 1;
        counters.bytes_out += bytes as u64;

        let way = (Site::Node(from), Site::Node(to));
        let delivery = state.draw(way.0, way.1, direction);
        let reached = state.nodes.get(&to).and_then(|node| node.life.as_ref());
        let reached = reached.filter(|life| life.endpoint.is_some()).map(|life| life.id);
        let departed = match reached {
            Some(life) => {
                state.depart(now, way, bytes, delivery).map(|departure| (life, departure))
            }
            None => Err(Cause::Absent),
        };
        match departed {
            Ok((life, departure)) => {
                let connection = departure.connection;
                let flight = Flight {
                    id,
                    from,
                    to,
                    life,
                    connection,
                    group,
                    packet: encoded,
                    forged_sender: None,
                };
                if direction == Direction::Response {
                    self.maybe_forge(&mut state, departure.at, &flight);
                }
                if let Some(again) = departure.again {
                    state.node(from).counters.duplicated += 1;
                    self.carry(again, flight.clone());
                }
                self.repeat_heartbeats(way, bytes, is_chunk, &departure);
                self.carry(departure.at, flight);
            }
            Err(cause) => self.lose(&mut state, from, id, cause),
        }
    }

    fn carry(&self, at: Duration, flight: Flight) {
        let network = self.clone();
        self.shared.executor.call_at(at, move || network.arrive(flight));
    }

    fn lose(&self, state: &mut State, from: NodeId, id: u64, cause: Cause) {
        state.node(from).counters.lost += 1;
        self.emit(state, self.now(), Event::Lost { parcel: ParcelId(id), why: cause.why() });
    }

    /// Delivers the last heartbeat of a link again, unless it was delivered a moment ago.
    pub(super) fn repeat_heartbeat(&self, way: (Site, Site)) {
        let now = self.now();
        let mut state = self.lock();
        let last = state.links.get_mut(&way).map(|link| &mut link.heartbeat);
        let due = last.and_then(|last| last.take_if(|(_, at)| now >= *at + REPEAT_AFTER));
        let Some((flight, _)) = due else { return };
        state.in_flight += 1;
        state.node(flight.from).counters.duplicated += 1;
        drop(state);
        self.arrive(flight);
    }

    fn arrive(&self, flight: Flight) {
        let Flight { id, from, to, life, connection, group, packet, forged_sender: name } =
            flight.clone();
        let mut state = self.lock();
        let bytes = packet.len() + FRAME_BYTES;
        let way = (Site::Node(from), Site::Node(to));
        let (is_late, endpoint) = match state.land(way, connection) {
            Err(cause) => return self.lose(&mut state, from, id, cause),
            Ok(link) => {
                let is_late = id < link.last_arrived;
                link.last_arrived = link.last_arrived.max(id);
                (is_late, self.endpoint(&state, to, Some(life)))
            }
        };
        let Some(endpoint) = endpoint else {
            return self.lose(&mut state, from, id, Cause::Absent);
        };
        let counters = &mut state.node(to).counters;
        let Ok(packet) = decode_packet(packet) else {
            counters.unreadable += 1;
            return self.lose(&mut state, from, id, Cause::Unreadable);
        };
        counters.packets_in += 1;
        counters.bytes_in += bytes as u64;
        counters.reordered += u64::from(is_late);
        if let Packet::Raft(Envelope {
            message: Message::Heartbeat { round: Some(_), .. }, ..
        }) = packet
        {
            state.links.entry(way).or_default().heartbeat = Some((flight, self.now()));
        }
        self.emit(&state, self.now(), Event::Delivered { parcel: ParcelId(id), to });
        drop(state);
        let packet = match name {
            Some((name, incarnation)) => with_sender(packet, name, incarnation),
            None => packet,
        };
        self.deliver_to(endpoint.process, move || match group {
            Some(group) => endpoint.inbox.deliver_in_group(group, packet),
            None => endpoint.inbox.deliver(packet),
        });
    }

    /// With [`Lie::AnswersForAnother`], sends some responses a second time, with a third node as
    /// their sender.
    fn maybe_forge(&self, state: &mut State, at: Duration, flight: &Flight) {
        if state.lie != Some(Lie::AnswersForAnother) || !state.random.lies.chance(LIE_CHANCE) {
            return;
        }
        let others = state.nodes.keys().filter(|node| **node != flight.from && **node != flight.to);
        let others: Vec<NodeId> = others.copied().collect();
        if others.is_empty() {
            return;
        }
        let name = *state.random.lies.choose(&others);
        let name = (name, state.node(name).incarnation);
        state.in_flight += 1;
        self.carry(at, Flight { forged_sender: Some(name), ..flight.clone() });
    }
}

fn direction(packet: &Packet) -> Direction {
    match packet {
        Packet::SnapshotResponse(_) | Packet::Host { .. } => Direction::Response,
        Packet::Raft(envelope) => match envelope.message {
            Message::PreVote { .. }
            | Message::RequestVote { .. }
            | Message::AppendEntries { .. }
            | Message::Heartbeat { .. }
            | Message::TimeoutNow
            | Message::ReadIndex { .. } => Direction::Request,
            Message::PreVoteResponse { .. }
            | Message::VoteResponse { .. }
            | Message::AppendResponse(_)
            | Message::HeartbeatResponse { .. }
            | Message::ReadIndexResponse { .. } => Direction::Response,
        },
        Packet::SnapshotChunk(_) | Packet::Peer { .. } | _ => Direction::Request,
    }
}
