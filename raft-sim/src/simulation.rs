//! One simulated run. [`Simulation`] draws a plan from a seed, runs the cluster with its clients
//! and faults, and checks the result.
//!
//! - `story.rs`: the phases of the run.
//! - `drive.rs`: runs the steps of the executor.
//! - `fencing.rs`: work of the leader, and the check of its fencing numbers.
//! - `limits.rs`: the limits within which the nodes must stay.
//! - `overload.rs`: a cluster whose state machine is too slow for its callers.
//! - `read_bursts.rs`: reads in quick succession.
//! - `readers.rs`: reads that must outlast the departure of a leader.
//! - `restores.rs`: backups, and the clusters that are restored from them.
//! - `rollout.rs`: a cluster whose nodes restart with a changed state machine.

mod drive;
mod fencing;
mod limits;
mod overload;
mod read_bursts;
mod readers;
mod restores;
mod rollout;
mod story;

use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use raft_rsm::StateMachine;

use self::fencing::Fencing;
use self::limits::budgets;
use self::restores::Restores;
use self::rollout::Rollout;
use self::story::{PlannedWork, story};
use crate::checkers::linearizability::{Undecided, Verdict};
use crate::checkers::stale::StaleReads;
use crate::checkers::{
    self, Checker, LINEARIZABILITY, SAME_STATE, SESSION_ORDER, STALE_READS, WORKLOAD,
};
use crate::cluster::{AnyCluster, Cluster, NodeSetup, Program};
use crate::event::Listener;
use crate::executor::Executor;
use crate::faults::Faults;
use crate::nemesis::{Departure, ImpairedWork, Nemesis, WitnessOutage};
use crate::network::Network;
use crate::observed::RowLayout;
use crate::plan::{Bounds, Plan, PlanError, has_read_bursts, has_slow_machines};
use crate::random::Random;
use crate::recorder::{Recorder, TraceTo, Violation};
use crate::registers::ordered::OrderedCallers;
use crate::report::{Counts, Report};
use crate::timeline::Timeline;
use crate::workload::subscribers::{SUBSCRIPTIONS, Subscribers};
use crate::workload::{AnyWorkload, Factory, Modelled, Shared, Workload};

/// The longest time that an operation of a client is allowed to take, whatever faults happen.
const OPERATION_MAX: Duration = Duration::from_secs(12);

/// The time within which the cluster must complete membership changes and re-add the nodes that lost their
/// disks. This time starts some seconds after the last fault, so that the cluster can first elect a leader.
const RECOVERED_WITHIN: Duration = Duration::from_secs(40);

/// How long a run is allowed to go on after its last fault, in virtual time. This is much longer than the sum
/// of the run's other time limits.
const OVERTIME_MAX: Duration = Duration::from_mins(10);

/// A simulation of a cluster. Set its bounds, state machine and workload, then run it: see the
/// [example](crate).
pub struct Simulation<M = (), W = ()> {
    settings: Settings,
    machine: M,
    workload: W,
}

/// The part of a [`Simulation`] that does not depend on the user's types.
struct Settings {
    seed: u64,
    bounds: Bounds,
    trace: Option<TraceTo>,
    timeline: Option<Timeline>,
    /// The names of the active checkers. `None`: all checkers.
    watched_by: Option<Vec<String>>,
}

/// Why a run failed.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Failure {
    /// The plan is invalid, so nothing was simulated.
    #[error(transparent)]
    Plan(#[from] PlanError),
    /// A checker found a violation.
    #[error(transparent)]
    Violated(#[from] Violated),
}

/// A violation, with the report of the run.
#[derive(Clone, Debug)]
pub struct Violated {
    /// The checker that found the violation, a description, and the virtual time.
    pub violation: Violation,
    /// The report of the run up to the violation.
    pub report: Box<Report>,
}

impl fmt::Display for Violated {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Violation { checker, problem, at } = &self.violation;
        write!(
            f,
            "seed {}: violation of {checker} at {:.6} s: {problem}",
            self.report.seed,
            at.as_secs_f64()
        )
    }
}

