//! A replicated counter, and functions that submit commands to it.

use std::future::Future;
use std::ops::Range;

use raft_rsm::raft_core::NodeId;
use raft_rsm::{Context, ProposeError, StateMachine};
use raft_sim::{NodeSetup, Report};
use serde::{Deserialize, Serialize};
use test_cluster::snapshots_of;

use super::harness::{Harness, MS, Proposal, SECOND, run, unchanged};

/// A counter that never decreases.
#[derive(Debug, Default)]
pub(super) struct Counter(u64);

/// The commands. The scenarios propose `Dec` only to a leader without a majority, so it must never
/// be applied.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Command {
    Inc,
    Null,
    Dec,
}

impl StateMachine for Counter {
    type Command = Command;
    /// The count after the command.
    type Response = u64;
    type Query = ();
    type Answer = u64;

    fn apply(&mut self, _: &Context, command: Command) -> u64 {
        match command {
            Command::Inc => self.0 += 1,
            Command::Null => {}
            Command::Dec => panic!("a command without a majority is applied"),
        }
        self.0
    }

    fn query(&self, (): ()) -> u64 {
        self.0
    }

    snapshots_of!(self.0);
}

/// Runs a scenario on three nodes with each seed.
pub(super) fn rsm<F: Future<Output = ()> + Send + 'static>(
    seeds: Range<u64>,
    scenario: impl Fn(Harness<Counter>) -> F,
) -> Vec<Report> {
    rsm_with(seeds, unchanged, scenario)
}

/// Like [`rsm`], with changed settings.
pub(super) fn rsm_with<F: Future<Output = ()> + Send + 'static>(
    seeds: Range<u64>,
    set_up: impl Fn(u64, &mut NodeSetup),
    scenario: impl Fn(Harness<Counter>) -> F,
) -> Vec<Report> {
    run(3, seeds, Counter::default, set_up, scenario)
}

impl Harness<Counter> {
    /// Proposes a command to one leader after the other until it is executed, and returns the
    /// count. Panics after 10 s.
    pub(super) async fn submit(&self, command: Command) -> u64 {
        let until = self.now() + 10 * SECOND;
        while self.now() < until {
            for (_, leader) in self.leaders() {
                match self.cluster.propose(leader, command).await {
                    Ok(count) => return count,
                    Err(error) if !error.may_take_effect() => {}
                    Err(error) => panic!("{command:?}: {error}"),
                }
            }
            self.sleep(MS * 10).await;
        }
        panic!("{command:?} is not executed within 10 s");
    }

    /// Increments the counter `times` times in sequence.
    pub(super) async fn count_up(&self, times: u64) {
        for _ in 0..times {
            self.submit(Command::Inc).await;
        }
    }

    /// Waits until the counters of at least `copies` nodes have reached `count`.
    pub(super) async fn check_counters(&self, count: u64, copies: usize) {
        let until = self.now() + 10 * SECOND;
        let counts = || self.ids().into_iter().filter_map(|id| self.count(id));
        while counts().filter(|other| *other == count).count() < copies {
            let others: Vec<u64> = counts().collect();
            assert!(
                self.now() < until,
                "the counters {others:?} do not reach {count} on {copies} nodes"
            );
            self.sleep(MS * 10).await;
        }
    }

    pub(super) fn count(&self, id: NodeId) -> Option<u64> {
        self.cluster.inspect(id, |counter| counter.0)
    }

    /// Proposes the command `many` times at once, without waiting for the answers.
    pub(super) fn submit_many(&self, node: NodeId, command: Command, many: usize) -> Submitted {
        Submitted((0..many).map(|_| self.propose(node, command)).collect())
    }
}

/// Proposals that were made at once.
pub(super) struct Submitted(pub(super) Vec<Proposal<u64>>);

impl Submitted {
    pub(super) fn answered(&self) -> usize {
        self.0.iter().filter(|proposal| proposal.is_answered()).count()
    }

    /// The counts of the successful proposals, sorted.
    pub(super) fn counts(&self) -> Vec<u64> {
        let done = |proposal: &Proposal<u64>| proposal.answer().and_then(Result::ok);
        let mut counts: Vec<u64> = self.0.iter().filter_map(done).collect();
        counts.sort_unstable();
        counts
    }

    /// The number of proposals with an unknown outcome.
    pub(super) fn maybes(&self) -> usize {
        self.errors().iter().filter(|error| error.may_take_effect()).count()
    }

    pub(super) fn errors(&self) -> Vec<ProposeError> {
        self.0.iter().filter_map(|proposal| proposal.answer()?.err()).collect()
    }
}
