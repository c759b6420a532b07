//! State machines with injected bugs. They end leases by a local clock, or lose or repeat the
//! events of a watch.

use std::io;

use raft_rsm::raft_core::LogIndex;
use raft_rsm::{Admission, Context, SnapshotView};
use test_support::seeds;

use super::*;
use crate::store::{Changes, Cursor};

/// The fault of a state machine.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
enum Fault {
    None,
    /// The end of a lease depends on how long the process has run.
    LocalClock,
    /// After a restore, a node reports that there were no events before the snapshot, although it
    /// has only forgotten them.
    LosesEvents,
    /// After a restore, a node returns a position before the last event instead of the position after that
    /// event, so a watch gets some events twice.
    DoublesEvents,
    /// A node sometimes reports that events are forgotten, although it remembers them.
    ForgetsTooEarly,
    /// A node without events for a watch returns the old position, so the watch never advances.
    StandsStill,
}

struct Faulty {
    store: Store,
    fault: Fault,
    /// The number of times that this process has advanced the log time. It is not part of the
    /// replicated state.
    ticks: u32,
    is_restored: bool,
}

fn faulty(fault: Fault) -> impl Fn() -> Faulty + Send + Sync + Copy + 'static {
    move || Faulty { store: store(), fault, ticks: 0, is_restored: false }
}

impl StateMachine for Faulty {
    type Command = Command;
    type Response = Response;
    type Query = Query;
    type Answer = Answer;

    fn apply(&mut self, context: &Context, command: Command) -> Response {
        self.store.apply(context, command)
    }

    fn advance(&mut self, context: &Context) {
        self.ticks += 1;
        let mut context = *context;
        if self.fault == Fault::LocalClock {
            context.time += Duration::from_millis(1) * self.ticks;
        }
        self.store.advance(&context);
    }

    fn never_blocks(&self) -> bool {
        self.store.never_blocks()
    }

    fn due(&self) -> Option<Duration> {
        self.store.due()
    }

    fn admission(&self) -> Admission<Command> {
        self.store.admission()
    }

    fn query(&self, query: Query) -> Answer {
        let asked_from = match &query {
            Query::Changes { from, .. } => *from,
            Query::Get { .. } | Query::Scan { .. } | Query::Lease { .. } | Query::NodeInfo => {
                Cursor::default()
            }
        };
        match (self.store.query(query), self.fault) {
            (Answer::Changes(Changes::Compacted { oldest }), Fault::LosesEvents)
                if self.is_restored =>
            {
                let next = Cursor::from(oldest);
                Answer::Changes(Changes::Events { events: Vec::new(), next })
            }
            (Answer::Changes(Changes::Events { events, next }), Fault::DoublesEvents)
                if self.is_restored =>
            {
                let next = events.last().map_or(next, |event| Cursor::from(event.revision));
                Answer::Changes(Changes::Events { events, next })
            }
            (Answer::Changes(Changes::Events { events, next }), Fault::ForgetsTooEarly)
                if !events.is_empty() && next.revision.0 % 2 == 0 =>
            {
                Answer::Changes(Changes::Compacted { oldest: next.revision })
            }
            (Answer::Changes(Changes::Events { events, .. }), Fault::StandsStill)
                if events.is_empty() =>
            {
                Answer::Changes(Changes::Events { events, next: asked_from })
            }
            (answer, _) => answer,
        }
    }

    fn is_ready(&self, query: &Query, since: LogIndex) -> bool {
        self.store.is_ready(query, since)
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        self.store.snapshot()
    }

    fn restore(&mut self, image: &mut dyn io::Read) -> io::Result<()> {
        self.is_restored = true;
        self.store.restore(image)
    }
}

/// Checks that the simulation finds the bug, and that the first checker to report it is listed in
/// `first`. If that is not the workload's own check, this check must also find the bug alone.
fn is_found(fault: Fault, likely_seed: u64, first: &[&str]) {
    let violated = found(faulty(fault), Clients::<Faulty>::default, None, likely_seed);
    assert!(first.contains(&&*violated.violation.checker), "{violated}");
    if violated.violation.checker != "workload" {
        let alone = found(faulty(fault), Clients::<Faulty>::default, Some("workload"), likely_seed);
        assert_eq!(alone.violation.checker, "workload");
    }
}

#[test]
fn wrapper_without_fault_passes_simulation() {
    for seed in seeds(0..10) {
        let run = Simulation::new(seed).bounds(bounds()).machine(faulty(Fault::None));
        run.workload(Clients::default()).run().unwrap_or_else(|failure| panic!("{failure}"));
    }
}

#[test]
fn checker_finds_lease_that_ends_by_local_clock() {
    is_found(
        Fault::LocalClock,
        0,
        &["state machine safety", "workload", "same state", "linearizability"],
    );
}

#[test]
fn checker_finds_event_that_is_lost_at_restore() {
    is_found(Fault::LosesEvents, 0, &["workload"]);
}

#[test]
fn checker_finds_event_that_is_repeated_across_nodes() {
    is_found(Fault::DoublesEvents, 1, &["workload"]);
}

#[test]
fn checker_finds_wrong_report_of_forgotten_events() {
    is_found(Fault::ForgetsTooEarly, 12, &["workload"]);
}

#[test]
#[ignore = "it takes long, so .ci/long runs it"]
fn checker_finds_watch_that_never_advances() {
    is_found(Fault::StandsStill, 0, &["workload", "liveness"]);
}
