//! Durability across crashes.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use raft_rsm::raft_core::NodeId;
use raft_sim::Simulation;
use raft_sim::event::Crash;
use raft_sim::registers::Registers;

use super::harness::{Harness, MS, SECOND};
use super::ledger::{Ledger, raft, reliable, unreliable};

fn start_all(harness: &Harness<Ledger>, ids: &[NodeId]) {
    ids.iter().for_each(|id| harness.start(*id));
}

/// Waits until all nodes have applied this number of commands.
async fn applied(harness: &Harness<Ledger>, commands: usize) {
    let until = harness.now() + 10 * SECOND;
    while harness.ids().into_iter().any(|id| harness.numbers(id).len() < commands) {
        assert!(harness.now() < until, "not all nodes apply {commands} commands");
        harness.sleep(MS * 10).await;
    }
}

#[test]
fn persist1_keeps_committed_entries_after_crashes() {
    raft(3, 0..20, |harness| async move {
        harness.commit(3).await;
        harness.crash_all(&harness.ids());
        start_all(&harness, &harness.ids());
        harness.commit(3).await;

        let leader = harness.one_leader().await;
        harness.crash(leader);
        harness.start(leader);
        harness.commit(3).await;

        let leader = harness.one_leader().await;
        harness.crash(leader);
        let place = harness.commit(2).await;
        harness.start(leader);
        applied(&harness, place).await;

        let follower = harness.after(harness.one_leader().await, 1);
        harness.crash(follower);
        harness.commit(2).await;
        harness.start(follower);
        assert_eq!(harness.commit(3).await, 6);
    });
}

#[test]
fn persist2_keeps_committed_entries_in_any_restart_order() {
    raft(5, 0..20, |harness| async move {
        for _ in 0..5 {
            harness.commit(5).await;
            let leader = harness.one_leader().await;
            let [one, two, three, four] = [1, 2, 3, 4].map(|steps| harness.after(leader, steps));
            harness.crash_all(&[one, two]);
            harness.commit(3).await;
            harness.crash_all(&[leader, three, four]);

            start_all(&harness, &[one, two]);
            harness.sleep(SECOND).await;
            harness.assert_no_leader();
            harness.start(three);
            harness.commit(3).await;
            start_all(&harness, &[four, leader]);
        }
        // Each of the five rounds committed three commands, so this command is the sixteenth.
        assert_eq!(harness.commit(5).await, 16);
    });
}

#[test]
fn persist3_commits_with_reconnected_and_restarted_node() {
    raft(3, 0..20, |harness| async move {
        harness.commit(3).await;
        let leader = harness.one_leader().await;
        let [one, two] = [1, 2].map(|steps| harness.after(leader, steps));
        harness.cut(two);
        harness.commit(2).await;
        harness.crash_all(&[leader, one]);
        harness.connect(two);
        harness.start(leader);
        harness.commit(2).await;
        harness.start(one);
        assert_eq!(harness.commit(3).await, 4);
    });
}

#[test]
fn unreliable_agree_commits_concurrent_commands() {
    raft(5, 0..5, |harness| async move {
        harness.set_conditions(unreliable());
        for _ in 0..49 {
            let five = (0..5).map(|_| harness.commit(1));
            futures::future::join_all(five).await;
        }
        harness.set_conditions(reliable());
        harness.commit(5).await;
    });
}

#[test]
fn churn_keeps_committed_commands_on_reliable_network() {
    raft(5, 0..5, |harness| async move { churn(harness).await });
}

#[test]
fn churn_keeps_committed_commands_on_unreliable_network() {
    raft(5, 0..5, |harness| async move {
        harness.set_conditions(unreliable());
        churn(harness).await;
    });
}

/// Three clients propose at all nodes while nodes are cut off, crash and return.
async fn churn(harness: Harness<Ledger>) {
    let is_over = Arc::new(AtomicBool::new(false));
    let seen = Arc::new(Mutex::new(Vec::new()));
    for number in 0..3 {
        let harness = harness.clone();
        let is_over = Arc::clone(&is_over);
        let seen = Arc::clone(&seen);
        harness.clone().spawn(async move {
            while !is_over.load(Ordering::Relaxed) {
                if let Some(number) = propose_anywhere(&harness).await {
                    seen.lock().unwrap().push(number);
                }
                harness.sleep(MS * (79 + 17 * number)).await;
            }
        });
    }
    for _ in 0..20 {
        if harness.draw(|random| random.chance(0.2)) {
            harness.cut(harness.draw_node());
        }
        if harness.draw(|random| random.chance(0.5)) {
            let id = harness.draw_node();
            harness.start(id);
            harness.connect(id);
        }
        if harness.draw(|random| random.chance(0.2)) {
            harness.crash(harness.draw_node());
        }
        harness.sleep(MS * 700).await;
    }
    harness.set_conditions(reliable());
    start_all(&harness, &harness.ids());
    harness.connect_all();
    harness.sleep(SECOND).await;
    is_over.store(true, Ordering::Relaxed);
    harness.sleep(SECOND).await;
    harness.commit(5).await;
    let seen = seen.lock().unwrap().clone();
    assert!(seen.len() >= 20, "only {} commands in 14 s", seen.len());
    for id in harness.ids() {
        let numbers = harness.numbers(id);
        for number in &seen {
            assert!(numbers.contains(number), "node {id} lacks {number}");
        }
    }
}

/// Proposes a new command at all nodes, and returns its number if it is soon committed.
async fn propose_anywhere(harness: &Harness<Ledger>) -> Option<u64> {
    let number = harness.fresh();
    let mut taken = Vec::new();
    for id in harness.ids() {
        taken.extend(harness.accepted(id, (number, Vec::new())).await);
    }
    if taken.is_empty() {
        return None;
    }
    for pause in [10, 20, 50, 100, 200] {
        if taken.iter().any(|proposal| proposal.is_done()) || harness.copies(number) > 0 {
            return Some(number);
        }
        harness.sleep(MS * pause).await;
    }
    None
}

#[test]
fn mark_of_idle_log_survives_power_loss() {
    for seed in 0..20 {
        let simulation = Simulation::new(seed).nodes(1).machine(Registers::default);
        let report = simulation.scenario(
            |_| (),
            |cluster| async move {
                cluster.sleep(2 * SECOND).await;
                let node = cluster.leader().unwrap();
                let mark = || cluster.disk(node).read_file("/data/synced".as_ref()).unwrap();
                let before = mark();
                cluster.crash(node, Crash::PowerLost);
                assert_eq!(mark(), before);
            },
        );
        report.unwrap();
    }
}
