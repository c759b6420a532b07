//! The facts that a node tells its driver, and their texts.

use raft_core::{Entry, Incarnation, NodeId, Options, Vote};

use crate::harness::*;
use crate::members::unnamed;

#[test]
fn node_has_the_incarnation_of_its_disk() {
    let disk = Disk { incarnation: Incarnation(7), ..Disk::empty(unnamed(&[1, 2, 3])) };
    assert_eq!(Replica::start(Options::new(NodeId(1)), disk).node.incarnation(), Incarnation(7));
}

#[test]
fn tail_bytes_count_the_entries_in_memory() {
    let mut leader = Replica::leader_of(3);
    leader.propose("abc");
    assert_eq!(leader.node.tail_bytes(), 2 * Entry::OVERHEAD_BYTES + 3);
}

#[test]
fn leader_awaits_an_incarnation_until_the_peer_responds() {
    let mut node = Replica::start(Options::new(NodeId(1)), Disk::empty(unnamed(&[1, 2, 3])));
    assert!(!node.node.awaits_incarnation_of(NodeId(3)));
    node.elect();
    node.acknowledge_up_to(&[2], 1);
    assert!(!node.node.awaits_incarnation_of(NodeId(2)));
    assert!(node.node.awaits_incarnation_of(NodeId(3)));
}

#[test]
fn vote_shows_its_candidate_and_incarnation() {
    let vote = Vote { candidate: NodeId(2), incarnation: Incarnation(0xab) };
    assert_eq!(vote.to_string(), "node 2 (incarnation 00000000000000ab)");
}
