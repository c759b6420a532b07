//! Tests that acknowledged writes survive crashes.

use std::sync::{Arc, Mutex};

use futures::StreamExt;
use kv_example::clerk::Clerk;
use kv_example::connect::{connect, with_deadline};
use kv_example::store::Version;
use test_support::{TIME_LIMIT, wait_until};

use crate::process::start_cluster;

#[test]
#[cfg_attr(windows, ignore = "it needs signals")]
fn node_stops_on_signal_and_restarts() {
    let mut cluster = start_cluster(1, &[]);
    cluster.run(&["put", "k", "v"]).ok();
    for name in ["TERM", "INT"] {
        cluster.node(1).signal(name);
        let logged = cluster.node(1).logged();
        assert_eq!(cluster.node(1).wait(), 0, "{logged}");
        cluster.restart(1);
        assert_eq!(cluster.run(&["get", "k"]).ok().text(), "v\n");
    }
}

/// `KILL_ROUNDS` sets the number of rounds.
#[test]
fn rounds_of_kills_under_load_lose_no_write() {
    let rounds = std::env::var("KILL_ROUNDS").map_or(7, |rounds| rounds.parse().unwrap());
    let mut cluster = start_cluster(3, &["--snapshot-log-bytes", "50000"]);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let _entered = runtime.enter();
    let client = connect(&cluster.members.parse().unwrap(), with_deadline(TIME_LIMIT)).unwrap();
    let clerk = Arc::new(Clerk::new(client));
    let acknowledged = Arc::new(Mutex::new(Vec::new()));
    for writer in 0..16 {
        let clerk = Arc::clone(&clerk);
        let acknowledged = Arc::clone(&acknowledged);
        runtime.spawn(async move {
            for key in (0_u64..).map(|number| format!("{writer}-{number}")) {
                if clerk.put(&key, key.clone().into(), Version::ABSENT).await.is_ok() {
                    acknowledged.lock().unwrap().push(key);
                }
            }
        });
    }
    let count = || acknowledged.lock().unwrap().len();
    for round in 0..rounds {
        let before = count();
        wait_until("more writes succeed", || count() > before + 100);
        // Seven rounds kill each possible set of nodes.
        let victims = (1..=3).filter(|id| (round % 7 + 1) >> (id - 1) & 1 == 1);
        victims.clone().for_each(|id| cluster.kill(id));
        victims.for_each(|id| cluster.restart(id));
    }
    let keys = acknowledged.lock().unwrap().clone();
    println!("{rounds} rounds, {} acknowledged writes", keys.len());
    runtime.block_on(futures::stream::iter(keys).for_each_concurrent(64, async |key| {
        let found = clerk.get(&key).await.unwrap();
        assert_eq!(found.map(|found| found.value), Some(key.into()));
    }));
}
