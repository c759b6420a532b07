//! [`Nemesis`] carries out the faults of a plan, and ends them.
//!
//! - `active.rs`: the faults that are in effect.
//! - `answers.rs`: the texts of the errors that the operator receives.
//! - `departures.rs`: the leader departs as planned, after the other faults.
//! - `directories.rs`: deletes or replaces the data directory of a running node.
//! - `engines.rs`: damages the engine under the rows of a node.
//! - `foreign.rs`, `clones.rs`: processes that do not belong to the cluster.
//! - `founding.rs`: chooses how the nodes create their cluster, and disturbs their first starts.
//! - `impaired.rs`: planned work beside a voter that restores, hangs or is full.
//! - `old_copies.rs`: restarts nodes from old copies of their disks.
//! - `operator.rs`: membership changes, leadership transfers, and the repair of nodes that lost
//!   their disks.
//! - `invalid_changes.rs`: membership changes that the leader must refuse.
//! - `slow_leaders.rs`: leaders with slow disks, which crash after they have applied early.
//! - `slow_links.rs`: links with little bandwidth, and a catch-up over such a link.
//! - `witness_outage.rs`: changes of the members beside a witness, while full nodes are down.

mod active;
mod answers;
mod clones;
mod departures;
mod directories;
mod engines;
mod foreign;
mod founding;
mod impaired;
mod invalid_changes;
mod old_copies;
mod operator;
mod refusals;
mod slow_leaders;
mod slow_links;
mod witness_outage;

use std::future::Future;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::FutureExt;
use futures::channel::oneshot;
use futures::future::{Either, join_all, select};
use raft_rsm::raft_core::NodeId;

use self::active::Active;
pub(crate) use self::departures::Departure;
pub(crate) use self::impaired::ImpairedWork;
use self::operator::{Operator, POLL_INTERVAL};
pub(crate) use self::witness_outage::WitnessOutage;
use crate::cluster::AnyCluster;
use crate::disk::Speed;
use crate::event::{Crash, Event, Listener, Site};
use crate::executor::WORLD;
use crate::faults::{Fault, Moment, Planned, Target};
use crate::network::Conditions;

/// In a rolling restart, the pause before the next node is stopped. It gives the restarted node
/// time to start.
const ROLLING_PAUSE: Duration = Duration::from_millis(500);

/// How long the operator waits for a node to shut down before it kills the node.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// Carries out the faults of a plan.
#[derive(Clone)]
pub(crate) struct Nemesis {
    cluster: AnyCluster,
    listener: Arc<dyn Listener>,
    baseline: Conditions,
    active: Arc<Mutex<Active>>,
    operator: Arc<Mutex<Operator>>,
}

impl Nemesis {
    pub(crate) fn new(
        cluster: AnyCluster,
        listener: Arc<dyn Listener>,
        baseline: Conditions,
    ) -> Nemesis {
        Nemesis { cluster, listener, baseline, active: Arc::default(), operator: Arc::default() }
    }

    /// Begins and ends each fault at its time. A fault that would last beyond the time `until` ends
    /// at `until`. The future completes when the last fault has ended. A fault that can have no
    /// effect, such as the kill of a node that is not running, is left out and not reported.
    pub(crate) fn schedule(
        &self,
        planned: &[Planned],
        until: Duration,
    ) -> impl Future<Output = ()> + Send + use<> {
        let mut ends = Vec::new();
        for planned in planned.iter().filter(|planned| planned.at < until) {
            let nemesis = self.clone();
            let planned = planned.clone();
            let (sender, ended) = oneshot::channel();
            ends.push(ended);
            let task = async move {
                nemesis.cluster.sleep(planned.at).await;
                let fault = nemesis.resolve(&planned.fault);
                if nemesis.takes_effect(&fault) {
                    let kind = fault.kind();
                    nemesis.emit(Event::Fault { kind, what: fault.to_string() });
                    let lasts = planned.lasts.min(until.saturating_sub(planned.at));
                    nemesis.carry_out(planned.number, &fault, lasts, until).await;
                    nemesis.emit(Event::FaultEnded { kind });
                }
                let _ = sender.send(());
            };
            self.cluster.executor().spawn(WORLD, "fault", task.boxed());
        }
        join_all(ends).map(|_| ())
    }

