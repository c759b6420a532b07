//! Damages the engine under the rows of a running or a stopped node, and supervises the node until it is whole again.
//!
//! Damage counts as a lost disk: it hits one node at a time, and only while the others can rebuild that node.

use std::time::Duration;

use futures::FutureExt;
use futures::future::select;
use raft_rsm::{NodeId, Status};

use super::Nemesis;
use crate::event::Crash;
use crate::executor::WORLD;
use crate::observed::{Damage, FOLDER_FILE, bookmark_if_whole};
use crate::random::Random;

/// After the other faults have ended, an idle node must find its damage and be rebuilt within this time.
const WHOLE_WITHIN: Duration = Duration::from_secs(30);

/// The pause between two looks of the supervisor.
const PAUSE: Duration = Duration::from_millis(500);

impl Nemesis {
    /// Starts a task that damages engines until the time `until`, if the run has rows.
    pub(crate) fn damage_engines(&self, mut random: Random, until: Duration) {
        if self.cluster.rows().is_none() {
            return;
        }
        let nemesis = self.clone();
        let task = async move {
            let cluster = &nemesis.cluster;
            while cluster.now() < until {
                cluster.sleep(random.duration(&(PAUSE..PAUSE + until / 8))).await;
                let ids = cluster.ids();
                let ids = (random.index(ids.len())..).take(ids.len()).map(|at| ids[at % ids.len()]);
                let victim = || ids.clone().find_map(|id| nemesis.may_damage(id));
                if let Some(victim) = nemesis.when(until, victim).await {
                    nemesis.damage_engine(victim, &mut random, until).await;
                }
            }
        };
        self.cluster.executor().spawn(WORLD, "fault", task.boxed());
    }

    fn may_damage(&self, id: NodeId) -> Option<Status> {
        let cluster = &self.cluster;
        self.may_wipe(id).filter(|_| !cluster.has_damaged_disk() && !cluster.is_witness(id))?;
        let members = self.committed()?;
        // A removed node has no source for a rebuild, and may not know of its removal.
        cluster.status(id).filter(|it| it.running && members.contains(id))
    }

    async fn damage_engine(&self, before: Status, random: &mut Random, until: Duration) {
        let cluster = &self.cluster;
        let id = before.id;
        let disk = cluster.disk(id);
        let is_open = random.chance(0.5);
        if !is_open {
            cluster.crash(id, *random.choose(&[Crash::Killed, Crash::PowerLost]));
        }
        let Some(damage) = Damage::inflict(&disk, FOLDER_FILE.as_ref(), is_open, random) else {
            return self.start(id);
        };
        self.emit_fault("damaged engine", format!("node {id}, {damage:?}"));
        cluster.count(damage.name());
        cluster.set_damage_of_rows(id, Some(damage));
        self.operator().wiped.insert((id, true));
        if let Some(replica) = cluster.replica(id).filter(|_| random.chance(0.3)) {
            cluster.snapshot_is_requested(id);
            select(Box::pin(replica.snapshot()), cluster.sleep(PAUSE)).await;
        }
        let is_back = |now: Status| {
            let is_trusted = now.running && now.lost.is_none() && !now.outvoted.contains(&id);
            is_trusted && now.applied >= before.applied
        };
        let is_whole = || {
            let content = || disk.read_file(FOLDER_FILE.as_ref());
            cluster.status(id).is_some_and(is_back)
                && content().is_some_and(|it| bookmark_if_whole(&it).is_some())
        };
        // A view from before a restore can still meet the damage, so one look is not enough.
        let mut good_looks = 0;
        while good_looks < 3 {
            if cluster.now() > until + WHOLE_WITHIN {
                return cluster
                    .report_unnoticed(format!("node {id} is not whole after {damage:?}"));
            }
            self.start(id);
            cluster.sleep(PAUSE).await;
            good_looks = if is_whole() { good_looks + 1 } else { 0 };
        }
        cluster.count("engines that are whole again");
        self.operator().wiped.remove(&(id, true));
        cluster.set_damage_of_rows(id, None);
    }
}
