//! diss. §6.4.1 Using clocks to reduce messaging for read-only queries: leases.

use raft_core::{
    Configuration, Lease, LogIndex, Message, Node, NodeId, Options, ReadRefused, RestoreError,
    Role, Term, testing,
};

use super::diss_6_4::answer;
use crate::harness::*;

/// Leases that assume clocks without drift.
const EXACT: Lease = Lease { clock_drift_ppm: 0 };

fn with_lease(id: u64, lease: Lease) -> Options {
    Options { lease: Some(lease), ..Options::new(NodeId(id)) }
}

fn leader_of(count: u64, lease: Lease) -> Replica {
    Replica::leader(with_lease(1, lease), Disk::empty(voters(count))).counting_suspension()
}

/// Replica 1 of 3 with leases, after a restart in term 3.
fn restarted() -> Replica {
    Replica::start(with_lease(1, EXACT), Disk::with_log(voters(3), &[1], 3, 1))
}

/// Starts a round of heartbeats and returns its number.
fn start_round(leader: &mut Replica) -> u64 {
    leader.tick(100);
    leader.last_round(2).expect("the leader has sent a round")
}

/// Starts a round of heartbeats, which `peers` answer.
fn answered_round(leader: &mut Replica, peers: &[u64]) {
    let round = start_round(leader);
    peers.iter().for_each(|peer| answer(leader, *peer, round));
}

fn request_vote(transfer: bool) -> Message {
    Message::RequestVote { last: id(9, 9), transfer }
}

/// Returns for how many more milliseconds the leader can answer reads by its lease, if no follower
/// answers its heartbeats from now on.
fn lease_ms(leader: &mut Replica) -> u64 {
    let mut milliseconds = 0;
    while leader.node.read_by_lease().is_some() {
        leader.tick(1);
        milliseconds += 1;
    }
    milliseconds
}

/// "Once the leader's heartbeats were acknowledged by a majority of the cluster, it would extend its lease to start +
/// election timeout / clock drift bound, since the followers shouldn't time out before then."
#[test]
fn lease_starts_when_the_confirmed_round_was_sent() {
    for answered_after in [0, 1, 70] {
        let mut leader = leader_of(3, EXACT);
        let round = start_round(&mut leader);
        leader.tick(answered_after);
        assert_eq!(leader.node.read_by_lease(), None, "no follower has answered");
        answer(&mut leader, 2, round);
        assert_eq!(leader.node.read_by_lease(), Some(LogIndex(1)));
        assert_eq!(answered_after + lease_ms(&mut leader), 500);
    }
}

/// The lease allows for a slow clock of the leader and a fast clock of a voter. It lasts for the
/// election timeout times (1 - drift) / (1 + drift).
#[test]
fn the_lease_is_shorter_by_the_drift_of_both_clocks() {
    for (clock_drift_ppm, milliseconds) in
        [(1000, 500 * 999 / 1001), (100_000, 500 * 900 / 1100), (499_999, 500 * 500 / 1500)]
    {
        let mut leader = leader_of(3, Lease { clock_drift_ppm });
        answered_round(&mut leader, &[2]);
        let held = lease_ms(&mut leader);
        assert!((milliseconds..=milliseconds + 1).contains(&held), "{held} ms, {clock_drift_ppm}");
        // A voter that has answered a heartbeat votes for no other node for an election timeout.
        // The lease must end before that. `longest` is the limit for the lease: the voter's
        // election timeout as the leader's clock measures it in the worst case.
        let drift = f64::from(clock_drift_ppm) / 1e6;
        let longest = 500.0 / (1.0 + drift) * (1.0 - drift);
        assert!((held - 1) as f64 <= longest, "{held} ms, at most {longest}");
    }
}

#[test]
fn lease_is_renewed_by_each_round_that_a_majority_answers() {
    let mut leader = leader_of(5, EXACT);
    for _ in 0..20 {
        answered_round(&mut leader, &[2, 3]);
        assert_eq!(leader.node.read_by_lease(), Some(LogIndex(1)), "at {:?}", leader.now);
    }
    // From here on, only one follower answers. Together with the leader, these are two of five
    // nodes, so the lease is not extended.
    for passed in [100, 200, 300, 400] {
        answered_round(&mut leader, &[2]);
        assert_eq!(leader.node.read_by_lease(), Some(LogIndex(1)), "{passed} ms later");
    }
    leader.tick(99);
    assert!(leader.node.read_by_lease().is_some());
    leader.tick(1);
    assert_eq!(leader.node.read_by_lease(), None);
}

