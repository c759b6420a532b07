//! State machine safety: all nodes apply the same entry at each index and leave none out (Raft
//! paper, §5.4.3). Their state machines give the same responses. A node stops when it notices that
//! its state differs from the state of the majority, so such a stop is a violation too.
//!
//! If two nodes applied different commands at one index, a client's answer would depend on the node that it
//! asks.

use std::collections::BTreeMap;
use std::time::Duration;

use raft_rsm::StopReason;
use raft_rsm::raft_core::{LogIndex, NodeId, Term};

use super::{Checker, View};
use crate::event::{Digest, Event};
use crate::expected_errors::{is_damage_of_rows, is_database_failure, is_refused_program};

/// An [`Event::Fault`] of this kind means that a status has `outvoted` or `diverged`.
pub(crate) const SUSPECTED_CHANGE: &str = "suspected change";

/// Compares the entries that the nodes apply, across restarts.
#[derive(Debug, Default)]
pub(crate) struct StateMachineSafety {
    applied: BTreeMap<LogIndex, Applied>,
    /// For each node: the index of the last entry that its state machine has applied or restored
    /// from a snapshot.
    positions: BTreeMap<NodeId, LogIndex>,
}

#[derive(Copy, Clone, Debug)]
struct Applied {
    node: NodeId,
    term: Term,
    command: Digest,
    response: Digest,
}

impl StateMachineSafety {
    fn apply(&mut self, index: LogIndex, new: Applied) -> Result<(), String> {
        let node = new.node;
        let before = self.positions.insert(node, index).unwrap_or_default();
        if index <= before {
            return Err(format!("node {node} applied {index} after {before}"));
        }
        if let Some((left_out, _)) = self.applied.range(before.next()..index).next() {
            return Err(format!(
                "node {node} applied {index} after {before} and left out {left_out}"
            ));
        }
        // If this node is the first to apply an entry at this index, any node that has already applied a
        // later entry must have skipped this one.
        if !self.applied.contains_key(&index)
            && let Some((other, position)) = self.positions.iter().find(|(_, at)| **at > index)
        {
            return Err(format!(
                "node {node} applied {index}, which node {other} left out: that node is at {position}"
            ));
        }
        let first = *self.applied.entry(index).or_insert(new);
        if (first.term, first.command) != (new.term, new.command) {
            return Err(format!(
                "node {} applied another command at {index} (term {}) than node {node} (term {})",
                first.node, first.term, new.term
            ));
        }
        if first.response != new.response {
            let where_else = match first.node {
                other if other == node => "before its restart".to_owned(),
                other => format!("at node {other}"),
            };
            return Err(format!(
                "the machine of node {node} answers the command at {index} otherwise than \
                 {where_else}: the machine is not deterministic, or a restored state differs"
            ));
        }
        Ok(())
    }
}

