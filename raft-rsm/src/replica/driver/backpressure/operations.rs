//! Keeps an operator's request or a shutdown behind the commands that wait for the window.
//!
//! A caller that proposes and then transfers the leadership, or shuts down, expects this order. But the commands must
//! not enter the log beyond the window, because the machine may be stalled. So the operation waits for them briefly.

use std::time::Duration;

use super::gate::Gate;
use super::{Backpressure, DriverParts, Pressure};
use crate::replica::request::Request;

/// After this time, an operation overtakes the commands.
const WAIT_MAX: Duration = Duration::from_millis(500);

pub(crate) enum Operation {
    Request(Request),
    /// With the time of its arrival.
    Shutdown(Duration),
}

impl Pressure {
    pub(super) fn awaits_shutdown(&self) -> bool {
        self.operations.iter().any(|(it, _)| matches!(it, Operation::Shutdown(_)))
    }
}

impl Backpressure {
    /// Releases all delayed commands. Returns the operation if it may run now, and otherwise keeps it.
    pub(crate) fn add_operation(
        &mut self,
        operation: Operation,
        driver: &mut DriverParts<'_>,
    ) -> Option<Operation> {
        self.batch.add_all_large();
        self.release_batch(driver);
        let state = &*driver.state;
        let is_first = self.pressure.as_ref().is_none_or(|it| it.operations.is_empty());
        if is_first
            && (self.throttled_commands() == 0 || Gate::hold(driver.duties, state).is_some())
        {
            return Some(operation);
        }
        let is_shutdown = matches!(operation, Operation::Shutdown(_));
        // The callers of the only voter have no other node. The last fifth of its time is for the commands in its log.
        let is_last_chance = is_shutdown && state.node.configuration().voters().len() == 1;
        let wait = if is_last_chance { state.options.shutdown_timeout / 5 * 4 } else { WAIT_MAX };
        self.pressure().operations.push_back((operation, state.after(wait)));
        None
    }

    pub(crate) fn take_due_operation(&mut self, now: Duration) -> Option<Operation> {
        let pressure = self.pressure.as_mut()?;
        let (_, until) = pressure.operations.front()?;
        if pressure.commands.load.count > 0 && now < *until {
            return None;
        }
        pressure.operations.pop_front().map(|(operation, _)| operation)
    }
}
