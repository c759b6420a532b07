//! A state machine whose second version adds fields and counts differently.

use std::io;

use raft_rsm::{Context, Since, SnapshotView, StateMachine};
use raft_sim::{Operation, Requests, Simulation};
use serde::{Deserialize, Serialize};
use test_support::short_or_long;

use super::bounds;

#[derive(Debug, Default)]
struct Total(u64);

#[derive(Debug, Serialize, Deserialize)]
struct Add {
    #[serde(with = "Since::<2>")]
    bonus: u8,
    amount: u64,
}

#[derive(Debug, Serialize, Deserialize)]
struct Added {
    total: u64,
    #[serde(with = "Since::<2>")]
    before: u64,
}

#[derive(Debug, Serialize, Deserialize)]
struct Shown {
    total: u64,
    #[serde(with = "Since::<2>")]
    half: u64,
}

impl StateMachine for Total {
    type Command = Add;
    type Response = Added;
    type Query = ();
    type Answer = Shown;

    fn version() -> u32 {
        2
    }

    fn apply(&mut self, context: &Context, Add { bonus, amount }: Add) -> Added {
        let before = self.0;
        let factor = if context.version() >= 2 { 10 } else { 1 };
        self.0 += amount * factor + u64::from(bonus);
        Added { total: self.0, before }
    }

    fn query(&self, (): ()) -> Shown {
        Shown { total: self.0, half: self.0 / 2 }
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        raft_rsm::checked_snapshot_of(&self.0)
    }

    fn restore(&mut self, image: &mut dyn io::Read) -> io::Result<()> {
        raft_rsm::restore_into(&mut self.0, image)
    }
}

#[test]
fn checkers_accept_response_without_fields_of_later_version() {
    for seed in 0..short_or_long(2, 40) {
        let workload = Requests::new(|random| match random.index(6) {
            3.. => Operation::Query(()),
            bonus => Operation::Command(Add {
                bonus: u8::try_from(bonus).unwrap(),
                amount: random.within(1..1_000_000_000),
            }),
        });
        let simulation = Simulation::new(seed).bounds(bounds(15, "all"));
        let run = simulation.machine(Total::default).workload(workload).run();
        run.unwrap_or_else(|failure| panic!("{failure}"));
    }
}
