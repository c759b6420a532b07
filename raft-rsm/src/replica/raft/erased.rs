//! Handles without the type of their state machine. Code that takes such a handle is compiled once, and not
//! again in each program.

use std::any::Any;
use std::mem::DropGuard;
use std::sync::{Arc, LazyLock};

use futures::FutureExt;
use raft_core::NodeId;

use super::Raft;
use crate::replica::handle::Handle;
use crate::replica::intake::Completion;
use crate::replica::machine::{MachineValidator, Validator};
use crate::{StateMachine, StopReason};

impl<M: StateMachine> Raft<M> {
    /// Returns a handle to the same replica, for all methods that take neither a command nor a query.
    #[doc(hidden)]
    #[must_use]
    pub fn erased(&self) -> Raft<()> {
        Raft::without_type(Arc::clone(&self.handle))
    }
}

impl Raft<()> {
    /// The handle refuses commands, because the real machine could not decode them, and would stop.
    fn without_type(handle: Arc<Handle>) -> Raft<()> {
        static CLOSED: LazyLock<Arc<MachineValidator<()>>> =
            LazyLock::new(MachineValidator::closed);
        Raft { handle, validator: Arc::clone(&CLOSED) }
    }

    /// Reads the status without copying it.
    #[cfg(feature = "hosts")]
    pub(crate) fn read_status(&self, read: &mut dyn FnMut(&crate::Status)) {
        self.handle.published.read(read);
    }

    #[cfg(feature = "hosts")]
    pub(crate) fn mark_awaited(&self) {
        self.handle.mark_awaited();
    }

    pub(crate) fn take_foreign_peer(&self) -> Option<(crate::ClusterId, NodeId)> {
        self.handle.transport()?.take_foreign_peer()
    }

    pub(crate) fn begin_shutdown(&self) {
        let handle = Arc::clone(&self.handle);
        let intake = Arc::clone(&handle.intake);
        // Dropping `stop` tells the driver to stop. That happens at the end of this method, unless a task
        // must first finish the forwarded commands.
        let stop =
            DropGuard::new((), move |()| intake.complete(Completion::Stop(StopReason::Shutdown)));
        let must_finish = handle.forwarder.close();
        if must_finish && let Some(runtime) = handle.runtime() {
            let clock = Arc::clone(&runtime);
            let finish = async move {
                handle.forwarder.finish(&*clock).await;
                drop(stop);
            };
            runtime.spawn("shutdown", finish.boxed());
        }
    }

    /// Calls `callback` once the replica has stopped. A callback takes less memory than a task that waits for
    /// the stop.
    #[cfg(feature = "hosts")]
    pub(crate) fn on_stop(&self, callback: impl FnOnce(StopReason) + Send + 'static) {
        *crate::sync::lock(&self.handle.on_stop) = Some(Box::new(callback));
        self.handle.call_back_if_stopped();
    }

    /// Begins to stop the replica without transferring its leadership.
    #[cfg(feature = "testing")]
    pub(crate) fn abort(&self) {
        self.handle.intake.complete(Completion::Abort);
    }
}

/// An [erased](Raft::erased) handle that can get its type back.
#[derive(Clone)]
pub(crate) struct AnyRaft {
    pub(crate) raft: Raft<()>,
    pub(super) validator: Arc<dyn Validator>,
}

impl AnyRaft {
    pub(super) fn new(handle: Arc<Handle>, validator: Arc<dyn Validator>) -> AnyRaft {
        AnyRaft { raft: Raft::without_type(handle), validator }
    }

    /// Returns `None` if the replica runs another machine than `M`.
    pub(crate) fn downcast<M: StateMachine>(&self) -> Option<Raft<M>> {
        let validator: Arc<dyn Any + Send + Sync> = Arc::<dyn Validator>::clone(&self.validator);
        Some(Raft { handle: Arc::clone(&self.raft.handle), validator: validator.downcast().ok()? })
    }

    /// Like [`AnyRaft::downcast`], for the caller that has started the replica with an `M`.
    #[expect(clippy::expect_used, reason = "the caller knows the type")]
    pub(crate) fn typed<M: StateMachine>(self) -> Raft<M> {
        self.downcast().expect("the replica was started with this type of machine")
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use crate::testing::{Counter, TestCluster};
    use crate::{ProposeError, block_on};

    #[test]
    fn erased_handle_refuses_commands() {
        let cluster = TestCluster::start(1, Counter::default);
        let raft = cluster.node(cluster.wait_for_leader()).erased();
        for result in [block_on(raft.propose(())), block_on(raft.forwarding().propose(()))] {
            assert_matches!(result, Err(ProposeError::NotAdmitted { .. }));
        }
    }
}