impl std::error::Error for Violated {}

impl Simulation {
    /// Creates a simulation with this seed. Set a [state machine](Simulation::machine) and a
    /// [workload](Simulation::workload) before you run it. A [scenario](Simulation::scenario) needs
    /// no workload.
    #[must_use]
    pub fn new(seed: u64) -> Simulation {
        let bounds = Bounds::default();
        let settings = Settings { seed, bounds, trace: None, timeline: None, watched_by: None };
        Simulation { settings, machine: (), workload: () }
    }
}

impl<M, W> Simulation<M, W> {
    /// Sets the number of members. By default the seed draws it.
    #[must_use]
    pub fn nodes(mut self, nodes: usize) -> Self {
        self.settings.bounds.nodes = Some(nodes);
        self
    }

    /// Sets the number of clients. By default the seed draws it.
    #[must_use]
    pub fn clients(mut self, clients: usize) -> Self {
        self.settings.bounds.clients = Some(clients);
        self
    }

    /// Sets the number of operations of all clients together. By default the seed draws it.
    #[must_use]
    pub fn operations(mut self, operations: usize) -> Self {
        self.settings.bounds.operations = Some(operations);
        self
    }

    /// Sets how long faults happen, in virtual time. The default is 50 seconds.
    #[must_use]
    pub fn duration(mut self, duration: Duration) -> Self {
        self.settings.bounds.duration = duration;
        self
    }

    /// Sets which kinds of faults can happen. By default all kinds can.
    #[must_use]
    pub fn faults(mut self, faults: Faults) -> Self {
        self.settings.bounds.faults = faults;
        self
    }

    /// Replaces all [`Bounds`] at once: the number of nodes, the duration, the faults, and so on.
    #[must_use]
    pub fn bounds(mut self, bounds: Bounds) -> Self {
        self.settings.bounds = bounds;
        self
    }

    /// Passes a trace of the run to `trace`, one line for each event.
    #[must_use]
    pub fn trace(mut self, trace: TraceTo) -> Self {
        self.settings.trace = Some(trace);
        self
    }

    /// Records the run in `timeline`, which can then show it as a web page.
    #[must_use]
    pub fn timeline(mut self, timeline: &Timeline) -> Self {
        self.settings.timeline = Some(timeline.clone());
        self
    }

    /// Activates only these checkers of [`checkers::NAMES`]. The run then continues after a
    /// violation that only another checker can find. It always ends if a node panics, or if the run
    /// makes no progress.
    #[must_use]
    pub fn watched_by(mut self, checkers: &[&str]) -> Self {
        self.settings.watched_by = Some(checkers.iter().map(ToString::to_string).collect());
        self
    }

    /// Sets the state machine to replicate. `machine` creates the initial state of each replica.
    #[must_use]
    pub fn machine<N: StateMachine>(
        self,
        machine: impl Fn() -> N + Send + Sync + 'static,
    ) -> Simulation<Factory<N>, W> {
        Simulation { settings: self.settings, machine: Arc::new(machine), workload: self.workload }
    }

    /// Sets what the clients do.
    #[must_use]
    pub fn workload<V: Workload>(self, workload: V) -> Simulation<M, V> {
        Simulation { settings: self.settings, machine: self.machine, workload }
    }
}

impl<M: StateMachine, W: Workload<Machine = M>> Simulation<Factory<M>, W> {
    /// Draws a plan from the seed, runs it and checks the result.
    ///
    /// # Errors
    /// The plan is invalid, or a checker found a violation.
    pub fn run(self) -> Result<Report, Failure> {
        self.run_with(|_| ())
    }

    /// Like [`Simulation::run`], but calls `plant` with the cluster before any node starts. `plant`
    /// can add faults that no plan contains. For example, it can make a disk falsely report writes
    /// as durable, or spawn a task that injects faults during the run.
    ///
    /// # Errors
    /// As for [`Simulation::run`].
    pub fn run_with(self, plant: impl FnOnce(&Cluster<M>)) -> Result<Report, Failure> {
        let plan = Plan::draw(self.settings.seed, &self.settings.bounds)?;
        self.carry_out(&plan, plant)
    }

