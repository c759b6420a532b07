//! A state machine with leases: its answers depend on the index and the log time of each command.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use raft_rsm::raft_core::LogIndex;
use raft_rsm::{ClientOptions, Context, SnapshotView, StateMachine};
use raft_sim::history::Ended;
use raft_sim::model::machine::{MachineModel, Request};
use raft_sim::workload::{Factory, command_failed};
use raft_sim::{Failure, Operation, Random, Requests, Session, Simulation, Violated, Workload};
use serde::{Deserialize, Serialize};
use test_support::short_or_long;

use super::{SEEDS, bounds, search_order};

/// Locks, each with a token and the log time at which its lease ends. The token is the index of the
/// command that took the lock.
#[derive(Debug, Default)]
struct Leases {
    held: BTreeMap<u8, (u64, Duration)>,
    fault: Option<Fault>,
    /// A fault for the first machine that applies an entry.
    planted: Arc<Mutex<Option<Fault>>>,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
enum Fault {
    EndsEarly,
    NeverEnds,
}

#[derive(Debug, Serialize, Deserialize)]
enum Command {
    /// The response is the token, or nothing if the lock is held.
    Take { lock: u8, for_ms: u64 },
    /// The response is the token of the ended lease.
    Free { lock: u8 },
}

impl StateMachine for Leases {
    type Command = Command;
    type Response = Option<u64>;
    /// The lock.
    type Query = u8;
    /// The token of the lease.
    type Answer = Option<u64>;

    fn apply(&mut self, context: &Context, command: Command) -> Option<u64> {
        match command {
            Command::Take { lock, .. } if self.held.contains_key(&lock) => None,
            Command::Take { lock, for_ms } => {
                let until = context.time + Duration::from_millis(for_ms);
                self.held.insert(lock, (context.index.0, until));
                Some(context.index.0)
            }
            Command::Free { lock } => self.held.remove(&lock).map(|(token, _)| token),
        }
    }

    fn advance(&mut self, context: &Context) {
        self.fault = self.fault.or_else(|| self.planted.lock().unwrap().take());
        let now = match self.fault {
            None => context.time,
            Some(Fault::EndsEarly) => context.time + Duration::from_millis(500),
            Some(Fault::NeverEnds) => return,
        };
        self.held.retain(|_, (_, until)| *until > now);
    }

    fn due(&self) -> Option<Duration> {
        self.held.values().map(|(_, until)| *until).min()
    }

    /// A waiting query is answered when the lock is free.
    fn is_ready(&self, lock: &u8, _: LogIndex) -> bool {
        !self.held.contains_key(lock)
    }

    fn query(&self, lock: u8) -> Option<u64> {
        self.held.get(&lock).map(|(token, _)| *token)
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        raft_rsm::checked_snapshot_of(&self.held)
    }

    fn restore(&mut self, image: &mut dyn io::Read) -> io::Result<()> {
        raft_rsm::restore_into(&mut self.held, image)
    }
}

fn draw(random: &mut Random) -> Operation<Command, u8> {
    let lock = u8::try_from(random.index(3)).unwrap();
    match random.index(8) {
        0 => Operation::Command(Command::Free { lock }),
        1..4 => Operation::Command(Command::Take { lock, for_ms: random.within(100..3000) }),
        _ => Operation::Query(lock),
    }
}

/// Clients that use every method of [`raft_rsm::Client`] for commands, and wait for changes.
struct AllCalls;

#[async_trait]
impl Workload for AllCalls {
    type Machine = Leases;
    type Model = MachineModel<Leases>;

    fn model(&self, machine: &Factory<Leases>) -> MachineModel<Leases> {
        Workload::model(&Requests::new(draw), machine)
    }

    async fn operation(&self, session: &mut Session<AllCalls>) {
        // The nodes remember a limited number of sessions and idempotency keys, and refuse further
        // ones.
        let kinds = if session.must_be_answered() { 2 } else { 4 };
        let client = session.client();
        let kind = session.random().index(kinds);
        let name = format!("{} {}", session.number(), session.begun());
        // Some clusters remember an idempotency key for only a second.
        let mut options = ClientOptions::default();
        options.deadline = Duration::from_millis(500);
        let brief = session.cluster().client(session.number(), options);
        match draw(session.random()) {
            Operation::Command(command) => {
                let input = Request::command::<Leases>(&command).unwrap();
                let call = async move {
                    let response = match kind {
                        0 => client.propose(&command).await,
                        1 => client.propose_until_answered(&command).await.map(|it| it.response),
                        2 => brief.propose_once(name.as_bytes(), &command).await,
                        _ => client.session().propose(&command).await,
                    };
                    match response {
                        Ok(token) => Ended::Answered(postcard::to_allocvec(&token).unwrap().into()),
                        Err(error) => command_failed(&error),
                    }
                };
                session.record(input, call).await;
            }
            Operation::Query(lock) => {
                let input = Request::query::<Leases>(&lock).unwrap();
                let call = async move {
                    match client.query_when_ready(&lock, Duration::from_secs(1)).await {
                        Ok(token) => Ended::Answered(postcard::to_allocvec(&token).unwrap().into()),
                        Err(_) => Ended::Failed,
                    }
                };
                session.record(input, call).await;
            }
        }
    }
}

/// Runs a seed in which one replica has the fault. The fault ends when that replica restarts.
fn run<W: Workload<Machine = Leases>>(
    seed: u64,
    workload: W,
    fault: Option<Fault>,
    watched_by: Option<&str>,
) -> Result<(), Violated> {
    let planted = Arc::new(Mutex::new(fault));
    let machine = move || Leases { planted: Arc::clone(&planted), ..Leases::default() };
    let mut simulation = Simulation::new(seed).bounds(bounds(15, "all"));
    if let Some(checker) = watched_by {
        simulation = simulation.watched_by(&[checker]);
    }
    match simulation.machine(machine).workload(workload).run() {
        Ok(_) => Ok(()),
        Err(Failure::Violated(violated)) => Err(violated),
        Err(failure) => panic!("{failure}"),
    }
}

#[test]
fn checkers_accept_machine_with_leases() {
    for seed in 0..short_or_long(1, 40) {
        let violated = run(seed, Requests::new(draw), None, None).err();
        let violated = violated.or_else(|| run(seed, AllCalls, None, None).err());
        assert!(violated.is_none(), "{}", violated.unwrap());
    }
}

#[test]
fn checkers_report_replica_with_wrong_leases() {
    for (fault, likely_seed) in [(Fault::EndsEarly, 5), (Fault::NeverEnds, 0)] {
        let all = ["state machine safety", "linearizability"];
        for &checker in short_or_long(&all[..1], &all) {
            let run = |seed| run(seed, Requests::new(draw), Some(fault), Some(checker)).err();
            let violated = search_order(likely_seed, SEEDS).find_map(run);
            let violated = violated.unwrap_or_else(|| panic!("{checker} misses {fault:?}"));
            println!("{violated}");
            assert_eq!(violated.violation.checker, checker);
        }
    }
}
