//! Runs the store as processes, and in the simulator.
#![allow(clippy::unwrap_used, reason = "a test fails by a panic")]

mod released;

use std::collections::BTreeSet;
use std::pin::pin;
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::{join_all, join3, select};
use raft_rsm::NodeId;
use raft_rsm::host::GroupId;
use raft_sim::hosts::{Counts, Setup, World, run_seeds};
use shard_example::{Clerk, Store, add_machines};
use test_support::{Process, Ran, ServiceCluster, TestDir, wait_until};

const PROGRAM: &str = env!("CARGO_BIN_EXE_shard-example");
const KEYS: usize = 8;

/// Returns hosts that have neither started nor got their directories.
fn hosts(program: &str, count: usize) -> ServiceCluster {
    let mut hosts = ServiceCluster::new(program, count, &[]);
    hosts.node_name = "host";
    hosts
}

fn single_host() -> ServiceCluster {
    let mut host = hosts(PROGRAM, 1);
    host.test_dir().create_data(1);
    host.restart_with(1, &["--cluster-id", "0000000000000001"]);
    host
}

#[track_caller]
fn run(hosts: &ServiceCluster, line: &str) -> Ran {
    hosts.run(&Vec::from_iter(line.split(' ')))
}

#[test]
fn demo_ends_with_each_key_as_written() {
    let dir = TestDir::create();
    let mut demo = Command::new(PROGRAM);
    // The hosts would not start with these variables.
    demo.envs([("RAFT_TLS", "missing"), ("RAFT_CONFIG", "missing")]);
    let text = Ran::of(demo.arg("demo").env("TMPDIR", dir.path())).ok().text().to_owned();
    assert_eq!(dir.path().read_dir().unwrap().count(), 0);
    assert!(text.contains("group 3: 21 shards") && text.contains("keys are as written"), "{text}");
}

#[test]
fn commands_work_with_the_key_of_the_host() {
    let mut host = hosts(PROGRAM, 1);
    run(&host, "key cluster.key").ok();
    host.test_dir().create_data(1);
    let key = host.path("cluster.key");
    host.restart_with(1, &["--cluster-id", "0000000000000001", "--tls", &key]);
    let with_key = |line: &str| run(&host, &format!("{line} --tls cluster.key")).ok();
    for line in ["init --on 1", "join 1 --on 1", "put a b"] {
        with_key(line);
    }
    assert_eq!(with_key("get a").text(), "b\n");
    let refused = run(&host, "get a");
    refused.fails(2, &["requires TLS"]);
    assert!(!refused.stderr.contains("may or may not"), "{refused:?}");
}

