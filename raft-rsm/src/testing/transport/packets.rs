//! The packets that the checks send.

use bytes::Bytes;
use raft_core::{
    AppendOutcome, Configuration, Entry, EntryId, Envelope, Incarnation, LogIndex, Member, Message,
    NodeId, Payload, ReadOutcome, SnapshotMeta, Term,
};

use super::{ONE, THREE, TWO};
use crate::codec::peer_message::PeerMessage;
use crate::transport::{Packet, SnapshotChunk, SnapshotResponse, SnapshotStatus};

/// Returns a small packet. A check tells its packets apart by their terms.
pub(super) fn vote(from: NodeId, to: NodeId, term: u64) -> Packet {
    let message = Message::VoteResponse { candidate: Incarnation(0), granted: true };
    let incarnation = Incarnation(5);
    let is_meant = from == TWO;
    Packet::Raft(Envelope { from, incarnation, is_meant, to, term: Term(term), message })
}

pub(super) fn raft(message: Message) -> Packet {
    let incarnation = Incarnation(5);
    Packet::Raft(Envelope {
        from: ONE,
        incarnation,
        is_meant: true,
        to: TWO,
        term: Term(7),
        message,
    })
}

pub(super) fn chunk(bytes: usize) -> Packet {
    let configuration = Configuration::joint([ONE, TWO], [TWO, THREE], [NodeId(4)]);
    let last = EntryId::new(Term(3), LogIndex(1_000));
    let chunk = SnapshotChunk {
        from: ONE,
        to: TWO,
        transfer: 99,
        meta: SnapshotMeta { last, configuration },
        image_bytes: 1 << 40,
        offset: 12_345,
        checksum: 0,
        data: Bytes::from(vec![0x5a; bytes]),
    };
    Packet::SnapshotChunk(chunk.sealed())
}

/// Returns packets of each kind.
pub(super) fn all_kinds() -> Vec<Packet> {
    let id = EntryId::new(Term(5), LogIndex(6));
    let members = [Member::new(ONE, "host:1"), Member::of_incarnation(TWO, Incarnation(7), "")];
    let configuration = Configuration::of_members(members.clone(), members, []);
    let entries = vec![
        Entry::command(id, "command"),
        Entry::command(id, ""),
        Entry { id, payload: Payload::Configuration(configuration) },
    ];
    let response = |status| {
        Packet::SnapshotResponse(SnapshotResponse { from: ONE, to: TWO, transfer: 99, status })
    };
    let messages = [
        Message::PreVote { campaign: Term(8), last: id },
        Message::PreVoteResponse { campaign: Term(8), granted: true },
        Message::RequestVote { last: id, transfer: true },
        Message::TimeoutNow,
        Message::ReadIndex { context: 9 },
        Message::ReadIndexResponse { context: 9, outcome: ReadOutcome::Confirmed(LogIndex(3)) },
        Message::ReadIndexResponse { context: 9, outcome: ReadOutcome::LostLeader },
        Message::ReadIndexResponse { context: 9, outcome: ReadOutcome::Busy },
        Message::VoteResponse { candidate: Incarnation(0), granted: false },
        Message::AppendEntries { previous: id, entries: entries.into(), commit: LogIndex(4) },
        Message::AppendResponse(AppendOutcome::Accepted { matched: LogIndex(4) }),
        Message::AppendResponse(AppendOutcome::Rejected { previous: LogIndex(4), hint: id }),
        Message::Heartbeat { commit: LogIndex(4), round: Some(3) },
        Message::Heartbeat { commit: LogIndex(4), round: None },
        Message::HeartbeatResponse { round: 3, received: LogIndex(4) },
    ];
    let mut packets: Vec<Packet> = messages.into_iter().map(raft).collect();
    packets.extend([
        chunk(0),
        chunk(1_000),
        response(SnapshotStatus::Continue {
            reception: 7,
            offset: 12_345,
            held: vec![13_345, 1 << 40],
        }),
        response(SnapshotStatus::Done),
        response(SnapshotStatus::Refused),
        response(SnapshotStatus::TooLong { image_bytes_max: 1 << 40 }),
        Packet::Peer { from: ONE, to: TWO, message: PeerMessage::Room(0x1234_5678) },
    ]);
    packets
}
