//! The binary format of an entry, on disk and on the network.
//!
//! An entry is its term (8 bytes), index (8), kind (1), length of the payload (7) and the payload.
//! Numbers are little-endian. The header, which is everything before the payload, has a fixed length, so
//! copying it takes only a few instructions.

use bytes::{Buf, BufMut, Bytes};
use raft_core::{Configuration, Entry, EntryId, LogIndex, Payload, Term};

use crate::codec::configuration_codec::{
    decode_configuration, encode_configuration, encoded_configuration_len,
};

pub(crate) const ENTRY_HEADER_BYTES: usize = 24;

const KIND_EMPTY: u8 = 0;
const KIND_COMMAND: u8 = 1;
const KIND_CONFIGURATION: u8 = 2;

/// Why bytes are not a valid entry.
#[derive(Copy, Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DecodeEntryError {
    /// The bytes end before the entry is complete.
    #[error("the entry needs {wanted} bytes, but only {left} are available")]
    Truncated {
        /// The number of bytes needed: the length of the whole entry or, if even the header is incomplete,
        /// the length of a header.
        wanted: u64,
        /// The number of available bytes.
        left: usize,
    },
    /// The entry has a kind that this release of the library does not know.
    #[error("entry {id} has the unknown kind {kind}")]
    UnknownKind {
        /// The id of the entry.
        id: EntryId,
        /// The unknown kind.
        kind: u8,
    },
    /// The entry has a payload, although its kind has none.
    #[error("entry {id} must be empty, but has a payload of {len} bytes")]
    UnexpectedPayload {
        /// The id of the entry.
        id: EntryId,
        /// The length of the payload, in bytes.
        len: u64,
    },
    /// The payload is not a valid configuration.
    #[error("entry {id} contains an invalid configuration")]
    NoConfiguration {
        /// The id of the entry.
        id: EntryId,
    },
}

pub(crate) fn encoded_entry_len(entry: &Entry) -> usize {
    let payload = match &entry.payload {
        Payload::Empty => 0,
        Payload::Command(command) => command.len(),
        Payload::Configuration(configuration) => encoded_configuration_len(configuration),
    };
    ENTRY_HEADER_BYTES + payload
}

#[cfg(any(feature = "hosts", feature = "redb"))]
pub(crate) fn encode_entry(entry: &Entry, out: &mut impl BufMut) {
    if let Some(command) = encode_without_command(entry, out) {
        out.put_slice(command);
    }
}

/// Appends the entry to `out`, except for its command, which it returns.
pub(crate) fn encode_without_command<'e>(
    entry: &'e Entry,
    out: &mut impl BufMut,
) -> Option<&'e Bytes> {
    let mut configuration_bytes = Vec::new();
    let (kind, command) = match &entry.payload {
        Payload::Empty => (KIND_EMPTY, None),
        Payload::Command(command) => (KIND_COMMAND, Some(command)),
        Payload::Configuration(configuration) => {
            encode_configuration(configuration, &mut configuration_bytes);
            (KIND_CONFIGURATION, None)
        }
    };
    let mut header = [0; ENTRY_HEADER_BYTES];
    header[0..8].copy_from_slice(&entry.id.term.0.to_le_bytes());
    header[8..16].copy_from_slice(&entry.id.index.0.to_le_bytes());
    // A payload has fewer than 2^56 bytes, so its length fits into 7 bytes.
    let length = command.map_or(configuration_bytes.len(), Bytes::len) as u64;
    header[16..24].copy_from_slice(&(length << 8 | u64::from(kind)).to_le_bytes());
    out.put_slice(&header);
    if command.is_none() {
        out.put_slice(&configuration_bytes);
    }
    command
}

/// Returns the id and the total length in bytes of the entry at the front of `input`. More bytes
/// may follow the entry.
pub(crate) fn peek_entry(input: &[u8]) -> Result<(EntryId, usize), DecodeEntryError> {
    parse(input).map(|Parsed { id, kind: _, payload_len }| (id, ENTRY_HEADER_BYTES + payload_len))
}

/// Returns the configuration in the entry at the front of `input`, if the entry contains one.
pub(crate) fn peek_configuration(input: &[u8]) -> Result<Option<Configuration>, DecodeEntryError> {
    let Parsed { id, kind, payload_len } = parse(input)?;
    match kind {
        Kind::Empty | Kind::Command => Ok(None),
        Kind::Configuration => {
            let payload = &input[ENTRY_HEADER_BYTES..ENTRY_HEADER_BYTES + payload_len];
            configuration(id, payload).map(Some)
        }
    }
}

fn configuration(id: EntryId, mut payload: &[u8]) -> Result<Configuration, DecodeEntryError> {
    match decode_configuration(&mut payload) {
        Ok(configuration) if payload.is_empty() => Ok(configuration),
        Ok(_) | Err(_) => Err(DecodeEntryError::NoConfiguration { id }),
    }
}

