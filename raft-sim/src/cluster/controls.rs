//! Starts the tasks of a scenario, and makes the nodes refuse their snapshots.

use std::sync::atomic::Ordering;

use futures::FutureExt;
use futures::channel::oneshot;
use futures::future::BoxFuture;

use super::AnyCluster;
use crate::executor::ProcessId;

impl AnyCluster {
    pub(crate) fn set_refuses_snapshots(&self, refuses: bool) {
        self.shared.refuses_snapshots.store(refuses, Ordering::Relaxed);
    }

    pub(crate) fn spawn_in<T: Send + 'static>(
        &self,
        process: ProcessId,
        task: BoxFuture<'static, T>,
    ) -> oneshot::Receiver<T> {
        let (sender, receiver) = oneshot::channel();
        let task = task.map(|result| drop(sender.send(result)));
        self.executor().spawn(process, "scenario", task.boxed());
        receiver
    }
}
