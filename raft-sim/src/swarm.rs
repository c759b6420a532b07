//! [`Subject::run_all`] runs a range of seeds on several threads and adds up the results in a
//! [`Summary`].

use std::collections::BTreeMap;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use serde::Serialize;

use crate::event::Fnv;
use crate::plan::{Bounds, Plan, PlanError};
use crate::recorder::{TraceTo, Violation};
use crate::report::{Counts, Report};
use crate::simulation::{Failure, Simulation, Violated};
use crate::timeline::Timeline;
use crate::workload::{Factory, Workload};

/// A state machine and a workload that are simulated with many seeds.
pub struct Subject<W: Workload> {
    /// Creates the state machine of each replica.
    pub machine: Factory<W::Machine>,
    /// Creates the workload of each run.
    pub workload: Arc<dyn Fn() -> W + Send + Sync>,
}

/// The results of many seeds together.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Summary {
    /// The number of seeds that were run.
    pub seeds: u64,
    /// The length of all runs together, in seconds of virtual time.
    pub virtual_seconds: f64,
    /// The total number of steps that the executors of all runs took.
    pub steps: u64,
    /// The number of events.
    pub events: u64,
    /// Counts of what happened.
    pub counts: Counts,
    /// The number of clusters of each size.
    pub cluster_sizes: BTreeMap<usize, u64>,
    /// The digest of all runs, in the order of their seeds.
    pub digest: String,
    /// The seeds with a violation, in ascending order.
    pub violations: Vec<SeedViolation>,
    /// The seeds for which the linearizability checker gave up: see [`Report::undecided`].
    pub undecided: Vec<u64>,
}

/// A violation, and the seed that leads to it.
#[derive(Clone, Debug, Serialize)]
pub struct SeedViolation {
    /// The seed.
    pub seed: u64,
    /// The violation.
    pub violation: Violation,
}

impl<W: Workload> Clone for Subject<W> {
    fn clone(&self) -> Subject<W> {
        Subject { machine: Arc::clone(&self.machine), workload: Arc::clone(&self.workload) }
    }
}

impl<W: Workload> Subject<W> {
    /// Runs one seed.
    ///
    /// # Errors
    /// The plan is invalid, or a checker found a violation.
    pub fn run(
        &self,
        seed: u64,
        bounds: &Bounds,
        trace: Option<TraceTo>,
    ) -> Result<Report, Failure> {
        <dyn AnySubject>::record(self, seed, bounds, trace, None)
    }

    /// Runs all seeds of a range on `jobs` threads. It stops early once `violations_max` seeds have
    /// shown a violation. `progress` is called after each seed, with the number of seeds that are
    /// done and the number of violations.
    ///
    /// # Errors
    /// The bounds are invalid.
    pub fn run_all(
        &self,
        seeds: Range<u64>,
        bounds: &Bounds,
        jobs: usize,
        violations_max: usize,
        progress: &(dyn Fn(u64, usize) + Sync),
    ) -> Result<Summary, PlanError> {
        let subject: &dyn AnySubject = self;
        subject.run_all_reporting(seeds, bounds, jobs, violations_max, progress, &|_| ())
    }
}

/// A simulation that lacks only its plan.
type Prepared = Box<dyn FnOnce(&Plan) -> Result<Report, Failure>>;

/// A [`Subject`] without its types, so that the code that runs seeds is compiled only once.
pub(crate) trait AnySubject: Sync + 'static {
    /// Gives `simulation` the state machine and a new workload.
    fn prepare(&self, simulation: Simulation) -> Prepared;
}

impl<W: Workload> AnySubject for Subject<W> {
    fn prepare(&self, simulation: Simulation) -> Prepared {
        let machine = Arc::clone(&self.machine);
        let simulation = simulation.machine(move || machine()).workload((self.workload)());
        Box::new(move |plan| simulation.run_plan(plan))
    }
}

impl dyn AnySubject {
    /// Like [`Subject::run`], and records the run in `timeline`.
    pub(crate) fn record(
        &self,
        seed: u64,
        bounds: &Bounds,
        trace: Option<TraceTo>,
        timeline: Option<&Timeline>,
    ) -> Result<Report, Failure> {
        let plan = Plan::draw(seed, bounds)?;
        let mut simulation = Simulation::new(seed).bounds(bounds.clone());
        if let Some(trace) = trace {
            simulation = simulation.trace(trace);
        }
        if let Some(timeline) = timeline {
            simulation = simulation.timeline(timeline);
        }
        let prepared = self.prepare(simulation);
        // The executor catches panics of nodes, so this panic comes from the workload.
        let run = catch_unwind(AssertUnwindSafe(|| prepared(&plan)));
        run.unwrap_or_else(|panic| {
            let violated = panicked(&plan, &*panic);
            if let Some(timeline) = timeline {
                timeline.violate(&violated.violation, false);
            }
            Err(violated.into())
        })
    }

