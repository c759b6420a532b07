//! Each test brings a node into a state in which it refuses to start, and follows the advice of the error.

use std::fs;
use std::net::TcpListener;

use test_support::Process;

use crate::processes::Site;

/// A cluster with the total 5. Its node 3 does not run.
struct Cluster {
    site: Site,
    _others: Vec<Process>,
}

impl Cluster {
    fn new() -> Cluster {
        let site = Site::new(3);
        let mut cluster = Cluster { site, _others: Vec::new() };
        let mut nodes = Vec::from([1, 2, 3].map(|id| cluster.start(id, "--auto")));
        (1..=3).for_each(|id| cluster.site.wait_for(&format!("node{id}.out"), "ready"));
        cluster.run("propose 5 --idempotency-key k");
        assert_eq!(nodes.pop().unwrap().terminate(), 0);
        cluster._others = nodes;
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
        fs::remove_dir_all(self.site.path("node3")).unwrap();
        fs::create_dir(self.site.path("node3")).unwrap();
    }

    fn rename(&self, from: &str, to: &str) {
        fs::rename(self.site.path(from), self.site.path(to)).unwrap();
    }
}

#[test]
fn node_with_its_data_returns() {
    let cluster = Cluster::new();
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
    cluster.empty_directory();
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
        fs::remove_dir_all(site.path("node1")).unwrap();
        fs::create_dir(site.path("node1")).unwrap();
    };
    let client = |line| site.service(&format!("{line} --timeout 60s --cluster {}", site.list(3)));
    let founder = start(1, 1);
    site.wait_for("node1.out", "ready");
    let _others = [start(2, 3), start(3, 3)];
    site.json(&mut client("add --all --json"));
    assert_eq!(site.json(&mut client("propose 5 --idempotency-key k")), 5);
    wipe(founder);
    let alone = start_with(flag, 1, 1);
    site.wait_for("node1.log", "empty its directory, and list all members");
    wipe(alone);
    let _founder = start(1, 3);
    site.wait_for("node1.out", "ready");
    let line = format!("query Total --cluster {}", site.addresses[0]);
    assert_eq!(site.json(&mut site.service(&line)), 5);
}
