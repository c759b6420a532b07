//! Tests of two full nodes and a witness. `chaos.rs`, `disks.rs` and `released.rs` have further ones.

use std::fs;

use serde_json::Value;
use test_support::{Ran, assert_contains, eventually, http, wait_until};

use crate::bad_input::files;
use crate::load::Load;
use crate::process::{Cluster, NO_ELECTION, PROGRAM, led_by_first, run};

pub(crate) const WITNESS: usize = 3;

/// The nodes soon compact their logs, and then keep no entry for a node that is down.
pub(crate) const OPTIONS: [&str; 2] = ["--snapshot-log-bytes", "20000"];

/// Starts a node in its role, and does not wait for it.
fn spawn(cluster: &mut Cluster, id: usize) {
    cluster.spawn_auto(id, if id == WITNESS { &["--witness"] } else { &[] });
}

/// Starts a cluster with `--auto`, and writes the key `k`.
fn founded() -> Cluster {
    let mut cluster = Cluster::new(PROGRAM, 3, &OPTIONS);
    (1..=3).for_each(|id| spawn(&mut cluster, id));
    cluster.run(&["put", "k", "v"]).ok();
    wait_until_safe(&cluster);
    cluster
}

#[track_caller]
pub(crate) fn wait_until_safe(cluster: &Cluster) {
    wait_until("the check passes", || cluster.run(&["status", "--check"]).code == Some(0));
}

fn status_of(cluster: &Cluster, id: usize) -> Value {
    let statuses = cluster.run(&["status", "--json", "--timeout", "5"]).stdout;
    let statuses: Vec<Value> = serde_json::from_slice(&statuses).unwrap_or_default();
    statuses.into_iter().find(|status| status["id"] == id).unwrap_or_default()
}

/// Waits until a node under load has stored `count` further snapshots.
#[track_caller]
pub(crate) fn wait_for_snapshots(cluster: &Cluster, id: usize, count: usize) {
    let newest = || status_of(cluster, id)["snapshot"]["index"].as_u64();
    for _ in 0..count {
        let before = newest();
        wait_until("a snapshot", || newest() > before);
    }
}

#[test]
fn follower_gets_all_writes_from_the_witness_after_the_leader_is_wiped() {
    let mut cluster = founded();
    // Each client fails if one of its acknowledged writes is lost.
    let load = Load::start(&cluster.members, 8);
    for (leader, follower) in [(1, 2), (2, 1)] {
        cluster.make_leader(leader);
        wait_for_snapshots(&cluster, WITNESS, 2);
        cluster.kill(follower);
        wait_for_snapshots(&cluster, leader, 3);
        cluster.lose(leader);
        spawn(&mut cluster, follower);
        load.goes_on();
        spawn(&mut cluster, leader);
        wait_until_safe(&cluster);
    }
    cluster.lose(WITNESS);
    spawn(&mut cluster, WITNESS);
    wait_until_safe(&cluster);
    cluster.kill(1);
    load.goes_on();
    load.end();
}

#[test]
fn start_in_the_wrong_role_changes_no_file() {
    let mut cluster = founded();
    (1..=3).for_each(|id| cluster.kill(id));
    let all_files = |cluster: &Cluster| [1, WITNESS].map(|id| files(&cluster.data(id)));
    let before = all_files(&cluster);
    for start in [&[][..], &["--auto"]] {
        let as_witness = [start, &["--witness"]].concat();
        cluster.refused_start(1, &as_witness).fails(2, &["data of a full node"]);
        cluster.refused_start(WITNESS, start).fails(2, &["data of a witness"]);
    }
    fs::write(cluster.path("shared.toml"), "witness = true").unwrap();
    let shared = ["--config", &cluster.path("shared.toml")];
    cluster.refused_start(1, &shared).fails(2, &["that all nodes share"]);
    Ran::of(cluster.node_command(1, &[]).env("RAFT_WITNESS", "1")).fails(2, &["a full node"]);
    cluster.refused_start(WITNESS, &["--witness", "--priority", "1"]).fails_last(2, &["priority"]);
    assert!(all_files(&cluster) == before);
    (1..=3).for_each(|id| spawn(&mut cluster, id));
    assert_eq!(cluster.run(&["get", "k"]).ok().text(), "v\n");
}

