//! Tests of rolling upgrades, with nodes and clients of the previous release. `.ci/released` builds
//! the program of that release, and runs these tests.

use test_support::{Ran, client_command, released, wait_until};

use crate::load::Load;
use crate::ordered_caller::OrderedCaller;
use crate::process::{Cluster, PROGRAM};
use crate::witness::{WITNESS, wait_for_snapshots, wait_until_safe};

/// The nodes take many snapshots, so that each program also reads the snapshots of the other.
const OPTIONS: [&str; 2] = ["--snapshot-log-bytes", "20000"];

/// Keeps a cluster at the versions of the store and of the library in the previous release.
const HOLD: [&str; 2] = ["--version-max", "3"];

/// The writes that the ordered caller keeps under way.
const WINDOW: u8 = 16;

/// A cluster that was created by the program of the previous release, and its clients.
struct Upgrade {
    old: String,
    cluster: Cluster,
    /// Clients of the current library, which also write while a node is replaced.
    load: Load,
    ordered: OrderedCaller,
    keys: usize,
}

impl Upgrade {
    fn start(options: &[&str], clients: usize) -> Upgrade {
        let old = released::program("kv-example");
        let mut cluster = Cluster::new(&old, 3, &[&OPTIONS, options].concat()).init();
        PROGRAM.clone_into(&mut cluster.program);
        // A key may skip versions when the store is upgraded, which the clients would take for a repeated write.
        wait_until("version 3 is in force", || {
            cluster.status().iter().all(|it| it["version"] == 3)
        });
        let load = Load::start(&cluster.members, clients);
        let ordered = OrderedCaller::start(&cluster.members, WINDOW.into());
        let mut upgrade = Upgrade { old, cluster, load, ordered, keys: 0 };
        upgrade.use_both_clients();
        upgrade
    }

    #[track_caller]
    fn run(&self, program: &str, args: &[&str]) -> Ran {
        Ran::of(client_command(program, args).args(["--cluster", &self.cluster.members])).ok()
    }

    /// Stores a key with the client of each program, and reads it with the other client. The ordered caller must
    /// get further too.
    fn use_both_clients(&mut self) {
        self.ordered.goes_on(2 * u64::from(WINDOW));
        for (writer, reader) in [(&*self.old, PROGRAM), (PROGRAM, &*self.old)] {
            self.keys += 1;
            let key = format!("key{:04}", self.keys);
            let value = format!("value {}", self.keys);
            self.run(writer, &["put", &key, &value]);
            assert_eq!(self.run(reader, &["get", &key]).text().trim_end(), value);
            self.run(reader, &["status"]);
        }
    }

    /// Restarts nodes with `program`, one at a time. The clients use each node as a follower and as
    /// the leader.
    fn replace(&mut self, ids: &[usize], program: &str, options: &[&str]) {
        self.cluster.options = OPTIONS.iter().chain(options).map(|&text| text.to_owned()).collect();
        for &id in ids {
            program.clone_into(&mut self.cluster.program);
            self.cluster.restart(id);
            PROGRAM.clone_into(&mut self.cluster.program);
            self.use_both_clients();
            self.cluster.make_leader(id);
            self.use_both_clients();
            self.run(&self.old, &["snapshot"]);
        }
    }

    /// Waits until this version of the library is in force on all nodes.
    fn wait_for_library(&self, version: u64) {
        wait_until("the version is in force", || {
            let status = self.cluster.status();
            status.iter().filter(|node| node["library_version"] == version).count() == 3
        });
    }

    fn end(mut self) {
        self.use_both_clients();
        for program in [&*self.old, PROGRAM] {
            assert_eq!(self.run(program, &["scan", "key"]).text().lines().count(), self.keys);
        }
        assert!(self.load.end() > 0);
        self.ordered.end();
        for id in 1..=3 {
            let log = self.cluster.node(id).logged();
            let has_verdict = ["diverged", "outvoted", "than the first run did"]
                .iter()
                .any(|it| log.contains(it));
            assert!(self.cluster.node(id).runs() && !has_verdict, "{log}");
        }
    }
}

#[test]
#[ignore = "it needs a program that .ci/released builds"]
fn upgrade_and_return_serve_both_clients() {
    let mut upgrade = Upgrade::start(&[], 1);
    let old = upgrade.old.clone();
    upgrade.replace(&[3, 2, 1], PROGRAM, &[&HOLD[..], &["--auto"]].concat());
    // The old program must also open a directory that the current one has created.
    upgrade.cluster.lose(2);
    std::fs::create_dir(upgrade.cluster.data(2)).unwrap();
    upgrade.cluster.restart(2);
    upgrade.wait_for_library(4);
    upgrade.replace(&[1, 2, 3], &old, &[]);
    upgrade.replace(&[1, 2, 3], PROGRAM, &[]);
    upgrade.wait_for_library(5);
    wait_until_safe(&upgrade.cluster);
    upgrade.end();
}

