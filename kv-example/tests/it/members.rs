//! Tests of membership changes: adding, removing and moving nodes, replacing lost disks, and
//! transferring leadership.

use std::fs;

use test_support::eventually;

use crate::load::Load;
use crate::process::{Cluster, run, start_node};

/// How often `machines_are_replaced_under_load` replaces all three nodes.
fn rounds() -> usize {
    std::env::var("REPLACEMENTS").ok().and_then(|text| text.parse().ok()).unwrap_or(1)
}

/// Waits until the clients have made more writes.
fn goes_on(load: &Load) {
    let begun = load.writes();
    eventually("the clients go on", || (load.writes() >= begun + 20).then_some(()));
}

#[test]
fn machines_are_replaced_under_load() {
    let mut cluster = Cluster::start(3, &["--snapshot-log-bytes", "20000"]);
    let load = Load::start(&cluster.members, 4);
    let mut old = vec![1, 2, 3];
    for _ in 0..rounds() {
        let first = old[2] + 1;
        let new: Vec<usize> = (first..first + 3).collect();
        let grow = |cluster: &mut Cluster, id| {
            let address = cluster.join(id, "--join");
            cluster.add(id, &address);
            goes_on(&load);
            format!("{id}={address}")
        };
        let shrink = |cluster: &mut Cluster, id: usize| {
            cluster.run(&["remove", "--id", &id.to_string()]).ok();
            // A client may know only the removed node, and learns the addresses of the others from
            // it. So kill that node only after the clients have made more writes.
            goes_on(&load);
            cluster.kill(id);
            goes_on(&load);
        };
        let mut members = vec![grow(&mut cluster, new[0]), grow(&mut cluster, new[1])];
        assert_eq!(cluster.voters().len(), 5);
        shrink(&mut cluster, old[0]);
        shrink(&mut cluster, old[1]);
        members.push(grow(&mut cluster, new[2]));
        shrink(&mut cluster, old[2]);
        // The nodes in the old `--cluster` text are gone, so later commands need the new addresses.
        cluster.members = members.join(",");
        assert_eq!(cluster.voters(), new.iter().map(|id| *id as u64).collect::<Vec<_>>());
        old = new;
    }
    assert!(load.end() > 0);
    let keys = cluster.run(&["scan", "load/"]).ok();
    assert_eq!(keys.text().lines().count(), 4);
}

#[test]
fn joining_node_waits_until_it_is_added() {
    let mut cluster = Cluster::start(3, &[]);
    cluster.run(&["put", "k", "v"]).ok();
    let address = cluster.join(4, "--join");
    assert_eq!(cluster.voters(), [1, 2, 3]);
    cluster.kill(4);
    cluster.restart(4);
    cluster.add(4, &address);
    assert_eq!(cluster.voters(), [1, 2, 3, 4]);
    // The client finds node 4, although its `--cluster` text does not name this node.
    let status = cluster.status();
    assert_eq!((&status[3]["id"], &status[3]["address"]), (&4.into(), &(&*address).into()));
    assert_eq!((status.len(), &status[3]["reachable"]), (4, &true.into()));
    cluster.kill(4);
    cluster.restart(4);
    let stale = ["get", "k", "--consistency", "stale", "--cluster", &format!("4={address}")];
    eventually("node 4 has the value", || (run(&stale).stdout == b"v\n").then_some(()));
}

#[test]
fn learner_does_not_count_until_it_is_a_voter() {
    let mut cluster = Cluster::start(1, &[]);
    let address = cluster.join(2, "--join");
    cluster.run(&["add", "--id", "2", "--address", &address, "--learner"]).ok();
    assert_eq!(cluster.voters(), [1]);
    assert_eq!(cluster.member(2)["role"], "learner");
    cluster.kill(2);
    cluster.run(&["put", "k", "v"]).ok();
    cluster.restart(2);
    cluster.add(2, &address);
    assert_eq!(cluster.voters(), [1, 2]);
}

