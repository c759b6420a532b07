//! Keeps an operator's request or a shutdown behind the commands that wait for the window.
//!
//! A caller that proposes and then transfers the leadership, or shuts down, expects this order. But the commands must
//! not enter the log beyond the window, because the machine may be stalled. So the operation waits for them briefly.

use std::collections::VecDeque;
use std::time::Duration;

use raft_core::{Member, NodeId};

use super::gate::Gate;
use super::{Admission, DriverParts};
use crate::error::{MembershipError, SnapshotError, TransferError};
use crate::membership::MembershipChange;
use crate::replica::responder::{ChangeCaller, SnapshotCaller, TransferCaller};

/// After this time, an operation overtakes the commands.
const WAIT_MAX: Duration = Duration::from_millis(500);

pub(crate) enum Operation {
    Change(MembershipChange, ChangeCaller),
    Rejoin(Member, ChangeCaller),
    Transfer(Option<NodeId>, TransferCaller),
    Snapshot(SnapshotCaller),
    /// With the time of its arrival.
    Shutdown(Duration),
}

#[derive(Default)]
pub(super) struct Operations {
    /// Each operation, with the end of its wait.
    waiting: VecDeque<(Operation, Duration)>,
    has_shutdown: bool,
}

impl Operations {
    pub(super) fn len(&self) -> usize {
        self.waiting.len()
    }

    pub(super) fn has_shutdown(&self) -> bool {
        self.has_shutdown
    }

    pub(super) fn stop(&mut self) {
        for (operation, _) in self.waiting.drain(..) {
            match operation {
                Operation::Change(_, caller) | Operation::Rejoin(_, caller) => {
                    caller.answer(Err(MembershipError::Stopped))
                }
                Operation::Transfer(_, caller) => caller.answer(Err(TransferError::Stopped)),
                Operation::Snapshot(caller) => caller.answer(Err(SnapshotError::Stopped)),
                Operation::Shutdown(_) => {}
            }
        }
    }
}

impl Admission {
    /// Releases all delayed commands. Returns the operation if it may run now, and otherwise keeps it.
    pub(crate) fn add_operation(
        &mut self,
        operation: Operation,
        driver: &mut DriverParts<'_>,
    ) -> Option<Operation> {
        self.batch.add_all_large();
        self.release_batch(driver);
        let state = &*driver.state;
        let is_first = self.backpressure.as_ref().is_none_or(|it| it.operations.len() == 0);
        if is_first && (self.held_commands() == 0 || Gate::hold(driver.duties, state).is_some()) {
            return Some(operation);
        }
        let is_shutdown = matches!(operation, Operation::Shutdown(_));
        // The callers of the only voter have no other node. The last fifth of its time is for the commands in its log.
        let is_last_chance = is_shutdown && state.node.configuration().voters().len() == 1;
        let wait = if is_last_chance { state.options.shutdown_timeout / 5 * 4 } else { WAIT_MAX };
        let operations = &mut self.pressure().operations;
        operations.has_shutdown |= is_shutdown;
        operations.waiting.push_back((operation, state.after(wait)));
        None
    }

    pub(crate) fn take_due_operation(&mut self, now: Duration) -> Option<Operation> {
        let are_commands_gone = self.held_commands() == 0;
        let operations = &mut self.backpressure.as_mut()?.operations;
        operations.waiting.front().filter(|(_, until)| are_commands_gone || *until <= now)?;
        let (operation, _) = operations.waiting.pop_front()?;
        operations.has_shutdown &= !matches!(operation, Operation::Shutdown(_));
        Some(operation)
    }
}
