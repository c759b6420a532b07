//! Draws how the nodes create (found) their cluster. Meanwhile it crashes them, fills their disks, and, if they
//! start automatically, wipes their disks.
//!
//! Any node can crash. Only a minority of the nodes lose their disks, possibly several times,
//! because a cluster cannot survive the loss of a majority without a recovery. For the same reason,
//! no disk is lost while another one is damaged.

use std::time::Duration;

use futures::FutureExt;
use futures::future::join_all;
use raft_rsm::NodeId;

use super::Nemesis;
use crate::cluster::FirstStart;
use crate::event::{Crash, Event};
use crate::executor::WORLD;
use crate::plan::Bounds;
use crate::random::Random;

/// The share of the runs in which the nodes start automatically.
const AUTOMATIC: f64 = 0.3;

/// The share of those runs in which one founder is late.
const LATE: f64 = 0.3;

/// The share of the other runs in which the nodes start with `Begin::Anew` and `Begin::Join`.
const EXPLICIT: f64 = 0.7;

/// The probability that a disk is full, or nearly so, at the first start of its node.
const FULL: f64 = 0.15;

/// How long a founder's disk stays full at most.
const FULL_MAX: Duration = Duration::from_secs(3);

/// The maximum number of faults while the cluster is being created.
const FAULTS_MAX: usize = 8;

/// The longest pause between two faults. It is about the time that the nodes need to create a cluster if no
/// fault occurs.
const PAUSE_MAX: Duration = Duration::from_millis(400);

/// A crash comes after at most this many steps of the node. A node needs about as many steps to
/// start.
const STEPS_MAX: usize = 60;

/// Empty nodes need less than a second to found a cluster.
const WITHOUT_VOLUMES_FOR: Duration = Duration::from_secs(3);

impl Nemesis {
    /// Decides how the nodes start on empty disks, and starts tasks that disturb the founding until the time
    /// `until` at the latest.
    pub(crate) fn draw_founding(&self, mut random: Random, bounds: &Bounds, until: Duration) {
        if bounds.faults.automatic_starts && random.chance(AUTOMATIC) {
            self.cluster.set_first_start(FirstStart::Automatic);
            self.disturb_founding(random.fork("faults"), until);
            if self.cluster.listed().len() > 2 && random.fork("late").chance(LATE) {
                let back_at = random.fork("return").duration(&(Duration::ZERO..until));
                let task = self.clone().delay_founder(back_at, until).map(drop);
                self.cluster.executor().spawn(WORLD, "fault", task.boxed());
            }
        } else if bounds.draws_settings && random.chance(EXPLICIT) {
            self.cluster.set_first_start(FirstStart::Explicit { has_id: random.chance(0.3) });
            if bounds.faults.kills && bounds.faults.power_losses && random.chance(0.5) {
                self.disturb_founding(random.fork("faults"), until);
            }
        }
        if bounds.faults.failing_disks {
            self.operator().fills_new_disks = true;
            for id in self.cluster.ids() {
                let lasts = random.duration(&(Duration::ZERO..FULL_MAX)).min(until);
                self.fill_new_disk(id, lasts);
            }
        }
    }

    /// Perhaps leaves the empty disk of a node so little room that a step of the first start finds it full.
    pub(super) fn fill_new_disk(&self, id: NodeId, lasts: Duration) {
        let mut random = self.cluster.random_of(id, "full new disk");
        if !self.operator().fills_new_disks || !random.chance(FULL) {
            return;
        }
        // The first files have a few dozen bytes, and the later ones many thousands.
        let bytes_max = 1 << random.index(17);
        let bytes = random.within(0..bytes_max);
        let kind = "full disk at a first start";
        self.emit(Event::Fault { kind, what: format!("node {id}, {bytes} bytes") });
        self.active().full.add(id);
        self.cluster.disk(id).set_capacity_bytes(Some(bytes));
        let nemesis = self.clone();
        let task = async move {
            nemesis.end_full_disk(id, lasts).await;
            nemesis.emit(Event::FaultEnded { kind });
        };
        self.cluster.executor().spawn(WORLD, "fault", task.boxed());
    }

    /// Starts all nodes without their volumes for a while. If they found a second cluster, the run fails.
    pub(crate) async fn start_without_volumes(&self) {
        let cluster = &self.cluster;
        let kind = "missing volumes";
        self.emit(Event::Fault { kind, what: "all nodes".to_owned() });
        let ids = cluster.running();
        ids.iter().for_each(|id| cluster.crash(*id, Crash::Killed));
        let volumes = Vec::from_iter(ids.iter().map(|id| (*id, cluster.disk(*id).copy())));
        ids.iter().for_each(|id| cluster.disk(*id).wipe());
        ids.iter().for_each(|id| self.start(*id));
        cluster.sleep(WITHOUT_VOLUMES_FOR).await;
        ids.iter().for_each(|id| cluster.crash(*id, Crash::Killed));
        volumes.into_iter().for_each(|(id, volume)| cluster.disk(id).restore(volume));
        ids.iter().for_each(|id| self.start(*id));
        self.emit(Event::FaultEnded { kind });
    }

    /// Keeps a founder that has agreed, but has no data yet, down until `back_at`. However the members change meanwhile,
    /// it must then begin with voters. Otherwise it could not help to elect a leader.
    async fn delay_founder(self, back_at: Duration, until: Duration) -> Option<()> {
        let cluster = &self.cluster;
        let is_late = |id: &NodeId| cluster.is_founded() && cluster.is_waiting(*id);
        let id = self.when(back_at, || cluster.listed().into_iter().find(is_late)).await?;
        self.emit_fault("late founder", format!("node {id}"));
        self.keep_down(id);
        cluster.sleep(back_at.saturating_sub(cluster.now())).await;
        self.let_start(id);
        let named = self.committed().filter(|_| self.is_idle())?.member(id)?.incarnation?;
        // This holds back further changes of the members.
        self.operator().wiped.insert((id, true));
        let status = self.when(until, || cluster.status(id)).await;
        self.operator().wiped.remove(&(id, true));
        let status = status.filter(|it| it.incarnation == named && it.lost.is_none())?;
        assert!(!status.configuration.voters().is_empty(), "the late founder {id} cannot vote");
        Some(())
    }

    fn disturb_founding(&self, mut random: Random, until: Duration) {
        let is_automatic = self.cluster.is_automatic();
        let listed = self.cluster.listed();
        let mut minority = if is_automatic { listed.clone() } else { Vec::new() };
        while minority.len() > (listed.len() - 1) / 2 {
            minority.remove(random.index(minority.len()));
        }
        // Marks the nodes in `minority` as wiped, so that the operator requests no planned membership change
        // until they have recovered. The same rule applies after any lost disk.
        self.operator().wiped.extend(minority.iter().map(|id| (*id, true)));
        let nemesis = self.clone();
        let task = async move {
            let cluster = &nemesis.cluster;
            if is_automatic {
                nemesis.emit_fault("automatic start", "all nodes".to_owned());
            }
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
                    let was_founded = cluster.is_founded();
                    cluster.wipe(id);
                    wiped.push(id);
                    // The only data of the cluster is gone. The operator runs `init` again at a start of the last node.
                    if let Some(last) =
                        listed.last().filter(|_| was_founded && !cluster.is_founded())
                    {
                        nemesis.keep_down(*last);
                        nemesis.let_start(*last);
                    }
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
