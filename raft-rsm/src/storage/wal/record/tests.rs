use raft_core::{Entry, WriteId};

use super::*;

const SALT: u64 = 0x1234_5678_9abc_def0;

fn snapshot(index: u64) -> SnapshotMeta {
    let configuration = Configuration::new([NodeId(1), NodeId(2)], [NodeId(3)]);
    SnapshotMeta { last: EntryId::new(Term(2), LogIndex(index)), configuration }
}

fn write() -> Write {
    let entry = |index, len| Entry::command(EntryId::new(Term(3), LogIndex(index)), vec![7; len]);
    Write {
        id: WriteId(1),
        reset: Some(snapshot(4)),
        compact: Some(snapshot(5)),
        entries: vec![entry(6, 0), entry(7, 100)].into(),
        hard_state: Some(HardState {
            term: Term(3),
            vote: Some(Vote { candidate: NodeId(2), incarnation: Incarnation(7) }),
            commit: LogIndex(6),
        }),
    }
}

fn encoded() -> Vec<u8> {
    let mut out = Vec::new();
    encode_write(&write(), &snapshot(1), 9, SALT, &mut out, &mut Vec::new()).unwrap();
    out
}

#[test]
fn encoded_write_is_decoded_unchanged() {
    let bytes = encoded();
    let header = Header::decode(&bytes, SALT).unwrap();
    assert_eq!((header.sequence, header.record_bytes()), (9, bytes.len() as u64));
    let record = decode_record(&header, &bytes).unwrap();
    let Write { reset, compact, entries, hard_state, id: _ } = write();
    assert_eq!(record.meta, Meta::Write { reset, compact, hard_state });
    assert_eq!(record.entries, entries.iter().map(|entry| entry.id).collect::<Vec<_>>());
    assert_eq!(u64::from(record.offsets[0]), header.entries_offset());
}

#[test]
fn long_commands_are_part_of_the_record_without_a_copy() {
    let lengths = [LONG_COMMAND_BYTES_MIN, 100, 2 * LONG_COMMAND_BYTES_MIN, LONG_COMMAND_BYTES_MIN];
    let entry = |(len, index)| Entry::command(EntryId::new(Term(3), LogIndex(index)), vec![7; len]);
    let write = Write { entries: lengths.into_iter().zip(6..).map(entry).collect(), ..write() };
    let mut buffer = Vec::new();
    let mut offsets = Vec::new();
    let (long, _) = encode_write(&write, &snapshot(1), 9, SALT, &mut buffer, &mut offsets).unwrap();
    assert!(buffer.len() < LONG_COMMAND_BYTES_MIN);

    let bytes = long.parts(&buffer).concat();
    let header = Header::decode(&bytes, SALT).unwrap();
    assert_eq!(header.record_bytes(), (buffer.len() + long.bytes) as u64);
    let record = decode_record(&header, &bytes).unwrap();
    assert_eq!(record.entries.len(), lengths.len());
    assert_eq!(record.offsets, offsets);
}

#[test]
fn record_of_any_length_fills_blocks_and_can_be_packed() {
    let plain = Write { reset: None, compact: None, ..write() };
    let resets = Write { compact: None, ..write() };
    for (write, len) in
        [plain, resets, write()].iter().flat_map(|it| (3850..4100).map(move |len| (it, len)))
    {
        let entry = Entry::command(EntryId::new(Term(3), LogIndex(6)), vec![7; len]);
        let write = Write { entries: vec![entry].into(), ..write.clone() };
        let mut bytes = Vec::new();
        let (_, padding) =
            encode_write(&write, &snapshot(1), 9, SALT, &mut bytes, &mut Vec::new()).unwrap();
        assert!(append::begins_block(bytes.len() as u64), "{len}");
        let header = Header::decode(&bytes, SALT).unwrap();
        let record = decode_record(&header, &bytes).unwrap();
        let Write { reset, compact, hard_state, .. } = write;
        assert_eq!(record.meta, Meta::Write { reset, compact, hard_state });
        assert_eq!(record.padding, padding);

        let mut packed = Vec::new();
        encode_packed(&header, &record, &bytes, SALT, &mut packed).unwrap();
        assert_eq!((bytes.len() - packed.len()) as u64, padding);
        let again = decode_record(&Header::decode(&packed, SALT).unwrap(), &packed).unwrap();
        assert_eq!((again.meta, again.entries, again.padding), (record.meta, record.entries, 0));
    }
}

#[test]
fn encoded_segment_state_is_decoded_unchanged() {
    let mut terms = raft_core::TermRuns::new(snapshot(4).last);
    for term in [2, 2, 5] {
        assert!(terms.push(Term(term)));
    }
    let hard_state = HardState { term: Term(5), vote: None, commit: LogIndex(6) };
    let configurations = vec![(LogIndex(6), snapshot(5).configuration)];
    let state = LogState { hard_state, start: snapshot(4), terms, configurations };
    let mut bytes = Vec::new();
    encode_state(&state, 9, SALT, 64, &[7, 0, 1], &mut bytes).unwrap();
    let header = Header::decode(&bytes, SALT).unwrap();
    let record = decode_record(&header, &bytes).unwrap();
    assert_eq!(record.meta, Meta::State(state));
    assert_eq!(record.old_blocks, [7, 0, 1]);
}

#[test]
fn record_checksums_detect_every_flipped_bit() {
    let good = encoded();
    for bit in 0..good.len() * 8 {
        let mut bytes = good.clone();
        bytes[bit / 8] ^= 1 << (bit % 8);
        let noticed = Header::decode(&bytes, SALT)
            .is_none_or(|header| decode_record(&header, &bytes).is_err());
        assert!(noticed, "bit {bit}");
    }
}

#[test]
fn record_header_with_another_salt_is_rejected() {
    assert_eq!(Header::decode(&encoded(), SALT + 1), None);
}