    /// Runs an existing plan and checks the result. Bit flips and disk rollbacks are not part of a plan. They
    /// happen if this simulation has [`Faults::bit_rot`] and [`Faults::old_copies`] set, respectively.
    ///
    /// # Errors
    /// A checker found a violation, or [`Simulation::watched_by`] named an unknown checker.
    pub(crate) fn run_plan(self, plan: &Plan) -> Result<Report, Failure> {
        self.carry_out(plan, |_| ())
    }

    fn carry_out(self, plan: &Plan, plant: impl FnOnce(&Cluster<M>)) -> Result<Report, Failure> {
        let Simulation { settings, machine, workload } = self;
        let program = Arc::new(Arc::clone(&machine));
        let prepare = move |cluster| -> Arc<dyn AnyWorkload> {
            plant(&Cluster::of(cluster));
            Arc::new(Modelled::new(workload, &machine))
        };
        settings.carry_out(plan, program, Box::new(prepare))
    }
}

impl<M: StateMachine> Simulation<Factory<M>, ()> {
    /// Runs a scenario that you write yourself. `scenario` controls the cluster in virtual time and
    /// can assert anything, while the checkers watch. The nodes have the settings of
    /// [`NodeSetup::new`], changed by `set_up`, and are started before the scenario begins. The
    /// network is reliable until the scenario changes it.
    ///
    /// # Errors
    /// The plan is invalid, or a checker found a violation.
    ///
    /// # Panics
    /// Panics if the scenario panics.
    pub fn scenario<S, F>(
        self,
        set_up: impl Fn(&mut NodeSetup),
        scenario: S,
    ) -> Result<Report, Failure>
    where
        S: FnOnce(Cluster<M>) -> F,
        F: Future<Output = ()> + Send + 'static,
    {
        let story = move |cluster| scenario(Cluster::of(cluster)).boxed();
        self.settings.scenario(Arc::new(self.machine), &set_up, Box::new(story))
    }
}

