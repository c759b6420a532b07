//! Tests that acknowledged writes survive crashes.

use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex};

use futures::StreamExt;
use kv_example::clerk::Clerk;
use kv_example::connect::{connect, with_deadline};
use kv_example::store::Version;
use kv_example::text::{self, Import};
use test_support::{TIME_LIMIT, eventually, wait_until};

use crate::process::start_cluster;

/// Returns different lines of many lengths.
fn text(lines: usize) -> Vec<u8> {
    (0..lines)
        .flat_map(|line| format!("{line}: {}\n", "lorem ipsum ".repeat(line % 17)).into_bytes())
        .collect()
}

/// Imports `text`, with up to 64 lines at a time that are not acknowledged yet. Calls `at_half`
/// once, when half of the lines are acknowledged.
fn import(members: &str, text: &[u8], at_half: impl FnOnce() + Send) {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let statistics = text::statistics(&mut { text }).unwrap();
    let at_half = Mutex::new(Some(at_half));
    let progress = |done| {
        if done >= statistics.lines / 2
            && let Some(at_half) = at_half.lock().unwrap().take()
        {
            at_half();
        }
    };
    let imported = runtime.block_on(async {
        let members = members.parse().unwrap();
        let clerk = Clerk::new(connect(&members, with_deadline(TIME_LIMIT)).unwrap());
        let window = NonZeroUsize::new(64).unwrap();
        Import { clerk: &clerk, statistics, window, progress: &progress }.run(text).await
    });
    let imported = imported.unwrap();
    assert_eq!(imported.written + imported.present, statistics.lines);
}

#[test]
fn acknowledged_writes_survive_crash_of_all_nodes() {
    let text = text(2_000);
    let mut cluster = start_cluster(3, &[]);
    let leader = cluster.leader();
    let members = cluster.members.clone();
    import(&members, &text, || cluster.kill(leader));
    cluster.restart(leader);
    for id in 1..=3 {
        cluster.kill(id);
    }
    for id in 1..=3 {
        cluster.restart(id);
    }
    assert!(cluster.run(&["export"]).ok().stdout == text, "the export differs from the file");
}

#[test]
fn lagging_node_gets_snapshot_and_keeps_it() {
    let text = text(3_000);
    let mut cluster = start_cluster(3, &["--snapshot-log-bytes", "50000"]);
    let leader = cluster.leader();
    let missing = leader % 3 + 1;
    cluster.kill(missing);
    let members = cluster.members.clone();
    import(&members, &text, || {});
    cluster.restart(missing);
    let last = cluster.status()[leader - 1]["commit"].as_u64().unwrap();
    eventually("the node has caught up", || {
        let status = cluster.status().swap_remove(missing - 1);
        let snapshot = status["snapshot"]["index"].as_u64()?;
        (status["applied"].as_u64()? >= last && snapshot > 0).then_some(())
    });
    // After the leader is killed, there is a majority only if the restarted node takes part.
    cluster.kill(leader);
    assert!(cluster.run(&["export"]).ok().stdout == text, "the export differs from the file");
    cluster.restart(missing);
    assert!(cluster.run(&["export"]).ok().stdout == text, "the export differs after a restart");
}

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
