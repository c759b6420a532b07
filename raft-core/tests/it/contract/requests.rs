//! Inputs, requests, and the outcomes of proposals.

use raft_core::{
    EntryId, Envelope, FetchId, Fetched, HardState, Input, LogIndex, Message, NodeId, Options,
    ProposeError, Role, SnapshotOutcome, Term, WriteId,
};

use crate::harness::*;

/// Asserts that a proposal is refused and has no effect, and returns the error.
fn refused(replica: &mut Replica, command: &str) -> ProposeError {
    let before = replica.node.status();
    let sent = replica.sent.clone();
    let write = replica.write.clone();
    let error =
        replica.node.propose(command.to_owned().into()).expect_err("the proposal must be refused");
    assert_eq!(replica.node.status(), before);
    replica.drain();
    assert_eq!((replica.sent.clone(), replica.write.clone()), (sent, write));
    error
}

#[test]
fn refused_proposal_without_leadership_has_no_effect() {
    let mut replica = Replica::first_of(3);
    assert_eq!(refused(&mut replica, "x"), ProposeError::NotLeader { leader: None });
    replica.receive_in(1, 2, heartbeat(0, 1));
    let leader = Some(NodeId(2));
    assert_eq!(refused(&mut replica, "x"), ProposeError::NotLeader { leader });
    replica.time_out();
    assert_eq!(replica.node.role(), Role::PreCandidate);
    assert_eq!(refused(&mut replica, "x"), ProposeError::NotLeader { leader: None });
}

#[test]
fn a_proposal_that_is_too_large_does_nothing() {
    let mut leader = Replica::leader_with(|limits| limits.command_bytes_max = 3);
    leader.propose("abc");
    assert_eq!(refused(&mut leader, "abcd"), ProposeError::TooLarge { len: 4, max: 3 });
}

#[test]
fn a_proposal_that_finds_the_node_busy_does_nothing() {
    let mut leader = Replica::leader_with(|limits| limits.uncommitted_entries_max = 1);
    leader.propose("a");
    assert_eq!(refused(&mut leader, "b"), ProposeError::Busy);
}

#[test]
fn accepted_proposal_is_applied_under_its_id() {
    let mut leader = Replica::leader_of(3);
    let a = leader.propose("a");
    let b = leader.propose("b");
    assert_eq!((a, b), (id(1, 2), id(1, 3)));
    leader.acknowledge_up_to(&[2], 3);
    assert_eq!(leader.applied_ids(), [id(1, 1), a, b]);
    assert_eq!(text(&leader.applied), "- a b");
}

#[test]
fn proposal_fails_when_another_entry_commits_at_its_index() {
    let mut replica = Replica::leader_of(3);
    let a = replica.propose("a");
    replica.persist_all();
    replica.receive_in(2, 3, append(id(1, 1), entries(1, &[2]), 2));
    replica.persist_all();
    assert_eq!(replica.applied_ids(), [id(1, 1), id(2, 2)]);
    assert_ne!(a, id(2, 2));
}

/// An entry that a follower has removed from its log can still be committed by a later leader. So
/// the node must not report a proposal as failed when its entry is removed. TiDB 2.1.7 had this
/// fault.
#[test]
fn truncated_proposal_can_still_be_committed() {
    let mut replica = Replica::leader_of(3);
    let a = replica.propose("a");
    replica.persist_all();
    // Leader 3 of term 2 lacks the entry and overwrites it.
    replica.receive_in(2, 3, append(id(1, 1), entries(1, &[2]), 1));
    replica.persist_all();
    assert_eq!(replica.node.last(), id(2, 2));
    // Leader 2 of term 3 has the entry and commits it.
    replica.receive_in(3, 2, append(id(1, 1), vec![entry(1, 2), entry(3, 3)], 3));
    replica.persist_all();
    assert_eq!(replica.applied_ids(), [id(1, 1), a, id(3, 3)]);
}

#[test]
fn snapshot_beyond_a_proposal_shows_as_a_restore() {
    let mut replica = Replica::leader_of(3);
    let a = replica.propose("a");
    replica.persist_all();
    replica.receive_in(2, 3, heartbeat(0, 1));
    replica.receive_snapshot(id(2, 9));
    replica.persist_all();
    assert!(replica.restores[0].last.index >= a.index);
    assert_eq!(replica.applied_ids(), [id(1, 1)]);
}

#[test]
fn the_same_inputs_in_the_same_order_give_the_same_effects() {
    let story = |seed: u64| {
        let options = Options { seed, ..Options::new(NodeId(1)) };
        let mut replica = Replica::leader(options, Disk::empty(voters(3)));
        let mut told = Vec::new();
        for i in 0..20 {
            if replica.node.role() == Role::Leader {
                replica.propose(&i.to_string());
            }
            replica.tick(70);
            replica.persist();
            told.push(format!("{:?} {:?}", replica.take_sent(), replica.node.status()));
        }
        told.push(format!("{:?}", replica.node.next_tick()));
        told
    };
    assert_eq!(story(7), story(7));
    assert_ne!(story(7), story(8), "another seed gives other effects");
}

