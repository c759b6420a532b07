//! Crashes nodes and wipes their disks while they create (found) their cluster automatically.
//!
//! Any node can crash. Only a minority of the nodes lose their disks, possibly several times,
//! because a cluster cannot survive the loss of a majority without a recovery. For the same reason,
//! no disk is lost while another one is damaged.

use std::time::Duration;

use futures::FutureExt;
use futures::future::join_all;

use super::Nemesis;
use crate::event::Crash;
use crate::executor::WORLD;
use crate::faults::Faults;
use crate::random::Random;

/// The share of the runs in which the nodes start automatically.
const CHANCE: f64 = 0.3;

/// The maximum number of faults while the cluster is being created.
const FAULTS_MAX: usize = 8;

/// The longest pause between two faults. It is about the time that the nodes need to create a cluster if no
/// fault occurs.
const PAUSE_MAX: Duration = Duration::from_millis(400);

/// A crash comes after at most this many steps of the node. A node needs about as many steps to
/// start.
const STEPS_MAX: usize = 60;

impl Nemesis {
    /// Decides whether the nodes start automatically. If so, starts a task that disturbs the founding
    /// until the time `until` at the latest.
    pub(crate) fn draw_automatic_start(
        &self,
        mut random: Random,
        faults: &Faults,
        until: Duration,
    ) {
        if !faults.automatic_starts || !random.chance(CHANCE) {
            return;
        }
        self.cluster.start_automatically();
        let listed = self.cluster.listed();
        let mut minority = listed.clone();
        while minority.len() > (listed.len() - 1) / 2 {
            minority.remove(random.index(minority.len()));
        }
        // Marks the nodes in `minority` as wiped, so that the operator requests no planned membership change
        // until they have recovered. The same rule applies after any lost disk.
        self.operator().wiped.extend(minority.iter().map(|id| (*id, true)));
        let nemesis = self.clone();
        let task = async move {
            let cluster = &nemesis.cluster;
            nemesis.emit_fault("automatic start", "all nodes".to_owned());
            let mut wiped = Vec::new();
            for _ in 0..random.index(FAULTS_MAX + 1) {
                let id = listed[random.index(listed.len())];
                let steps = random.index(STEPS_MAX);
                let crash = *random.choose(&[Crash::Killed, Crash::PowerLost]);
                let pause = random.duration(&(Duration::ZERO..PAUSE_MAX));
                if cluster.now() + pause >= until {
                    break;
                }
                cluster.crash_after_steps(id, u32::try_from(steps).unwrap_or(0), crash);
                cluster.sleep(pause).await;
                if minority.contains(&id) && random.chance(0.7) && !cluster.has_damaged_disk() {
                    nemesis.emit_fault("wipe during founding", format!("node {id}"));
                    cluster.wipe(id);
                    wiped.push(id);
                } else {
                    nemesis.emit_fault("crash during founding", format!("node {id}"));
                    cluster.crash(id, crash);
                }
                nemesis.start(id);
            }
            minority
                .retain(|id| wiped.contains(id) || !nemesis.operator().wiped.remove(&(*id, true)));
            join_all(minority.into_iter().map(|id| nemesis.readmit(id, true))).await;
        };
        self.cluster.executor().spawn(WORLD, "fault", task.boxed());
    }
}
