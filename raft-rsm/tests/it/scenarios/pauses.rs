//! Leaders that are paused and resume with an outdated view of the time, while the clocks of the
//! nodes differ.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use raft_rsm::raft_core::NodeId;
use raft_sim::NodeSetup;
use raft_sim::runtime::Clock;

use super::harness::{Harness, MS, SECOND};
use super::ledger::{Ledger, raft_with};

/// The clocks differ by up to 10 %, and start at different times.
pub(super) fn set_up(seed: u64, setup: &mut NodeSetup) {
    let drifts_ppm = [0, 50_000, -50_000, 500, -500];
    let id = setup.options.core.id.0;
    let drift_ppm = drifts_ppm[usize::try_from((seed + id) % 5).unwrap()];
    setup.clock = Clock { origin: SECOND * u32::try_from(id * 1000).unwrap(), drift_ppm };
}

/// The numbers of the acknowledged commands, and how many queries were answered.
#[derive(Default)]
struct Seen {
    acknowledged: Vec<u64>,
    queries_answered: usize,
}

#[test]
fn paused_leaders_cause_no_lost_writes_or_stale_reads() {
    let reports = raft_with(3, 0..20, set_up, |harness| async move {
        let seen = Arc::new(Mutex::new(Seen::default()));
        harness.commit(3).await;
        for _ in 0..20 {
            let leader = harness.one_leader().await;
            propose(&harness, &seen, leader, 5);
            harness.sleep(harness.draw(|random| random.duration(&(Duration::ZERO..MS * 5)))).await;
            harness.cluster.pause(leader);
            // The paused leader handles these proposals when it resumes. At that time, it can still
            // believe that it leads.
            propose(&harness, &seen, leader, 5);
            let long = harness.draw(|random| random.duration(&(MS * 100..MS * 3000)));
            harness.sleep(long).await;
            for id in harness.others(&[leader]) {
                propose(&harness, &seen, id, 3);
            }
            harness.sleep(MS * 50).await;
            harness.ids().into_iter().for_each(|id| query(&harness, &seen, id));
            harness.cluster.resume(leader);
            harness
                .sleep(harness.draw(|random| random.duration(&(Duration::ZERO..MS * 300))))
                .await;
            harness.ids().into_iter().for_each(|id| query(&harness, &seen, id));
        }
        let last = harness.commit(3).await;
        // By now all proposals have ended. Each node must have each acknowledged command exactly
        // once.
        harness.sleep(11 * SECOND).await;
        let seen = seen.lock().unwrap();
        for id in harness.ids() {
            let numbers = harness.numbers(id);
            assert!(numbers.len() >= last);
            for number in &seen.acknowledged {
                let times = numbers.iter().filter(|other| *other == number).count();
                assert_eq!(times, 1, "node {id} has {number} {times} times");
            }
        }
        assert!(seen.acknowledged.len() >= 100, "only {}", seen.acknowledged.len());
        assert!(seen.queries_answered >= 15, "only {} reads", seen.queries_answered);
    });
    let elections: u64 = reports.iter().map(|report| report.counts.elections_won).sum();
    assert!(elections > 2 * reports.len() as u64, "no leader was replaced while it stood still");
}

fn propose(harness: &Harness<Ledger>, seen: &Arc<Mutex<Seen>>, id: NodeId, many: usize) {
    for _ in 0..many {
        let number = harness.fresh();
        let proposed = harness.cluster.propose(id, (number, Vec::new()));
        let seen = Arc::clone(seen);
        harness.spawn(async move {
            if proposed.await.is_ok() {
                seen.lock().unwrap().acknowledged.push(number);
            }
        });
    }
}

/// Queries a node. The answer must include all commands that were acknowledged before.
fn query(harness: &Harness<Ledger>, seen: &Arc<Mutex<Seen>>, id: NodeId) {
    let replica = harness.cluster.replica(id).unwrap();
    let seen = Arc::clone(seen);
    let least = seen.lock().unwrap().acknowledged.len() as u64;
    harness.spawn(async move {
        if let Ok(count) = replica.query(()).await {
            assert!(count >= least, "a stale read: {count} of {least} commands");
            seen.lock().unwrap().queries_answered += 1;
        }
    });
}

/// Followers must not time out even if the clocks differ as much as allowed.
#[test]
fn clock_drift_causes_no_election() {
    raft_with(3, 0..10, set_up, |harness| async move {
        let leader = harness.one_leader().await;
        let term = harness.one_term();
        harness.sleep(Duration::from_mins(1)).await;
        harness.commit_at_once(3).await;
        assert_eq!((harness.one_leader().await, harness.one_term()), (leader, term));
    });
}
