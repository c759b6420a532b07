use quickcheck::{Arbitrary, Gen};
use raft_core::{Configuration, Entry, Member, Payload};
use test_cluster::envelope;

use super::*;
use crate::codec::host_message::TRANSFER_MIN;

/// A packet of random kind and content.
#[derive(Clone, Debug)]
pub(crate) struct AnyPacket(pub(crate) Packet);

impl Arbitrary for AnyPacket {
    fn arbitrary(g: &mut Gen) -> AnyPacket {
        let from = NodeId(u64::arbitrary(g));
        let to = NodeId(u64::arbitrary(g));
        let transfer = u64::arbitrary(g).max(TRANSFER_MIN);
        AnyPacket(match u8::arbitrary(g) % 8 {
            0 => Packet::SnapshotChunk(SnapshotChunk {
                from,
                to,
                transfer,
                meta: SnapshotMeta { last: entry_id(g), configuration: configuration(g) },
                image_bytes: u64::arbitrary(g),
                offset: u64::arbitrary(g),
                checksum: u32::arbitrary(g),
                data: Vec::<u8>::arbitrary(g).into(),
            }),
            1 => Packet::SnapshotResponse(SnapshotResponse {
                from,
                to,
                transfer,
                status: match u8::arbitrary(g) % 4 {
                    0 => SnapshotStatus::Continue {
                        reception: u64::arbitrary(g),
                        offset: u64::arbitrary(g),
                        held: Vec::arbitrary(g),
                    },
                    1 => SnapshotStatus::Done,
                    2 => SnapshotStatus::Refused,
                    _ => SnapshotStatus::TooLong { image_bytes_max: u64::arbitrary(g) },
                },
            }),
            2 => {
                let message = PeerMessage::from_numbers(LogIndex(transfer), u32::arbitrary(g));
                Packet::Peer { from, to, message }
            }
            _ => Packet::Raft(Envelope {
                from,
                incarnation: Incarnation(u64::arbitrary(g)),
                is_meant: bool::arbitrary(g),
                to,
                term: Term(u64::arbitrary(g)),
                message: message(g),
            }),
        })
    }
}

fn entry_id(g: &mut Gen) -> EntryId {
    EntryId::new(Term(u64::arbitrary(g)), LogIndex(u64::arbitrary(g)))
}

fn configuration(g: &mut Gen) -> Configuration {
    Configuration::of_members(members(g), members(g), members(g))
}

fn members(g: &mut Gen) -> Vec<Member> {
    let ids = Vec::<u64>::arbitrary(g).into_iter().map(NodeId);
    let member = |id| {
        let incarnation = Option::<u64>::arbitrary(g).map(Incarnation);
        let address = String::arbitrary(g).chars().take(100).collect();
        Member { id, incarnation, address }
    };
    ids.map(member).collect()
}

fn entry(g: &mut Gen) -> Entry {
    let payload = match u8::arbitrary(g) % 3 {
        0 => Payload::Empty,
        1 => Payload::Command(Vec::<u8>::arbitrary(g).into()),
        _ => Payload::Configuration(configuration(g)),
    };
    Entry { id: entry_id(g), payload }
}

fn message(g: &mut Gen) -> Message {
    let index = LogIndex(u64::arbitrary(g));
    match u8::arbitrary(g) % 12 {
        0 => Message::PreVote { campaign: Term(u64::arbitrary(g)), last: entry_id(g) },
        1 => Message::PreVoteResponse {
            campaign: Term(u64::arbitrary(g)),
            granted: bool::arbitrary(g),
        },
        2 => Message::RequestVote { last: entry_id(g), transfer: bool::arbitrary(g) },
        9 => Message::TimeoutNow,
        10 => Message::ReadIndex { context: u64::arbitrary(g) },
        11 => Message::ReadIndexResponse {
            context: u64::arbitrary(g),
            outcome: match u8::arbitrary(g) % 3 {
                0 => ReadOutcome::Confirmed(index),
                1 => ReadOutcome::LostLeader,
                _ => ReadOutcome::Busy,
            },
        },
        3 => Message::VoteResponse {
            candidate: Incarnation(u64::arbitrary(g)),
            granted: bool::arbitrary(g),
        },
        4 => Message::AppendEntries {
            previous: entry_id(g),
            entries: (0..u8::arbitrary(g) % 8).map(|_| entry(g)).collect(),
            commit: index,
        },
        5 => Message::AppendResponse(AppendOutcome::Accepted { matched: index }),
        6 => {
            Message::AppendResponse(AppendOutcome::Rejected { previous: index, hint: entry_id(g) })
        }
        7 => Message::Heartbeat { commit: index, round: Option::arbitrary(g) },
        _ => Message::HeartbeatResponse { round: u64::arbitrary(g), received: index },
    }
}

