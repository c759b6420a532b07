//! diss. §6.4 Processing read-only queries more efficiently: ReadIndex, at leaders and at
//! followers. A heartbeat round is one heartbeat to each peer, all with the same number, and the
//! answers repeat this number.

use raft_core::{
    AppendOutcome, Configuration, Envelope, Fetched, Incarnation, Input, Limits, LogIndex, Member,
    Message, NodeId, Options, Read, ReadError, ReadId, ReadOutcome, ReadRefused, Role, Term,
};

use crate::harness::*;

pub(super) fn confirmed(id: ReadId, index: u64) -> Read {
    Read { id, index: Ok(LogIndex(index)) }
}

pub(super) fn refused(id: ReadId, why: ReadRefused) -> Read {
    Read { id, index: Err(why) }
}

/// Takes the outcomes of reads that the node has reported since the previous call.
pub(super) fn reads(replica: &mut Replica) -> Vec<Read> {
    core::mem::take(&mut replica.reads)
}

/// The number of the latest heartbeat round.
pub(super) fn round(leader: &Replica) -> u64 {
    let to = leader.peers()[0];
    leader.last_round(to).expect("the leader has sent a round")
}

/// Delivers the answer of node `from` to this heartbeat round. The answer says that node `from` has
/// received the whole log.
pub(super) fn answer(leader: &mut Replica, from: u64, round: u64) {
    let received = leader.node.last().index;
    leader.receive(from, Message::HeartbeatResponse { round, received });
}

pub(super) fn answered(context: u64, index: u64) -> Message {
    Message::ReadIndexResponse { context, outcome: ReadOutcome::Confirmed(LogIndex(index)) }
}

pub(super) fn denied(context: u64) -> Message {
    Message::ReadIndexResponse { context, outcome: ReadOutcome::LostLeader }
}

/// "The leader needs to make sure it has not been superseded by a newer leader of which it is
/// unaware. It issues a new round of heartbeats and waits for their acknowledgments from a majority
/// of the cluster."
#[test]
fn read_waits_for_a_majority_to_answer_its_heartbeat_round() {
    for (count, answers) in [(2, 1), (3, 1), (4, 2), (5, 2), (6, 3), (7, 3)] {
        let mut leader = Replica::leader_of(count);
        let id = leader.read();
        for peer in leader.peers() {
            assert_eq!(leader.sent_to(peer), [heartbeat(1, round(&leader))], "at once, to all");
        }
        for peer in 2..2 + answers {
            assert_eq!(reads(&mut leader), [], "of {count}, before {peer} has answered");
            for _ in 0..2 {
                let round = round(&leader);
                answer(&mut leader, peer, round);
            }
        }
        assert_eq!(reads(&mut leader), [confirmed(id, 1)], "of {count}");
    }
}

/// An answer to a round that started before the read arrived does not show that the leader still
/// led when the read arrived.
#[test]
fn read_is_not_confirmed_by_a_round_that_started_earlier() {
    let mut leader = Replica::leader_of(3);
    leader.tick(100);
    let under_way = round(&leader);
    let id = leader.read();
    let own = round(&leader);
    assert!(own > under_way, "the read does not wait for the periodic round");
    answer(&mut leader, 2, under_way);
    answer(&mut leader, 3, under_way);
    assert_eq!(reads(&mut leader), []);
    answer(&mut leader, 3, own);
    assert_eq!(reads(&mut leader), [confirmed(id, 1)]);
}

/// Reads that arrive while a round is in progress wait for the next one. That round confirms all of
/// them, here a thousand.
#[test]
fn reads_that_arrive_during_a_round_share_the_next_one() {
    let mut leader = Replica::leader_of(3);
    let first = leader.read();
    let under_way = round(&leader);
    let later: Vec<ReadId> = (0..1000).map(|_| leader.read()).collect();
    assert_eq!(round(&leader), under_way, "the later reads start no round of their own");
    assert_eq!(leader.sent_to(2).len(), 1);
    answer(&mut leader, 2, under_way);
    assert_eq!(
        reads(&mut leader),
        [confirmed(first, 1)],
        "the round confirms only the read that started it"
    );
    assert_eq!(round(&leader), under_way + 1, "the next round starts for the waiting reads");
    assert_eq!(leader.sent_to(2).len(), 2);
    // A late answer to the old round must not confirm the reads that wait for the next one.
    answer(&mut leader, 3, under_way);
    assert_eq!(reads(&mut leader), []);
    answer(&mut leader, 3, under_way + 1);
    assert_eq!(
        reads(&mut leader),
        later.into_iter().map(|id| confirmed(id, 1)).collect::<Vec<_>>()
    );
    assert_eq!(leader.sent_to(2).len(), 2, "no read waits, so no further round starts");
}

