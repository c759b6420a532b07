//! Receives the packets from one peer, and keeps both nodes from timing out while long packets arrive over a
//! slow link.

use std::convert::Infallible;
use std::time::Duration;

use bytes::Buf;
use raft_core::{Envelope, Message, NodeId};

use super::batch::WriteBatch;
use super::endpoint::Endpoint;
use super::frame::{Frame, FrameKind, GOODBYE};
use super::reader::{FrameReader, ReadError};
use crate::codec::host_message::HostMessage;
use crate::codec::packet_codec::decode_packet;
use crate::identity::GroupId;
use crate::transport::Packet;

/// If this many bytes arrive without completing a frame, the peer's last heartbeat may be delivered again. So
/// long a frame contains entries or a snapshot chunk. Only a leader sends those, so the frame shows that the
/// peer is still acting as the leader.
const LONG_FRAME_BYTES: usize = 1024;

/// The shortest time between two deliveries of the same heartbeat. It equals the default heartbeat interval.
/// The node answers each delivery, so a shorter time would waste the bandwidth of a slow link.
const REPEAT_AFTER: Duration = Duration::from_millis(100);

/// Delivers the packets of a peer and answers its keep-alive frames, until the connection ends.
///
/// On a slow link, the peer's heartbeats and keep-alive frames are stuck behind its bulk data. So while such
/// data arrives, this function does two things. It sends keep-alive frames even though it has received none
/// to answer. And it delivers the peer's last heartbeat again. The repeated heartbeat resets this node's
/// election timer, and the node's response keeps the leader from timing out. This is safe because Raft
/// tolerates duplicated messages.
pub(super) async fn receive_packets(
    endpoint: &Endpoint,
    reader: &mut FrameReader,
    peer: NodeId,
) -> Result<Infallible, ReadError> {
    let context = &endpoint.context;
    let delivery = endpoint.delivery();
    let runtime = &context.runtime;
    let limits = &context.limits;
    let deliver = |group, packet| {
        if let Some(delivery) = delivery.as_ref().filter(|_| !context.is_stopped()) {
            match group {
                Some(group) => delivery.inbox.deliver_in_group(group, packet),
                None => delivery.inbox.deliver(packet),
            }
        }
    };
    let keep_alive_overdue = limits.keep_alive.saturating_add(limits.keep_alive / 2);
    let mut answered_at = runtime.now();
    // The last heartbeat, and the time of its latest delivery.
    let mut heartbeat: Option<(Option<GroupId>, Packet, Duration)> = None;
    // If the peer is a host: its last beat, and the time of that beat's latest delivery.
    let mut beat = None;
    // The number of bytes that were read after the last complete frame.
    let mut incomplete_bytes = 0;
    // Whether the last packet was a chunk of a snapshot.
    let mut was_chunk = false;
    loop {
        match reader.buffered()? {
            Some(Frame { kind: kind @ (FrameKind::Packet | FrameKind::GroupPacket), mut body }) => {
                let group = (kind == FrameKind::GroupPacket).then(|| GroupId(body.get_u64_le()));
                let packet = decode_packet(body).map_err(ReadError::bad_frame)?;
                let from = packet.from();
                let to = packet.to();
                if (from, to) != (peer, endpoint.identity.node) {
                    let reason = format!("received a packet from node {from} to node {to}");
                    return Err(ReadError::BadFrame(reason));
                }
                if needs_heartbeat_response(&packet) {
                    heartbeat = Some((group, packet.clone(), runtime.now()));
                }
                if matches!(packet, Packet::Host { message: HostMessage::Beat { .. }, .. }) {
                    beat = Some((group, packet.clone(), runtime.now()));
                }
                was_chunk = matches!(&packet, Packet::SnapshotChunk(it) if !it.data.is_empty());
                incomplete_bytes = 0;
                deliver(group, packet);
            }
            Some(Frame { kind: FrameKind::KeepAlive, .. }) => {
                send_keep_alive(endpoint, reader).await?;
                answered_at = runtime.now();
                incomplete_bytes = 0;
            }
            Some(Frame { kind, .. }) => return Err(ReadError::unexpected(kind)),
            None => {
                let now = runtime.now();
                let is_bulk = was_chunk || incomplete_bytes >= LONG_FRAME_BYTES;
                was_chunk = false;
                for (group, packet, delivered_at) in heartbeat.iter_mut().chain(&mut beat) {
                    if is_bulk && now.saturating_sub(*delivered_at) >= REPEAT_AFTER {
                        *delivered_at = now;
                        deliver(*group, packet.clone());
                    }
                }
                if now.saturating_sub(answered_at) >= keep_alive_overdue {
                    send_keep_alive(endpoint, reader).await?;
                    answered_at = now;
                }
                incomplete_bytes += reader.read(limits.silence_max).await?;
            }
        }
    }
}

fn needs_heartbeat_response(packet: &Packet) -> bool {
    matches!(
        packet,
        Packet::Raft(Envelope { message: Message::Heartbeat { round: Some(_), .. }, .. })
    )
}

async fn send_keep_alive(endpoint: &Endpoint, reader: &FrameReader) -> Result<(), ReadError> {
    let context = &endpoint.context;
    let connection = &reader.connection;
    let mut batch = WriteBatch::default();
    batch.keep_alive(if connection.is_outdated() { GOODBYE } else { &[] });
    connection.write(&mut batch, context.limits.write_timeout).await.map_err(ReadError::Io)?;
    context.counters.frames_out.add(1);
    Ok(())
}
