//! Lost disks, and disks that were wrongly considered lost. A node that has lost its disk ("wiped")
//! starts with an empty disk, which has a new id, the incarnation. The tests show which incarnation
//! of a node may vote and acknowledge entries.

use std::assert_matches;

use raft_core::{
    ChangeError, ChangeFailed, ChangeOutcome, Configuration, Entry, Envelope, HardState,
    Incarnation, Input, Lease, LogIndex, Member, Message, Node, NodeId, Options, Payload,
    RestoreError, Restored, Role, Term,
};

use crate::harness::*;
use crate::members::*;

/// Returns the leader of a cluster of three nodes. The first configuration named no incarnations.
/// The leader has learned the incarnation of node 3 from a response, but does not know that of node
/// 2 yet.
fn leader_that_has_not_heard_2() -> Replica {
    let mut leader = Replica::start(Options::new(NodeId(1)), Disk::empty(unnamed(&[1, 2, 3])));
    leader.elect();
    leader.acknowledge(&[3]);
    leader.acknowledge(&[3]);
    assert_eq!((leader.commit(), named(leader.node.configuration())), (2, vec![1, 3]));
    leader
}

/// The ids of the voters that the configuration names with their incarnations.
fn named(configuration: &Configuration) -> Vec<u64> {
    let named = configuration.voters().iter().filter(|voter| voter.incarnation.is_some());
    named.map(|voter| voter.id.0).collect()
}

fn configuration_entry(term: u64, index: u64, configuration: Configuration) -> Entry {
    Entry { id: id(term, index), payload: Payload::Configuration(configuration) }
}

/// Waits for the outcome of a change while only node 3 answers.
fn wait_for_outcome(leader: &mut Replica) -> ChangeOutcome {
    for _ in 0..1_000 {
        leader.tick(100);
        leader.acknowledge(&[3]);
        if let Some(outcome) = leader.changes.pop() {
            return outcome;
        }
    }
    panic!("the change has no outcome");
}

/// A configuration in which incarnation 0 of node 2 is a voter, and incarnation 1 of node 2 is a
/// learner that is to replace this voter.
fn staged() -> Configuration {
    let voters = [1, 2, 3].map(|id| incarnated(id, 0));
    Configuration::of_members(voters, [], [incarnated(2, 1)])
}

/// Node 2 votes for a new leader, and then loses its disk. If the old leader counted the responses
/// of node 2 with its new disk, both leaders would have a quorum.
#[test]
fn wiped_disk_does_not_count_for_a_voter_not_heard_yet() {
    let start = |id| Replica::start(Options::new(NodeId(id)), Disk::empty(unnamed(&[1, 2, 3])));
    let mut cluster = Cluster::new((1..=3).map(start));
    cluster.cut.extend([(1, 2), (2, 1)]);
    cluster.elect(1);
    // The connection between nodes 1 and 3 closes, so node 3 asks for pre-votes at once. Node 2 has
    // heard no leader, so it votes for node 3.
    cluster.cut.extend([(1, 3), (3, 1)]);
    cluster.at(3).step(Input::Disconnected(NodeId(1)));
    cluster.settle();
    assert_eq!(cluster.role(3), Role::Leader);
    let committed = cluster.at(3).propose("z");
    cluster.settle();
    assert!(cluster.at(3).applied_ids().contains(&committed));
    // Node 2 loses its disk. With its new disk it reaches only the first leader.
    cluster.wipe(2);
    cluster.heal();
    cluster.partition(&[3]);
    let before = cluster.at(1).commit();
    assert_eq!(cluster.role(1), Role::Leader);
    cluster.at(1).propose("x");
    cluster.run(200);
    assert_eq!((cluster.role(1), cluster.at(1).commit()), (Role::Leader, before));
    let in_force = named(cluster.at(1).node.configuration());
    assert_eq!(in_force, [1, 3], "the leader has not heard the original disk of node 2");
    cluster.heal();
    cluster.run(3_000);
    assert!(cluster.at(1).applied_ids().contains(&committed));
}

