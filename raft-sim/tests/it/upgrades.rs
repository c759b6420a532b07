//! Tests a state machine with three versions. The nodes are upgraded at random, and downgraded as
//! long as the version in force allows it.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use raft_rsm::raft_core::{Member, NodeId};
use raft_rsm::{Context, MembershipChange, MembershipError, Since, SnapshotView, StateMachine};
use raft_sim::plan::Bounds;
use raft_sim::{Cluster, Failure, NodeSetup, Operation, Random, Requests, Simulation};
use serde::{Deserialize, Serialize};
use test_support::seeds;

use crate::planted::search_order;

/// The number of pieces of each item.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Stock {
    pieces: BTreeMap<u8, u64>,
    /// The number of commands that were applied since version 2 is in force.
    #[serde(with = "Since::<2>")]
    changes: u64,
    /// Whether `changes` also counts before version 2 is in force, which is a fault.
    #[serde(skip)]
    is_hasty: bool,
}

#[derive(Debug, Serialize, Deserialize)]
enum Command {
    Add {
        item: u8,
        pieces: u8,
        /// How many additional times the pieces are added.
        #[serde(with = "Since::<2>")]
        again: u8,
    },
    /// New in version 3.
    Clear { item: u8 },
}

#[derive(Debug, Serialize, Deserialize)]
struct Report {
    #[serde(with = "Since::<2>")]
    changes: u64,
    pieces: u64,
    /// The node computes this field whichever version is in force.
    #[serde(with = "Since::<3>")]
    is_odd: bool,
}

impl Stock {
    fn report(&self, item: u8) -> Report {
        let pieces = self.pieces.get(&item).copied().unwrap_or(0);
        Report { changes: self.changes, pieces, is_odd: !pieces.is_multiple_of(2) }
    }
}

impl StateMachine for Stock {
    type Command = Command;
    type Response = Report;
    type Query = u8;
    type Answer = Report;

    fn version() -> u32 {
        3
    }

    fn since(command: &Command) -> u32 {
        match command {
            Command::Add { .. } => 1,
            Command::Clear { .. } => 3,
        }
    }

    fn apply(&mut self, context: &Context, command: Command) -> Report {
        self.changes += u64::from(self.is_hasty || context.version() >= 2);
        match command {
            Command::Add { item, pieces, again } => {
                let added = u64::from(pieces) * (1 + u64::from(again));
                *self.pieces.entry(item).or_default() += added;
                self.report(item)
            }
            Command::Clear { item } => {
                self.pieces.remove(&item);
                self.report(item)
            }
        }
    }

    fn query(&self, item: u8) -> Report {
        self.report(item)
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        let stock = self.clone();
        Box::new(move |image: &mut dyn io::Write| {
            image.write_all(&postcard::to_allocvec(&stock).map_err(io::Error::other)?)
        })
    }

    fn restore(&mut self, image: &mut dyn io::Read) -> io::Result<()> {
        let mut bytes = Vec::new();
        image.read_to_end(&mut bytes)?;
        let stock: Stock = postcard::from_bytes(&bytes).map_err(io::Error::other)?;
        *self = Stock { is_hasty: self.is_hasty, ..stock };
        Ok(())
    }
}

fn draw(random: &mut Random) -> Operation<Command, u8> {
    let mut byte = |limit| u8::try_from(random.index(limit)).unwrap();
    let item = byte(3);
    match byte(8) {
        0 => Operation::Command(Command::Clear { item }),
        1 => Operation::Command(Command::Add { item, pieces: byte(9), again: byte(3) }),
        2..5 => Operation::Command(Command::Add { item, pieces: byte(9), again: 0 }),
        _ => Operation::Query(item),
    }
}

fn run(seed: u64, is_hasty: bool) -> Result<(), Failure> {
    let bounds = Bounds { duration: Duration::from_secs(20), ..Bounds::default() };
    let machine = move || Stock { is_hasty, ..Stock::default() };
    let mut simulation = Simulation::new(seed).bounds(bounds);
    if is_hasty {
        simulation = simulation.watched_by(&["state machine safety"]);
    }
    simulation.machine(machine).workload(Requests::new(draw)).run().map(drop)
}

#[test]
fn upgrades_at_random_lose_and_contradict_nothing() {
    for seed in seeds(0..60) {
        run(seed, false).unwrap_or_else(|violated| panic!("{violated}"));
    }
}

/// The faulty machine changes the new part of its state before version 2 is in force. Older
/// programs do not have that part, so their snapshots would lack it.
#[test]
fn checker_reports_state_that_needs_version_not_in_force() {
    let violated = search_order(5, 60)
        .find_map(|seed| run(seed, true).err())
        .expect("a violation")
        .to_string();
    assert!(violated.contains("since version 2"), "{violated}");
}

/// Node 1 is the only voter, and version 3 is in force. Node 2 offers only version 2.
async fn add_old_program(cluster: Cluster<Stock>, as_learner_first: bool) {
    let second = Duration::from_secs(1);
    cluster.sleep(3 * second).await;
    let leader = cluster.replica(NodeId(1)).unwrap();
    let member = || Member::new(NodeId(2), "");
    if as_learner_first {
        leader.change_membership(MembershipChange::AddLearner(member())).await.unwrap();
        cluster.sleep(second).await;
    }
    let before = leader.status().configuration;
    let error = leader.change_membership(MembershipChange::AddVoter(member())).await.unwrap_err();
    let MembershipError::Invalid { problem } = error else { panic!("{error}") };
    assert!(
        problem.contains("version 3 of the state machine is in force, but node 2"),
        "{problem}"
    );
    cluster.sleep(second).await;
    assert_eq!(leader.status().commit, leader.status().last.index);
    assert_eq!(leader.status().configuration, before);

    cluster.crash(NodeId(2), raft_sim::event::Crash::Killed);
    cluster.set_up(NodeId(2), |setup| setup.options.version_max = u32::MAX);
    cluster.start(NodeId(2));
    let added = leader.change_membership(MembershipChange::AddVoter(member())).await.unwrap();
    assert!(added.is_voter(NodeId(2)));
}

#[test]
fn old_program_becomes_a_voter_only_after_its_upgrade() {
    let set_up = |setup: &mut NodeSetup| {
        if setup.options.core.id == NodeId(2) {
            setup.is_spare = true;
            setup.options.version_max = 2;
        }
    };
    for seed in seeds(0..10) {
        let simulation = Simulation::new(seed).nodes(2).machine(Stock::default);
        let story = |cluster| add_old_program(cluster, seed % 2 == 1);
        simulation.scenario(set_up, story).unwrap_or_else(|violated| panic!("{violated}"));
    }
}
