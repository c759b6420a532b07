//! Membership changes: which changes a node refuses, and which outcome it reports for a change that
//! it has started.

use std::assert_matches;

use raft_core::{
    ChangeError, ChangeFailed, Configuration, Effects, Input, Member, Node, NodeId, Options,
    RestoreError, Role,
};

use crate::harness::*;
use crate::members::*;

/// Returns whether the node's effects are empty, and the node's status.
fn effects_and_status(replica: &mut Replica) -> (bool, raft_core::Status) {
    let mut effects = Effects::default();
    replica.node.drain(&mut effects);
    (effects.is_empty(), replica.node.status())
}

/// Asserts that the node refuses `target`, and that the request has no effect later either.
fn assert_refused(replica: &mut Replica, target: &Configuration) -> ChangeError {
    let before = effects_and_status(replica);
    let error = replica.node.change_membership(target).expect_err("the change must be refused");
    assert_eq!(effects_and_status(replica), before, "{error}");
    replica.tick(100);
    assert!(replica.changes.is_empty() && replica.write.is_none());
    error
}

#[test]
fn follower_refuses_change_and_names_the_leader() {
    let mut follower = Replica::first_of(3);
    let target = configuration("1 2");
    let refused = assert_refused(&mut follower, &target);
    assert_eq!(refused, ChangeError::NotLeader { leader: None });
    follower.receive_in(1, 2, heartbeat(0, 1));
    follower.persist_all();
    let refused = assert_refused(&mut follower, &target);
    assert_eq!(refused, ChangeError::NotLeader { leader: Some(NodeId(2)) });
}

#[test]
fn a_second_change_is_refused_while_one_is_under_way() {
    let mut leader = Replica::leader_in("1 2 3");
    leader.change("1 2").unwrap();
    leader.persist_all();
    let configuration_in_force = configuration("1 2 <1 <2 <3");
    let refused = assert_refused(&mut leader, &configuration("1 3"));
    assert_eq!(refused, ChangeError::InProgress { configuration: configuration_in_force });
}

#[test]
fn change_is_refused_during_leadership_transfer() {
    let mut leader = Replica::leader_in("1 2 3");
    leader.transfer(Some(2)).unwrap();
    let refused = assert_refused(&mut leader, &configuration("1 3"));
    assert_eq!(refused, ChangeError::Transferring { to: NodeId(2) });
}

#[test]
fn invalid_targets_are_refused() {
    let voter = |id: u64| Member::of_incarnation(NodeId(id), raft_core::Incarnation(0), "");
    let both = Configuration::of_members([voter(1), voter(2)], [], [incarnated(2, 9)]);
    let far = Member { address: "x".repeat(Member::ADDRESS_BYTES_MAX + 1), ..voter(4) };
    let crowd = Configuration::new((1..=129).map(NodeId), []);
    let crowd_of_learners = Configuration::new([NodeId(1)], (2..=129).map(NodeId));
    let in_force = configuration("1 2 3");
    let invalid_envelopes = [
        configuration("1 2 <1"),
        configuration(""),
        configuration("+1 +2"),
        both,
        crowd,
        crowd_of_learners,
        in_force.with_learner(far.clone()),
        in_force.with_voter(far),
        in_force.with_voter(incarnated(1, 9)),
        in_force.with_voter(incarnated(2, 9)).with_voter(incarnated(3, 9)),
    ];
    for target in invalid_envelopes {
        let mut leader = Replica::leader_in("1 2 3");
        let refused = assert_refused(&mut leader, &target);
        assert_matches!(refused, ChangeError::Invalid(_), "{refused} of {target:?}");
        assert_eq!(leader.in_force(), "1 2 3");
    }
    // A configuration may have up to 128 members.
    let mut leader = Replica::leader_in("1 2 3");
    let most = Configuration::new([1, 2, 3].map(NodeId), (4..=128).map(NodeId));
    assert_eq!(leader.change_to(&most), Ok(()));
}

#[test]
fn change_to_current_configuration_appends_nothing() {
    let mut leader = Replica::leader_in("1 2 3 +4");
    leader.change("1 2 3 +4").unwrap();
    assert_eq!(leader.outcomes(), [Ok("1 2 3 +4".to_owned())]);
    assert_eq!(leader.node.last(), id(1, 1));
    let unnamed =
        |ids: &[u64]| ids.iter().map(|id| Member::new(NodeId(*id), "")).collect::<Vec<_>>();
    let same = Configuration::of_members(unnamed(&[1, 2, 3]), [], unnamed(&[4]));
    leader.change_to(&same).unwrap();
    assert_eq!(leader.outcomes(), [Ok("1 2 3 +4".to_owned())]);
    assert_eq!(leader.node.last(), id(1, 1));
}