    /// Ends all faults: every node runs the newest program, every disk works, and the network is
    /// reliable.
    pub(crate) async fn heal(&self) {
        let cluster = &self.cluster;
        *self.active() = Active::default();
        cluster.network().heal();
        cluster.network().set_conditions(Conditions::reliable());
        for id in cluster.ids() {
            cluster.disk(id).heal();
            cluster.resume(id);
        }
        // `start_all` can start a node again only after its old process has ended. A node that a fault has
        // stopped may still be shutting down, because it waits for its open calls. So this code first waits
        // for such nodes.
        let is_stopping = |id| cluster.status(id).is_some_and(|status| !status.running);
        let have_stopped = || (!cluster.ids().into_iter().any(is_stopping)).then_some(());
        self.when(cluster.now() + SHUTDOWN_TIMEOUT, have_stopped).await;
        cluster.end_rot();
        cluster.install_newest();
        cluster.start_all();
        self.emit(Event::Healed);
        cluster.executor().spawn(WORLD, "operator", self.clone().release_sole_voter().boxed());
    }

    async fn carry_out(&self, number: usize, fault: &Fault, lasts: Duration, until: Duration) {
        let cluster = &self.cluster;
        match fault {
            Fault::Crash { node, crash, moment } => {
                self.crash(&[self.pick(*node)], *crash, *moment, lasts).await;
            }
            Fault::CrashAll { crash, moment } => {
                self.crash(&cluster.ids(), *crash, *moment, lasts).await;
            }
            Fault::RollingRestart => self.restart_all(until).await,
            Fault::Pause { node } => {
                let id = self.pick(*node);
                self.active().paused.add(id);
                cluster.pause(id);
                cluster.sleep(lasts).await;
                if self.active().paused.remove(&id) {
                    cluster.resume(id);
                }
            }
            Fault::Split { .. }
            | Fault::Isolate { .. }
            | Fault::OneWay { .. }
            | Fault::Bridge { .. } => {
                let cuts = self.cuts(fault);
                self.cut(&cuts);
                cluster.sleep(lasts).await;
                self.mend(&cuts);
            }
            Fault::Flap { one, other, each } => {
                let ends = both_ways(Site::Node(self.pick(*one)), Site::Node(*other));
                let end = cluster.now().saturating_add(lasts);
                let wait = || cluster.sleep((*each).min(end.saturating_sub(cluster.now())));
                while cluster.now() < end {
                    self.cut(&ends);
                    wait().await;
                    self.mend(&ends);
                    wait().await;
                }
            }
            Fault::Close { one, other } => {
                let one = Site::Node(self.pick(*one));
                let other = Site::Node(*other);
                cluster.network().close_connection(one, other);
            }
            Fault::Network { conditions } => {
                self.active().conditions.push((number, (**conditions).clone()));
                self.set_conditions();
                cluster.sleep(lasts).await;
                self.active().conditions.retain(|(other, _)| *other != number);
                self.set_conditions();
            }
            Fault::SlowDisk { .. }
            | Fault::StuckDisk { .. }
            | Fault::FailingDisk { .. }
            | Fault::FullDisk { .. } => self.disk(number, fault, lasts).await,
            Fault::WipedDisk { node } => self.wipe(self.pick(*node), lasts).await,
            Fault::Membership { change, pick, beside } => {
                self.change(*change, *pick, *beside, lasts).await;
                self.try_invalid_changes(*pick, until);
            }
            Fault::Transfer { to } => {
                self.transfer(*to);
                cluster.sleep(lasts).await;
            }
        }
    }

