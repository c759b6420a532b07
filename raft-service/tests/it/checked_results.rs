//! Tests with real nodes that the operator's commands check their results, and warn of other trouble.

use std::fs;
use std::time::Duration;

use raft_rsm::raft_core::Member;
use raft_rsm::{Client, Cluster, Incarnation, NodeId, block_on};
use test_cluster::connect_options;
use test_support::{ProcessCluster, TIME_LIMIT, eventually, free_address, wait_until};

use crate::processes::{Programs, Run};

fn wait_until_safe(site: &ProcessCluster) {
    wait_until("the check passes without a warning", || {
        let ran = site.raftctl("status --check").run();
        ran.code == Some(0) && ran.text().contains("safe to stop") && ran.stderr.is_empty()
    });
}

#[test]
fn check_fails_and_commands_warn_while_a_voter_is_down() {
    let mut site = ProcessCluster::with_directories(3);
    site.launch_ready(&[1, 2, 3], "--auto");
    site.service("propose 5 --idempotency-key k").json();
    wait_until_safe(&site);

    site.kill(3);
    site.raftctl("status --check").fails(1, "error: it is not safe to stop a node");
    for command in ["status", "members"] {
        site.raftctl(command).fails(0, "warning: node 3 does not answer");
    }
    let rows = site.raftctl("status --json").json();
    let findings = rows[2]["findings"].as_array().unwrap();
    assert!(findings.iter().any(|it| it["kind"] == "unreachable" && it["severity"] == "unsafe"));
    let snapshot = site.raftctl("snapshot").fails(2, "node 3 cannot be reached as a member");
    assert_eq!(snapshot.text().lines().count(), 2, "{snapshot:?}");

    site.launch(3, "--auto");
    wait_until_safe(&site);
}

#[test]
fn add_all_records_the_new_address_of_a_voter() {
    let mut site = ProcessCluster::with_directories(1);
    site.launch_ready(&[1], "--init");
    site.change_address(1);
    site.launch(1, "");
    let members = site.raftctl("add --all --learner --json").json();
    assert_eq!(members["voters"][0]["address"], site.address(1));
}

fn assert_addresses_after_add_all(site: &ProcessCluster, list: &str) {
    let members = site.raftctl(&format!("add --all --json --cluster {list}")).json();
    (1..=2).for_each(|id| assert_eq!(members["voters"][id - 1]["address"], site.address(id)));
}

#[test]
fn add_all_records_the_move_of_all_nodes() {
    let mut site = ProcessCluster::with_directories(2);
    site.launch_ready(&[1, 2], "--auto");
    site.kill_all();
    (1..=2).for_each(|id| site.change_address(id));
    site.launch_ready(&[1, 2], "--auto");
    assert_addresses_after_add_all(&site, &site.members);
}

#[test]
fn add_all_keeps_the_addresses_of_voters_and_learners() {
    let mut site = ProcessCluster::with_directories(2);
    site.launch_ready(&[1, 2], "--auto");
    site.raftctl("add --id 2 --learner --json").json();
    // A leading zero in the port gives each address a second name.
    assert_addresses_after_add_all(&site, &site.members.replace(':', ":0"));
}

#[test]
fn node_reaches_only_the_named_member_of_its_cluster() {
    let mut site = ProcessCluster::with_directories(3);
    let list = site.first_members(2);
    site.launch_ready(&[1, 2], &format!("--auto --cluster {list}"));
    site.launch_ready(&[3], &format!("--init --cluster 3={}", site.address(3)));
    let client: Client<()> = connect_options(list.parse::<Cluster>().unwrap()).connect();
    let reaches = |member: Member| {
        eventually("an answer", || block_on(client.reaches(NodeId(1), &member)).ok())
    };
    // These are more dials than a node allows at once, so each one must free its place.
    for _ in 0..20 {
        wait_until("node 2", || reaches(Member::new(NodeId(2), site.address(2))));
    }
    assert!(!reaches(Member::of_incarnation(NodeId(2), Incarnation(7), site.address(2))));
    assert!(!reaches(Member::new(NodeId(3), site.address(3))));
    for address in [site.address(1), &*free_address(), ""] {
        assert!(!reaches(Member::new(NodeId(2), address)), "{address}");
    }
}

#[test]
fn witness_tests_its_links() {
    let mut site = ProcessCluster::with_directories(3);
    site.launch(3, "--auto --witness");
    site.launch_ready(&[1, 2], "--auto");
    wait_until_safe(&site);
    let client: Client<()> = connect_options(site.members.parse::<Cluster>().unwrap()).connect();
    let works = |wait| block_on(client.test_link(NodeId(3), NodeId(2), wait));
    assert_eq!(works(TIME_LIMIT), Ok(true));
    site.kill(2);
    wait_until("a failed test", || works(Duration::from_millis(100)) == Ok(false));
}

#[test]
fn snapshot_fails_if_no_member_answers() {
    let mut site = ProcessCluster::with_directories(2);
    site.launch_ready(&[1], &format!("--init --cluster {}", site.first_members(1)));
    site.launch_ready(&[2], "--join");
    site.kill(1);
    let line = format!("snapshot --cluster 2={}", site.address(2));
    site.raftctl(&line).fails(2, "no snapshot was taken");
}

#[test]
fn certs_fails_only_if_a_wanted_folder_does_not_work() {
    let site = ProcessCluster::with_directories(0);
    let certs = |options: &str| site.raftctl(&format!("certs --out certs --json {options}"));
    certs("--cluster 1=localhost:1 --client alice=read").json();
    certs("--revoke alice").json();
    certs("--client alice=read").fails(2, "is revoked");

    fs::write(site.path("certs/node1/ca.crt"), "").unwrap();
    certs("--client bob=read").fails(0, "warning: ");
    certs("--cluster 1=localhost:1").fails(2, "cannot be used");
    certs("--renew").fails(2, "cannot be used");
}

#[test]
fn certs_adds_a_node_beside_folders_that_are_out_of_use() {
    let site = ProcessCluster::with_directories(0);
    let certs = |options: &str| site.raftctl(&format!("certs --out certs --json {options}"));
    let three = "--cluster 1=localhost:1,2=localhost:2,3=localhost:3";
    certs(three).json();
    certs("--revoke node1").json();
    fs::remove_file(site.path("certs/node2/tls.key")).unwrap();
    certs(three).json();
    fs::write(site.path("certs/node3/ca.crt"), "").unwrap();
    certs(&format!("{three},4=localhost:4")).fails(0, "node3 cannot be used");
}

#[test]
fn certs_warns_if_the_named_client_has_no_key() {
    let site = ProcessCluster::with_directories(0);
    let certs =
        || site.raftctl("certs --out certs --json --cluster 1=localhost:1 --client bob=read");
    certs().json();
    fs::remove_file(site.path("certs/bob/tls.key")).unwrap();
    certs().fails(0, "bob cannot be used");
}

#[test]
fn backup_waits_for_the_end_of_an_election() {
    let mut site = ProcessCluster::with_directories(3);
    site.launch_ready(&[1, 2, 3], "--auto");
    wait_until_safe(&site);
    let rows = site.raftctl("status --json").json();
    let leader = rows.as_array().unwrap().iter().position(|it| it["role"] == "leader");
    site.kill(leader.unwrap_or(0) + 1);
    site.raftctl("backup --to copy --json").json();
}
