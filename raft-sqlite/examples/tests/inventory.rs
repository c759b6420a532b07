//! Runs the inventory as processes, and in the simulator. `INVENTORY_ROUNDS` sets the number of kills,
//! and `EXAMPLE_SEEDS` the seeds.
//!
//! A node is this test program, started again with only the test `program`.

#![allow(clippy::unwrap_used, reason = "a test fails by a panic")]

#[path = "released.rs"]
mod released;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::{self, ExitCode};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use std::{env, fs, thread};

use futures::future::join_all;
use raft_rsm::testing::check_database;
use raft_rsm::{Client, NodeId, block_on};
use raft_sim::{Operation, Random, Requests, Simulation};
use raft_sqlite::Sqlite;
use raft_sqlite::rusqlite::types::Value;
use raft_sqlite::rusqlite::{Connection, OpenFlags};
use test_support::{Process, Ran, eventually, free_members};

use crate::{Command, Inventory, Query};

const LINE: &str = "INVENTORY_COMMAND_LINE";
const STOCK: u32 = 1_000_000_000;

#[test]
#[ignore = "another test runs it as a process"]
fn program() {
    let Ok(line) = env::var(LINE) else { return };
    let code = crate::service().run_with(line.split(' ').map(Into::into));
    process::exit((code != ExitCode::SUCCESS).into());
}

fn receive(item: &str, pieces: u32) -> Command {
    Command::Receive { item: item.to_owned(), pieces }
}

struct Site {
    nodes: BTreeMap<u64, Process>,
    dir: tempfile::TempDir,
    members: String,
    client: Client<Sqlite<Inventory>>,
}

impl Site {
    /// Returns a site whose nodes have addresses, but no directories yet.
    fn empty(count: u64) -> Site {
        let members = free_members(count.try_into().unwrap());
        let client = raft_rsm::connect(&members.parse().unwrap());
        Site { nodes: BTreeMap::new(), dir: tempfile::tempdir().unwrap(), members, client }
    }

