//! Decides whether a command enters the leader's log, waits, or is refused. The same rules pass
//! queries to the state machine (`queries.rs`).
//!
//! Invariant: a request that fails here has no effect, now or later, so its caller may repeat it. An entry cannot be
//! taken back. If the leader appended each command at once, an overloaded machine would fall further and further
//! behind. It would apply every command, and answer none in time.
//!
//! An estimate may decide that a request waits. But load refuses it only after real waiting, or at a limit on memory.
//!
//! [`Backpressure`] owns a command from the mailbox to the log. `commands.rs` takes it through these steps:
//!
//! | file | a command waits | it is refused |
//! |---|---|---|
//! | `large.rs` | if it is large, while short ones overtake it | |
//! | `batch.rs` | for a few milliseconds to share a write | |
//! | `window.rs` | while the machine has enough work, unless it only opens a session | |
//! | `gate.rs` | while the leader is not ready ([`gate::Hold`]) | if the leader cannot accept it, whatever the load |
//! | `throttle.rs` | for its turn, once the window or a hold has stopped it | if it has waited too long, which is sooner if a stalled leader hands over |
//! | `commands.rs` | | if the waiting commands take too much memory, or a shutdown waits for them |
//!
//! `capacity.rs` measures the machine for the window. `operations.rs` keeps an operator's request behind the waiting
//! commands, and `overload.rs` reports refusals that last. The library's own entries pass none of these steps.
//!
//! Before it gets here, a command must be serializable, and the machine's `admission` must accept it. The intake
//! refuses it if [`Backpressure::load`] and the mailbox together are at a limit of the node, and a host does if its
//! memory budget is exceeded. At a follower, `forwarder.rs` first takes it to the leader. Once it is in the log,
//! `callers.rs` and `sessions.rs` decide its outcome.

mod batch;
mod capacity;
mod commands;
mod gate;
mod large;
mod operations;
mod overload;
mod queries;
mod throttle;
mod window;

use std::collections::VecDeque;
use std::time::Duration;

use raft_core::Entry;

use self::batch::Batch;
pub(crate) use self::capacity::Capacity;
pub(super) use self::commands::Proposal;
pub(super) use self::gate::Gate;
pub(super) use self::operations::Operation;
use self::overload::OverloadReport;
use self::throttle::Throttle;
use self::window::{CommitTime, Window};
use super::apply_schedule::ApplySchedule;
use super::callers::Callers;
use super::duties::Duties;
use super::meter::Meter;
use super::state::State;
use crate::codec::payload::UnusedBytes;
use crate::error::ProposeError;
use crate::replica::applier::Query;
use crate::replica::intake::Load;
use crate::replica::request::Refusal;
use crate::status::Status;

/// While requests wait, the driver looks for late ones at this interval. It looks for room in each pass.
const LOOK_EACH: Duration = Duration::from_millis(20);

#[derive(Default)]
pub(super) struct Backpressure {
    pub(super) gate: Gate,
    batch: Batch,
    unused: UnusedBytes,
    /// A replica gets this state only when requests arrive together, so that an idle one stays small.
    pressure: Option<Box<Pressure>>,
}

#[derive(Default)]
struct Pressure {
    commands: Throttle<Proposal>,
    command_window: Window,
    commit_time: CommitTime,
    queries: Throttle<Query>,
    query_window: Window,
    /// Each operation that waits behind the commands, with the end of its wait.
    operations: VecDeque<(Operation, Duration)>,
    report: OverloadReport,
    /// The hold that the node has logged since it last appended a command.
    logged_hold: Option<gate::Hold>,
    /// The time of the next look for late requests.
    look_at: Duration,
}

/// The other parts of the driver, which get the admitted requests.
pub(super) struct DriverParts<'d> {
    pub(super) state: &'d mut State,
    pub(super) duties: &'d mut Duties,
    pub(super) callers: &'d mut Callers,
    pub(super) applying: &'d mut ApplySchedule,
    pub(super) meter: &'d mut Meter,
}

impl Backpressure {
    /// Returns the number of the commands and operations that wait here, and the size of these commands.
    pub(super) fn load(&self) -> Load {
        let Some(it) = &self.pressure else { return self.batch.load() };
        self.batch.load() + it.commands.load + Load { count: it.operations.len(), bytes: 0 }
    }

    pub(super) fn next_deadline(&self, state: &State) -> Duration {
        let batch_at = self.batch.next_deadline(state);
        let Some(it) = &self.pressure else { return batch_at };
        let own_at = if self.has_throttled() { Some(it.look_at) } else { it.report.ends_at };
        own_at.map_or(batch_at, |at| at.min(batch_at))
    }

    pub(super) fn publish(&self, status: &mut Status) {
        let overload = self.pressure.as_ref().and_then(|it| it.report.overload);
        if status.overload.as_deref() != overload.as_ref() {
            status.overload = overload.map(Box::new);
        }
    }

    /// Returns whether requests wait for the state machine.
    pub(super) fn has_throttled(&self) -> bool {
        self.pressure.as_ref().is_some_and(|it| {
            it.commands.load.count + it.queries.load.count + it.operations.len() > 0
        })
    }

    /// Refuses the requests that have waited too long, and passes on those for which the machine has room.
    #[inline]
    pub(super) fn release_throttled(&mut self, driver: &mut DriverParts<'_>) {
        let Some(pressure) = &mut self.pressure else { return };
        pressure.commit_time.follow(driver.state);
        pressure.report.expire(driver.state);
        if !self.has_throttled() {
            return self.pressure().commands.forget_applied(driver.state);
        }
        if self.pressure().look_at <= driver.state.now
            || commands::is_leaving(driver.state) && self.throttled_commands() > 0
        {
            self.pressure().look_at = driver.state.after(LOOK_EACH);
            self.refuse_late_commands(driver);
            self.refuse_late_queries(driver);
        }
        self.release_commands(driver);
        self.release_queries(driver);
    }

    pub(super) fn shrink(&mut self) {
        self.batch.shrink();
    }

    pub(super) fn stop(&mut self) {
        self.batch.stop();
        let Some(pressure) = &mut self.pressure else { return };
        while let Some(proposal) = pressure.commands.release() {
            proposal.respond.fail(ProposeError::Stopped);
        }
        for (operation, _) in pressure.operations.drain(..) {
            if let Operation::Request(request) = operation {
                request.refuse(Refusal::Stopped);
            }
        }
    }

    fn pressure(&mut self) -> &mut Pressure {
        self.pressure.get_or_insert_default()
    }
}

/// For a host's memory budget, a waiting command counts like the entry that it will become.
pub(super) fn memory_bytes(commands: Load) -> usize {
    commands.bytes.saturating_add(commands.count * Entry::OVERHEAD_BYTES)
}

#[cfg(test)]
mod tests;
