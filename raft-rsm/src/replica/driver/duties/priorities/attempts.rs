//! Counts each member's recent *attempts*: how often it has become the leader, or has begun a probation for the
//! leadership (see `priorities.rs`). A preferred node that keeps losing the leadership has to wait longer
//! each time.
//!
//! A node does not count its own attempts, because it would forget them in a crash. Instead, all other nodes
//! count the attempts of that node. The followers count them too, and not only the leader, because any
//! follower may be the next leader.

use std::time::Duration;

use raft_core::{NodeId, Term};

use crate::replica::driver::state::State;

/// A node without recent attempts must be healthy for this many election timeouts before it gets the
/// leadership.
const WAIT_MIN_TIMEOUTS: u32 = 6;
const DOUBLINGS_MAX: u32 = 5;
/// The attempts of a node are forgotten this many election timeouts after the last one has begun.
const FORGET_TIMEOUTS: u32 = 1200;

#[derive(Default)]
pub(super) struct Attempts {
    members: Vec<Member>,
    /// The latest term whose leader this node has seen.
    term: Term,
    /// The node to which this leader has begun to hand over. That attempt is counted already, so it is not
    /// counted again when the node becomes the leader.
    expected: Option<NodeId>,
}

struct Member {
    id: NodeId,
    attempts: u32,
    began_at: Duration,
}

pub(super) fn wait_min(state: &State) -> Duration {
    state.election_timeout().saturating_mul(WAIT_MIN_TIMEOUTS)
}

impl Attempts {
    /// Counts an attempt if another node has become the leader.
    pub(super) fn observe(&mut self, state: &State) {
        let node = &state.node;
        if let Some(leader) = node.leader().filter(|_| self.term != node.term()) {
            self.term = node.term();
            let was_counted = self.expected.take() == Some(leader);
            if !was_counted && leader != node.id() {
                self.count(leader, state);
            }
        }
    }

    /// Counts the probation that this leader begins as an attempt by `to`, whether or not `to` then becomes the
    /// leader.
    pub(super) fn begin(&mut self, to: NodeId, state: &State) {
        self.expected = Some(to);
        self.count(to, state);
    }

    /// Returns how long the node `id` must be healthy before it gets the leadership.
    pub(super) fn wait(&self, id: NodeId, state: &State) -> Duration {
        wait_min(state).saturating_mul(1 << self.of(id, state))
    }

    /// Returns when the latest attempt of the node `id` has begun.
    pub(super) fn began_at(&self, id: NodeId) -> Duration {
        self.members.iter().find(|it| it.id == id).map_or(Duration::ZERO, |it| it.began_at)
    }

    fn of(&self, id: NodeId, state: &State) -> u32 {
        let kept_for = state.election_timeout().saturating_mul(FORGET_TIMEOUTS);
        let is_recent = |it: &Member| state.now < it.began_at.saturating_add(kept_for);
        let member = self.members.iter().find(|it| it.id == id && is_recent(it));
        member.map_or(0, |member| member.attempts)
    }

    fn count(&mut self, id: NodeId, state: &State) {
        let attempts = (self.of(id, state) + 1).min(DOUBLINGS_MAX);
        self.members.retain(|member| member.id != id && state.is_member(member.id));
        self.members.reserve_exact(1);
        self.members.push(Member { id, attempts, began_at: state.now });
    }
}
