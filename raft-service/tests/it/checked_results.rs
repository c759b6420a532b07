//! Tests with real nodes that the operator's commands check their results, and warn of other trouble.

use std::fs;

use raft_rsm::raft_core::Member;
use raft_rsm::{Client, Cluster, ConnectOptions, Incarnation, NodeId, block_on};
use serde_json::Value;
use test_support::{Process, eventually, free_address};

use crate::processes::Site;

fn start(site: &Site, id: usize, options: &str) -> Process {
    let line = format!("node --id {id} --data node{id} {options}");
    site.start(&format!("node{id}"), &mut site.service(&line))
}

#[test]
fn check_fails_and_commands_warn_while_a_voter_is_down() {
    let site = Site::new(3);
    let list = format!("--cluster {}", site.list(3));
    let auto = format!("--auto {list}");
    let run = |line: &str| site.run(&mut site.raftctl(&format!("{line} {list} --timeout 60s")), "");
    let wait_until_safe = || {
        eventually("the check passes without a warning", || {
            let (code, stdout, stderr) = run("status --check");
            (code == 0 && stdout.contains("safe to stop") && stderr.is_empty()).then_some(())
        });
    };
    let mut nodes = Vec::from([1, 2, 3].map(|id| start(&site, id, &auto)));
    site.json(&mut site.service(&format!("propose 5 --idempotency-key k --timeout 60s {list}")));
    wait_until_safe();

    nodes.pop();
    let (code, _, stderr) = run("status --check");
    assert!(code == 1 && stderr.contains("error: it is not safe to stop a node"), "{stderr}");
    for command in ["status", "members"] {
        let (code, _, stderr) = run(command);
        assert!(code == 0 && stderr.contains("warning: node 3 does not answer"), "{stderr}");
    }
    let rows: Value = serde_json::from_str(&run("status --json").1).unwrap();
    let findings = rows[2]["findings"].as_array().unwrap();
    assert!(findings.iter().any(|it| it["kind"] == "unreachable" && it["severity"] == "unsafe"));
    let (code, stdout, stderr) = run("snapshot");
    assert_eq!((code, stdout.lines().count()), (0, 2), "{stderr}");
    assert!(stderr.contains("node 3 cannot be reached as a member"), "{stderr}");

    nodes.push(start(&site, 3, &auto));
    wait_until_safe();
}

#[test]
fn add_all_records_the_new_address_of_a_voter() {
    let mut site = Site::new(1);
    let node = start(&site, 1, &format!("--init --cluster {}", site.list(1)));
    site.wait_for("node1.out", "ready");
    drop(node);
    site.addresses[0] = free_address();
    let list = format!("--cluster {}", site.list(1));
    let _node = start(&site, 1, &list);
    let members = site.json(&mut site.raftctl(&format!("add --all --learner --json {list}")));
    assert_eq!(members["voters"][0]["address"], *site.addresses[0]);
}

fn start_two(site: &Site) -> [Process; 2] {
    let nodes = [1, 2].map(|id| start(site, id, &format!("--auto --cluster {}", site.list(2))));
    site.wait_for("node1.out", "ready");
    site.wait_for("node2.out", "ready");
    nodes
}

fn assert_addresses_after_add_all(site: &Site, list: &str) {
    let members = site.json(&mut site.raftctl(&format!("add --all --json --cluster {list}")));
    for (at, address) in site.addresses.iter().enumerate() {
        assert_eq!(members["voters"][at]["address"], **address);
    }
}

#[test]
fn add_all_records_the_move_of_all_nodes() {
    let mut site = Site::new(2);
    drop(start_two(&site));
    site.addresses.fill_with(free_address);
    let _nodes = start_two(&site);
    assert_addresses_after_add_all(&site, &site.list(2));
}

#[test]
fn add_all_keeps_the_addresses_of_voters_and_learners() {
    let site = Site::new(2);
    let _nodes = start_two(&site);
    site.json(
        &mut site.raftctl(&format!("add --id 2 --learner --json --cluster {}", site.list(2))),
    );
    // A leading zero in the port gives each address a second name.
    assert_addresses_after_add_all(&site, &site.list(2).replace(':', ":0"));
}

#[test]
fn node_reaches_only_the_named_member_of_its_cluster() {
    let site = Site::new(3);
    let _nodes = start_two(&site);
    let _foreign = start(&site, 3, &format!("--init --cluster 3={}", site.addresses[2]));
    site.wait_for("node3.out", "ready");
    let client: Client<()> =
        ConnectOptions::new(site.list(2).parse::<Cluster>().unwrap()).connect();
    let reaches = |member: Member| {
        eventually("an answer", || block_on(client.reaches(NodeId(1), &member)).ok())
    };
    // These are more dials than a node allows at once, so each one must free its place.
    for _ in 0..20 {
        eventually("node 2", || reaches(Member::new(NodeId(2), &site.addresses[1])).then_some(()));
    }
    assert!(!reaches(Member::of_incarnation(NodeId(2), Incarnation(7), &site.addresses[1])));
    assert!(!reaches(Member::new(NodeId(3), &site.addresses[2])));
    for address in [&*site.addresses[0], &*free_address(), ""] {
        assert!(!reaches(Member::new(NodeId(2), address)), "{address}");
    }
}

#[test]
fn snapshot_fails_if_no_member_answers() {
    let site = Site::new(2);
    let founder = start(&site, 1, &format!("--init --cluster {}", site.list(1)));
    site.wait_for("node1.out", "ready");
    let _joining = start(&site, 2, &format!("--join --cluster {}", site.list(2)));
    site.wait_for("node2.out", "ready");
    drop(founder);
    let line = format!("snapshot --timeout 60s --cluster 2={}", site.addresses[1]);
    site.fails(&mut site.raftctl(&line), 2, "no snapshot was taken");
}

#[test]
fn certs_fails_only_if_a_wanted_folder_does_not_work() {
    let site = Site::new(0);
    let certs = |options: &str| site.raftctl(&format!("certs --out certs --json {options}"));
    site.json(&mut certs("--cluster 1=localhost:1 --client alice=read"));
    site.json(&mut certs("--revoke alice"));
    site.fails(&mut certs("--client alice=read"), 2, "is revoked");

    fs::write(site.path("certs/node1/ca.crt"), "").unwrap();
    site.fails(&mut certs("--client bob=read"), 0, "warning: ");
    site.fails(&mut certs("--cluster 1=localhost:1"), 2, "cannot be used");
    site.fails(&mut certs("--renew"), 2, "cannot be used");
}

#[test]
fn certs_adds_a_node_beside_folders_that_are_out_of_use() {
    let site = Site::new(0);
    let certs = |options: &str| site.raftctl(&format!("certs --out certs --json {options}"));
    let three = "--cluster 1=localhost:1,2=localhost:2,3=localhost:3";
    site.json(&mut certs(three));
    site.json(&mut certs("--revoke node1"));
    fs::remove_file(site.path("certs/node2/tls.key")).unwrap();
    site.json(&mut certs(three));
    fs::write(site.path("certs/node3/ca.crt"), "").unwrap();
    site.fails(&mut certs(&format!("{three},4=localhost:4")), 0, "node3 cannot be used");
}

#[test]
fn certs_warns_if_the_named_client_has_no_key() {
    let site = Site::new(0);
    let certs =
        || site.raftctl("certs --out certs --json --cluster 1=localhost:1 --client bob=read");
    site.json(&mut certs());
    fs::remove_file(site.path("certs/bob/tls.key")).unwrap();
    site.fails(&mut certs(), 0, "bob cannot be used");
}
