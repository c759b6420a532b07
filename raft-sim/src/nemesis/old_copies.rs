//! Restarts nodes from old copies of their disks.
//!
//! A node cannot tell an old copy from a long downtime until it hears its leader, and other faults
//! can delay this for any time. So a copy is restored only when the node could also lose its disk,
//! and a majority without the node has its entries. All other faults go on afterwards.

use std::time::Duration;

use futures::FutureExt;
use raft_rsm::raft_core::{EntryId, NodeId};
use raft_rsm::{StateMachine, Status};

use super::Nemesis;
use super::operator::LOOKS_EACH;
use crate::event::{Crash, Event};
use crate::executor::WORLD;
use crate::random::Random;

const KIND: &str = "old copy";

impl<M: StateMachine> Nemesis<M> {
    /// Starts a task that copies and restores disks until the time `until`.
    pub(crate) fn restore_old_copies(&self, mut random: Random, until: Duration) {
        let nemesis = self.clone();
        let task = async move {
            let ids = nemesis.cluster.ids();
            while let Some(id) = ids.get(random.index(ids.len())) {
                let age = random.duration(&(LOOKS_EACH..LOOKS_EACH * 2 + until / 2));
                if nemesis.copy_and_restore(*id, age, until).await.is_none() {
                    return;
                }
            }
        };
        self.cluster.executor().spawn(WORLD, "fault", task.boxed());
    }

    /// Returns `None` if the time is over.
    async fn copy_and_restore(&self, node: NodeId, age: Duration, until: Duration) -> Option<()> {
        let cluster = &self.cluster;
        let before = self.when_dispensable(node, until).await?;
        let copy = cluster.disk(node).copy();
        self.tell(Event::OldCopy { node, is_restored: false });
        cluster.sleep(age).await;
        let now = self.when_dispensable(node, until).await?;
        if now.configuration != before.configuration || !now.configuration.contains(node) {
            return Some(());
        }
        let what = format!("node {node}, from entry {} back to {}", now.last, before.last);
        self.tell(Event::Fault { kind: KIND, what });
        cluster.crash(node, Crash::Killed);
        cluster.disk(node).restore(copy);
        self.tell(Event::OldCopy { node, is_restored: true });
        self.tell(Event::FaultEnded { kind: KIND });
        self.start(node);

        // As after a lost disk, the operator changes no members until the node has caught up.
        self.operator().wiped.insert((node, true));
        let has_caught_up =
            |status: Status| status.lost.is_none() && durable_last(&status) >= now.last;
        while !cluster.status(node).is_some_and(has_caught_up) {
            cluster.sleep(LOOKS_EACH).await;
        }
        self.operator().wiped.remove(&(node, true));
        Some(())
    }

    /// Waits until the cluster does not depend on the node's disk, and returns the node's status.
    async fn when_dispensable(&self, node: NodeId, until: Duration) -> Option<Status> {
        while self.cluster.now() < until {
            if let Some(status) = self.dispensable(node) {
                return Some(status);
            }
            self.cluster.sleep(LOOKS_EACH).await;
        }
        None
    }

    fn dispensable(&self, node: NodeId) -> Option<Status> {
        self.may_wipe(node)?;
        let own = self.cluster.status(node)?;
        let voters: Vec<_> = own
            .configuration
            .voters()
            .iter()
            .filter_map(|voter| self.cluster.status(voter.id))
            .collect();
        let holders =
            voters.iter().filter(|voter| voter.id != node && durable_last(voter) >= own.last);
        let is_calm = |status: &Status| status.lost.is_none() && status.term == own.last.term;
        let is_covered = holders.count() * 2 > voters.len() && own.durable == own.last.index;
        let is_dispensable = is_covered && is_calm(&own) && voters.iter().all(is_calm);
        (is_dispensable || !own.configuration.contains(node)).then_some(own)
    }
}

fn durable_last(status: &Status) -> EntryId {
    EntryId::new(status.last.term, status.durable)
}
