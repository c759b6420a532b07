//! Nodes open the databases of earlier releases, and work together with the nodes of the previous one.
//!
//! Each archive in `stored` has the directories of three killed nodes, a backup, and the answer to the
//! query `Bestsellers`. The command with the name `released-1` has received 7 pieces of `once`. Since 0.1.5,
//! each directory has a baseline.

use std::fs;

use futures::future::join_all;
use raft_rsm::{NodeId, block_on};
use test_support::{ProcessCluster, Ran, eventually, released, wait_until};

use super::{
    STOCK, command, common_dump, connect, node_line, propose, receive, restore, ship, start, stock,
};
use crate::Query;

const IDS: [usize; 3] = [1, 2, 3];

const ARCHIVES: [&[u8]; 6] = [
    include_bytes!("stored/0.1.2.tar.gz"),
    include_bytes!("stored/0.1.3.tar.gz"),
    include_bytes!("stored/0.1.4.tar.gz"),
    include_bytes!("stored/0.1.5.tar.gz"),
    include_bytes!("stored/0.1.6.tar.gz"),
    include_bytes!("stored/0.2.0.tar.gz"),
];

/// The data of the previous release.
const PREVIOUS: &[u8] = ARCHIVES[ARCHIVES.len() - 1];

/// Returns stopped nodes with the stored data, at new addresses.
fn stored_site(archive: &[u8], count: usize) -> ProcessCluster {
    let site = ProcessCluster::new(count);
    released::unpack(archive, site.dir());
    (1..=count).for_each(|id| site.rename(&format!("n{id}"), &format!("node{id}")));
    site
}

#[track_caller]
fn assert_is_complete(site: &ProcessCluster) {
    let client = connect(site);
    let query = |query| block_on(client.query(&query)).unwrap();
    let expected = site.read("bestsellers.json");
    assert_eq!(serde_json::to_string(&query(Query::Bestsellers)).unwrap(), expected.trim_end());
    // The bookmark has the name of the command, so the repetition changes nothing.
    assert_eq!(block_on(propose(&client, "released-1", receive("once", 7))), [7]);
    assert_eq!(query(Query::Stock("once".to_owned())).unwrap(), [("once".to_owned(), 7)]);
}

#[test]
fn nodes_open_complete_databases_of_each_release() {
    for archive in ARCHIVES {
        let mut site = stored_site(archive, 3);
        // At the second start, the current program has written to the databases.
        for _ in 0..2 {
            IDS.into_iter().for_each(|id| start(&mut site, id));
            assert_is_complete(&site);
            common_dump(&site);
            for id in IDS {
                let log = site.node(id).logged();
                assert!(!log.contains("baseline") && !log.contains("docs/upgrades.md"), "{log}");
            }
            site.kill_all();
        }
    }
}

/// A node also starts if it ignores its baseline. So the test swaps the names of the two commands in the file, which
/// has the same effect as a program that swaps the commands.
#[test]
fn node_compares_its_commands_with_the_released_baseline() {
    for archive in &ARCHIVES[3..] {
        let site = stored_site(archive, 3);
        let mut bytes = fs::read(site.path("node1/.baseline")).unwrap();
        bytes.truncate(bytes.len() - size_of::<u32>());
        let names: [&[u8]; 2] = [b"\x07Receive", b"\x04Ship"];
        let [receive, ship] = names.map(|name| {
            let at = bytes.windows(name.len()).position(|it| it == name).unwrap();
            at..at + name.len()
        });
        bytes.splice(ship, names[0].iter().copied());
        bytes.splice(receive, names[1].iter().copied());
        bytes.extend(crc32fast::hash(&bytes).to_le_bytes());
        fs::write(site.path("node1/.baseline"), bytes).unwrap();
        let refusal = Ran::of(&mut command(&site, &node_line(1)));
        refusal.fails_last(2, &["has changed the type of its commands", "Ship", "Receive"]);
    }
}

/// The node gets its state from the snapshot in the backup. That of release 0.1.2 is an image in format 1.
#[test]
fn backup_of_each_release_is_restored_completely() {
    for archive in ARCHIVES {
        let mut site = stored_site(archive, 1);
        restore(&mut site, "backup");
        assert_is_complete(&site);
    }
}

/// Keeps the way back open. A cluster that the previous release begins with this option stays at library version 3.
const HOLD: &str = " --version-max 2";

fn other_command(site: &ProcessCluster, line: &str) -> std::process::Command {
    let mut command = site.test_dir().command(released::program("examples/inventory-service"));
    command.args(line.split(' ')).args(["--cluster", &site.members]);
    command
}

fn start_other(site: &mut ProcessCluster, id: usize, options: &str) {
    site.spawn(id, &mut other_command(site, &(node_line(id) + options)));
}

#[track_caller]
fn wait_for_library(site: &ProcessCluster, version: u32) {
    let client = connect(site);
    for id in 1..=3 {
        let status =
            || block_on(client.status(NodeId(id))).ok().filter(|it| it.library_version == version);
        assert_eq!(eventually("the version of the library", status).diverged, None);
    }
}

#[test]
#[ignore = "it needs a program that .ci/released builds"]
fn upgrade_and_return_keep_the_databases_equal() {
    exchange_programs_on_stored_data();
}

#[test]
#[ignore = "it needs a program that .ci/released builds"]
fn upgrade_from_library_version_3_keeps_the_way_back() {
    let mut site = ProcessCluster::with_directories(3);
    IDS.into_iter().for_each(|id| start_other(&mut site, id, HOLD));
    block_on(propose(&connect(&site), "first", receive("nut", 1)));
    wait_for_library(&site, 3);
    exchange_programs(&mut site, HOLD);
}

#[test]
#[ignore = "it needs a program that .ci/guest builds"]
fn mixed_versions_of_rusqlite_keep_the_databases_equal() {
    exchange_programs_on_stored_data();
}

fn exchange_programs_on_stored_data() {
    let mut site = stored_site(PREVIOUS, 3);
    IDS.into_iter().for_each(|id| start_other(&mut site, id, ""));
    assert_is_complete(&site);
    exchange_programs(&mut site, "");
}

/// Moves a cluster from the other program to the current one, back, and forth again, one node at a time.
fn exchange_programs(site: &mut ProcessCluster, other_options: &str) {
    // A node that is down for this many commands needs a snapshot.
    const ORDERS: u64 = 2_000;
    let client = connect(site);
    block_on(propose(&client, "stock", receive("bolt", STOCK)));
    let mut shipped = 0;
    let mut screws = 0;
    for options in [Some(HOLD), None, Some("")] {
        for id in IDS {
            site.kill(id);
            for _ in 0..ORDERS / 100 {
                block_on(join_all((shipped..shipped + 100).map(|order| ship(&client, order))));
                shipped += 100;
            }
            match options {
                Some(options) => site.spawn(id, &mut command(site, &(node_line(id) + options))),
                None => start_other(site, id, other_options),
            }
            common_dump(site);
            // This node leads while the next one is down, and sends it the snapshot.
            let mut transfer = other_command(site, &format!("transfer --to {id}"));
            wait_until("the node leads", || Ran::of(&mut transfer).code == Some(0));
            screws += 1;
            let line = r#"propose {"Receive":{"item":"screw","pieces":1}}"#;
            let response = Ran::of(&mut other_command(site, line)).ok().json();
            assert_eq!(response["Ok"][0], screws);
        }
    }
    assert_eq!(stock(site), i64::from(STOCK) - i64::try_from(shipped).unwrap());
    wait_for_library(site, 5);
}