/// The lease begins when the leader starts a round of heartbeats, and not when the answers arrive.
/// A late answer to an earlier round never shortens the lease.
#[test]
fn late_answer_extends_the_lease_from_its_own_round() {
    let mut leader = leader_of(3, EXACT);
    let old = start_round(&mut leader);
    let new = start_round(&mut leader);
    answer(&mut leader, 2, old);
    leader.tick(50);
    answer(&mut leader, 3, new);
    answer(&mut leader, 2, old);
    assert_eq!(lease_ms(&mut leader), 450);
    let mut leader = leader_of(3, EXACT);
    let old = start_round(&mut leader);
    start_round(&mut leader);
    answer(&mut leader, 2, old);
    assert_eq!(lease_ms(&mut leader), 400);
}

/// A read starts a round of heartbeats too. Answers to this round extend the lease like those to a
/// periodic round.
#[test]
fn round_started_by_a_read_renews_the_lease() {
    let mut leader = leader_of(3, EXACT);
    leader.tick(10);
    leader.read();
    let round = leader.last_round(2).unwrap();
    answer(&mut leader, 3, round);
    assert_eq!(lease_ms(&mut leader), 500);
}

/// As long as no entry of the leader's own term is committed, the leader might not know all
/// committed entries. So it must not answer reads by a lease (diss. §6.4).
#[test]
fn no_lease_before_a_commit_in_the_leaders_own_term() {
    let disk = Disk::with_log(voters(3), &[1], 1, 1);
    let mut leader = Replica::start(with_lease(1, EXACT), disk).counting_suspension();
    leader.tick(500);
    leader.elect();
    leader.persist_all();
    answered_round(&mut leader, &[2, 3]);
    assert_eq!(leader.node.read_by_lease(), None);
    leader.receive(2, accepted(2));
    assert_eq!(leader.node.read_by_lease(), Some(LogIndex(2)));
}

#[test]
fn no_lease_without_the_option_or_leadership() {
    let mut leader = Replica::leader_of(3);
    answered_round(&mut leader, &[2]);
    assert_eq!(leader.node.read_by_lease(), None);
    let mut leader = leader_of(3, EXACT);
    answered_round(&mut leader, &[2]);
    leader.receive_in(7, 2, heartbeat(0, 1));
    assert_eq!(leader.node.read_by_lease(), None);
}

/// If the clock stands still while the machine is suspended, the leader cannot tell whether another
/// node has become leader since the previous tick. The answers that arrive after the suspension may
/// have been sent before it.
#[test]
fn lease_ends_at_next_tick_if_the_clock_may_stand_still() {
    let mut leader = Replica::leader(with_lease(1, EXACT), Disk::empty(voters(3)));
    let answered = start_round(&mut leader);
    answer(&mut leader, 2, answered);
    assert_eq!(leader.node.read_by_lease(), Some(LogIndex(1)));
    let open = start_round(&mut leader);
    assert_eq!(leader.node.read_by_lease(), None);
    leader.tick(1);
    for round in [answered, open] {
        answer(&mut leader, 2, round);
        answer(&mut leader, 3, round);
        assert_eq!(leader.node.read_by_lease(), None);
    }
}

#[test]
fn only_voter_holds_a_lease_without_answers() {
    let mut leader = leader_of(1, EXACT);
    leader.tick(100);
    assert_eq!(leader.node.read_by_lease(), Some(LogIndex(1)));
}

/// "If a leader initiates a leadership transfer, its lease must end": another node may be elected
/// before the lease would end.
#[test]
fn no_lease_for_the_rest_of_the_term_after_timeout_now() {
    let mut leader = leader_of(3, EXACT);
    leader.propose("a");
    leader.acknowledge_up_to(&[3], 2);
    answered_round(&mut leader, &[2]);
    leader.transfer(Some(2)).unwrap();
    assert_eq!(leader.node.read_by_lease(), Some(LogIndex(2)), "node 2 still lacks an entry");
    leader.receive(2, accepted(2));
    assert!(leader.sent_to(2).contains(&Message::TimeoutNow));
    assert_eq!(leader.node.read_by_lease(), None);
    // The transfer fails, and the leader stays the leader. But the TimeoutNow may still reach the
    // target at any later time, so the leader gets no new lease.
    for _ in 0..50 {
        answered_round(&mut leader, &[2, 3]);
        assert_eq!(leader.node.read_by_lease(), None);
    }
    assert_eq!((leader.node.role(), leader.node.transferring()), (Role::Leader, None));
    let asked = leader.read();
    let round = leader.last_round(2).unwrap();
    answer(&mut leader, 2, round);
    assert_eq!(
        leader.reads.pop().map(|read| read.id),
        Some(asked),
        "reads by heartbeat rounds still work"
    );
}

