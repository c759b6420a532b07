//! diss. §6.2 Routing requests to the leader: CheckQuorum.

use raft_core::{LogIndex, Message, NodeId, Options, ProposeError, Role, Term};

use crate::harness::*;

/// "A leader in Raft steps down if an election timeout elapses without a successful round of heartbeats to a majority
/// of its cluster."
#[test]
fn leader_steps_down_after_election_timeout_without_quorum() {
    let mut leader = Replica::leader_of(5);
    // Only one follower answers. Together with the leader, these are two of five nodes, which is no
    // majority.
    let mut elapsed = 0;
    while leader.node.role() == Role::Leader {
        leader.tick(100);
        elapsed += 100;
        let round = leader.last_round(2).unwrap_or(0);
        leader.receive(2, Message::HeartbeatResponse { round, received: LogIndex(1) });
        assert!(elapsed <= 600, "it still leads");
    }
    assert!(elapsed >= 500, "after {elapsed} ms");
    assert_eq!((leader.node.role(), leader.node.term()), (Role::Follower, Term(1)));
    let refused = leader.node.propose("x".into());
    assert_eq!(
        refused,
        Err(ProposeError::NotLeader { leader: None }),
        "the client may go elsewhere"
    );
}

#[test]
fn a_leader_that_hears_a_majority_does_not_step_down() {
    let mut leader = Replica::leader_of(5);
    for i in 0..100 {
        leader.sent.clear();
        leader.tick(100);
        // In each interval, one follower answers the heartbeat, and another one acknowledges
        // entries. Either answer shows that its sender still hears this leader.
        let round = leader.last_round(2).unwrap();
        leader.receive(2 + i % 4, Message::HeartbeatResponse { round, received: LogIndex(1) });
        leader.receive(2 + (i + 1) % 4, accepted(1));
        assert_eq!(leader.node.role(), Role::Leader);
    }
}

/// Only the learners answer this leader. They do not count for a majority, so the leader steps
/// down.
#[test]
fn learners_do_not_keep_a_leader_in_office() {
    let members = raft_core::Configuration::new([1, 2, 3].map(NodeId), [4, 5].map(NodeId));
    let mut leader = Replica::leader(Options::new(NodeId(1)), Disk::empty(members));
    for _ in 0..10 {
        leader.tick(100);
        for learner in [4, 5] {
            leader.receive_in(1, learner, accepted(1));
        }
    }
    assert_eq!(leader.node.role(), Role::Follower);
}

/// After a pause of the process, the driver reports the current time first, and only then the
/// messages that have arrived. So the leader steps down before it handles any message.
#[test]
fn paused_leader_steps_down_before_it_handles_messages() {
    let mut leader = Replica::leader_of(3);
    leader.tick(10_000);
    assert_eq!(leader.node.role(), Role::Follower);
}

#[test]
fn the_only_voter_never_steps_down() {
    let mut leader = Replica::leader_of(1);
    leader.tick(100_000);
    assert_eq!(leader.node.role(), Role::Leader);
}

#[test]
fn without_check_quorum_a_leader_stays() {
    let options = Options { check_quorum: false, ..Options::new(NodeId(1)) };
    let mut leader = Replica::leader(options, Disk::empty(voters(3)));
    leader.tick(100_000);
    assert_eq!(leader.node.role(), Role::Leader);
}

/// The majority side of the partition elects another leader. When the partition ends, the old
/// leader follows the new one.
#[test]
fn leader_in_a_minority_partition_steps_down() {
    let mut cluster = led_by_s1(5);
    cluster.pass(ms(300));
    cluster.partition(&[S1, S2]);
    cluster.node_mut(S1).propose("lost".into()).unwrap();
    cluster.pass(ms(5000));
    assert_ne!(cluster.node(S1).role(), Role::Leader);
    let leader = cluster.leaders()[0];
    assert!([S3, S4, S5].contains(&leader));
    cluster.node_mut(leader).propose("kept".into()).unwrap();
    cluster.pass(ms(300));
    cluster.heal();
    cluster.pass(ms(5000));
    for node in (1..=5).map(NodeId) {
        assert_eq!(text(cluster.applied(node)), "- - kept", "at {node}");
        assert_eq!(cluster.node(node).leader(), Some(leader));
    }
}
