//! Runs a scenario on many seeds, and controls its cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use raft_rsm::raft_core::{NodeId, Role, Term};
use raft_rsm::{ProposeError, StateMachine, Status};
use raft_sim::event::{Crash, Site};
use raft_sim::network::Conditions;
use raft_sim::{Cluster, NodeSetup, Random, Report, Simulation};

pub(super) const MS: Duration = Duration::from_millis(1);
pub(super) const SECOND: Duration = Duration::from_secs(1);

/// An environment variable with the seeds to run: one seed such as `7`, which also prints the
/// events, or a range such as `0..1000`.
const SEEDS_VARIABLE: &str = "SCENARIO_SEEDS";

/// The cluster of a scenario. All clones control the same cluster.
pub(super) struct Harness<M: StateMachine> {
    pub(super) cluster: Cluster<M>,
    state: Arc<Mutex<State>>,
}

struct State {
    random: Random,
    cut: BTreeSet<NodeId>,
    last_number: u64,
}

/// A proposal. It contains the answer as soon as the node has given one.
pub(super) struct Proposal<T>(Arc<Mutex<Option<Result<T, ProposeError>>>>);

/// Leaves the settings of a node as they are.
pub(super) fn unchanged(_: u64, _: &mut NodeSetup) {}

/// Runs a scenario with each of its [seeds](test_support::seeds), on `nodes` nodes and a reliable network. Returns a report for
/// each seed.
pub(super) fn run<M: StateMachine, F: Future<Output = ()> + Send + 'static>(
    nodes: usize,
    seeds: Range<u64>,
    machine: fn() -> M,
    set_up: impl Fn(u64, &mut NodeSetup),
    scenario: impl Fn(Harness<M>) -> F,
) -> Vec<Report> {
    let (seeds, is_story) = match std::env::var(SEEDS_VARIABLE) {
        Err(_) => (test_support::seeds(seeds), false),
        Ok(asked) => match asked.split_once("..") {
            Some((first, end)) => (first.parse().unwrap()..end.parse().unwrap(), false),
            None => (asked.parse().unwrap()..asked.parse::<u64>().unwrap() + 1, true),
        },
    };
    let run_one = |seed| {
        let mut simulation = Simulation::new(seed).nodes(nodes);
        if is_story {
            simulation = simulation.trace(Arc::new(|line| println!("{line}")));
        }
        let story = |cluster| scenario(Harness::new(cluster, seed));
        simulation.machine(machine).scenario(|setup| set_up(seed, setup), story)
    };
    let run_one = |seed| match catch_unwind(AssertUnwindSafe(|| run_one(seed))) {
        Ok(Ok(report)) => report,
        Ok(Err(failure)) => panic!("{failure} (to see its events, set {SEEDS_VARIABLE}={seed})"),
        Err(panic) => {
            eprintln!("seed {seed} fails (to see its events, set {SEEDS_VARIABLE}={seed})");
            resume_unwind(panic);
        }
    };
    seeds.map(run_one).collect()
}

impl<M: StateMachine> Clone for Harness<M> {
    fn clone(&self) -> Harness<M> {
        Harness { cluster: self.cluster.clone(), state: Arc::clone(&self.state) }
    }
}

impl<M: StateMachine> Harness<M> {
    fn new(cluster: Cluster<M>, seed: u64) -> Harness<M> {
        let random = Random::new(seed).fork("scenario");
        let state = State { random, cut: BTreeSet::new(), last_number: 0 };
        Harness { cluster, state: Arc::new(Mutex::new(state)) }
    }

    pub(super) fn ids(&self) -> Vec<NodeId> {
        self.cluster.ids()
    }

    /// The node that is `steps` places after `id` in the list of nodes. The first node follows the
    /// last one.
    pub(super) fn after(&self, id: NodeId, steps: usize) -> NodeId {
        let ids = self.ids();
        let position = ids.iter().position(|other| *other == id).unwrap();
        ids[(position + steps) % ids.len()]
    }

    pub(super) fn others(&self, of: &[NodeId]) -> Vec<NodeId> {
        self.ids().into_iter().filter(|id| !of.contains(id)).collect()
    }

    pub(super) fn now(&self) -> Duration {
        self.cluster.now()
    }

    pub(super) async fn sleep(&self, duration: Duration) {
        self.cluster.sleep(duration).await;
    }

    /// Calls `draw` with the random generator of the scenario.
    pub(super) fn draw<T>(&self, draw: impl FnOnce(&mut Random) -> T) -> T {
        draw(&mut self.state().random)
    }

    pub(super) fn draw_node(&self) -> NodeId {
        let ids = self.ids();
        self.draw(|random| *random.choose(&ids))
    }

    /// Returns a number that identifies a new command.
    pub(super) fn fresh(&self) -> u64 {
        let mut state = self.state();
        state.last_number += 1;
        state.last_number
    }

    pub(super) fn set_conditions(&self, conditions: Conditions) {
        self.cluster.network().set_conditions(conditions);
    }

