//! Runs the state machine in the simulator, with its database in memory.

use std::time::Duration;

use raft_sim::{Operation, Random, Requests, Simulation};

use crate::blobs::Blobs;

fn draw(random: &mut Random) -> Operation<String, u64> {
    match random.chance(0.7) {
        true => Operation::Command(format!("{:100}", random.within(0..u64::MAX))),
        false => Operation::Query(random.within(0..20)),
    }
}

#[test]
fn machine_with_redb_passes_and_restarts_from_bookmarks() {
    let restarts = |seed| {
        let simulation = Simulation::new(seed).operations(40).duration(Duration::from_secs(15));
        let report = simulation.machine(Blobs::default).workload(Requests::new(draw)).run();
        let report = report.unwrap_or_else(|failure| panic!("{failure}"));
        report.counts.faults.get("restart from a bookmark").copied().unwrap_or(0)
    };
    let mut runs = (0..12).map(restarts);
    assert!(runs.any(|count| count > 0));
    if test_support::is_long() {
        runs.for_each(drop);
    }
}
