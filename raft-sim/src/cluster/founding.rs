//! How the nodes of a run get their first data directories, and which cluster each directory belongs to.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use raft_rsm::raft_core::{Configuration, Incarnation, Member, NodeId};
use raft_rsm::{ClusterId, Identity};

use super::AnyCluster;
use super::foreign::OTHER_CLUSTER;
use super::start::CLUSTER;

/// The address of a node in the list of members is this prefix, followed by the node's id.
pub(super) const HOST: &str = "node:";

/// Returns the node that has this address in the list of members.
pub(super) fn node_at(address: &str) -> Option<NodeId> {
    address.strip_prefix(HOST)?.parse().ok().map(NodeId)
}

/// Returns the list of members that has these nodes.
#[expect(clippy::expect_used, reason = "a run has nodes, and their ids differ")]
pub(super) fn list_of(ids: &[NodeId]) -> raft_rsm::Cluster {
    raft_rsm::Cluster::new(ids.iter().map(|id| (*id, format!("{HOST}{id}")))).expect("a valid list")
}

/// How a node starts on an empty disk.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum FirstStart {
    /// The program calls `FileStorage::create`, and then restarts the node on that directory.
    #[default]
    Prepared,
    /// With `Begin::Anew` or `Begin::Join`. With `has_id`, the founders are pinned once the id is known.
    Explicit { has_id: bool },
    /// With `ServeOptions::auto`.
    Automatic,
}

#[derive(Default)]
pub(super) struct Foundings {
    first_start: FirstStart,
    /// The id that the first node or a recovery has drawn.
    id: Option<ClusterId>,
    /// The cluster of each data directory that a node has opened.
    clusters: BTreeMap<Incarnation, ClusterId>,
    /// The address that each node had in the configuration when it lost its disk.
    addresses: BTreeMap<NodeId, String>,
}

impl AnyCluster {
    /// Call this before the first node starts.
    pub(crate) fn set_first_start(&self, first_start: FirstStart) {
        self.foundings().first_start = first_start;
    }

    pub(super) fn first_start(&self) -> FirstStart {
        self.foundings().first_start
    }

    pub(crate) fn is_automatic(&self) -> bool {
        self.first_start() == FirstStart::Automatic
    }

    /// Returns the id of the cluster. An automatic founder may lose its disk, and found again, so that id is unknown.
    pub(super) fn cluster_id(&self) -> Option<ClusterId> {
        let Foundings { first_start, id, .. } = *self.foundings();
        match first_start {
            FirstStart::Prepared => id.or(Some(CLUSTER)),
            FirstStart::Explicit { .. } => id,
            FirstStart::Automatic => None,
        }
    }

    pub(crate) fn set_cluster_id(&self, id: ClusterId) {
        self.foundings().id = Some(id);
    }

    /// Returns whether a node has data, or has had it when its volume went missing.
    pub(crate) fn is_founded(&self) -> bool {
        self.nodes().values().any(|node| node.incarnation.is_some())
    }

    /// Returns the configuration with which the cluster is founded, unless that happens automatically. It has
    /// no incarnations, because a node chooses its incarnation when it first starts. The first leader adds them.
    pub(crate) fn founders(&self) -> Configuration {
        let listed = self.listed();
        match self.first_start() {
            FirstStart::Prepared => {
                Configuration::of_members(listed.into_iter().map(|id| Member::new(id, "")), [], [])
            }
            FirstStart::Explicit { .. } | FirstStart::Automatic => list_of(&listed).configuration(),
        }
    }

    /// Returns whether the node starts automatically and still waits to create its data directory.
    pub(crate) fn is_waiting(&self, id: NodeId) -> bool {
        let is_empty =
            self.nodes().get(&id).is_some_and(|node| node.life.is_some() && !node.has_data);
        is_empty && self.is_automatic()
    }

    /// Returns the nodes with which the cluster begins.
    pub(crate) fn listed(&self) -> Vec<NodeId> {
        self.nodes().iter().filter(|(_, node)| !node.setup.is_spare).map(|(id, _)| *id).collect()
    }

    /// Records the current address of a node that loses its disk. At its next start, the node keeps this
    /// address, and is given the addresses of all nodes.
    pub(crate) fn remember_address(&self, id: NodeId) {
        let Some(leader) = self.leader().and_then(|leader| self.status(leader)) else { return };
        let member = leader.configuration.member(id);
        let address = member.map_or(format!("{HOST}{id}"), |member| member.address.clone());
        self.foundings().addresses.insert(id, address);
    }

    /// Returns the address that [`AnyCluster::remember_address`] has recorded.
    pub(super) fn remembered_address(&self, id: NodeId) -> Option<String> {
        self.foundings().addresses.get(&id).cloned()
    }

    /// Returns the address of a node that waits to create its data directory.
    pub(crate) fn address_of_waiting(&self, id: NodeId) -> Option<String> {
        let moved = self.remembered_address(id);
        self.is_waiting(id).then(|| moved.unwrap_or_else(|| format!("{HOST}{id}")))
    }

    /// Records a data directory that a node has opened.
    ///
    /// # Panics
    /// Panics if another node has data of another cluster. The run reports this as a violation.
    pub(super) fn check_one_cluster(&self, own: Identity) {
        let others: Vec<_> =
            self.nodes().iter().filter_map(|(id, node)| Some((*id, node.incarnation?))).collect();
        let expected = self.cluster_id().unwrap_or(own.cluster);
        self.set_cluster_id(expected);
        let clusters = &mut self.foundings().clusters;
        clusters.insert(own.incarnation, own.cluster);
        let is_right = own.cluster == expected && own.cluster != OTHER_CLUSTER;
        assert!(is_right, "node {} has joined another cluster", own.node);
        for (other, incarnation) in others {
            let theirs = clusters.get(&incarnation).copied().unwrap_or(own.cluster);
            assert!(theirs == own.cluster, "nodes {other} and {} are in two clusters", own.node);
        }
    }

    pub(super) fn cluster_of(&self, incarnation: Incarnation) -> Option<ClusterId> {
        self.foundings().clusters.get(&incarnation).copied()
    }

    fn foundings(&self) -> MutexGuard<'_, Foundings> {
        Mutex::lock(&self.shared.foundings).unwrap_or_else(PoisonError::into_inner)
    }
}
