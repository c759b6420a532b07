//! The checkers, each of which searches a run for one kind of violation.
//!
//! Most checkers see every event of a run. [`linearizability`] and `stale.rs` examine the answers after the run.
#![expect(clippy::wildcard_enum_match_arm, reason = "each looks at a few of all events")]

mod budgets;
mod durability;
mod election_safety;
mod exactly_once;
#[cfg(test)]
mod fixtures;
mod leader_append_only;
mod leader_completeness;
pub mod linearizability;
mod liveness;
mod log_matching;
mod read_rounds;
pub(crate) mod session_order;
pub(crate) mod stale;
mod state_machine_safety;
mod stored;
mod view;
mod witness_log;

use std::time::Duration;

pub(crate) use self::budgets::{Budgets, BudgetsChecker, Longest};
pub(crate) use self::durability::Durability;
pub(crate) use self::election_safety::ElectionSafety;
pub(crate) use self::exactly_once::ExactlyOnce;
pub(crate) use self::leader_append_only::LeaderAppendOnly;
pub(crate) use self::leader_completeness::LeaderCompleteness;
pub(crate) use self::liveness::{
    LEADER_WITHIN, Liveness, SLOW_CATCH_UP, SLOW_LINK_BYTES_PER_SECOND_MIN,
};
pub(crate) use self::log_matching::LogMatching;
use self::read_rounds::ReadRounds;
pub(crate) use self::read_rounds::round_number;
pub(crate) use self::state_machine_safety::{SUSPECTED_CHANGE, StateMachineSafety};
pub(crate) use self::view::View;
use crate::event::Event;

/// The name of the checker that examines the clients' history after a run. During the run, it also checks how
/// leaders confirm reads.
pub(crate) const LINEARIZABILITY: &str = "linearizability";

/// The name of the checker that examines the answers to stale reads after a run.
pub(crate) const STALE_READS: &str = "stale reads";

/// The name of the checker that compares the members' states after a run.
pub(crate) const SAME_STATE: &str = "same state";

/// The name of the checker that compares the calls of ordered sessions with the log after a run.
pub(crate) const SESSION_ORDER: &str = "session order";

/// The name of the workload's own check after a run.
pub(crate) const WORKLOAD: &str = "workload";

/// The names of all checkers.
pub const NAMES: [&str; 14] = [
    "election safety",
    "leader append-only",
    "log matching",
    "leader completeness",
    "state machine safety",
    "durability",
    "exactly once",
    "budgets",
    "liveness",
    LINEARIZABILITY,
    STALE_READS,
    SAME_STATE,
    SESSION_ORDER,
    WORKLOAD,
];

/// Identifies the checkers that other parts of the simulator treat specially. [`Checker::name`] and a
/// violation identify a checker only by its name, and [`CheckerKind::of`] converts that name to a kind.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum CheckerKind {
    ElectionSafety,
    LeaderAppendOnly,
    LogMatching,
    LeaderCompleteness,
    StateMachineSafety,
    Durability,
    ExactlyOnce,
    Liveness,
    Linearizability,
    Other,
}

impl CheckerKind {
    pub(crate) fn of(name: &str) -> CheckerKind {
        match name {
            "election safety" => CheckerKind::ElectionSafety,
            "leader append-only" => CheckerKind::LeaderAppendOnly,
            "log matching" => CheckerKind::LogMatching,
            "leader completeness" => CheckerKind::LeaderCompleteness,
            "state machine safety" => CheckerKind::StateMachineSafety,
            "durability" => CheckerKind::Durability,
            "exactly once" => CheckerKind::ExactlyOnce,
            "liveness" => CheckerKind::Liveness,
            LINEARIZABILITY => CheckerKind::Linearizability,
            _ => CheckerKind::Other,
        }
    }
}

/// Watches a run for one kind of violation.
pub(crate) trait Checker: Send + 'static {
    /// The name of the checker, one of [`NAMES`].
    fn name(&self) -> &'static str;

    /// Examines an event. `now` is the virtual time of the event; the clocks of the nodes can
    /// differ from it. `before` is the state of the cluster before the event.
    ///
    /// # Errors
    /// The event violates the checked property. The text describes the violation in one sentence.
    fn observe(&mut self, now: Duration, before: &View, event: &Event) -> Result<(), String>;

    /// Examines the state of the cluster at the end of the run.
    ///
    /// # Errors
    /// The run has ended without reaching a required state, for example because a member has not caught up.
    /// The text describes the violation in one sentence.
    fn finish(&mut self, _now: Duration, _end: &View) -> Result<(), String> {
        Ok(())
    }
}

/// Creates all checkers that examine events. `operation_max` is the longest time that a client
/// operation is allowed to take.
pub(crate) fn all(budgets: BudgetsChecker, operation_max: Duration) -> Vec<Box<dyn Checker>> {
    let mut all = of_safety();
    all.push(Box::new(budgets));
    all.push(Box::new(Liveness::new(operation_max)));
    all.push(Box::new(ReadRounds::default()));
    all
}

/// Returns the checkers that hold under any load.
pub(crate) fn of_safety() -> Vec<Box<dyn Checker>> {
    vec![
        Box::new(ElectionSafety::default()),
        Box::new(LeaderAppendOnly::default()),
        Box::new(LogMatching::default()),
        Box::new(LeaderCompleteness),
        Box::new(StateMachineSafety::default()),
        Box::new(Durability::default()),
        Box::new(ExactlyOnce::default()),
    ]
}

/// The checkers of elections and logs, which assume nothing about the state machine.
pub(crate) struct RaftCheckers(pub(crate) Vec<Box<dyn Checker>>);

impl Default for RaftCheckers {
    fn default() -> RaftCheckers {
        RaftCheckers(vec![
            Box::new(ElectionSafety::default()),
            Box::new(LeaderAppendOnly::default()),
            Box::new(LogMatching::default()),
            Box::new(LeaderCompleteness),
            Box::new(Durability::default()),
        ])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkers_have_the_listed_names() {
        let budgets = Budgets {
            packet_bytes_max: 0,
            log_bytes_max: 0,
            tail_bytes_max: 0,
            heartbeats_a_second_max: 0,
        };
        let checkers = all(BudgetsChecker::new(budgets), Duration::MAX);
        let mut names: Vec<&str> = checkers.iter().map(|checker| checker.name()).collect();
        names.extend([STALE_READS, SAME_STATE, SESSION_ORDER, WORKLOAD]);
        assert_eq!(names, NAMES);
    }
}