impl Settings {
    /// Runs a plan. `prepare` gets the cluster before any node starts, and returns the workload.
    fn carry_out(
        self,
        plan: &Plan,
        program: Arc<dyn Program>,
        prepare: Box<dyn FnOnce(AnyCluster) -> Arc<dyn AnyWorkload> + '_>,
    ) -> Result<Report, Failure> {
        // A user's workload may expect a state at each node.
        let draws_witness = program.is_built_in() && self.bounds.draws_settings;
        let plan = &if draws_witness { plan.clone().with_drawn_witness() } else { plan.clone() };
        let is_watching = is_watching(self.watched_by)?;
        let mut checkers = checkers::all(budgets(&plan.setups), OPERATION_MAX);
        checkers.retain(|checker| is_watching(checker.name()));
        let trace = self.trace.clone();
        let run = Run::new(plan, checkers, program, self.trace, self.timeline);
        if self.bounds.faults.power_losses {
            let mut random = Random::new(plan.seed).fork("destroyed sectors");
            for id in run.cluster.ids() {
                run.cluster.disk(id).draw_destroyed_sectors(&mut random);
            }
        }
        let mut random = Random::new(plan.seed).fork("reused files");
        for id in run.cluster.ids() {
            run.cluster.disk(id).draw_reuse(&mut random);
        }
        // A run has restores only if all checkers are on. Otherwise the run could continue after an unnoticed
        // violation, and its data would be no valid reference for a restored cluster.
        let restores = (checkers::NAMES.iter().all(|name| is_watching(name)))
            .then(|| Restores::begin(&run, plan, &self.bounds.faults, trace.clone()))
            .flatten();
        let workload = prepare(run.cluster.clone());
        let nemesis = run.nemesis(plan);
        let has_slow_links = self.bounds.faults.slow_links
            && nemesis.draw_slow_links(Random::new(plan.seed).fork("slow links"), plan.duration);
        let shared = Arc::new(Shared {
            has_slow_links,
            stale: Mutex::new(StaleReads::default()),
            busy: Mutex::default(),
            counts: Mutex::default(),
            executor: run.executor.clone(),
            listener: Arc::clone(&run.recorder) as _,
        });
        if self.bounds.draws_settings {
            if let Some(layout) =
                RowLayout::draw(plan.seed).filter(|_| run.cluster.program().is_built_in())
            {
                run.cluster.count("runs with rows");
                run.cluster.use_rows(layout);
            }
            run.cluster.draw_databases();
            run.cluster.draw_own_storages();
            run.cluster.draw_priorities();
        }
        let fencing = Fencing::draw(plan.seed).filter(|_| self.bounds.draws_settings);
        fencing.iter().for_each(|fencing| fencing.begin(&run.cluster));
        if has_read_bursts(plan.seed, &self.bounds) {
            read_bursts::begin(&run.cluster, Random::new(plan.seed).fork("bursts"), plan.duration);
        }
        // A user's workload may rely on a quick machine, for example to renew a lease.
        if run.cluster.program().is_built_in() && has_slow_machines(plan, &self.bounds) {
            run.cluster.count("runs with slow machines");
            run.executor.slow_down(Random::new(plan.seed).fork("slow machines"), plan.duration);
        }
        if run.cluster.program().is_built_in() && hides_disconnections(plan.seed, &self.bounds) {
            run.cluster.count("runs without reports of disconnections");
            run.cluster.network().hide_disconnections();
        }
        if plan.setups.iter().any(|setup| setup.options.witness) {
            run.cluster.count("runs with a witness");
        }
        if self.bounds.faults.bit_rot {
            run.cluster.begin_rot();
            nemesis.damage_engines(Random::new(plan.seed).fork("damaged engines"), plan.duration);
        }
        let random = Random::new(plan.seed).fork("automatic start");
        nemesis.draw_founding(random, &self.bounds, plan.duration);
        if self.bounds.faults.old_copies {
            nemesis.restore_old_copies(Random::new(plan.seed).fork("old copies"), plan.duration);
        }
        if self.bounds.faults.membership {
            nemesis.enable_invalid_changes();
        }
        if self.bounds.faults.foreign_nodes {
            nemesis.draw_foreign_nodes(Random::new(plan.seed).fork("foreign nodes"), plan.duration);
        }
        let subscribers = Subscribers::draw(&run.cluster, plan, &*workload);
        let ordered = OrderedCallers::draw(plan.seed, &run.cluster)
            .filter(|_| self.bounds.draws_settings && is_watching(SESSION_ORDER));
        let planned = self.bounds.draws_settings.then(|| PlannedWork {
            departure: Departure::draw(plan.seed, &self.bounds.faults),
            beside_impaired: ImpairedWork::draw(plan.seed, &self.bounds.faults),
            outage: WitnessOutage::draw(plan, &self.bounds.faults, &run.cluster),
            ordered: ordered.clone(),
        });
        let story = story(
            plan.clone(),
            run.cluster.clone(),
            nemesis,
            Arc::clone(&workload),
            Arc::clone(&shared),
            subscribers.clone(),
            planned.unwrap_or_default(),
        );
        let late = plan.duration.saturating_add(OVERTIME_MAX);
        run.drive(Box::pin(story), late, &|| match shared.busy().first_key_value() {
            Some((client, since)) => format!(
                "the operation of client {client} does not end: it began at {:.6} s",
                since.as_secs_f64()
            ),
            None => "the cluster does not recover".to_owned(),
        });
        let mut undecided = None;
        if !run.recorder.is_violated() {
            run.recorder.finish(run.executor.now());
            if is_watching(LINEARIZABILITY) {
                match workload.verdict(&run.cluster, &run.recorder) {
                    Verdict::Linearizable => {}
                    Verdict::Violation(found) => run.violate(LINEARIZABILITY, found.to_string()),
                    Verdict::Undecided(found) => undecided = Some(found),
                }
            }
            let stale = shared.stale.lock().unwrap_or_else(PoisonError::into_inner).check();
            let stale = stale.err().or_else(|| run.cluster.early_answer());
            if let Some(problem) = stale.filter(|_| is_watching(STALE_READS)) {
                run.violate(STALE_READS, problem);
            }
            let told_differently = run.cluster.told_differently();
            let differing = told_differently.or_else(|| run.differing(&*workload));
            if let Some(problem) = differing.filter(|_| is_watching(SAME_STATE)) {
                run.violate(SAME_STATE, problem);
            }
            if let Some(Err(problem)) = ordered.as_ref().map(OrderedCallers::check) {
                run.violate(SESSION_ORDER, problem);
            }
            if is_watching(WORKLOAD)
                && let Err(problem) = workload.judge(&run.cluster)
            {
                run.violate(WORKLOAD, problem);
            }
            // The check of the subscribers assumes that the log is correct. So it runs only if all checkers
            // are on, and none has found a violation.
            if checkers::NAMES.iter().all(|name| is_watching(name))
                && !run.recorder.is_violated()
                && let Err(problem) = subscribers.check(&mut *run.cluster.program().machine())
            {
                run.violate(SUBSCRIPTIONS, problem);
            }
        }
        if let Some(restores) = restores.filter(|_| !run.recorder.is_violated()) {
            restores.carry_out(&run, plan, fencing.as_ref());
        }
        for (checker, problem) in [
            ("election safety", fencing.and_then(|fencing| fencing.problem())),
            ("liveness", run.cluster.liveness_problem()),
        ] {
            problem
                .into_iter()
                .filter(|_| is_watching(checker))
                .for_each(|it| run.violate(checker, it));
        }
        let mut counts = workload.counts();
        counts.extend(subscribers.counts());
        // A rollout and an overload test only the library, so they would waste the time of a user's run.
        let tests_library = run.cluster.program().is_built_in()
            && self.bounds.draws_settings
            && checkers::NAMES.iter().all(|name| is_watching(name))
            && !run.recorder.is_violated();
        if tests_library && let Some(rollout) = Rollout::draw(plan.seed, &self.bounds.faults) {
            counts.extend(rollout.carry_out(&run, plan, &self.bounds.faults, trace.clone()));
        }
        if tests_library && !run.recorder.is_violated() {
            overload::follow(&run, plan, &self.bounds.faults, trace);
        }
        counts.append(&mut shared.counts.lock().unwrap_or_else(PoisonError::into_inner));
        run.end(plan, undecided, counts)
    }

