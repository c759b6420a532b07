//! Guards against a known fault: a node with a damaged log, or on an old copy of its disk, helps to
//! elect a leader that lacks acknowledged entries (Alagappan et al., FAST '18).

use std::time::Duration;

use raft_core::{
    Configuration, Effects, EntryId, Envelope, Incarnation, Input, LogIndex, Member, Message, Node,
    NodeId, Options, Restored, Role, Term,
};

use crate::harness::*;

/// Returns a cluster in which nodes 1 and 2 have committed entry 3, node 2 has lost it, and node 1
/// is down.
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

/// A recovery gives the node a new incarnation. The configuration entry that names this incarnation
/// can be among the lost entries.
#[test]
fn damaged_node_votes_although_its_log_names_its_former_self() {
    let with_own = |incarnation| {
        let own = Member::of_incarnation(NodeId(1), Incarnation(incarnation), "");
        Configuration::new([NodeId(2)], []).with_voter(own)
    };
    let mut restored = Restored::first_start(with_own(0));
    assert!(restored.terms.push(Term(1)));
    restored.hard_state.term = Term(1);
    restored.configurations.push((LogIndex(1), with_own(7)));
    let mut node = Node::new(Options::new(NodeId(1)), restored).unwrap();
    node.set_lost(id(2, 3));
    node.step(Input::Tick(Duration::from_mins(1)));
    let from = NodeId(2);
    let to = NodeId(1);
    let incarnation = Incarnation(0);
    let message = Message::PreVote { campaign: Term(4), last: id(2, 3) };
    let term = Term(3);
    node.step(Input::Receive(Envelope { from, incarnation, is_meant: true, to, term, message }));
    let mut effects = Effects::default();
    node.drain(&mut effects);
    let is_granted =
        |sent: &Envelope| matches!(sent.message, Message::PreVoteResponse { granted: true, .. });
    assert!(effects.messages.iter().any(is_granted), "{:?}", effects.messages);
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

/// Node 1 leads. Node 2 has acknowledged a command, and has restarted from an older copy of its disk.
/// The nodes `down` have missed the command.
fn after_old_copy(voters: u64, down: &[u64]) -> (Cluster, EntryId) {
    let mut cluster = Cluster::led_by_1(voters);
    cluster.run(300);
    let copy = cluster.at(2).disk.clone();
    down.iter().for_each(|id| cluster.kill(*id));
    let command = cluster.at(1).propose("acknowledged");
    cluster.settle();
    assert_eq!(cluster.at(1).node.commit(), command.index);
    cluster.kill(2);
    cluster.at(2).disk = copy;
    cluster.restart(2);
    cluster.run(100);
    for id in [1, 2] {
        assert_eq!(Vec::from_iter(cluster.at(id).node.forgetful()), [NodeId(2)], "at node {id}");
    }
    (cluster, command)
}

#[test]
fn forgetful_node_is_readmitted_without_an_election() {
    for voters in [3, 5] {
        let (mut cluster, command) = after_old_copy(voters, &[]);
        cluster.run(1_000);
        assert_eq!(cluster.terms(2), cluster.terms(1));
        assert_eq!(cluster.at(1).node.term(), command.term);
        assert!([1, 2].into_iter().all(|id| cluster.at(id).node.forgetful().count() == 0));
    }
}

#[test]
fn forgetful_node_does_not_count_or_vote() {
    let (mut cluster, command) = after_old_copy(3, &[3]);
    cluster.run(10_000);
    assert_eq!((cluster.at(1).node.commit(), cluster.leaders()), (command.index, vec![]));

    cluster.kill(1);
    cluster.restart(3);
    cluster.run(10_000);
    assert!(cluster.leaders().is_empty(), "a leader would lack the command");

    cluster.restart(1);
    cluster.run(10_000);
    assert!((1..=3).all(|id| cluster.at(id).applied_ids().contains(&command)));
    assert_eq!(cluster.at(2).node.forgetful().count(), 0);
}

#[test]
fn forgetful_one_of_two_voters_catches_up() {
    for leader_crashes in [false, true] {
        let (mut cluster, command) = after_old_copy(2, &[]);
        if leader_crashes {
            cluster.kill(1);
            cluster.restart(1);
        }
        cluster.run(10_000);
        assert!(cluster.at(2).applied_ids().contains(&command));
    }
}

#[test]
fn late_rejection_does_not_exclude_a_follower() {
    let (mut cluster, _) = after_old_copy(3, &[]);
    cluster.run(1_000);
    let last = cluster.at(1).node.last();
    cluster.at(1).receive(3, rejected(last.index.0 + 1, id(1, 1)));
    cluster.run(1_000);
    assert_eq!(cluster.at(1).node.last(), last);
}

#[test]
fn old_copy_with_longer_log_of_earlier_term_is_noticed() {
    let mut node = Replica::with_log(&[1; 9], 1, 1);
    node.receive_in(2, 2, heartbeat(3, 1));
    node.receive(2, append(id(2, 3), vec![], 3));
    node.tick(10_000);
    node.receive_in(3, 3, Message::RequestVote { last: id(2, 2), transfer: false });
    node.persist_all();
    assert_eq!((node.node.lost(), node.sent_to(3)), (Some(id(2, 3)), vec![DENIED]));
}

#[test]
fn leader_readmits_all_followers_if_all_forget() {
    let mut cluster = Cluster::of(3);
    let copies = [2, 3].map(|id| (id, cluster.at(id).disk.clone()));
    cluster.elect(1);
    let command = cluster.at(1).propose("acknowledged");
    cluster.run(300);
    for (id, copy) in copies {
        cluster.kill(id);
        cluster.at(id).disk = copy;
        cluster.restart(id);
    }
    cluster.run(10_000);
    assert!((1..=3).all(|id| cluster.at(id).applied_ids().contains(&command)));
}

/// A later leader may replace the repaired entries by older ones, since they were not committed.
#[test]
fn loss_is_over_once_the_repaired_log_is_durable() {
    let mut node = Replica::with_log(&[1], 3, 0);
    node.node.set_lost(id(2, 3));
    node.receive(2, append(id(1, 1), entries(1, &[2, 2]), 0));
    node.persist_all();
    node.receive_in(4, 3, append(id(1, 1), entries(1, &[1]), 0));
    assert_eq!((node.node.last(), node.node.lost()), (id(1, 2), None));
}
