//! A state machine that keeps all commands, and functions that commit commands on its cluster.

use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::ops::Range;
use std::time::Duration;

use raft_rsm::raft_core::{LogIndex, NodeId};
use raft_rsm::{Context, SnapshotView, StateMachine};
use raft_sim::network::Conditions;
use raft_sim::{NodeSetup, Report};

use super::harness::{Harness, MS, Proposal, SECOND, run, unchanged};

/// The longest time that a commit is allowed to take.
const COMMIT_WITHIN: Duration = Duration::from_secs(10);
/// The time after which an accepted but uncommitted command is proposed again.
const AGAIN_AFTER: Duration = Duration::from_secs(2);

/// The commands that a node has applied, in log order. Each command is identified by its number.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    numbers: Vec<u64>,
    last: LogIndex,
}

/// The unique number of the command, and bytes that only make the command larger.
pub(super) type Command = (u64, Vec<u8>);

/// Whether a command can be proposed more than once.
#[derive(Copy, Clone, PartialEq, Eq)]
pub(super) enum Retry {
    Yes,
    No,
}

impl Ledger {
    /// The position of a command among all applied commands, counted from 1. If the command was
    /// applied twice, this is the later position.
    pub(super) fn place(&self, number: u64) -> Option<usize> {
        self.numbers.iter().rposition(|other| *other == number).map(|before| before + 1)
    }

    pub(super) fn numbers(&self) -> &[u64] {
        &self.numbers
    }
}

impl StateMachine for Ledger {
    type Command = Command;
    /// The position of the command among all applied commands, counted from 1.
    type Response = u64;
    type Query = ();
    /// The number of commands.
    type Answer = u64;

    fn apply(&mut self, context: &Context, (number, _): Command) -> u64 {
        assert!(context.index > self.last, "{} is applied after {}", context.index, self.last);
        self.last = context.index;
        self.numbers.push(number);
        self.numbers.len() as u64
    }

    fn query(&self, (): ()) -> u64 {
        self.numbers.len() as u64
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        let state = (self.numbers.clone(), self.last.0);
        Box::new(move |image: &mut dyn io::Write| {
            let bytes = postcard::to_allocvec(&state).map_err(io::Error::other)?;
            image.write_all(&bytes)
        })
    }

    fn restore(&mut self, image: &mut dyn io::Read) -> io::Result<()> {
        let mut bytes = Vec::new();
        image.read_to_end(&mut bytes)?;
        let (numbers, last): (Vec<u64>, u64) =
            postcard::from_bytes(&bytes).map_err(io::Error::other)?;
        // A node must never restore an older state than its own. This could happen if it finishes
        // an old snapshot after it has installed a later one.
        assert!(last >= self.last.0, "{last} is restored after {}", self.last);
        self.numbers = numbers;
        self.last = LogIndex(last);
        Ok(())
    }
}

/// Runs a scenario of the Raft layer with each seed.
pub(super) fn raft<F: Future<Output = ()> + Send + 'static>(
    nodes: usize,
    seeds: Range<u64>,
    scenario: impl Fn(Harness<Ledger>) -> F,
) -> Vec<Report> {
    raft_with(nodes, seeds, unchanged, scenario)
}

/// Like [`raft`], with changed settings.
pub(super) fn raft_with<F: Future<Output = ()> + Send + 'static>(
    nodes: usize,
    seeds: Range<u64>,
    set_up: impl Fn(u64, &mut NodeSetup),
    scenario: impl Fn(Harness<Ledger>) -> F,
) -> Vec<Report> {
    run(nodes, seeds, Ledger::default, set_up, |harness: Harness<Ledger>| {
        let story = scenario(harness.clone());
        async move {
            harness.set_conditions(reliable());
            story.await;
            harness.check_ledgers();
        }
    })
}

/// The default network of the Raft scenarios. It loses no packets, but a sender learns late that a
/// node is unreachable.
pub(super) fn reliable() -> Conditions {
    Conditions::reliable().with_long_delays()
}

pub(super) fn unreliable() -> Conditions {
    Conditions::unreliable().with_long_delays()
}

impl Harness<Ledger> {
    /// Proposes a new command to the leaders until at least `copies` nodes have applied it at the
    /// same position. Returns this position.
    pub(super) async fn commit(&self, copies: usize) -> usize {
        self.commit_command((self.fresh(), Vec::new()), copies, Retry::Yes).await
    }