#[test]
fn a_leader_that_retires_has_no_lease() {
    let mut leader = leader_of(3, EXACT);
    answered_round(&mut leader, &[2]);
    leader.change_to(&Configuration::new([2, 3].map(NodeId), [])).unwrap();
    for index in 2..4 {
        leader.persist_all();
        leader.receive(2, accepted(index));
        leader.receive(3, accepted(index));
    }
    let told = leader.sent.iter().filter(|envelope| envelope.message == Message::TimeoutNow);
    assert_eq!((told.count(), leader.node.role()), (1, Role::Follower));
    assert_eq!(leader.node.read_by_lease(), None);
}

/// Before its restart, the node may have promised its leader to vote for no other node for an
/// election timeout. So it grants no vote until this time has passed.
#[test]
fn restarted_node_grants_no_vote_while_a_lease_may_run() {
    let mut replica = restarted();
    let pre_vote = Message::PreVote { campaign: Term(5), last: id(9, 9) };
    replica.tick(499);
    replica.receive(2, pre_vote.clone());
    let answer = |granted| Message::PreVoteResponse { campaign: Term(5), granted };
    assert_eq!(replica.sent_to(2), [answer(false)]);
    replica.receive_in(5, 3, request_vote(false));
    replica.persist_all();
    assert_eq!((replica.sent_to(3), replica.node.term()), (vec![], Term(3)));
    replica.tick(1);
    replica.receive(2, pre_vote);
    assert_eq!(replica.sent_to(2), [answer(false), answer(true)]);
    replica.receive_in(5, 3, request_vote(false));
    replica.persist_all();
    assert_eq!(replica.sent_to(3), [GRANTED]);
}

#[test]
fn restarted_node_does_not_campaign_while_a_lease_may_run() {
    for seed in 0..200 {
        for pre_vote in [false, true] {
            let options = Options { seed, pre_vote, ..with_lease(1, EXACT) };
            let mut replica = Replica::start(options, Disk::with_log(voters(3), &[1], 3, 1));
            replica.tick(499);
            assert_eq!((replica.node.role(), replica.sent.len()), (Role::Follower, 0), "{seed}");
        }
    }
}

/// With leases, a restarted node waits before it votes, because it may have promised a leader to
/// vote for no other node. A new node has made no such promise, and the only voter of a cluster can
/// have made it only to itself. So neither of them waits.
#[test]
fn new_node_and_only_voter_do_not_wait_for_a_lease() {
    let mut first = Replica::start(with_lease(1, EXACT), Disk::empty(voters(3)));
    first.receive_in(1, 2, request_vote(false));
    first.persist_all();
    assert_eq!(first.sent_to(2), [GRANTED]);
    let mut alone = Replica::start(with_lease(1, EXACT), Disk::with_log(voters(1), &[1], 3, 1));
    alone.persist_all();
    assert_eq!(alone.node.role(), Role::Leader);
    // Without leases, nodes make no promises, so a restarted node votes at once.
    let mut other = Replica::with_log(&[1], 3, 1);
    other.receive_in(4, 2, request_vote(false));
    other.persist_all();
    assert_eq!(other.sent_to(2), [GRANTED]);
}

/// With an answer to a heartbeat, the node promises the leader to vote for no other node for an
/// election timeout. After a crash, the node must be able to tell from its disk that it may have
/// made such a promise. With an empty disk, it would take itself for a new node. So it answers only
/// after a term is on its disk.
#[test]
fn heartbeat_answer_with_leases_waits_for_the_first_write() {
    let mut replica = Replica::start(with_lease(1, EXACT), Disk::empty(voters(3)));
    replica.receive_in(1, 2, heartbeat(0, 1));
    assert_eq!(replica.sent, [], "after a crash the node would pass for a new one");
    let mut crashed = Replica::start(with_lease(1, EXACT), replica.disk.clone());
    crashed.receive_in(2, 3, request_vote(false));
    crashed.persist_all();
    assert_eq!(crashed.sent_to(3), [GRANTED]);
    replica.persist();
    replica.receive_in(1, 2, heartbeat(0, 2));
    let round = 2;
    let received = LogIndex(0);
    assert_eq!(replica.sent_to(2), [Message::HeartbeatResponse { round, received }]);
    replica.crash();
    replica.receive_in(2, 3, request_vote(false));
    replica.persist_all();
    assert_eq!(replica.sent_to(3), []);
    // Once any term is durable, the node answers heartbeats at once, even if its current term is
    // not durable yet. Without leases, it never waits.
    replica.receive_in(8, 2, heartbeat(0, 3));
    assert_eq!(replica.sent_to(2).len(), 1);
    let mut replica = Replica::first_of(3);
    replica.receive_in(1, 2, heartbeat(0, 1));
    assert_eq!(replica.sent_to(2).len(), 1);
}

