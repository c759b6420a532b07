//! Elections, terms, and nodes that have lost their disks.

use raft_core::{
    Configuration, Input, Lease, LogIndex, Message, Node, NodeId, Options, Replication,
    RestoreError, Role, Term, testing,
};

use crate::harness::*;

/// A node must not send a vote before it is durable (paper, Fig. 2).
#[test]
fn vote_is_not_sent_if_the_node_crashes_before_its_write() {
    let mut replica = Replica::first_of(3);
    replica.receive_in(7, 2, Message::RequestVote { last: id(0, 0), transfer: false });
    assert_eq!(replica.sent, []);
    replica.crash();
    replica.receive_in(7, 3, Message::RequestVote { last: id(0, 0), transfer: false });
    replica.persist();
    assert_eq!((replica.sent_to(2), replica.sent_to(3)), (vec![], vec![GRANTED]));
}

/// After a crash, a node must not vote again in the same term (paper, Fig. 2).
#[test]
fn node_does_not_vote_twice_in_a_term_after_a_crash() {
    let mut replica = Replica::first_of(3);
    replica.receive_in(7, 2, Message::RequestVote { last: id(0, 0), transfer: false });
    replica.persist();
    replica.crash();
    replica.receive_in(7, 3, Message::RequestVote { last: id(9, 9), transfer: false });
    replica.persist_all();
    assert_eq!(replica.sent_to(3), [DENIED]);
    replica.receive_in(7, 2, Message::RequestVote { last: id(0, 0), transfer: false });
    assert_eq!(replica.sent_to(2), [GRANTED], "the same vote may be given again");
}

/// A fault in NuRaft (#134): a node grants a pre-vote although the candidate's log lacks entries.
#[test]
fn lagging_candidate_gets_no_pre_vote_and_raises_no_term() {
    let mut cluster = Cluster::with_logs(&[&[1, 1], &[1, 1], &[1]], 1, 0);
    cluster.dead.insert(1);
    for _ in 0..20 {
        cluster.at(3).time_out();
        cluster.settle();
        assert_ne!(cluster.at(3).node.role(), Role::Leader);
    }
    assert_eq!((cluster.at(2).node.term(), cluster.at(3).node.term()), (Term(1), Term(1)));
    cluster.elect(2);
}

/// A fault in hashicorp/raft (PR 609): a granted pre-vote counts as contact with a leader.
#[test]
fn granted_pre_vote_does_not_postpone_the_next_election() {
    let mut replica = Replica::first_of(3);
    let due = replica.node.next_tick();
    replica.tick(100);
    let campaign = replica.node.term().next();
    replica.receive(2, Message::PreVote { campaign, last: id(0, 0) });
    assert_eq!(replica.sent_to(2), [Message::PreVoteResponse { campaign, granted: true }]);
    assert_eq!(replica.node.next_tick(), due);
    assert_eq!(replica.node.leader(), None);
}

/// A fault in openraft (#1796): a node in a later term rejects a pre-vote, but the candidate does
/// not learn that term from the answer. So the cluster never gets a leader.
#[test]
fn rejected_pre_vote_carries_the_higher_term() {
    // Node 3 has the highest term and a shorter log. Node 1 is dead.
    let logs: [&[u64]; 3] = [&[1, 1], &[1, 1], &[1]];
    let mut cluster = Cluster::with_logs(&logs, 1, 0);
    cluster.at(3).disk.hard_state.term = Term(10);
    cluster.restart(3);
    cluster.dead.insert(1);
    cluster.at(2).time_out();
    cluster.settle();
    assert_eq!(cluster.at(2).node.term(), Term(10));
    cluster.elect(2);
    cluster.run(300);
    assert_eq!(cluster.terms(3), cluster.terms(2));
}