    /// Commits `count` new commands, one after the other.
    pub(super) async fn commit_many(&self, count: usize, copies: usize) {
        for _ in 0..count {
            self.commit(copies).await;
        }
    }

    /// Like `commit`, but the first leader that accepts the command must commit it.
    pub(super) async fn commit_at_once(&self, copies: usize) -> usize {
        self.commit_command((self.fresh(), Vec::new()), copies, Retry::No).await
    }

    pub(super) async fn commit_command(
        &self,
        command: Command,
        copies: usize,
        retry: Retry,
    ) -> usize {
        let number = command.0;
        let until = self.now() + COMMIT_WITHIN;
        while self.now() < until {
            let Some(proposal) = self.propose_at_leader(command.clone()).await else {
                self.sleep(MS * 10).await;
                continue;
            };
            let again_at = self.now() + AGAIN_AFTER;
            while self.now() < again_at {
                if let Some(place) = self.committed(number, copies) {
                    return place;
                }
                if proposal.is_refused() && retry == Retry::Yes {
                    break;
                }
                self.sleep(MS * 5).await;
            }
            assert!(retry == Retry::Yes, "command {number} is not committed on {copies} nodes");
        }
        panic!("command {number} is not committed on {copies} nodes within {COMMIT_WITHIN:?}");
    }

    /// Proposes a command to the connected nodes that report that they lead. Returns `None` if none
    /// of them accepts it.
    async fn propose_at_leader(&self, command: Command) -> Option<Proposal<u64>> {
        for (_, leader) in self.leaders() {
            if let Some(proposal) = self.accepted(leader, command.clone()).await {
                return Some(proposal);
            }
        }
        None
    }

    /// Proposes a new command at a node, whether the node leads or not.
    pub(super) fn propose_new(&self, id: NodeId) -> (u64, Proposal<u64>) {
        let number = self.fresh();
        (number, self.propose(id, (number, Vec::new())))
    }

    /// Proposes `many` new commands at a node at once. The node must accept all of them.
    pub(super) async fn propose_many(&self, id: NodeId, many: usize) -> Vec<(u64, Proposal<u64>)> {
        let proposed: Vec<_> = (0..many).map(|_| self.propose_new(id)).collect();
        self.sleep(MS).await;
        let taken = proposed.iter().all(|(_, proposal)| !proposal.is_refused());
        assert!(taken, "node {id} does not accept all of {many} proposals");
        proposed
    }

    /// The position of a command, if at least `copies` nodes have applied it there.
    pub(super) fn committed(&self, number: u64, copies: usize) -> Option<usize> {
        let place = |id| self.cluster.inspect(id, |ledger| ledger.place(number)).flatten();
        let mut places: BTreeMap<usize, usize> = BTreeMap::new();
        for place in self.ids().into_iter().filter_map(place) {
            *places.entry(place).or_default() += 1;
        }
        places.into_iter().find(|(_, nodes)| *nodes >= copies).map(|(place, _)| place)
    }

    /// The number of nodes that have applied a command.
    pub(super) fn copies(&self, number: u64) -> usize {
        let has = |id| self.cluster.inspect(id, |ledger| ledger.place(number).is_some());
        self.ids().into_iter().filter(|id| has(*id) == Some(true)).count()
    }

    pub(super) fn numbers(&self, id: NodeId) -> Vec<u64> {
        self.cluster.inspect(id, |ledger| ledger.numbers().to_vec()).unwrap_or_default()
    }

    /// Asserts that all nodes have applied the same commands in the same order. Some nodes can have
    /// applied fewer commands than others.
    pub(super) fn check_ledgers(&self) {
        let ledgers: Vec<_> = self.ids().into_iter().map(|id| self.numbers(id)).collect();
        let longest = ledgers.iter().max_by_key(|ledger| ledger.len()).unwrap();
        for ledger in &ledgers {
            assert_eq!(ledger[..], longest[..ledger.len()], "the ledgers differ");
        }
    }

    /// Waits for two seconds, and asserts that no node has applied any of the commands.
    pub(super) async fn assert_uncommitted(&self, proposed: &[(u64, Proposal<u64>)]) {
        self.sleep(2 * SECOND).await;
        for (number, proposal) in proposed {
            assert_eq!(self.copies(*number), 0, "{number} is applied without a majority");
            assert!(!proposal.is_done(), "{number} is acknowledged without a majority");
        }
    }
}
