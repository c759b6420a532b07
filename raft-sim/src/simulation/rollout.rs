//! Restarts nodes with a changed state machine, under a supervisor, and later with the previous one.
//!
//! A changed machine breaks the assumptions of most checkers, and the simulator cannot change a user's machine. So a
//! *rollout* is a separate run with the machine [`Edited`]. It takes its settings and faults from the seed's plan.
//! It appears in the trace with the prefix `rollout:`, but not in the timeline.
//!
//! An outvoted node must not answer a query or send a snapshot, after any restart. Nor may a node whose replay
//! differs. The previous program must bring each node back, unless an outvoted node has stored its wrong state.
//!
//! - `checker.rs`: what a node with a wrong state must not do.
//! - `clients.rs`: clients with other types, and repetitions in another order.
//! - `unfinished.rs`: wrong majorities and accepted changes.

mod checker;
mod clients;
mod unfinished;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{join3, select};
use raft_rsm::{Client, ClientOptions, Consistency, NodeId, Options, Role, Status};

use self::checker::{CHANGED_MACHINES, Guard, Phase};
use self::unfinished::VALUE_EXPIRES;
use super::story::catch_up;
use super::{Failure, OVERTIME_MAX, RECOVERED_WITHIN, Run};
use crate::checkers::{LEADER_WITHIN, RaftCheckers};
use crate::cluster::{AnyCluster, Cluster};
use crate::edited::{Command, Edited, Effect, Installation};
use crate::event::Crash;
use crate::faults::{Fault, Faults, Planned};
use crate::nemesis::Nemesis;
use crate::plan::Plan;
use crate::random::Random;
use crate::recorder::{Recorder, TraceTo};
use crate::report::Report;
use crate::workload::Factory;

/// The share of the runs that are followed by a rollout.
const SHARE: f64 = 0.4;

/// How long the faults last, both before and during the change.
pub(super) const FAULTS_LAST: Duration = Duration::from_secs(6);

/// After this time without commands, each member has stored the record of the last comparison.
const RECORDED_WITHIN: Duration = Duration::from_secs(3);

/// The time within which a cluster without faults must outvote a node, or take it back.
const REACTS_WITHIN: Duration = Duration::from_secs(30);

/// The pause between two commands, two queries of a node, and two checks of the supervisor.
const PAUSE: Duration = Duration::from_millis(150);

const BASELINE: &str = "/data/.baseline";

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
enum Kind {
    /// One node gets the change before the affected command, so the others outvote it.
    Outvoted,
    /// One node gets the change after the affected command, so its replay differs.
    ReplayOfOne,
    ReplayOfAll,
    /// Several nodes get the change before the affected command, but not all voters.
    Unfinished,
    /// The nodes get the change in turn, and the operator has accepted it.
    Accepted,
}

/// Each of these is drawn equally often.
const KINDS: [Kind; 8] = [
    Kind::Outvoted,
    Kind::Outvoted,
    Kind::ReplayOfOne,
    Kind::ReplayOfAll,
    Kind::Unfinished,
    Kind::Unfinished,
    Kind::Unfinished,
    Kind::Accepted,
];

pub(super) struct Rollout {
    kind: Kind,
    random: Random,
    /// Is called for each changed node before the supervisor starts it, so that a test can disable a protection.
    plant: fn(&AnyCluster, NodeId),
}

impl Rollout {
    pub(super) fn draw(seed: u64, faults: &Faults) -> Option<Rollout> {
        let mut random = Random::new(seed).fork("rollout");
        let kind = *random.choose(&KINDS);
        (faults.kills && random.chance(SHARE)).then_some(Rollout { kind, random, plant: |_, _| () })
    }

    /// Runs the rollout after `first` has ended. Reports a violation to `first`, or returns the counts.
    pub(super) fn carry_out(
        self,
        first: &Run,
        plan: &Plan,
        faults: &Faults,
        trace: Option<TraceTo>,
    ) -> BTreeMap<String, u64> {
        let guard = Guard::default();
        match self.run(plan, faults, &guard, trace) {
            Ok(report) => emit(&first.cluster, format!("digest {}", report.digest)),
            Err(Failure::Violated(found)) => {
                let problem = format!("the rollout after the run: {}", found.violation.problem);
                first.violate(&found.violation.checker, problem);
            }
            Err(Failure::Plan(error)) => first.violate(CHANGED_MACHINES, error.to_string()),
        }
        guard.counts()
    }