/// A heartbeat round confirms all reads that wait when the round starts, even if it is a periodic
/// round and was not started for a read.
#[test]
fn periodic_heartbeat_confirms_waiting_reads() {
    let mut leader = Replica::leader_of(3);
    let first = leader.read();
    let lost = round(&leader);
    let second = leader.read();
    leader.tick(100);
    assert_eq!(round(&leader), lost + 1);
    let third = leader.read();
    assert_eq!(round(&leader), lost + 1);
    answer(&mut leader, 2, lost + 1);
    assert_eq!(reads(&mut leader), [confirmed(first, 1), confirmed(second, 1)]);
    assert_eq!(round(&leader), lost + 2);
    answer(&mut leader, 3, lost + 2);
    assert_eq!(reads(&mut leader), [confirmed(third, 1)]);
}

/// In a joint configuration, a read needs answers from a majority of the old voters and from a
/// majority of the new voters (§6).
#[test]
fn joint_configuration_confirms_reads_by_both_majorities() {
    for (answers, enough) in [
        (&[2, 3][..], false),
        (&[4, 5], false),
        (&[2, 4], true),
        (&[3, 5], true),
        (&[2, 3, 4], true),
    ] {
        let mut leader = Replica::leader_of(3);
        let target = Configuration::new([1, 4, 5].map(NodeId), []);
        leader.change_to(&target).unwrap();
        leader.persist_all();
        for peer in 2..=5 {
            leader.receive(peer, accepted(2));
        }
        assert!(
            leader.node.configuration().is_joint(),
            "the configuration is joint until its entry is committed"
        );
        leader.persist_all();
        leader.sent.clear();
        let id = leader.read();
        let round = round(&leader);
        for peer in answers {
            answer(&mut leader, *peer, round);
        }
        let expected = if enough { vec![confirmed(id, 2)] } else { vec![] };
        assert_eq!(reads(&mut leader), expected, "{answers:?}");
    }
}

#[test]
fn learners_do_not_confirm_reads() {
    let members = Configuration::new([1, 2, 3].map(NodeId), [4, 5].map(NodeId));
    let mut leader = Replica::leader(Options::new(NodeId(1)), Disk::empty(members));
    let id = leader.read();
    let round = round(&leader);
    answer(&mut leader, 4, round);
    answer(&mut leader, 5, round);
    assert_eq!(reads(&mut leader), []);
    answer(&mut leader, 3, round);
    assert_eq!(reads(&mut leader), [confirmed(id, 1)]);
}

/// A node that has lost its disk does not know whether it has voted for a later leader. So its
/// answer must not confirm a read.
#[test]
fn answer_of_an_unnamed_incarnation_confirms_no_read() {
    let mut leader = Replica::leader_of(3);
    let id = leader.read();
    let round = round(&leader);
    let received = LogIndex(1);
    let message = Message::HeartbeatResponse { round, received };
    let honest = envelope(NodeId(2), NodeId(1), Term(1), message);
    let wiped = Envelope { incarnation: Incarnation(7), ..honest.clone() };
    leader.step(Input::Receive(wiped));
    assert_eq!(reads(&mut leader), []);
    assert_eq!(leader.node.counters().forgotten_incarnations, 1);
    leader.step(Input::Receive(honest));
    assert_eq!(reads(&mut leader), [confirmed(id, 1)]);
}

/// "The leader saves its current commit index in a local variable readIndex." A read must see the
/// entries that were committed before its round started. It does not have to see later ones.
#[test]
fn read_index_is_the_commit_index_when_its_round_starts() {
    let mut leader = Replica::leader_of(3);
    let first = leader.read();
    let own = round(&leader);
    let second = leader.read();
    leader.propose("a");
    leader.acknowledge_up_to(&[2], 2);
    assert_eq!(leader.node.commit(), LogIndex(2));
    answer(&mut leader, 2, own);
    assert_eq!(reads(&mut leader), [confirmed(first, 1)]);
    leader.propose("b");
    leader.acknowledge_up_to(&[2], 3);
    answer(&mut leader, 2, own + 1);
    assert_eq!(reads(&mut leader), [confirmed(second, 2)]);
}

/// "If the leader has not yet marked an entry from its current term committed, it waits until it
/// has done so."
#[test]
fn read_waits_for_a_commit_in_the_leaders_own_term() {
    let mut leader = Replica::with_log(&[1, 1], 1, 1);
    leader.elect();
    leader.persist_all();
    assert_eq!(leader.node.commit(), LogIndex(1), "the leader may not know all committed entries");
    let id = leader.read();
    for _ in 0..3 {
        leader.tick(100);
        let round = round(&leader);
        answer(&mut leader, 2, round);
        answer(&mut leader, 3, round);
        assert_eq!(reads(&mut leader), []);
    }
    leader.receive(2, accepted(2));
    assert_eq!((leader.node.commit(), reads(&mut leader)), (LogIndex(1), vec![]));
    let before = round(&leader);
    leader.receive(2, accepted(3));
    assert_eq!(leader.node.commit(), LogIndex(3));
    assert_eq!(reads(&mut leader), [], "earlier rounds do not confirm the read");
    let round = round(&leader);
    assert_eq!(round, before + 1, "a new round starts at once");
    answer(&mut leader, 3, round);
    assert_eq!(reads(&mut leader), [confirmed(id, 3)]);
}