    async fn crash(&self, ids: &[NodeId], crash: Crash, moment: Moment, lasts: Duration) {
        let cluster = &self.cluster;
        let running = cluster.running();
        ids.iter().for_each(|id| self.active().down.add(*id));
        for id in ids.iter().filter(|id| running.contains(id)) {
            match moment {
                Moment::Now => cluster.crash(*id, crash),
                Moment::AfterSteps(steps) => cluster.crash_after_steps(*id, steps, crash),
                Moment::WithinWrites(changes) => cluster.disk(*id).cut_within_work(changes, crash),
            }
        }
        // A crash that is planned for a later step or write may not have happened yet, because the
        // node was idle. After half of the fault's duration, all nodes in `ids` crash in any case,
        // so that they are down together for a while.
        cluster.sleep(lasts / 2).await;
        ids.iter().for_each(|id| cluster.crash(*id, crash));
        cluster.sleep(lasts / 2).await;
        ids.iter().for_each(|id| self.let_start(*id));
    }

    /// Restarts one node after the other. Stops at the time `until`, even if some nodes were not
    /// restarted yet.
    async fn restart_all(&self, until: Duration) {
        let cluster = &self.cluster;
        for id in cluster.ids() {
            let left = until.saturating_sub(cluster.now());
            if left.is_zero() {
                return;
            }
            let stopped = cluster.stop(id).boxed();
            if let Either::Right(_) =
                select(stopped, cluster.sleep(SHUTDOWN_TIMEOUT.min(left))).await
            {
                cluster.crash(id, Crash::Killed);
            }
            self.start(id);
            cluster.sleep(ROLLING_PAUSE.min(until.saturating_sub(cluster.now()))).await;
        }
    }

    /// Kills a node, which stays down until [`Nemesis::let_start`].
    fn keep_down(&self, id: NodeId) {
        self.active().down.add(id);
        self.cluster.crash(id, Crash::Killed);
    }

    fn let_start(&self, id: NodeId) {
        self.active().down.remove(&id);
        self.start(id);
    }

    /// Waits until `found` returns a value. Returns `None` at the time `until`.
    pub(crate) async fn when<T>(
        &self,
        until: Duration,
        found: impl Fn() -> Option<T>,
    ) -> Option<T> {
        while self.cluster.now() < until {
            if let Some(found) = found() {
                return Some(found);
            }
            self.cluster.sleep(POLL_INTERVAL).await;
        }
        None
    }

    /// Starts a node, unless another fault keeps it down.
    fn start(&self, id: NodeId) {
        if !self.active().down.contains(&id) {
            self.cluster.start(id);
        }
    }

    async fn disk(&self, number: usize, fault: &Fault, lasts: Duration) {
        let cluster = &self.cluster;
        match fault {
            Fault::SlowDisk { node, factor } => {
                let id = self.pick(*node);
                self.active().slow.entry(id).or_default().push((number, *factor));
                self.set_speed(id);
                cluster.sleep(lasts).await;
                self.active().slow.entry(id).or_default().retain(|(other, _)| *other != number);
                self.set_speed(id);
            }
            Fault::StuckDisk { node } => {
                let id = self.pick(*node);
                // The disk works again by itself at the time `end`, so nothing has to be undone
                // after the sleep.
                let end = self.active().stuck_until(id, cluster.now().saturating_add(lasts));
                cluster.disk(id).set_stuck_until(Some(end));
                cluster.sleep(lasts).await;
            }
            Fault::FailingDisk { node, operation } => {
                let id = self.pick(*node);
                self.active().failing.add((id, *operation));
                cluster.disk(id).fail_next(*operation, 1, std::io::ErrorKind::Other);
                cluster.sleep(lasts).await;
                if self.active().failing.remove(&(id, *operation)) {
                    // If the node has not done this disk operation since the fault began, the
                    // failure is still pending. This call cancels it.
                    cluster.disk(id).fail_next(*operation, 0, std::io::ErrorKind::Other);
                }
                self.start(id);
            }
            Fault::FullDisk { node } => {
                let id = self.pick(*node);
                self.active().full.add(id);
                cluster.disk(id).set_full(true);
                self.end_full_disk(id, lasts).await;
            }
            Fault::Crash { .. }
            | Fault::CrashAll { .. }
            | Fault::RollingRestart
            | Fault::Pause { .. }
            | Fault::Split { .. }
            | Fault::Isolate { .. }
            | Fault::OneWay { .. }
            | Fault::Bridge { .. }
            | Fault::Flap { .. }
            | Fault::Close { .. }
            | Fault::Network { .. }
            | Fault::WipedDisk { .. }
            | Fault::Membership { .. }
            | Fault::Transfer { .. } => {}
        }
    }