/// Before it lost its disk, the node may have voted for another candidate in this term, or
/// acknowledged entries that this candidate lacks. So its vote with the new disk must not count.
#[test]
fn vote_of_a_wiped_disk_does_not_count_for_an_unnamed_voter() {
    let mut candidate = Replica::start(no_pre_vote(), Disk::empty(unnamed(&[1, 2, 3])));
    candidate.time_out();
    candidate.persist_all();
    candidate.receive_from_new(2, 1, GRANTED);
    assert_eq!(candidate.node.role(), Role::Candidate);
    assert_eq!(candidate.node.counters().forgotten_incarnations, 1);
    candidate.receive_as(2, 0, GRANTED);
    assert_eq!(candidate.node.role(), Role::Leader);
}

#[test]
fn only_a_disk_with_a_first_configuration_sets_is_meant() {
    let says = |configuration: Configuration| {
        let disk = Disk { incarnation: Incarnation(7), ..Disk::empty(configuration) };
        let mut node = Replica::start(Options::new(NodeId(3)), disk);
        let entry = configuration_entry(1, 1, unnamed(&[1, 2, 3]));
        node.receive_in(1, 1, append(id(0, 0), vec![entry], 1));
        node.persist_all();
        let answers: Vec<Envelope> = node.take_sent();
        assert!(!answers.is_empty());
        answers.iter().all(|answer| answer.is_meant)
    };
    assert!(says(unnamed(&[1, 2, 3])));
    assert!(!says(Configuration::default()));
}

/// If a configuration names no incarnation for a learner, the leader accepts the first incarnation
/// that answers. This is safe because a learner has no vote.
#[test]
fn unnamed_learner_gets_the_incarnation_that_answers() {
    let mut leader = Replica::leader_in("1");
    let target = leader.node.configuration().with_learner(Member::new(NodeId(2), ""));
    leader.change_to(&target).unwrap();
    leader.persist_all();
    leader.receive_from_new(2, 5, accepted(2));
    assert_eq!(leader.node.configuration().learners(), [incarnated(2, 5)]);
}

/// Node 3 is removed, loses its disk, and becomes a learner again, all in one term. Late responses
/// of the lost disk arrive first. If the leader accepted the incarnation of that disk, it would
/// ignore the new disk for ever.
#[test]
fn late_response_of_a_lost_disk_does_not_shut_out_the_new_one() {
    for (had_answered, removed_for_ms) in [(true, 0), (false, 0), (true, 10_000)] {
        let mut leader = Replica::leader_in("1 2");
        let without = leader.node.configuration().clone();
        let with = without.with_learner(Member::new(NodeId(3), ""));
        leader.change_to(&with).unwrap();
        leader.acknowledge(&[2]);
        leader.tick(100);
        let round = leader.last_round(3).expect("a heartbeat to the new member");
        let received = leader.node.last().index;
        let late = [
            Message::HeartbeatResponse { round, received },
            accepted(received.0),
            rejected(received.0 - 1, id(0, 0)),
        ];
        if had_answered {
            leader.receive_from_new(3, 5, late[0].clone());
            assert_eq!(leader.node.configuration().learners(), [incarnated(3, 5)]);
            leader.acknowledge(&[2]);
        }
        leader.change_to(&without).unwrap();
        leader.acknowledge(&[2]);
        for _ in 0..removed_for_ms / 100 {
            leader.tick(100);
            leader.acknowledge(&[2]);
        }
        leader.change_to(&with).unwrap();
        leader.acknowledge(&[2]);
        for response in late {
            leader.receive_from_new(3, 5, response);
        }
        assert_eq!(leader.node.configuration(), &with);
        leader.tick(100);
        let round = leader.last_round(3).unwrap();
        let received = LogIndex(0);
        leader.receive_from_new(3, 6, Message::HeartbeatResponse { round, received });
        assert_eq!(leader.node.configuration().learners(), [incarnated(3, 6)]);
    }
}

