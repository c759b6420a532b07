//! Tests of membership changes: adding, removing and moving nodes, replacing lost disks, and
//! transferring leadership.

use std::fs;

use test_support::{eventually, wait_until};

use crate::load::Load;
use crate::process::{
    Cluster, NO_ELECTION, create_by_hand, id_of, led_by_first, run, start_cluster,
};

/// How often `machines_are_replaced_under_load` replaces all three nodes.
fn rounds() -> usize {
    std::env::var("REPLACEMENTS").ok().and_then(|text| text.parse().ok()).unwrap_or(1)
}

/// Waits until all nodes know the incarnation that the leader has recorded for node 2, and returns it.
fn incarnation_of_second(cluster: &Cluster) -> String {
    let recorded = eventually("the leader records the incarnation", || {
        cluster.member(2)["incarnation"].as_str().map(str::to_owned)
    });
    cluster.wait_until_applied();
    recorded
}

#[test]
fn machines_are_replaced_under_load() {
    let mut cluster = start_cluster(3, &["--snapshot-log-bytes", "20000"]);
    let load = Load::start(&cluster.members, 4);
    let mut old = vec![1, 2, 3];
    for _ in 0..rounds() {
        let first = old[2] + 1;
        let new: Vec<usize> = (first..first + 3).collect();
        let grow = |cluster: &mut Cluster, id| {
            let address = cluster.join(id, "--join");
            cluster.add(id, &address);
            load.goes_on();
            format!("{id}={address}")
        };
        let shrink = |cluster: &mut Cluster, id: usize| {
            cluster.remove(id);
            // A client may know only the removed node, and learns the addresses of the others from
            // it. So kill that node only after the clients have made more writes.
            load.goes_on();
            cluster.kill(id);
            load.goes_on();
        };
        let mut members = vec![grow(&mut cluster, new[0]), grow(&mut cluster, new[1])];
        assert_eq!(cluster.voters().len(), 5);
        shrink(&mut cluster, old[0]);
        shrink(&mut cluster, old[1]);
        members.push(grow(&mut cluster, new[2]));
        shrink(&mut cluster, old[2]);
        // The nodes in the old `--cluster` text are gone, so later commands need the new addresses.
        cluster.members = members.join(",");
        assert_eq!(cluster.voters(), new);
        old = new;
    }
    assert!(load.end() > 0);
    let keys = cluster.run(&["scan", "load/"]).ok();
    assert_eq!(keys.text().lines().count(), 4);
}

#[test]
fn joining_node_waits_until_it_is_added() {
    let mut cluster = start_cluster(3, &[]);
    cluster.run(&["put", "k", "v"]).ok();
    let address = cluster.join(4, "--join");
    assert_eq!(cluster.voters(), [1, 2, 3]);
    cluster.restart(4);
    cluster.add(4, &address);
    assert_eq!(cluster.voters(), [1, 2, 3, 4]);
    cluster.wait_until_applied();
    // The client finds node 4, although its `--cluster` text does not name this node.
    let status = cluster.status();
    assert_eq!((&status[3]["id"], &status[3]["address"]), (&4.into(), &(&*address).into()));
    assert_eq!((status.len(), &status[3]["reachable"]), (4, &true.into()));
    cluster.restart(4);
    let stale = ["get", "k", "--consistency", "stale", "--cluster", &format!("4={address}")];
    wait_until("node 4 has the value", || run(&stale).stdout == b"v\n");
}

#[test]
fn invalid_membership_changes_are_refused() {
    let mut cluster = start_cluster(1, &[]);
    cluster.leader();
    let add = |id: &str, address: &str| cluster.run(&["add", "--id", id, "--address", address]);
    add("2", cluster.address(1)).fails(2, &["node 1 listens", "not node 2"]);
    add("2", "127.0.0.1:1").fails(2, &["127.0.0.1:1", "--join"]);
    let other = start_cluster(1, &[]);
    add("1", other.address(1)).fails(2, &["1 at", "cluster"]);
    cluster.run(&["remove", "--id", "7"]).fails(1, &["node 7", "no member", "voter 1"]);
    cluster.run(&["remove", "--id", "1"]).fails(1, &["no voters"]);
    cluster.run(&["transfer"]).fails(1, &["no suitable voter"]);
    // A node can join only with an empty directory, and only if a node of the cluster answers.
    cluster.join(2, "--join");
    cluster.kill(2);
    cluster.moves(3);
    let refusal = |id, flags: &[&str]| cluster.refused_start(id, flags).stderr;
    assert!(refusal(2, &["--join"]).contains("a data directory already"));
    assert!(refusal(2, &["--rejoin"]).contains("a data directory already"));
    assert!(refusal(3, &["--init", "--join"]).contains("cannot be used with"));
    assert!(refusal(3, &["--join", "--rejoin"]).contains("cannot be used with"));
    cluster.kill(1);
    cluster.refused_start(3, &["--rejoin"]).fails_last(2, &["none of the nodes answers"]);
    assert!(!cluster.data(3).exists());
}

#[test]
fn join_succeeds_after_crash_during_first_start() {
    let mut cluster = start_cluster(1, &[]);
    cluster.leader();
    for (id, flag) in [(2, "--join"), (3, "--rejoin")] {
        // Create the files that a crash during the first start can leave behind. The log is
        // incomplete, and the directory does not name its node yet.
        let data = cluster.data(id);
        fs::create_dir_all(data.join("log")).unwrap();
        for file in ["lock", "identity.tmp", "log/half"] {
            fs::write(data.join(file), "half").unwrap();
        }
        let address = cluster.join(id, flag);
        cluster.add(id, &address);
    }
    assert_eq!(cluster.voters(), [1, 2, 3]);
}

