//! diss. §6.4 Processing read-only queries more efficiently: ReadIndex at followers.

use raft_core::{
    Fetched, Input, Limits, LogIndex, Message, NodeId, ReadError, ReadId, ReadOutcome, ReadRefused,
    Role, Term,
};

use crate::harness::*;
use crate::paper::diss_6_4::{End, answer, answered, confirmed, denied, reads, refused, round};

/// A node that follows node 2, the leader of term 1. Its log has one entry, which is committed.
fn follower() -> Replica {
    let mut follower = Replica::first_of(3);
    follower.receive_in(1, 2, append(id(0, 0), entries(0, &[1]), 1));
    follower.persist_all();
    follower.sent.clear();
    follower
}

/// The `context` of the latest read request to `leader`. The leader's answer must repeat it.
fn asked(follower: &Replica, leader: u64) -> u64 {
    let found = follower.sent_to(leader).into_iter().rev().find_map(|message| {
        let Message::ReadIndex { context } = message else { return None };
        Some(context)
    });
    found.expect("the follower has sent a read request")
}

/// "Followers could also help offload the processing of read-only queries": a follower asks the
/// leader for a read index, and the leader confirms this index as it does for its own reads.
#[test]
fn follower_gets_a_confirmed_read_index_from_its_leader() {
    let mut leader = Replica::leader_of(3);
    leader.receive(3, Message::ReadIndex { context: 77 });
    let round = round(&leader);
    assert_eq!(leader.sent_to(3), [heartbeat(1, round)]);
    answer(&mut leader, 2, round);
    assert_eq!(leader.sent_to(3)[1..], [answered(77, 1)]);
    assert_eq!(reads(&mut leader), [], "the read belongs to node 3");

    let mut follower = follower();
    let id = follower.read();
    let context = asked(&follower, 2);
    assert_eq!(
        follower.sent,
        [envelope(NodeId(1), NodeId(2), Term(1), Message::ReadIndex { context })]
    );
    follower.tick(100);
    follower.receive(2, Message::Heartbeat { commit: LogIndex(1), round: None });
    assert_eq!(follower.sent.len(), 1, "once");
    follower.receive(2, answered(context, 9));
    assert_eq!(
        reads(&mut follower),
        [confirmed(id, 9)],
        "the index may be beyond the follower's log"
    );
    follower.receive(2, answered(context, 10));
    assert_eq!(reads(&mut follower), [], "an answer counts once");
}

#[test]
fn read_without_a_known_leader_is_refused_at_once() {
    let mut replica = Replica::first_of(3);
    assert_eq!(replica.node.read_index(), Err(ReadError::NoLeader));
    replica.time_out();
    assert_eq!(replica.node.role(), Role::PreCandidate);
    assert_eq!(replica.node.read_index(), Err(ReadError::NoLeader));
    let campaign = Term(1);
    replica.receive(2, Message::PreVoteResponse { campaign, granted: true });
    assert_eq!(replica.node.role(), Role::Candidate);
    assert_eq!(replica.node.read_index(), Err(ReadError::NoLeader));
    replica.drain();
    assert_eq!(replica.reads, []);
}

#[test]
fn followers_read_is_refused_when_its_leader_is_lost() {
    let ends: [(&str, End); 6] = [
        ("a later term", |follower| follower.receive_in(2, 3, heartbeat(0, 1))),
        ("a vote in a later term", |follower| {
            follower.receive_in(2, 3, Message::RequestVote { last: id(9, 9), transfer: true });
        }),
        ("the connection is closed", |follower| {
            follower.step(Input::Disconnected(NodeId(2)));
        }),
        ("told to campaign", |follower| follower.receive(2, Message::TimeoutNow)),
        ("an answer from a later term", |follower| {
            follower.receive_in(2, 2, denied(0));
        }),
        ("a log that cannot be read", |follower| {
            let id = raft_core::FetchId(9);
            follower.step(Input::Fetched { id, result: Fetched::Failed });
        }),
    ];
    for (end, happens) in ends {
        let mut follower = follower();
        let asked: [ReadId; 3] = core::array::from_fn(|_| follower.read());
        happens(&mut follower);
        let lost = asked.map(|id| refused(id, ReadRefused::LostLeader));
        assert_eq!(reads(&mut follower), lost, "{end}");
    }
}

#[test]
fn a_read_that_the_leader_refuses_is_refused() {
    let mut follower = follower();
    let id = follower.read();
    let context = asked(&follower, 2);
    follower.receive(2, denied(context));
    assert_eq!(reads(&mut follower), [refused(id, ReadRefused::LostLeader)]);
}

/// With a round trip of 250 ms and an election timeout of 500 ms, a read may take 750 ms, because
/// the leader first completes the heartbeat round in progress.
#[test]
fn followers_read_may_take_three_long_round_trips() {
    let mut follower = follower();
    let id = follower.read();
    let context = asked(&follower, 2);
    for _ in 0..10 {
        follower.tick(75);
        follower.receive(2, heartbeat(1, 1));
    }
    follower.receive(2, answered(context, 1));
    assert_eq!(reads(&mut follower), [confirmed(id, 1)]);
}