/// Faults in etcd (#8501) and raft-rs (#42 and #84): if some nodes use PreVote or CheckQuorum and
/// others do not, they cannot elect a leader.
#[test]
fn nodes_with_mixed_settings_find_a_leader_again() {
    let settings = [(false, false), (false, true), (true, false), (true, true)];
    for combination in 0..64 {
        let options = |node: u64| {
            let mut rest = combination;
            for _ in 1..node {
                rest /= settings.len();
            }
            let (pre_vote, check_quorum) = settings[rest % settings.len()];
            let id = NodeId(node);
            Options { pre_vote, check_quorum, ..Options::new(id) }
        };
        let mut cluster = testing::Cluster::default();
        for id in 1..=3 {
            cluster.add(options(id), voters(3));
        }
        cluster.pass(ms(5000));
        let first = cluster.leaders();
        assert_eq!(first.len(), 1, "settings {combination}");
        // A follower is cut off, and comes back with the term that it has reached in the meantime.
        let other = NodeId(first[0].0 % 3 + 1);
        cluster.partition(&[other]);
        cluster.pass(ms(10_000));
        cluster.heal();
        cluster.pass(ms(10_000));
        assert_eq!(cluster.leaders().len(), 1, "settings {combination}");
        let leader = cluster.leaders()[0];
        let id = cluster.node_mut(leader).propose("x".into()).unwrap();
        cluster.pass(ms(1000));
        for node in (1..=3).map(NodeId) {
            assert!(cluster.node(node).commit() >= id.index, "settings {combination}");
        }
    }
}

/// Faults in etcd (#8501) and raft-rs (#42 and #84): nodes with mixed settings cannot elect a
/// leader. Here the followers lose their connections to the leader, first while it is alive and
/// then because it has died.
#[test]
fn nodes_with_mixed_settings_elect_a_leader_after_disconnects() {
    let settings = [(false, false), (false, true), (true, false), (true, true)];
    for combination in 0..128 {
        let lease = (combination >= 64).then_some(Lease { clock_drift_ppm: 1000 });
        let options = |node: u64| {
            let setting = (combination % 64) >> (2 * (node - 1)) & 3;
            let (pre_vote, check_quorum) = settings[setting];
            let check_quorum = check_quorum || lease.is_some();
            Options { pre_vote, check_quorum, lease, ..Options::new(NodeId(node)) }
        };
        let start = |id| Replica::start(options(id), Disk::empty(voters(3)));
        let mut cluster = Cluster::new((1..=3).map(start));
        cluster.run(5000);
        let first = cluster.leaders()[0];
        let term = cluster.at(first).node.term();
        let others = [first % 3 + 1, (first + 1) % 3 + 1];
        for other in others {
            cluster.at(other).step(Input::Disconnected(NodeId(first)));
            cluster.run(500);
        }
        let found = (cluster.leaders(), cluster.at(first).node.term());
        assert_eq!(
            found,
            (vec![first], term),
            "settings {combination}: the live leader was deposed"
        );
        cluster.kill(first);
        for other in others {
            cluster.at(other).step(Input::Disconnected(NodeId(first)));
        }
        cluster.run(10_000);
        assert_eq!(cluster.leaders().len(), 1, "settings {combination}");
        cluster.restart(first);
        cluster.run(2000);
        let leader = cluster.leaders()[0];
        let id = cluster.at(leader).propose("x");
        cluster.run(1000);
        for node in 1..=3 {
            assert!(cluster.at(node).node.commit() >= id.index, "settings {combination}");
        }
    }
}

/// A fault in etcd (#8501): only one node can win an election, because its log is the longest. But
/// this node has the lowest term, so the cluster never gets a leader.
#[test]
fn only_electable_node_wins_despite_the_lowest_term() {
    let mut cluster = Cluster::with_logs(&[&[1, 1, 1], &[1], &[1]], 1, 0);
    for (node, term) in [(2, 5), (3, 9)] {
        cluster.at(node).disk.hard_state.term = Term(term);
        cluster.restart(node);
    }
    cluster.dead.insert(2);
    cluster.run(10_000);
    assert_eq!(cluster.leaders(), [1]);
}