/// Before it lost its disk, node 3 had entered term 2, which the leader won later. So its refusals
/// of late messages of term 1 carry term 2.
#[test]
fn refusal_by_a_lost_disk_does_not_shut_out_the_new_one() {
    let learner = Member::new(NodeId(3), "");
    let mut disk = Disk::with_log(configuration("1 2"), &[1], 1, 1);
    let members = configuration("1 2").with_learner(learner.clone());
    disk.entries.push(configuration_entry(1, 2, members));
    let mut leader = Replica::start(Options::new(NodeId(1)), disk);
    leader.elect();
    let received = LogIndex(0);
    for round in [0, u64::MAX / 2] {
        leader.receive_from_new(3, 5, Message::HeartbeatResponse { round, received });
        leader.receive_from_new(3, 5, rejected(1, id(0, 0)));
    }
    leader.tick(100);
    let round = leader.last_round(3).unwrap();
    leader.receive_from_new(3, 6, Message::HeartbeatResponse { round, received });
    leader.acknowledge(&[2]);
    assert_eq!(leader.node.configuration().learners(), [incarnated(3, 6)]);
}

#[test]
fn new_member_gets_the_log_without_a_wait_for_the_clock() {
    let mut cluster = Cluster::led_by_1_in("1 2", &[3]);
    let target = cluster.at(1).node.configuration().with_learner(Member::new(NodeId(3), ""));
    cluster.at(1).change_to(&target).unwrap();
    cluster.settle();
    let last = cluster.at(1).node.last().index;
    assert_eq!((cluster.at(1).peer(3).matched, cluster.in_force(3)), (last, "1 2 +3".to_owned()));
}

/// The leader does not know the incarnation of the voter that is replaced. It first gives this
/// voter the reserved incarnation, which no disk has. Otherwise acknowledgements of the new disk
/// would count as those of the old voter.
#[test]
fn voter_not_heard_yet_is_replaced_by_the_named_incarnation() {
    for as_learner in [false, true] {
        let mut leader = leader_that_has_not_heard_2();
        let anew = incarnated(2, 7);
        let known = leader.node.configuration().clone();
        let target = match as_learner {
            true => known.with_learner(anew.clone()),
            false => known.with_voter(anew.clone()),
        };
        leader.change_to(&target).unwrap();
        let mut ways = Vec::new();
        for _ in 0..8 {
            let in_force = leader.node.configuration().clone();
            let counts = in_force
                .voters()
                .iter()
                .chain(in_force.outgoing())
                .any(|voter| voter.id == anew.id && voter.incarnation.is_none());
            assert!(!counts || ways.is_empty(), "it has said what it is: {in_force:?}");
            ways.push(members(&in_force));
            // The new disk acknowledges all entries. This must not help to commit them before the
            // new disk is a voter.
            leader.persist_all();
            let last = leader.node.last().index.0;
            let before = leader.commit();
            leader.receive_from_new(2, 7, accepted(last));
            if !in_force.voters().contains(&anew) || in_force.is_joint() {
                assert_eq!(leader.commit(), before, "{in_force:?}");
            }
            leader.receive(3, accepted(last));
            leader.persist_all();
        }
        ways.dedup();
        let expected: &[&str] = match as_learner {
            true => &["1 2 3", "1 3 <1 <2 <3 +2", "1 3 +2"],
            false => &["1 2 3", "1 2 3 +2", "1 2 3 <1 <2 <3", "1 2 3"],
        };
        assert_eq!(ways, expected);
        assert_eq!(leader.changes, [Ok(target)]);
    }
}

