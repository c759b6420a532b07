//! Each test brings a node into a state in which it refuses to start, and follows the advice of the error.
//!
//! `raft-rsm` has such tests for the errors that only its library reaches.

mod directories;
mod hosts;
mod members;
mod options;

use std::fs;
use std::net::TcpListener;
use std::process::Command;

use serde_json::Value;
use test_support::{Process, eventually};

use crate::processes::Site;

/// A cluster with the total 5. Its node 3 does not run.
struct Cluster {
    site: Site,
    others: Vec<Process>,
}

impl Cluster {
    fn new() -> Cluster {
        let site = Site::new(3);
        let mut cluster = Cluster { site, others: Vec::new() };
        let mut nodes = Vec::from([1, 2, 3].map(|id| cluster.start(id, "--auto")));
        (1..=3).for_each(|id| cluster.site.wait_for(&format!("node{id}.out"), "ready"));
        cluster.run("propose 5 --idempotency-key k");
        assert_eq!(nodes.pop().unwrap().terminate(), 0);
        cluster.others = nodes;
        cluster
    }

    fn line(&self, command: &str) -> String {
        format!("{} --cluster {}", command.trim_end(), self.site.list(3))
    }

    fn start(&self, id: u64, options: &str) -> Process {
        let line = self.line(&format!("node --id {id} --data node{id} {options}"));
        self.site.start(&format!("node{id}"), &mut self.site.service(&line))
    }

    #[track_caller]
    fn run(&self, command: &str) {
        self.site.json(&mut self.site.service(&self.line(&format!("{command} --timeout 60s"))));
    }

    #[track_caller]
    fn refuses(&self, options: &str, remedy: &str) {
        let line = self.line(&format!("node --id 3 --data node3 {options}"));
        self.site.fails(&mut self.site.service(&line), 2, remedy);
    }

    /// Starts node 3, checks that it has the data and can lead, and stops it again.
    #[track_caller]
    fn returns(&self, options: &str) {
        let mut node = self.start(3, options);
        self.site.wait_for("node3.out", "ready");
        if options == "--rejoin" {
            self.site.wait_for("node3.out", "waits to be added");
            self.run("add --id 3 --json");
        }
        let line = format!("query Total --cluster {}", self.site.addresses[2]);
        assert_eq!(self.site.json(&mut self.site.service(&line)), 5);
        self.run("transfer --to 3 --json");
        assert_eq!(node.terminate(), 0);
    }

    fn empty_directory(&self) {
        self.site.empty("node3");
    }

    fn rename(&self, from: &str, to: &str) {
        fs::rename(self.site.path(from), self.site.path(to)).unwrap();
    }
}

/// The steps that the tests of this module share.
impl Site {
    /// Creates a cluster with the total 5 and the sole voter 1, which does not run afterwards.
    fn with_sole_voter(addresses: usize) -> Site {
        let site = Site::new(addresses);
        let _node = site.ready(1, &format!("--init --cluster {}", site.list(1)));
        site.operate(1, "propose 5 --idempotency-key k");
        site
    }

    fn node(&self, id: usize, options: &str) -> Command {
        self.service(&format!("node --id {id} --data node{id} {options}"))
    }

    fn launch(&self, id: usize, options: &str) -> Process {
        self.start(&format!("node{id}"), &mut self.node(id, options))
    }

    fn ready(&self, id: usize, options: &str) -> Process {
        let node = self.launch(id, options);
        self.wait_for(&format!("node{id}.out"), "ready");
        node
    }

    /// Sends a command to the first nodes.
    #[track_caller]
    fn operate(&self, nodes: usize, command: &str) -> Value {
        let line = format!("{command} --timeout 60s --cluster {}", self.list(nodes));
        self.json(&mut self.service(&line))
    }

    /// Makes a stopped node the only voter of a new cluster. `options` follows the node in `--members`.
    #[track_caller]
    fn recover(&self, id: usize, options: &str) -> Value {
        let own = format!("{id}={}", self.addresses[id - 1]);
        let line = format!("recover --data node{id} --yes --json --members {own}{options}");
        self.json(&mut self.raftctl(&line))
    }

    /// Waits until the node at `address` has the total 5 in its own state. Options may follow the address.
    fn wait_for_total(&self, address: &str) {
        let line = format!("query Total --consistency stale --cluster {address}");
        let total = || self.run(&mut self.service(&line), "").1;
        eventually("the total", || (total().trim() == "5").then_some(()));
    }

