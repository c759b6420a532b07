//! Lets many groups share one connection between hosts. A single node never sends group frames, so you can skip
//! this folder unless you use hosts.
//!
//! [`turns`] interleaves the groups' packets fairly, and [`shares`] divides the connection's request limit
//! among the groups.

pub(super) mod shares;
pub(super) mod turns;

use crate::codec::packet::{Packet, SnapshotResponse, SnapshotStatus};
use crate::identity::GroupId;

/// A beat is the message that a host sends in place of the heartbeats of its sleeping groups. It travels as a
/// [`SnapshotResponse`] of the reserved group `GroupId::HOST`, with this value in the field `transfer`.
pub(crate) const BEAT: u64 = 1;

pub(super) fn is_beat(group: Option<GroupId>, packet: &Packet) -> bool {
    let Packet::SnapshotResponse(SnapshotResponse { transfer, status, .. }) = packet else {
        return false;
    };
    group == Some(GroupId::HOST)
        && *transfer == BEAT
        && matches!(status, SnapshotStatus::Continue { .. })
}
