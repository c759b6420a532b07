//! The packets that nodes send each other.

use bytes::{Bytes, BytesMut};
use raft_core::{Envelope, LogIndex, NodeId, SnapshotMeta};
use serde::{Deserialize, Serialize};

use crate::codec::configuration_codec::encode_configuration;

/// A message between two nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Packet {
    /// A message of the Raft protocol.
    Raft(Envelope),
    /// A part of a snapshot.
    SnapshotChunk(SnapshotChunk),
    /// The answer to a part of a snapshot.
    SnapshotResponse(SnapshotResponse),
    /// The checksum of a replica's state, or another short message: see [`Checksum`].
    Checksum(Checksum),
}

/// A part of a snapshot that the leader sends to a follower.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotChunk {
    /// The node that sends the part.
    pub from: NodeId,
    /// The node that receives the part.
    pub to: NodeId,
    /// Identifies the transfer. It is random, so that the receiver recognizes late parts of another
    /// transfer.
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

/// A checksum of a replica's state, or a short message of another kind. Messages of the other kinds are
/// marked by reserved values of `index`, which are higher than any real log index.
///
/// | `index` | meaning of `checksum` | answer of the receiver |
/// |---|---|---|
/// | an index of the log | a checksum over the commands that the sender has applied up to `index`, and over their responses | may be a checksum of its own |
/// | `u64::MAX` | the version of the sender's state machine, sent to ask for the receiver's version | the receiver's version |
/// | `u64::MAX - 1` | the version of the sender's state machine, sent in answer to that question | none |
/// | `u64::MAX - 2` | 1 if the sender's disk is full, 0 if it has free space again | none |
/// | `u64::MAX - 3` | the sender's priority, as an offer to take over the leadership | none |
/// | `u64::MAX - 4` | 0; an operator has chosen the receiver as the next leader | none |
/// | `u64::MAX - 5` | 0; the sender has dropped entries, and now has room for them | the entries |
/// | the 2^33 indexes starting at `u64::MAX - 2^34` | like `u64::MAX - 1`; the index also encodes the sender's library version | none |
///
/// A node that receives a state checksum compares it with its own checksum at the same index, to detect
/// divergence. Any answer is another packet of this type. So a transport must carry these packets unchanged in
/// both directions, and must not merge or filter them by index.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checksum {
    /// The node that sends the packet.
    pub from: NodeId,
    /// The node that receives the packet.
    pub to: NodeId,
    /// The last index that the checksum covers, or a reserved index.
    pub index: LogIndex,
    /// The checksum. If `index` is reserved, this field has the meaning given in the table above.
    pub checksum: u32,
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
            Packet::Checksum(checksum) => checksum.from,
        }
    }

    /// Returns the node that the packet is for.
    #[must_use]
    pub fn to(&self) -> NodeId {
        match self {
            Packet::Raft(envelope) => envelope.to,
            Packet::SnapshotChunk(chunk) => chunk.to,
            Packet::SnapshotResponse(response) => response.to,
            Packet::Checksum(checksum) => checksum.to,
        }
    }
}
