//! Forbidden behaviour of the network. Raft does not tolerate it, so the checkers must notice it.

use raft_rsm::raft_core::{Incarnation, NodeId};
use raft_rsm::transport::Packet;

/// A way in which the network breaks its promises.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Lie {
    /// Some responses of a node arrive a second time, with another node as their sender.
    AnswersForAnother,
    /// Some requests of clients reach the node twice.
    RepeatsRequests,
    /// Some clients receive the answer to an earlier call, possibly of another client, instead of
    /// their own.
    AnswersOfAnotherCall,
}

/// The probability that the network's [`Lie`] affects a response, request or answer.
pub(super) const LIE_CHANCE: f64 = 0.2;

/// Returns the packet with another node as its sender.
pub(super) fn with_sender(
    mut packet: Packet,
    from: NodeId,
    incarnation: Option<Incarnation>,
) -> Packet {
    match &mut packet {
        Packet::Raft(envelope) => {
            envelope.from = from;
            envelope.incarnation = incarnation.unwrap_or(envelope.incarnation);
        }
        Packet::SnapshotChunk(chunk) => chunk.from = from,
        Packet::SnapshotResponse(response) => response.from = from,
        Packet::Peer { from: sender, .. } | Packet::Host { from: sender, .. } => *sender = from,
        _ => {}
    }
    packet
}
