//! A follower restarts from an old copy of its disk, and its leader notices this.
//!
//! Only that leader can tell a rolled-back node from a node that was merely down. So the restart and the
//! arrival of the leader's next heartbeat are one event. All other events can come before and after this
//! combined event, and the messages that the follower sent before its restart stay in flight.

use std::sync::Arc;

use raft_core::{
    AppendOutcome, EntryId, Envelope, Incarnation, Input, LogIndex, Message, NodeId, Role, Term,
};

use crate::model::{Action, Cluster};
use crate::network::Network;
use crate::server::{Done, Server};
use crate::state::State;

/// The leader of the first term.
pub(crate) const LEADER: NodeId = NodeId(1);

/// The server whose disk is copied.
pub(crate) const COPIED: NodeId = NodeId(2);

impl Cluster {
    /// Brings a new cluster into the state from which the check starts. The leader is elected, the
    /// disk is copied, and then a command or the change of members is committed.
    pub(crate) fn prepare_old_copy(&self, state: &mut State) -> Option<()> {
        let left = state.left;
        self.settle_after(state, &Action::TimeOut(LEADER))?;
        let copy = state.server(COPIED)?.disk.clone();
        if self.bounds.change_to.is_some() {
            self.settle_after(state, &Action::Change(LEADER))?;
        } else {
            state.left.proposals = 1;
            self.settle_after(state, &Action::Propose(LEADER))?;
        }
        state.left = left;
        state.left.changes = 0;
        state.copy = Some(Arc::new(copy));
        Some(())
    }

    /// Carries out `action`, and then delivers each message once.
    pub(crate) fn settle_after(&self, state: &mut State, action: &Action) -> Option<()> {
        self.act(state, action)?;
        while state.network.iter().next().is_some() {
            for envelope in std::mem::take::<Network>(&mut state.network).iter() {
                self.act(state, &Action::Deliver(Arc::clone(envelope)))?;
            }
        }
        Some(())
    }

    /// Restarts the server from the copy, and delivers a new heartbeat of the leader.
    pub(crate) fn restore_copy(&self, state: &mut State) -> Option<()> {
        state.left.heartbeats += 1;
        let before = state.network.clone();
        self.act(state, &Action::Heartbeat(LEADER))?;
        let is_new_heartbeat = |envelope: &&Arc<Envelope>| {
            matches!(envelope.message, Message::Heartbeat { round: Some(_), .. })
                && envelope.to == COPIED
                && before.iter().all(|old| old != *envelope)
        };
        let heartbeat = Arc::clone(state.network.iter().find(is_new_heartbeat)?);
        self.act(state, &Action::Restore(COPIED))?;
        self.act(state, &Action::Deliver(heartbeat))
    }
}

impl State {
    /// Returns whether the copy is still unused, and `LEADER` still leads term 1. Only that leader would
    /// notice the rollback.
    pub(crate) fn may_restore_copy(&self) -> bool {
        self.copy.is_some() && self.server(LEADER).is_some_and(|leader| leader.leads_in(Term(1)))
    }
}

/// If `server` is a follower and has just acknowledged entries, returns whether it would also vote for a
/// candidate with a complete log. Returns true in all other cases.
pub(crate) fn votes_if_it_counts(server: &Server, done: &Done) -> bool {
    let acknowledges = |envelope: &Envelope| {
        matches!(envelope.message, Message::AppendResponse(AppendOutcome::Accepted { .. }))
    };
    if server.node.role() != Role::Follower || !done.sent.iter().any(acknowledges) {
        return true;
    }
    let mut node = server.node.clone();
    let last = EntryId::new(node.term().next(), LogIndex(u64::from(u32::MAX)));
    node.step(Input::Receive(Envelope {
        from: LEADER,
        incarnation: Incarnation(0),
        is_meant: true,
        to: node.id(),
        term: last.term.next(),
        message: Message::RequestVote { last, transfer: true },
    }));
    node.status().vote == Some(LEADER)
}
