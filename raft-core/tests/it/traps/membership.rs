//! Membership changes and their consequences.

use std::assert_matches;

use raft_core::{
    ChangeError, Configuration, Incarnation, Input, Member, Message, Node, NodeId, Options,
    Payload, RestoreError, Restored, Role, SnapshotMeta, TransferError,
};

use crate::harness::*;
use crate::members::*;

/// A fault in single-server changes that Ongaro reported in 2015: starting from the same
/// configuration, two leaders each add or remove one server, and their quorums do not overlap. This
/// library avoids the fault: a leader first commits an entry of its own term, and then uses a joint
/// configuration.
#[test]
fn changes_of_two_leaders_cannot_both_be_committed() {
    let mut cluster = Cluster::led_by_1_in("1 2 3 4", &[5]);
    cluster.partition(&[1, 5]);
    // The change reaches only the first leader and its new server.
    cluster.at(1).change("1 2 3 4 5").unwrap();
    cluster.at(1).persist_all();
    cluster.run(1_500);
    let second = cluster.newest_leader();
    cluster.change(second, "2 3 4");
    let committed = cluster.at(second).applied_ids();
    assert_eq!(cluster.in_force(second), "2 3 4");
    assert_eq!(cluster.at(1).commit(), 1, "1 and 5 are no quorum");
    cluster.heal();
    cluster.run(3_000);
    let leader = cluster.newest_leader();
    let applied = cluster.at(leader).applied_ids();
    assert!(applied.starts_with(&committed));
}

/// A fault in raft-rs and openraft (PR 1871): if the leader fails during a change, the joint
/// configuration stays in force for ever.
#[test]
fn next_leader_completes_an_interrupted_change() {
    for deliveries in 0..12 {
        let mut cluster = Cluster::led_by_1_in("1 2 3", &[4, 5]);
        cluster.change(1, "1 2 3 +4 +5");
        cluster.at(1).change("3 4 5").unwrap();
        let mut was_joint = cluster.at(1).node.configuration().is_joint();
        for _ in 0..deliveries {
            cluster.deliver_and_persist();
            was_joint |= cluster.replicas.values().any(|r| r.node.configuration().is_joint());
        }
        cluster.kill(1);
        cluster.run(5_000);
        let leader = cluster.newest_leader();
        let expected = if was_joint { "3 4 5" } else { "1 2 3 +4 +5" };
        let in_force = cluster.in_force(leader);
        assert!(in_force == expected || in_force == "1 2 3 +4 +5", "{deliveries}: {in_force}");
        assert!(cluster.at(leader).node.configuration_is_committed());
        cluster.at(leader).propose("x");
        cluster.settle();
        assert!(text(&cluster.at(leader).applied).ends_with('x'));
    }
}

/// A fault in etcd (#11038): a removed leader does not step down.
#[test]
fn removed_leader_is_replaced_without_an_election_timeout() {
    let mut cluster = Cluster::led_by_1_in("1 2 3", &[]);
    let before = [2, 3].map(|id| cluster.at(id).now);
    cluster.change(1, "2 3");
    assert_eq!(cluster.role(1), Role::Follower);
    let leader = cluster.newest_leader();
    assert_ne!(leader, 1);
    assert_eq!([2, 3].map(|id| cluster.at(id).now), before, "without an election timeout");
    cluster.at(leader).propose("x");
    cluster.settle();
    assert!(text(&cluster.at(leader).applied).ends_with('x'));
}

/// A fault in etcd (#10563): if one of two voters is removed, it never learns of its removal.
#[test]
fn removed_voter_of_two_learns_of_its_removal() {
    for removed in [1, 2] {
        let mut cluster = Cluster::led_by_1_in("1 2", &[]);
        let stays = 3 - removed;
        cluster.change(1, &stays.to_string());
        cluster.run(100);
        assert_eq!(cluster.leaders(), [stays]);
        assert_eq!(cluster.in_force(removed), stays.to_string());
        assert!(cluster.at(removed).node.configuration_is_committed());
        let term = cluster.term(stays);
        cluster.run(5_000);
        assert_eq!((cluster.role(removed), cluster.term(stays)), (Role::Follower, term));
    }
}