#[test]
fn invalid_membership_changes_are_refused() {
    let mut cluster = Cluster::start(1, &[]);
    cluster.leader();
    let add = |id: &str, address: &str| cluster.run(&["add", "--id", id, "--address", address]);
    let own = cluster.members.replacen("1=", "", 1);
    add("2", &own).fails(2, &["node 1 listens", "not node 2"]);
    add("2", "127.0.0.1:1").fails(2, &["127.0.0.1:1", "--join"]);
    let other = Cluster::start(1, &[]);
    let elsewhere = other.members.replacen("1=", "", 1);
    add("1", &elsewhere).fails(2, &["1 at", "cluster"]);
    cluster.run(&["remove", "--id", "7"]).fails(1, &["node 7", "no member", "voter 1"]);
    cluster.run(&["remove", "--id", "1"]).fails(1, &["no voters"]);
    cluster.run(&["transfer"]).fails(1, &["no suitable voter"]);
    // A node can join only with an empty directory, and only if a node of the cluster answers.
    cluster.join(2, "--join");
    cluster.kill(2);
    let mut start = |id, flags: &[&str]| {
        cluster.moves(id);
        let mut command = cluster.command(id, false);
        command.extend(flags.iter().map(|flag| (*flag).to_owned()));
        let log = cluster.dir().join("refused.log");
        start_node(&command, &log).map(drop).expect_err("the node is refused")
    };
    assert!(start(2, &["--join"]).contains("a data directory already"));
    assert!(start(2, &["--rejoin"]).contains("a data directory already"));
    assert!(start(3, &["--init", "--join"]).contains("cannot be used with"));
    assert!(start(3, &["--join", "--rejoin"]).contains("cannot be used with"));
    cluster.kill(1);
    cluster.moves(3);
    let log = cluster.dir().join("refused.log");
    let rejoins = [cluster.command(3, false), vec!["--rejoin".to_owned()]].concat();
    let refused = start_node(&rejoins, &log).map(drop).expect_err("no node answers");
    assert!(refused.contains("none of the nodes answers"), "{refused}");
    assert!(!cluster.data(3).exists());
}