/// A node that has promised its leader to vote for no other node keeps this promise after it has
/// entered a later term.
#[test]
fn new_term_does_not_end_the_promise_to_a_lease_holder() {
    let later: [fn(&mut Replica); 3] = [
        |replica| replica.receive_in(5, 3, DENIED),
        |replica| {
            replica.receive_in(5, 3, Message::PreVoteResponse { campaign: Term(6), granted: false })
        },
        |replica| replica.receive_in(5, 3, request_vote(true)),
    ];
    for enter in later {
        let mut replica = Replica::start(with_lease(1, EXACT), Disk::empty(voters(5)));
        replica.receive_in(1, 2, heartbeat(0, 1));
        replica.persist_all();
        replica.tick(100);
        enter(&mut replica);
        replica.persist_all();
        assert_eq!(replica.node.term(), Term(5));
        replica.sent.clear();
        replica.tick(399);
        for term in [5, 6] {
            replica.receive_in(term, 4, request_vote(false));
            replica.persist_all();
        }
        assert_eq!((replica.sent_to(4), replica.node.term()), (vec![], Term(5)));
        replica.receive(4, Message::PreVote { campaign: Term(6), last: id(9, 9) });
        let answer = |granted| Message::PreVoteResponse { campaign: Term(6), granted };
        assert_eq!(replica.sent_to(4), [answer(false)]);
        replica.tick(1);
        replica.receive_in(6, 4, request_vote(false));
        replica.persist_all();
        assert_eq!(replica.sent_to(4).last(), Some(&GRANTED));
    }
}

/// A node has promised its leader to vote for no other node, but still votes for the target of a
/// leadership transfer. This is safe, because the leader gave up its lease before it told the
/// target to campaign (diss. §3.10, §4.2.3).
#[test]
fn vote_for_a_transfer_is_granted_during_a_lease() {
    let mut follower = Replica::start(with_lease(1, EXACT), Disk::empty(voters(3)));
    follower.receive_in(1, 2, heartbeat(0, 1));
    follower.persist_all();
    follower.receive_in(2, 3, request_vote(true));
    follower.persist_all();
    assert_eq!(follower.sent_to(3), [GRANTED]);
    let mut replica = restarted();
    replica.receive_in(4, 3, request_vote(true));
    replica.persist_all();
    assert_eq!(replica.sent_to(3), [GRANTED]);
}

#[test]
fn options_that_contradict_each_other_are_refused() {
    let refused = |options: Options| {
        let error = Node::new(options, Disk::empty(voters(3)).restored()).unwrap_err();
        let RestoreError::Options(problem) = error else { panic!("{error}") };
        problem
    };
    let no_check_quorum = Options { check_quorum: false, ..with_lease(1, EXACT) };
    assert!(refused(no_check_quorum).contains("check_quorum"));
    for clock_drift_ppm in [500_000, u32::MAX] {
        let options = with_lease(1, Lease { clock_drift_ppm });
        assert!(refused(options).contains("clock_drift_ppm"));
    }
    let write_stall_max = ms(499);
    assert!(
        refused(Options { write_stall_max, ..with_lease(1, EXACT) }).contains("write_stall_max")
    );
    let longest = with_lease(1, Lease { clock_drift_ppm: 499_999 });
    assert!(Node::new(longest, Disk::empty(voters(3)).restored()).is_ok());
}

/// A leader that is cut off still answers reads until its lease ends. The other nodes must not
/// elect a new leader before the lease has ended, even if all of them restart.
#[test]
fn no_lease_is_held_by_one_leader_while_another_leads() {
    for restarts in [false, true] {
        let mut cluster = testing::Cluster::default();
        for id in 1..=3 {
            cluster.add(with_lease(id, EXACT), voters(3));
        }
        assert!(cluster.elect(S1));
        cluster.pass(ms(300));
        assert!(cluster.node_mut(S1).read_by_lease().is_some());
        cluster.partition(&[S1]);
        if restarts {
            cluster.restart(S2);
            cluster.restart(S3);
        }
        let mut holds = Vec::new();
        while cluster.leaders().iter().all(|leader| *leader == S1) {
            holds.push(cluster.node_mut(S1).read_by_lease().is_some());
            cluster.pass(ms(50));
        }
        assert!(cluster.node_mut(S1).read_by_lease().is_none(), "{:?} lead", cluster.leaders());
        assert!(holds[0] && holds.len() >= 10, "it was elected after {} ms", 50 * holds.len());
    }
}

/// When the leader steps down, it refuses the pending read, so that the client can ask another
/// node.
#[test]
fn leader_without_quorum_refuses_reads_after_its_lease() {
    let mut leader = leader_of(3, EXACT);
    answered_round(&mut leader, &[2]);
    let asked = leader.read();
    leader.tick(500);
    leader.tick(100);
    assert_eq!((leader.node.role(), leader.node.read_by_lease()), (Role::Follower, None));
    assert_eq!(leader.reads.len(), 1);
    assert_eq!((leader.reads[0].id, leader.reads[0].index), (asked, Err(ReadRefused::LostLeader)));
}