/// After the last member with an old program is removed, the log may get entries that this program
/// cannot read. The removed member must not receive them, because it would stop.
#[test]
fn removed_member_gets_no_entry_after_its_removal() {
    for removed in ["1 2 3 4", "1 2 3 +4"] {
        let mut cluster = Cluster::led_by_1_in(removed, &[]);
        cluster.at(1).change("1 2 3").unwrap();
        for i in 0..20 {
            cluster.at(1).propose(&i.to_string());
            cluster.run(50);
        }
        assert_eq!((cluster.in_force(1), cluster.in_force(4)), ("1 2 3".into(), "1 2 3".into()));
        let leader = &cluster.at(1).disk.entries.clone();
        let left = &cluster.at(4).disk.entries;
        assert_eq!(left[..], leader[..left.len()]);
        assert_matches!(left.last().unwrap().payload, Payload::Configuration(_), "{left:?}");
        assert!(cluster.at(4).node.configuration_is_committed());
    }
}

/// A fault in etcd (#10563): a removed voter that does not know of its removal disrupts the
/// cluster.
#[test]
fn voter_that_missed_its_removal_does_not_disrupt() {
    let mut cluster = Cluster::led_by_1_in("1 2", &[]);
    cluster.at(1).change("1").unwrap();
    while cluster.in_force(1) != "1" {
        cluster.deliver();
        cluster.at(1).persist();
        cluster.at(2).persist();
    }
    cluster.kill(2);
    cluster.settle();
    assert_eq!(cluster.at(1).outcomes(), [Ok("1".to_owned())]);
    cluster.run(5_000);
    cluster.restart(2);
    cluster.run(5_000);
    assert_eq!((cluster.leaders(), cluster.term(1).0), (vec![1], 1));
    assert!(cluster.at(2).node.configuration().is_joint());
}

/// A fault in etcd/raft (#43 and #354): a change of membership has no effect, but the caller gets
/// no error.
#[test]
fn every_change_returns_an_error_or_has_an_outcome() {
    let mut leader = Replica::leader_in("1 2 3");
    leader.change("1 2").unwrap();
    assert_matches!(leader.change("2 3"), Err(ChangeError::InProgress { .. }));
    leader.receive_in(2, 2, heartbeat(0, 1));
    assert_matches!(leader.change("1"), Err(ChangeError::NotLeader { .. }));
    assert_eq!(leader.outcomes().len(), 1, "only the started change has an outcome");
}

/// A fault in openraft (#1805): a leadership transfer fails because the target does not know yet
/// that it is a voter, and so does not campaign.
#[test]
fn transfer_target_first_learns_that_it_is_a_voter() {
    let mut leader = Replica::leader_in("1 2 3 +4");
    assert_eq!(leader.node.transfer_leadership(Some(NodeId(4))), Err(TransferError::NoCandidate));
    leader.change("1 2 3 4").unwrap();
    leader.acknowledge(&[2, 4]);
    leader.acknowledge(&[2, 3]);
    leader.acknowledge(&[2, 3]);
    assert_eq!(leader.in_force(), "1 2 3 4");
    assert!(leader.peer(4).matched < leader.node.last().index);
    leader.sent.clear();
    leader.transfer(Some(4)).unwrap();
    assert!(!leader.sent_to(4).contains(&Message::TimeoutNow));
    leader.acknowledge(&[4]);
    assert!(leader.sent_to(4).contains(&Message::TimeoutNow));
}

/// A fault in openraft (#898), also described in TigerBeetle's recovery notes: a node loses its
/// disk, and then votes for a candidate that lacks the lost entries. These entries may have been
/// committed.
#[test]
fn wiped_voter_does_not_count_until_it_is_a_member_again() {
    let mut candidate = Replica::candidate_in("1 2 3");
    candidate.receive_as(2, 7, GRANTED);
    assert_eq!(candidate.node.role(), Role::Candidate);
    assert_eq!(candidate.node.counters().forgotten_incarnations, 1);
    candidate.receive(3, GRANTED);
    candidate.persist_all();
    candidate.receive_as(2, 7, accepted(1));
    candidate.receive_as(2, 7, Message::HeartbeatResponse { round: 0, received: index(0) });
    assert_eq!(candidate.commit(), 0);
    assert_eq!(candidate.node.counters().forgotten_incarnations, 3);
    candidate.receive(2, accepted(1));
    assert_eq!(candidate.commit(), 1);
}