#[test]
fn commands_move_a_shard_of_several_chunks() {
    let host = single_host();
    let fails = |line: &str, code, words| run(&host, line).fails_last(code, &[words]);
    let run = |line: &str| run(&host, line).ok().text().to_owned();
    fails("get a", 2, "`init` creates");
    run("init --on 1");
    fails("get a", 2, "add one with `join`");
    run("join 1 --on 1");
    fails("get a", 1, "");
    fails("leave 1", 2, "the last one");
    fails("leave 0", 2, "has not joined");

    let in_one_shard = |key: &String| crc32fast::hash(key.as_bytes()).is_multiple_of(64);
    let keys: Vec<_> = (0..).map(|it: u32| it.to_string()).filter(in_one_shard).take(5).collect();
    let long = "x".repeat(40_000);
    keys.iter().for_each(|key| drop(run(&format!("put {key} {key}{long}"))));
    fails(&format!("append {} {long}", keys[0]), 2, "at most 65536 bytes");
    run("join 2 --on 1");
    assert!(run("status --json").contains(r#"{"group":2,"shards":32}"#));
    run("leave 1");
    keys.iter().for_each(|key| assert!(run(&format!("get {key}")) == format!("{key}{long}\n")));
}

#[test]
fn store_finds_groups_that_were_restored_under_new_ids() {
    let host = single_host();
    let fails = |line: &str, code, words| run(&host, line).fails_last(code, &[words]);
    let run = |line: &str| run(&host, line).ok().text().to_owned();
    ["init --on 1", "join 1 --on 1", "join 2 --on 1"].into_iter().for_each(|line| drop(run(line)));
    (0..KEYS).for_each(|key| drop(run(&format!("put {key} value{key}"))));
    run("group backup --all --to all");
    (0..3).for_each(|id| drop(run(&format!("group restore 1{id} --from all/{id}"))));
    fails("join 11 --on 1", 2, "run `group destroy 1` first");
    run("group destroy 0-2 --yes");
    ["join 12 --on 1", "join 11 --on 1", "leave 1"].into_iter().for_each(|line| drop(run(line)));
    assert_eq!(run("status"), "group 11: 32 shards\ngroup 12: 32 shards\n");
    (0..KEYS).for_each(|key| assert_eq!(run(&format!("get {key}")), format!("value{key}\n")));
}

/// Returns a store whose groups 1 and 2 both have keys.
fn store_of_two_groups() -> ServiceCluster {
    let host = single_host();
    ["init --on 1", "join 1 --on 1", "join 2 --on 1"]
        .into_iter()
        .for_each(|line| drop(run(&host, line).ok()));
    (0..KEYS).for_each(|key| drop(run(&host, &format!("put {key} value{key}")).ok()));
    host
}

#[track_caller]
fn assert_restores_all_keys(backup: &str) {
    let mut host = hosts(PROGRAM, 1);
    host.test_dir().create_data(1);
    host.restart_with(1, &["--cluster-id", "0000000000000002"]);
    host.run(&["group", "restore", "--all", "--from", backup]).ok();
    run(&host, "join 9 --on 1").ok();
    (0..KEYS).for_each(|key| {
        assert_eq!(run(&host, &format!("get {key}")).ok().text(), format!("value{key}\n"))
    });
}

#[test]
fn backup_that_continues_after_a_move_restores_all_keys() {
    let host = store_of_two_groups();
    run(&host, "group backup --all --to all").ok();
    // An interrupted backup lacks these.
    std::fs::remove_file(host.path("all/groups")).unwrap();
    std::fs::remove_dir_all(host.path("all/1")).unwrap();
    run(&host, "leave 2").ok();
    run(&host, "join 3 --on 1").ok();
    run(&host, "group backup --all --to all").ok();
    assert_restores_all_keys(&host.path("all"));
}

#[test]
fn backup_during_moves_fails_or_restores_all_keys() {
    let host = store_of_two_groups();
    let mut join = Process::start(&mut host.command(&["join", "3", "--on", "1"]));
    wait_until("shards move", || {
        run(&host, "status").ok().text().contains("moving") || !join.runs()
    });
    let backup = run(&host, "group backup --all --to all");
    join.end().ok();
    if backup.code != Some(0) {
        assert!(backup.stderr.contains("group 0, which coordinates moves"), "{backup:?}");
        run(&host, "group backup --all --to all").ok();
    }
    assert_restores_all_keys(&host.path("all"));
}

/// An answer, which says that the value of `key` had `bytes` bytes, and ended with `end`.
struct Seen {
    key: usize,
    bytes: usize,
    end: String,
}

/// Values only grow. So the history is linearizable if all answers fit the final values, and no answer shows a
/// shorter value than one that had arrived before its call.
async fn use_keys(world: &World, number: u64, seen: &Mutex<Vec<Seen>>) {
    let mut random = world.random(&format!("user {number}"));
    let mut clerk = Clerk::new(
        Store::new(world.client(number)),
        world.client_runtime(&format!("clerk {number}")),
    );
    for count in (0..).take_while(|_: &u32| world.is_busy()) {
        world.pause(&mut random, 60).await;
        let key = random.index(KEYS);
        let text = format!("{number}.{count},");
        let lengths =
            |seen: &[Seen]| seen.iter().filter(|it| it.key == key).map(|it| it.bytes).max();
        let mut least = lengths(&seen.lock().unwrap()).unwrap_or(0);
        let name = key.to_string();
        let answer = if random.chance(0.7) {
            least += text.len();
            clerk.append(&name, &text).await.map(|bytes| (bytes, text))
        } else {
            clerk.get(&name).await.map(Option::unwrap_or_default).map(|value| (value.len(), value))
        };
        if let Ok((bytes, end)) = answer {
            assert!(bytes >= least, "key {key} had {least} bytes, and then {bytes}");
            seen.lock().unwrap().push(Seen { key, bytes, end });
            world.count("answers");
        }
    }
}

fn hosts_of(world: &World, name: impl std::fmt::Display) -> Vec<NodeId> {
    let mut hosts = world.ids.clone();
    world.random(&format!("hosts {name}")).shuffle(&mut hosts);
    hosts[..3].to_vec()
}

/// Two operators work at the same time, and some of their calls are dropped halfway.
async fn operate(world: &World, number: u64) {
    let hosts = world.client(number);
    let mut random = world.random(&format!("operator {number}"));
    let store = Store::new(hosts.clone());
    while store.init(&hosts_of(world, 0)).await.is_err() {}
    while world.is_busy() {
        // An id cannot return after it has left, so the ids grow.
        let group = GroupId(world.now().as_secs() / 2 + random.within(1..4));
        let kind = *random.choose(&["join", "join", "leave", "place"]);
        let earlier = GroupId(group.0 - 1);
        let other_hosts = hosts_of(world, random.next());
        let operation = async {
            match kind {
                "join" => store.join(group, &hosts_of(world, group)).await.is_ok(),
                "leave" => store.leave(earlier).await.is_ok(),
                _ => hosts.place(earlier, &other_hosts).await.is_ok(),
            }
        };
        if world.briefly(operation).await == Some(true) {
            world.count(kind);
        }
        world.pause(&mut random, 600).await;
    }
}

async fn story(world: Arc<World>) {
    let world = &*world;
    let seen = Mutex::default();
    let users = join_all((0..4).map(|number| use_keys(world, number, &seen)));
    join3(users, join_all((4..6).map(|number| operate(world, number))), world.faults()).await;
    world.sleep(Duration::from_secs(1)).await;
    select(pin!(check_store(world, &seen)), pin!(world.end_needless_verifications())).await;
}

async fn check_store(world: &World, seen: &Mutex<Vec<Seen>>) {
    let store = Store::new(world.patient_client());
    store.join(GroupId(100), &hosts_of(world, 100)).await.unwrap();
    let (counts, is_moving) = store.distribution().await.unwrap();
    let share = 64 / counts.len();
    assert!(!is_moving && counts.values().all(|it| (share..=share + 1).contains(it)), "{counts:?}");

    let mut clerk = Clerk::new(store, world.client_runtime("the last clerk"));
    for key in 0..KEYS {
        let value = clerk.get(&key.to_string()).await.unwrap().unwrap_or_default();
        let mut appended = BTreeSet::new();
        assert!(value.split(',').all(|it| appended.insert(it)), "an append is doubled: {value}");
        for Seen { bytes, end, .. } in seen.lock().unwrap().iter().filter(|it| it.key == key) {
            assert!(
                value.get(..*bytes).is_some_and(|it| it.ends_with(end)),
                "{end} is lost: {value}"
            );
        }
    }
}

fn simulate(seed: u64) -> Result<Counts, String> {
    World::run(Setup::draw(seed), Box::new(|host, _, _| add_machines(host)), story)
}

#[test]
fn store_is_linearizable_in_the_first_seeds() {
    for seed in 0..3 {
        simulate(seed).unwrap_or_else(|problem| panic!("seed {seed}: {problem}"));
    }
}

/// This also asserts that each kind of fault and of work occurs, which takes 40 seeds.
#[test]
#[ignore = "it takes long, so .ci/long runs it"]
fn simulated_store_is_linearizable_while_shards_move() {
    run_seeds(&["answers", "join", "leave", "place"], simulate);
}
