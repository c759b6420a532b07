//! The date in commands and in migrations.

use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::testing::TestCluster;
use raft_rsm::{Client, StateMachine, block_on};
use raft_sqlite::Sqlite;
use test_cluster::patient_client;

use crate::sql::migrations;
use crate::{Machine, apply, before_version_2, context};

#[test]
fn each_form_of_the_present_gives_the_date_of_the_entry() {
    let machine = &mut Machine::default();
    for (call, expected) in [
        ("CURRENT_TIMESTAMP", "2025-01-01 00:00:01"),
        ("current_date || current_time", "2025-01-0100:00:01"),
        ("date()", "2025-01-01"),
        ("datetime('NOW', 'utc', '+1 day')", "2025-01-02 00:00:01"),
        ("strftime('%s')", "1735689601"),
        ("unixepoch('subsec')", "1735689601.5"),
        ("timediff('now', '2025-01-01')", "+0000-00-00 00:00:01.500"),
        ("datetime('now', 'unixepoch')", "null"),
    ] {
        assert_eq!(apply(machine, &format!("SELECT {call}")).unwrap(), expected, "{call}");
    }
    assert!(
        apply(machine, "SELECT time('now', 'localtime')")
            .unwrap_err()
            .message
            .contains("time zone")
    );
}

#[test]
fn index_never_depends_on_the_date() {
    let machine = &mut Machine::default();
    let index = "CREATE INDEX by_day ON notes (date(text))";
    apply(machine, "INSERT INTO notes (text) VALUES ('now')").unwrap();
    assert!(apply(machine, index).unwrap_err().message.contains("read the clock"));
    apply(machine, &format!("UPDATE notes SET text = date('now')\n{index}")).unwrap();
    assert!(
        apply(machine, "INSERT INTO notes (text) VALUES ('now')")
            .unwrap_err()
            .message
            .contains("read the clock")
    );
    apply(machine, "INSERT INTO notes (text) VALUES (CURRENT_TIMESTAMP), (time('now'))").unwrap();
}

migrations!(Seeded: "CREATE TABLE events (at DEFAULT CURRENT_TIMESTAMP); INSERT INTO events DEFAULT VALUES");

#[test]
fn first_migration_waits_for_the_date() {
    let mut machine = Sqlite::<Seeded>::default();
    let mut select = || machine.apply(&context(), "SELECT at FROM events".to_owned());
    assert!(before_version_2(&mut select).unwrap_err().message.contains("needs the date"));
    assert_eq!(select().unwrap(), "2025-01-01 00:00:00");
}

#[test]
fn all_nodes_store_the_date_of_the_leader() {
    let seconds = || SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
    let began = seconds();
    let cluster = TestCluster::start(3, Sqlite::<Seeded>::default);
    let insert = "INSERT INTO events DEFAULT VALUES".to_owned();
    let client = client_of(&cluster);
    block_on(client.propose_once(b"name", &insert)).unwrap().unwrap();
    let select = "SELECT unixepoch(at) FROM events".to_owned();
    let dates = |id| {
        test_support::eventually("an answer", || {
            block_on(cluster.node(id).query(select.clone())).ok()
        })
    };
    let dates = Vec::from_iter(cluster.ids().into_iter().map(|id| dates(id).unwrap()));
    assert!(dates.iter().all(|it| *it == dates[0]), "{dates:?}");
    let is_present = |date: &&str| (began - 1..=seconds() + 1).contains(&date.parse().unwrap());
    assert_eq!(dates[0].split(' ').filter(is_present).count(), 2, "{dates:?}");
}

#[test]
fn migration_gets_the_date_despite_version_max() {
    migrations!(Stamped: "CREATE TABLE t AS SELECT 0 AS at", "UPDATE t SET at = date('now') > '2025'");
    let cluster =
        TestCluster::start_with(3, Sqlite::<Stamped>::default, |options| options.version_max = 2);
    let leader = cluster.node(cluster.wait_for_leader());
    cluster.wait_until("the second version", || leader.status().version == 2);
    let client = client_of(&cluster);
    let read = block_on(client.propose_once(b"name", &"SELECT at FROM t".to_owned()));
    assert_eq!(read, Ok(Ok("1".to_owned())));
}

fn client_of<M: StateMachine>(cluster: &TestCluster<M>) -> Client<M> {
    Client::new(cluster.network().connector(), Arc::new(ThreadRuntime::new()), patient_client())
}