/// The first current leader puts version 4 in force, and the old nodes follow it despite their option.
#[test]
#[ignore = "it needs a program that .ci/released builds"]
fn upgrade_from_library_version_3_keeps_the_way_back() {
    let mut upgrade = Upgrade::start(&HOLD, 1);
    let old = upgrade.old.clone();
    upgrade.wait_for_library(3);
    upgrade.replace(&[1], PROGRAM, &HOLD);
    upgrade.wait_for_library(4);
    upgrade.replace(&[2, 3], PROGRAM, &HOLD);
    upgrade.replace(&[1, 2, 3], &old, &HOLD);
    upgrade.wait_for_library(4);
    upgrade.end();
}

#[test]
#[ignore = "it needs a program that .ci/released builds"]
fn upgrade_and_return_keep_the_released_cluster_key() {
    let old = released::program("kv-example");
    let mut cluster = Cluster::new(&old, 3, &[]);
    let run = |cluster: &Cluster, program: &str, line: &str| {
        let mut command = client_command(program, &Vec::from_iter(line.split(' ')));
        Ran::of(command.env("RAFT_CLUSTER", &cluster.members).current_dir(cluster.dir())).ok()
    };
    run(&cluster, &old, "key cluster.key");
    run(&cluster, &old, "key old.key --role write --name old --signed-by cluster.key");
    run(&cluster, PROGRAM, "key new.key --role write --name new --signed-by cluster.key");
    let key = cluster.path("cluster.key");
    cluster.options = vec!["--tls".to_owned(), key.clone()];
    let mut cluster = cluster.init();
    cluster.options.extend(HOLD.map(str::to_owned));
    for (id, program) in [PROGRAM, &old].into_iter().flat_map(|it| [(1, it), (2, it), (3, it)]) {
        program.clone_into(&mut cluster.program);
        cluster.restart(id);
        let transfer = ["transfer", "--to", &id.to_string(), "--tls", &key];
        wait_until("the node leads", || cluster.run(&transfer).code == Some(0));
        // Each program uses the key that the other one has signed.
        let version = run(&cluster, PROGRAM, "put key value --tls old.key");
        let entry = run(&cluster, &old, "get key --json --tls new.key").json();
        assert_eq!(entry["version"].to_string(), version.text().trim());
    }
}

#[test]
#[ignore = "it needs a program that .ci/released builds"]
fn upgrade_lets_the_new_program_import_into_old_nodes() {
    let upgrade = Upgrade::start(&[], 1);
    let text = "line\n".repeat(3_000);
    let path = upgrade.cluster.path("text");
    std::fs::write(&path, &text).unwrap();
    upgrade.run(PROGRAM, &["import", &path]);
    assert!(upgrade.run(&upgrade.old, &["export"]).text() == text, "the export differs");
    upgrade.end();
}

/// Each node leads while the old nodes compare their checksums at least twice.
#[test]
#[ignore = "it needs a program that .ci/released builds"]
fn upgrade_of_one_node_shows_no_divergence() {
    let mut upgrade = Upgrade::start(&[], 16);
    upgrade.replace(&[3], PROGRAM, &[]);
    let distance = raft_rsm::Options::new(raft_rsm::NodeId(1)).divergence_check_entries;
    for id in 1..=3 {
        upgrade.cluster.make_leader(id);
        let enough = upgrade.load.writes() + 2 * distance;
        wait_until("the clients write", || upgrade.load.writes() > enough);
    }
    upgrade.end();
}

#[test]
#[ignore = "it needs a program that .ci/released builds"]
fn upgrade_with_a_witness_and_return_lose_no_write() {
    let old = released::program("kv-example");
    let spawn = |cluster: &mut Cluster, id, program: &str| {
        program.clone_into(&mut cluster.program);
        let role: &[&str] = if id == WITNESS { &["--witness"] } else { &[] };
        cluster.spawn_auto(id, role);
    };
    let mut cluster = Cluster::new(&old, 3, &OPTIONS);
    (1..=3).for_each(|id| spawn(&mut cluster, id, &old));
    let load = Load::start(&cluster.members, 8);
    wait_until_safe(&cluster);
    cluster.options.extend(HOLD.map(str::to_owned));
    for (before, after) in [(&*old, PROGRAM), (PROGRAM, &*old)] {
        cluster.kill(WITNESS);
        spawn(&mut cluster, WITNESS, after);
        wait_until_safe(&cluster);
        // Node 2 gets the writes that it has missed from a witness of the other program.
        cluster.make_leader(1);
        wait_for_snapshots(&cluster, WITNESS, 2);
        cluster.kill(2);
        wait_for_snapshots(&cluster, 1, 3);
        cluster.lose(1);
        spawn(&mut cluster, 2, before);
        load.goes_on();
        for id in [1, 2] {
            cluster.kill(id);
            spawn(&mut cluster, id, after);
            wait_until_safe(&cluster);
            load.goes_on();
        }
    }
    load.end();
}