/// As long as the new incarnation of node 2 has not answered, the leader must keep the old one,
/// which may be alive but slow. Without it, every commit would depend on node 3.
#[test]
fn voter_is_replaced_only_after_the_new_incarnation_answers() {
    let mut leader = leader_that_has_not_heard_2();
    let target = leader.node.configuration().with_voter(incarnated(2, 7));
    leader.change_to(&target).unwrap();
    leader.acknowledge(&[3]);
    let before = leader.node.last();
    // Incarnation 5 is neither the original disk nor the one that the target names, so its answer
    // changes nothing.
    leader.receive_from_new(2, 5, accepted(1));
    assert_eq!((leader.in_force().as_str(), leader.node.last()), ("1 2 3", before));
    leader.receive_as(2, 7, accepted(1));
    leader.acknowledge(&[3]);
    assert_eq!(leader.changes.pop(), Some(Ok(target.clone())));
    assert_eq!(leader.node.configuration(), &target);
    // If node 2 never answers, the change must fail after its time limit.
    let mut leader = leader_that_has_not_heard_2();
    leader.change_to(&target.with_learner(incarnated(2, 7))).unwrap();
    let failed = wait_for_outcome(&mut leader);
    let Err(ChangeFailed::NotHeard { id, configuration: in_force }) = failed else {
        panic!("{failed:?}")
    };
    assert_eq!((id, named(&in_force)), (NodeId(2), vec![1, 3]));
}

/// The new incarnation of node 2 did not catch up, and the leader does not know the old one. From
/// then on, no incarnation of node 2 may vote. A later change can make node 2 a voter again, with
/// any disk.
#[test]
fn voter_can_return_with_any_disk_after_failed_replacement() {
    let mut leader = leader_that_has_not_heard_2();
    let before = leader.node.configuration().clone();
    leader.change_to(&before.with_voter(incarnated(2, 7))).unwrap();
    leader.receive_from_new(2, 7, accepted(1));
    assert_eq!(leader.in_force(), "1 2 3 +2");
    assert_matches!(wait_for_outcome(&mut leader), Err(ChangeFailed::NotCaughtUp { .. }));
    leader.acknowledge(&[3]);
    assert_eq!(leader.in_force(), "1 2 3");
    let of_2 = |leader: &Replica| leader.node.configuration().voters()[1].incarnation;
    assert_eq!(of_2(&leader), Some(Incarnation::NOBODY));
    // Node 2 cannot vote yet. So the leader refuses to replace or remove node 3: no quorum would be
    // left.
    for target in [
        leader.node.configuration().with_voter(incarnated(3, 7)),
        leader.node.configuration().without_member(NodeId(3)),
    ] {
        assert_matches!(leader.change_to(&target), Err(ChangeError::Invalid(_)));
    }
    leader.change_to(&before).unwrap();
    for _ in 0..6 {
        leader.persist_all();
        let last = leader.node.last().index.0;
        leader.receive_from_new(2, 9, accepted(last));
        leader.receive(3, accepted(last));
        leader.persist_all();
    }
    assert_eq!((leader.in_force().as_str(), of_2(&leader)), ("1 2 3", Some(Incarnation(9))));
}

/// Node 2 was elected leader of term 5 with the vote of node 3, and then lost its disk. With its
/// new disk it is a learner, and must not become leader of the same term.
#[test]
fn learner_does_not_lead_a_term_that_its_old_disk_has_led() {
    let replica = |node: u64, term, vote, has_staged| {
        let mut disk = Disk::with_log(configuration("1 2 3"), &[4; 9], term, 9);
        if has_staged {
            disk.entries.push(configuration_entry(4, 10, staged()));
        }
        disk.hard_state.vote = vote;
        disk.incarnation = Incarnation(u64::from(node == 2));
        Replica::start(Options { pre_vote: node != 2, ..Options::new(NodeId(node)) }, disk)
    };
    let mut cluster = Cluster::new([
        replica(1, 4, Some(voted(1)), true),
        replica(2, 4, None, true),
        replica(3, 5, Some(voted(2)), false),
    ]);
    for _ in 0..200 {
        if cluster.role(2) == Role::Follower {
            cluster.at(2).time_out();
        }
    }
    assert_ne!(cluster.role(2), Role::Follower);
    for _ in 0..20 {
        cluster.settle();
        let has_led = (1..=3).any(|id| cluster.terms(id).contains(&5));
        assert!(!has_led, "two leaders of one term");
        cluster.run(200);
    }
    assert!(!cluster.leaders().is_empty());
}