#[test]
fn change_outcome_is_reported_once() {
    let mut leader = Replica::leader_in("1 2 3");
    leader.change("1 2").unwrap();
    for _ in 0..4 {
        leader.acknowledge(&[2]);
    }
    for _ in 0..10 {
        leader.tick(100);
        leader.acknowledge(&[2]);
    }
    assert_eq!(leader.outcomes(), [Ok("1 2".to_owned())]);
}

#[test]
fn change_fails_in_every_phase_when_leadership_is_lost() {
    let phases: [(&str, &str, &[u64]); 4] = [
        // In the first phase, the leader waits until an entry of its own term is committed. In the
        // second, it waits for node 4 to catch up. In the third, it is in the joint configuration.
        // In the last, it has left the joint configuration.
        ("1 2", "1 2 3", &[]),
        ("1 2 4", "1 2 3 +4", &[2]),
        ("1 2", "1 2 <1 <2 <3", &[2]),
        ("1 2", "1 2", &[2, 2]),
    ];
    for (target, known, acknowledged) in phases {
        let mut leader = Replica::candidate_in("1 2 3");
        leader.receive(2, GRANTED);
        leader.change(target).unwrap();
        for peer in acknowledged {
            leader.acknowledge(&[*peer]);
        }
        assert_eq!(leader.in_force(), known);
        leader.receive_in(9, 3, append(id(0, 0), vec![], 0));
        let configuration = configuration(known);
        assert_eq!(leader.changes, [Err(ChangeFailed::LostLead { configuration })]);
        // The next leader decides whether the change completes. New changes must go to that leader.
        assert_eq!(leader.change("1 2 3"), Err(ChangeError::NotLeader { leader: Some(NodeId(3)) }));
    }
}

/// A node has no connection to itself, so a driver should never report that this connection has
/// closed. If it does, the leader ignores the report.
#[test]
fn changing_leader_ignores_disconnect_from_itself() {
    let mut leader = Replica::leader_in("1 2 3");
    leader.change("1 2").unwrap();
    leader.step(Input::Disconnected(NodeId(1)));
    assert_eq!((leader.node.role(), leader.node.leader()), (Role::Leader, Some(NodeId(1))));
    leader.acknowledge(&[2]);
    leader.acknowledge(&[2]);
    assert_eq!(leader.outcomes(), [Ok("1 2".to_owned())]);
}

#[test]
fn misplaced_configurations_are_a_restore_error() {
    let disk = Disk::with_log(voters(3), &[1; 4], 1, 2);
    let started = |places: &[u64]| {
        let mut restored = disk.restored();
        restored.configurations = places.iter().map(|at| (index(*at), voters(2))).collect();
        Node::new(Options::new(NodeId(1)), restored).map(|node| members(node.configuration()))
    };
    assert_eq!(started(&[]), Ok("1 2 3".to_owned()));
    assert_eq!(started(&[1, 4]), Ok("1 2".to_owned()));
    for (places, misplaced) in [(vec![0], 0), (vec![5], 5), (vec![2, 2], 2), (vec![3, 1], 1)] {
        let error =
            RestoreError::MisplacedConfiguration { index: index(misplaced), last: id(1, 4) };
        assert_eq!(started(&places), Err(error), "{places:?}");
    }
}

#[test]
fn restart_restores_the_configurations_of_the_log() {
    let mut follower = Replica::first_of(3);
    let changes = vec![change_entry(1, 1, "1 2 3 +4"), entry(1, 2), change_entry(1, 3, "1 2")];
    follower.receive_in(1, 2, append(id(0, 0), changes, 0));
    follower.persist_all();
    follower.crash();
    assert_eq!((follower.in_force().as_str(), follower.commit()), ("1 2", 0));
    assert!(!follower.node.configuration_is_committed());
    // When the leader overwrites a configuration entry, the configuration before it is in force
    // again.
    follower.receive_in(2, 3, append(id(1, 1), vec![entry(2, 2)], 1));
    assert_eq!(follower.in_force(), "1 2 3 +4");
    assert!(follower.node.configuration_is_committed());
}

