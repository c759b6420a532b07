//! How a node that has no data yet answers the other nodes.

use std::sync::Mutex;

use bytes::Bytes;
use raft_core::NodeId;
use serde::{Deserialize, Serialize};

use super::decision::Own;
use crate::codec::protocol::{self, Failure, Kind};
use crate::program::Program;
use crate::storage::consent::Consent;
use crate::sync::lock;
use crate::transport::{Inbox, Packet, Reply, Service};
use crate::versions::{FIRST, Since};
use crate::{ClusterId, Incarnation, Principal};

/// The latest form of [`Empty`].
pub(super) const FORM: u32 = 3;

/// The body of a [`Kind::IsEmpty`] request.
#[derive(Serialize, Deserialize)]
pub(super) struct Question {
    /// Whether the asking node will found a cluster if this poll shows that all nodes are still empty.
    pub(super) founds: bool,
}

/// An empty node's answer to a [`Question`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Empty {
    /// The incarnation that the answering node's data directory will have.
    pub(super) incarnation: Incarnation,
    /// The hash of the answering node's list of nodes.
    pub(super) list: ClusterId,
    /// The only cluster that the answering node is allowed to join, if it is pinned to one.
    pub(super) pinned: Option<ClusterId>,
    #[serde(with = "Since::<2>")]
    pub(super) program: Option<Box<Program>>,
    #[serde(with = "Since::<FORM>")]
    pub(super) consent: Consent,
}

impl Empty {
    pub(super) fn of(own: &Own<'_>) -> Empty {
        Empty {
            incarnation: own.incarnation,
            list: own.list.default_id(),
            pinned: own.pinned,
            program: own.program.reported_at(FIRST, 0),
            consent: own.consent.clone(),
        }
    }
}

/// Handles the requests that arrive at an empty node's port.
pub(super) struct EmptyNode {
    state: Mutex<State>,
}

struct State {
    /// `None` once the node has chosen its cluster.
    answer: Option<Empty>,
    /// How many requests this node has answered in which [`Question::founds`] was true.
    foundings: u64,
    waits_for: String,
}

impl EmptyNode {
    pub(super) fn new(answer: Empty) -> EmptyNode {
        let waits_for = "its cluster".to_owned();
        EmptyNode { state: Mutex::new(State { answer: Some(answer), foundings: 0, waits_for }) }
    }

    pub(super) fn set_waits_for(&self, text: &str) {
        text.clone_into(&mut lock(&self.state).waits_for);
    }

    pub(super) fn set_consent(&self, consent: &Consent) {
        lock(&self.state).answer.iter_mut().for_each(|it| it.consent.clone_from(consent));
    }

    /// Returns how many questions from a founder this node has answered. Call this before asking the other
    /// nodes, and pass the result to [`EmptyNode::leave`].
    pub(super) fn foundings(&self) -> u64 {
        lock(&self.state).foundings
    }

    /// Stops answering that the node is empty, so that it can create its data directory.
    ///
    /// Returns `false` if this node has answered a founder since the call to [`EmptyNode::foundings`]. The
    /// node must then discard the answers that it has collected meanwhile. Suppose that one of these answers
    /// came from a member of an old cluster, and was delayed. While that answer was in transit, all nodes of
    /// the old cluster lost their disks. The founder finds all nodes empty, and creates a new cluster. If
    /// this node acted on the delayed answer, it would revive the old cluster alongside the new one.
    pub(super) fn leave(&self, foundings: u64) -> bool {
        let mut state = lock(&self.state);
        state.foundings == foundings && state.answer.take().is_some()
    }

    fn answer(&self, request: &[u8]) -> Option<Empty> {
        let (Kind::IsEmpty, body) = protocol::decode_request(request).ok()? else { return None };
        let question: Question = protocol::read(FIRST, body).ok()?;
        let mut state = lock(&self.state);
        if question.founds {
            state.foundings += 1;
        }
        state.answer.clone()
    }
}

impl Service for EmptyNode {
    fn call(&self, request: Bytes, reply: Reply) {
        let answer = self.answer(&request);
        let form = protocol::versions_of(&request).map_or(FIRST, |it| it.client.min(FORM));
        reply.send(protocol::encode_response_in(form, answer.as_ref().ok_or(Failure::Stopped)));
    }

    fn call_as(&self, _: &Principal, request: Bytes, reply: Reply) -> Result<(), String> {
        self.call(request, reply);
        Ok(())
    }

    fn waits_for(&self) -> Option<String> {
        Some(lock(&self.state).waits_for.clone())
    }
}

impl Inbox for EmptyNode {
    fn deliver(&self, _: Packet) {}

    fn disconnected(&self, _: NodeId) {}
}

#[cfg(test)]
mod tests {
    use super::*;

    const EMPTY: Empty = Empty {
        incarnation: Incarnation(7),
        list: ClusterId(8),
        pinned: None,
        program: None,
        consent: Consent::Missing,
    };

    fn ask(node: &EmptyNode, founds: bool) -> Option<Empty> {
        node.answer(&protocol::encode_request(Kind::IsEmpty, Some(&Question { founds })).unwrap())
    }

    #[test]
    fn first_form_of_the_answer_has_no_program() {
        let program = Program {
            service: Some("apples".to_owned()),
            migrations: Vec::new(),
            commands: None,
            ..Program::default()
        };
        let empty = Empty { program: program.reported_at(FIRST, 0), ..EMPTY };
        let first = protocol::encode_response(Ok(&(EMPTY.incarnation, EMPTY.list, EMPTY.pinned)));
        assert_eq!(protocol::encode_response(Ok(&empty)), first);
    }

    #[test]
    fn answer_to_the_founder_discards_the_own_poll() {
        let node = EmptyNode::new(EMPTY);
        let before = node.foundings();
        assert_eq!(ask(&node, true), Some(EMPTY));
        assert!(!node.leave(before));
        assert_eq!(ask(&node, true), Some(EMPTY), "the node is still empty");
        assert!(node.leave(node.foundings()));
    }

    #[test]
    fn node_that_has_chosen_a_cluster_is_not_empty() {
        let node = EmptyNode::new(EMPTY);
        let before = node.foundings();
        assert_eq!(ask(&node, false), Some(EMPTY));
        assert!(node.leave(before));
        assert_eq!(ask(&node, true), None);
    }
}
