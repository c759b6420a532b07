//! Sessions in the process of a node, and sessions that are dropped.

use std::assert_matches;
use std::time::Duration;

use futures::future::join_all;
use raft_rsm::{ClientOptions, Context, MembershipChange, ProposeError, StateMachine, block_on};
use test_cluster::{Kind, Site, on_each_kind, snapshots_of};
use test_support::{TIME_LIMIT, wait_until};

use crate::hosts::Sum;

on_each_kind! {
    dropped_sessions_close_themselves
    session_at_a_removed_node_names_the_cause
    ; except on own storage:
    session_outlasts_an_outage
    long_response_arrives_at_all_nodes_or_at_none
}

fn patient() -> ClientOptions {
    let mut options = ClientOptions::default();
    options.deadline = TIME_LIMIT;
    options.call_timeout = TIME_LIMIT;
    options
}

fn dropped_sessions_close_themselves(kind: Kind) {
    let site = Site::<Sum>::stable(kind, 3);
    let at_nodes = site.nodes.values().map(|raft| raft.forwarding().client(patient()));
    for client in at_nodes.chain([site.client.clone()]) {
        let commands = Vec::from_iter((0..20).map(|_| client.session().propose(&1)));
        assert!(block_on(join_all(commands)).iter().all(Result::is_ok));
        let ordered = client.session().ordered();
        (0..20).for_each(|_| drop(ordered.propose(&1)));
    }
    wait_until("all commands", || block_on(site.leader().query(())) == Ok(160));
    wait_until("no session", || site.leader().status().remembered.sessions.count == 0);
}

fn session_at_a_removed_node_names_the_cause(kind: Kind) {
    let site = Site::<Sum>::stable(kind, 3);
    let leader = site.leader();
    let session = leader.forwarding().client(patient()).session();
    assert_eq!(block_on(session.propose(&1)), Ok(1));
    block_on(leader.change_membership(MembershipChange::Remove(leader.status().id))).unwrap();
    wait_until("the removal", || leader.status().knows_removal);
    for result in [block_on(session.propose(&1)), block_on(session.query(&()))] {
        let error = result.unwrap_err();
        let is_deleted = kind == Kind::Hosts && error.to_string().contains("has stopped");
        assert!(is_deleted || error.to_string().contains("was removed"), "{error}");
        assert!(!error.may_take_effect());
    }
}

fn session_outlasts_an_outage(kind: Kind) {
    let mut site = Site::stopped(kind, 2, |_| Sum::<0>(0));
    site.set_options(|options| options.request_timeout = Duration::from_secs(1)).found(&[1, 2]);
    let node = site.nodes[&1].forwarding();
    let session = node.client(patient()).session();
    assert_eq!(block_on(session.propose(&1)), Ok(1));
    site.stop(2);
    let command = std::thread::spawn(move || block_on(session.propose(&1)));
    // Each of these lasts for the request timeout.
    (0..2).for_each(|_| assert!(block_on(node.propose(0)).is_err()));
    site.start(2);
    assert_eq!(command.join().unwrap(), Ok(2));
}

/// Responds with a text of the given length.
#[derive(Default)]
struct Texts;

impl StateMachine for Texts {
    type Command = usize;
    type Response = String;
    type Query = ();
    type Answer = ();

    fn service_name() -> Option<&'static str> {
        Some("texts")
    }

    fn apply(&mut self, _: &Context, len: usize) -> String {
        "x".repeat(len)
    }

    fn query(&self, (): ()) {}

    snapshots_of!(());
}

fn long_response_arrives_at_all_nodes_or_at_none(kind: Kind) {
    const LONG: usize = 17 << 20;
    let site = Site::<Texts>::stable(kind, 3);
    for (raft, name) in [(site.leader(), b"a"), (site.follower(), b"b")] {
        let node = raft.forwarding();
        assert_eq!(block_on(node.propose_once(name, LONG)).map(|it| it.len()), Ok(LONG));
        let session = node.client(patient()).session().ordered();
        let responses = block_on(join_all([1, LONG, 2].map(|len| session.propose(&len))));
        assert_eq!(Vec::from_iter(responses.into_iter().map(|it| it.unwrap().len())), [1, LONG, 2]);
        let plain = block_on(node.propose(LONG)).map(|it| it.len());
        assert_matches!(plain, Err(ProposeError::NoResponse { .. }));
    }
}
