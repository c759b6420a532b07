//! diss. §3.10 Leadership transfer extension.

use raft_core::{
    ChangeError, Configuration, Entry, Envelope, Incarnation, Input, Member, Message, NodeId,
    Options, Payload, ProposeError, Role, Term, TransferError,
};

use crate::harness::*;

/// How many TimeoutNow messages the leader has sent to `to`. This message tells the receiver to
/// campaign.
fn timeout_now_count(leader: &Replica, to: u64) -> usize {
    leader.sent_to(to).iter().filter(|message| **message == Message::TimeoutNow).count()
}

/// A leader with two followers and two log entries. Node 2 has both entries, and node 3 lacks the
/// second one.
fn leader_ahead_of_3() -> Replica {
    let mut leader = Replica::leader_of(3);
    leader.propose("a");
    leader.acknowledge_up_to(&[2], 2);
    leader.sent.clear();
    leader
}

/// A node that follows node 2, the leader of term 1. Its log has one entry.
fn follower(options: Options, members: Configuration) -> Replica {
    let mut follower = Replica::start(options, Disk::empty(members));
    follower.receive_in(1, 2, append(id(0, 0), entries(0, &[1]), 1));
    follower.persist_all();
    follower.sent.clear();
    follower
}

/// "The leader sends a TimeoutNow request to the target server."
#[test]
fn up_to_date_target_is_told_once_to_campaign() {
    let mut leader = leader_ahead_of_3();
    assert_eq!(leader.transfer(Some(2)), Ok(NodeId(2)));
    assert_eq!(leader.node.transferring(), Some(NodeId(2)));
    assert_eq!((timeout_now_count(&leader, 2), timeout_now_count(&leader, 3)), (1, 0));
    leader.tick(100);
    leader.receive(2, accepted(2));
    assert_eq!((timeout_now_count(&leader, 2), timeout_now_count(&leader, 3)), (1, 0));
    assert_eq!(leader.node.role(), Role::Leader, "the leader stays until the target is elected");
}

/// "The prior leader fully updates the target server's log to match its own log."
#[test]
fn target_is_told_to_campaign_after_it_has_the_whole_log() {
    let mut leader = leader_ahead_of_3();
    assert_eq!(leader.transfer(Some(3)), Ok(NodeId(3)));
    assert_eq!((timeout_now_count(&leader, 2), timeout_now_count(&leader, 3)), (0, 0));
    leader.receive(3, accepted(1));
    assert_eq!(timeout_now_count(&leader, 3), 0);
    leader.receive(3, accepted(2));
    assert_eq!((timeout_now_count(&leader, 2), timeout_now_count(&leader, 3)), (0, 1));
}

/// Before the leader tells the target to campaign, the target must have the leader's whole log.
/// That includes entries that are not committed yet, and not even durable at the leader.
#[test]
fn transfer_waits_for_uncommitted_entries_too() {
    let mut leader = leader_ahead_of_3();
    leader.propose("b");
    leader.transfer(Some(2)).unwrap();
    assert_eq!(timeout_now_count(&leader, 2), 0);
    leader.receive(2, accepted(3));
    assert_eq!(timeout_now_count(&leader, 2), 1);
}

/// Without a given target, the leader chooses the voter with the longest log, which needs the least
/// time to catch up.
#[test]
fn transfer_without_a_target_picks_the_longest_log() {
    let mut leader = leader_ahead_of_3();
    assert_eq!(leader.transfer(None), Ok(NodeId(2)));
    let mut leader = leader_ahead_of_3();
    leader.propose("b");
    leader.acknowledge_up_to(&[3], 3);
    assert_eq!(leader.transfer(None), Ok(NodeId(3)));
}

/// A voter that was silent for more than an election timeout cannot be the target, even if it has
/// the longest log.
#[test]
fn leadership_is_not_transferred_to_a_silent_voter() {
    for (silent, best) in [(500, 2), (501, 3)] {
        let mut leader = leader_ahead_of_3();
        for _ in 0..4 {
            leader.tick(100);
            leader.receive(3, accepted(1));
        }
        leader.tick(silent - 400);
        leader.receive(3, accepted(1));
        if best == 3 {
            assert_eq!(leader.transfer(Some(2)), Err(TransferError::NoCandidate));
        }
        assert_eq!(leader.transfer(None), Ok(NodeId(best)), "after {silent} ms");
    }
}