    fn run(
        mut self,
        first: &Plan,
        faults: &Faults,
        guard: &Guard,
        trace: Option<TraceTo>,
    ) -> Result<Report, Failure> {
        let earlier = some_faults(first, &mut self.random);
        let later = some_faults(first, &mut self.random);
        let seed = self.random.next();
        let plan = Plan { seed, duration: FAULTS_LAST, faults: earlier, ..first.clone() };
        let RaftCheckers(mut checkers) = RaftCheckers::default();
        checkers.push(Box::new(guard.clone()));
        let trace = trace
            .map(|trace| -> TraceTo { Arc::new(move |line| trace(&format!("rollout: {line}"))) });
        let run = Run::new(&plan, checkers, program(Installation::default()), trace, None);
        let cluster = run.cluster.clone();
        let has_default_interval = self.random.chance(0.5);
        for id in cluster.ids() {
            cluster.set_program(id, program(guard.installation(id)));
            // An old version of the library compares nothing.
            cluster.set_up(id, |setup| setup.options.version_max = u32::MAX);
            if has_default_interval {
                let default = Options::new(id).divergence_check_entries;
                cluster.set_up(id, |setup| setup.options.divergence_check_entries = default);
            }
        }
        cluster.draw_databases();
        let effect = self.draw_effect(cluster.has_databases());
        cluster.ids().into_iter().for_each(|id| guard.installation(id).lock().effect = effect);
        cluster.draw_own_storages();
        cluster.draw_priorities();
        let nemesis = run.nemesis(&plan);
        if faults.bit_rot {
            cluster.begin_rot();
        }
        if faults.old_copies {
            nemesis.restore_old_copies(self.random.fork("old copies"), FAULTS_LAST);
        }
        let client = Cluster::of(cluster.clone()).client(0, ClientOptions::default());
        let pause = if self.kind == Kind::Accepted { VALUE_EXPIRES } else { Duration::ZERO };
        let story = Story { rollout: self, cluster, nemesis, client, guard: guard.clone() };
        let story = story.run(plan.faults.clone(), later, Arc::clone(&run.recorder));
        run.drive(story.boxed(), OVERTIME_MAX + pause, &|| "a command gets no answer".to_owned());
        run.end(&plan, None, BTreeMap::new())
    }

    /// The nodes cannot hash a database. An operator accepts only a change of responses.
    fn draw_effect(&mut self, has_databases: bool) -> Effect {
        let effects = [Effect::ResponseAndState, Effect::Digest, Effect::State];
        let effect = *self.random.choose(&effects[..if has_databases { 2 } else { 3 }]);
        if self.kind == Kind::Accepted { Effect::Response } else { effect }
    }
}

/// Returns the faults of a random period of `plan`.
pub(super) fn some_faults(plan: &Plan, random: &mut Random) -> Vec<Planned> {
    let from = random.duration(&(Duration::ZERO..plan.duration.saturating_sub(FAULTS_LAST)));
    let moved = |planned: &Planned| {
        let at = planned.at.checked_sub(from)?;
        let lasts = planned.lasts.min(FAULTS_LAST.checked_sub(at)?);
        Some(Planned { at, lasts, ..planned.clone() })
    };
    plan.faults.iter().filter_map(moved).collect()
}

struct Story {
    rollout: Rollout,
    cluster: AnyCluster,
    nemesis: Nemesis,
    client: Client<Edited>,
    guard: Guard,
}

impl Story {
    async fn run(mut self, earlier: Vec<Planned>, later: Vec<Planned>, recorder: Arc<Recorder>) {
        let Story { cluster, nemesis, .. } = &self;
        cluster.start_all();
        let faults = nemesis.schedule(&earlier, FAULTS_LAST);
        let careless = self.run_careless_clients(FAULTS_LAST);
        if let ((), (), Err(problem)) = join3(faults, self.work_until(FAULTS_LAST), careless).await
        {
            return recorder.violate(cluster.now(), CHANGED_MACHINES, problem);
        }
        self.heal().await;
        nemesis.recover(RECOVERED_WITHIN).await;
        self.propose(Command::Plain).await;
        catch_up(cluster).await;
        if let Err(problem) = self.change_and_return(later).await {
            recorder.violate(self.cluster.now(), CHANGED_MACHINES, problem);
        }
    }

