//! The addresses at which a client finds nodes: those given at creation, and those learned from the
//! cluster.
//!
//! A *plain* address is one that was given without a node id. It may lead to one node, or to a load balancer
//! in front of several. The client finds out which node is there only by dialling the address.

use std::collections::{BTreeMap, BTreeSet};

use raft_core::NodeId;

use super::moved::shares_no_address;
use crate::maps::map_of;
use crate::{Addresses, Cluster, ClusterId, Identity};

/// The maximum number of learned nodes. It is far above the size of any real configuration, and only limits the
/// memory that a faulty answer can consume.
const LEARNED_MAX: usize = 1024;

#[derive(Clone, Debug)]
pub(crate) struct AddressBook {
    /// The addresses that were given with node ids. If plain addresses were given instead, this holds the
    /// entries of `found` that belong to the client's cluster.
    given: Cluster,
    /// The addresses that the cluster has reported for its members.
    learned: BTreeMap<NodeId, String>,
    /// The ids of `given` and `learned`, sorted. A client asks for them before each request.
    nodes: Vec<NodeId>,
    /// The addresses that were given without ids.
    plain: Vec<String>,
    /// The plain address at which each node has answered. Behind a load balancer, several nodes share one
    /// address.
    found: BTreeMap<(ClusterId, NodeId), String>,
    /// Whether the client can reach members directly, and so needs no load balancer. This is set when a node
    /// has answered at its learned address, or when a learned address is also a plain one.
    reaches_members: bool,
}

impl AddressBook {
    pub(crate) fn new(Addresses { with_ids: given, plain }: Addresses) -> AddressBook {
        AddressBook {
            nodes: given.addresses().map(|(id, _)| id).collect(),
            given,
            learned: BTreeMap::new(),
            plain,
            found: BTreeMap::new(),
            reaches_members: false,
        }
    }

    pub(crate) fn plain(&self) -> &[String] {
        &self.plain
    }

    pub(crate) fn is_plain(&self, address: &str) -> bool {
        self.plain.iter().any(|plain| plain == address)
    }

    /// Records which node has answered at `address`. `ours` is the client's cluster, if it is known.
    pub(crate) fn reached(&mut self, address: &str, found: Identity, ours: Option<ClusterId>) {
        self.reaches_members |= self.learned.get(&found.node).is_some_and(|it| it == address);
        if self.is_plain(address) {
            if self.found.len() >= LEARNED_MAX {
                self.found.clear();
            }
            self.found.insert((found.cluster, found.node), address.to_owned());
            self.select(ours);
        }
    }

    /// Rebuilds `given` from the entries in `found` that belong to the cluster `ours`. `None` means any
    /// cluster. Does nothing if no plain address was given.
    pub(crate) fn select(&mut self, ours: Option<ClusterId>) {
        if !self.plain.is_empty() {
            let found = self.found.iter().filter(|((of, _), _)| ours.is_none_or(|it| it == *of));
            self.give(Cluster::of(found.map(|((_, id), address)| (*id, address.clone()))));
        }
    }

    /// Returns the plain addresses to try if node `id` cannot be reached at its own
    /// [addresses](Self::addresses): those at which no node has answered yet, and those that may belong to a
    /// load balancer.
    pub(crate) fn detours(&self, id: NodeId) -> Vec<String> {
        let nodes = self.nodes();
        // If there are fewer plain addresses than nodes, one address may lead to several nodes.
        let may_balance =
            !self.reaches_members && self.plain.len() < nodes.len() && nodes.contains(&id);
        let may_lead = |address: &&String| {
            let is_member = self.learned.values().any(|it| it == *address);
            !is_member && (may_balance || self.found.values().all(|it| it != *address))
        };
        self.plain.iter().filter(may_lead).cloned().collect()
    }

    /// Replaces the addresses that were given at creation. The learned ones stay.
    pub(crate) fn give(&mut self, given: Cluster) {
        self.given = given;
        self.list_nodes();
    }

    /// Replaces the learned addresses. Skips those that `is_valid` refuses.
    pub(crate) fn learn(&mut self, nodes: &[(NodeId, String)], is_valid: impl Fn(&str) -> bool) {
        let nodes = nodes.iter().filter(|(_, address)| is_valid(address));
        self.learned = map_of(nodes.take(LEARNED_MAX).cloned());
        self.list_nodes();
        self.reaches_members |= self.learned.values().any(|address| self.is_plain(address));
    }

    /// Returns whether [`AddressBook::learn`] would change nothing.
    pub(crate) fn knows(&self, nodes: &[(NodeId, String)]) -> bool {
        self.learned.len() == nodes.len()
            && nodes.iter().all(|(id, address)| self.learned.get(id) == Some(address))
    }

    /// Returns all nodes, sorted.
    pub(crate) fn nodes(&self) -> Vec<NodeId> {
        self.nodes.clone()
    }

