//! Backs up nodes during a run, and afterwards restores new clusters from these backups.
//!
//! A restore undoes acknowledged writes, so each restored cluster is a separate run with its own checkers.
//! The restored cluster begins as one node with a random id, and grows to the size of the first cluster. It
//! runs under some of the same faults, and its client repeats commands of the first run. A restored cluster
//! is backed up too, and each later restore picks at random from all backups so far.
//!
//! - `backup.rs`: makes, damages and restores a backup.
//! - `lineage.rs`: the entries that a cluster has inherited, and the checks of its state and indexes.

mod backup;
mod lineage;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{join, select};
use raft_rsm::ClientOptions;
use raft_rsm::raft_core::{LogIndex, NodeId};

use self::backup::Backup;
use self::lineage::Lineage;
use super::fencing::Fencing;
use super::limits::budgets;
use super::story::catch_up;
use super::{Failure, OPERATION_MAX, OVERTIME_MAX, RECOVERED_WITHIN, Run};
use crate::checkers::{self, LEADER_WITHIN, Longest};
use crate::cluster::{AnyCluster, Program};
use crate::event::Listener;
use crate::executor::WORLD;
use crate::faults::{Beside, Change, Fault, Faults, Planned};
use crate::nemesis::Nemesis;
use crate::observed::RowLayout;
use crate::plan::Plan;
use crate::random::Random;
use crate::recorder::TraceTo;
use crate::runtime::WALL_ORIGIN;
use crate::sync::lock;

/// The share of the runs that have backups and restores.
const SHARE: f64 = 0.25;

/// The share of the restores in which the log is damaged, and the operator accepts the loss.
const DAMAGED_SHARE: f64 = 0.4;

/// The maximum duration of the faults in a restored cluster.
const DURATION_MAX: Duration = Duration::from_secs(6);

/// The number of commands that a restored cluster gets during its faults.
const COMMANDS: u32 = 20;

/// How long the operator waits for a snapshot, and how long it pauses between adding two voters.
const OPERATOR_WAIT: Duration = Duration::from_millis(500);

/// The name of a checker, and the violation that it reports.
type Found = (String, String);

/// The backups of a run, and all that is needed to restore them.
pub(super) struct Restores {
    program: Arc<dyn Program>,
    faults: Faults,
    trace: Option<TraceTo>,
    random: Random,
    /// The backups so far, each with the index of its cluster in `lineages`.
    backups: Arc<Mutex<Vec<(usize, Backup)>>>,
    /// For each cluster whose run has ended: the entries that it applied or inherited from a backup.
    lineages: Vec<Lineage>,
    /// The sizes of the first cluster's longest command and longest configuration. Set when that cluster's
    /// run has ended.
    longest: Longest,
    /// The rows of the first cluster, whose format the backups have. Set like `longest`.
    rows: Option<RowLayout>,
}

impl Restores {
    /// Returns `None` if the run has no restores. Otherwise starts the backups.
    pub(super) fn begin(
        run: &Run,
        plan: &Plan,
        faults: &Faults,
        trace: Option<TraceTo>,
    ) -> Option<Restores> {
        let mut random = Random::new(plan.seed).fork("restores");
        if !faults.restores || !random.chance(SHARE) {
            return None;
        }
        let program = Arc::clone(run.cluster.program());
        let faults = faults.clone();
        let backups = Arc::default();
        let lineages = Vec::new();
        let restores = Restores {
            program,
            faults,
            trace,
            random,
            backups,
            lineages,
            longest: Longest::default(),
            rows: None,
        };
        restores.start_backups(run, plan);
        Some(restores)
    }

