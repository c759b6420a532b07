//! Runs the inventory as processes, and in the simulator. `INVENTORY_ROUNDS` sets the number of kills,
//! and `EXAMPLE_SEEDS` the seeds.
//!
//! A node is this test program, started again with only the test `program`.

#![allow(clippy::unwrap_used, reason = "a test fails by a panic")]

#[path = "released.rs"]
mod released;

use std::mem::DropGuard;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use std::{env, fs, process, thread};

use futures::future::join_all;
use raft_rsm::testing::check_database;
use raft_rsm::{Client, Cluster, ConnectOptions, NodeId, block_on};
use raft_sim::{Operation, Random, Requests, Simulation};
use raft_sqlite::Sqlite;
use raft_sqlite::rusqlite::types::Value;
use raft_sqlite::rusqlite::{Connection, OpenFlags};
use test_support::{ProcessCluster, Ran, TIME_LIMIT, act_as_main, eventually, wait_until};

use crate::{Command, Inventory, Query};

const STOCK: u32 = 1_000_000_000;

#[test]
#[ignore = "another test runs it as a process"]
fn program() {
    act_as_main("inventory", |args| crate::service().run_with(args));
}

fn receive(item: &str, pieces: u32) -> Command {
    Command::Receive { item: item.to_owned(), pieces }
}

fn command(site: &ProcessCluster, line: &str) -> process::Command {
    site.own_program("tests::program", line)
}

fn node_line(id: usize) -> String {
    format!("node --auto --id {id} --data node{id} --snapshot-log-bytes 64KiB")
}

fn start(site: &mut ProcessCluster, id: usize) {
    site.spawn(id, &mut command(site, &node_line(id)));
}

fn start_all(count: usize) -> ProcessCluster {
    let mut site = ProcessCluster::with_directories(count);
    (1..=count).for_each(|id| start(&mut site, id));
    site
}

/// Replaces node 1 by the only node of a new cluster, which has the data of `backup`.
fn restore(site: &mut ProcessCluster, backup: &str) {
    site.lose(1);
    let line = format!("restore --from {backup} --data node1 --members {}", site.members);
    Ran::of(&mut command(site, &line)).ok();
    start(site, 1);
}

fn connect(site: &ProcessCluster) -> Client<Sqlite<Inventory>> {
    let options = ConnectOptions::new(site.members.parse::<Cluster>().unwrap());
    options.deadline(TIME_LIMIT).call_timeout(TIME_LIMIT).connect()
}

fn stock(site: &ProcessCluster) -> i64 {
    block_on(connect(site).query(&Query::Stock("bolt".to_owned()))).unwrap().unwrap()[0].1
}

/// Checks the file of a node with a connection of its own, and returns its schema and its rows.
fn dump(site: &ProcessCluster, id: usize) -> Option<Vec<Vec<Value>>> {
    let path = site.data(id).join("state/state.db");
    let file = Connection::open_with_flags(path, OpenFlags::SQLITE_OPEN_READ_ONLY).ok()?;
    let rows = |sql: &str| {
        let mut select = file.prepare(sql).ok()?;
        let columns = select.column_count();
        let rows = select.query_map([], |row| (0..columns).map(|at| row.get(at)).collect());
        rows.ok()?.collect::<Result<Vec<Vec<Value>>, _>>().ok()
    };
    assert_eq!(rows("PRAGMA integrity_check")?, [[Value::Text("ok".to_owned())]]);
    let schema = rows("SELECT sql FROM sqlite_schema ORDER BY name")?;
    Some(
        [schema, rows("SELECT rowid, * FROM items")?, rows("SELECT rowid, * FROM shipments")?]
            .concat(),
    )
}

/// Waits until three nodes have the same schema and rows, and returns these.
fn common_dump(site: &ProcessCluster) -> Vec<Vec<Value>> {
    eventually("equal dumps", || {
        let [one, two, three] = [1, 2, 3].map(|id| dump(site, id));
        (one == two && two == three).then_some(one).flatten()
    })
}

/// The client repeats the command until it is answered. Its name lets it take effect only once.
async fn propose(client: &Client<Sqlite<Inventory>>, name: &str, command: Command) -> Vec<i64> {
    client.propose_once(name.as_bytes(), &command).await.unwrap().unwrap()
}

/// Ships one bolt. A second shipment of the same order would fail.
async fn ship(client: &Client<Sqlite<Inventory>>, order: u64) {
    let order = order.to_string();
    let lines = vec![("bolt".to_owned(), 1)];
    propose(client, &order.clone(), Command::Ship { order, lines }).await;
}

