//! The simulation must pass with the real store, and must find injected bugs: clients that assume
//! too much, and state machines that break the rules of the store.

mod clients;
mod machines;
mod remembering;

use raft_sim::plan::Bounds;
use raft_sim::{Failure, Simulation, Violated};

use super::*;

/// The simulation must find each bug within this number of seeds.
const SEEDS: u64 = 200;

/// Returns the bounds of short runs, which trigger the injected bugs often.
fn bounds() -> Bounds {
    Bounds { duration: Duration::from_secs(20), operations: Some(250), ..Bounds::default() }
}

/// Returns the first violation that any checker finds. If `watched_by` names a checker, only that checker is
/// active.
///
/// The search begins with `likely_seed`, which has shown the bug before. If a change to the simulator makes
/// a test slow, pass the seed that the test prints.
fn found<M: StateMachine, W: Workload<Machine = M>>(
    machine: impl Fn() -> M + Send + Sync + Copy + 'static,
    workload: impl Fn() -> W,
    watched_by: Option<&str>,
    likely_seed: u64,
) -> Violated {
    let run = |seed| {
        let simulation = Simulation::new(seed).bounds(bounds());
        let simulation = match watched_by {
            Some(checker) => simulation.watched_by(&[checker]),
            None => simulation,
        };
        match simulation.machine(machine).workload(workload()).run() {
            Ok(_) => None,
            Err(Failure::Violated(violated)) => Some(violated),
            Err(failure) => panic!("{failure}"),
        }
    };
    let mut seeds = (likely_seed..SEEDS).chain(0..likely_seed);
    let violated = seeds.find_map(run).expect("a checker finds the fault");
    println!("{violated}");
    violated
}

#[test]
fn store_passes_simulation_of_many_seeds() {
    let mut counts = BTreeMap::<String, u64>::new();
    for seed in test_support::seeds(0..20) {
        let run = Simulation::new(seed).machine(store).workload(Clients::default());
        let report = run.run().unwrap_or_else(|failure| panic!("{failure}"));
        assert_eq!(report.undecided, None);
        for (what, count) in report.counts.workload {
            *counts.entry(what).or_default() += count;
        }
    }
    if !test_support::is_long() {
        return;
    }
    // Each of these events must occur. Otherwise the simulation does not test them.
    for what in [
        "answers to subscriptions",
        "entries without a new command",
        "events watched",
        "exactly once",
        "leases ended by time",
        "leases found ended",
        "leases granted",
        "leases kept alive",
        "nodes that have forgotten",
        "no room for a session",
        "pages",
        "set exactly once",
        "watches that came to the end",
        "watches that came too late",
        "writes answered through any node",
    ] {
        assert!(counts.get(what).is_some_and(|count| *count >= 5), "{what}: {counts:?}");
    }
}
