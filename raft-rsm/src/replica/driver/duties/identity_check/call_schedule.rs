//! Decides when a node is asked for its status: one call at a time, with a pause after each.

use std::collections::BTreeSet;
use std::time::Duration;

use raft_core::{Configuration, NodeId};

use crate::maps::SmallMap;

/// The maximum number of nodes that are being called or are in their pause. Others are asked later.
const NODES_MAX: usize = 4 * Configuration::MEMBERS_MAX;

pub(super) struct CallSchedule {
    pause: Duration,
    /// When each node's pause ends. `Duration::MAX` while its call is in progress.
    busy_until: SmallMap<NodeId, Duration>,
    /// The nodes that were passed to [`CallSchedule::want`] since the last [`CallSchedule::begin`].
    wanted: BTreeSet<NodeId>,
    next_deadline: Duration,
}

impl CallSchedule {
    pub(super) fn new(pause: Duration) -> CallSchedule {
        let busy_until = SmallMap::default();
        let wanted = BTreeSet::new();
        CallSchedule { pause, busy_until, wanted, next_deadline: Duration::MAX }
    }

    /// Returns the earliest time at which a node may be asked again. It considers only the nodes that were
    /// passed as `unanswered` to the last [`CallSchedule::begin`].
    pub(super) fn next_deadline(&self) -> Duration {
        self.next_deadline
    }

    /// Marks `node` to be asked in this pass, unless it is being called or is in its pause.
    pub(super) fn want(&mut self, node: NodeId) {
        self.wanted.insert(node);
    }

    pub(super) fn end_pause(&mut self, node: NodeId) {
        if self.busy_until.get(&node).is_some_and(|until| *until != Duration::MAX) {
            self.busy_until.remove(&node);
        }
    }

    pub(super) fn ended(&mut self, node: NodeId, now: Duration) {
        self.busy_until.insert(node, now.saturating_add(self.pause));
    }

    /// Returns the nodes to call now. The `unanswered` nodes are asked again after each pause.
    pub(super) fn begin(&mut self, unanswered: &[NodeId], now: Duration) -> Vec<NodeId> {
        self.next_deadline = Duration::MAX;
        if unanswered.is_empty() && self.wanted.is_empty() {
            return Vec::new();
        }
        self.busy_until.retain(|_, until| *until > now);
        let pauses = unanswered.iter().filter_map(|node| self.busy_until.get(node));
        self.next_deadline = pauses.copied().min().unwrap_or(Duration::MAX);
        let mut due = std::mem::take(&mut self.wanted);
        due.extend(unanswered);
        due.retain(|node| !self.busy_until.contains_key(node));
        let room = NODES_MAX.saturating_sub(self.busy_until.len());
        let due: Vec<NodeId> = due.into_iter().take(room).collect();
        for node in &due {
            self.busy_until.insert(*node, Duration::MAX);
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_is_asked_again_only_after_its_answer_and_a_pause() {
        let at = Duration::from_secs;
        let node = [NodeId(2)];
        let mut calls = CallSchedule::new(at(2));
        assert_eq!(calls.begin(&node, at(0)), node);
        calls.want(node[0]);
        assert_eq!(calls.begin(&node, at(9)), []);
        calls.ended(node[0], at(10));
        assert_eq!((calls.begin(&node, at(11)), calls.next_deadline()), (vec![], at(12)));
        assert_eq!(calls.begin(&node, at(12)), node);
    }

    #[test]
    fn number_of_calls_is_limited() {
        let mut calls = CallSchedule::new(Duration::ZERO);
        (0..9999).for_each(|id| calls.want(NodeId(id)));
        assert_eq!(calls.begin(&[], Duration::ZERO).len(), NODES_MAX);
    }
}
