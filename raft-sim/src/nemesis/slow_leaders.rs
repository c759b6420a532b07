//! Slows down the disk of each leader, so that the leader applies entries before it has made them durable.
//! Some leaders crash in that state.

use std::time::Duration;

use futures::FutureExt;
use futures::future::join;
use raft_rsm::raft_core::NodeId;

use super::Nemesis;
use crate::event::{Crash, Event};
use crate::executor::WORLD;
use crate::faults::{Fault, Moment, Target};
use crate::plan::Plan;
use crate::random::Random;

/// The probability that a run with slow disks also has slow leaders.
const CHANCE: f64 = 0.6;

const SLOW_LEADER: &str = "slow leader";

/// A fault number that no plan uses.
const NUMBER: usize = usize::MAX;

const MS: Duration = Duration::from_millis(1);

impl Nemesis {
    /// With the probability `CHANCE`, starts a task that slows down the disk of one leader after the other.
    /// This happens only if the plan has slow disks. The task uses only the kinds of crashes that the plan
    /// has.
    pub(crate) fn draw_slow_leaders(&self, mut random: Random, plan: &Plan) {
        let has = |is_wanted: &dyn Fn(&Fault) -> bool| {
            plan.faults.iter().any(|planned| is_wanted(&planned.fault))
        };
        if !has(&|fault| matches!(fault, Fault::SlowDisk { .. } | Fault::StuckDisk { .. }))
            || !random.chance(CHANCE)
        {
            return;
        }
        let planned = |wanted: Crash| {
            has(&|fault| {
                matches!(fault, Fault::Crash { crash, .. } | Fault::CrashAll { crash, .. } if *crash == wanted)
            })
            .then_some(wanted)
        };
        let crashes = [None, planned(Crash::Killed), planned(Crash::PowerLost)];
        let until = plan.duration;
        let nemesis = self.clone();
        let task = async move {
            let cluster = &nemesis.cluster;
            while let Some(leader) = nemesis.when(until, || cluster.leader()).await {
                let lasts = random.duration(&(500 * MS..3000 * MS)).min(until - cluster.now());
                let factor = *random.choose(&[10, 30, 100]);
                let slow = Fault::SlowDisk { node: Target::Node(leader), factor };
                let crash = nemesis.crash_ahead_of_disk(leader, *random.choose(&crashes), lasts);
                nemesis.emit(Event::Fault { kind: SLOW_LEADER, what: slow.to_string() });
                join(nemesis.disk(NUMBER, &slow, lasts), crash).await;
                nemesis.emit(Event::FaultEnded { kind: SLOW_LEADER });
            }
        };
        self.cluster.executor().spawn(WORLD, "fault", task.boxed());
    }

    /// Waits for a third of `lasts`. During the next third, crashes the node as soon as it has applied an
    /// entry that is not yet on its disk.
    async fn crash_ahead_of_disk(&self, id: NodeId, crash: Option<Crash>, lasts: Duration) {
        let (Some(crash), cluster) = (crash, &self.cluster) else { return };
        cluster.sleep(lasts / 3).await;
        let is_ahead = || cluster.status(id).filter(|status| status.applied > status.durable);
        if self.when(cluster.now() + lasts / 3, is_ahead).await.is_some() {
            self.crash(&[id], crash, Moment::Now, lasts / 4).await;
        }
    }
}
