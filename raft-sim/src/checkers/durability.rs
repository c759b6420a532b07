//! Durability: a restarted node finds the term, vote, commit index and entries that its disk had acknowledged
//! (Raft paper, Fig. 2). Between two restarts, the node's term and commit index never decrease. A node that
//! forgot its vote, for example, could vote again and elect a second leader in the same term.
//!
//! Only a leader may apply entries that are not yet on its own disk (early apply). Even a leader must not
//! include such entries in a snapshot that it takes or in a save of its database. Otherwise, the node's state
//! could be ahead of its log after a crash.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raft_rsm::raft_core::{EntryId, LogIndex, NodeId, Role, Term};
use raft_rsm::transport::Packet;

use super::stored::Found;
use super::witness_log::WitnessLog;
use super::{Checker, View};
use crate::event::Event;

/// Compares the state that a restarted node reads from its disk with the acknowledged state.
#[derive(Debug, Default)]
pub(crate) struct Durability {
    /// The latest term and commit index of each node. A start resets the commit index to 0.
    nodes: BTreeMap<NodeId, (Term, LogIndex)>,
    /// The terms that each node has led since its start.
    led: BTreeSet<(NodeId, Term)>,
    /// For each snapshot sent so far: the receiving node, and the snapshot's last entry. A node stores a
    /// received snapshot before it replaces its log, so such a snapshot may be ahead of the log.
    sent: BTreeSet<(NodeId, EntryId)>,
    witness_log: WitnessLog,
}

impl Durability {
    /// Checks the rule of early apply. A node may apply entries that are not durable on its own disk only if
    /// it was the leader in the term of its last durable entry.
    fn applied(&self, view: &View, node: NodeId, applied: LogIndex) -> Result<(), String> {
        let Some(known) = view.node(node) else { return Ok(()) };
        let durable = known.stored.durable.log.last();
        if applied > durable.index && !self.led.contains(&(node, durable.term)) {
            return Err(format!(
                "node {node} applied {applied}, but its log is durable only up to {durable}"
            ));
        }
        Ok(())
    }

    /// Checks that the node's durable log has reached `last`, the last entry of a snapshot or of a saved
    /// state.
    fn stores(&self, view: &View, node: NodeId, last: EntryId) -> Result<(), String> {
        let Some(known) = view.node(node) else { return Ok(()) };
        let log = &known.stored.durable.log;
        let is_held = last.index < log.start.index || log.id(last.index) == Some(last);
        if !is_held {
            return Err(format!(
                "node {node} stores its state up to {last}, but its log is durable only up to {}",
                log.last()
            ));
        }
        Ok(())
    }
}

