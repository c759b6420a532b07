//! Nodes that have the same command line at each start.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use serde_json::Value;
use test_support::{Ran, eventually, free_address, free_members};

use crate::http::client::{Response, try_ask};
use crate::process::{NodeProcess, PROGRAM, run};

/// The processes and the directories of nodes with `--auto`.
pub(super) struct Nodes {
    /// The value of `--cluster`.
    pub(super) members: String,
    /// More options for later starts.
    pub(super) options: Vec<String>,
    running: BTreeMap<usize, NodeProcess>,
    http: BTreeMap<usize, String>,
    dir: tempfile::TempDir,
}

impl Nodes {
    /// Chooses the addresses of nodes 1 to `count`, and starts none of them.
    pub(super) fn new(count: usize) -> Nodes {
        Nodes {
            members: free_members(count),
            options: Vec::new(),
            running: BTreeMap::new(),
            http: BTreeMap::new(),
            dir: tempfile::tempdir().unwrap(),
        }
    }

    /// Starts all nodes, and waits until they have written the key `k`.
    pub(super) fn founded(count: usize) -> Nodes {
        let mut nodes = Nodes::new(count);
        (1..=count).for_each(|id| nodes.start(id));
        nodes.wait_for_one_cluster();
        nodes.run(&["put", "k", "v"]).ok();
        nodes
    }

    pub(super) fn address(&self, id: usize) -> String {
        self.members.split(',').nth(id - 1).unwrap().split_once('=').unwrap().1.to_owned()
    }

    pub(super) fn data(&self, id: usize) -> PathBuf {
        self.dir.path().join(id.to_string())
    }

    /// Starts a node, and does not wait for it.
    pub(super) fn start(&mut self, id: usize) {
        let data = self.data(id);
        let http = self.http.entry(id).or_insert_with(free_address);
        fs::create_dir_all(&data).unwrap();
        let number = id.to_string();
        let path = data.to_str().unwrap();
        let args = ["node", "--auto", "--id", &number, "--cluster", &self.members];
        let args = args.into_iter().chain(["--data", path, "--http", http]).map(str::to_owned);
        let args: Vec<_> = args.chain(self.options.iter().cloned()).collect();
        self.running.insert(id, NodeProcess::spawn(PROGRAM, &args, &data.with_extension("log")));
    }

    pub(super) fn node(&mut self, id: usize) -> &mut NodeProcess {
        self.running.get_mut(&id).unwrap()
    }

    /// Kills a node, as `kill -9` does.
    #[track_caller]
    pub(super) fn kill(&mut self, id: usize) {
        assert!(self.node(id).runs(), "node {id} has ended by itself");
        self.running.remove(&id);
    }

    /// Kills a node, and deletes its data.
    #[track_caller]
    pub(super) fn wipe(&mut self, id: usize) {
        self.kill(id);
        fs::remove_dir_all(self.data(id)).unwrap();
    }

    /// Returns the id of the cluster in the directory of a node, or `None` if the node has no data.
    pub(super) fn cluster_id(&self, id: usize) -> Option<String> {
        let identity = fs::read_to_string(self.data(id).join("identity")).ok()?;
        identity.lines().find_map(|line| line.strip_prefix("cluster ")).map(str::to_owned)
    }

    /// Runs a client command. `args` begins with the name of the command.
    pub(super) fn run(&self, args: &[&str]) -> Ran {
        run(&[&args[..1], &["--cluster", &self.members], &args[1..]].concat())
    }

    /// Returns the output of `status --json`, which has one item for each node.
    pub(super) fn status(&self) -> Vec<Value> {
        serde_json::from_slice(&self.run(&["status", "--json"]).stdout).unwrap_or_default()
    }

    pub(super) fn get(&self, id: usize, path: &str) -> Option<Response> {
        try_ask(&self.http[&id], "GET", path, &[], b"", Duration::from_secs(5)).ok()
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
        eventually(&format!("node {id} is ready"), || {
            assert!(self.node(id).runs(), "node {id} has ended by itself");
            self.node(id).is_ready().then_some(())
        });
    }

    /// Waits until the running nodes, with their present incarnations, are the members of one cluster
    /// and have one leader. Returns the id of the cluster.
    #[track_caller]
    pub(super) fn wait_for_one_cluster(&mut self) -> String {
        let ids: Vec<_> = self.running.keys().copied().collect();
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
            // Wait until the membership change is complete. A joint configuration still needs a
            // majority of the old voters, which do not include the new node.
            let table = String::from_utf8(self.run(&["members"]).stdout).ok()?;
            (are_named && table.contains("voter") && !table.contains("joint")).then_some(())
        });
        let mut clusters: BTreeSet<_> = ids.iter().map(|id| self.cluster_id(*id)).collect();
        assert_eq!(clusters.len(), 1, "{clusters:?}");
        clusters.pop_first().flatten().unwrap()
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for (id, node) in &self.running {
                eprintln!("the log of node {id}:\n{}", node.logged());
            }
        }
    }
}