    fn scenario(
        self,
        program: Arc<dyn Program>,
        set_up: &dyn Fn(&mut NodeSetup),
        scenario: Box<dyn FnOnce(AnyCluster) -> BoxFuture<'static, ()> + '_>,
    ) -> Result<Report, Failure> {
        let bounds = Bounds { draws_settings: false, faults: Faults::none(), ..self.bounds };
        let mut plan = Plan::draw(self.seed, &bounds)?;
        plan.setups.iter_mut().for_each(set_up);
        plan.baseline = crate::network::Conditions::reliable();
        let is_watching = is_watching(self.watched_by)?;
        let mut checkers = checkers::all(budgets(&plan.setups), Duration::MAX);
        checkers.retain(|checker| is_watching(checker.name()));
        let run = Run::new(&plan, checkers, program, self.trace, self.timeline);
        run.cluster.start_all();
        run.drive(scenario(run.cluster.clone()), Duration::MAX, &String::new);
        if !run.recorder.is_violated() {
            run.recorder.finish(run.executor.now());
        }
        run.end(&plan, None, BTreeMap::new())
    }
}

/// Returns a function that tells whether the checker with a given name is active. `chosen` contains
/// the names of the active checkers; with `None`, all are active.
fn is_watching(chosen: Option<Vec<String>>) -> Result<impl Fn(&str) -> bool, PlanError> {
    let unknown = chosen.iter().flatten().find(|name| !checkers::NAMES.contains(&name.as_str()));
    match unknown {
        Some(name) => Err(PlanError::Checker { name: name.clone() }),
        None => Ok(move |name: &str| {
            chosen.as_ref().is_none_or(|chosen| chosen.iter().any(|one| one == name))
        }),
    }
}

