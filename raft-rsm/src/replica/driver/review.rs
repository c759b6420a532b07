//! Phase 3 of a pass: decides whether the duties run. A pass with the duties is a *review*, and a pass
//! without them is a *light step*. Most writes and reads need only light steps.
//!
//! Invariant: a pass is a light step only if the duties would do nothing. Suppose that an entry lets the log
//! grow beyond its limit in a light step, and the group then sleeps. No later pass would come, so the
//! snapshot would never begin.
//!
//! A pass is therefore a review in each of these cases:
//!
//! - A deadline of the core, the duties or the host has passed.
//! - An input is not one of the routine ones: entries, reads, heartbeats and their results.
//! - One of the [`Facts`] has changed since the last review.
//! - A duty has work because of the entries or the time (`Duties::have_work`).
//!
//! In half of its processes, the simulator also runs the duties in each light step, and asserts that they do
//! nothing.

use raft_core::{AppendOutcome, Configuration, Message, NodeId, Role, Term};

use super::Driver;
use super::state::{State, VersionsInForce};

/// The values that even routine inputs can change. Whenever one of these values changes, the duties must run.
#[derive(Debug, PartialEq)]
pub(super) struct Facts {
    role: Role,
    term: Term,
    leader: Option<NodeId>,
    transferring: Option<NodeId>,
    configuration_is_committed: bool,
    has_forgetful: bool,
    up_to_date_in: Option<Term>,
    in_force: VersionsInForce,
    is_founded: bool,
    has_files: bool,
    checks_replay: bool,
    commit_waits: bool,
}

/// The state of the node at the last review.
pub(super) struct Reviewed {
    facts: Facts,
    configuration: Configuration,
}

impl Facts {
    fn of(state: &State, commit_waits: bool) -> Facts {
        let node = &state.node;
        Facts {
            role: node.role(),
            term: node.term(),
            leader: node.leader(),
            transferring: node.transferring(),
            configuration_is_committed: node.configuration_is_committed(),
            has_forgetful: node.forgetful().next().is_some(),
            up_to_date_in: state.up_to_date_in,
            in_force: state.in_force,
            is_founded: state.is_founded,
            has_files: state.has_files,
            checks_replay: state.checks_replay(),
            commit_waits,
        }
    }
}

/// Returns whether this message is routine: one that a group sends while its leader and members stay the same.
pub(super) fn is_routine(message: &Message) -> bool {
    matches!(
        message,
        Message::AppendEntries { .. }
            | Message::AppendResponse(AppendOutcome::Accepted { .. })
            | Message::Heartbeat { .. }
            | Message::HeartbeatResponse { .. }
            | Message::ReadIndex { .. }
            | Message::ReadIndexResponse { .. }
    )
}

impl Driver {
    /// Returns whether the duties must run. If not, and `audits_steps` is set, this method asserts that the
    /// duties really have no work.
    pub(super) fn needs_review(&mut self) -> bool {
        self.state.has_files = self.io.has_files();
        let facts = self.facts();
        let configuration = self.state.node.configuration();
        let is_same = |it: &Reviewed| it.facts == facts && it.configuration == *configuration;
        let is_needed = !self.reviewed.as_ref().is_some_and(is_same)
            || facts.has_forgetful
            || self.duties.have_work(&self.state, &self.callers);
        if !is_needed && self.audits_steps {
            self.audit_light_step();
        }
        is_needed
    }

    pub(super) fn review(&mut self) {
        // A duty may change the facts or the configuration after another duty has run. Both are taken before
        // the duties, so that such a change causes another review.
        let facts = self.facts();
        let configuration = self.state.node.configuration().clone();
        self.duties.run_each_second(|| self.io.transport.tls_status(), &self.state);
        self.duties.run(&mut self.state, &mut self.callers, self.io.chunks(), facts.commit_waits);
        self.reviewed = Some(Reviewed { facts, configuration });
    }

    fn facts(&self) -> Facts {
        Facts::of(&self.state, self.applying.waits_for_disk(&self.state))
    }

    /// Runs the duties, and panics if they have any effect.
    #[cold]
    fn audit_light_step(&mut self) {
        let effects = |driver: &Driver| {
            let State { node, actions, .. } = &driver.state;
            let callers = driver.callers.pending();
            (driver.facts(), node.last(), actions.len(), callers, driver.duties.findings())
        };
        let before = effects(self);
        let deadline = self.duties.next_deadline();
        self.review();
        self.duties.follow_configuration(&mut self.state);
        let actions = &self.state.actions;
        assert_eq!(before, effects(self), "a step has skipped the work of a duty: {actions:?}");
        assert!(self.duties.next_deadline() >= deadline, "a step has missed a deadline of a duty");
    }
}