/// An answer to a heartbeat round counts only if it was sent in the term of that round.
#[test]
fn answer_of_an_earlier_term_confirms_no_read() {
    let mut leader = Replica::with_log(&[1], 4, 1);
    leader.elect();
    leader.acknowledge_up_to(&[2], 2);
    assert_eq!(leader.node.commit(), LogIndex(2));
    let id = leader.read();
    let round = round(&leader);
    let received = LogIndex(2);
    for term in 0..5 {
        leader.receive_in(term, 2, Message::HeartbeatResponse { round, received });
        leader.receive_in(term, 3, Message::HeartbeatResponse { round, received });
    }
    assert_eq!(reads(&mut leader), []);
    answer(&mut leader, 3, round);
    assert_eq!(reads(&mut leader), [confirmed(id, 2)]);
}

/// The only voter is a majority by itself, so it needs no answers.
#[test]
fn only_voter_confirms_reads_without_a_round() {
    let members = Configuration::new([NodeId(1)], [NodeId(2)]);
    let mut leader = Replica::start(Options::new(NodeId(1)), Disk::empty(members));
    leader.persist();
    assert_eq!(leader.node.role(), Role::Leader);
    let early = leader.read();
    assert_eq!(reads(&mut leader), [], "the entry of its own term is not committed yet");
    leader.persist_all();
    assert_eq!(reads(&mut leader), [confirmed(early, 1)]);
    let id = leader.read();
    assert_eq!(reads(&mut leader), [confirmed(id, 1)]);
}

/// An event that ends a node's leadership, or stops the node.
pub(super) type End = fn(&mut Replica);

const ENDS: [(&str, End); 5] = [
    ("a later term", |leader| leader.receive_in(7, 2, heartbeat(0, 1))),
    ("a vote in a later term", |leader| {
        leader.receive_in(7, 2, Message::RequestVote { last: id(9, 9), transfer: true });
    }),
    ("an answer from a later term", |leader| leader.receive_in(7, 3, accepted(0))),
    ("no quorum", |leader| leader.tick(600)),
    ("a log that cannot be read", |leader| {
        let id = raft_core::FetchId(9);
        leader.step(Input::Fetched { id, result: Fetched::Failed });
    }),
];

/// When a leader steps down, each of its pending reads gets an outcome: the read is refused.
#[test]
fn pending_reads_are_refused_when_the_leader_steps_down() {
    for (end, happens) in ENDS {
        let mut leader = Replica::leader_of(3);
        let confirming = leader.read();
        leader.receive(3, Message::ReadIndex { context: 70 });
        let waiting = leader.read();
        leader.receive(3, Message::ReadIndex { context: 71 });
        leader.sent.clear();
        happens(&mut leader);
        let lost = |id| refused(id, ReadRefused::LostLeader);
        assert_eq!(reads(&mut leader), [confirming, waiting].map(lost), "{end}");
        if !leader.node.is_stopped() {
            let told = leader.sent_to(3);
            assert!(told.contains(&denied(70)) && told.contains(&denied(71)), "{end}: {told:?}");
        }
    }
}

/// A removed leader steps down within a call of `Node::drain`. The effects of the same call contain
/// the refusals of its pending reads.
#[test]
fn pending_reads_are_refused_when_a_removed_leader_retires() {
    let mut leader = Replica::leader_of(3);
    leader.change_to(&Configuration::new([2, 3].map(NodeId), [])).unwrap();
    leader.persist_all();
    for index in 2..4 {
        let id = leader.read();
        leader.receive(3, Message::ReadIndex { context: 70 + index });
        leader.sent.clear();
        leader.receive(2, accepted(index));
        leader.receive(3, accepted(index));
        leader.persist_all();
        if leader.node.role() == Role::Follower {
            assert_eq!(reads(&mut leader).last(), Some(&refused(id, ReadRefused::LostLeader)));
            assert!(leader.sent_to(3).contains(&denied(70 + index)), "{:?}", leader.sent_to(3));
        }
    }
    assert_eq!(leader.node.role(), Role::Follower, "the removed leader has stepped down");
}

