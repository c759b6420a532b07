//! Right and wrong implementations of `StateMachine::is_ready`.

use std::io;

use raft_rsm::raft_core::LogIndex;
use raft_rsm::{Context, SnapshotView, StateMachine};
use raft_sim::{Operation, Requests, Simulation};

use super::SECOND;

/// Decides from the count, the index of its last change, and `since`.
type IsReady = fn(u64, u64, u64) -> bool;

/// Counts the commands that are even numbers.
struct Counter {
    /// The count, and the index of its last change.
    state: (u64, u64),
    is_ready: IsReady,
}

impl StateMachine for Counter {
    type Command = u64;
    type Response = u64;
    type Query = ();
    type Answer = u64;

    fn apply(&mut self, context: &Context, number: u64) -> u64 {
        if number.is_multiple_of(2) {
            self.state = (self.state.0 + 1, context.index.0);
        }
        self.state.0
    }

    fn query(&self, (): ()) -> u64 {
        self.state.0
    }

    fn is_ready(&self, (): &(), since: LogIndex) -> bool {
        (self.is_ready)(self.state.0, self.state.1, since.0)
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        raft_rsm::checked_snapshot_of(&self.state)
    }

    fn restore(&mut self, image: &mut dyn io::Read) -> io::Result<()> {
        raft_rsm::restore_into(&mut self.state, image)
    }
}

fn first_failure(is_ready: IsReady) -> Option<String> {
    first_failure_with(is_ready, |workload| workload.subscribe_if(|()| true))
}

fn first_failure_with(
    is_ready: IsReady,
    change: fn(Requests<Counter>) -> Requests<Counter>,
) -> Option<String> {
    (0..6).find_map(|seed| {
        let workload = Requests::new(|random| match random.chance(0.7) {
            true => Operation::Command(random.next()),
            false => Operation::Query(()),
        });
        let simulation = Simulation::new(seed).nodes(1).operations(30).duration(SECOND);
        let machine = move || Counter { state: (0, 0), is_ready };
        simulation.machine(machine).workload(change(workload)).run().err().map(|it| it.to_string())
    })
}

#[test]
fn machine_that_hides_a_changed_answer_is_reported() {
    let never_wakes: IsReady = |_, _, since| since == 0;
    let misses_one_change: IsReady = |count, at, since| since == 0 || (at > since && count != 2);
    let is_off_by_one: IsReady = |_, at, since| at > since + 1;
    for is_ready in [never_wakes, misses_one_change, is_off_by_one] {
        let failure = first_failure(is_ready).unwrap();
        assert!(failure.contains("each changed answer"), "{failure}");
    }
}

#[test]
fn machine_may_withhold_an_answer_from_all_subscribers() {
    assert_eq!(first_failure(|count, _, _| count < 2), None);
    assert_eq!(first_failure(|count, at, since| count % 3 == 1 && at > since), None);
}

#[test]
fn waiting_query_may_ignore_changes_unless_it_is_named() {
    let waits_for_first: IsReady = |count, _, since| count > 0 && since == 0;
    assert_eq!(first_failure_with(waits_for_first, |workload| workload), None);
    assert!(first_failure(waits_for_first).is_some());
}

#[test]
fn query_that_never_waits_must_wake_its_subscribers() {
    assert!(first_failure_with(|_, _, since| since == 0, |workload| workload).is_some());
}