/// A fault in openraft (commit a48a3282): a node that has voted for itself also votes for another
/// candidate of the same term.
#[test]
fn candidate_denies_its_vote_to_others_in_its_term() {
    let mut replica = Replica::start(no_pre_vote(), Disk::empty(voters(3)));
    replica.time_out();
    replica.persist();
    replica.sent.clear();
    replica.receive(2, Message::RequestVote { last: id(0, 0), transfer: false });
    assert_eq!(replica.sent_to(2), [DENIED]);
    assert_eq!(replica.node.role(), Role::Candidate);
}

/// A fault in openraft (commit a48a3282): a voter compares the last entries of two logs by their
/// index alone, or by their term alone.
#[test]
fn votes_compare_the_last_term_before_the_log_length() {
    for (last, granted) in [
        (id(1, 99), false),
        (id(2, 2), false),
        (id(2, 3), true),
        (id(2, 4), true),
        (id(3, 1), true),
    ] {
        let mut replica = Replica::with_log(&[1, 2, 2], 3, 0);
        replica.receive_in(4, 2, Message::RequestVote { last, transfer: false });
        replica.persist_all();
        assert_eq!(replica.sent_to(2), [vote_response(granted)], "{last}");
        let campaign = Term(5);
        replica.sent.clear();
        replica.receive_in(4, 3, Message::PreVote { campaign, last });
        assert_eq!(replica.sent_to(3), [Message::PreVoteResponse { campaign, granted }]);
    }
}

/// A fault in etcd (#10998): a node that has become a voter refuses to vote, because its own log
/// still says that it is a learner.
#[test]
fn a_node_that_thinks_itself_a_learner_grants_its_vote() {
    let configuration = Configuration::new([NodeId(2), NodeId(3)], [NodeId(1)]);
    let mut learner = Replica::start(Options::new(NodeId(1)), Disk::empty(configuration));
    learner.receive_in(7, 2, Message::RequestVote { last: id(0, 0), transfer: false });
    learner.persist();
    assert_eq!(learner.sent_to(2), [GRANTED]);
}

/// A problem that diss. §4.2.3 describes: a node that was removed, or never was a voter, starts
/// elections and so disrupts the cluster.
#[test]
fn a_learner_never_campaigns() {
    let configuration = Configuration::new([NodeId(2), NodeId(3)], [NodeId(1)]);
    let mut learner = Replica::start(Options::new(NodeId(1)), Disk::empty(configuration));
    for _ in 0..100 {
        learner.tick(1000);
    }
    assert_eq!((learner.sent.len(), learner.node.term()), (0, Term(0)));
    assert_eq!(learner.node.role(), Role::Follower);
}

/// A problem that diss. §4.2.3 describes: a server that no longer gets heartbeats starts elections,
/// which depose the leader.
#[test]
fn a_request_for_a_vote_does_not_depose_a_leader_that_is_heard() {
    let mut cluster = Cluster::led_by_1(3);
    cluster.run(300);
    let term = cluster.at(1).node.term();
    for node in [1, 2, 3] {
        let replica = cluster.at(node);
        replica.receive_in(
            term.0 + 5,
            99,
            Message::RequestVote { last: id(9, 99), transfer: false },
        );
        assert_eq!(replica.node.term(), term);
        assert_eq!(replica.sent_to(99), []);
    }
    cluster.run(1000);
    assert_eq!(cluster.leaders(), [1]);
}

/// A fault in openraft (commit 4490c678): a leader that is told to campaign gives up its own
/// leadership.
#[test]
fn a_leader_with_a_quorum_never_campaigns() {
    let mut cluster = led_by_s1(3);
    let term = cluster.node(S1).term();
    cluster.pass(ms(20_000));
    assert_eq!((cluster.leaders(), cluster.node(S1).term()), (vec![S1], term));
}