    /// Starts three tasks that back up random nodes at random times. The third task downloads its backup over
    /// the network.
    fn start_backups(&self, run: &Run, plan: &Plan) {
        let place = self.lineages.len();
        for number in 0..3 {
            let mut random = self.random.fork(&format!("backup {number} of {place}"));
            let cluster = run.cluster.clone();
            let recorder = Arc::clone(&run.recorder);
            let backups = Arc::clone(&self.backups);
            let until = plan.duration;
            let task = async move {
                cluster.sleep(random.duration(&(Duration::ZERO..until))).await;
                let mut node = *random.choose(&cluster.ids());
                let (kind, made) = if number == 2 {
                    let mut made = Backup::over_network(&cluster, node).await;
                    // Most faults break a download, so the operator tries again.
                    while matches!(made, Ok(Err(_))) && cluster.now() + OPERATOR_WAIT < until {
                        cluster.sleep(OPERATOR_WAIT).await;
                        node = *random.choose(&cluster.ids());
                        made = Backup::over_network(&cluster, node).await;
                    }
                    ("backup (over the network)", made)
                } else {
                    // Sometimes requests a snapshot before the backup. A node whose database is outside of
                    // its folder can be backed up only after such a snapshot.
                    if let Some(replica) = cluster.replica(node).filter(|_| random.chance(0.5)) {
                        cluster.snapshot_is_requested(node);
                        select(Box::pin(replica.snapshot()), cluster.sleep(OPERATOR_WAIT)).await;
                    }
                    ("backup", Backup::of(&cluster, node))
                };
                let (kind, what) = match made {
                    Ok(Ok(_)) if cluster.is_witness(node) => {
                        let problem = format!("the witness, node {node}, is backed up");
                        return recorder.violate(cluster.now(), "durability", problem);
                    }
                    Ok(Ok(backup)) => {
                        let what = format!("node {node}, up to {}", backup.last);
                        lock(&backups).push((place, backup));
                        (kind, what)
                    }
                    Ok(Err(refusal)) => ("backup (refused)", format!("node {node}: {refusal}")),
                    Err((checker, problem)) => {
                        return recorder.violate(cluster.now(), &checker, problem);
                    }
                };
                cluster.emit_fault(kind, what);
            };
            run.executor.spawn(WORLD, "fault", task.boxed());
        }
    }

    /// Restores up to three clusters, one after the other. Call it when `run` has ended.
    pub(super) fn carry_out(mut self, run: &Run, plan: &Plan, fencing: Option<&Fencing>) {
        self.lineages.push(Lineage::first(run.cluster.log()));
        self.longest = run.recorder.longest();
        self.rows = run.cluster.rows();
        let mut elapsed = run.executor.now();
        for number in 0..=self.random.index(3) {
            let backups = lock(&self.backups).clone();
            let Some((place, backup)) = backups.get(self.random.index(backups.len())) else {
                return;
            };
            let emit = |kind, what| run.cluster.emit_fault(kind, what);
            let kind = if number == 0 { "restore" } else { "restore (repeated)" };
            let restored = backup.refuses_damage(&mut self.random).and_then(|damage| {
                emit("restore (cut backup)", damage);
                let mut random = self.random.fork(&format!("damaged log {number}"));
                let damaged =
                    random.chance(DAMAGED_SHARE).then(|| backup.with_damaged_log(&mut random));
                let damaged = damaged.flatten().inspect(|Backup { last, snapshot, .. }| {
                    emit(
                        "restore (accepted loss)",
                        format!("log up to {last}, state up to {snapshot}"),
                    );
                });
                self.restore(
                    plan,
                    *place,
                    damaged.as_ref().unwrap_or(backup),
                    fencing,
                    &mut elapsed,
                )
            });
            match restored {
                Ok(what) => emit(kind, what),
                Err((checker, problem)) => {
                    let problem = format!("restore {} of the run: {problem}", number + 1);
                    return run.violate(&checker, problem);
                }
            }
        }
    }