#[test]
fn a_wiped_voter_does_not_campaign_though_the_log_names_it() {
    for (incarnation, role) in [(0, Role::PreCandidate), (1, Role::Follower)] {
        let disk =
            Disk { incarnation: Incarnation(incarnation), ..Disk::empty(Configuration::default()) };
        let mut wiped = Replica::start(Options::new(NodeId(3)), disk);
        wiped.receive_in(1, 1, append(id(0, 0), vec![change_entry(1, 1, "1 2 3 +4")], 1));
        wiped.persist_all();
        for _ in 0..10 {
            wiped.tick(1_000);
        }
        assert_eq!((wiped.in_force().as_str(), wiped.node.role()), ("1 2 3 +4", role));
    }
}

/// Before it lost its disk, the node may have voted for another candidate in the same term. So it
/// must not vote now.
#[test]
fn a_wiped_node_that_knows_of_no_members_grants_no_vote() {
    let mut wiped = Replica::first_in(3, "");
    let campaign = raft_core::Term(1);
    wiped.receive_in(0, 1, Message::PreVote { campaign, last: id(0, 0) });
    wiped.receive_in(1, 1, Message::RequestVote { last: id(0, 0), transfer: false });
    wiped.persist_all();
    let denied = Message::PreVoteResponse { campaign, granted: false };
    assert_eq!(wiped.sent_to(1), [denied, DENIED]);
}

/// A former fault of this library, found by a random test. The only voter lost its disk, and then
/// received a snapshot with the first configuration, which names no incarnations. The node
/// concluded that it was still the only voter, and led in a term that already had a leader.
#[test]
fn unnamed_configuration_does_not_include_a_wiped_node() {
    let unnamed = Configuration::of_members([Member::new(NodeId(1), "")], [], []);
    let mut founder = Replica::start(Options::new(NodeId(1)), Disk::empty(unnamed.clone()));
    founder.persist_all();
    assert_eq!(founder.node.role(), Role::Leader);
    let incarnation = Incarnation(1);
    let mut wiped = Replica::start(
        Options::new(NodeId(1)),
        Disk { incarnation, ..Disk::empty(Configuration::default()) },
    );
    let meta = SnapshotMeta::new(id(1, 5), unnamed);
    wiped.disk.snapshot = Some(meta.clone());
    wiped.receive_in(2, 2, heartbeat(0, 1));
    wiped.step(Input::SnapshotReceived(meta));
    for _ in 0..10 {
        wiped.persist_all();
        wiped.tick(1_000);
    }
    assert_eq!((wiped.node.role(), wiped.node.term().0), (Role::Follower, 2));
    wiped.sent.clear();
    wiped.receive_in(3, 2, Message::RequestVote { last: id(2, 9), transfer: false });
    wiped.persist_all();
    assert_eq!(wiped.sent_to(2), [DENIED]);
}

/// While a joining node is a learner, the leader appends a configuration that names its
/// incarnation. The node becomes a voter only after it has received this entry.
#[test]
fn joining_node_is_named_before_it_becomes_a_voter() {
    let mut leader = Replica::leader_in("1");
    let target = leader.node.configuration().with_voter(Member::new(NodeId(2), ""));
    leader.change_to(&target).unwrap();
    leader.persist_all();
    assert_eq!(leader.in_force(), "1 +2");
    leader.receive_as(2, 5, accepted(2));
    let named = leader.node.configuration().learners().to_vec();
    assert_eq!(named, [incarnated(2, 5)]);
    leader.persist_all();
    leader.receive_as(2, 5, accepted(2));
    assert_eq!(leader.in_force(), "1 +2", "node 2 lacks the entry that names it");
    leader.receive_as(2, 5, accepted(3));
    assert_eq!(leader.in_force(), "1 2 <1");
    assert_eq!(leader.node.configuration().voters()[1], incarnated(2, 5));
}

#[test]
fn wiped_voter_returns_as_a_learner_and_then_as_a_voter() {
    for directly in [false, true] {
        let mut cluster = Cluster::led_by_1_in("1 2 3", &[]);
        cluster.at(1).propose("x");
        cluster.settle();
        cluster.wipe(3);
        let anew = incarnated(3, 1);
        let configuration = cluster.at(1).node.configuration().clone();
        if !directly {
            cluster.at(1).change_to(&configuration.with_learner(anew.clone())).unwrap();
            cluster.run(500);
            assert_eq!(cluster.in_force(1), "1 2 +3");
            assert_eq!(cluster.in_force(3), "1 2 +3");
        }
        let target = configuration.with_voter(anew);
        cluster.at(1).change_to(&target).unwrap();
        cluster.run(500);
        assert_eq!(cluster.at(1).changes.last(), Some(&Ok(target)));
        // Without node 2, an entry can be committed only if the new disk of node 3 counts.
        cluster.kill(2);
        cluster.at(1).propose("y");
        cluster.settle();
        assert!(
            text(&cluster.at(3).applied).ends_with("x 1 2 3 +3 1 2 3 <1 <2 <3 1 2 3 y")
                || !directly
        );
        assert!(text(&cluster.at(1).applied).ends_with('y'));
        cluster.kill(1);
        cluster.restart(2);
        cluster.run(3_000);
        let leader = cluster.newest_leader();
        assert!(text(&cluster.at(leader).applied).contains('y'));
    }
}