/// A fault in openraft (#1467): the status still shows a leader that is dead.
#[test]
fn status_shows_no_leader_that_is_no_longer_heard() {
    let learner = Configuration::new([1, 2, 3].map(NodeId), [S4]);
    let mut cluster = testing::Cluster::default();
    for id in 1..=4 {
        cluster.add(Options::new(NodeId(id)), learner.clone());
    }
    assert!(cluster.elect(S1));
    cluster.pass(ms(300));
    let shown = |cluster: &testing::Cluster, ids: &[NodeId]| -> Vec<Option<NodeId>> {
        ids.iter().map(|id| cluster.node(*id).status().leader).collect()
    };
    assert_eq!(shown(&cluster, &[S1, S2, S3, S4]), [Some(S1); 4]);
    // Now no node reaches any other. Nodes 2 to 4 hear no leader, and the leader gets no answers.
    cluster.partition(&[S1]);
    cluster.partition(&[S3]);
    cluster.partition(&[S4]);
    cluster.pass(ms(1500));
    assert_eq!(shown(&cluster, &[S1, S2, S3, S4]), [None; 4]);
    assert_eq!(cluster.leaders(), []);
}

/// A fault in openraft (#898): after a follower has lost its disk, the leader or the follower
/// panics with `commit out of range`.
#[test]
fn wiped_follower_causes_no_panic_and_gets_no_commit_index() {
    let mut cluster = Cluster::led_by_1(3);
    for i in 0..10 {
        cluster.at(1).propose(&i.to_string());
    }
    cluster.run(1000);
    assert_eq!(cluster.at(3).node.commit(), LogIndex(11));
    cluster.at(3).disk = Disk::empty(voters(3));
    cluster.restart(3);
    for _ in 0..20 {
        cluster.tick(50);
        for _ in 0..20 {
            cluster.deliver();
            cluster.at(3).persist_all();
        }
    }
    assert_eq!(cluster.leaders(), [1]);
    let wiped = &cluster.at(3).node;
    assert_eq!((wiped.commit(), wiped.last().index), (LogIndex(0), LogIndex(0)));
}

/// The last record of a follower's log was damaged, and its storage has removed it. The follower
/// had acknowledged this record, so the leader must notice the loss, even if no new command
/// arrives.
#[test]
fn follower_gets_acknowledged_entries_again_that_it_has_lost() {
    for has_new_commands in [false, true] {
        let mut cluster = Cluster::led_by_1(3);
        for i in 0..5 {
            cluster.at(1).propose(&i.to_string());
            cluster.settle();
        }
        cluster.run(200);
        cluster.kill(2);
        for _ in 0..2 {
            cluster.at(2).disk.entries.pop();
        }
        let last = cluster.at(2).disk.last().index;
        let hard_state = &mut cluster.at(2).disk.hard_state;
        hard_state.commit = hard_state.commit.min(last);
        cluster.restart(2);
        if has_new_commands {
            cluster.at(1).propose("new");
        }
        cluster.run(500);
        let leader = cluster.at(1).disk.clone();
        let follower = &cluster.at(2).disk;
        assert!(follower.last().index > last);
        assert_eq!(follower.entries, leader.entries);
        assert_eq!(cluster.at(1).peer(2).matched, leader.last().index);
    }
}

/// A follower that has lost its disk rejects every message with entries. The leader must not answer
/// each rejection at once with the next message. It sends the next one only after the follower has
/// answered a heartbeat.
#[test]
fn follower_with_lost_entries_is_probed_once_a_heartbeat() {
    let mut leader = Replica::leader_of(3);
    leader.propose("a");
    leader.acknowledge_up_to(&[2, 3], 2);
    leader.propose("b");
    leader.tick(100);
    let round = leader.last_round(3).unwrap();
    leader.receive(3, Message::HeartbeatResponse { round, received: LogIndex(0) });
    let mut asked = 0;
    for _ in 0..100 {
        leader.sent.clear();
        leader.receive(3, rejected(2, id(0, 0)));
        asked += leader.appends_to(3).len();
    }
    assert_eq!(leader.peer(3).replication, Replication::Probe);
    assert!(asked <= 1, "{asked} messages without a heartbeat");
    leader.tick(100);
    let round = leader.last_round(3).unwrap();
    leader.sent.clear();
    leader.receive(3, Message::HeartbeatResponse { round, received: LogIndex(0) });
    // The commit of entry 4 readmits the follower.
    assert_eq!(leader.appends_to(3), [[3, 4]], "the next heartbeat answer triggers a probe");
}