/// The machine of node 2 was replaced, but comes back. Neither this old machine nor node 3 knows of
/// the replacement. The new machine is a voter of the joint configuration. Both machines campaign
/// in term 5.
#[test]
fn two_incarnations_of_a_node_do_not_both_lead_a_term() {
    let joint = || {
        let voters = |incarnation| [incarnated(1, 0), incarnated(2, incarnation), incarnated(3, 0)];
        Configuration::of_members(voters(1), voters(0), [])
    };
    let replica = |node: u64, incarnation, has_joint| {
        let mut disk = Disk::with_log(configuration("1 2 3"), &[4; 9], 4, 9);
        if has_joint {
            disk.entries.push(configuration_entry(4, 10, staged()));
            disk.entries.push(configuration_entry(4, 11, joint()));
        }
        disk.incarnation = Incarnation(incarnation);
        Replica::start(Options { pre_vote: false, ..Options::new(NodeId(node)) }, disk)
    };
    let mut one = replica(1, 0, true);
    let mut three = replica(3, 0, false);
    let mut former = replica(2, 0, false);
    let mut anew = replica(2, 1, true);
    for candidate in [&mut former, &mut anew] {
        candidate.time_out();
        candidate.persist_all();
    }
    // Answers to node 2 may reach either machine, so the test delivers each answer to both.
    let mut asked: Vec<Envelope> = former.take_sent();
    asked.append(&mut anew.take_sent());
    for request in asked {
        let voter = if request.to == NodeId(1) { &mut one } else { &mut three };
        voter.step(Input::Receive(request));
        voter.persist_all();
        for answer in voter.take_sent() {
            former.step(Input::Receive(answer.clone()));
            anew.step(Input::Receive(answer));
        }
    }
    assert_eq!((former.node.term(), anew.node.term()), (Term(5), Term(5)));
    assert_eq!(former.node.role(), Role::Leader, "the old machine has the vote of node 3");
    assert_ne!(anew.node.role(), Role::Leader, "two leaders of one term");
}

#[test]
fn vote_for_one_incarnation_survives_a_restart() {
    let ask = |voter: &mut Replica, incarnation| {
        let vote = Message::RequestVote { last: id(0, 0), transfer: false };
        voter.receive_as(2, incarnation, vote);
        voter.persist_all();
        voter.take_sent().into_iter().map(|answer| answer.message).collect::<Vec<_>>()
    };
    let answer =
        |candidate, granted| [Message::VoteResponse { candidate: Incarnation(candidate), granted }];
    let mut voter = Replica::first_in(1, "1 2 3");
    assert_eq!(ask(&mut voter, 7), answer(7, true));
    for _ in 0..2 {
        assert_eq!(ask(&mut voter, 8), answer(8, false));
        assert_eq!(ask(&mut voter, 7), answer(7, true));
        voter = Replica::start(Options::new(NodeId(1)), voter.disk);
    }
}

#[test]
fn vote_for_another_incarnation_does_not_count() {
    let mut candidate = Replica::first_in(1, "1 2 3");
    candidate.time_out();
    for peer in [2, 3] {
        let campaign = candidate.node.term().next();
        candidate.receive(peer, Message::PreVoteResponse { campaign, granted: true });
    }
    candidate.persist_all();
    candidate.receive(2, Message::VoteResponse { candidate: Incarnation(9), granted: true });
    assert_eq!(candidate.node.role(), Role::Candidate);
    assert_eq!(candidate.node.counters().misaddressed, 1);
    candidate.receive(2, GRANTED);
    assert_eq!(candidate.node.role(), Role::Leader);
}

#[test]
fn term_of_an_isolated_learner_does_not_rise() {
    let mut disk = Disk::with_log(configuration("1 2 3"), &[4; 9], 4, 9);
    disk.entries.push(configuration_entry(4, 10, staged()));
    disk.incarnation = Incarnation(1);
    let options = Options { pre_vote: false, ..Options::new(NodeId(2)) };
    let mut learner = Replica::start(options, disk);
    let mut asked = false;
    for _ in 0..200 {
        learner.tick(1_000);
        learner.persist_all();
        asked |= learner.node.role() == Role::PreCandidate;
        assert_eq!(learner.node.term(), Term(4));
    }
    assert!(asked, "the learner never started a pre-vote");
}