    /// Frees the full disk of a node after the time `lasts`, and starts the node if it has stopped.
    async fn end_full_disk(&self, id: NodeId, lasts: Duration) {
        self.cluster.sleep(lasts).await;
        if self.active().full.remove(&id) {
            self.cluster.disk(id).set_full(false);
        }
        self.start(id);
    }

    /// Gives the network the conditions of the latest network fault that is still active. Without such a
    /// fault, the network gets the plan's baseline conditions.
    fn set_conditions(&self) {
        let last = self.active().conditions.last().map(|(_, conditions)| conditions.clone());
        self.cluster.network().set_conditions(last.unwrap_or_else(|| self.baseline.clone()));
    }

    /// Gives a disk the speed of its latest `SlowDisk` fault that is still active, or its normal
    /// speed.
    fn set_speed(&self, id: NodeId) {
        let slow = self.active().slow.get(&id).and_then(|slow| slow.last().copied());
        let factor = slow.map_or(1, |(_, factor)| factor);
        self.cluster.disk(id).set_speed(Speed { factor, ..Speed::default() });
    }

    /// Returns the links that a fault cuts, each as sender and receiver.
    fn cuts(&self, fault: &Fault) -> Vec<(Site, Site)> {
        let all: Vec<Site> = self.cluster.ids().into_iter().map(Site::Node).collect();
        let sites = |ids: &[NodeId]| ids.iter().copied().map(Site::Node).collect::<Vec<_>>();
        let without = |some: &[Site]| {
            all.iter().copied().filter(|site| !some.contains(site)).collect::<Vec<_>>()
        };
        match fault {
            Fault::Split { group, clients } => {
                let group = sites(group);
                let mut rest = without(&group);
                rest.extend(clients.iter().copied().map(Site::Client));
                between(&group, &rest)
            }
            Fault::Bridge { node, group } => {
                let group = sites(group);
                let mut rest = without(&group);
                rest.retain(|site| *site != Site::Node(*node));
                between(&group, &rest)
            }
            Fault::Isolate { node } => {
                let alone = [Site::Node(self.pick(*node))];
                between(&alone, &without(&alone))
            }
            Fault::OneWay { from, to } => vec![(Site::Node(self.pick(*from)), Site::Node(*to))],
            Fault::Crash { .. }
            | Fault::CrashAll { .. }
            | Fault::RollingRestart
            | Fault::Pause { .. }
            | Fault::Flap { .. }
            | Fault::Close { .. }
            | Fault::Network { .. }
            | Fault::SlowDisk { .. }
            | Fault::StuckDisk { .. }
            | Fault::FailingDisk { .. }
            | Fault::FullDisk { .. }
            | Fault::WipedDisk { .. }
            | Fault::Membership { .. }
            | Fault::Transfer { .. } => Vec::new(),
        }
    }

    fn cut(&self, cuts: &[(Site, Site)]) {
        for (from, to) in cuts {
            self.active().cuts.add((*from, *to));
            self.cluster.network().cut(*from, *to);
        }
    }

    fn mend(&self, cuts: &[(Site, Site)]) {
        for (from, to) in cuts {
            if self.active().cuts.remove(&(*from, *to)) {
                self.cluster.network().mend(*from, *to);
            }
        }
    }