#[test]
fn join_succeeds_after_crash_during_first_start() {
    let mut cluster = Cluster::start(1, &[]);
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

#[test]
fn node_without_disk_rejoins_when_added_again() {
    let mut cluster = Cluster::start(3, &[]);
    cluster.run(&["put", "k", "v"]).ok();
    let before = eventually("the leader assigns an incarnation", || {
        let member = cluster.member(2);
        member["incarnation"].is_string().then(|| member["incarnation"].clone())
    });
    cluster.lose(2);
    let log = cluster.dir().join("refused.log");
    let refused = start_node(&cluster.command(2, true), &log).map(drop);
    let refused = refused.expect_err("the node is refused");
    assert!(refused.contains("node 2 has run before") && refused.contains("--rejoin"), "{refused}");
    assert!(!cluster.data(2).exists());
    let address = cluster.join(2, "--rejoin");
    assert_eq!(cluster.member(2)["incarnation"], before);
    cluster.add(2, &address);
    assert_eq!(cluster.voters(), [1, 2, 3]);
    assert_ne!(cluster.member(2)["incarnation"], before);
    // While node 1 is down, a majority needs the new node.
    cluster.kill(1);
    let moved = format!("2={address},{}", cluster.members.rsplit_once(',').unwrap().1);
    run(&["put", "--cluster", &moved, "k", "w"]).ok();
}

/// The node is started with `--init`, although its directory is intact. The error must not say that
/// the disk is lost, because the operator could then delete good data.
#[test]
fn init_refuses_intact_directory() {
    let mut cluster = Cluster::start(3, &[]);
    cluster.run(&["put", "k", "v"]).ok();
    cluster.kill(2);
    let log = cluster.dir().join("refused.log");
    let refused = start_node(&cluster.command(2, true), &log).map(drop);
    let refused = refused.expect_err("the node is refused");
    assert!(refused.contains("it is a data directory already"), "{refused}");
    cluster.restart(2);
}

/// The restarted node has lost its disk, and so does not know that it ever voted. This case comes
/// from TigerBeetle's notes on recovery.
#[test]
#[cfg_attr(windows, ignore = "it needs signals")]
fn node_initialized_after_disk_loss_does_not_count() {
    let mut cluster = Cluster::start(3, &[]);
    cluster.run(&["put", "k", "v"]).ok();
    // The test needs the incarnation that the leader has recorded for node 2.
    let named = eventually("the leader assigns incarnations", || {
        let member = cluster.member(2);
        member["incarnation"].is_string().then(|| member["incarnation"].clone())
    });
    cluster.lose(2);
    let mut command = cluster.command(2, true);
    command.extend(["--snapshot-log-bytes".to_owned(), "1000000".to_owned()]);
    let log = cluster.dir().join("again.log");
    // Pause the other nodes. Otherwise they would tell the new node that node 2 has run before.
    [1, 3].iter().for_each(|id| cluster.node(*id).signal("STOP"));
    let _again =
        start_node(&command, &log).expect("its empty disk does not show that it ran before");
    [1, 3].iter().for_each(|id| cluster.node(*id).signal("CONT"));
    assert_eq!(cluster.member(2)["other_incarnation"], true);
    assert!(cluster.run(&["members"]).ok().text().contains("as another incarnation"));
    // The other nodes refuse all messages of the new node, and the log of the new node says why.
    let refusal = format!("node 2 is incarnation {}, and ", named.as_str().expect("a text"));
    eventually("the others refuse it", || {
        fs::read_to_string(&log).ok()?.contains(&refusal).then_some(())
    });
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
    let cluster = Cluster::start(3, &[]);
    let load = Load::start(&cluster.members, 2);
    for to in ["1", "2", "3", "3", "1"] {
        let ran = cluster.run(&["transfer", "--to", to]).ok();
        assert_eq!(ran.text(), format!("node {to} leads\n"));
        goes_on(&load);
    }
    let ran = cluster.run(&["transfer", "--json"]).ok();
    assert_ne!(ran.text(), "{\"leader\":1}\n");
    load.end();
    cluster.run(&["transfer", "--to", "9"]).fails(1, &["no suitable voter"]);
}

#[test]
fn moved_member_is_found_and_its_address_updated() {
    let mut cluster = Cluster::start(3, &[]);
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
    let cluster = Cluster::start(2, &["--election-timeout-ms", "3600000"]);
    // Repeat the command: on a busy machine, the last answer may miss the timeout, and the error
    // then reports the timeout instead.
    eventually("a node says that there is no leader", || {
        let ran = cluster.run(&["get", "k", "--timeout", "2"]);
        ran.fails(2, &["no node could carry out"]);
        ran.stderr.contains("no leader").then_some(())
    });
}

#[test]
fn heartbeat_interval_follows_short_election_timeout() {
    let cluster = Cluster::start(2, &["--election-timeout-ms", "150"]);
    cluster.run(&["put", "k", "v"]).ok();
}

#[test]
fn only_stale_reads_succeed_without_majority() {
    let mut cluster = Cluster::start(3, &["--lease-drift-ppm", "1000"]);
    cluster.run(&["put", "k", "v"]).ok();
    for consistency in ["linearizable", "lease", "stale"] {
        cluster.run(&["get", "k", "--consistency", consistency]).ok();
        cluster.run(&["scan", "--consistency", consistency]).ok();
    }
    let leader = cluster.leader();
    let last = cluster.status()[leader - 1]["commit"].as_u64().unwrap();
    let follower = leader % 3 + 1;
    eventually("the follower has applied everything", || {
        (cluster.status()[follower - 1]["applied"].as_u64()? >= last).then_some(())
    });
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
    let mut cluster = Cluster::start(3, &[]);
    let load = Load::start(&cluster.members, 2);
    for _ in 0..3 {
        goes_on(&load);
        let leader = cluster.leader();
        cluster.node(leader).signal("TERM");
        assert_eq!(cluster.node(leader).wait(), 0);
        assert_ne!(cluster.leader(), leader);
        cluster.restart(leader);
    }
    load.end();
}

#[test]
fn snapshot_command_takes_snapshots() {
    let cluster = Cluster::start(2, &[]);
    cluster.run(&["put", "k", "v"]).ok();
    let ran = cluster.run(&["snapshot"]).ok();
    assert_eq!(ran.text().lines().count(), 2, "{ran:?}");
    let taken = cluster.run(&["snapshot", "--id", "2", "--json"]).ok().json();
    assert_eq!(taken[0]["id"], 2);
    let status = cluster.status();
    assert!(status.iter().all(|status| status["snapshot"]["index"].as_u64() > Some(0)));
    cluster.run(&["snapshot", "--id", "9"]).fails(2, &["node 9"]);
}
