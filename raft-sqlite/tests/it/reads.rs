//! Reads stop no node, and delay no command.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::{FutureExt, StreamExt};
use raft_rsm::{Begin, Context, QueryError, Raft, block_on};
use raft_sqlite::rusqlite::Connection;
use raft_sqlite::{SqlError, SqlMachine, Sqlite};
use test_cluster::{Kind, Site, connect_options};
use test_support::wait_until;

use crate::rows;

/// For each test, the number of its endless queries that run.
static RUNNING: [AtomicUsize; 4] = [const { AtomicUsize::new(0) }; 4];

/// The query of this test repeats a short statement.
const SHORT_STATEMENTS: usize = 3;

/// A command adds a row to a full-text table. A query counts them, or runs for ever if it names a test.
struct Search;

impl SqlMachine for Search {
    type Command = ();
    type Response = ();
    type Query = Option<usize>;
    type Answer = String;

    const MIGRATIONS: &[&str] = &["CREATE VIRTUAL TABLE search USING fts5 (text)"];

    fn apply(db: &Connection, _: &Context, (): ()) -> Result<(), SqlError> {
        Ok(db.execute_batch("INSERT INTO search VALUES ('bolt')")?)
    }

    fn query(db: &Connection, test: Option<usize>) -> Result<String, SqlError> {
        let Some(test) = test else { return rows(db, "SELECT count(*) FROM search ('bolt')") };
        RUNNING[test].fetch_add(1, Ordering::Relaxed);
        while test == SHORT_STATEMENTS && db.query_one("SELECT 1", [], |_| Ok(())).is_ok() {}
        let answer = rows(
            db,
            "WITH up (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM up) SELECT max(n) FROM up",
        );
        RUNNING[test].fetch_sub(1, Ordering::Relaxed);
        answer
    }
}

fn with_node(
    request_timeout: Duration,
    test: impl FnOnce(&Raft<Sqlite<Search>>, &raft_rsm::Cluster),
) {
    let mut site = Site::stopped(Kind::Files, 1, |_| Sqlite::default());
    site.set_options(move |it| it.request_timeout = request_timeout).begin(1, Begin::Anew);
    test(site.leader(), site.list());
    assert_eq!(site.running(), 1);
}

#[track_caller]
fn wait_for_running(test: usize, count: usize) {
    wait_until("the endless queries", || RUNNING[test].load(Ordering::Relaxed) == count);
}

const HOUR: Duration = Duration::from_hours(1);

#[test]
fn endless_subscription_delays_no_command_and_ends_with_its_caller() {
    with_node(HOUR, |raft, _| {
        let mut endless = raft.subscribe(&Some(0));
        assert!(endless.next().now_or_never().is_none());
        wait_for_running(0, 1);
        let mut counts = raft.subscribe(&None);
        for count in 1..=5 {
            block_on(raft.propose(())).unwrap().unwrap();
            assert_eq!(block_on(counts.next()).unwrap().unwrap().answer, Ok(count.to_string()));
        }
        drop(endless);
        wait_for_running(0, 0);
    });
}

#[test]
fn query_ends_when_its_client_disconnects() {
    with_node(HOUR, |_, list| {
        let client =
            connect_options(list).deadline(HOUR).call_timeout(HOUR).connect::<Sqlite<Search>>();
        let mut query = client.query(&Some(1)).boxed();
        wait_until("the query", || {
            assert!((&mut query).now_or_never().is_none());
            RUNNING[1].load(Ordering::Relaxed) == 1
        });
        drop(query);
        drop(client);
        wait_for_running(1, 0);
    });
}

#[test]
fn probe_of_readiness_gets_an_answer() {
    with_node(test_support::TIME_LIMIT, |raft, _| {
        block_on(raft.propose(())).unwrap().unwrap();
        assert_eq!(block_on(raft.query_nothing(raft_rsm::Consistency::Stale)), Ok(()));
    });
}

#[test]
fn query_ends_at_its_deadline() {
    with_node(Duration::from_millis(300), |raft, _| {
        for test in [2, SHORT_STATEMENTS] {
            assert_eq!(block_on(raft.query(Some(test))), Err(QueryError::TimedOut));
            wait_for_running(test, 0);
        }
    });
}