/// Removes one entry from the front of `input` and returns it. Its payload shares the memory of
/// `input`.
///
/// # Errors
/// The bytes are not a valid entry. `input` is unchanged.
pub(crate) fn decode_entry(input: &mut Bytes) -> Result<Entry, DecodeEntryError> {
    let Parsed { id, kind, payload_len } = parse(input)?;
    let payload = input.slice(ENTRY_HEADER_BYTES..ENTRY_HEADER_BYTES + payload_len);
    let payload = match kind {
        Kind::Empty => Payload::Empty,
        Kind::Command => Payload::Command(payload),
        Kind::Configuration => Payload::Configuration(configuration(id, &payload)?),
    };
    input.advance(ENTRY_HEADER_BYTES + payload_len);
    Ok(Entry { id, payload })
}

struct Parsed {
    id: EntryId,
    kind: Kind,
    payload_len: usize,
}

enum Kind {
    Empty,
    Command,
    Configuration,
}

fn parse(input: &[u8]) -> Result<Parsed, DecodeEntryError> {
    let left = input.len();
    let mut header = input;
    if left < ENTRY_HEADER_BYTES {
        return Err(DecodeEntryError::Truncated { wanted: ENTRY_HEADER_BYTES as u64, left });
    }
    let term = Term(header.get_u64_le());
    let id = EntryId::new(term, LogIndex(header.get_u64_le()));
    let kind_and_length = header.get_u64_le();
    let [kind, ..] = kind_and_length.to_le_bytes();
    let len = kind_and_length >> 8;
    let payload_len = usize::try_from(len).ok().filter(|len| *len <= header.len()).ok_or(
        // This cannot overflow, because `len` has 56 bits.
        DecodeEntryError::Truncated { wanted: ENTRY_HEADER_BYTES as u64 + len, left },
    )?;
    let kind = match kind {
        KIND_EMPTY if len == 0 => Kind::Empty,
        KIND_EMPTY => return Err(DecodeEntryError::UnexpectedPayload { id, len }),
        KIND_COMMAND => Kind::Command,
        KIND_CONFIGURATION => Kind::Configuration,
        _ => return Err(DecodeEntryError::UnknownKind { id, kind }),
    };
    Ok(Parsed { id, kind, payload_len })
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use raft_core::NodeId;

    use super::*;

    fn entries() -> Vec<Entry> {
        let id = |term, index| EntryId::new(Term(term), LogIndex(index));
        vec![
            Entry { id: id(1, 1), payload: Payload::Empty },
            Entry::command(id(1, 2), Bytes::new()),
            Entry::command(id(u64::MAX, u64::MAX), Bytes::from(vec![7; 1000])),
            Entry {
                id: id(3, 3),
                payload: Payload::Configuration(Configuration::new([NodeId(1)], [NodeId(2)])),
            },
        ]
    }

    fn encoded() -> Bytes {
        let mut out = Vec::new();
        for entry in entries() {
            let before = out.len();
            encode_entry(&entry, &mut out);
            assert_eq!(out.len() - before, encoded_entry_len(&entry));
        }
        Bytes::from(out)
    }

    #[test]
    fn entries_round_trip_without_copying_payloads() {
        let mut input = encoded();
        let memory = input.as_ptr_range();
        let mut decoded = Vec::new();
        while !input.is_empty() {
            decoded.push(decode_entry(&mut input).unwrap());
        }
        assert_eq!(decoded, entries());
        let Payload::Command(command) = &decoded[2].payload else { panic!("{decoded:?}") };
        assert!(memory.contains(&command.as_ptr()));
    }

    #[test]
    fn truncated_entry_is_an_error_and_keeps_input() {
        for entry in entries() {
            let mut out = Vec::new();
            encode_entry(&entry, &mut out);
            for len in 0..out.len() {
                let mut input = Bytes::copy_from_slice(&out[..len]);
                let error = decode_entry(&mut input).unwrap_err();
                assert_matches!(error, DecodeEntryError::Truncated { .. });
                assert_eq!(input.len(), len);
            }
        }
    }

    #[test]
    fn random_bytes_are_an_entry_or_an_error() {
        fn property(bytes: Vec<u8>) -> bool {
            let mut input = Bytes::from(bytes.clone());
            match decode_entry(&mut input) {
                Ok(entry) => {
                    let mut again = Vec::new();
                    encode_entry(&entry, &mut again);
                    again == bytes[..bytes.len() - input.len()]
                }
                Err(_) => input == bytes,
            }
        }
        test_support::quickcheck().quickcheck(property as fn(Vec<u8>) -> bool);
    }

    #[test]
    fn an_unknown_kind_is_an_error() {
        for kind in 3..=u8::MAX {
            let mut bytes = encoded()[..ENTRY_HEADER_BYTES].to_vec();
            bytes[16] = kind;
            let error = decode_entry(&mut Bytes::from(bytes)).unwrap_err();
            assert_matches!(error, DecodeEntryError::UnknownKind { .. });
        }
    }
}