/// Node 3 returns with a new incarnation. In the joint configuration, neither its old nor its new
/// incarnation counts in the majority of the old voters.
#[test]
fn returning_voter_does_not_count_in_the_old_voter_set() {
    let mut leader = Replica::leader_in("1 2 3");
    let target = leader.node.configuration().with_learner(incarnated(3, 7));
    leader.change_to(&target).unwrap();
    assert_eq!(leader.in_force(), "1 2 <1 <2 <3 +3");
    leader.acknowledge_up_to(&[3], 2);
    leader.receive_as(3, 7, accepted(2));
    assert_eq!(leader.commit(), 1);
    leader.receive(2, accepted(2));
    assert_eq!(leader.commit(), 2);
}

/// The first requested configuration replaces the incarnations of voters 2 and 3. Only node 1
/// remains of the three old voters. It is no majority, so nothing could be committed in the joint
/// configuration. The second requested configuration replaces the incarnation of the leader itself.
#[test]
fn change_that_leaves_the_old_voters_no_quorum_is_refused() {
    let mut leader = Replica::leader_in("1 2 3");
    let target = |voters: [(u64, u64); 3]| {
        let voters = voters.map(|(id, incarnation)| incarnated(id, incarnation));
        Configuration::of_members(voters, [], [])
    };
    for forgetful in [[(1, 0), (2, 7), (3, 7)], [(1, 7), (2, 0), (3, 0)]] {
        let refused = leader.change_to(&target(forgetful));
        assert_matches!(refused, Err(ChangeError::Invalid(_)));
        assert_eq!((leader.in_force().as_str(), leader.node.last()), ("1 2 3", id(1, 1)));
    }
    leader.change_to(&target([(1, 0), (2, 0), (3, 7)])).unwrap();
}

/// The first configuration names no incarnations. When the leader adds the incarnations of the
/// nodes that have responded, the voters stay the same, so no joint configuration is needed.
#[test]
fn naming_heard_incarnations_needs_no_joint_configuration() {
    let mut leader = Replica::start(Options::new(NodeId(1)), Disk::empty(unnamed(&[1, 2, 3])));
    leader.elect();
    let target = configuration("1 2 3");
    let refused = leader.change_to(&target);
    assert_matches!(
        refused,
        Err(ChangeError::Invalid(_)),
        "the leader has not heard the other nodes: {refused:?}"
    );
    leader.acknowledge(&[2]);
    leader.change_to(&target).unwrap();
    let mut joint = false;
    for _ in 0..4 {
        leader.acknowledge(&[2, 3]);
        joint |= leader.node.configuration().is_joint();
    }
    assert_eq!((leader.changes.as_slice(), joint), ([Ok(target)].as_slice(), false));
}

#[test]
fn first_heard_incarnation_is_named_and_no_other_counts() {
    let mut leader = Replica::start(Options::new(NodeId(1)), Disk::empty(unnamed(&[1, 2, 3])));
    leader.elect();
    leader.persist_all();
    leader.receive_as(2, 5, accepted(1));
    let named = leader.node.configuration();
    let incarnation = |id| named.member(NodeId(id)).unwrap().incarnation;
    assert_eq!([1, 2, 3].map(incarnation), [Some(Incarnation(0)), Some(Incarnation(5)), None]);
    leader.persist_all();
    leader.receive_as(2, 6, accepted(2));
    assert_eq!((leader.commit(), leader.node.counters().forgotten_incarnations), (1, 1));
    leader.receive_as(2, 5, accepted(2));
    assert_eq!(leader.commit(), 2);
}