    async fn change_and_return(&mut self, mut faults: Vec<Planned>) -> Result<(), String> {
        let configuration = self.until("no leader", || self.nemesis.committed()).await?;
        let members = self.cluster.full_nodes(configuration.members());
        let voters = self.cluster.full_nodes(configuration.voters());
        let voter_count = configuration.voters().len();
        self.voters_compare(&voters).await?;
        let one = *self.rollout.random.choose(&members);
        let kind = match (voters.len(), self.rollout.kind) {
            // Only a majority of states outvotes.
            (1, _) => {
                self.guard.count("changed programs of a single voter");
                Kind::ReplayOfAll
            }
            (full, Kind::Outvoted) if 2 * (full - 1) <= voter_count => Kind::ReplayOfAll,
            (_, kind) => kind,
        };
        faults.retain(|planned| keeps_records(&planned.fault));
        let changed = match kind {
            Kind::Unfinished => {
                return self.take_back_unfinished(&voters, voter_count, &members, &faults).await;
            }
            Kind::Accepted => return self.accept_change(&voters, &members, &faults).await,
            Kind::Outvoted => self.outvote(one, &members).await?,
            Kind::ReplayOfOne => self.change_after_command(&[one], &voters).await?,
            Kind::ReplayOfAll => self.change_after_command(&members, &voters).await?,
        };
        if changed.is_empty() {
            return Ok(());
        }
        emit(&self.cluster, format!("{kind:?}, {changed:?}"));
        self.query_each_node();
        let end = self.cluster.now() + FAULTS_LAST;
        let faults = self.nemesis.schedule(&faults, end);
        join3(faults, self.work_until(end), self.supervise(&changed, end)).await;
        self.return_to_previous(&changed, &members, kind == Kind::Outvoted).await
    }

    /// `status --check` waits for this, so it must happen in each healthy cluster.
    async fn voters_compare(&self, voters: &[NodeId]) -> Result<(), String> {
        let statuses = || voters.iter().map(|id| self.cluster.status(*id));
        let commit = statuses().filter_map(|it| Some(it?.commit)).max();
        let have_compared =
            || statuses().all(|it| it.and_then(|it| it.responses_compared) >= commit);
        self.until("the voters do not compare their responses", || have_compared().then_some(()))
            .await
    }

    /// Stops the nodes, and gives them the changed program.
    async fn change_after_command(
        &mut self,
        nodes: &[NodeId],
        voters: &[NodeId],
    ) -> Result<Vec<NodeId>, String> {
        let cluster = &self.cluster;
        self.propose(Command::Affected).await;
        for _ in 0..*self.rollout.random.choose(&[0, 0, 3, 20]) {
            self.propose(Command::Plain).await;
        }
        catch_up(cluster).await;
        self.voters_compare(voters).await?;
        cluster.sleep(RECORDED_WITHIN).await;
        catch_up(cluster).await;
        let crash = *self.rollout.random.choose(&[Crash::Killed, Crash::PowerLost]);
        for id in nodes.iter().copied() {
            cluster.crash(id, crash);
            self.guard.installation(id).lock().is_changed = true;
            if self.rollout.random.chance(0.5) {
                let _ = cluster.disk(id).mount().remove(Path::new(BASELINE));
            }
        }
        self.guard.enter(Phase::Replay);
        Ok(nodes.to_vec())
    }

    /// Lets the changed program run on `id` until the node is outvoted. Returns that node, unless it was spared.
    async fn outvote(&mut self, id: NodeId, members: &[NodeId]) -> Result<Vec<NodeId>, String> {
        let takes_lead = self.rollout.random.chance(0.5);
        let Story { cluster, guard, .. } = &*self;
        cluster.stop(id).await;
        cluster.crash(id, Crash::Killed);
        guard.installation(id).lock().is_changed = true;
        guard.enter(Phase::Unnoticed);
        (self.rollout.plant)(cluster, id);
        cluster.start(id);
        self.propose(Command::Plain).await;
        catch_up(cluster).await;
        if takes_lead {
            self.nemesis.transfer(Some(id));
            cluster.sleep(RECORDED_WITHIN).await;
        }
        if cluster.status(id).is_some_and(|it| it.role == Role::Leader) {
            guard.count("changed leaders");
        }
        self.propose(Command::Affected).await;
        catch_up(cluster).await;
        // Before the next comparison, a snapshot can replace the wrong state, or carry it to another node.
        let is_spared = || !guard.installation(id).lock().is_wrong || guard.has_spread();
        let lists = |at: &NodeId| cluster.status(*at).is_some_and(|it| it.outvoted == [id]);
        let problem = format!("a status does not list only node {id} as outvoted");
        self.until(&problem, || (is_spared() || members.iter().all(lists)).then_some(())).await?;
        self.propose(Command::Plain).await;
        cluster.sleep(RECORDED_WITHIN).await;
        if is_spared() {
            guard.count("wrong states that a snapshot has replaced or spread");
            return Ok(Vec::new());
        }
        guard.count("outvoted nodes");
        guard.enter(Phase::Outvoted);
        Ok(vec![id])
    }

