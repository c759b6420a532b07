//! Detects that all nodes of a cluster have moved at once, and finds the old addresses that they must not dial.
//!
//! Such a cluster may be a copy of another cluster that is down at the moment. If the copy dialled
//! the addresses in its log, it would mix with the original when the original starts again.

use std::collections::BTreeMap;

use raft_core::NodeId;

use crate::Cluster;
use crate::maps::map_of;

/// Returns whether `listed` and `recorded` have at least one node in common, and disagree about the address of
/// every such node.
pub(super) fn shares_no_address<'r>(
    listed: &Cluster,
    recorded: impl Iterator<Item = (NodeId, &'r str)>,
) -> bool {
    let mut both = recorded.filter_map(|(id, address)| Some(listed.address(id)? == address));
    both.next() == Some(false) && both.all(|is_same| !is_same)
}

/// Returns the old addresses that the node `own` must not dial. `listed` is the user's list of nodes, and
/// `recorded` has the addresses from the log. `advertised` is the address that the node reports to its peers.
pub(super) fn left_addresses(
    (own, advertised): (NodeId, Option<&str>),
    listed: &Cluster,
    recorded: &[(NodeId, &str)],
) -> BTreeMap<NodeId, String> {
    let has_moved = listed.address(own).is_some()
        && recorded.iter().any(|(id, address)| *id == own && advertised != Some(address));
    if !has_moved || !shares_no_address(listed, recorded.iter().copied()) {
        return BTreeMap::new();
    }
    let others = recorded.iter().filter(|(id, _)| *id != own && listed.address(*id).is_some());
    map_of(others.map(|(id, address)| (*id, (*address).to_owned())))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn left(advertised: &str, listed: &str) -> Vec<u64> {
        let recorded: Cluster = "1=old:1,2=old:2,3=old:3".parse().unwrap();
        let recorded: Vec<_> = recorded.addresses().collect();
        let left =
            left_addresses((NodeId(1), Some(advertised)), &listed.parse().unwrap(), &recorded);
        left.into_keys().map(|id| id.0).collect()
    }

    #[test]
    fn cluster_that_moved_leaves_all_listed_addresses() {
        assert_eq!(left("new:1", "1=new:1,2=new:2,3=new:3"), [2, 3]);
        assert_eq!(left("new:1", "1=new:1,2=new:2"), [2]);
    }

    #[test]
    fn single_move_or_outdated_list_leaves_no_address() {
        assert_eq!(left("new:1", "1=new:1,2=old:2,3=old:3"), [0; 0]);
        assert_eq!(left("new:1", "1=old:1,2=older:2,3=older:3"), [0; 0]);
        assert_eq!(left("new:1", "1=new:1"), [0; 0]);
        assert_eq!(left("old:1", "1=older:1,2=older:2,3=older:3"), [0; 0]);
    }
}