/// The restarted node has lost its disk, and so does not know that it ever voted. This case comes
/// from TigerBeetle's notes on recovery.
#[test]
fn node_initialized_after_disk_loss_does_not_count() {
    let mut cluster = start_cluster(3, &[]);
    cluster.run(&["put", "k", "v"]).ok();
    let named = incarnation_of_second(&cluster);
    cluster.lose(2);
    create_by_hand(&cluster, 2, id_of(&cluster, 1));
    cluster.restart_with(2, &["--snapshot-log-bytes", "1000000"]);
    assert_eq!(cluster.member(2)["other_incarnation"], true);
    assert!(cluster.run(&["members"]).ok().text().contains("as another incarnation"));
    // The other nodes refuse all messages of the new node, and the log of the new node says why.
    cluster.node(2).logs(&[&format!("node 2 is incarnation {named}, and ")]);
    cluster.run(&["put", "k", "w"]).ok();
    // The other nodes accept no votes or acknowledgements of the new node. So there is no majority
    // while one of them is down.
    let other = if cluster.leader() == 1 { 3 } else { 1 };
    cluster.kill(other);
    cluster.run(&["put", "--timeout", "2", "k", "x"]).fails(2, &["no node could carry out"]);
    cluster.restart(other);
    assert_eq!(cluster.run(&["get", "k"]).ok().text(), "w\n");
}

#[test]
fn transfer_moves_leadership_to_each_node() {
    let cluster = led_by_first(3, NO_ELECTION, &[]);
    let load = Load::start(&cluster.members, 2);
    for to in ["1", "2", "3", "3", "1"] {
        let ran = cluster.run(&["transfer", "--to", to]).ok();
        assert_eq!(ran.text(), format!("node {to} leads\n"));
        load.goes_on();
    }
    let ran = cluster.run(&["transfer", "--json"]).ok();
    assert_ne!(ran.text(), "{\"leader\":1}\n");
    load.end();
    cluster.run(&["transfer", "--to", "9"]).fails(1, &["no suitable voter"]);
}

#[test]
fn moved_member_is_found_and_its_address_updated() {
    let mut cluster = led_by_first(3, NO_ELECTION, &[]);
    cluster.run(&["put", "k", "before"]).ok();
    cluster.kill(2);
    let address = cluster.moves(2);
    cluster.restart(2);
    cluster.run(&["put", "k", "after"]).ok();
    cluster.add(2, &address);
    let member = cluster.member(2);
    assert_eq!((&member["address"], &member["role"]), (&address.into(), &"voter".into()));
    assert_eq!(member["reachable"], true);
    // Without node 3, a write needs node 2. The client has only the old address of node 2, and node
    // 2 may be the leader.
    cluster.kill(3);
    cluster.run(&["put", "k", "later"]).ok();
    cluster.run(&["transfer", "--to", "2"]).ok();
    assert_eq!(cluster.run(&["get", "k", "--consistency", "lease"]).ok().text(), "later\n");
}

#[test]
fn node_waits_for_election_timeout_before_first_election() {
    let cluster = start_cluster(2, &["--election-timeout-ms", "3600000"]);
    // Repeat the command: on a busy machine, the last answer may miss the timeout, and the error
    // then reports the timeout instead.
    wait_until("a node says that there is no leader", || {
        let ran = cluster.run(&["get", "k", "--timeout", "2"]);
        ran.fails(2, &["no node could carry out"]);
        ran.stderr.contains("no leader")
    });
}

#[test]
fn only_stale_reads_succeed_without_majority() {
    let mut cluster = start_cluster(3, &["--lease-drift-ppm", "1000"]);
    cluster.run(&["put", "k", "v"]).ok();
    for consistency in ["linearizable", "lease", "stale"] {
        cluster.run(&["get", "k", "--consistency", consistency]).ok();
        cluster.run(&["scan", "--consistency", consistency]).ok();
    }
    let leader = cluster.leader();
    let follower = leader % 3 + 1;
    cluster.wait_until_applied();
    cluster.kill(leader);
    cluster.kill(follower % 3 + 1);
    let get =
        |consistency| cluster.run(&["get", "k", "--timeout", "2", "--consistency", consistency]);
    assert_eq!(cluster.run(&["get", "k", "--consistency", "stale"]).ok().text(), "v\n");
    get("linearizable").fails(2, &["no node could carry out"]);
    get("lease").fails(2, &["no node could carry out"]);
}

#[test]
#[cfg_attr(windows, ignore = "it needs signals")]
fn leader_transfers_leadership_on_sigterm() {
    let mut cluster = led_by_first(3, NO_ELECTION, &[]);
    let load = Load::start(&cluster.members, 2);
    for _ in 0..3 {
        load.goes_on();
        let leader = cluster.leader();
        cluster.terminate(leader);
        assert_ne!(cluster.leader(), leader);
        cluster.restart(leader);
    }
    load.end();
}

#[test]
fn snapshot_command_takes_snapshots() {
    let cluster = start_cluster(2, &[]);
    cluster.run(&["put", "k", "v"]).ok();
    cluster.wait_until_applied();
    let ran = cluster.run(&["snapshot"]).ok();
    assert_eq!(ran.text().lines().count(), 2, "{ran:?}");
    let taken = cluster.run(&["snapshot", "--id", "2", "--json"]).ok().json();
    assert_eq!(taken[0]["id"], 2);
    let status = cluster.status();
    assert!(status.iter().all(|status| status["snapshot"]["index"].as_u64() > Some(0)));
    cluster.run(&["snapshot", "--id", "9"]).fails(2, &["node 9"]);
}
