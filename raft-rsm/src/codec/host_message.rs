//! The messages between hosts: beats, promises, withdrawal notices and tombstones. `raft_core::sleep` and
//! `host/healing/tombstones.rs` explain them, and `docs/internals/formats.md` has the format.
//!
//! On the wire, they have the layout of a snapshot response. Their kind takes the place of the transfer's id, so no
//! transfer has an id below [`TRANSFER_MIN`].

use raft_core::Term;
use raft_core::sleep::{Epoch, Signal, Stamp};

use crate::codec::packet::SnapshotStatus;
use crate::identity::GroupId;

const BEAT: u64 = 1;
const PROMISE: u64 = 2;
const NOTICE: u64 = 3;
const TOMBSTONE: u64 = 4;

/// The lowest id of a snapshot transfer.
pub(crate) const TRANSFER_MIN: u64 = 256;

/// The content of a [`Packet::Host`](super::packet::Packet::Host). The simulator reads it, but a transport only
/// carries it. Any release may change the variants.
#[non_exhaustive]
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum HostMessage {
    /// Takes the place of the heartbeats of all sleeping groups.
    Beat {
        /// Whether the sending host is receiving beats from the destination host. Always `false` while the
        /// sending host is stuck.
        hears: bool,
        /// Whether the sender's disk has no room for commands.
        is_full: bool,
    },
    /// A promise or a withdrawal notice.
    Signal {
        /// The group of the sending replica.
        group: GroupId,
        /// Which of the two the message is.
        signal: Signal,
        /// The [`crate::Options::priority`] of the sending replica.
        priority: u32,
    },
    /// Reports that the group was destroyed. The receiver ignores this message's `Stamp`, the header that
    /// identifies the host session.
    Tombstone(GroupId),
}

impl HostMessage {
    /// Returns the kind of the message, and its other fields.
    pub(super) fn to_fields(self, stamp: Stamp) -> (u64, SnapshotStatus) {
        let mut held = Vec::with_capacity(7);
        held.extend([stamp.from.run, stamp.from.number, stamp.to.run, stamp.to.number]);
        let (kind, reception) = match self {
            HostMessage::Beat { hears, is_full } => {
                held.extend([is_full.into(), 1]);
                (BEAT, hears.into())
            }
            HostMessage::Signal { group, signal: Signal::Promise(term), priority } => {
                held.extend([term.0, priority.into()]);
                (PROMISE, group.0)
            }
            HostMessage::Signal { group, signal: Signal::Notice, .. } => (NOTICE, group.0),
            HostMessage::Tombstone(group) => (TOMBSTONE, group.0),
        };
        (kind, SnapshotStatus::Continue { reception, offset: stamp.notices, held })
    }

    /// Returns `None` if the fields belong to a snapshot response, or to a kind that this release does not know.
    pub(super) fn from_fields(kind: u64, status: &SnapshotStatus) -> Option<(Stamp, HostMessage)> {
        let SnapshotStatus::Continue { reception, offset, held } = status else { return None };
        let ([run, number, to_run, to_number], rest) = held.split_first_chunk()?;
        let from = Epoch { run: *run, number: *number };
        let stamp =
            Stamp { from, to: Epoch { run: *to_run, number: *to_number }, notices: *offset };
        let (signal, priority) = match (kind, rest) {
            (BEAT, _) => {
                let is_full = rest.first() == Some(&1);
                return Some((stamp, HostMessage::Beat { hears: *reception != 0, is_full }));
            }
            (PROMISE, [term, priority, ..]) => {
                (Signal::Promise(Term(*term)), u32::try_from(*priority).ok()?)
            }
            (NOTICE, _) => (Signal::Notice, 0),
            (TOMBSTONE, _) => return Some((stamp, HostMessage::Tombstone(GroupId(*reception)))),
            _ => return None,
        };
        Some((stamp, HostMessage::Signal { group: GroupId(*reception), signal, priority }))
    }
}
