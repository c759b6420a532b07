//! §5.5 Follower and candidate crashes.

use raft_core::{LogIndex, Message, Role, Term, testing};

use crate::harness::*;

/// "If a follower or candidate crashes, then future RequestVote and AppendEntries RPCs sent to it will fail. Raft
/// handles these failures by retrying indefinitely; if the crashed server restarts, then the RPC will complete
/// successfully."
#[test]
fn leader_retries_append_entries_until_a_restart() {
    let mut cluster = led_by_s1(3);
    cluster.crash(S3);
    cluster.node_mut(S1).propose("a".into()).unwrap();
    cluster.pass(ms(20_000));
    cluster.restart(S3);
    cluster.pass(ms(1000));
    assert_eq!(text(cluster.applied(S3)), "- a");
    assert_eq!(cluster.leaders(), [S1]);
}

#[test]
fn candidate_retries_request_vote_until_a_restart() {
    let mut cluster = testing::Cluster::new(3);
    cluster.crash(S2);
    cluster.crash(S3);
    cluster.pass(ms(5000));
    assert_eq!(cluster.leaders(), []);
    cluster.restart(S2);
    cluster.pass(ms(5000));
    assert_eq!(cluster.leaders().len(), 1);
}

/// "If a server crashes after completing an RPC but before responding, then it will receive the same RPC again after
/// it restarts. Raft RPCs are idempotent, so this causes no harm."
#[test]
fn restarted_server_answers_a_repeated_request() {
    let request = append(id(0, 0), entries(0, &[1, 1]), 1);
    let mut follower = Replica::first_of(3);
    follower.receive_in(1, 2, request.clone());
    follower.persist();
    follower.crash();
    follower.receive_in(1, 2, request);
    assert_eq!(follower.write, None, "the repeated request needs no write");
    assert_eq!(follower.sent_to(2), [accepted(2)]);

    let request = Message::RequestVote { last: id(0, 0), transfer: false };
    let mut voter = Replica::first_of(3);
    voter.receive_in(1, 2, request.clone());
    voter.persist();
    voter.crash();
    voter.receive_in(1, 2, request);
    assert_eq!(voter.sent_to(2), [GRANTED]);
}

/// "If a follower receives an AppendEntries request that includes log entries already present in its log, it ignores
/// those entries in the new request."
#[test]
fn follower_ignores_entries_that_it_already_has() {
    let mut follower = Replica::with_log(&[1, 1, 1], 1, 0);
    follower.receive_in(2, 2, append(id(1, 1), entries(1, &[1, 1, 2]), 0));
    let write = follower.write.clone().unwrap();
    assert_eq!(write.entries.iter().map(|entry| entry.id).collect::<Vec<_>>(), [id(2, 4)]);
    follower.persist_all();
    for _ in 0..3 {
        follower.sent.clear();
        follower.receive(2, append(id(0, 0), entries(0, &[1, 1, 1, 2]), 0));
        assert_eq!(follower.write, None);
        assert_eq!(follower.sent_to(2), [accepted(4)]);
    }
}

/// paper, Fig. 2: "Persistent state on all servers (updated on stable storage before responding to RPCs)".
#[test]
fn the_term_the_vote_and_the_log_survive_a_crash() {
    let mut replica = Replica::leader_of(3);
    replica.propose("a");
    replica.persist_all();
    replica.receive_in(5, 2, Message::RequestVote { last: id(9, 9), transfer: false });
    replica.tick(2000);
    replica.receive_in(5, 2, Message::RequestVote { last: id(9, 9), transfer: false });
    replica.persist_all();
    let before = replica.node.status();
    replica.crash();
    let after = replica.node.status();
    assert_eq!((after.term, after.vote), (before.term, before.vote));
    assert_eq!((after.last, after.durable), (before.last, before.durable));
    assert_eq!(after.role, Role::Follower);
}

/// A write is atomic: after a crash, the disk has either the whole write or nothing of it.
#[test]
fn unfinished_write_has_no_effect_after_a_crash() {
    let mut replica = Replica::first_of(3);
    replica.receive_in(5, 2, append(id(0, 0), entries(0, &[5]), 0));
    replica.crash();
    assert_eq!((replica.node.term(), replica.node.last()), (Term(0), id(0, 0)));
    assert_eq!(replica.node.commit(), LogIndex(0));
}