#[test]
fn nodes_that_all_have_the_flag_found_no_cluster() {
    let mut cluster = Cluster::new(PROGRAM, 3, &[]);
    (1..=3).for_each(|id| cluster.spawn_auto(id, &["--witness"]));
    cluster.node(1).logs(&["both witnesses", "only for one node"]);
    for id in [1, 2] {
        cluster.kill(id);
        spawn(&mut cluster, id);
    }
    cluster.run(&["put", "k", "v"]).ok();
}

#[test]
fn two_witnesses_from_init_are_a_finding_until_one_is_replaced() {
    let mut cluster = Cluster::new(PROGRAM, 3, &[]);
    cluster.restart_with(1, &["--init"]);
    (2..=3).for_each(|id| cluster.restart_with(id, &["--init", "--witness"]));
    cluster.run(&["put", "k", "v"]).ok();
    wait_until("the finding", || {
        let ran = cluster.run(&["status", "--check"]);
        ran.code == Some(1) && ran.stderr.contains("are witnesses")
    });
    cluster.lose(2);
    spawn(&mut cluster, 2);
    wait_until_safe(&cluster);
}

#[test]
fn witness_is_named_and_is_no_source_of_a_state() {
    let mut cluster = founded();
    cluster.restart_with(WITNESS, &["--witness", "--http", "127.0.0.1:0"]);
    wait_until_safe(&cluster);
    assert_contains(&cluster.run(&["status"]).ok().text(), &[", witness"]);
    assert_contains(&cluster.run(&["members"]).ok().text(), &["voter, witness"]);
    let get = |path| http::get(cluster.http(WITNESS), path);
    assert_contains(&get("/metrics").is(200).text(), &["\nraft_witness 1\n"]);
    // During an election, the probe names the missing leader first.
    let probe = || Some(get("/readyz")).filter(|it| !it.text().contains("no-leader"));
    eventually("a leader", probe).fails(503, "witness");
    get("/healthz").is(200);

    // A client that knows only the witness finds the others.
    let only_witness = format!("{WITNESS}={}", cluster.address(WITNESS));
    assert_eq!(run(&["get", "k", "--cluster", &only_witness]).ok().text(), "v\n");
    cluster.run(&["transfer", "--to", "3"]).fails(1, &["is a witness"]);
    cluster.run(&["snapshot"]).ok();
    cluster.run(&["backup", "--to", "of-any"]).ok();
    cluster.run(&["snapshot", "--id", "3"]).fails(1, &["is a witness"]);
    cluster.run(&["backup", "--to", "of-witness", "--id", "3"]).fails(1, &["is a witness"]);

    cluster.kill(WITNESS);
    assert_eq!(cluster.member(WITNESS)["witness"], true);
    let data = cluster.data(WITNESS).display().to_string();
    assert_contains(&run(&["inspect", "--data", &data]).ok().text(), &["witness"]);
    let to = cluster.path("copy");
    for command in [
        &["backup", "--data", &data, "--to", &to][..],
        &["restore", "--from", &data, "--data", &to, "--members", &only_witness],
        &["recover", "--data", &data, "--members", &only_witness, "--accept-loss"],
        &["inspect", "--data", &data, "--try-restore"],
    ] {
        run(command).fails(2, &["is a witness"]);
    }
}

#[test]
fn witness_is_added_and_removed_but_never_doubled_or_left_alone() {
    let mut cluster = led_by_first(2, NO_ELECTION, &OPTIONS);
    cluster.run(&["put", "k", &"v".repeat(100_000)]).ok();
    cluster.run(&["snapshot"]).ok();
    let [first, second] = [3, 4].map(|id| {
        let address = cluster.moves(id);
        cluster.restart_with(id, &["--join", "--witness"]);
        address
    });
    cluster.add(3, &first);
    cluster.run(&["add", "--id", "4", "--address", &second]).fails(1, &["both witnesses"]);
    cluster.remove(3);
    cluster.add(4, &second);
    cluster.remove(2);
    cluster.run(&["remove", "--id", "1"]).fails(1, &["would be the only voter"]);
    cluster.run(&["get", "k"]).ok();
    assert_eq!(cluster.voters(), [1, 4]);
}