    fn list_nodes(&mut self) {
        let given = self.given.addresses().map(|(id, _)| id);
        self.nodes = self.learned.keys().copied().chain(given).collect();
        self.nodes.sort_unstable();
        self.nodes.dedup();
    }

    /// Returns each address once, with a node that is expected there.
    pub(crate) fn all(&self) -> Vec<(NodeId, String)> {
        let learned = self.learned.iter().map(|(id, address)| (*id, address.as_str()));
        let mut seen = BTreeSet::new();
        let all =
            self.given.addresses().chain(learned).filter(|(_, address)| seen.insert(*address));
        all.map(|(id, address)| (id, address.to_owned())).collect()
    }

    /// Returns a node whose first-choice address is `address`, if there is one.
    pub(crate) fn first_at(&self, address: &str) -> Option<NodeId> {
        self.nodes().into_iter().find(|id| self.addresses(*id).first() == Some(&address))
    }

    /// Returns the addresses to try for a node: first the learned one, then the given one. The order is
    /// reversed if the whole cluster seems to have moved: see `moved.rs`. A move is assumed if the learned
    /// address differs from the given one for every node that has both.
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

    fn is_valid(address: &str) -> bool {
        crate::check_address(address).is_ok()
    }

    fn book() -> AddressBook {
        AddressBook::new("1=a:1,2=b:2".parse().unwrap())
    }

    fn identity(cluster: u64, node: u64) -> Identity {
        Identity {
            cluster: ClusterId(cluster),
            node: NodeId(node),
            incarnation: crate::Incarnation(1),
        }
    }

    #[test]
    fn plain_address_counts_only_for_the_selected_cluster() {
        let mut book = AddressBook::new("a:1,b:2,c:3".parse().unwrap());
        book.reached("a:1", identity(7, 1), None);
        book.reached("b:2", identity(8, 1), None);
        book.reached("c:3", identity(8, 2), None);
        book.reached("unlisted:4", identity(7, 4), None);
        assert_eq!(book.nodes(), [1, 2].map(NodeId));
        book.select(Some(ClusterId(7)));
        assert_eq!(book.all(), [node(1, "a:1")]);
    }

    #[test]
    fn load_balancer_is_a_detour_until_a_member_is_reached() {
        let mut book = AddressBook::new("balancer:1".parse().unwrap());
        book.reached("balancer:1", identity(7, 1), None);
        book.learn(&[node(1, "a:1"), node(2, "b:2")], is_valid);
        assert_eq!(book.detours(NodeId(2)), ["balancer:1"]);
        assert!(book.detours(NodeId(9)).is_empty());
        book.reached("a:1", identity(7, 1), None);
        assert!(book.detours(NodeId(2)).is_empty());
    }

    #[test]
    fn tunnel_to_one_node_is_no_detour_to_another() {
        let mut book = AddressBook::new("tunnel:1,tunnel:2".parse().unwrap());
        book.reached("tunnel:1", identity(7, 1), None);
        book.learn(&[node(1, "a:1"), node(2, "b:2")], is_valid);
        assert_eq!(book.addresses(NodeId(1)), ["tunnel:1", "a:1"]);
        assert_eq!(book.detours(NodeId(2)), ["tunnel:2"]);
    }

    #[test]
    fn given_address_precedes_if_the_whole_cluster_has_moved() {
        let mut book = book();
        book.learn(&[node(1, "old:1"), node(2, "old:2")], is_valid);
        assert_eq!(book.addresses(NodeId(2)), ["b:2", "old:2"]);
    }

    #[test]
    fn learned_address_precedes_given_one() {
        let mut book = book();
        book.learn(&[node(2, "b:9"), node(3, "c:3"), node(1, "a:1")], is_valid);
        assert_eq!(book.nodes(), [NodeId(1), NodeId(2), NodeId(3)]);
        assert_eq!(book.addresses(NodeId(1)), ["a:1"]);
        assert_eq!(book.addresses(NodeId(2)), ["b:9", "b:2"]);
        assert_eq!(book.addresses(NodeId(3)), ["c:3"]);
        assert!(book.addresses(NodeId(4)).is_empty());
        book.learn(&[node(2, "b:2"), node(5, "e:5")], is_valid);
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
        book.learn(&[node(1, ""), node(3, ""), node(4, "nonsense")], is_valid);
        assert_eq!(book.nodes(), [NodeId(1), NodeId(2)]);
        assert_eq!(book.addresses(NodeId(1)), ["a:1"]);
    }

    #[test]
    fn learned_nodes_are_bounded() {
        let mut book = book();
        let many = |from: u64| (from..from + 3_000).map(|id| node(id, "x:1")).collect::<Vec<_>>();
        book.learn(&many(10), is_valid);
        assert_eq!(book.nodes().len(), 2 + LEARNED_MAX);
    }
}