/// The follower's request or the leader's answer may be lost. So the follower refuses the read
/// after three election timeouts.
#[test]
fn a_followers_read_is_refused_after_three_election_timeouts() {
    let mut follower = follower();
    let first = follower.read();
    follower.tick(200);
    let second = follower.read();
    // The follower still receives the leader's heartbeats. So it can refuse the read only because
    // of the timeout, and not for lack of a leader.
    for _ in 0..1_299 {
        follower.tick(1);
        follower.receive(2, heartbeat(1, 1));
        assert_eq!(reads(&mut follower), []);
    }
    assert_eq!(
        follower.node.next_tick(),
        follower.now + ms(1),
        "the node asks for a tick at its deadline"
    );
    follower.tick(1);
    assert_eq!(reads(&mut follower), [refused(first, ReadRefused::TimedOut)]);
    follower.receive(2, heartbeat(1, 2));
    follower.tick(200);
    assert_eq!(reads(&mut follower), [refused(second, ReadRefused::TimedOut)]);
    assert_eq!(follower.node.role(), Role::Follower);
}

#[test]
fn follower_limits_its_pending_reads() {
    let mut follower = follower();
    let limits = Limits { reads_pending_max: 3, ..Limits::default() };
    follower.options.limits = limits;
    follower.crash();
    follower.receive(2, heartbeat(1, 1));
    let asked: [ReadId; 3] = core::array::from_fn(|_| follower.read());
    assert_eq!(follower.node.read_index(), Err(ReadError::Busy));
    follower.receive(2, answered(asked[1].0, 1));
    follower.read();
    assert_eq!(follower.node.read_index(), Err(ReadError::Busy));
}

/// The client needs to know why a read was refused. If the leader is busy, another follower cannot
/// help, because it would ask the same leader.
#[test]
fn follower_reports_why_its_leader_refused_a_read() {
    let outcomes = [
        (ReadOutcome::Busy, ReadRefused::Busy),
        (ReadOutcome::LostLeader, ReadRefused::LostLeader),
    ];
    for (outcome, expected) in outcomes {
        let mut follower = follower();
        let id = follower.read();
        let context = asked(&follower, 2);
        follower.receive(2, Message::ReadIndexResponse { context, outcome });
        assert_eq!(reads(&mut follower), [refused(id, expected)]);
    }
}

/// Only the leader that was asked can confirm the read, and only in the term of the request. A
/// leader of an earlier term may have been superseded without knowing it.
#[test]
fn read_confirmation_must_come_from_the_asked_leader_and_term() {
    let mut follower = follower();
    let id = follower.read();
    let context = asked(&follower, 2);
    follower.receive(3, answered(context, 1));
    follower.receive_in(0, 2, answered(context, 1));
    follower.receive(2, answered(context + 1, 1));
    follower.receive(2, answered(context.wrapping_sub(1), 1));
    assert_eq!(reads(&mut follower), []);
    follower.receive(2, answered(context, 1));
    assert_eq!(reads(&mut follower), [confirmed(id, 1)]);
}

/// The leader is elected again in a later term, and only then answers a request from the earlier
/// term.
#[test]
fn answer_in_a_later_term_confirms_no_earlier_read() {
    let mut follower = follower();
    let id = follower.read();
    let context = asked(&follower, 2);
    for message in [heartbeat(1, 1), answered(context, 1)] {
        follower.node.step(Input::Receive(envelope(NodeId(2), NodeId(1), Term(2), message)));
    }
    follower.drain();
    assert_eq!(reads(&mut follower), [refused(id, ReadRefused::LostLeader)]);
}

/// A node that is not the leader, whatever its role, refuses a read that another node forwards to
/// it. Without the refusal, the other node would wait until its timeout.
#[test]
fn non_leader_refuses_forwarded_reads() {
    let ask = Message::ReadIndex { context: 7 };
    let mut replica = follower();
    replica.receive(3, ask.clone());
    assert_eq!(replica.sent_to(3), [denied(7)], "a follower");
    replica.receive_in(0, 3, ask.clone());
    assert_eq!(replica.sent_to(3), [denied(7), denied(7)], "asked from an old term");
    replica.receive_in(2, 3, ask.clone());
    assert_eq!(replica.sent_to(3), [denied(7), denied(7), denied(7)], "asked from a later term");

    let mut replica = Replica::first_of(3);
    replica.time_out();
    replica.sent.clear();
    replica.receive(3, ask.clone());
    assert_eq!((replica.node.role(), replica.sent_to(3)), (Role::PreCandidate, vec![denied(7)]));
    replica.receive(2, Message::PreVoteResponse { campaign: Term(1), granted: true });
    replica.sent.clear();
    replica.receive(3, ask.clone());
    assert_eq!((replica.node.role(), replica.sent_to(3)), (Role::Candidate, vec![denied(7)]));

    let mut leader = Replica::leader_of(3);
    leader.receive_in(0, 3, ask.clone());
    assert_eq!(leader.sent_to(3), [denied(7)], "the leader, asked from an old term");
    leader.receive_in(9, 3, ask);
    assert_eq!(leader.node.role(), Role::Follower);
    assert_eq!(leader.sent_to(3)[1..], [denied(7)], "the leader, asked from a later term");
}
