//! Starts processes that do not belong to the cluster. All other faults go on meanwhile.
//!
//! - A node of another cluster listens at the address of a node that is down.
//! - A second founding: a majority of the initial members start without their disks mounted, and
//!   create a second cluster with the same id. Later the operator starts them on their disks again.
//! - Copies of all disks start as a test cluster.
//! - A clone dials the peers of its original: see `clones.rs`.

use std::time::Duration;

use futures::FutureExt;
use raft_rsm::raft_core::NodeId;

use super::Nemesis;
use crate::event::Event;
use crate::executor::WORLD;
use crate::random::Random;

const SECOND: Duration = Duration::from_secs(1);

/// The share of the runs with foreign nodes.
const CHANCE: f64 = 0.4;

impl Nemesis {
    /// With the probability `CHANCE`, starts a task that runs foreign nodes until the time `until`.
    pub(crate) fn draw_foreign_nodes(&self, mut random: Random, until: Duration) {
        if !random.chance(CHANCE) {
            return;
        }
        self.cluster.compare_clusters();
        let nemesis = self.clone();
        let task = async move {
            let cluster = &nemesis.cluster;
            loop {
                cluster.sleep(random.duration(&(Duration::ZERO..4 * SECOND))).await;
                let Some(left) = until.checked_sub(cluster.now() + SECOND) else { return };
                let lasts = random.duration(&(SECOND..6 * SECOND)).min(left);
                let id = *random.choose(&cluster.ids());
                let mut draws = Random::new(random.next());
                match random.index(5) {
                    0 => nemesis.run_other_cluster(id, &draws, lasts).await,
                    1 => nemesis.copy_cluster(&draws),
                    2 => nemesis.start_clone(id, until),
                    _ => nemesis.found_again(&mut draws, lasts).await,
                }
            }
        };
        self.cluster.executor().spawn(WORLD, "fault", task.boxed());
    }

    async fn run_other_cluster(&self, id: NodeId, random: &Random, lasts: Duration) {
        let cluster = &self.cluster;
        let kind = "foreign node";
        self.emit(Event::Fault { kind, what: format!("at the address of node {id}") });
        self.keep_down(id);
        let process = cluster.start_other_cluster(id, random);
        cluster.sleep(lasts).await;
        cluster.kill_foreign(id, process);
        self.let_start(id);
        self.emit(Event::FaultEnded { kind });
    }

    fn copy_cluster(&self, random: &Random) {
        self.emit_fault("copied cluster", "all nodes that run".to_owned());
        for id in self.cluster.running() {
            self.cluster.start_copy(id, &random.fork(&id.to_string()));
        }
    }

    async fn found_again(&self, random: &mut Random, lasts: Duration) {
        let cluster = &self.cluster;
        let kind = "second founding";
        let mut ids: Vec<NodeId> = cluster.founders().voters().iter().map(|it| it.id).collect();
        let all = ids.len();
        let majority = ids.len() / 2 + 1;
        // A cluster that starts automatically gets a random id, so no second cluster can have the
        // same id.
        if majority >= all || cluster.is_automatic() {
            return;
        }
        random.shuffle(&mut ids);
        ids.truncate(majority + random.index(all - majority));
        let numbers: Vec<u64> = ids.iter().map(|id| id.0).collect();
        self.emit(Event::Fault { kind, what: format!("nodes {numbers:?}") });
        ids.iter().for_each(|id| self.keep_down(*id));
        let start = |id: &NodeId| (*id, cluster.found_again(*id, &random.fork(&id.to_string())));
        let processes: Vec<_> = ids.iter().map(start).collect();
        let alone_for = random.duration(&(Duration::ZERO..lasts / 2 + Duration::from_nanos(1)));
        cluster.sleep(alone_for).await;
        cluster.connect_second_founding(true);
        cluster.sleep(lasts.saturating_sub(alone_for)).await;
        cluster.connect_second_founding(false);
        for (id, process) in processes {
            cluster.kill_foreign(id, process);
            self.let_start(id);
        }
        self.emit(Event::FaultEnded { kind });
    }
}