impl Checker for Durability {
    fn name(&self) -> &'static str {
        "durability"
    }

    fn observe(&mut self, _: Duration, before: &View, event: &Event) -> Result<(), String> {
        self.witness_log.observe(before, event)?;
        match event {
            Event::Started { node, hard_state, .. } => {
                self.nodes.insert(*node, (hard_state.term, LogIndex::ZERO));
                self.led.retain(|(leader, _)| leader != node);
                let stored = before.node(*node).map(|node| &node.stored);
                let Some((stored, found)) = stored.zip(Found::of(event)) else { return Ok(()) };
                let problem = |problem| format!("node {node} restarted, and {problem}");
                stored.check(found).map_err(problem)
            }
            Event::Repairing { node, lost, start, entries } => {
                let known = entries.last().map_or(*start, |entry| entry.id).max(*lost);
                match before.node(*node).map(|node| node.stored.least_last()) {
                    Some(last) if known < last => Err(format!(
                        "the log of node {node} was durable up to {last}, but is repaired only up to {known}"
                    )),
                    Some(_) | None => Ok(()),
                }
            }
            Event::WriteBegan { node, id, .. } => {
                let stored = before.node(*node).map(|node| &node.stored);
                match stored.and_then(|stored| stored.writing.as_ref()) {
                    Some(other) => {
                        Err(format!("node {node} writes {} beside {}", id.0, other.id.0))
                    }
                    None => Ok(()),
                }
            }
            Event::Role { node, role, term, .. } => {
                if *role == Role::Leader {
                    self.led.insert((*node, *term));
                }
                let (before, _) = self.nodes.entry(*node).or_default();
                let old = std::mem::replace(before, *term);
                if *term < old {
                    return Err(format!("the term of node {node} went back from {old} to {term}"));
                }
                Ok(())
            }
            Event::Progress { node, commit, applied, .. } => {
                self.applied(before, *node, *applied)?;
                let (_, before) = self.nodes.entry(*node).or_default();
                let old = std::mem::replace(before, *commit);
                if *commit < old {
                    return Err(format!(
                        "the commit index of node {node} went back from {old} to {commit}"
                    ));
                }
                Ok(())
            }
            Event::Sent { packet, .. } => {
                if let Packet::SnapshotChunk(chunk) = &**packet {
                    self.sent.insert((chunk.to, chunk.meta.last));
                }
                Ok(())
            }
            Event::SnapshotStored { node, last } if self.sent.contains(&(*node, *last)) => Ok(()),
            Event::SnapshotStored { node, last } | Event::StateSaving { node, last } => {
                self.stores(before, *node, *last)
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use raft_rsm::raft_core::HardState;

    use super::super::fixtures::{
        assert_caught, check_events, commits, crashed, entry, follows, hard_state, leads, node,
        started, started_with, summary, writes, writes_state, written,
    };
    use super::*;

    /// Checks a run in which node 1 stores two entries of term 1 and its vote in term 3. The run continues
    /// with the events in `then`.
    fn check(then: &[Event]) -> Result<(), String> {
        let durable = [
            started(1),
            writes(1, 1, &[summary(1, 1), summary(1, 2)]),
            written(1, 1),
            writes_state(1, 2, &[], Some(hard_state(3, Some(2), 1))),
            written(1, 2),
        ];
        check_events(Durability::default(), &[&durable, then].concat())
    }

    fn restarts(hard_state: HardState, last: EntryId) -> [Event; 2] {
        [crashed(1), started_with(1, hard_state, last)]
    }

    #[test]
    fn durability_rejects_repair_that_forgets_an_entry() {
        let repairs = |lost| {
            let start = EntryId::ZERO;
            [crashed(1), Event::Repairing { node: node(1), lost, start, entries: Vec::new() }]
        };
        assert_eq!(check(&repairs(summary(1, 2).id)), Ok(()));
        assert!(check(&repairs(summary(1, 1).id)).unwrap_err().contains("repaired only up to"));
    }

    #[test]
    fn durability_accepts_acknowledged_state() {
        assert_eq!(check(&restarts(hard_state(3, Some(2), 1), entry(1, 2))), Ok(()));
    }

    #[test]
    fn durability_accepts_interrupted_write_in_full_or_absent() {
        let writes = writes_state(1, 3, &[summary(3, 3)], Some(hard_state(4, None, 2)));
        let without = restarts(hard_state(3, Some(2), 1), entry(1, 2));
        let with = Event::Started {
            node: node(1),
            hard_state: hard_state(4, None, 2),
            start: EntryId::ZERO,
            last: entry(3, 3),
            runs: vec![entry(1, 2), entry(3, 3)],
        };
        let story = |acknowledged: &[Event], found: &Event| {
            check(
                &[std::slice::from_ref(&writes), acknowledged, &[crashed(1), found.clone()]]
                    .concat(),
            )
        };
        assert_eq!(story(&[], &without[1]), Ok(()));
        assert_eq!(story(&[], &with), Ok(()));
        assert_eq!(story(&[written(1, 3)], &with), Ok(()));
        assert_caught(story(&[written(1, 3)], &without[1]), "its term went back");
    }

    #[test]
    fn durability_reports_lost_acknowledged_state() {
        let vote = hard_state(3, Some(2), 1);
        assert_caught(check(&restarts(vote, entry(1, 1))), "durable up to 2 and ends at 1.1");
        assert_caught(check(&restarts(vote, entry(2, 2))), "durable entry 1.1 is gone");
        let older = hard_state(2, None, 1);
        assert_caught(check(&restarts(older, entry(1, 2))), "its term went back from 3 to 2");
        let forgotten = hard_state(3, None, 1);
        let said = check(&restarts(forgotten, entry(1, 2)));
        assert_caught(
            said,
            "its vote in term 3 was node 2 (incarnation 0000000000000000), and is nobody",
        );
        let commit = hard_state(3, Some(2), 0);
        assert_caught(check(&restarts(commit, entry(1, 2))), "commit index went back from 1 to 0");
    }

    #[test]
    fn durability_reports_decreasing_term_or_commit_index() {
        let last = entry(1, 2);
        let terms = [follows(1, 4, last), follows(1, 3, last)];
        assert_caught(check(&terms), "went back from 4 to 3");
        let commits = [commits(1, 2, last), commits(1, 1, last)];
        assert_caught(check(&commits), "commit index of node 1 went back from 2 to 1");
    }

    #[test]
    fn durability_lets_only_a_leader_apply_ahead_of_its_disk() {
        let story = |role: Event| {
            let first = [role, writes(1, 3, &[summary(3, 3)]), written(1, 3)];
            check(&[&first[..], &[commits(1, 4, entry(3, 4))]].concat())
        };
        assert_eq!(story(leads(1, 3, entry(3, 3))), Ok(()));
        assert_caught(story(follows(1, 3, entry(3, 3))), "node 1 applied 4");
    }

    #[test]
    fn durability_reports_stored_state_ahead_of_the_log() {
        let node = node(1);
        let last = entry(3, 3);
        for stores in [Event::SnapshotStored { node, last }, Event::StateSaving { node, last }] {
            let began = writes(1, 3, &[summary(3, 3)]);
            assert_caught(check(&[began.clone(), stores.clone()]), "stores its state up to");
            assert_eq!(check(&[began, written(1, 3), stores]), Ok(()));
        }
    }

    #[test]
    fn durability_reports_overlapping_writes() {
        let story = [writes(1, 3, &[summary(3, 3)]), writes(1, 4, &[summary(3, 4)])];
        assert_caught(check(&story), "writes 4 beside 3");
    }
}
