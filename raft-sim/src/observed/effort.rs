//! Charges one state machine for its calls, whether they run on the applier's thread or in the driver's task.

use std::any::Any;
use std::sync::Mutex;
use std::time::Duration;

use crate::executor::{Costs, Executor};
use crate::names::TaskKind;
use crate::sync::lock;

/// The name under which a snapshot is counted if the machine has worked for `LONG_WORK` since the previous one.
pub(crate) const AFTER_LONG_WORK: &str = "snapshot after long work";

/// A little less than the library's ten seconds, because clocks drift.
const LONG_WORK: Duration = Duration::from_secs(9);

/// The virtual time that a slow call takes in the driver's task. It is long enough to make the node move the state
/// machine's work to another thread.
pub(super) const STALL: Duration = Duration::from_millis(2);

/// The same while commands state their costs. With [`STALL`], a leader would take a costly burst for a cheap one.
const STALL_OF_MIXED_COSTS: Duration = Duration::from_millis(10);

/// The highest byte of a command that states its cost. The next four bytes hold the microseconds, and the lowest
/// three a number that makes the command unique.
const STATES_COST: u64 = 0xC0;

/// Returns a command that takes the time `cost` on each replica: see [`Costs::stated_max`].
pub(crate) fn with_stated_cost(number: u64, cost: Duration) -> u64 {
    let micros = u32::try_from(cost.as_micros()).unwrap_or(u32::MAX);
    STATES_COST << 56 | u64::from(micros) << 24 | number
}

pub(super) fn stated_cost(command: &dyn Any) -> Option<Duration> {
    let command = command.downcast_ref::<u64>().filter(|it| **it >> 56 == STATES_COST)?;
    Some(Duration::from_micros(command >> 24 & u64::from(u32::MAX)))
}

#[derive(Debug, Default)]
pub(super) struct Effort(Mutex<Times>);

#[derive(Debug, Default)]
struct Times {
    /// When the calls in the driver's task would have ended.
    busy_until: Duration,
    since_snapshot: Duration,
}

impl Effort {
    /// A task cannot wait in the middle of a poll without stopping all other nodes. So a call in the driver's task
    /// takes only [`STALL`], and the machine's next call on a thread waits for the rest.
    pub(super) fn charge(&self, executor: &Executor, cost: impl Fn(&Costs) -> Duration) {
        let began_at = executor.now();
        let owed = lock(&self.0).busy_until.saturating_sub(began_at);
        match executor.costs().filter(|_| is_inline(executor)) {
            Some(costs) => {
                lock(&self.0).busy_until = began_at + owed + cost(&costs);
                let stall = if costs.stated_max.is_zero() { STALL } else { STALL_OF_MIXED_COSTS };
                executor.stall(cost(&costs).min(stall));
            }
            None => executor.charge(|costs| owed + cost(costs)),
        }
        lock(&self.0).since_snapshot += executor.now() - began_at;
    }

    /// Returns whether the machine has worked for long since the last call of this method.
    pub(super) fn take_long_work(&self) -> bool {
        std::mem::take(&mut lock(&self.0).since_snapshot) >= LONG_WORK
    }
}

/// Returns whether the current call runs in the driver's task.
pub(super) fn is_inline(executor: &Executor) -> bool {
    executor.last_run().is_some_and(|(_, name)| TaskKind::of(&name) == TaskKind::Driver)
}