    /// Replaces the target [`Target::LeaderOr`] of a fault by the node that leads at this moment.
    /// If both ends of a link would then be the same node, another node becomes the other end.
    fn resolve(&self, fault: &Fault) -> Fault {
        let mut fault = fault.clone();
        match &mut fault {
            Fault::Crash { node, .. }
            | Fault::Pause { node }
            | Fault::Isolate { node }
            | Fault::SlowDisk { node, .. }
            | Fault::StuckDisk { node }
            | Fault::FailingDisk { node, .. }
            | Fault::FullDisk { node }
            | Fault::WipedDisk { node } => *node = Target::Node(self.pick(*node)),
            Fault::OneWay { from: one, to: other }
            | Fault::Flap { one, other, .. }
            | Fault::Close { one, other } => {
                let id = self.pick(*one);
                *one = Target::Node(id);
                if *other == id {
                    *other = self.next_after(id);
                }
            }
            Fault::CrashAll { .. }
            | Fault::RollingRestart
            | Fault::Split { .. }
            | Fault::Bridge { .. }
            | Fault::Network { .. }
            | Fault::Membership { .. }
            | Fault::Transfer { .. } => {}
        }
        fault
    }

    /// Returns whether the fault would change anything at this moment.
    fn takes_effect(&self, fault: &Fault) -> bool {
        let running = self.cluster.running();
        match fault {
            Fault::Crash { node, .. }
            | Fault::Pause { node }
            | Fault::SlowDisk { node, .. }
            | Fault::StuckDisk { node }
            | Fault::FailingDisk { node, .. }
            | Fault::FullDisk { node } => running.contains(&self.pick(*node)),
            Fault::CrashAll { .. } | Fault::RollingRestart => !running.is_empty(),
            Fault::Close { one, other } => {
                let one = self.pick(*one);
                one != *other && (running.contains(&one) || running.contains(other))
            }
            Fault::Flap { one, other, .. } | Fault::OneWay { from: one, to: other } => {
                self.pick(*one) != *other
            }
            Fault::Split { .. } | Fault::Isolate { .. } | Fault::Bridge { .. } => {
                !self.cuts(fault).is_empty()
            }
            Fault::Network { .. } => true,
            // The cluster cannot always tolerate the loss of a disk. `wipe` therefore waits for a
            // suitable moment while the fault lasts, and wipes nothing if there is none.
            Fault::WipedDisk { node } => running.contains(&self.pick(*node)),
            Fault::Membership { .. } => self.may_change(),
            Fault::Transfer { .. } => self.cluster.leader().is_some(),
        }
    }

    /// Returns the node with the next higher id. After the highest id, returns the node with the
    /// lowest.
    fn next_after(&self, id: NodeId) -> NodeId {
        let ids = self.cluster.ids();
        let next = ids.iter().find(|other| **other > id).or(ids.first());
        next.copied().unwrap_or(id)
    }

    fn pick(&self, target: Target) -> NodeId {
        match target {
            Target::Node(id) => id,
            Target::LeaderOr(id) => self.cluster.leader().unwrap_or(id),
        }
    }

    fn active(&self) -> MutexGuard<'_, Active> {
        self.active.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reports a fault without a duration.
    fn emit_fault(&self, kind: &'static str, what: String) {
        self.emit(Event::Fault { kind, what });
        self.emit(Event::FaultEnded { kind });
    }

    fn emit(&self, event: Event) {
        self.listener.event(self.cluster.now(), event);
    }
}

fn both_ways(one: Site, other: Site) -> [(Site, Site); 2] {
    [(one, other), (other, one)]
}

/// Returns the links between two groups of sites, in both directions.
fn between(ones: &[Site], others: &[Site]) -> Vec<(Site, Site)> {
    let pairs = ones.iter().flat_map(|one| others.iter().map(|other| (*one, *other)));
    pairs.flat_map(|(one, other)| both_ways(one, other)).collect()
}

#[cfg(test)]
mod tests;
