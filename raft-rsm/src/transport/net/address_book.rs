//! The addresses at which a client finds nodes: those given at creation, and those learned from the
//! cluster.

use std::collections::{BTreeMap, BTreeSet};

use raft_core::NodeId;

use super::moved::shares_no_address;
use crate::Cluster;
use crate::identity::check_address;

/// The maximum number of learned nodes. It is far above the size of any configuration. It limits
/// the memory that a faulty answer of a node can use.
const LEARNED_MAX: usize = 1024;

#[derive(Clone, Debug)]
pub(crate) struct AddressBook {
    given: Cluster,
    learned: BTreeMap<NodeId, String>,
}

impl AddressBook {
    pub(crate) fn new(given: Cluster) -> AddressBook {
        AddressBook { given, learned: BTreeMap::new() }
    }

    /// Replaces the addresses that were given at creation. The learned ones stay.
    pub(crate) fn give(&mut self, given: Cluster) {
        self.given = given;
    }

    /// Replaces the learned addresses. Entries without a valid address are skipped.
    pub(crate) fn learn(&mut self, nodes: &[(NodeId, String)]) {
        let nodes = nodes.iter().filter(|(_, address)| check_address(address).is_ok());
        self.learned = nodes.take(LEARNED_MAX).cloned().collect();
    }

    /// Returns whether [`AddressBook::learn`] would change nothing.
    pub(crate) fn knows(&self, nodes: &[(NodeId, String)]) -> bool {
        self.learned.len() == nodes.len()
            && nodes.iter().all(|(id, address)| self.learned.get(id) == Some(address))
    }

    /// Returns all nodes, sorted.
    pub(crate) fn nodes(&self) -> Vec<NodeId> {
        let given = self.given.addresses().map(|(id, _)| id);
        let all: BTreeSet<NodeId> = self.learned.keys().copied().chain(given).collect();
        all.into_iter().collect()
    }

    /// Returns each address once, with a node that is expected there.
    pub(crate) fn all(&self) -> Vec<(NodeId, String)> {
        let learned = self.learned.iter().map(|(id, address)| (*id, address.as_str()));
        let mut seen = BTreeSet::new();
        let all =
            self.given.addresses().chain(learned).filter(|(_, address)| seen.insert(*address));
        all.map(|(id, address)| (id, address.to_owned())).collect()
    }

    /// Returns a node for which this address is tried first.
    pub(crate) fn first_at(&self, address: &str) -> Option<NodeId> {
        self.nodes().into_iter().find(|id| self.addresses(*id).first() == Some(&address))
    }

    /// Returns the addresses to try for a node: first the learned one, then the given one. The order
    /// is reversed if all given addresses differ from the learned ones: see `moved.rs`.
    pub(crate) fn addresses(&self, id: NodeId) -> Vec<&str> {
        let learned = self.learned.get(&id).map(String::as_str);
        let given = self.given.address(id).filter(|given| learned != Some(given));
        let recorded = self.learned.iter().map(|(id, address)| (*id, address.as_str()));
        match shares_no_address(&self.given, recorded) {
            true => given.into_iter().chain(learned).collect(),
            false => learned.into_iter().chain(given).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(id: u64, address: &str) -> (NodeId, String) {
        (NodeId(id), address.to_owned())
    }

    fn book() -> AddressBook {
        AddressBook::new("1=a:1,2=b:2".parse().unwrap())
    }

    #[test]
    fn given_address_precedes_if_the_whole_cluster_has_moved() {
        let mut book = book();
        book.learn(&[node(1, "old:1"), node(2, "old:2")]);
        assert_eq!(book.addresses(NodeId(2)), ["b:2", "old:2"]);
    }

    #[test]
    fn learned_address_precedes_given_one() {
        let mut book = book();
        book.learn(&[node(2, "b:9"), node(3, "c:3"), node(1, "a:1")]);
        assert_eq!(book.nodes(), [NodeId(1), NodeId(2), NodeId(3)]);
        assert_eq!(book.addresses(NodeId(1)), ["a:1"]);
        assert_eq!(book.addresses(NodeId(2)), ["b:9", "b:2"]);
        assert_eq!(book.addresses(NodeId(3)), ["c:3"]);
        assert!(book.addresses(NodeId(4)).is_empty());
        book.learn(&[node(2, "b:2"), node(5, "e:5")]);
        assert_eq!(book.addresses(NodeId(2)), ["b:2"]);
        assert_eq!(book.nodes(), [1, 2, 5].map(NodeId), "node 3 is gone");
        assert!(book.knows(&[node(5, "e:5"), node(2, "b:2")]));
        assert!(!book.knows(&[node(2, "b:2")]) && !book.knows(&[node(2, "b:2"), node(5, "b:2")]));
        book.give("4=d:4".parse().unwrap());
        assert_eq!(book.nodes(), [2, 4, 5].map(NodeId));
    }

    #[test]
    fn invalid_addresses_are_not_learned() {
        let mut book = book();
        book.learn(&[node(1, ""), node(3, ""), node(4, "nonsense")]);
        assert_eq!(book.nodes(), [NodeId(1), NodeId(2)]);
        assert_eq!(book.addresses(NodeId(1)), ["a:1"]);
    }

    #[test]
    fn learned_nodes_are_bounded() {
        let mut book = book();
        let many = |from: u64| (from..from + 3_000).map(|id| node(id, "x:1")).collect::<Vec<_>>();
        book.learn(&many(10));
        assert_eq!(book.nodes().len(), 2 + LEARNED_MAX);
    }
}
