//! The packets that nodes send each other.

use bytes::{Bytes, BytesMut};
use raft_core::sleep::Stamp;
use raft_core::{Envelope, NodeId, SnapshotMeta};
use serde::{Deserialize, Serialize};

use crate::codec::configuration_codec::encode_configuration;
use crate::codec::host_message::HostMessage;
use crate::codec::peer_message::PeerMessage;

/// A message between two nodes. A transport must carry every kind unchanged, as
/// [`encode_packet`](crate::wire::encode_packet) and [`decode_packet`](crate::wire::decode_packet) do.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Packet {
    /// A message of the Raft protocol.
    Raft(Envelope),
    /// A part of a snapshot.
    SnapshotChunk(SnapshotChunk),
    /// The answer to a part of a snapshot.
    SnapshotResponse(SnapshotResponse),
    /// A short message between two replicas that is not part of Raft, such as a checksum of their states.
    Peer {
        /// The node that sends the message.
        from: NodeId,
        /// The node that receives the message.
        to: NodeId,
        /// The content.
        message: PeerMessage,
    },
    /// A message between two hosts of many groups.
    Host {
        /// The host that sends the message.
        from: NodeId,
        /// The host that receives the message.
        to: NodeId,
        /// Identifies the session between the two hosts.
        stamp: Stamp,
        /// The content.
        message: HostMessage,
    },
}

/// A part of a snapshot that the leader sends to a follower.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotChunk {
    /// The node that sends the part.
    pub from: NodeId,
    /// The node that receives the part.
    pub to: NodeId,
    /// Identifies the transfer. It is random, so that the receiver recognizes late parts of another
    /// transfer. The numbers below 256 are reserved.
    pub transfer: u64,
    /// The last entry and the configuration that the snapshot contains.
    pub meta: SnapshotMeta,
    /// The length of the whole snapshot image, in bytes.
    pub image_bytes: u64,
    /// The offset of `data` in the image, in bytes.
    pub offset: u64,
    /// The checksum over `data` and the fields that identify this part. The sender computes the checksum when
    /// it reads the part. See [`SnapshotChunk::is_sound`].
    pub checksum: u32,
    /// The bytes of the part. Empty if the sender only asks for the status of the transfer.
    pub data: Bytes,
}

impl SnapshotChunk {
    /// Returns the part with a new checksum over its current fields.
    #[must_use]
    pub fn sealed(mut self) -> SnapshotChunk {
        self.checksum = self.expected_checksum();
        self
    }

    /// Returns whether the part is unchanged since its sender read it. This checksum protects the data end to
    /// end, from the sender's disk to the receiver's. A transport's checksums protect the data only on the
    /// network, not in memory and in queues.
    #[must_use]
    pub fn is_sound(&self) -> bool {
        self.checksum == self.expected_checksum()
    }

    fn expected_checksum(&self) -> u32 {
        let SnapshotChunk { transfer, meta, image_bytes, offset, data, .. } = self;
        let term = meta.last.term.0;
        let index = meta.last.index.0;
        let mut hasher = crc32fast::Hasher::new();
        for field in [*transfer, term, index, *image_bytes, *offset] {
            hasher.update(&field.to_le_bytes());
        }
        let mut configuration = BytesMut::new();
        encode_configuration(&meta.configuration, &mut configuration);
        hasher.update(&configuration);
        hasher.update(data);
        hasher.finalize()
    }
}

/// The receiver's answer to a [`SnapshotChunk`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotResponse {
    /// The node that receives the snapshot and sends this answer.
    pub from: NodeId,
    /// The node that sends the snapshot.
    pub to: NodeId,
    /// The transfer that this answer belongs to: [`SnapshotChunk::transfer`].
    pub transfer: u64,
    /// The status of the transfer.
    pub status: SnapshotStatus,
}

/// The status of a snapshot transfer at its receiver.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotStatus {
    /// The receiver waits for more of the image. It may have received nothing yet.
    Continue {
        /// A random number that identifies the receiver's partial image. If it changes, the receiver has lost
        /// that data, and starts again from the beginning.
        reception: u64,
        /// The receiver has all bytes before this offset.
        offset: u64,
        /// The offsets of the parts that have arrived beyond `offset`, in ascending order. The list
        /// is short, because only a few parts are in transit at a time.
        held: Vec<u64>,
    },
    /// The snapshot is durable at the receiver, or the receiver does not need it.
    Done,
    /// The receiver does not accept this transfer, or has ended it early. The transfer has failed.
    Refused,
    /// The image exceeds the receiver's limit, `Options::snapshot_bytes_max`.
    TooLong {
        /// The receiver's limit, in bytes.
        image_bytes_max: u64,
    },
}

impl SnapshotStatus {
    pub(crate) fn held_bytes(&self) -> usize {
        match self {
            SnapshotStatus::Continue { held, .. } => size_of_val(held.as_slice()),
            SnapshotStatus::Done | SnapshotStatus::Refused | SnapshotStatus::TooLong { .. } => 0,
        }
    }
}

impl Packet {
    /// Returns the node that sends the packet.
    #[must_use]
    pub fn from(&self) -> NodeId {
        match self {
            Packet::Raft(envelope) => envelope.from,
            Packet::SnapshotChunk(chunk) => chunk.from,
            Packet::SnapshotResponse(response) => response.from,
            Packet::Peer { from, .. } | Packet::Host { from, .. } => *from,
        }
    }

    /// Returns the node that the packet is for.
    #[must_use]
    pub fn to(&self) -> NodeId {
        match self {
            Packet::Raft(envelope) => envelope.to,
            Packet::SnapshotChunk(chunk) => chunk.to,
            Packet::SnapshotResponse(response) => response.to,
            Packet::Peer { to, .. } | Packet::Host { to, .. } => *to,
        }
    }
}