/// "The prior leader stops accepting new client requests." Reads change nothing, so the leader
/// still answers them.
#[test]
fn transfer_blocks_proposals_and_changes_but_not_reads() {
    let mut leader = leader_ahead_of_3();
    leader.transfer(Some(3)).unwrap();
    let to = NodeId(3);
    assert_eq!(leader.node.propose("b".into()), Err(ProposeError::Transferring { to }));
    let change = leader.node.change_membership(&voters(2));
    assert_eq!(change, Err(ChangeError::Transferring { to }));
    assert!(leader.node.read_index().is_ok());
    assert_eq!(leader.node.last(), id(1, 2));
    leader.receive(3, accepted(2));
    let refused = leader.node.propose("b".into());
    assert_eq!(
        refused,
        Err(ProposeError::Transferring { to }),
        "also after the target was told to campaign"
    );
}

/// "If leadership transfer does not complete after about an election timeout, the prior leader aborts the transfer and
/// resumes accepting client requests."
#[test]
fn transfer_is_aborted_after_an_election_timeout() {
    for is_told in [false, true] {
        let mut leader = leader_ahead_of_3();
        leader.tick(30);
        leader.transfer(Some(3)).unwrap();
        if is_told {
            leader.receive(3, accepted(2));
        }
        for _ in 0..4 {
            leader.tick(110);
            leader.receive(2, accepted(2));
        }
        leader.tick(59);
        assert!(leader.node.propose("b".into()).is_err());
        assert_eq!(
            leader.node.next_tick(),
            leader.now + ms(1),
            "the node asks for a tick at its deadline"
        );
        leader.tick(1);
        assert_eq!((leader.node.transferring(), leader.node.role()), (None, Role::Leader));
        leader.propose("b");
        leader.sent.clear();
        leader.receive(3, accepted(3));
        assert_eq!(timeout_now_count(&leader, 3), 0, "the aborted transfer does not continue");
        assert_eq!(leader.transfer(Some(3)), Ok(NodeId(3)), "a new transfer can start");
        assert_eq!(timeout_now_count(&leader, 3), 1);
    }
}

#[test]
fn refused_transfer_names_the_reason_and_changes_nothing() {
    let mut follower = follower(Options::new(NodeId(1)), voters(3));
    let leader = Some(NodeId(2));
    assert_eq!(follower.transfer(None), Err(TransferError::NotLeader { leader }));
    assert_eq!(follower.transfer(Some(2)), Err(TransferError::NotLeader { leader }));

    let mut leader = Replica::leader_of(3);
    assert_eq!(leader.transfer(Some(1)), Err(TransferError::LeadsAlready));
    assert_eq!(leader.transfer(Some(9)), Err(TransferError::NoCandidate), "a stranger");
    assert_eq!(leader.node.transferring(), None);
    leader.propose("it goes on");
    leader.transfer(Some(3)).unwrap();
    let to = NodeId(3);
    for again in [None, Some(1), Some(2), Some(3)] {
        assert_eq!(leader.transfer(again), Err(TransferError::InProgress { to }));
    }
    assert_eq!(leader.node.transferring(), Some(to));

    let mut alone = Replica::leader_of(1);
    assert_eq!(alone.transfer(None), Err(TransferError::NoCandidate));
    assert_eq!(alone.transfer(Some(1)), Err(TransferError::LeadsAlready));
    alone.propose("it goes on");
}

#[test]
fn leadership_never_goes_to_learner_or_wrong_incarnation() {
    let wiped = Member::of_incarnation(NodeId(3), Incarnation(7), "");
    let members = Configuration::new([1, 2].map(NodeId), [NodeId(4)]).with_voter(wiped);
    let mut leader = Replica::start(Options::new(NodeId(1)), Disk::empty(members));
    leader.elect();
    leader.acknowledge_up_to(&[4, 3], 1);
    assert_eq!(leader.transfer(Some(4)), Err(TransferError::NoCandidate));
    leader.receive(2, accepted(1));
    assert_eq!(leader.transfer(None), Ok(NodeId(2)));

    // Node 3 has lost its disk. With its new disk (incarnation 7) it is only a learner until it has
    // caught up, so it cannot lead.
    let mut leader = Replica::leader_of(3);
    let wiped = Member::of_incarnation(NodeId(3), Incarnation(7), "");
    leader.change_to(&voters(2).with_voter(wiped)).unwrap();
    assert_eq!(crate::harness::members(leader.node.configuration()), "1 2 3 +3");
    assert_eq!(leader.transfer(Some(3)), Err(TransferError::NoCandidate));
}

