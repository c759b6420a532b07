//! The manual's rolling restart, under load, with a state that takes long to restore.

use std::mem::DropGuard;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering::SeqCst};
use std::thread;
use std::time::Duration;

use futures::{FutureExt, StreamExt};
use raft_rsm::{Client, Cluster, block_on};
use test_cluster::connect_options;
use test_support::{ProcessCluster, eventually, free_address, short_or_long, wait_until};

use crate::http::client as http;
use crate::processes::{Counter, Programs, Query, RESTORE_SECONDS, Run};

const TOTAL: &str = r#""Total""#;

#[test]
fn rolling_restart_fails_no_request() {
    let mut site = ProcessCluster::with_directories(3);
    let ports = [(); 3].map(|()| free_address());
    let start = |site: &mut ProcessCluster, id: usize, restore_seconds: u64| {
        let mut command = site.node_command(id, &format!("--auto --http {}", ports[id - 1]));
        site.spawn(id, command.env(RESTORE_SECONDS, restore_seconds.to_string()));
    };
    let wait_until_safe = |site: &ProcessCluster| {
        wait_until("the check", || site.raftctl("status --check").run().code == Some(0));
    };
    (1..=3).for_each(|id| start(&mut site, id, 0));
    let client = connect_options(site.members.parse::<Cluster>().unwrap()).connect::<Counter>();
    assert_eq!(block_on(client.propose(&1)), Ok(1));
    wait_until_safe(&site);
    site.raftctl("snapshot --json").json();

    let leader = |site: &ProcessCluster| {
        let members = || site.raftctl("members --json").json();
        usize::try_from(eventually("a leader", || members()["leader"].as_u64())).unwrap()
    };
    let first_leader = leader(&site);
    let mut order = [1, 2, 3];
    order.sort_by_key(|id| first_leader == *id);
    for round in 0..short_or_long(3, 20) {
        // After one pass in the manual's order, each restart hits the leader, which is the hard case.
        let (id, restore_seconds) = match order.get(round) {
            Some(id) => (*id, short_or_long(1, 20)),
            None => (leader(&site), 1),
        };
        let staying = (1..=3).filter(|other| *other != id);
        let staying = staying.map(|other| http::Client::new(ports[other - 1].parse().unwrap()));
        under_load(&client, &Vec::from_iter(staying), || {
            site.terminate(id);
            start(&mut site, id, restore_seconds);
            wait_until_safe(&site);
            assert!(site.node(id).logged().contains("restored the state"));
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
    let mut updates = thread::scope(|scope| {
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
        let ends_load = DropGuard::new(is_over, |flag| flag.store(true, SeqCst));
        restart();
        drop(ends_load);
        subscriber.join().unwrap()
    });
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
