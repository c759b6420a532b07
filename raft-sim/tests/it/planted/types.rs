//! A state that a snapshot cannot hold, and hash tables in commands and responses.

use std::collections::HashMap;
use std::io::{self, Read};
use std::time::Duration;

use raft_rsm::{Context, SelfDescribing, SnapshotView, StateMachine};
use raft_sim::{Operation, Requests, Simulation};
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(untagged)]
enum Loose {
    Map(HashMap<u8, u64>),
}

/// Keeps the latest command.
struct Latest(Option<Loose>);

impl StateMachine for Latest {
    type Command = SelfDescribing<Loose>;
    type Response = SelfDescribing<Option<Loose>>;
    type Query = ();
    type Answer = SelfDescribing<Option<Loose>>;

    fn apply(&mut self, _: &Context, command: Self::Command) -> Self::Response {
        self.0.replace(command.0).into()
    }

    fn query(&self, (): ()) -> Self::Answer {
        self.0.clone().into()
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        raft_rsm::checked_snapshot_of(&self.0)
    }

    fn restore(&mut self, image: &mut dyn Read) -> io::Result<()> {
        raft_rsm::restore_into(&mut self.0, image)
    }
}

#[test]
fn refused_snapshot_fails_the_run_and_names_the_remedy() {
    for seed in 0..4 {
        let workload = Requests::new(|random| {
            Operation::Command(Loose::Map((0..4).map(|key| (key, random.next())).collect()).into())
        });
        let simulation =
            Simulation::new(seed).nodes(3).operations(60).duration(Duration::from_secs(5));
        let run = simulation.machine(|| Latest(None)).workload(workload).run();
        let failure = run.map(drop).expect_err("the state cannot be restored").to_string();
        assert!(failure.contains("Loose") && failure.contains("SelfDescribing"), "{failure}");
    }
}

/// Collects the pairs of all commands. If it `is_careless`, it also lists the keys of each command, in
/// the order of their table. Each command has 720 orders, so that nodes do not agree by chance.
#[derive(Default)]
struct Pairs {
    is_careless: bool,
    state: (HashMap<u8, u8>, Vec<u8>),
}

impl StateMachine for Pairs {
    type Command = HashMap<u8, u8>;
    type Response = HashMap<u8, u8>;
    type Query = ();
    type Answer = HashMap<u8, u8>;

    fn apply(&mut self, _: &Context, pairs: Self::Command) -> Self::Response {
        self.state.1.extend(pairs.keys().filter(|_| self.is_careless));
        self.state.0.extend(pairs);
        self.state.0.clone()
    }

    fn query(&self, (): ()) -> Self::Answer {
        self.state.0.clone()
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        raft_rsm::checked_snapshot_of(&self.state)
    }

    fn restore(&mut self, image: &mut dyn Read) -> io::Result<()> {
        raft_rsm::restore_into(&mut self.state, image)
    }
}

fn run_pairs(seed: u64, is_careless: bool) -> Result<(), String> {
    let workload = Requests::new(|random| match random.chance(0.8) {
        true => {
            Operation::Command((0..6).map(|key| (key, random.next().to_le_bytes()[0])).collect())
        }
        false => Operation::Query(()),
    });
    let simulation = Simulation::new(seed).nodes(3).operations(60).duration(Duration::from_secs(5));
    let run = simulation
        .machine(move || Pairs { is_careless, ..Pairs::default() })
        .workload(workload)
        .run();
    run.map(drop).map_err(|failure| failure.to_string())
}

#[test]
fn hash_tables_pass_unless_the_state_depends_on_their_order() {
    for seed in 0..4 {
        assert_eq!(run_pairs(seed, false), Ok(()));
        let failure = run_pairs(seed, true).unwrap_err();
        assert!(failure.contains("outvoted") || failure.contains("states differ"), "{failure}");
    }
}