/// A fault in openraft (#1805): the target of a transfer lacks the entry that made it a voter, and
/// therefore does not campaign.
#[test]
fn target_first_gets_the_entry_that_made_it_a_voter() {
    let members = Configuration::new([1, 2].map(NodeId), [NodeId(3)]);
    let mut leader = Replica::leader(Options::new(NodeId(1)), Disk::empty(members));
    leader.change_to(&voters(3)).unwrap();
    leader.receive(3, accepted(1));
    leader.persist_all();
    assert!(leader.node.configuration().is_joint() && leader.node.last() == id(1, 2));
    assert_eq!(leader.transfer(Some(3)), Ok(NodeId(3)));
    leader.receive(3, accepted(1));
    assert_eq!(timeout_now_count(&leader, 3), 0);
    leader.receive(3, accepted(2));
    assert_eq!(timeout_now_count(&leader, 3), 1);
    // The joint configuration is committed now. The leader does not append the next configuration,
    // because the target would lack this entry and lose its election.
    leader.receive(2, accepted(2));
    assert_eq!((leader.node.last(), timeout_now_count(&leader, 3)), (id(1, 2), 1));
    // The transfer has failed after an election timeout, so the leader goes on with the change.
    for _ in 0..5 {
        leader.tick(110);
        leader.receive(2, accepted(2));
    }
    assert_eq!(leader.node.last(), id(1, 3));
}

/// The leader transfers its leadership during a change of membership. The target must become the
/// leader at once, and not only after an election timeout.
#[test]
fn transfer_during_a_membership_change_needs_no_timeout() {
    let mut cluster = Cluster::led_by_1_in("1 2 3 4 5", &[]);
    cluster.run(200);
    cluster.at(1).change("1 2 3 4").unwrap();
    cluster.at(1).transfer(Some(2)).unwrap();
    for _ in 0..40 {
        cluster.deliver_and_persist();
    }
    assert_eq!(cluster.leaders(), [2]);
    assert_eq!(cluster.in_force(2), "1 2 3 4");
}

/// "The target server starts a new election (by incrementing its term and becoming a candidate)".
/// The flag `transfer` in its vote requests says that the leader has asked for the election.
#[test]
fn a_target_campaigns_at_once_and_without_a_pre_vote() {
    for pre_vote in [false, true] {
        let options = Options { pre_vote, ..Options::new(NodeId(1)) };
        let mut target = follower(options, voters(3));
        target.receive(2, Message::TimeoutNow);
        assert_eq!((target.node.role(), target.node.term()), (Role::Candidate, Term(2)));
        assert_eq!(target.sent, [], "the target's own vote is not durable yet");
        target.persist();
        let request = Message::RequestVote { last: id(1, 1), transfer: true };
        assert_eq!((target.sent_to(2), target.sent_to(3)), (vec![request.clone()], vec![request]));
        target.receive(3, GRANTED);
        assert_eq!(target.node.role(), Role::Leader);
    }
}

/// The target's first campaign fails. The vote requests of its next campaign do not have the flag
/// `transfer`, since the leader did not ask for this campaign.
#[test]
fn campaign_after_a_failed_transfer_is_an_ordinary_one() {
    let mut target = follower(no_pre_vote(), voters(3));
    target.receive(2, Message::TimeoutNow);
    target.persist();
    target.sent.clear();
    target.time_out();
    target.persist();
    assert_eq!(target.node.term(), Term(3));
    assert_eq!(target.sent_to(2), [Message::RequestVote { last: id(1, 1), transfer: false }]);
}

#[test]
fn voter_with_a_live_leader_grants_a_vote_for_a_transfer() {
    let mut voter = follower(Options::new(NodeId(1)), voters(3));
    let last = id(1, 1);
    voter.receive_in(2, 3, Message::RequestVote { last, transfer: false });
    assert_eq!(
        (voter.node.term(), voter.sent.len()),
        (Term(1), 0),
        "a vote request without the flag is ignored"
    );
    voter.receive_in(2, 3, Message::RequestVote { last, transfer: true });
    voter.persist_all();
    assert_eq!(voter.sent_to(3), [GRANTED]);
    // The other conditions for a vote still hold: a candidate with a shorter log gets none.
    let mut voter = follower(Options::new(NodeId(1)), voters(3));
    voter.receive_in(2, 3, Message::RequestVote { last: id(0, 0), transfer: true });
    voter.persist_all();
    assert_eq!(voter.sent_to(3), [DENIED]);
}