/// Messages of most kinds, with impossible values in their fields. The term of each message is
/// `term`.
fn invalid_envelopes(term: u64) -> Vec<Envelope> {
    let numbers = [0, 1, 2, 3, 7, u64::MAX / 2, u64::MAX - 1, u64::MAX];
    let mut messages = vec![GRANTED, DENIED];
    for a in numbers {
        messages.push(accepted(a));
        messages.push(Message::Heartbeat { commit: LogIndex(a), round: None });
        for b in numbers {
            let last = id(a, b);
            let campaign = Term(a);
            messages.push(Message::RequestVote { last, transfer: false });
            messages.push(Message::PreVote { campaign, last });
            messages.push(Message::PreVoteResponse { campaign, granted: b > 1 });
            messages.push(heartbeat(a, b));
            messages.push(Message::HeartbeatResponse { round: a, received: LogIndex(b) });
            messages.push(append(last, vec![], a));
            messages.push(append(last, vec![entry(a, b.wrapping_add(1))], b));
            messages.push(append(last, vec![entry(a, b), entry(b, a)], b));
            messages.push(append(id(1, a), vec![entry(1, a.wrapping_add(1))], b));
            for c in numbers {
                messages.push(rejected(a, id(b, c)));
            }
        }
    }
    let envelopes = messages.into_iter().flat_map(|message| {
        [1, 2, 3, 99].map(|from| envelope(NodeId(from), NodeId(1), Term(term), message.clone()))
    });
    envelopes.collect()
}

#[derive(Copy, Clone, Debug)]
enum State {
    New,
    Following,
    Replicating,
    Asking,
    Campaigning,
    Leading,
}

/// Each state, combined with each of three logs: an empty, a complete and a compacted one.
fn states() -> Vec<(State, usize)> {
    use State::*;
    let states = [New, Following, Replicating, Asking, Campaigning, Leading];
    states.into_iter().flat_map(|state| (0..3).map(move |disk| (state, disk))).collect()
}

fn in_state((state, disk): (State, usize)) -> Replica {
    let start = snapshot(id(2, 3), &voters(3));
    let disk = match disk {
        0 => Disk::empty(voters(3)),
        1 => Disk::with_log(voters(3), &[1, 1, 2, 2, 3], 3, 2),
        _ => Disk {
            start: start.clone(),
            snapshot: Some(start),
            entries: entries(3, &[2, 3]),
            hard_state: HardState { term: Term(3), vote: None, commit: LogIndex(3) },
            ..Disk::empty(voters(3))
        },
    };
    let mut replica = Replica::start(Options::new(NodeId(1)), disk);
    match state {
        State::New => {}
        State::Following => replica.receive(2, heartbeat(0, 1)),
        State::Replicating => {
            let last = replica.node.last();
            let term = replica.node.term().0 + 1;
            replica.receive_in(term, 2, append(last, entries(last.index.0, &[term; 5]), 0));
            replica.persist_all();
        }
        State::Asking => replica.time_out(),
        State::Campaigning => {
            replica.time_out();
            let campaign = replica.node.term().next();
            replica.receive(2, Message::PreVoteResponse { campaign, granted: true });
        }
        State::Leading => {
            replica.elect();
            replica.propose("a");
        }
    }
    replica
}

/// Sends more messages to the replica after an impossible input, to show that these cause no panic
/// either.
fn send_more_messages(replica: &mut Replica) {
    replica.read_all();
    replica.persist_all();
    for message in [heartbeat(u64::MAX, 1), append(EntryId::ZERO, vec![], u64::MAX), accepted(3)] {
        replica.receive(2, message);
        replica.persist_all();
    }
    replica.tick(10);
}

#[test]
fn absurd_message_never_panics() {
    for state in states() {
        let term = in_state(state).node.term().0;
        for term in [term, term + 1] {
            for envelope in
                invalid_envelopes(term).into_iter().filter(|envelope| envelope.from.0 == 2)
            {
                let told = std::panic::catch_unwind(|| {
                    let mut replica = in_state(state);
                    replica.step(Input::Receive(envelope.clone()));
                    send_more_messages(&mut replica);
                });
                assert!(told.is_ok(), "{state:?} panicked at {envelope:?}");
            }
        }
    }
}

#[test]
fn sequence_of_absurd_messages_never_panics() {
    for state in states() {
        let term = in_state(state).node.term().0;
        for term in [0, term.saturating_sub(1), term, term + 1, u64::MAX - 1, u64::MAX] {
            let mut replica = in_state(state);
            for envelope in invalid_envelopes(term) {
                replica.step(Input::Receive(envelope));
                replica.read_all();
                replica.persist();
            }
            send_more_messages(&mut replica);
        }
    }
}

#[test]
fn absurd_snapshot_never_panics() {
    let numbers = [0, 1, 2, 3, 4, 5, 6, 100, u64::MAX / 2, u64::MAX - 1, u64::MAX];
    for state in states() {
        for (term, index) in numbers.iter().flat_map(|a| numbers.map(|b| (*a, b))) {
            let told = std::panic::catch_unwind(|| {
                let mut replica = in_state(state);
                let last = id(term, index);
                replica.step(Input::SnapshotReceived(snapshot(last, &voters(3))));
                replica.step(Input::SnapshotTaken(snapshot(last, &voters(3))));
                replica.snapshot_sent(2, SnapshotOutcome::Delivered(last));
                send_more_messages(&mut replica);
            });
            assert!(told.is_ok(), "{state:?} panicked at a snapshot of term {term} up to {index}");
        }
    }
}

#[test]
fn inputs_with_unknown_ids_are_ignored() {
    for state in states() {
        let mut replica = in_state(state);
        let mut before = replica.node.status();
        // No right driver reports this write and this fetch.
        before.counters.malformed += 2;
        replica.step(Input::Persisted(WriteId(77)));
        replica.step(Input::Disconnected(NodeId(77)));
        replica.snapshot_sent(77, SnapshotOutcome::Failed);
        let result = Fetched::Entries(entries(7, &[9]));
        replica.step(Input::Fetched { id: FetchId(77), result });
        assert_eq!(replica.node.status(), before);
    }
}