/// The new incarnation of node 2 failed while it caught up as a learner, and then the leader
/// failed. Node 3 and the old incarnation of node 2 are still a majority of the voters.
#[test]
fn old_disk_still_votes_after_its_replacement_died() {
    let mut disk = Disk::with_log(configuration("1 2 3"), &[1; 4], 1, 3);
    disk.entries[2] = configuration_entry(1, 3, staged());
    let longer = disk.clone();
    disk.entries.truncate(3);
    let mut cluster = Cluster::new([
        Replica::first_in(1, "1 2 3"),
        Replica::start(Options::new(NodeId(2)), disk),
        Replica::start(Options::new(NodeId(3)), longer),
    ]);
    cluster.kill(1);
    cluster.run(5_000);
    assert_eq!(cluster.leaders(), [3]);
    let id = cluster.at(3).propose("x");
    cluster.settle();
    assert!(cluster.at(2).applied_ids().contains(&id));
    // The failed replacement does not prevent later changes.
    assert_eq!(cluster.in_force(3), "1 2 3");
    cluster.change(3, "2 3");
    assert_eq!(cluster.in_force(2), "2 3");
}

#[test]
fn failed_replacement_leaves_the_old_incarnation_a_voter() {
    let mut leader = Replica::leader_in("1 2 3");
    let target = leader.node.configuration().with_voter(incarnated(2, 7));
    leader.change_to(&target).unwrap();
    leader.acknowledge(&[3]);
    assert_eq!(leader.in_force(), "1 2 3 +2");
    let outcome = wait_for_outcome(&mut leader);
    let Err(ChangeFailed::NotCaughtUp { id, configuration: in_force }) = outcome else {
        panic!("{outcome:?}")
    };
    assert_eq!((id, members(&in_force).as_str()), (NodeId(2), "1 2 3"));
    assert_eq!(leader.in_force(), "1 2 3");
    leader.persist_all();
    let before = leader.commit();
    let last = leader.node.last().index.0;
    leader.receive_as(2, 7, accepted(last));
    assert_eq!(leader.commit(), before);
    leader.receive(2, accepted(last));
    assert_eq!(leader.commit(), last);
}

/// Node 3 is down, and the leader ignores the old incarnation of node 2 as long as the new one is a
/// learner. So the leader is the only voter that acknowledges entries, and nothing can be
/// committed, not even the entry that adds the learner. The change must fail after its time limit.
#[test]
fn replacement_without_a_quorum_fails_in_time() {
    let options = Options { check_quorum: false, ..Options::new(NodeId(1)) };
    let mut leader = Replica::leader(options, Disk::empty(configuration("1 2 3")));
    leader.acknowledge(&[2]);
    let target = leader.node.configuration().with_voter(incarnated(2, 7));
    leader.change_to(&target).unwrap();
    assert_eq!(leader.in_force(), "1 2 3 +2");
    let mut outcome = None;
    for _ in 0..1_000 {
        leader.tick(100);
        leader.persist_all();
        outcome = outcome.or(leader.changes.pop());
    }
    let Some(Err(ChangeFailed::NotCaughtUp { id, configuration })) = outcome else {
        panic!("{outcome:?}")
    };
    assert_eq!((id, members(&configuration).as_str()), (NodeId(2), "1 2 3"));
    assert_eq!(leader.in_force(), "1 2 3");
    leader.acknowledge(&[2]);
    assert_eq!(leader.commit(), leader.node.last().index.0);
}

