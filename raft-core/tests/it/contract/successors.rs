//! A removed leader hands over, whatever its callers and its preferred successor do.

use raft_core::{Message, NodeId, ProposeError, Role};

use crate::harness::*;

/// Returns a leader whose removal is committed. Its preferred successor, node 2, lacks the last entry.
fn removed_leader() -> Replica {
    let mut leader = Replica::leader_of(3);
    leader.node.prefer_successor(Some(NodeId(2)));
    leader.change_to(&voters(3).without_member(NodeId(1))).unwrap();
    leader.receive(2, accepted(2));
    leader.receive(3, accepted(2));
    leader.propose("before the removal is committed");
    leader.acknowledge_up_to(&[2], 3);
    leader.receive(3, accepted(4));
    assert_eq!((leader.node.role(), leader.node.commit().0), (Role::Leader, 3));
    leader
}

#[test]
fn removed_leader_lets_its_successor_catch_up() {
    let mut leader = removed_leader();
    let refusal = Err(ProposeError::Transferring { to: NodeId(2) });
    assert_eq!(leader.node.propose("x".into()), refusal);
    leader.receive(2, accepted(4));
    assert!(leader.sent_to(2).contains(&Message::TimeoutNow));
    assert_eq!(leader.node.role(), Role::Follower);
}

#[test]
fn removed_leader_gives_up_on_a_stalled_successor() {
    let mut leader = removed_leader();
    for _ in 0..10 {
        assert_eq!(leader.node.role(), Role::Leader);
        leader.receive(2, accepted(3));
        leader.receive(3, accepted(4));
        leader.tick(100);
    }
    assert!(leader.sent_to(3).contains(&Message::TimeoutNow));
    assert_eq!(leader.node.role(), Role::Follower);
}