    /// Cuts a node off from all others.
    pub(super) fn cut(&self, id: NodeId) {
        self.state().cut.insert(id);
        self.cluster.network().isolate(Site::Node(id));
    }

    pub(super) fn cut_all(&self, ids: &[NodeId]) {
        ids.iter().for_each(|id| self.cut(*id));
    }

    pub(super) fn connect(&self, id: NodeId) {
        self.state().cut.remove(&id);
        self.cluster.network().rejoin(Site::Node(id));
    }

    pub(super) fn connect_all(&self) {
        self.ids().into_iter().for_each(|id| self.connect(id));
    }

    pub(super) fn is_cut(&self, id: NodeId) -> bool {
        self.state().cut.contains(&id)
    }

    pub(super) fn is_running(&self, id: NodeId) -> bool {
        self.cluster.running().contains(&id)
    }

    /// Crashes a node. It is random whether the process is killed or the machine loses power.
    pub(super) fn crash(&self, id: NodeId) {
        let crash = self.draw(|random| *random.choose(&[Crash::Killed, Crash::PowerLost]));
        self.cluster.crash(id, crash);
    }

    pub(super) fn crash_all(&self, ids: &[NodeId]) {
        ids.iter().for_each(|id| self.crash(*id));
    }

    pub(super) fn start(&self, id: NodeId) {
        self.cluster.start(id);
    }

    /// The status of each running node that is not cut off.
    pub(super) fn connected(&self) -> Vec<Status> {
        let running = self.cluster.running().into_iter().filter(|id| !self.is_cut(*id));
        running.filter_map(|id| self.cluster.status(id)).collect()
    }

    /// The connected leaders, the one with the latest term first.
    pub(super) fn leaders(&self) -> Vec<(Term, NodeId)> {
        let leads = |status: &Status| status.role == Role::Leader;
        let connected = self.connected().into_iter().filter(leads);
        let mut leaders: Vec<_> = connected.map(|status| (status.term, status.id)).collect();
        leaders.sort_unstable_by(|one, other| other.cmp(one));
        for pair in leaders.windows(2) {
            assert_ne!(pair[0].0, pair[1].0, "two nodes lead the same term");
        }
        leaders
    }

    /// Waits up to 5 s until a connected node leads.
    pub(super) async fn one_leader(&self) -> NodeId {
        for _ in 0..10 {
            let pause = self.draw(|random| random.duration(&(MS * 450..MS * 500)));
            self.sleep(pause).await;
            if let Some((_, leader)) = self.leaders().first() {
                return *leader;
            }
        }
        panic!("no leader within 5 s");
    }

    pub(super) fn assert_no_leader(&self) {
        assert_eq!(self.leaders(), [], "a node leads without a majority");
    }

    /// The common term of all connected nodes.
    pub(super) fn one_term(&self) -> Term {
        let terms: BTreeMap<_, _> =
            self.connected().into_iter().map(|status| (status.id, status.term)).collect();
        let mut all = terms.values();
        let term = *all.next().expect("a node is connected");
        assert!(all.all(|other| *other == term), "the terms differ: {terms:?}");
        term
    }

    /// Runs a task in the background.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        drop(self.cluster.spawn(task));
    }

    /// Proposes a command at a node, whether the node leads or not.
    pub(super) fn propose(&self, id: NodeId, command: M::Command) -> Proposal<M::Response> {
        let answer = Arc::new(Mutex::new(None));
        let proposed = self.cluster.propose(id, command);
        let to = Arc::clone(&answer);
        self.spawn(async move {
            let result = proposed.await;
            *to.lock().unwrap() = Some(result);
        });
        Proposal(answer)
    }

    /// Proposes a command at a node. Returns `None` if the node refuses it at once.
    pub(super) async fn accepted(
        &self,
        id: NodeId,
        command: M::Command,
    ) -> Option<Proposal<M::Response>> {
        let proposal = self.propose(id, command);
        // A refusal arrives at once, but an accepted command first has to be written. So a proposal
        // without an answer after this time counts as accepted.
        self.sleep(Duration::from_micros(1)).await;
        (!proposal.is_refused()).then_some(proposal)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }
}

impl<T: Clone> Proposal<T> {
    pub(super) fn answer(&self) -> Option<Result<T, ProposeError>> {
        self.0.lock().unwrap().clone()
    }
}

impl<T> Proposal<T> {
    /// Whether the proposal has succeeded or failed.
    pub(super) fn is_answered(&self) -> bool {
        self.0.lock().unwrap().is_some()
    }

    pub(super) fn is_done(&self) -> bool {
        matches!(&*self.0.lock().unwrap(), Some(Ok(_)))
    }

    /// Whether the proposal has failed without effect.
    pub(super) fn is_refused(&self) -> bool {
        matches!(&*self.0.lock().unwrap(), Some(Err(error)) if !error.may_take_effect())
    }
}
