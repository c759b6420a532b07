//! Makes all nodes refuse their snapshots for a while, as a value that postcard cannot read would.

use std::time::Duration;

use futures::FutureExt;

use super::Nemesis;
use crate::event::Event;
use crate::executor::WORLD;
use crate::faults::Fault;
use crate::observed::REFUSED_SNAPSHOTS;
use crate::plan::Plan;
use crate::random::Random;

/// The probability that a run with crashes also has refused snapshots.
const CHANCE: f64 = 0.3;

impl Nemesis {
    pub(crate) fn draw_refused_snapshots(&self, mut random: Random, plan: &Plan) {
        let is_crash =
            |fault: &Fault| matches!(fault, Fault::Crash { .. } | Fault::CrashAll { .. });
        if !plan.faults.iter().any(|planned| is_crash(&planned.fault)) || !random.chance(CHANCE) {
            return;
        }
        // A node's last pause is about as long as the fault. So the pause too ends within the time of the faults.
        let [delay, lasts] =
            [(); 2].map(|()| random.duration(&(Duration::ZERO..plan.duration / 3)));
        let nemesis = self.clone();
        let task = async move {
            let cluster = &nemesis.cluster;
            cluster.sleep(delay).await;
            nemesis.emit(Event::Fault { kind: REFUSED_SNAPSHOTS, what: "all nodes".to_owned() });
            cluster.set_refuses_snapshots(true);
            cluster.sleep(lasts).await;
            cluster.set_refuses_snapshots(false);
            nemesis.emit(Event::FaultEnded { kind: REFUSED_SNAPSHOTS });
        };
        self.cluster.executor().spawn(WORLD, "fault", task.boxed());
    }
}
