//! States and callers for the tests of the driver's parts.

use std::time::Duration;

use futures::FutureExt;
use futures::channel::oneshot;
use raft_core::{Configuration, Effects, Input, Node, NodeId, Restored, Role};

use super::Stored;
use super::duties::{Duties, MachineVersions};
use super::state::{Action, State};
use crate::codec::payload::{Deduplicated, Draft};
use crate::codec::peer_message::PeerMessage;
use crate::options::Options;
use crate::replica::responder::Responder;

pub(crate) const MS: Duration = Duration::from_millis(1);
pub(crate) const SECOND: Duration = Duration::from_secs(1);

fn node(id: u64) -> Node {
    let voters = Configuration::new([1, 2, 3].map(NodeId), []);
    Node::new(raft_core::Options::new(NodeId(id)), Restored::first_start(voters)).unwrap()
}

/// Node 1 of three voters, before any election.
pub(crate) fn follower() -> State {
    State::new(node(1), Options::new(NodeId(1)), Duration::ZERO)
}

/// Node 1 of three voters. It leads, and has applied its whole log.
pub(crate) fn leader() -> State {
    leader_with_followers().0
}

pub(crate) fn leader_with_followers() -> (State, Vec<Node>) {
    leader_of(follower(), vec![node(2), node(3)])
}

/// Like [`leader_with_followers`], but node 3 is a witness.
pub(crate) fn leader_with_witness() -> (State, Vec<Node>) {
    let node = |id| {
        let voters = Configuration::new([1, 2, 3].map(NodeId), []).unnamed();
        let mut restored = Restored::first_start(voters);
        restored.incarnation = crate::witness::new_incarnation(id, id == 3);
        Node::new(raft_core::Options::new(NodeId(id)), restored).unwrap()
    };
    leader_of(State::new(node(1), Options::new(NodeId(1)), Duration::ZERO), vec![node(2), node(3)])
}

fn leader_of(mut state: State, mut others: Vec<Node>) -> (State, Vec<Node>) {
    state.node.step(Input::Tick(state.now));
    state.now = state.node.next_tick();
    state.node.step(Input::Tick(state.now));
    exchange(&mut state, &mut others);
    assert_eq!(state.node.role(), Role::Leader);
    state.clock.own_term_applied(state.node.term(), Duration::ZERO, state.now);
    state.up_to_date_in = Some(state.node.term());
    state.in_force.library = crate::versions::LIBRARY;
    state.applied = state.node.commit();
    state.queued = state.node.commit();
    (state, others)
}

/// Lets node 2 win an election, in which the node of `state` need not vote.
pub(crate) fn follow_node_2(state: &mut State) {
    let mut others = [node(2), node(3)];
    others[0].step(Input::Tick(Duration::ZERO));
    others[0].step(Input::Tick(others[0].next_tick()));
    exchange(state, &mut others);
    assert_eq!(state.node.leader(), Some(NodeId(2)));
}

/// The duties of a machine with version 1. `listed` holds the nodes of the connector, if there is one.
pub(crate) fn duties(state: &mut State, listed: Option<Vec<NodeId>>) -> Duties {
    let machine = MachineVersions { latest: 1, offered: 1, migrations: None };
    Duties::new(state, &Stored::default(), None, machine, listed, 0)
}

/// Finishes all writes and delivers all messages, until no node has an effect.
pub(crate) fn exchange(state: &mut State, others: &mut [Node]) {
    let mut nodes: Vec<&mut Node> = [&mut state.node].into_iter().chain(others).collect();
    let mut effects = Effects::default();
    let mut is_busy = true;
    while std::mem::take(&mut is_busy) {
        for at in 0..nodes.len() {
            nodes[at].drain(&mut effects);
            if let Some(write) = effects.write.take() {
                nodes[at].step(Input::Persisted(write.id));
                is_busy = true;
            }
            for envelope in effects.messages.drain(..) {
                let to = nodes.iter_mut().find(|node| node.id() == envelope.to);
                to.into_iter().for_each(|to| to.step(Input::Receive(envelope.clone())));
                is_busy = true;
            }
        }
    }
}

/// Removes the actions, and returns the messages among them with their receivers.
pub(crate) fn sent(state: &mut State) -> Vec<(u64, PeerMessage)> {
    let message = |action| {
        let Action::Send(NodeId(to), message) = action else { return None };
        Some((to, message))
    };
    state.actions.drain(..).filter_map(message).collect()
}

pub(crate) fn command(bytes: usize) -> Draft {
    Draft::encoded_command(Deduplicated::Not, 1, &vec![0; bytes])
}

/// The result that a local caller gets.
pub(crate) struct Receipt<T, E>(oneshot::Receiver<Result<T, E>>);

pub(crate) fn caller<T, E>() -> (Responder<T, E>, Receipt<T, E>) {
    let (sender, receiver) = oneshot::channel();
    (Responder::Local(sender), Receipt(receiver))
}

impl<T, E> Receipt<T, E> {
    /// Returns `None` while the caller waits.
    pub(crate) fn result(&mut self) -> Option<Result<T, E>> {
        (&mut self.0).now_or_never().map(|result| result.expect("the caller was dropped"))
    }

    pub(crate) fn error(&mut self) -> Option<E> {
        self.result()?.err()
    }
}
