//! The binary format of a configuration, in entries and on the network.
//!
//! A configuration has three lists: voters, outgoing voters, learners. In a joint configuration, the outgoing
//! voters are the voters of the old configuration. Otherwise their list is empty. Each list starts with its
//! member count (4 bytes). A member is an id (8), a byte that is 1 if the incarnation is known (1), the
//! incarnation (8), the length of the address (2) and the address in UTF-8. Numbers are little-endian.

use bytes::{Buf, BufMut};
use raft_core::{Configuration, Incarnation, Member, NodeId};

const MEMBER_BYTES: usize = 19;

/// The bytes are not a valid configuration.
#[derive(Copy, Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the bytes are not a valid configuration")]
pub struct NoConfiguration;

pub(crate) fn encoded_configuration_len(configuration: &Configuration) -> usize {
    let set = |members: &[Member]| -> usize {
        4 + members.iter().map(|m| MEMBER_BYTES + address(m).len()).sum::<usize>()
    };
    set(configuration.voters()) + set(configuration.outgoing()) + set(configuration.learners())
}

pub(crate) fn encode_configuration(configuration: &Configuration, out: &mut impl BufMut) {
    for set in [configuration.voters(), configuration.outgoing(), configuration.learners()] {
        // A list with more than `u32::MAX` members is never sent, because it is also too long for a TCP
        // frame.
        out.put_u32_le(u32::try_from(set.len()).unwrap_or(u32::MAX));
        for member in set {
            out.put_u64_le(member.id.0);
            out.put_u8(u8::from(member.incarnation.is_some()));
            out.put_u64_le(member.incarnation.map_or(0, |incarnation| incarnation.0));
            let address = address(member);
            out.put_u16_le(u16::try_from(address.len()).unwrap_or(u16::MAX));
            out.put_slice(address);
        }
    }
}

/// Returns the address, or an empty one if it is too long.
fn address(member: &Member) -> &[u8] {
    let address = member.address.as_bytes();
    if address.len() <= Member::ADDRESS_BYTES_MAX { address } else { &[] }
}

/// Removes a configuration from the front of `input` and returns it.
pub(crate) fn decode_configuration(input: &mut impl Buf) -> Result<Configuration, NoConfiguration> {
    let voters = members(input)?;
    let outgoing = members(input)?;
    Ok(Configuration::of_members(voters, outgoing, members(input)?))
}

fn members(input: &mut impl Buf) -> Result<Vec<Member>, NoConfiguration> {
    let count = input.try_get_u32_le().map_err(|_| NoConfiguration)?;
    let count = usize::try_from(count).map_err(|_| NoConfiguration)?;
    // A damaged count must not cause a huge allocation, so check that the remaining input is long enough for
    // this many members.
    if count.checked_mul(MEMBER_BYTES).is_none_or(|bytes| bytes > input.remaining()) {
        return Err(NoConfiguration);
    }
    (0..count).map(|_| member(input)).collect()
}

fn member(input: &mut impl Buf) -> Result<Member, NoConfiguration> {
    let id = NodeId(input.try_get_u64_le().map_err(|_| NoConfiguration)?);
    let is_known = input.try_get_u8().map_err(|_| NoConfiguration)?;
    let incarnation = Incarnation(input.try_get_u64_le().map_err(|_| NoConfiguration)?);
    let len = usize::from(input.try_get_u16_le().map_err(|_| NoConfiguration)?);
    if is_known > 1 || len > Member::ADDRESS_BYTES_MAX {
        return Err(NoConfiguration);
    }
    let mut address = vec![0; len];
    input.try_copy_to_slice(&mut address).map_err(|_| NoConfiguration)?;
    let address = String::from_utf8(address).map_err(|_| NoConfiguration)?;
    Ok(Member { id, incarnation: (is_known == 1).then_some(incarnation), address })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn configuration_round_trips_and_truncation_is_an_error() {
        let configuration = Configuration::of_members(
            [Member::new(NodeId(1), "a:1"), Member::new(NodeId(2), "")],
            [Member::of_incarnation(NodeId(2), Incarnation(7), "[::1]:7")],
            [Member::of_incarnation(NodeId(2), Incarnation(8), "ä:8")],
        );
        let mut bytes = Vec::new();
        encode_configuration(&configuration, &mut bytes);
        assert_eq!(bytes.len(), encoded_configuration_len(&configuration));
        let mut input = bytes.as_slice();
        assert_eq!(decode_configuration(&mut input), Ok(configuration));
        assert!(input.is_empty());
        for len in 0..bytes.len() {
            assert_eq!(decode_configuration(&mut &bytes[..len]), Err(NoConfiguration));
        }
    }

    #[test]
    fn count_beyond_input_is_an_error() {
        let bytes = [0xff; 64];
        assert_eq!(decode_configuration(&mut bytes.as_slice()), Err(NoConfiguration));
    }
}