    /// Like [`Subject::run_all`], and passes each violation to `found` as soon as it is found.
    pub(crate) fn run_all_reporting(
        &self,
        seeds: Range<u64>,
        bounds: &Bounds,
        jobs: usize,
        violations_max: usize,
        progress: &(dyn Fn(u64, usize) + Sync),
        found: &(dyn Fn(&SeedViolation) + Sync),
    ) -> Result<Summary, PlanError> {
        // Checks the bounds with one seed, because bounds are valid for all seeds or for none.
        Plan::draw(seeds.start, bounds)?;
        let next = AtomicU64::new(seeds.start);
        let is_enough = AtomicBool::new(false);
        let collected = Mutex::new(Collected::default());
        std::thread::scope(|scope| {
            for _ in 0..jobs.max(1) {
                scope.spawn(|| {
                    while !is_enough.load(Ordering::Relaxed) {
                        let seed = next.fetch_add(1, Ordering::Relaxed);
                        if seed >= seeds.end {
                            return;
                        }
                        let outcome = self.record(seed, bounds, None, None);
                        if let Err(Failure::Violated(Violated { violation, .. })) = &outcome {
                            found(&SeedViolation { seed, violation: violation.clone() });
                        }
                        let mut collected =
                            collected.lock().unwrap_or_else(PoisonError::into_inner);
                        collected.add(seed, outcome);
                        let done = collected.summary.seeds;
                        let bad = collected.summary.violations.len();
                        is_enough.fetch_or(bad >= violations_max, Ordering::Relaxed);
                        progress(done, bad);
                    }
                });
            }
        });
        Ok(collected.into_inner().unwrap_or_else(PoisonError::into_inner).summary())
    }
}

#[derive(Default)]
struct Collected {
    summary: Summary,
    virtual_time: Duration,
    digests: BTreeMap<u64, String>,
}

impl Collected {
    fn add(&mut self, seed: u64, outcome: Result<Report, Failure>) {
        let report = match outcome {
            Ok(report) => report,
            Err(Failure::Violated(Violated { violation, report })) => {
                self.summary.violations.push(SeedViolation { seed, violation });
                *report
            }
            // `run_all` checks the bounds before the first run.
            Err(Failure::Plan(_)) => return,
        };
        if report.undecided.is_some() {
            self.summary.undecided.push(seed);
        }
        self.summary.seeds += 1;
        self.virtual_time += report.virtual_time;
        self.summary.steps += report.steps;
        self.summary.events += report.events;
        self.summary.counts.add(&report.counts);
        *self.summary.cluster_sizes.entry(report.nodes).or_default() += 1;
        self.digests.insert(seed, report.digest);
    }

    fn summary(self) -> Summary {
        let mut digest = Fnv::default();
        self.digests.values().for_each(|one| digest.write(one.as_bytes()));
        let mut summary = self.summary;
        summary.violations.sort_by_key(|violation| violation.seed);
        summary.undecided.sort_unstable();
        let virtual_seconds = self.virtual_time.as_secs_f64();
        Summary { digest: digest.digest().to_string(), virtual_seconds, ..summary }
    }
}

fn panicked(plan: &Plan, panic: &(dyn std::any::Any + Send)) -> Violated {
    let violation = Violation {
        checker: "no panics".to_owned(),
        problem: crate::executor::panic_message(panic),
        at: Duration::ZERO,
    };
    let report = Report::empty(plan.seed, plan.members());
    Violated { violation, report: Box::new(report) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checkers::linearizability::Undecided;
    use crate::registers::ReadsAndWrites;

    #[test]
    fn swarm_tells_each_violation_when_it_is_found() {
        let machine = Arc::new(|| panic!("a planted panic"));
        let subject: &dyn AnySubject =
            &Subject { machine, workload: Arc::new(ReadsAndWrites::default) };
        let told = Mutex::new(Vec::new());
        let tell = |what: String| told.lock().unwrap().push(what);
        let progress = |done, _| tell(format!("{done} done"));
        let found = |bad: &SeedViolation| tell(format!("{} {}", bad.seed, bad.violation.problem));
        let summary = subject.run_all_reporting(5..7, &Bounds::default(), 1, 9, &progress, &found);
        assert_eq!(summary.unwrap().violations.len(), 2);
        let problem = "start panicked: a planted panic";
        let expected =
            [format!("5 {problem}"), "1 done".into(), format!("6 {problem}"), "2 done".into()];
        assert_eq!(told.into_inner().unwrap(), expected);
    }

    #[test]
    fn summary_counts_undecided_seed_without_violation() {
        let undecided =
            Undecided { key: None, operations: 9, explained: 3, steps: 1, is_order_refuted: true };
        let mut collected = Collected::default();
        for seed in [9, 7] {
            let report = Report { undecided: Some(undecided.clone()), ..Report::empty(seed, 3) };
            collected.add(seed, Ok(report));
        }
        collected.add(8, Ok(Report::empty(8, 3)));
        let summary = collected.summary();
        assert_eq!((summary.seeds, summary.undecided), (3, vec![7, 9]));
        assert!(summary.violations.is_empty());
    }
}