/// "In all cases, the cluster is left in a safe state". If no message is lost, the target becomes
/// leader without an election timeout.
#[test]
fn target_leads_without_an_election_timeout() {
    for (count, to) in [(2, S2), (3, S3), (5, S4)] {
        let mut cluster = led_by_s1(count);
        cluster.pass(ms(300));
        cluster.node_mut(S1).propose("a".into()).unwrap();
        cluster.deliver(|_| false);
        cluster.node_mut(S1).transfer_leadership(Some(to)).unwrap();
        cluster.deliver(|_| true);
        assert_eq!(cluster.leaders(), [to], "of {count}");
        assert_eq!(cluster.node(S1).leader(), Some(to));
        assert_eq!(cluster.node(S1).transferring(), None);
        cluster.node_mut(to).propose("b".into()).unwrap();
        cluster.pass(ms(200));
        for node in (1..=count).map(NodeId) {
            assert_eq!(text(cluster.applied(node)), "- a - b", "at {node}");
        }
    }
}

/// Only the leader of the current term may send TimeoutNow, and only a voter reacts to it.
#[test]
fn timeout_now_is_ignored_unless_leader_sends_it_to_voter() {
    let mut target = follower(Options::new(NodeId(1)), voters(3));
    target.receive(3, Message::TimeoutNow);
    target.receive(9, Message::TimeoutNow);
    assert_eq!(target.node.counters().second_leader, 2);
    target.receive_in(0, 2, Message::TimeoutNow);
    assert_eq!((target.node.role(), target.node.term()), (Role::Follower, Term(1)));
    assert_eq!((target.sent.len(), target.node.leader()), (0, Some(NodeId(2))));

    let mut leader = Replica::leader_of(3);
    leader.receive(2, Message::TimeoutNow);
    leader.receive_in(0, 2, Message::TimeoutNow);
    assert_eq!((leader.node.role(), leader.node.term()), (Role::Leader, Term(1)));
    assert_eq!(leader.sent.len(), 0);

    let members = Configuration::new([2, 3].map(NodeId), [NodeId(1)]);
    let mut learner = follower(Options::new(NodeId(1)), members);
    learner.receive(2, Message::TimeoutNow);
    assert_eq!((learner.node.role(), learner.node.term()), (Role::Follower, Term(1)));
    assert_eq!((learner.sent.len(), learner.node.leader()), (0, Some(NodeId(2))));

    let known = Member::of_incarnation(NodeId(1), Incarnation(7), "");
    let members = Configuration::new([2, 3].map(NodeId), []);
    let mut wiped = follower(Options::new(NodeId(1)), members.clone());
    let entry = Entry { id: id(1, 2), payload: Payload::Configuration(members.with_voter(known)) };
    wiped.receive(2, append(id(1, 1), vec![entry], 1));
    wiped.receive(2, Message::TimeoutNow);
    assert_eq!((wiped.node.role(), wiped.node.term()), (Role::Follower, Term(1)));
}

/// The former leader's TimeoutNow arrives only after a new leader was elected.
#[test]
fn timeout_now_of_a_superseded_leader_is_ignored() {
    let mut target = follower(Options::new(NodeId(1)), voters(3));
    target.receive_in(2, 3, heartbeat(1, 1));
    target.persist_all();
    target.sent.clear();
    let late = envelope(NodeId(2), NodeId(1), Term(1), Message::TimeoutNow);
    target.step(Input::Receive(Envelope { ..late }));
    assert_eq!((target.node.role(), target.node.term()), (Role::Follower, Term(2)));
    assert_eq!(target.sent.len(), 0);
}

/// A removed leader leads until its removal is committed (§6). It then transfers its leadership, so
/// that the others do not have to wait for an election timeout (diss. §4.2.2).
#[test]
fn removed_leader_transfers_to_an_up_to_date_voter() {
    let mut leader = Replica::leader_of(4);
    leader.change_to(&Configuration::new([2, 3, 4].map(NodeId), [])).unwrap();
    leader.persist_all();
    (2..=4).for_each(|peer| leader.receive(peer, accepted(2)));
    leader.persist_all();
    leader.sent.clear();
    leader.receive(4, accepted(3));
    assert_eq!(leader.node.role(), Role::Leader);
    leader.receive(3, accepted(3));
    assert_eq!(leader.node.role(), Role::Follower);
    let told_to: Vec<u64> = (2..=4).filter(|to| timeout_now_count(&leader, *to) > 0).collect();
    assert!(told_to == [3] || told_to == [4], "{told_to:?} were told, but node 2 lacks an entry");
}