#[test]
fn killed_nodes_lose_and_double_no_command() {
    let rounds = env::var("INVENTORY_ROUNDS").map_or(4, |rounds| rounds.parse().unwrap());
    let mut site = start_all(3);
    let client = connect(&site);
    let shipped = AtomicU64::new(0);
    let is_over = AtomicBool::new(false);
    block_on(propose(&client, "stock", receive("bolt", STOCK)));
    let load = |first: u64| {
        let client = &client;
        let shipped = &shipped;
        let is_over = &is_over;
        async move {
            for order in (first..).step_by(16).take_while(|_| !is_over.load(Ordering::Relaxed)) {
                ship(client, order).await;
                shipped.fetch_add(1, Ordering::Relaxed);
            }
        }
    };
    let more_commands = || {
        let goal = shipped.load(Ordering::Relaxed) + 300;
        wait_until("further commands", || shipped.load(Ordering::Relaxed) >= goal);
    };
    thread::scope(|scope| {
        scope.spawn(|| block_on(join_all((0..16).map(load))));
        let _ends_load = DropGuard::new(&is_over, |flag| flag.store(true, Ordering::Relaxed));
        for round in 0..rounds {
            more_commands();
            let status = |id| block_on(client.status(NodeId(id))).ok()?.leader;
            let leader = eventually("a leader", || (1..=3).find_map(status));
            let leader = usize::try_from(leader.0).unwrap();
            let killed = [vec![leader], vec![leader % 3 + 1], vec![1, 2, 3]][round % 3].clone();
            killed.iter().for_each(|id| site.node(*id).signal("KILL"));
            killed.iter().for_each(|id| site.kill(*id));
            if killed.len() == 1 {
                more_commands();
            }
            killed.iter().for_each(|id| start(&mut site, *id));
        }
        more_commands();
    });
    let shipped = i64::try_from(shipped.into_inner()).unwrap();
    assert_eq!(stock(&site), i64::from(STOCK) - shipped);
    let dump = common_dump(&site);
    let is_shipment = |row: &&Vec<Value>| row.len() == 5;
    assert_eq!(i64::try_from(dump.iter().filter(is_shipment).count()), Ok(shipped));
    println!("{rounds} rounds, {shipped} commands");
}

#[test]
fn backups_of_a_running_and_a_stopped_node_are_restored() {
    let mut site = start_all(1);
    block_on(propose(&connect(&site), "stock", receive("bolt", STOCK)));
    let mut shipped = 0;
    for (backup, has_database) in [("running", false), ("stopped", true)] {
        let client = connect(&site);
        // Only the database has the state once the snapshot is a stub.
        while block_on(client.status(NodeId(1))).map_or(0, |it| it.snapshot_bytes) != 1 {
            block_on(join_all((shipped..shipped + 50).map(|order| ship(&client, order))));
            shipped += 50;
        }
        if has_database {
            site.kill(1);
        }
        Ran::of(&mut command(&site, &format!("backup --data node1 --to {backup}"))).ok();
        let inspected = Ran::of(&mut command(&site, &format!("inspect --data {backup}"))).ok();
        assert_eq!(inspected.text().contains("state.db"), has_database, "{}", inspected.text());
        site.kill(1);
        if has_database {
            fs::write(site.path("node1/state/state.db"), []).unwrap();
            let refused = Ran::of(&mut command(&site, "backup --data node1 --to empty"));
            refused.fails_last(2, &["cannot be backed up"]);
        }
        restore(&mut site, backup);
        assert_eq!(stock(&site), i64::from(STOCK) - i64::try_from(shipped).unwrap());
    }
}

#[test]
fn plain_file_leaves_one_cluster_and_starts_another() {
    let mut site = start_all(1);
    block_on(propose(&connect(&site), "stock", receive("bolt", 5)));
    Ran::of(&mut command(&site, "backup --plain --to plain.db")).ok();
    let file = Connection::open(site.path("plain.db")).unwrap();
    file.execute_batch("UPDATE items SET stock = stock + 1").unwrap();
    drop(file);
    restore(&mut site, "plain.db");
    assert_eq!(stock(&site), 6);
}

#[test]
fn example_has_at_most_150_lines_and_no_glue() {
    let text = include_str!("../inventory.rs");
    assert!(text.lines().count() <= 150 && !text.contains("bookmark") && !text.contains("image"));
}

#[test]
fn machine_passes_the_conformance_test() {
    let dir = tempfile::tempdir().unwrap();
    let query = || Query::Stock("bolt".to_owned());
    check_database(dir.path(), |_| Sqlite::<Inventory>::default(), |_| receive("bolt", 1), query);
}

fn draw(random: &mut Random) -> Operation<Command, Query> {
    let mut item = || (*random.choose(&["bolt", "nut", "screw"])).to_owned();
    let first = item();
    let second = item();
    let pieces = u32::try_from(random.within(1..1000)).unwrap();
    match random.index(8) {
        0..3 => Operation::Command(receive(&first, pieces)),
        3..6 => Operation::Command(Command::Ship {
            order: random.within(0..100).to_string(),
            lines: vec![(first, pieces), (second, 1)],
        }),
        6 => Operation::Query(Query::Stock(first)),
        _ => Operation::Query(Query::Bestsellers),
    }
}

#[test]
fn simulator_finds_no_violation() {
    let seeds = env::var("EXAMPLE_SEEDS").unwrap_or_else(|_| "0..3".to_owned());
    let (first, end) = seeds.split_once("..").unwrap();
    let mut commits = 0;
    for seed in first.parse().unwrap()..end.parse().unwrap() {
        let simulation = Simulation::new(seed).operations(60).duration(Duration::from_secs(20));
        let report =
            simulation.machine(Sqlite::<Inventory>::default).workload(Requests::new(draw)).run();
        let report = report.unwrap_or_else(|failure| panic!("{failure}"));
        assert!(report.undecided.is_none(), "seed {seed} has no verdict");
        commits += report.counts.workload.get("commits of databases").copied().unwrap_or(0);
    }
    assert!(commits > 0);
    println!("{commits} commits");
}
