//! Two runs with the same seed have the same events.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raft_sim::Report;
use raft_sim::plan::Bounds;
use test_support::short_or_long;

use crate::swarm::subject;

fn bounds() -> Bounds {
    Bounds { duration: Duration::from_secs(6), ..Bounds::default() }
}

fn run(seed: u64) -> Report {
    subject().run(seed, &bounds(), None).unwrap()
}

#[test]
fn same_seed_gives_same_report() {
    let mut digests = BTreeSet::new();
    for seed in 0..short_or_long(2, 8) {
        let report = run(seed);
        assert_eq!(report, run(seed));
        assert!(report.events > 100, "{report:?}");
        assert!(digests.insert(report.digest), "seed {seed} has the digest of another seed");
    }
}

#[test]
fn same_seed_gives_same_trace() {
    let story = || {
        let lines = Arc::new(Mutex::new(Vec::new()));
        let to = Arc::clone(&lines);
        let trace = Arc::new(move |line: &str| to.lock().unwrap().push(line.to_owned()));
        subject().run(3, &bounds(), Some(trace)).unwrap();
        std::mem::take(&mut *lines.lock().unwrap())
    };
    let first = story();
    let second = story();
    assert!(first.len() > 100);
    assert_eq!(first, second);
}

#[test]
fn concurrent_runs_give_same_report() {
    let alone = run(5);
    let runs: Vec<Report> = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..short_or_long(2, 4)).map(|_| scope.spawn(|| run(5))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    });
    assert!(runs.iter().all(|report| *report == alone));
}

#[test]
fn swarm_summary_does_not_depend_on_thread_count() {
    let run_all = |jobs, seeds| {
        let summary = subject().run_all(seeds, &bounds(), jobs, 1, &|_, _| ()).unwrap();
        serde_json::to_string(&summary).unwrap()
    };
    let count = short_or_long(2, 10);
    let one = run_all(1, 0..count);
    assert_eq!(one, run_all(2, 0..count));
    assert_eq!(one, run_all(5, 0..count));
    assert_ne!(one, run_all(1, 1..count + 1));
}