impl Checker for StateMachineSafety {
    fn name(&self) -> &'static str {
        "state machine safety"
    }

    fn observe(&mut self, _: Duration, _: &View, event: &Event) -> Result<(), String> {
        match event {
            Event::Applied { node, id, command, response } => {
                let term = id.term;
                let command = *command;
                let response = *response;
                self.apply(id.index, Applied { node: *node, term, command, response })
            }
            Event::Restored { node, last } => {
                let before = self.positions.insert(*node, last.index).unwrap_or_default();
                if last.index < before {
                    return Err(format!("node {node} went back from {before} to {last}"));
                }
                Ok(())
            }
            // After a start, the state machine is empty, so the node applies the log from the
            // beginning or restores a snapshot.
            Event::Started { node, .. } => {
                self.positions.remove(node);
                Ok(())
            }
            Event::Stopped { node, reason, was_asked: false }
                if matches!(reason, StopReason::Contradicted { .. })
                    || is_damage_of_rows(&reason.to_string()) =>
            {
                Err(format!("node {node} has stopped: {reason}"))
            }
            Event::Fault { kind: SUSPECTED_CHANGE, what } => Err(what.clone()),
            Event::NotStarted { node, reason } if is_refused_program(reason) => {
                Err(format!("node {node} refuses an unchanged program: {reason}"))
            }
            // An injected fault of the disk has made the state machine's database fail, so this stop is
            // expected. Rows also write to that disk during a restore.
            Event::Stopped {
                reason: StopReason::Machine { problem } | StopReason::Unreadable { problem },
                ..
            } if is_database_failure(problem) => Ok(()),
            // The state machine has failed, or the node cannot read its log. This stop is a violation,
            // because none of the faults that the simulator injects justifies it.
            Event::Stopped {
                node,
                reason:
                    reason @ (StopReason::Unreadable { .. }
                    | StopReason::Machine { .. }
                    | StopReason::Internal { .. }),
                was_asked: false,
            } => Err(format!("node {node} has stopped: {reason}")),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::{assert_caught, check_events, entry, node, started};
    use super::*;

    fn check(story: &[Event]) -> Result<(), String> {
        check_events(StateMachineSafety::default(), story)
    }

    fn applies(id: u64, index: u64) -> Event {
        answers(id, index, index)
    }

    fn answers(id: u64, index: u64, response: u64) -> Event {
        let command = Digest(index);
        let response = Digest(response);
        Event::Applied { node: node(id), id: entry(1, index), command, response }
    }

    fn restored(id: u64, index: u64) -> Event {
        Event::Restored { node: node(id), last: entry(1, index) }
    }

    #[test]
    fn state_machine_safety_accepts_same_entries_after_restart() {
        let story = [
            applies(1, 1),
            // The entry at index 2 contains no command, so no state machine applies it.
            applies(1, 3),
            applies(2, 1),
            applies(2, 3),
            started(2),
            applies(2, 1),
            restored(2, 3),
            applies(1, 4),
            applies(2, 4),
        ];
        assert_eq!(check(&story), Ok(()));
    }

    #[test]
    fn state_machine_safety_reports_different_command() {
        let Event::Applied { node, id, response, .. } = applies(2, 1) else { unreachable!() };
        let other = Event::Applied { node, id, command: Digest(9), response };
        assert_caught(check(&[applies(1, 1), other]), "another command at 1");
    }

    #[test]
    fn state_machine_safety_reports_different_response() {
        let story = [answers(1, 1, 5), answers(2, 1, 6)];
        assert_caught(check(&story), "otherwise than");
    }

    #[test]
    fn state_machine_safety_reports_contradicted_node() {
        let reason =
            StopReason::Contradicted { leader: node(2), first: LogIndex(10), last: LogIndex(20) };
        let stopped = Event::Stopped { node: node(1), reason, was_asked: false };
        assert_caught(check(&[stopped]), "node 1 has stopped");
    }

    #[test]
    fn state_machine_safety_reports_suspected_or_refused_program() {
        let suspected = Event::Fault { kind: SUSPECTED_CHANGE, what: "outvoted".to_owned() };
        assert_caught(check(&[suspected]), "outvoted");
        let refused =
            Event::NotStarted { node: node(1), reason: "RAFT_ACCEPT_CHANGE=1".to_owned() };
        assert_caught(check(&[refused]), "refuses an unchanged program");
    }

    #[test]
    fn state_machine_safety_reports_skipped_or_repeated_index() {
        assert_caught(check(&[applies(1, 1), applies(1, 2), applies(1, 2)]), "applied 2 after 2");
        let story = [applies(1, 1), applies(1, 2), applies(1, 3), applies(2, 1), applies(2, 3)];
        assert_caught(check(&story), "left out 2");
        let story = [applies(1, 1), applies(1, 3), applies(2, 1), applies(2, 2)];
        assert_caught(check(&story), "node 1 left out");
    }

    #[test]
    fn state_machine_safety_reports_older_snapshot() {
        assert_caught(check(&[applies(1, 5), restored(1, 3)]), "went back from 5");
    }
}