    fn new(count: u64) -> Site {
        let mut site = Site::empty(count);
        for id in 1..=count {
            fs::create_dir(site.path(&format!("node{id}"))).unwrap();
            site.start(id);
        }
        site
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn command(&self, line: &str) -> process::Command {
        let mut command = process::Command::new(env::current_exe().unwrap());
        command.args(["--exact", "tests::program", "--ignored", "--nocapture"]);
        command.current_dir(self.dir.path()).env_clear().env(LINE, format!("inventory {line}"));
        command
    }

    fn node_line(&self, id: u64) -> String {
        let options = format!("--snapshot-log-bytes 64KiB --cluster {}", self.members);
        format!("node --auto --id {id} --data node{id} {options}")
    }

    fn start(&mut self, id: u64) {
        self.start_with_options(id, "");
    }

    fn start_with_options(&mut self, id: u64, options: &str) {
        self.nodes.insert(id, Process::start(&mut self.command(&(self.node_line(id) + options))));
    }

    fn stock(&self) -> i64 {
        let query = || block_on(self.client.query(&Query::Stock("bolt".to_owned()))).ok();
        eventually("the stock", query).unwrap()[0].1
    }

    /// Checks the file of a node with a connection of its own, and returns its schema and its rows.
    fn dump(&self, id: u64) -> Option<Vec<Vec<Value>>> {
        let path = self.path(&format!("node{id}/state/state.db"));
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
    fn common_dump(&self) -> Vec<Vec<Value>> {
        eventually("equal dumps", || {
            let [one, two, three] = [1, 2, 3].map(|id| self.dump(id));
            (one == two && two == three).then_some(one).flatten()
        })
    }
}

/// Sends a command until it is answered. Its name lets it take effect only once.
async fn propose(client: &Client<Sqlite<Inventory>>, name: &str, command: Command) -> Vec<i64> {
    for _ in 0..20 {
        if let Ok(response) = client.propose_once(name.as_bytes(), &command).await {
            return response.unwrap();
        }
    }
    panic!("{command:?} is not answered");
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
    let mut site = Site::new(3);
    let client = site.client.clone();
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
        eventually("further commands", || (shipped.load(Ordering::Relaxed) >= goal).then_some(()));
    };
    thread::scope(|scope| {
        scope.spawn(|| block_on(join_all((0..16).map(load))));
        let _ends_load = test_support::SetOnDrop(&is_over);
        for round in 0..rounds {
            more_commands();
            let status = |id| block_on(client.status(NodeId(id))).ok()?.leader;
            let leader = eventually("a leader", || (1..=3).find_map(status)).0;
            let killed = [vec![leader], vec![leader % 3 + 1], vec![1, 2, 3]][round % 3].clone();
            killed.iter().for_each(|id| site.nodes[id].signal("KILL"));
            killed.iter().for_each(|id| drop(site.nodes.remove(id)));
            if killed.len() == 1 {
                more_commands();
            }
            killed.iter().for_each(|id| site.start(*id));
        }
        more_commands();
    });
    let shipped = i64::try_from(shipped.into_inner()).unwrap();
    assert_eq!(site.stock(), i64::from(STOCK) - shipped);
    let dump = site.common_dump();
    let is_shipment = |row: &&Vec<Value>| row.len() == 5;
    assert_eq!(i64::try_from(dump.iter().filter(is_shipment).count()), Ok(shipped));
    println!("{rounds} rounds, {shipped} commands");
}

#[test]
fn backups_of_a_running_and_a_stopped_node_are_restored() {
    let mut site = Site::new(1);
    block_on(propose(&site.client, "stock", receive("bolt", STOCK)));
    let mut shipped = 0;
    for (backup, has_database) in [("running", false), ("stopped", true)] {
        // Only the database has the state once the snapshot is a stub.
        while block_on(site.client.status(NodeId(1))).map_or(0, |it| it.snapshot_bytes) != 1 {
            block_on(join_all((shipped..shipped + 50).map(|order| ship(&site.client, order))));
            shipped += 50;
        }
        if has_database {
            site.nodes.clear();
        }
        Ran::of(&mut site.command(&format!("backup --data node1 --to {backup}"))).ok();
        let inspected = Ran::of(&mut site.command(&format!("inspect --data {backup}"))).ok();
        assert_eq!(inspected.text().contains("state.db"), has_database, "{}", inspected.text());
        site.nodes.clear();
        if has_database {
            fs::write(site.path("node1/state/state.db"), []).unwrap();
            let refused = site.command("backup --data node1 --to empty").output().unwrap();
            let error = String::from_utf8_lossy(&refused.stderr);
            assert!(!refused.status.success() && error.contains("cannot be backed up"), "{error}");
        }
        fs::remove_dir_all(site.path("node1")).unwrap();
        let restore = format!("restore --from {backup} --data node1 --members {}", site.members);
        Ran::of(&mut site.command(&restore)).ok();
        site.start(1);
        site.client = raft_rsm::connect(&site.members.parse().unwrap());
        assert_eq!(site.stock(), i64::from(STOCK) - i64::try_from(shipped).unwrap());
    }
}

#[test]
fn plain_file_leaves_one_cluster_and_starts_another() {
    let mut site = Site::new(1);
    block_on(propose(&site.client, "stock", receive("bolt", 5)));
    Ran::of(&mut site.command(&format!("backup --plain --to plain.db --cluster {}", site.members)))
        .ok();
    site.nodes.clear();
    fs::remove_dir_all(site.path("node1")).unwrap();
    Connection::open(site.path("plain.db"))
        .unwrap()
        .execute_batch("UPDATE items SET stock = stock + 1")
        .unwrap();
    Ran::of(
        &mut site
            .command(&format!("restore --from plain.db --data node1 --members {}", site.members)),
    )
    .ok();
    site.start(1);
    site.client = raft_rsm::connect(&site.members.parse().unwrap());
    assert_eq!(site.stock(), 6);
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
