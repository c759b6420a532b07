//! The traffic of a cluster without clients.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use raft_sim::Simulation;
use raft_sim::registers::{Registers, Write};

use super::harness::{SECOND, run, unchanged};

/// The time in seconds after which a leader is elected and all nodes know it.
const SETTLED_AFTER: f64 = 5.0;

/// Counts a line of the trace after `SETTLED_AFTER`: a packet by its kind, any other event by its
/// text.
fn count(line: &str, counts: &mut BTreeMap<String, u64>) {
    let Some((at, what)) = line.trim_start().split_once(' ') else { return };
    if at.parse::<f64>().is_ok_and(|at| at < SETTLED_AFTER) {
        return;
    }
    let kind = match what.split_once(": ") {
        Some((_, what)) => what.split(' ').next().unwrap_or(""),
        None if what.contains(" <- #") => "delivered",
        None => what,
    };
    *counts.entry(kind.to_owned()).or_default() += 1;
}

#[test]
fn idle_cluster_sends_heartbeats_and_writes_nothing() {
    let idle_seconds: u32 = test_support::short_or_long(100, 1000);
    let counts = Arc::new(Mutex::new(BTreeMap::new()));
    let all = Arc::clone(&counts);
    let trace = Arc::new(move |line: &str| count(line, &mut all.lock().unwrap()));
    let simulation = Simulation::new(11).nodes(3).machine(Registers::default).trace(trace);
    let report = simulation.scenario(
        |_| {},
        |cluster| async move {
            let settled_after = std::time::Duration::from_secs_f64(SETTLED_AFTER);
            cluster.sleep(settled_after + SECOND * idle_seconds).await;
            assert!(cluster.leader().is_some());
        },
    );
    report.unwrap();
    let counts = std::mem::take(&mut *counts.lock().unwrap());
    // The leader sends ten heartbeats per second to each of two followers.
    let expected = u64::from(idle_seconds) * 10 * 2;
    let near = |kind: &str, expected: u64| {
        let count = counts.get(kind).copied().unwrap_or(0);
        assert!(count.abs_diff(expected) <= expected / 100, "{kind}: {count} of {expected}");
    };
    near("Heartbeat", expected);
    near("HeartbeatResponse", expected);
    near("delivered", expected * 2);
    assert_eq!(counts.len(), 3, "{counts:?}");
}

#[test]
fn only_two_checks_follow_the_last_command() {
    run(3, 0..3, Registers::default, unchanged, |harness| async move {
        let leader = harness.one_leader().await;
        harness.sleep(5 * SECOND).await;
        let last = || harness.cluster.status(leader).unwrap().last.index.0;
        let before = last();
        harness.propose(leader, Write { register: 0, version: 0, value: vec![1] });
        harness.sleep(5 * SECOND).await;
        assert_eq!(last() - before, 3);
        // A follower that returns reports its results again, but they are no news.
        let follower = harness.after(leader, 1);
        harness.crash(follower);
        harness.start(follower);
        harness.sleep(100 * SECOND).await;
        assert_eq!(last() - before, 3);
        assert!(harness.connected().iter().all(|it| it.responses_compared == Some(it.commit)));
    });
}