    /// Restores a cluster, runs it, and returns a description of the run. `elapsed` is the total
    /// virtual time of all earlier clusters.
    fn restore(
        &mut self,
        first: &Plan,
        place: usize,
        backup: &Backup,
        fencing: Option<&Fencing>,
        elapsed: &mut Duration,
    ) -> Result<String, Found> {
        let node = self.random.choose(&first.setups).options.core.id;
        let plan = self.plan(first, node);
        let wall_time = WALL_ORIGIN + *elapsed;
        let mut lineage = self.lineages[place].restored(backup, wall_time);
        let budgets = budgets(&plan.setups).after_restore(self.longest);
        let checkers = checkers::all(budgets, OPERATION_MAX);
        let checkers = checkers.into_iter().map(|checker| lineage.adapt(checker, backup)).collect();
        let trace = self.trace.clone().map(|trace| -> TraceTo {
            let number = self.lineages.len();
            Arc::new(move |line| trace(&format!("restore {number}: {line}")))
        });
        let run = Run::new(&plan, checkers, Arc::clone(&self.program), trace, None);
        run.cluster.draw_priorities();
        fencing.iter().for_each(|fencing| fencing.begin(&run.cluster));
        let events = backup.restore(&run.cluster, node, wall_time, &mut self.random)?;
        self.rows.into_iter().for_each(|layout| run.cluster.use_rows(layout));
        run.cluster.draw_databases();
        run.cluster.draw_own_storages();
        events.into_iter().for_each(|event| run.recorder.event(Duration::ZERO, event));
        self.start_backups(&run, &plan);
        let nemesis = run.nemesis(&plan);
        if self.faults.bit_rot {
            run.cluster.begin_rot();
            nemesis.damage_engines(Random::new(plan.seed).fork("damaged engines"), plan.duration);
        }
        if self.faults.membership {
            nemesis.enable_invalid_changes();
        }
        if self.faults.old_copies {
            nemesis.restore_old_copies(Random::new(plan.seed).fork("old copies"), plan.duration);
        }
        let commands = self.lineages[0].commands(&mut self.random, COMMANDS);
        let story = story(plan.clone(), run.cluster.clone(), nemesis, commands);
        let late = plan.duration + OVERTIME_MAX;
        run.drive(story.boxed(), late, &|| "the restored cluster does not recover".to_owned());
        if !run.recorder.is_violated() {
            run.recorder.finish(run.executor.now());
        }
        let log = run.cluster.log();
        let difference = run.cluster.told_differently();
        let report = run.end(&plan, None, BTreeMap::new()).map_err(|failure| match failure {
            Failure::Violated(found) => (found.violation.checker, found.violation.problem),
            Failure::Plan(error) => (checkers::WORKLOAD.to_owned(), error.to_string()),
        })?;
        *elapsed += report.virtual_time;
        let greatest = self.lineages.iter().map(Lineage::greatest).max().unwrap_or(LogIndex::ZERO);
        let checked =
            difference.map_or_else(|| lineage.end(log, backup, greatest, &*self.program), Err);
        checked.map_err(|problem| (checkers::SAME_STATE.to_owned(), problem))?;
        self.lineages.push(lineage);
        Ok(format!(
            "as node {node}, from cluster {place} up to {}, digest {}",
            backup.last, report.digest
        ))
    }

    /// Returns the plan of a cluster in which only `node` has data. Its faults are copied from a random
    /// period of a few seconds in the plan `first`.
    fn plan(&mut self, first: &Plan, node: NodeId) -> Plan {
        let duration = first.duration.min(DURATION_MAX);
        let from = self.random.duration(&(Duration::ZERO..first.duration - duration));
        let mut plan = Plan { seed: self.random.next(), duration, ..first.clone() };
        plan.faults.retain(|planned| planned.at >= from);
        plan.faults.iter_mut().for_each(|planned| planned.at -= from);
        let numbers = first.faults.iter().map(|planned| planned.number + 1).max().unwrap_or(0)..;
        let mut at = Duration::ZERO;
        for number in numbers.take(first.members() - 1) {
            at += OPERATOR_WAIT;
            let pick = self.random.next();
            let beside = Beside::Nothing;
            let fault = Fault::Membership { change: Change::AddVoter, pick, beside };
            plan.faults.push(Planned { number, at, lasts: OPERATOR_WAIT, fault });
        }
        plan.faults.sort_by_key(|planned| planned.at);
        for setup in &mut plan.setups {
            setup.is_spare = setup.options.core.id != node;
            setup.options.witness &= setup.is_spare;
            // The backup may have any version of the state machine in force, so every node must support the
            // newest version.
            setup.options.version_max = u32::MAX;
        }
        plan
    }
}

/// The phases of a restored cluster's run. The run ends when the faults are over and a command has
/// been answered.
async fn story(plan: Plan, cluster: AnyCluster, nemesis: Nemesis, commands: Vec<Bytes>) {
    cluster.start_all();
    let client = cluster.client(0, ClientOptions::default());
    let propose = |command: &Bytes| {
        let proposed = client.propose(command);
        async move { Some(proposed?.await) }
    };
    let work = async {
        for command in &commands {
            cluster.sleep(plan.duration / (2 * COMMANDS)).await;
            if cluster.now() < plan.duration {
                select(propose(command).boxed(), cluster.sleep(2 * OPERATOR_WAIT)).await;
            }
        }
    };
    join(nemesis.schedule(&plan.faults, plan.duration), work).await;
    nemesis.heal().await;
    join(cluster.sleep(LEADER_WITHIN), nemesis.shut_down_others(LEADER_WITHIN)).await;
    nemesis.recover(RECOVERED_WITHIN).await;
    cluster.requested_snapshots_end().await;
    while let Some(command) = commands.first()
        && propose(command).await == Some(false)
    {
        cluster.sleep(OPERATOR_WAIT).await;
    }
    catch_up(&cluster).await;
}