/// Two machines use the id of node 2, and only one of them is a member. The other one has reached a
/// later term. It may receive and answer messages that were meant for the member.
#[test]
fn answer_of_an_unnamed_incarnation_does_not_depose_leader() {
    let mut leader = Replica::leader_in("1 2 3");
    let answers = |from: u64, incarnation: u64| {
        let envelope = envelope(NodeId(from), NodeId(1), Term(9), accepted(1));
        Input::Receive(Envelope { incarnation: Incarnation(incarnation), ..envelope })
    };
    leader.step(answers(2, 5));
    assert_eq!((leader.node.role(), leader.node.term()), (Role::Leader, Term(1)));
    assert_eq!(leader.node.counters().misaddressed, 1);
    leader.step(answers(2, 0));
    assert_eq!((leader.node.role(), leader.node.term()), (Role::Follower, Term(9)));
}

#[test]
fn reserved_incarnation_is_refused() {
    let restored = Restored::first_start(unnamed(&[1, 2, 3]));
    let restored = Restored { incarnation: Incarnation::NOBODY, ..restored };
    let refused = Node::new(Options::new(NodeId(1)), restored).unwrap_err();
    assert_eq!(refused, RestoreError::Nobody(NodeId(1)));
    let mut leader = Replica::leader_in("1 2 3");
    let before = leader.commit();
    leader.receive_as(2, Incarnation::NOBODY.0, accepted(1));
    assert_eq!((leader.commit(), leader.node.counters().malformed), (before, 1));
}

/// While node 4 catches up, the leader learns the incarnation of node 2, and appends a
/// configuration that names it. Node 4 does not have to catch up from the start again. But it must
/// have this configuration before it becomes a voter.
#[test]
fn naming_a_voter_does_not_restart_the_catch_up_of_another() {
    let mut leader = leader_that_has_not_heard_2();
    let target = leader.node.configuration().with_voter(incarnated(4, 0));
    leader.change_to(&target).unwrap();
    leader.acknowledge(&[3]);
    assert_eq!(leader.in_force(), "1 2 3 +4");
    let staged = leader.node.last().index.0;
    leader.receive_as(2, 5, accepted(staged));
    assert_eq!(named(leader.node.configuration()), [1, 2, 3]);
    leader.acknowledge(&[3]);
    leader.receive(4, accepted(staged));
    assert_eq!(leader.in_force(), "1 2 3 +4", "node 4 lacks the entry with the new name");
    leader.receive(4, accepted(staged + 1));
    assert_eq!(leader.in_force(), "1 2 3 4 <1 <2 <3");
    assert_eq!(leader.node.configuration().voters()[1], incarnated(2, 5));
}

/// With leases, a node promises its leader to vote for no other node for some time. It may have
/// done so just before a restart, and must then keep the promise, even if its driver delivers a
/// message before the first tick.
#[test]
fn restarted_node_with_leases_grants_no_vote_before_a_tick() {
    let lease = Some(Lease { clock_drift_ppm: 0 });
    let options = Options { lease, ..Options::new(NodeId(1)) };
    let start = |term| {
        let hard_state = HardState { term: Term(term), ..HardState::default() };
        let restored = Restored::first_start(voters(3));
        Node::new(options.clone(), Restored { hard_state, ..restored }).unwrap()
    };
    let ask = |node: &mut Node, message| {
        let mut effects = raft_core::Effects::default();
        let envelope = envelope(NodeId(2), NodeId(1), Term(6), message);
        node.step(Input::Receive(envelope));
        node.drain(&mut effects);
        let mut answers = effects.messages.clone();
        if let Some(write) = effects.write.take() {
            node.step(Input::Persisted(write.id));
            node.drain(&mut effects);
            answers.append(&mut effects.messages);
        }
        answers.into_iter().map(|answer| answer.message).collect::<Vec<_>>()
    };
    let vote = Message::RequestVote { last: id(0, 0), transfer: false };
    let mut restarted = start(5);
    assert_eq!(ask(&mut restarted, vote.clone()), []);
    assert_eq!(restarted.term(), Term(5));
    let campaign = Term(7);
    let denied = Message::PreVoteResponse { campaign, granted: false };
    let asked = Message::PreVote { campaign, last: id(0, 0) };
    assert_eq!(ask(&mut restarted, asked), [denied]);
    // A new node has made no promise, so it votes at once.
    assert_eq!(ask(&mut start(0), vote), [GRANTED]);
}
