//! The public [`Cluster`]. It adds the type of the state machine to an [`AnyCluster`], which does the work.

use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use futures::channel::oneshot;
use raft_rsm::raft_core::NodeId;
use raft_rsm::{Client, ClientOptions, Options, Runtime, StateMachine, Status};

use super::{AnyCluster, NodeSetup, NodeTask, Replica};
use crate::disk::Disk;
use crate::event::Crash;
use crate::executor::{Executor, ProcessId, Sleep, WORLD};
use crate::network::Network;
use crate::observed::Told;

/// The nodes of a run. All clones refer to the same cluster.
pub struct Cluster<M: StateMachine> {
    pub(crate) any: AnyCluster,
    machine: PhantomData<fn() -> M>,
}

impl<M: StateMachine> Cluster<M> {
    /// The nodes of `any` must run the state machine `M`.
    pub(crate) fn of(any: AnyCluster) -> Cluster<M> {
        Cluster { any, machine: PhantomData }
    }

    /// Returns the ids of all nodes, running or not, in ascending order.
    #[must_use]
    pub fn ids(&self) -> Vec<NodeId> {
        self.any.ids()
    }

    /// Returns the ids of the running nodes, in ascending order. Paused nodes are included.
    #[must_use]
    pub fn running(&self) -> Vec<NodeId> {
        self.any.running()
    }

    /// Returns the network between the nodes.
    #[must_use]
    pub fn network(&self) -> &Network {
        self.any.network()
    }

    /// Returns the executor that runs the nodes.
    #[must_use]
    pub fn executor(&self) -> &Executor {
        self.any.executor()
    }

    /// Waits until `duration` of virtual time has passed.
    #[must_use]
    pub fn sleep(&self, duration: Duration) -> Sleep {
        self.any.sleep(duration)
    }

    /// Returns the virtual time since the run began. The clocks of the nodes can differ from it.
    #[must_use]
    pub fn now(&self) -> Duration {
        self.any.now()
    }

    /// Returns the disk of a node.
    ///
    /// # Panics
    /// Panics if there is no such node.
    #[must_use]
    pub fn disk(&self, id: NodeId) -> Disk {
        self.any.disk(id)
    }

    /// Returns a node's handle, if the node is running and has finished its start.
    #[must_use]
    pub fn replica(&self, id: NodeId) -> Option<Replica<M>> {
        Some(self.any.replica(id)?.typed())
    }

    /// Returns the status that a running node reports.
    #[must_use]
    pub fn status(&self, id: NodeId) -> Option<Status> {
        self.any.status(id)
    }

    /// Returns the leader of the highest term, according to the status of the running nodes.
    #[must_use]
    pub fn leader(&self) -> Option<NodeId> {
        self.any.leader()
    }

    /// Returns the applied log: all entries that at least one state machine has received so far, in log
    /// order. Each entry has the time and the context that were recorded when the first node applied it.
    #[must_use]
    #[doc(alias = "applied_entries")]
    pub fn told(&self) -> Vec<Told<M::Command>> {
        self.any.shared.ledger.told::<M>()
    }

    /// Looks for two state machines that received the same entry with different contexts, for
    /// example with different log times. Returns a description of the difference, if there is one.
    #[must_use]
    pub fn told_differently(&self) -> Option<String> {
        self.any.told_differently()
    }

    /// Returns a client that can call every node.
    #[must_use]
    pub fn client(&self, number: u64, options: ClientOptions) -> Client<M> {
        self.client_of(number, &self.ids(), options)
    }

    /// Returns a client that at first knows only `nodes`.
    #[must_use]
    pub fn client_of(&self, number: u64, nodes: &[NodeId], options: ClientOptions) -> Client<M> {
        Client::new(self.any.client_connector(number, nodes), self.world_runtime(number), options)
    }

    /// Returns the runtime of a client. A client is never killed, and its clock has no drift.
    #[must_use]
    pub fn world_runtime(&self, number: u64) -> Arc<dyn Runtime> {
        self.any.world_runtime(number)
    }