/// A removed node may lose its disk before it becomes a member again. So the leader must accept a
/// new incarnation of the node.
#[test]
fn returning_member_can_have_a_new_incarnation() {
    let mut leader = Replica::leader_in("1 2 3");
    leader.change("1 2").unwrap();
    leader.acknowledge(&[2]);
    leader.acknowledge(&[2]);
    let anew = Member::new(NodeId(3), "");
    let target = leader.node.configuration().with_learner(anew);
    leader.change_to(&target).unwrap();
    assert_eq!(leader.peer(3).matched, index(0));
    leader.acknowledge(&[2]);
    let last = leader.node.last().index.0;
    leader.receive_as(3, 7, accepted(last));
    assert_eq!(leader.peer(3).matched, index(last));
    assert_eq!(leader.node.counters().forgotten_incarnations, 0);
}

/// A fault in openraft (#1808): after a node has received a snapshot, its configuration from before
/// the snapshot stays in force. Here the snapshot also replaces a joint configuration that is not
/// committed.
#[test]
fn received_snapshot_replaces_uncommitted_configurations() {
    let mut follower = Replica::first_of(3);
    let joint = change_entry(1, 2, "4 5 <1 <2 <3");
    follower.receive_in(1, 2, append(id(0, 0), vec![entry(1, 1), joint], 0));
    follower.persist_all();
    let meta = SnapshotMeta::new(id(2, 9), configuration("1 2 3 +6"));
    follower.disk.snapshot = Some(meta.clone());
    follower.step(Input::SnapshotReceived(meta));
    assert_eq!(follower.in_force(), "1 2 3 +6");
    // The snapshot is durable. So after a crash, its configuration is still in force, even if the
    // node had not yet written the change that replaces its log by the snapshot.
    follower.crash();
    assert_eq!(follower.in_force(), "1 2 3 +6");
    follower.persist_all();
    follower.crash();
    assert_eq!(follower.in_force(), "1 2 3 +6");
}

/// A fault in etcd (PR 13760): a snapshot that is taken during a change of membership contains the
/// latest configuration in the log, instead of the one in force at the snapshot's index.
#[test]
fn snapshot_carries_the_configuration_at_its_own_index() {
    let options = with_limits(|limits| limits.kept_entries_max = 0);
    let mut disk = Disk::with_log(configuration("1 2 3"), &[1; 5], 1, 5);
    disk.entries[1] = change_entry(1, 2, "1 2 3 +4");
    disk.entries[3] = change_entry(1, 4, "1 2 3 4 <1 <2 <3");
    let mut replica = Replica::start(options, disk);
    replica.read_all();
    let metas = [(1, "1 2 3"), (3, "1 2 3 +4"), (4, "1 2 3 4 <1 <2 <3")];
    for (at, expected) in metas {
        let meta = SnapshotMeta::new(id(1, at), configuration(expected));
        replica.disk.snapshot = Some(meta.clone());
        replica.step(Input::SnapshotTaken(meta));
        replica.persist_all();
        assert_eq!(members(&replica.disk.start.configuration), expected, "compacted to {at}");
        assert_eq!(replica.in_force(), "1 2 3 4 <1 <2 <3");
        replica.crash();
        replica.read_all();
        assert_eq!(replica.in_force(), "1 2 3 4 <1 <2 <3", "restarted from {at}");
    }
}

/// A node that joined the cluster later does not know the first configuration. If it takes a
/// snapshot that ends before the first membership change, the snapshot has no members. When another
/// node receives this snapshot, it must keep its own configuration.
#[test]
fn snapshot_without_members_keeps_the_first_configuration() {
    let mut follower = Replica::first_of(3);
    let meta = SnapshotMeta::new(id(1, 5), Configuration::default());
    follower.disk.snapshot = Some(meta.clone());
    follower.receive_in(1, 2, heartbeat(0, 1));
    follower.step(Input::SnapshotReceived(meta));
    assert_eq!(follower.in_force(), "1 2 3");
    let before_the_reset = Node::new(follower.options.clone(), follower.disk.restored()).unwrap();
    assert_eq!(members(before_the_reset.configuration()), "1 2 3");
    follower.persist_all();
    follower.crash();
    assert_eq!(follower.in_force(), "1 2 3");
}

