//! Tasks that the service runs beside the replica, in the process of each node.

use std::sync::Arc;

use futures::future::BoxFuture;
use raft_rsm::Consistency;
use raft_rsm::raft_core::NodeId;

use super::{AnyCluster, AnyReplica};
use crate::event::{Event, OWN_PROCESS, RequestKind};
use crate::names::SERVICE_TASK;
use crate::sync::lock;

pub(super) type NodeTask =
    Arc<dyn Fn(NodeId, Arc<AnyReplica>) -> BoxFuture<'static, ()> + Send + Sync>;

impl AnyCluster {
    pub(crate) fn spawn_on_each_node(&self, task: NodeTask) {
        self.running().into_iter().for_each(|id| self.spawn_on(id, &task));
        lock(&self.shared.node_tasks).push(task);
    }

    /// Starts the tasks of a node that has just become ready.
    pub(super) fn start_node_tasks(&self, id: NodeId) {
        let tasks = lock(&self.shared.node_tasks).clone();
        tasks.iter().for_each(|task| self.spawn_on(id, task));
    }

    /// Makes the checkers allow one more heartbeat round at node `at`, by reporting a linearizable query
    /// there. This is called after each poll of a service task on that node, because the task might have
    /// begun a query or called `Leadership::confirm`.
    pub(super) fn node_task_ran(&self, at: NodeId) {
        let call = self.network().local_call();
        let kind = RequestKind::Query(Consistency::Linearizable);
        self.emit(Event::Asked { call, client: OWN_PROCESS, to: at, kind, bytes: 0 });
        self.emit(Event::RequestArrived { call, at });
    }

    /// Drops the registered tasks. A task can hold a clone of the cluster, and this reference cycle would
    /// keep the cluster from being freed.
    pub(crate) fn forget_node_tasks(&self) {
        lock(&self.shared.node_tasks).clear();
    }

    fn spawn_on(&self, id: NodeId, task: &NodeTask) {
        if let Some((process, replica)) = self.process(id).zip(self.replica(id)) {
            self.executor().spawn(process, SERVICE_TASK, task(id, replica));
        }
    }
}