    /// Runs `command` as the sole voter until it shows its data.
    #[track_caller]
    fn serves(&self, command: &mut Command) {
        let _node = self.start("sole", command);
        self.wait_for("sole.out", "ready");
        assert_eq!(self.operate(1, "query Total"), 5);
    }

    pub(crate) fn empty(&self, directory: &str) {
        fs::remove_dir_all(self.path(directory)).unwrap();
        fs::create_dir(self.path(directory)).unwrap();
    }
}

#[test]
fn node_with_its_data_returns() {
    let mut cluster = Cluster::new();
    for flag in ["--init", "--join", "--rejoin"] {
        cluster.refuses(flag, "leave out --init");
    }
    cluster.returns("");

    let port = TcpListener::bind(&cluster.site.addresses[2]).unwrap();
    cluster.refuses("", &cluster.site.addresses[2]);
    drop(port);
    cluster.refuses("--cluster-id 0123456789abcdef", "the pinned cluster id");
    cluster.rename("node3/identity", "identity");
    cluster.refuses("--auto", "put it back");
    cluster.rename("identity", "node3/identity");
    cluster.rename("node3", "moved");
    cluster.refuses("--auto", "check the path");
    cluster.rename("moved", "node3");
    cluster.returns("--auto");

    cluster.others.remove(0);
    let waiting = cluster.start(3, "--verify-start");
    cluster.site.wait_for("node3.log", "or start this node without verification");
    drop(waiting);
    cluster.returns("");
}

#[test]
fn node_without_data_returns() {
    let cluster = Cluster::new();
    cluster.empty_directory();
    cluster.refuses("", "--rejoin for a node that has lost its data");
    cluster.refuses("--init", "must join the cluster again (--rejoin)");
    cluster.returns("--rejoin");

    fs::remove_dir_all(cluster.site.path("node3")).unwrap();
    cluster.refuses("--auto", "or create it");
    fs::create_dir(cluster.site.path("node3")).unwrap();
    fs::write(cluster.site.path("node3/notes"), "").unwrap();
    cluster.refuses("--auto", "in an empty directory");
    cluster.empty_directory();
    cluster.returns("--auto");
}

#[test]
fn node_with_unusable_data_returns() {
    let cluster = Cluster::new();
    fs::write(cluster.site.path("node3/identity"), "damaged").unwrap();
    cluster.refuses("", "by an empty one, and let the node join again (--rejoin)");
    fs::write(cluster.site.path("node3/identity"), "format 99\n").unwrap();
    cluster.refuses("", "by an empty one, and let the node join again (--rejoin)");
    cluster.empty_directory();
    cluster.returns("--rejoin");

    cluster.site.empty("node3/log");
    cluster.refuses("", "may have lost a vote; replace the data directory by an empty one");
    cluster.empty_directory();
    fs::write(cluster.site.path("node3/identity.tmp"), "").unwrap();
    cluster.refuses("", "or to join one (--rejoin)");
    cluster.returns("--rejoin");

    fs::write(cluster.site.path("node3/copy-incomplete"), "").unwrap();
    cluster.refuses("--auto", "or empty the directory");
    cluster.empty_directory();
    cluster.returns("--auto");
}

#[test]
fn automatic_founder_does_not_serve_a_second_cluster() {
    found_a_second_cluster("--auto");
}

#[test]
fn founder_with_init_does_not_serve_a_second_cluster() {
    found_a_second_cluster("--init");
}

/// The founder of a grown cluster loses its disk, and starts with `flag` and its first list.
fn found_a_second_cluster(flag: &str) {
    let site = Site::new(3);
    let start_with = |flag: &str, id: usize, listed| {
        let line = format!("node {flag} --id {id} --data node{id} --cluster {}", site.list(listed));
        site.start(&format!("node{id}"), &mut site.service(&line))
    };
    let start = |id, listed| start_with("--auto", id, listed);
    let wipe = |node: Process| {
        drop(node);
        site.empty("node1");
    };
    let client = |line| site.service(&format!("{line} --timeout 60s --cluster {}", site.list(3)));
    let founder = start(1, 1);
    site.wait_for("node1.out", "ready");
    let _others = [start(2, 3), start(3, 3)];
    site.json(&mut client("add --all --json"));
    assert_eq!(site.json(&mut client("propose 5 --idempotency-key k")), 5);
    wipe(founder);
    let alone = start_with(flag, 1, 1);
    site.wait_for("node1.log", "start it with an empty one and a list of all members");
    wipe(alone);
    let _founder = start(1, 3);
    site.wait_for("node1.out", "ready");
    let line = format!("query Total --cluster {}", site.addresses[0]);
    assert_eq!(site.json(&mut site.service(&line)), 5);
}