fn encoded(packet: &Packet) -> Vec<u8> {
    let mut out = BytesMut::new();
    encode_packet(packet, &mut out);
    out.to_vec()
}

test_support::properties! {
    fn packet_survives_encoding(packet: AnyPacket) -> bool {
        decode_packet(encoded(&packet.0).into()) == Ok(packet.0)
    }

    fn packet_decoder_handles_random_bytes(bytes: Vec<u8>) -> bool {
        let Ok(packet) = decode_packet(bytes.clone().into()) else { return true };
        decode_packet(encoded(&packet).into()) == Ok(packet)
    }

    fn packet_decoder_handles_changed_bytes(
        packet: AnyPacket,
        changes: Vec<(usize, u8)>
    ) -> bool {
        let mut bytes = encoded(&packet.0);
        for (at, byte) in changes {
            let at = at % bytes.len();
            bytes[at] = byte;
        }
        let Ok(packet) = decode_packet(bytes.into()) else { return true };
        decode_packet(encoded(&packet).into()) == Ok(packet)
    }

    fn packet_decoder_refuses_trailing_bytes(packet: AnyPacket) -> bool {
        let mut bytes = encoded(&packet.0);
        bytes.push(0);
        matches!(packet.0, Packet::SnapshotChunk(_)) || decode_packet(bytes.into()).is_err()
    }
}

fn append_of(entries: Vec<Entry>) -> Packet {
    let message = Message::AppendEntries {
        previous: EntryId::ZERO,
        entries: entries.into(),
        commit: LogIndex::ZERO,
    };
    Packet::Raft(envelope(NodeId(1), NodeId(2), 1, message))
}

#[test]
fn packet_decoder_refuses_impossible_count() {
    let mut bytes = encoded(&append_of(Vec::new()));
    let count_at = bytes.len() - 4;
    bytes[count_at..].fill(0xff);
    assert_eq!(decode_packet(bytes.into()), Err(DecodePacketError::Count(u32::MAX)));
}

#[test]
fn packet_decoder_does_not_copy_entry_payloads() {
    let entries = vec![Entry::command(EntryId::ZERO, vec![7; 100])];
    let bytes = Bytes::from(encoded(&append_of(entries)));
    let decoded = decode_packet(bytes.clone()).unwrap();
    let Packet::Raft(Envelope { message: Message::AppendEntries { entries, .. }, .. }) = decoded
    else {
        panic!("{decoded:?}")
    };
    let Payload::Command(command) = &entries[0].payload else { panic!("{entries:?}") };
    assert!(bytes.as_ptr_range().contains(&command.as_ptr()));
}

#[test]
fn packet_decoder_refuses_truncated_packet() {
    fn holds(packet: AnyPacket) -> bool {
        let bytes = Bytes::from(encoded(&packet.0));
        let payload = match &packet.0 {
            Packet::SnapshotChunk(chunk) => chunk.data.len(),
            Packet::Raft(_)
            | Packet::SnapshotResponse(_)
            | Packet::Peer { .. }
            | Packet::Host { .. } => 0,
        };
        (0..bytes.len() - payload).all(|len| decode_packet(bytes.slice(..len)).is_err())
    }
    // The size limits each list and text. The work grows with the square of a packet's length.
    let sizes = test_support::generator(test_support::short_or_long(8, 100));
    test_support::quickcheck().rng(sizes).tests(100).quickcheck(holds as fn(AnyPacket) -> bool);
}
