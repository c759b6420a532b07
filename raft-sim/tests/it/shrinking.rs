//! Shrinking a failing run gives a smaller run with the same violation.

use std::sync::Arc;

use raft_sim::plan::{Bounds, Plan};
use raft_sim::{Failure, Subject, Violated, Workload, shrink};
use test_support::{quick_or_full, short_or_long};

use crate::planted::accounts::{Accounts, Merges, requests};
use crate::planted::bounds;
use crate::planted::clients::Maybe;

fn violated<W: Workload>(subject: &Subject<W>, seed: u64, bounds: &Bounds) -> Option<Violated> {
    match subject.run(seed, bounds, None) {
        Ok(_) => None,
        Err(Failure::Violated(violated)) => Some(violated),
        Err(failure) => panic!("{failure}"),
    }
}

/// Shrinks the first failing runs that have at least five faults and five nodes. Shrinking must
/// remove at least half of the faults of each run. It cannot always remove nodes or operations, for
/// example if only the last operation shows the violation. So it is enough that one run gets fewer
/// nodes, and one gets fewer operations.
fn are_made_small<W: Workload>(subject: &Subject<W>, bounds: &Bounds) {
    // The first failing run from seed 1,010 takes less time to shrink.
    let plans = (quick_or_full(1_010, 1_000)..1_400).map(|seed| Plan::draw(seed, bounds).unwrap());
    let large = plans.filter(|plan| plan.fault_count() >= 5 && plan.setups.len() >= 5);
    let found = large.filter_map(|plan| violated(subject, plan.seed, bounds).map(|v| (plan, v)));
    // A client may also wait too long because several outages add up. Such a run needs them all.
    let found = found.filter(|(_, found)| found.violation.checker != "liveness");
    let mut has_fewer_nodes = false;
    let mut has_fewer_operations = false;
    for (count, (plan, found)) in (1..=8).zip(found) {
        let small = made_small(subject, bounds, &plan, &found);
        has_fewer_nodes |= small.setups.len() < plan.setups.len();
        has_fewer_operations |= small.operations < plan.operations;
        if has_fewer_nodes && has_fewer_operations && count >= short_or_long(1, 8) {
            break;
        }
    }
    assert!(has_fewer_nodes && has_fewer_operations);
}

fn made_small<W: Workload>(
    subject: &Subject<W>,
    bounds: &Bounds,
    plan: &Plan,
    found: &Violated,
) -> Plan {
    let seed = plan.seed;
    let shrunk = shrink(subject, seed, bounds, found.clone(), &|_, _| ()).unwrap();

    println!("{plan}\n{found}\nafter {} tries\n{}\n{}", shrunk.tries, shrunk.plan, shrunk.violated);
    assert_eq!(shrunk.violated.violation.checker, found.violation.checker);
    assert!(shrunk.plan.fault_count() <= plan.fault_count() / 2);
    assert!(shrunk.plan.setups.len() <= plan.setups.len());
    assert!(shrunk.plan.clients <= plan.clients);
    assert!(shrunk.plan.operations <= plan.operations);
    assert!(shrunk.plan.duration <= plan.duration);

    let replayed = violated(subject, seed, &shrunk.bounds).expect("the smaller run fails");
    assert_eq!(replayed.violation, shrunk.violated.violation);
    assert_eq!(replayed.report, shrunk.violated.report);
    shrunk.plan
}

#[test]
#[ignore = "it takes long, so .ci/long runs it"]
fn shrink_reduces_run_with_merging_restore() {
    let subject = Subject { machine: Arc::new(Merges::default), workload: Arc::new(requests) };
    are_made_small(&subject, &bounds(15, "all"));
}

#[test]
fn shrink_reduces_run_with_repeated_unknown_command() {
    let subject =
        Subject { machine: Arc::new(Accounts::default), workload: Arc::new(|| Maybe::Repeated) };
    are_made_small(&subject, &bounds(10, "all"));
}