/// A fault in etcd (#12704), here for a change of membership: a new leader is elected while the old
/// leader still holds a lease. The old leader is being removed, and only one voter remains. By its
/// answers to heartbeats, this voter has promised the old leader to vote for no other node for some
/// time. So the voter must not lead before that time ends.
#[test]
fn last_remaining_voter_waits_for_the_old_leaders_lease() {
    let mut options = Options::new(NodeId(2));
    options.lease = Some(raft_core::Lease { clock_drift_ppm: 0 });
    let mut disk = Disk::with_log(configuration("1 2"), &[1; 3], 1, 2);
    disk.entries[1] = change_entry(1, 2, "2 <1 <2");
    disk.entries[2] = change_entry(1, 3, "2");
    let mut stays = Replica::start(options.clone(), disk.clone());
    assert_eq!(stays.node.role(), Role::Follower, "node 1 may lead");
    stays.receive_in(1, 1, heartbeat(2, 1));
    stays.tick(499);
    assert_eq!((stays.node.role(), stays.node.term().0), (Role::Follower, 1));
    stays.time_out();
    stays.persist_all();
    assert_eq!(stays.node.role(), Role::Leader);
    // Once the remaining voter knows that the removal is committed, it also knows that no other
    // node can lead. So it does not wait for the end of a lease.
    disk.hard_state.commit = index(3);
    let mut alone = Replica::start(options, disk);
    alone.read_all();
    alone.persist_all();
    assert_eq!(alone.node.role(), Role::Leader);
}

/// Every configuration must name the incarnation of a new voter. Otherwise the votes of this node
/// would count even after it has lost its disk.
#[test]
fn joined_voter_is_named_in_every_configuration() {
    let mut cluster = Cluster::new((1..=2).map(|id| Replica::first_in(id, "1 2")));
    let disk = Disk { incarnation: Incarnation(5), ..Disk::empty(Configuration::default()) };
    cluster.replicas.insert(3, Replica::start(Options::new(NodeId(3)), disk));
    cluster.elect(1);
    let target = cluster.at(1).node.configuration().with_voter(Member::new(NodeId(3), ""));
    cluster.at(1).change_to(&target).expect("begun");
    cluster.run(1000);
    assert_eq!(members(cluster.at(1).node.configuration()), "1 2 3");
    let all = configurations(&cluster.at(1).disk.entries);
    let voters = all.iter().flat_map(|(_, configuration)| configuration.voters());
    let named: Vec<_> = voters.filter(|v| v.id == NodeId(3)).map(|v| v.incarnation).collect();
    assert!(named.len() >= 2 && named.iter().all(|name| *name == Some(Incarnation(5))), "{all:?}");
}

/// If the first configuration names an incarnation that the node does not have, the node could
/// never vote, and no error would say why. So the node refuses to start.
#[test]
fn new_node_with_a_wrong_incarnation_is_refused() {
    let named = Configuration::new([1, 2, 3].map(NodeId), []);
    let start = |configuration: &Configuration| {
        let restored = Restored::first_start(configuration.clone());
        let restored = Restored { incarnation: Incarnation(5), ..restored };
        Node::new(Options::new(NodeId(1)), restored)
    };
    let error = start(&named).unwrap_err();
    let own = RestoreError::OtherIncarnation { id: NodeId(1), incarnation: Incarnation(5) };
    assert_eq!(error, own);
    for other in [named.unnamed(), named.without_member(NodeId(1)), Configuration::default()] {
        assert!(start(&other).is_ok(), "{other:?}");
    }
}

/// A fault in etcd: a learner becomes a voter only after the next tick, although it has the whole
/// log.
#[test]
fn learner_with_the_whole_log_becomes_a_voter_at_once() {
    let mut leader = Replica::leader_in("1 2 +3");
    leader.change("1 2 3").unwrap();
    assert_eq!(leader.in_force(), "1 2 3 <1 <2");
}

/// The other nodes may have only the first of the two entries, and then need this node.
#[test]
fn voter_of_an_uncommitted_configuration_in_between_campaigns() {
    let mut node = Replica::first_in(1, "2 3 +1");
    let changes = vec![change_entry(1, 1, "1 2 3"), change_entry(1, 2, "2 3")];
    node.receive_in(1, 2, append(id(0, 0), changes, 0));
    node.persist_all();
    node.time_out();
    assert_eq!(node.node.role(), Role::PreCandidate);
}

/// The change waits for the commit of the leader's first entry, which may need the replaced voter.
#[test]
fn waiting_change_does_not_keep_a_stranded_learner() {
    let stranded = Configuration::of_members(voters(3).voters().to_vec(), [], [incarnated(3, 7)]);
    let mut node = Replica::start(no_pre_vote(), Disk::empty(stranded));
    node.time_out();
    node.persist_all();
    node.node.step(Input::Receive(envelope(NodeId(2), NodeId(1), node.node.term(), GRANTED)));
    node.change("1 2").unwrap();
    assert_eq!(node.in_force(), "1 2 3");
}