/// A read sees every command that was acknowledged before the read was requested. This holds at
/// every node, voter or learner.
#[test]
fn read_at_any_node_sees_earlier_acknowledged_commands() {
    let members = Configuration::new([1, 2, 3].map(NodeId), [NodeId(4)]);
    let start = |id| Replica::start(Options::new(NodeId(id)), Disk::empty(members.clone()));
    let mut cluster = Cluster::new((1..=4).map(start));
    cluster.elect(1);
    cluster.run(100);
    for i in 0..10 {
        let proposed = cluster.at(1).propose(&i.to_string()).index;
        while cluster.at(1).node.commit() < proposed {
            cluster.deliver();
            (1..=4).for_each(|node| cluster.at(node).persist_all());
        }
        let asked: Vec<ReadId> = (1..=4).map(|node| cluster.at(node).read()).collect();
        cluster.settle();
        for (node, id) in (1..).zip(asked) {
            assert_eq!(reads(cluster.at(node)), [confirmed(id, proposed.0)], "at {node}");
        }
    }
}

/// When the maximum number of reads is pending, the leader refuses further ones. Each completed
/// read makes room for another.
#[test]
fn leader_limits_pending_reads_including_forwarded_ones() {
    let limits = Limits { reads_pending_max: 3, ..Limits::default() };
    let options = Options { limits, ..Options::new(NodeId(1)) };
    let mut leader = Replica::leader(options, Disk::empty(voters(3)));
    leader.read();
    leader.receive(2, Message::ReadIndex { context: 70 });
    leader.read();
    let under_way = round(&leader);
    leader.sent.clear();
    assert_eq!(leader.node.read_index(), Err(ReadError::Busy));
    leader.receive(2, Message::ReadIndex { context: 71 });
    let busy = Message::ReadIndexResponse { context: 71, outcome: ReadOutcome::Busy };
    assert_eq!(leader.sent_to(2), [busy]);
    answer(&mut leader, 3, under_way);
    assert_eq!(reads(&mut leader).len(), 1, "the round confirms the first read");
    leader.read();
    assert_eq!(leader.node.read_index(), Err(ReadError::Busy));
}

/// Node 5 has lost its disk. The change makes it a learner with its new disk (incarnation 7). In
/// the joint configuration, its answers must not count as those of the old voter 5.
#[test]
fn new_incarnation_does_not_confirm_reads_for_the_old_one() {
    let mut leader = Replica::leader_of(5);
    let wiped = Member::of_incarnation(NodeId(5), Incarnation(7), "");
    let target = Configuration::new([1, 2].map(NodeId), []).with_learner(wiped);
    leader.change_to(&target).unwrap();
    assert!(leader.node.configuration().is_joint());
    let id = leader.read();
    let round = round(&leader);
    let received = LogIndex(2);
    let message = Message::HeartbeatResponse { round, received };
    let incarnation = Incarnation(7);
    let from_5 = envelope(NodeId(5), NodeId(1), Term(1), message);
    leader.step(Input::Receive(Envelope { incarnation, ..from_5 }));
    answer(&mut leader, 2, round);
    assert_eq!(
        leader.node.counters().forgotten_incarnations,
        0,
        "the leader accepts the answer of the new incarnation"
    );
    assert_eq!(reads(&mut leader), [], "only two of the five old voters have answered");
    answer(&mut leader, 3, round);
    assert_eq!(reads(&mut leader), [confirmed(id, 1)]);
}

/// An acknowledgement of entries does not show that the follower still follows this leader, because
/// it may have been sent before the read arrived. Only an answer to the heartbeat round confirms
/// the read.
#[test]
fn an_acknowledgement_of_entries_confirms_no_read() {
    let mut leader = Replica::leader_of(3);
    leader.propose("a");
    let id = leader.read();
    let matched = LogIndex(2);
    for peer in [2, 3] {
        leader.receive(peer, Message::AppendResponse(AppendOutcome::Accepted { matched }));
    }
    assert_eq!(reads(&mut leader), []);
    let round = round(&leader);
    answer(&mut leader, 2, round);
    assert_eq!(reads(&mut leader), [confirmed(id, 1)]);
}

/// While node 1 was cut off, another leader was elected. Node 1 learns this from the first answer
/// to its heartbeats, and refuses the read.
#[test]
fn superseded_leader_confirms_no_read() {
    let mut cluster = Cluster::led_by_1(3);
    cluster.run(100);
    cluster.partition(&[1]);
    cluster.at(2).time_out();
    cluster.at(3).time_out();
    cluster.settle();
    let leader = *cluster.leaders().iter().find(|leader| **leader != 1).expect("another one");
    cluster.at(leader).propose("new");
    cluster.settle();
    let id = cluster.at(1).read();
    cluster.settle();
    assert_eq!(reads(cluster.at(1)), [], "node 1 has not learned of the new leader yet");
    cluster.heal();
    cluster.at(1).tick(100);
    cluster.settle();
    assert_eq!(reads(cluster.at(1)), [refused(id, ReadRefused::LostLeader)]);
}