    /// Returns whether the options of every node satisfy `is_allowed`. Any node can become leader,
    /// so a client that depends on a limit for sessions or idempotency keys must check all nodes.
    #[must_use]
    pub fn all_allow(&self, is_allowed: impl Fn(&Options) -> bool) -> bool {
        self.any.all_allow(&is_allowed)
    }

    /// Changes the settings of a node. The change takes effect at the node's next start.
    pub fn set_up(&self, id: NodeId, change: impl FnOnce(&mut NodeSetup)) {
        self.any.set_up(id, change);
    }

    /// Starts all nodes that are not running.
    pub fn start_all(&self) {
        self.any.start_all();
    }

    /// Starts a node, if it is not running. The node's disk is in the state in which the last crash left it.
    /// The start takes several steps of the executor, so the node is not ready when this method returns.
    pub fn start(&self, id: NodeId) {
        self.any.start(id);
    }

    /// Crashes a running node at once.
    pub fn crash(&self, id: NodeId, crash: Crash) {
        self.any.crash(id, crash);
    }

    /// Pauses a running node. Its clock goes on. Packets that arrive during the pause reach the
    /// node when it resumes.
    pub fn pause(&self, id: NodeId) {
        self.any.pause(id);
    }

    /// Resumes a paused node.
    pub fn resume(&self, id: NodeId) {
        self.any.resume(id);
    }

    /// Shuts a node down as an operator would, and waits until it has stopped. A leader first
    /// transfers its leadership.
    pub async fn stop(&self, id: NodeId) {
        // This method does not call `AnyCluster::stop`, because that future is not `Sync`.
        if let Some(replica) = self.replica(id) {
            self.any.mark_transfer_requested(id);
            replica.shutdown().await;
        }
    }

    /// Wipes the disk of a node, which also crashes the node if it is running. The node next starts
    /// with a new incarnation and without a configuration. It takes no part in the cluster until a
    /// membership change adds that incarnation.
    pub fn wipe(&self, id: NodeId) {
        self.any.wipe(id);
    }

    /// Wipes the disk of a node, which also crashes the node if it is running. The operator does
    /// not notice the loss, so the node next starts like a new one, but with its old incarnation.
    /// It has forgotten its votes and acknowledgements, but the other nodes still rely on them.
    /// Raft does not tolerate this fault.
    pub fn wipe_unnoticed(&self, id: NodeId) {
        self.any.wipe_unnoticed(id);
    }

    /// Returns how many times a running node was started. `None`: the node is not running.
    #[must_use]
    pub fn life(&self, id: NodeId) -> Option<u64> {
        self.any.life(id)
    }

    /// Runs a task in the process of each node, now and after each later start. The task pauses and
    /// crashes with its node. Use it for work such as [`raft_rsm::Raft::while_leading`].
    ///
    /// The task should propose through [`Cluster::propose`], so that the checkers know its commands.
    pub fn spawn_on_each_node<F: Future<Output = ()> + Send + 'static>(
        &self,
        task: impl Fn(NodeId, Replica<M>) -> F + Send + Sync + 'static,
    ) {
        let task: NodeTask = Arc::new(move |id, replica| Box::pin(task(id, replica.typed())));
        self.any.spawn_on_each_node(task);
    }

    /// Waits until there is a leader, and returns it.
    pub async fn wait_for_leader(&self) -> NodeId {
        loop {
            if let Some(leader) = self.leader() {
                return leader;
            }
            self.sleep(Duration::from_millis(10)).await;
        }
    }

    /// Starts a task outside the nodes. The task keeps running even if the returned receiver is dropped.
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
        self.any.spawn_in(process, Box::pin(task))
    }
}

impl<M: StateMachine> Clone for Cluster<M> {
    fn clone(&self) -> Cluster<M> {
        Cluster::of(self.any.clone())
    }
}

impl<M: StateMachine> std::fmt::Debug for Cluster<M> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Cluster").field("nodes", &self.ids()).finish_non_exhaustive()
    }
}
