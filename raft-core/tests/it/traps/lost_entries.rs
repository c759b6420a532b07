//! A node that has cut a damaged log helps to elect a leader without the acknowledged entries
//! (Alagappan et al., FAST '18).

use raft_core::{Configuration, Message, NodeId, Options, Role};

use crate::harness::*;

/// Nodes 1 and 2 have committed entry 3, and node 2 has lost it. Node 1 is down.
fn after_damage() -> Cluster {
    let mut cluster = Cluster::with_logs(&[&[1, 1, 1], &[1], &[1, 1]], 2, 0);
    cluster.at(2).node.set_lost(id(1, 3));
    cluster.kill(1);
    cluster
}

#[test]
fn nodes_without_lost_entry_elect_no_leader() {
    let mut cluster = after_damage();
    cluster.run(10_000);
    assert!(cluster.leaders().is_empty());
    assert_eq!(cluster.at(2).node.lost(), Some(id(1, 3)));
}

#[test]
fn damaged_node_elects_node_that_has_its_entries() {
    let mut cluster = after_damage();
    cluster.kill(3);
    cluster.restart(1);
    cluster.run(10_000);
    assert_eq!(cluster.terms(2)[..3], [1, 1, 1]);
    assert_eq!(cluster.at(2).node.lost(), None);

    cluster.kill(1);
    cluster.restart(3);
    cluster.run(10_000);
    assert_eq!(cluster.leaders(), [2], "the repaired node can lead");
}

#[test]
fn node_that_lost_whole_log_votes_as_with_that_log() {
    for (last, answer) in [(id(1, 9), DENIED), (id(2, 2), DENIED), (id(2, 3), GRANTED)] {
        let mut voter =
            Replica::start(Options::new(NodeId(1)), Disk::empty(Configuration::default()));
        voter.node.set_lost(id(2, 3));
        voter.receive_in(4, 2, Message::RequestVote { last, transfer: false });
        voter.persist_all();
        assert_eq!(voter.sent_to(2), [answer], "{last}");
        assert!(voter.sent.iter().all(|envelope| !envelope.is_meant));
    }
}

#[test]
fn damaged_node_starts_no_election() {
    let mut node = Replica::with_log(&[1], 2, 0);
    node.node.set_lost(id(1, 2));
    node.tick(10_000);
    node.receive(2, Message::TimeoutNow);
    node.persist_all();
    assert_eq!((node.node.role(), node.sent_to(3)), (Role::Follower, vec![]));
}