/// Returns whether the transports of this seed never report a closed connection.
fn hides_disconnections(seed: u64, bounds: &Bounds) -> bool {
    bounds.draws_settings && Random::new(seed).fork("disconnections").chance(0.125)
}

struct Run {
    executor: Executor,
    recorder: Arc<Recorder>,
    cluster: AnyCluster,
}

impl Run {
    fn new(
        plan: &Plan,
        checkers: Vec<Box<dyn Checker>>,
        program: Arc<dyn Program>,
        trace: Option<TraceTo>,
        timeline: Option<Timeline>,
    ) -> Run {
        let random = Random::new(plan.seed);
        let executor = Executor::new(random.fork("executor"));
        if let Some(timeline) = &timeline {
            timeline.begin(plan);
        }
        let recorder = Arc::new(Recorder::new(checkers, trace).with_timeline(timeline));
        let listener: Arc<dyn Listener> = Arc::clone(&recorder) as _;
        let network = Network::new(executor.clone(), random.fork("network"), Arc::clone(&listener));
        network.set_conditions(plan.baseline.clone());
        let cluster = AnyCluster::new(
            executor.clone(),
            network,
            listener,
            program,
            random.fork("cluster"),
            plan.setups.clone(),
        );
        Run { executor, recorder, cluster }
    }

    fn nemesis(&self, plan: &Plan) -> Nemesis {
        let listener = Arc::clone(&self.recorder) as _;
        Nemesis::new(self.cluster.clone(), listener, plan.baseline.clone())
    }

    fn violate(&self, checker: &str, problem: String) {
        self.recorder.violate(self.executor.now(), checker, problem);
    }

    /// Describes two members that have applied the same entries but have different states, if there
    /// are any.
    fn differing(&self, workload: &dyn AnyWorkload) -> Option<String> {
        let leader = self.cluster.leader()?;
        let status = self.cluster.status(leader)?;
        let cluster = &self.cluster;
        let state = |id| cluster.inspect(id, |machine| workload.state(machine)).flatten();
        let own = state(leader)?;
        let mut others = (cluster.full_nodes(status.configuration.members()).into_iter())
            .filter(|id| cluster.status(*id).is_some_and(|other| other.applied == status.applied));
        let other = others.find(|id| state(*id).is_some_and(|state| state != own))?;
        let applied = status.applied;
        Some(format!(
            "nodes {leader} and {other} have both applied {applied} entries, but their states differ"
        ))
    }

    /// Drops all nodes, tasks and packets of the run, which frees its memory.
    fn end_all(&self) {
        self.recorder.close();
        for id in self.cluster.ids() {
            self.cluster.crash(id, crate::event::Crash::Killed);
        }
        self.cluster.close_ports();
        self.cluster.forget_node_tasks();
        self.cluster.network().clear();
        self.executor.clear();
    }

    fn counts(&self) -> Counts {
        let mut counts = self.recorder.counts();
        counts.workload.extend(self.cluster.machine_counts());
        counts.network = self.cluster.network().totals();
        for id in self.cluster.ids() {
            counts.disks.add(&self.cluster.disk(id).counters());
        }
        counts
    }

    fn end(
        self,
        plan: &Plan,
        undecided: Option<Undecided>,
        workload: BTreeMap<String, u64>,
    ) -> Result<Report, Failure> {
        let mut counts = self.counts();
        counts.workload.extend(workload);
        let report = Report {
            seed: plan.seed,
            nodes: plan.members(),
            digest: self.recorder.digest().to_string(),
            virtual_time: self.executor.now(),
            steps: self.executor.steps(),
            events: self.recorder.events(),
            counts,
            undecided,
        };
        let violation = self.recorder.violation();
        if violation.is_some() {
            let state = |id| crate::trace::state(id, self.cluster.status(id).as_ref());
            self.recorder.trace(|| self.cluster.ids().into_iter().map(state).collect());
        }
        self.end_all();
        match violation {
            None => Ok(report),
            Some(violation) => Err(Violated { violation, report: Box::new(report) }.into()),
        }
    }
}

#[cfg(test)]
mod tests;
