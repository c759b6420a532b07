//! Shared parts of the tests of the one-file examples. The clients record their operations, and the
//! simulator checks that a single copy of the state machine explains all answers (linearizability).
//! Each test also checks that this copy behaves correctly.

use std::collections::BTreeMap;
use std::time::Duration;

use raft_rsm::{Context, LogIndex, StateMachine, Term};
use raft_sim::history::Ended;
use raft_sim::model::machine::{MachineModel, Request};
use raft_sim::workload::command_failed;
use raft_sim::{Cluster, Faults, Session, Simulation, Workload};
use serde::Serialize;

/// Runs each seed of `EXAMPLE_SEEDS`, such as `0..1000`, with all kinds of faults. `start` is called
/// before the nodes start. Returns the sums of the workload's counts.
pub fn run<W: Workload<Machine: Default> + Clone + Default>(
    start: impl Fn(&W, &Cluster<W::Machine>),
) -> BTreeMap<String, u64> {
    let seeds = std::env::var("EXAMPLE_SEEDS").unwrap_or_else(|_| "0..4".to_owned());
    let (first, end) = seeds.split_once("..").expect("EXAMPLE_SEEDS has the form 0..1000");
    let mut counts = BTreeMap::new();
    for seed in first.parse().unwrap()..end.parse().unwrap() {
        let workload = W::default();
        let report = Simulation::new(seed)
            .faults(Faults::all())
            .duration(Duration::from_secs(20))
            .operations(200)
            .machine(W::Machine::default)
            .workload(workload.clone())
            .run_with(|cluster| start(&workload, cluster))
            .unwrap_or_else(|failure| panic!("{failure}"));
        assert!(report.undecided.is_none(), "seed {seed} has no verdict");
        for (name, count) in report.counts.workload {
            *counts.entry(name).or_default() += count;
        }
    }
    println!("{counts:?}");
    counts
}

/// Sends a command and records it. Returns `None` if there is no response.
pub async fn propose<M: StateMachine>(
    session: &mut Session<impl Workload<Machine = M, Model = MachineModel<M>>>,
    command: M::Command,
) -> Option<M::Response> {
    let client = session.client();
    let mut result = None;
    let input = Request::command::<M>(&command).unwrap();
    let proposed = client.propose(&command);
    let call = async {
        match proposed.await {
            Ok(response) => answered(result.insert(response)),
            Err(error) => command_failed(&error),
        }
    };
    session.record(input, call).await;
    result
}

/// Sends a query and records it. Returns `None` if there is no answer. The answer may be stale.
pub async fn query<M: StateMachine>(
    session: &mut Session<impl Workload<Machine = M, Model = MachineModel<M>>>,
    query: M::Query,
) -> Option<M::Answer> {
    let input = Request::query::<M>(&query).unwrap();
    let mut result = None;
    session.query(input, query, |answer| answered(result.insert(answer))).await;
    result
}

fn answered(value: &impl Serialize) -> Ended<bytes::Bytes> {
    Ended::Answered(postcard::to_allocvec(value).unwrap().into())
}

/// Applies a command as a node does, at this index and this second of the log's time.
pub fn apply<M: StateMachine>(
    machine: &mut M,
    (index, second): (u64, u64),
    command: M::Command,
) -> M::Response {
    let context = Context {
        index: LogIndex(index),
        term: Term(1),
        time: Duration::from_secs(second),
        version: M::version(),
        date: None,
    };
    machine.advance(&context);
    machine.apply(&context, command)
}
