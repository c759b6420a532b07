//! Nodes that have the same command line at each start.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::ops::{Deref, DerefMut};

use serde_json::Value;
use test_support::http::{Response, try_ask};
use test_support::{TIME_LIMIT, eventually, free_address, wait_until};

use crate::process::{Cluster, PROGRAM};

/// A cluster whose nodes start with `--auto`. It dereferences to [`Cluster`].
pub(super) struct Nodes {
    cluster: Cluster,
    /// The HTTP address of each node. The test chooses it, because it sends requests to nodes that are not
    /// ready, and such a node has not reported an address yet.
    chosen_http: BTreeMap<usize, String>,
}

impl Nodes {
    /// Chooses the addresses of nodes 1 to `count`, and starts none of them.
    pub(super) fn new(count: usize) -> Nodes {
        Nodes { cluster: Cluster::new(PROGRAM, count, &[]), chosen_http: BTreeMap::new() }
    }

    /// Starts all nodes, and waits until they have written the key `k`.
    pub(super) fn founded(count: usize) -> Nodes {
        let mut nodes = Nodes::new(count);
        (1..=count).for_each(|id| nodes.start(id));
        nodes.wait_for_one_cluster();
        nodes.run(&["put", "k", "v"]).ok();
        nodes
    }

    /// Starts a node, and does not wait for it.
    pub(super) fn start(&mut self, id: usize) {
        let http = self.chosen_http.entry(id).or_insert_with(free_address).clone();
        self.spawn_auto(id, &["--http", &http]);
    }

    /// Kills a node, as `kill -9` does. Asserts that the node was still running.
    #[track_caller]
    pub(super) fn kill(&mut self, id: usize) {
        self.assert_runs(id);
        self.cluster.kill(id);
    }

    /// Kills a node, and deletes its data. Asserts that the node was still running.
    #[track_caller]
    pub(super) fn wipe(&mut self, id: usize) {
        self.assert_runs(id);
        self.cluster.lose(id);
    }

    #[track_caller]
    fn assert_runs(&mut self, id: usize) {
        assert!(self.node(id).runs(), "node {id} has ended by itself");
    }

    /// Returns the id of the cluster in the directory of a node, or `None` if the node has no data.
    pub(super) fn cluster_id(&self, id: usize) -> Option<String> {
        let identity = fs::read_to_string(self.data(id).join("identity")).ok()?;
        identity.lines().find_map(|line| line.strip_prefix("cluster ")).map(str::to_owned)
    }

    pub(super) fn get(&self, id: usize, path: &str) -> Option<Response> {
        try_ask(&self.chosen_http[&id], "GET", path, &[], b"", TIME_LIMIT).ok()
    }

    /// Waits until the node runs without data and says why it waits. Both its log and `/readyz`
    /// must give a reason that contains all `parts`.
    #[track_caller]
    pub(super) fn assert_waits_for(&mut self, id: usize, parts: &[&str]) {
        let has_parts = |text: &str| parts.iter().all(|part| text.contains(part));
        eventually(&format!("node {id} waits for {parts:?}"), || {
            let response = self.get(id, "/readyz")?.is(503);
            let is_logged = self.node(id).logged().lines().any(has_parts);
            (has_parts(response.text()) && is_logged).then_some(())
        });
        self.get(id, "/healthz").unwrap().is(200);
        assert!(!self.node(id).is_ready());
        assert_eq!(self.cluster_id(id), None);
    }

    /// Waits until the node has reported that it has joined the cluster.
    #[track_caller]
    pub(super) fn wait_until_ready(&mut self, id: usize) {
        wait_until(&format!("node {id} is ready"), || {
            self.assert_runs(id);
            self.node(id).is_ready()
        });
    }

    /// Waits until the running nodes, with their present incarnations, are the members of one cluster
    /// and have one leader. Returns the id of the cluster.
    #[track_caller]
    pub(super) fn wait_for_one_cluster(&mut self) -> String {
        let ids = self.started();
        ids.iter().for_each(|id| self.wait_until_ready(*id));
        eventually("the configuration names all nodes as voters", || {
            let members = self.run(&["members", "--json"]).stdout;
            let members: Value = serde_json::from_slice(&members).ok()?;
            let voters = members["members"].as_array()?;
            let status = self.status();
            let is_named = |(node, voter): (&Value, &Value)| {
                node["leader"].is_u64()
                    && node["leader"] == members["leader"]
                    && voter["role"] == "voter"
                    && voter["incarnation"] == node["incarnation"]
            };
            let are_all = status.len() == ids.len() && voters.len() == ids.len();
            let are_named = are_all && status.iter().zip(voters).all(is_named);
            if !are_named {
                return None;
            }
            // Wait until the membership change is complete. A joint configuration still needs a
            // majority of the old voters, which do not include the new node.
            let table = String::from_utf8(self.run(&["members"]).stdout).ok()?;
            (table.contains("voter") && !table.contains("joint")).then_some(())
        });
        let mut clusters: BTreeSet<_> = ids.iter().map(|id| self.cluster_id(*id)).collect();
        assert_eq!(clusters.len(), 1, "{clusters:?}");
        clusters.pop_first().flatten().unwrap()
    }
}

impl Deref for Nodes {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.cluster
    }
}

impl DerefMut for Nodes {
    fn deref_mut(&mut self) -> &mut Cluster {
        &mut self.cluster
    }
}
