//! Answers [`crate::Client::test_link`]: sends packets to another member, and waits for one in return.
//!
//! Followers need no contact with each other until their leader fails, so only such a test shows whether they could
//! elect the next one. An election needs a request and a response, so a link counts only if it works in both
//! directions. The packet is the question for the peer's versions, which each release answers in each role.

use std::time::Duration;

use raft_core::NodeId;

use super::NEVER;
use crate::codec::peer_message::PeerMessage;
use crate::error::QueryError;
use crate::replica::driver::state::State;
use crate::replica::request::{LINK_TESTS_MAX, LinkTest};

/// The question is repeated, because a busy node or a transport may drop a packet.
const ASK_EACH: Duration = Duration::from_millis(200);

const WAIT_MAX: Duration = Duration::from_mins(1);

#[derive(Default)]
pub(super) struct LinkProbes(Vec<Running>);

struct Running {
    test: LinkTest,
    ask_at: Duration,
    ends_at: Duration,
}

impl LinkProbes {
    pub(super) fn begin(&mut self, test: LinkTest, state: &State) {
        if test.peer == state.node.id() || !state.is_member(test.peer) {
            let problem =
                format!("node {} is no other member for node {}", test.peer, state.node.id());
            return test.caller.refuse(QueryError::NotLeader { leader: None }, &problem);
        }
        if self.0.len() == LINK_TESTS_MAX {
            return test.caller.answer(Err(QueryError::Busy));
        }
        let ends_at = state.after(test.wait.min(WAIT_MAX));
        self.0.push(Running { test, ask_at: state.now, ends_at });
    }

    pub(super) fn answered(&mut self, peer: NodeId) {
        for running in self.0.extract_if(.., |it| it.test.peer == peer) {
            running.test.caller.answer(Ok(true));
        }
    }

    pub(super) fn run(&mut self, state: &mut State) -> Duration {
        let has_ended = |it: &mut Running| it.ends_at <= state.now || it.test.caller.is_gone();
        for running in self.0.extract_if(.., has_ended) {
            running.test.caller.answer(Ok(false));
        }
        for running in &mut self.0 {
            if running.ask_at <= state.now {
                state.send(running.test.peer, PeerMessage::VersionQuestion);
                running.ask_at = state.after(ASK_EACH);
            }
        }
        self.0.iter().map(|it| it.ask_at.min(it.ends_at)).min().unwrap_or(NEVER)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::driver::fixtures::{Receipt, SECOND, caller, follower, sent};

    fn begin(tests: &mut LinkProbes, peer: u64, state: &State) -> Receipt<bool, QueryError> {
        let (caller, receipt) = caller();
        tests.begin(LinkTest { peer: NodeId(peer), wait: SECOND, caller }, state);
        receipt
    }

    #[test]
    fn link_test_repeats_its_question_until_the_wait_ends() {
        let mut state = follower();
        let mut tests = LinkProbes::default();
        let mut receipts = [2, 3].map(|peer| begin(&mut tests, peer, &state));
        state.now = tests.run(&mut state);
        tests.answered(NodeId(3));
        while state.now < SECOND {
            state.now = tests.run(&mut state);
        }
        assert_eq!(receipts.each_mut().map(Receipt::result), [None, Some(Ok(true))]);
        assert_eq!(tests.run(&mut state), NEVER);
        assert_eq!(receipts[0].result(), Some(Ok(false)));
        let receivers = Vec::from_iter(sent(&mut state).into_iter().map(|(to, _)| to));
        assert_eq!(receivers, [2, 3, 2, 2, 2, 2]);
    }

    #[test]
    fn link_probes_are_limited_and_only_for_other_members() {
        let state = follower();
        let mut tests = LinkProbes::default();
        assert!([1, 4].iter().all(|peer| begin(&mut tests, *peer, &state).error().is_some()));
        let _receipts = Vec::from_iter((0..LINK_TESTS_MAX).map(|_| begin(&mut tests, 2, &state)));
        assert_eq!(begin(&mut tests, 2, &state).error(), Some(QueryError::Busy));
    }
}
