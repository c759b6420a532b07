//! Controls that the scenarios of several crates of this workspace use.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::FutureExt;
use futures::channel::oneshot;
use raft_rsm::StateMachine;
use raft_rsm::raft_core::NodeId;

use super::Cluster;
use crate::executor::{ProcessId, WORLD};

impl<M: StateMachine> Cluster<M> {
    pub(crate) fn set_refuses_snapshots(&self, refuses: bool) {
        self.shared.refuses_snapshots.store(refuses, Ordering::Relaxed);
    }

    /// Waits until there is a leader, and returns it.
    #[doc(hidden)]
    pub async fn wait_for_leader(&self) -> NodeId {
        loop {
            if let Some(leader) = self.leader() {
                return leader;
            }
            self.sleep(Duration::from_millis(10)).await;
        }
    }

    /// Starts a task outside the nodes. The task keeps running even if the returned receiver is dropped.
    #[doc(hidden)]
    pub fn spawn<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> oneshot::Receiver<T> {
        self.spawn_in(WORLD, task)
    }

    /// Starts a task that pauses and crashes with `process`.
    #[doc(hidden)]
    pub fn spawn_in<T: Send + 'static>(
        &self,
        process: ProcessId,
        task: impl Future<Output = T> + Send + 'static,
    ) -> oneshot::Receiver<T> {
        let (sender, receiver) = oneshot::channel();
        let task = task.map(|result| drop(sender.send(result)));
        self.executor().spawn(process, "scenario", task.boxed());
        receiver
    }
}
