//! Tests of rolling upgrades, with nodes and clients of each earlier release. `.ci/released` builds
//! the programs of the releases, and runs these tests.

use test_support::{Ran, client_command, released, wait_until};

use crate::load::Load;
use crate::process::{Cluster, PROGRAM};
use crate::witness::{WITNESS, wait_for_snapshots};

/// The nodes take many snapshots, so that each program also reads the snapshots of the other.
const OPTIONS: [&str; 2] = ["--snapshot-log-bytes", "20000"];

fn program_of(release: &str) -> String {
    released::program("node", release).display().to_string()
}

/// A cluster that was created by the program of a release, and its clients.
struct Upgrade {
    old: String,
    cluster: Cluster,
    /// Clients of the current library, which also write while a node is replaced.
    load: Load,
    keys: usize,
}

impl Upgrade {
    fn start(release: &str, clients: usize) -> Upgrade {
        let old = program_of(release);
        let mut cluster = Cluster::new(&old, 3, &OPTIONS).init();
        PROGRAM.clone_into(&mut cluster.program);
        let load = Load::start(&cluster.members, clients);
        let mut upgrade = Upgrade { old, cluster, load, keys: 0 };
        upgrade.use_both_clients();
        upgrade
    }

    #[track_caller]
    fn run(&self, program: &str, args: &[&str]) -> Ran {
        Ran::of(client_command(program, args).args(["--cluster", &self.cluster.members])).ok()
    }

    /// Stores a key with the client of each program, and reads it with the other client.
    fn use_both_clients(&mut self) {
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

    /// Waits until at least this version of the store is active on all nodes.
    fn wait_for_version(&self, version: u64) {
        wait_until("the version is in force", || {
            let status = self.cluster.status();
            let in_force = status.iter().filter(|node| node["version"].as_u64() >= Some(version));
            in_force.count() == 3
        });
    }

    fn end(mut self) {
        self.use_both_clients();
        for program in [&*self.old, PROGRAM] {
            assert_eq!(self.run(program, &["scan", "key"]).text().lines().count(), self.keys);
        }
        assert!(self.load.end() > 0);
        for id in 1..=3 {
            let log = self.cluster.node(id).logged();
            assert!(self.cluster.node(id).runs() && !log.contains("diverged"), "{log}");
        }
    }
}

/// Upgrades a cluster from a release, and downgrades it again. `version` is the version of the
/// store in that release.
fn upgrade_and_return(release: &str, version: &str) {
    let mut upgrade = Upgrade::start(release, 1);
    let old = upgrade.old.clone();
    // A downgrade is possible as long as one node still runs the old program.
    upgrade.replace(&[1, 2], PROGRAM, &[]);
    upgrade.replace(&[1, 2], &old, &[]);
    // With `--version-max`, a downgrade is possible even after the last node is upgraded.
    upgrade.replace(&[3, 2, 1], PROGRAM, &["--auto", "--version-max", version]);
    // The old program must also open a directory that an automatic start has created.
    upgrade.cluster.lose(2);
    std::fs::create_dir(upgrade.cluster.data(2)).unwrap();
    upgrade.cluster.restart(2);
    upgrade.replace(&[1, 2, 3], &old, &[]);
    upgrade.replace(&[1, 2, 3], PROGRAM, &[]);
    upgrade.wait_for_version(2);
    upgrade.end();
}

#[test]
#[ignore = "it needs a program that .ci/released builds"]
fn upgrade_from_0_1_0_and_back_serves_both_clients() {
    upgrade_and_return("0.1.0", "0");
}

#[test]
#[ignore = "it needs a program that .ci/released builds"]
fn upgrade_from_0_1_1_and_back_serves_both_clients() {
    upgrade_and_return("0.1.1", "2");
}

#[test]
#[ignore = "it needs a program that .ci/released builds"]
fn upgrade_from_0_1_2_and_back_serves_both_clients() {
    upgrade_and_return("0.1.2", "2");
}

#[test]
#[ignore = "it needs a program that .ci/released builds"]
fn upgrade_from_0_1_3_and_back_serves_both_clients() {
    upgrade_and_return("0.1.3", "2");
}

#[test]
#[ignore = "it needs a program that .ci/released builds"]
fn upgrade_from_0_1_4_and_back_serves_both_clients() {
    upgrade_and_return("0.1.4", "2");
}

#[test]
#[ignore = "it needs a program that .ci/released builds"]
fn upgrade_from_0_1_5_and_back_serves_both_clients() {
    upgrade_and_return("0.1.5", "2");
}

/// Each cluster has one node of the current program, and nodes of two different releases. Each
/// program leads while the nodes compare their checksums at least twice.
#[test]
#[ignore = "it needs a program that .ci/released builds"]
fn upgrade_with_several_releases_shows_no_divergence() {
    let mut upgrade = Upgrade::start("0.1.0", 16);
    upgrade.replace(&[3], PROGRAM, &[]);
    let distance = raft_rsm::Options::new(raft_rsm::NodeId(1)).divergence_check_entries;
    for release in ["0.1.1", "0.1.2", "0.1.3", "0.1.4", "0.1.5"] {
        upgrade.replace(&[2], &program_of(release), &[]);
        for id in 1..=3 {
            upgrade.cluster.make_leader(id);
            let enough = upgrade.load.writes() + 2 * distance;
            wait_until("the clients write", || upgrade.load.writes() > enough);
        }
    }
    upgrade.end();
}

/// The full nodes of these releases take the witness for an ordinary voter.
#[test]
#[ignore = "it needs a program that .ci/released builds"]
fn upgrade_of_only_the_witness_loses_no_write() {
    for release in ["0.1.0", "0.1.1", "0.1.2", "0.1.3", "0.1.4", "0.1.5"] {
        let old = program_of(release);
        let mut cluster = Cluster::new(&old, 3, &OPTIONS);
        (1..=2).for_each(|id| cluster.restart_with(id, &["--init"]));
        PROGRAM.clone_into(&mut cluster.program);
        cluster.restart_with(WITNESS, &["--init", "--witness"]);
        let load = Load::start(&cluster.members, 8);
        wait_for_snapshots(&cluster, WITNESS, 2);
        cluster.kill(2);
        wait_for_snapshots(&cluster, 1, 3);
        cluster.lose(1);
        cluster.program = old;
        cluster.restart(2);
        load.goes_on();
        load.end();
        // The release cannot take the witness's data for an empty state.
        cluster.kill(WITNESS);
        assert_ne!(Ran::of(&mut cluster.node_command(WITNESS, &[])).code, Some(0), "{release}");
    }
}