    async fn supervise(&self, nodes: &[NodeId], end: Duration) {
        let cluster = &self.cluster;
        while cluster.now() < end {
            for id in nodes.iter().copied().filter(|id| cluster.life(*id).is_none()) {
                (self.rollout.plant)(cluster, id);
                cluster.start(id);
            }
            cluster.sleep(PAUSE).await;
        }
    }

    /// If a node `may_keep` its wrong state, as an outvoted one that has taken a snapshot, it must stay outvoted.
    async fn return_to_previous(
        &self,
        changed: &[NodeId],
        members: &[NodeId],
        may_keep: bool,
    ) -> Result<(), String> {
        let Story { cluster, guard, .. } = self;
        for id in changed {
            cluster.crash(*id, Crash::Killed);
            guard.installation(*id).lock().go_back();
        }
        self.heal().await;
        let keeps = |id: &NodeId| may_keep && guard.installation(*id).lock().is_wrong;
        let commit = members.iter().filter_map(|id| Some(cluster.status(*id)?.commit)).max();
        let is_back =
            |status: &Status| Some(status.applied) >= commit && status.outvoted.iter().all(keeps);
        for id in members.iter().copied() {
            let problem = format!("with the previous program, node {id} lags or reports a change");
            self.until(&problem, || cluster.status(id).filter(is_back)).await?;
            let answer = self.client.query_at(id, &()).await;
            if answer != Ok(false) && !keeps(&id) {
                return Err(format!("with the previous program, node {id} answers {answer:?}"));
            }
        }
        self.propose(Command::Plain).await;
        guard.count(match changed.iter().any(keeps) {
            false => "returns to the previous machine",
            true => "outvoted nodes with a wrong state on disk",
        });
        Ok(())
    }

    /// Sends stale queries in each process, from the moment at which it has started.
    fn query_each_node(&self) {
        let executor = self.cluster.executor().clone();
        Cluster::<Edited>::of(self.cluster.clone()).spawn_on_each_node(move |_, replica| {
            let executor = executor.clone();
            async move {
                loop {
                    let _ = replica.query_with((), Consistency::Stale).await;
                    executor.sleep(PAUSE).await;
                }
            }
        });
    }

    async fn heal(&self) {
        self.nemesis.heal().await;
        self.nemesis.shut_down_others(LEADER_WITHIN).await;
    }

    async fn work_until(&self, end: Duration) {
        while self.cluster.now() < end {
            let proposed = self.client.propose(&Command::Plain).boxed();
            select(proposed, self.cluster.sleep(4 * PAUSE)).await;
            self.cluster.sleep(PAUSE).await;
        }
    }

    async fn propose(&self, command: Command) {
        while self.client.propose(&command).await.is_err() {
            self.cluster.sleep(PAUSE).await;
        }
    }

    async fn until<T>(&self, problem: &str, found: impl Fn() -> Option<T>) -> Result<T, String> {
        let found = self.nemesis.when(self.cluster.now() + REACTS_WITHIN, found).await;
        found.ok_or_else(|| problem.to_owned())
    }
}

/// Returns whether `fault` may happen while the changed program runs. A node that has lost its log learns of its
/// difference only when it has caught up.
fn keeps_records(fault: &Fault) -> bool {
    // After a change of members, the cluster might need the outvoted node for its majority.
    !matches!(fault, Fault::WipedDisk { .. } | Fault::FailingDisk { .. } | Fault::Membership { .. })
}

fn program(installation: Installation) -> Arc<Factory<Edited>> {
    Arc::new(Arc::new(move || installation.machine()))
}

fn emit(cluster: &AnyCluster, what: String) {
    cluster.emit_fault("changed machine", what);
}

#[cfg(test)]
mod tests;
