//! Ordered sessions with large responses, and with the checks of a state machine.

use std::assert_matches;
use std::sync::Arc;

use futures::future::join_all;
use raft_rsm::ClientError::{NotAdmitted, Unreadable};
use raft_rsm::{Admission, Authorization, ClientError, Context, Session, StateMachine, block_on};
use test_cluster::{Kind, Site, on_each_kind, snapshots_of};

/// A command with this length is not admitted.
const BAD: usize = 1;
/// Node 1 does not authorize a command with this length.
const PRIVATE: usize = 2;
/// Two responses of this length do not fit into the answer to a round.
const LARGE: usize = 600_000;

/// Responds with the position of the command, and with a text whose length is the command.
struct Texts {
    node: u64,
    count: u64,
}

impl StateMachine for Texts {
    type Command = usize;
    type Response = (u64, String);
    type Query = ();
    type Answer = ();

    fn service_name() -> Option<&'static str> {
        Some("texts")
    }

    fn apply(&mut self, _: &Context, len: usize) -> (u64, String) {
        self.count += 1;
        (self.count, "x".repeat(len))
    }

    fn admission(&self) -> Admission<usize> {
        Arc::new(|len| if *len == BAD { Err("bad".to_owned()) } else { Ok(()) })
    }

    fn authorization(&self) -> Authorization<usize> {
        let node = self.node;
        Arc::new(move |_, len| (node != 1 || *len != PRIVATE).ok_or("private".into()))
    }

    fn query(&self, (): ()) {}

    snapshots_of!(self.count);
}

/// Node 2 leads.
fn start(kind: Kind, session_bytes_max: u64) -> Site<Texts> {
    let mut site = Site::stopped(kind, 2, |node| Texts { node, count: 0 });
    site.set_options(move |options| options.session_bytes_max = session_bytes_max);
    site.found_stable(&[1, 2]);
    site
}

fn sessions(site: &Site<Texts>) -> [Session<Texts>; 3] {
    let at = |id| site.nodes[&id].forwarding().for_client(None).session();
    [at(1), at(2), site.client.session()].map(|it| it.ordered())
}

fn positions(session: &Session<Texts>, lens: &[usize]) -> Vec<Result<u64, ClientError>> {
    let results = block_on(join_all(lens.iter().map(|len| session.propose(len))));
    results.into_iter().map(|result| result.map(|(position, _)| position)).collect()
}

on_each_kind! {
    responses_beyond_the_answer_of_a_round_arrive
}

fn responses_beyond_the_answer_of_a_round_arrive(kind: Kind) {
    let site = start(kind, 1 << 24);
    for (session, before) in sessions(&site).iter().zip([0, 300, 600]) {
        let lens = Vec::from_iter((0..300).map(|at| if at < 3 { LARGE } else { 0 }));
        assert_eq!(positions(session, &lens), Vec::from_iter((before + 1..=before + 300).map(Ok)));
    }
}

/// The refusal is definite, although the answer to the round says nothing about the command before it.
#[test]
fn lost_response_and_refused_command_fail_alone() {
    let site = start(Kind::Files, 100_000);
    for (session, before) in sessions(&site).iter().zip([0, 5, 10]) {
        assert_matches!(
            positions(session, &[LARGE, LARGE, BAD, 0])[..],
            [Ok(first), Err(Unreadable { .. }), Err(NotAdmitted { .. }), Ok(last)]
                if [first, last] == [before + 1, before + 3]
        );
        assert_matches!(positions(session, &[LARGE, LARGE])[..], [Ok(_), Err(Unreadable { .. })]);
    }
}

#[test]
fn forwarding_node_authorizes_each_command_of_a_round() {
    let site = start(Kind::Files, 100_000);
    let [at_follower, at_leader, _] = sessions(&site);
    let lens = [PRIVATE, 0, PRIVATE, 0];
    let refused = || Err(NotAdmitted { reason: "private".to_owned() });
    assert_eq!(positions(&at_follower, &lens), [refused(), Ok(1), refused(), Ok(2)]);
    assert_eq!(positions(&at_leader, &lens), [3, 4, 5, 6].map(Ok));
}
