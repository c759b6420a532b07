//! Tells a host where the data of a replica is, so that the host can prefetch it.

use core::ops::Range;
use core::ptr;

use super::Sleeper;
use crate::Node;
use crate::node::RoleState;

pub(crate) fn addresses_of<T: ?Sized>(value: &T) -> Range<usize> {
    let start = ptr::from_ref(value).addr();
    start..start + size_of_val(value)
}

impl Sleeper {
    /// Returns the addresses of the allocations that most driver rounds read. They change only with the node's
    /// role or configuration.
    pub fn allocations(&self, node: &Node) -> impl Iterator<Item = Range<usize>> + use<> {
        let progress = match &node.role {
            RoleState::Leader(leader) => &leader.peers[..],
            RoleState::Follower | RoleState::PreCandidate(_) | RoleState::Candidate(_) => &[],
        };
        let configuration = node.configuration();
        [
            addresses_of(&self.peers[..]),
            addresses_of(progress),
            addresses_of(configuration),
            configuration.addresses_of_sets(),
            addresses_of(configuration.voters()),
        ]
        .into_iter()
    }
}