/// The same inputs in the same order give the same effects. The test compares all messages of a
/// cluster during membership changes.
#[test]
fn the_same_changes_give_the_same_messages() {
    let tell = || {
        let mut cluster = Cluster::in_configuration("1 2 3", &[4, 5]);
        let mut told = String::new();
        cluster.elect(1);
        for target in ["1 4 5", "2 3", "1 2 3 4 5"] {
            let leader = cluster.newest_leader();
            cluster.at(leader).change(target).unwrap();
            for _ in 0..40 {
                cluster.collect();
                told += &format!("{:?}\n", cluster.wire);
                cluster.deliver();
                for id in 1..=5 {
                    cluster.at(id).persist();
                    cluster.at(id).tick(20);
                }
            }
        }
        assert_eq!(cluster.in_force(1), "1 2 3 4 5");
        told
    };
    assert!(tell() == tell(), "two runs differ");
}

#[test]
fn address_of_the_greatest_length_is_accepted() {
    let far = Member { address: "x".repeat(Member::ADDRESS_BYTES_MAX), ..incarnated(4, 0) };
    assert_eq!(Replica::leader_of(3).change_to(&voters(3).with_learner(far)), Ok(()));
}

#[test]
fn learners_stay_while_a_new_voter_catches_up() {
    let mut leader = Replica::leader_in("1 2 3 +4");
    leader.change("1 2 3 5 +4").unwrap();
    assert_eq!(leader.in_force(), "1 2 3 +4 +5");
}

#[test]
fn configuration_counts_with_its_size_as_uncommitted() {
    let mut options = Options::new(NodeId(1));
    // This is the size of a configuration of four members, and of a command of one byte.
    options.limits.uncommitted_bytes_max = 192 + 65;
    let mut leader = Replica::leader(options, Disk::empty(voters(3)));
    leader.change("1 2 3 +4").unwrap();
    assert!(leader.node.propose("ab".into()).is_err());
    leader.propose("a");
}

#[test]
fn failed_change_names_the_voter_that_has_not_caught_up() {
    let options = Options { check_quorum: false, ..Options::new(NodeId(1)) };
    let mut leader = Replica::leader(options, Disk::empty(voters(3)));
    let target = voters(3).with_voter(incarnated(4, 0)).with_voter(Member::new(NodeId(5), ""));
    leader.change_to(&target).unwrap();
    leader.acknowledge(&[2, 4]);
    // The leader appends the incarnation of node 5, and this configuration is never committed.
    leader.receive(5, rejected(2, id(0, 0)));
    assert!(!leader.node.configuration_is_committed());
    leader.persist_all();
    leader.tick(60_000);
    let outcome = leader.changes.pop();
    assert_matches!(outcome, Some(Err(ChangeFailed::NotCaughtUp { id: NodeId(5), .. })));
}

fn leader_without_check_quorum(configuration: Configuration) -> Replica {
    let options = Options { check_quorum: false, ..Options::new(NodeId(1)) };
    let mut leader = Replica::start(options, Disk::empty(configuration));
    leader.elect();
    leader.acknowledge(&[2]);
    leader.acknowledge(&[2]);
    leader
}

#[test]
fn change_fails_at_its_deadline() {
    let mut unheard = leader_without_check_quorum(unnamed(&[1, 2, 3]));
    unheard.change_to(&unheard.node.configuration().with_voter(incarnated(3, 7))).unwrap();
    let mut unanswered = leader_without_check_quorum(voters(3));
    unanswered.node.change_membership_checked(&voters(2)).unwrap();
    unanswered.drain();
    for (mut leader, deadline_ms) in [(unheard, 60_000), (unanswered, 1_000)] {
        leader.persist_all();
        leader.tick(deadline_ms - 100);
        assert_eq!(leader.changes, []);
        leader.tick(100);
        assert_matches!(leader.changes[..], [Err(_)], "{:?}", leader.changes);
    }
}

#[test]
fn leader_gives_up_a_removed_node_after_four_timeouts() {
    let mut leader = leader_without_check_quorum(configuration("1 2 +3"));
    leader.change("1 2").unwrap();
    leader.acknowledge(&[2]);
    for (milliseconds, is_sent) in [(1_900, true), (100, false)] {
        leader.take_sent();
        leader.tick(milliseconds);
        assert_eq!(leader.last_round(3).is_some(), is_sent);
    }
}
