//! Starts the tasks of a scenario, injects the faults of state machines, and keeps what a story has found.

use std::sync::PoisonError;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::FutureExt;
use futures::channel::oneshot;
use futures::future::BoxFuture;
use raft_rsm::NodeId;

use super::AnyCluster;
use crate::event::Event;
use crate::executor::ProcessId;

impl AnyCluster {
    pub(crate) fn set_refuses_snapshots(&self, refuses: bool) {
        self.shared.refuses_snapshots.store(refuses, Ordering::Relaxed);
    }

    /// Delays all work of the node's applier up to the time `until`, also after a restart. Commands that the
    /// driver applies itself are not delayed. A later call does not release the work that is already delayed.
    pub(crate) fn stall_applier(&self, id: NodeId, until: Duration) {
        if let Some(node) = self.nodes().get(&id) {
            *node.applier_stalls_until.lock().unwrap_or_else(PoisonError::into_inner) = until;
        }
    }

    /// Reports a fault without a duration.
    pub(crate) fn emit_fault(&self, kind: &'static str, what: String) {
        self.emit(Event::Fault { kind, what });
        self.emit(Event::FaultEnded { kind });
    }

    /// Makes the run fail at its end. Only the first problem is kept.
    pub(crate) fn report_liveness(&self, problem: String) {
        self.shared.liveness_problem.get_or_init(|| problem);
    }

    pub(crate) fn liveness_problem(&self) -> Option<String> {
        self.shared.liveness_problem.get().cloned()
    }

    /// Describes the first query that a restarted node has answered too early.
    pub(crate) fn early_answer(&self) -> Option<String> {
        self.shared.ledger.early_answer.get().cloned()
    }

    pub(crate) fn count(&self, name: &'static str) {
        self.shared.ledger.count(name);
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
