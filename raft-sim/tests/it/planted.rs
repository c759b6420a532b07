//! Injects faults that Raft does not tolerate, and tests that the checkers report them.
//!
//! Each row of the table is a test. The fault must cause a violation within 200 seeds. With all
//! checkers active, the first report must come from a checker in the second column. Each checker in
//! the third column must also report the fault when it is the only active one. Only
//! the long form of the tests checks all of this.
//!
//! | fault | first report by | also reported by |
//! |---|---|---|
//! | a disk that acknowledges a write before it is durable | durability | election safety, log matching, leader completeness, state machine safety, exactly once, linearizability |
//! | a disk that loses synced writes | durability | the same checkers as in the row above |
//! | a disk that returns to an older state, so that its node loses its vote | durability | the same checkers as in the row above |
//! | a network that delivers a node's answers a second time under another node's name | linearizability, leader completeness, liveness | leader completeness, state machine safety, exactly once, linearizability |
//! | a network that repeats requests | exactly once | linearizability |
//! | a network that delivers an answer to the wrong call | linearizability | |
//! | a state machine that is not deterministic | state machine safety, linearizability | state machine safety, linearizability; without checkers, the node itself stops |
//! | a state machine that keeps its old state when it restores a snapshot | state machine safety | |
//! | a database whose reader misses commits | linearizability | |
//! | a database whose view is not frozen, or whose commit loses a command | state machine safety | |
//! | a replica that ends leases too early, or never | state machine safety | state machine safety, linearizability |
//! | a state machine that panics | no panics | |
//! | a client that repeats a command of unknown outcome and counts it once | linearizability | |
//! | a client that treats an unknown outcome as a failure | linearizability | |
//! | a disk that is stuck, slow, or repeatedly wiped, without end | liveness | |
//! | a node that is paused or partitioned, without end | liveness | |
//! | a clock at twice the speed | budgets (heartbeats) | |
//! | clocks that drift beyond the limit of the leases | linearizability | |
//! | a node that loses its disk and returns with the same incarnation | any checker that reports a disk that loses synced writes | all checkers that report a disk that loses synced writes |
//! | a node with messages above the configured limit | budgets (packets) | |
//! | a node that holds more of its log in memory than configured | budgets (memory) | |
//!
//! None of these faults makes a leader overwrite its own log, so the table does not contain the
//! leader append-only checker. The unit tests of the checkers cover it, with fixed sequences of
//! events.

pub(crate) mod accounts;
mod boundary;
pub(crate) mod clients;
pub(crate) mod databases;
mod leases;
mod machines;
mod subscriptions;
mod timeline;
mod types;
mod versions;

use std::time::Duration;

use raft_rsm::StateMachine;
use raft_sim::plan::Bounds;
use raft_sim::{Cluster, Failure, Faults, Simulation, Violated, Workload};
use test_support::{seeds, short_or_long};

/// The number of seeds within which each fault must cause a violation.
const SEEDS: u64 = 200;

const SECOND: Duration = Duration::from_secs(1);

/// Returns all seeds below `end`, but `likely` first. A search for a fault is short if it begins with a seed
/// that is known to show the fault, and it still succeeds if a change gives that seed another run.
pub(crate) fn search_order(likely: u64, end: u64) -> impl Iterator<Item = u64> {
    (likely..end).chain(0..likely)
}

type Plant<M> = dyn Fn(&Cluster<M>);

/// A fault, and the settings of the runs in which it must cause a violation.
pub(crate) struct Planted<M: StateMachine, W> {
    bounds: Bounds,
    machine: fn() -> M,
    workload: fn() -> W,
    plant: Box<Plant<M>>,
    likely_seed: u64,
}

impl<M: StateMachine, W: Workload<Machine = M>> Planted<M, W> {
    /// Creates runs without an injected fault. `machine` or `workload` can itself have a fault, and
    /// [`Planted::with`] adds one to the cluster.
    pub(crate) fn new(bounds: Bounds, machine: fn() -> M, workload: fn() -> W) -> Planted<M, W> {
        Planted { bounds, machine, workload, plant: Box::new(|_| ()), likely_seed: 0 }
    }

    /// Adds a fault that `plant` injects into the cluster.
    pub(crate) fn with(self, plant: impl Fn(&Cluster<M>) + 'static) -> Planted<M, W> {
        Planted { plant: Box::new(plant), ..self }
    }

    /// Lets a short run begin its searches with this seed: see [`search_order`].
    fn likely_at(self, seed: u64) -> Planted<M, W> {
        Planted { likely_seed: short_or_long(seed, 0), ..self }
    }

    fn seeds(&self) -> impl Iterator<Item = u64> + use<M, W> {
        search_order(self.likely_seed, SEEDS)
    }

    /// Asserts that the first reported violation comes from one of `checkers`.
    pub(crate) fn is_seen_first_by(&self, checkers: &[&str]) -> &Planted<M, W> {
        let violated = self.seeds().find_map(|seed| self.run(seed, None).err());
        let violated = violated.expect("no checker reports a violation");
        println!("{violated}");
        assert!(checkers.contains(&&*violated.violation.checker), "{violated}");
        self
    }

    /// Asserts that each of `checkers` reports the fault when it is the only active checker.
    ///
    /// Most checkers see only a rare consequence of the fault, which takes dozens of seeds. So a
    /// short run tries only the first checker.
    pub(crate) fn is_seen_by(&self, checkers: &[&str]) {
        for checker in short_or_long(&checkers[..1], checkers) {
            let violated = self.seeds().find_map(|seed| self.run(seed, Some(checker)).err());
            let violated = violated.unwrap_or_else(|| panic!("{checker} reports no violation"));
            println!("{violated}");
            assert_eq!(violated.violation.checker, *checker);
        }
    }

    fn run(&self, seed: u64, watched_by: Option<&str>) -> Result<(), Violated> {
        let simulation = Simulation::new(seed).bounds(self.bounds.clone());
        let simulation = match watched_by {
            Some(checker) => simulation.watched_by(&[checker]),
            None => simulation,
        };
        let simulation = simulation.machine(self.machine).workload((self.workload)());
        match simulation.run_with(&self.plant) {
            Ok(_) => Ok(()),
            Err(Failure::Violated(violated)) => Err(violated),
            Err(failure) => panic!("{failure}"),
        }
    }

    /// Asserts that runs without the injected fault have no violation.
    pub(crate) fn would_be_fine_without(&self) -> &Planted<M, W> {
        for seed in seeds(0..10) {
            let simulation = Simulation::new(seed).bounds(self.bounds.clone());
            let simulation = simulation.machine(self.machine).workload((self.workload)());
            simulation.run().unwrap_or_else(|failure| panic!("{failure}"));
        }
        self
    }
}

/// Settings for runs with three clients. The kinds of faults in `faults` happen for `seconds`.
pub(crate) fn bounds(seconds: u64, faults: &str) -> Bounds {
    Bounds {
        clients: Some(3),
        operations: Some(usize::try_from(seconds).unwrap() * 10),
        duration: SECOND * u32::try_from(seconds).unwrap(),
        faults: Faults::parse(faults).unwrap(),
        ..Bounds::default()
    }
}
