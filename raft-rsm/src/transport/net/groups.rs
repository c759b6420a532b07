//! Lets many groups share one connection. A single node sends no frame of a group, so a reader of one group can
//! skip this folder.
//!
//! [`turns`] orders the packets of the groups fairly, and [`shares`] divides the limit of requests among them.

pub(super) mod shares;
pub(super) mod turns;

use crate::codec::packet::{Packet, SnapshotResponse};
use crate::identity::GroupId;

/// The value of [`SnapshotResponse::transfer`] that marks a beat, the heartbeat that stands for all groups.
pub(crate) const BEAT: u64 = 1;

pub(super) fn is_beat(group: Option<GroupId>, packet: &Packet) -> bool {
    group == Some(GroupId::HOST)
        && matches!(packet, Packet::SnapshotResponse(SnapshotResponse { transfer: BEAT, .. }))
}
