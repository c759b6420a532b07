//! The ids and labels of groups. A host runs many groups, so its network frames and its backups carry the id
//! of the group that they belong to. A single node has no group id.

use std::collections::HashMap;
use std::fmt;
use std::hash::{BuildHasherDefault, Hasher};

use serde::{Deserialize, Serialize};

use super::ClusterId;

/// Identifies one Raft group on a set of hosts. The user chooses the id. `u64::MAX` is reserved.
// Users must be able to write `GroupId(7)`, so the type is exhaustive like the other ids.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct GroupId(pub u64);

/// A map from group ids to values. Its hasher is not randomly seeded, so that the iteration order is the same
/// each time a simulated run is repeated.
pub(crate) type GroupMap<V> = HashMap<GroupId, V, BuildHasherDefault<GroupHasher>>;

/// Hashes a group id with a single multiplication. The hash must be cheap, because each write looks up its
/// group many times.
#[derive(Default)]
pub(crate) struct GroupHasher(u64);

impl Hasher for GroupHasher {
    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|byte| self.write_u64((*byte).into()));
    }

    #[inline]
    #[expect(clippy::cast_possible_truncation, reason = "the casts take the two halves")]
    fn write_u64(&mut self, id: u64) {
        const GOLDEN_RATIO: u128 = 0x9e37_79b9_7f4a_7c15;
        let product = u128::from(self.0 ^ id) * GOLDEN_RATIO;
        // The map chooses the bucket by the low bits of the hash. Combining both halves of the product lets
        // each bit of the id affect these bits.
        self.0 = (product >> 64) as u64 ^ product as u64;
    }

    #[inline]
    fn finish(&self) -> u64 {
        self.0
    }
}

/// The group from which a backup was taken: see [`crate::storage::Inspection::group`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupLabel {
    /// The cluster id of the hosts that ran the group.
    pub cluster: ClusterId,
    /// The group.
    pub id: GroupId,
    /// The [`crate::StateMachine::service_name`] of the group's state machine.
    pub machine: String,
}

impl GroupId {
    /// Reserved for the messages between the hosts themselves.
    #[cfg(feature = "hosts")]
    pub(crate) const HOST: GroupId = GroupId(u64::MAX);

    /// Returns the default priority of this group's replica on `host`. The priority is a hash of both ids
    /// (rendezvous hashing), so each host is the preferred leader of about the same share of its groups.
    #[cfg(feature = "hosts")]
    pub(crate) fn priority_on(self, host: raft_core::NodeId) -> u32 {
        u32::try_from(crate::runtime::random::hash([self.0, host.0]) >> 32).unwrap_or_default()
    }
}

impl fmt::Display for GroupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
