//! The manual's rolling restart, under load, with a state that takes long to restore.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::SeqCst};
use std::thread;
use std::time::Duration;

use futures::{FutureExt, StreamExt};
use raft_rsm::{Client, Cluster, ConnectOptions, block_on};
use test_support::{TIME_LIMIT, eventually, free_address, short_or_long};

use crate::http::client as http;
use crate::processes::{Counter, Query, RESTORE_SECONDS, Site};

const TOTAL: &str = r#""Total""#;

#[test]
fn rolling_restart_fails_no_request() {
    let site = Site::new(3);
    let list = site.list(3);
    let ports = [(); 3].map(|()| free_address());
    let start = |id: usize, restore_seconds: u64| {
        let port = &ports[id - 1];
        // A busy machine must not cause an election.
        let line = format!(
            "node --auto --id {id} --data node{id} --cluster {list} --http {port} --election-timeout-ms 2000"
        );
        let seconds = restore_seconds.to_string();
        site.start(&format!("node{id}"), site.service(&line).env(RESTORE_SECONDS, seconds))
    };
    let operator = |command: &str| site.raftctl(&format!("{command} --cluster {list}"));
    let wait_until_safe = || {
        let is_safe = || site.run(&mut operator("status --check"), "").0 == 0;
        eventually("the check", || is_safe().then_some(()));
    };
    let mut nodes = [1, 2, 3].map(|id| start(id, 0));
    let cluster: Cluster = list.parse().unwrap();
    let options = ConnectOptions::new(&cluster).deadline(TIME_LIMIT).call_timeout(TIME_LIMIT);
    let client = options.connect::<Counter>();
    assert_eq!(block_on(client.propose(&1)), Ok(1));
    wait_until_safe();
    site.json(&mut operator("snapshot --json"));

    let leader = || {
        let members = || site.json(&mut operator("members --json"));
        usize::try_from(eventually("a leader", || members()["leader"].as_u64())).unwrap()
    };
    let first_leader = leader();
    let mut order = [1, 2, 3];
    order.sort_by_key(|id| first_leader == *id);
    for round in 0..short_or_long(3, 20) {
        // After one pass in the manual's order, each restart hits the leader, which is the hard case.
        let (id, restore_seconds) = match order.get(round) {
            Some(id) => (*id, short_or_long(1, 20)),
            None => (leader(), 1),
        };
        let staying = (1..=3).filter(|other| *other != id);
        let staying = staying.map(|other| http::Client::new(ports[other - 1].parse().unwrap()));
        under_load(&client, &Vec::from_iter(staying), || {
            assert_eq!(nodes[id - 1].terminate(), 0);
            nodes[id - 1] = start(id, restore_seconds);
            wait_until_safe();
            assert!(site.read(&format!("node{id}.log")).contains("restored the state"));
        });
    }
}

/// Runs `restart` beside each kind of request. Subscriptions that were open before must deliver the last write.
fn under_load(client: &Client<Counter>, staying: &[http::Client], restart: impl FnOnce()) {
    let subscribe = || client.subscribe(&Query::Total);
    let subscribe_at = |node: &http::Client| node.post("/v1/subscriptions", TOTAL);
    let streams = Vec::from_iter(staying.iter().map(subscribe_at));
    let total = &AtomicI64::new(block_on(client.query(&Query::Total)).unwrap());
    // The commands have no session, so the client cannot repeat one whose outcome is in doubt.
    let write = || {
        let written = block_on(client.propose(&1));
        assert_eq!(written, Ok(total.fetch_add(1, SeqCst) + 1));
        written.unwrap()
    };
    let is_over = &AtomicBool::new(false);
    let repeat = &|request: &dyn Fn() -> i64| {
        while !is_over.load(SeqCst) {
            let least = total.load(SeqCst);
            assert!(request() >= least);
            thread::sleep(Duration::from_millis(5));
        }
    };
    let (mut updates, restarted) = thread::scope(|scope| {
        let subscriber = scope.spawn(|| {
            let mut updates = subscribe();
            while !is_over.load(SeqCst) {
                if let Some(update) = updates.next().now_or_never() {
                    update.unwrap().unwrap();
                }
                thread::sleep(Duration::from_millis(5));
            }
            updates
        });
        scope.spawn(|| repeat(&write));
        scope.spawn(|| repeat(&|| block_on(client.query(&Query::Total)).unwrap()));
        scope.spawn(|| repeat(&|| block_on(subscribe().next()).unwrap().unwrap().answer));
        for node in staying {
            for (path, body) in [("/v1/commands", "0"), ("/v1/queries", TOTAL)] {
                scope.spawn(move || repeat(&|| node.post(path, body).json(200).as_i64().unwrap()));
            }
            scope.spawn(move || repeat(&|| next_total(&mut subscribe_at(node))));
        }
        let restarted = catch_unwind(AssertUnwindSafe(restart));
        is_over.store(true, SeqCst);
        (subscriber.join().unwrap(), restarted)
    });
    restarted.unwrap();
    let last = write();
    while block_on(updates.next()).unwrap().unwrap().answer < last {}
    for mut stream in streams {
        while next_total(&mut stream) < last {}
    }
}

fn next_total(stream: &mut http::Response) -> i64 {
    let event = stream.event().unwrap();
    event.data.as_i64().unwrap_or_else(|| panic!("{event:?}"))
}