/// A problem from TigerBeetle's recovery notes: a node that has lost its data starts as if it were
/// new. In general, only the caller can tell a lost disk from a new one. But if the disk has a
/// commit index and no log, the node itself can tell that the log is lost.
#[test]
fn a_disk_without_a_log_but_with_a_commit_index_is_refused() {
    let mut disk = Disk::empty(voters(3));
    disk.hard_state.commit = LogIndex(7);
    let error = Node::new(Options::new(NodeId(1)), disk.restored()).unwrap_err();
    assert_eq!(error, RestoreError::CommitBeyondLog { last: id(0, 0), commit: LogIndex(7) });
}

/// Without PreVote, a node that does not know of a new voter can always enter the next term before
/// that voter does. If only the new voter can win, and it needs this node's vote, no leader is ever
/// elected (§5.2, §6).
#[test]
fn lagging_candidate_lets_unknown_voter_go_first() {
    let mut node = Replica::start(no_pre_vote(), Disk::with_log(voters(2), &[1], 1, 0));
    node.time_out();
    node.persist_all();
    let request = Message::RequestVote { last: id(1, 2), transfer: false };
    node.receive_in(2, 3, request.clone());
    node.tick(999);
    node.receive_in(3, 3, request);
    node.persist_all();
    assert_eq!(node.sent_to(3), [DENIED, GRANTED]);
}

/// Returns how long it takes until this node starts an election in a new term.
fn milliseconds_until_campaign(mut node: Replica) -> Option<u64> {
    let term = node.node.term();
    (1..2_000).find(|_| {
        node.tick(1);
        node.node.term() > term
    })
}

#[test]
fn other_refused_candidates_postpone_no_election() {
    let own = voted(1);
    let other = voted(2);
    // Node 2 is a voter, and node 3 is unknown.
    for (vote, from, last) in [(own, 2, id(1, 2)), (own, 3, id(1, 1)), (other, 3, id(1, 2))] {
        let start = || {
            let mut disk = Disk::with_log(voters(2), &[1], 2, 0);
            disk.hard_state.vote = Some(vote);
            Replica::start(no_pre_vote(), disk)
        };
        let mut node = start();
        node.receive(from, Message::RequestVote { last, transfer: false });
        assert_eq!(node.sent_to(from), [DENIED]);
        assert_eq!(milliseconds_until_campaign(node), milliseconds_until_campaign(start()));
    }
}

#[test]
fn late_refusal_does_not_take_back_a_vote() {
    let mut node = Replica::candidate_in("1 2 3 4 5");
    node.receive(2, GRANTED);
    node.receive(2, DENIED);
    node.receive(3, GRANTED);
    assert_eq!(node.node.role(), Role::Leader);
}

/// If both rivals gave up their pre-votes, neither would ask for votes.
#[test]
fn preferred_rival_goes_on_after_it_grants_a_pre_vote() {
    let mut node = Replica::first_in(3, "1 2 3");
    node.time_out();
    node.tick(100);
    node.take_sent();
    node.receive_in(0, 2, Message::PreVote { campaign: Term(1), last: id(0, 0) });
    let grant = Message::PreVoteResponse { campaign: Term(1), granted: true };
    assert!(node.sent_to(2).contains(&grant));
    assert_eq!(node.node.role(), Role::PreCandidate);
}

/// Other nodes ignore messages of the greatest term.
#[test]
fn node_does_not_campaign_for_the_greatest_term() {
    let mut node = Replica::with_log(&[], u64::MAX - 1, 0);
    node.tick(10_000);
    assert_eq!(node.node.role(), Role::Follower);
}
