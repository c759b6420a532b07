//! Each mistake of a driver that the node can see leaves a sign.

use raft_core::{
    Configuration, FetchId, Fetched, Incarnation, Input, LogIndex, Member, Message, Node, NodeId,
    Options, Payload, WriteId,
};

use crate::harness::*;

/// Returns a disk with three committed entries. The second one adds a fourth voter.
fn disk_with_a_change() -> Disk {
    let mut disk = Disk::with_log(voters(3), &[1, 1, 1], 1, 3);
    disk.entries[1].payload = Payload::Configuration(voters(4));
    disk
}

fn replayed(disk: Disk) -> Replica {
    let mut replica = Replica::start(Options::new(NodeId(1)), disk);
    replica.read_all();
    replica
}

#[test]
fn impossible_inputs_change_only_a_counter() {
    for input in [
        Input::Tick(ms(1)),
        Input::Persisted(WriteId(1)),
        Input::Applied(LogIndex(2)),
        Input::Fetched { id: FetchId(1), result: Fetched::Compacted },
    ] {
        let mut leader = Replica::leader_of(3);
        let mut expected = leader.node.status();
        expected.counters.malformed = 1;
        leader.step(input.clone());
        assert_eq!(leader.node.status(), expected, "{input:?}");
    }
}

#[test]
fn taken_snapshot_must_name_the_members_at_its_entry() {
    let replaced = Member::of_incarnation(NodeId(2), Incarnation(7), "");
    for (index, label, is_right) in [
        (1, voters(3), true),
        (1, Configuration::default(), true),
        (1, voters(4), false),
        (2, voters(4), true),
        (2, voters(4).unnamed(), true),
        (2, voters(3), false),
        (2, Configuration::default(), false),
        (2, voters(5).without_member(NodeId(4)), false),
        (2, voters(4).with_voter(replaced), false),
        (2, voters(4).with_learner(Member::new(NodeId(5), "")), false),
        (2, Configuration::joint((1..=4).map(NodeId), (1..=3).map(NodeId), []), false),
    ] {
        let mut replica = replayed(disk_with_a_change());
        replica.step(Input::SnapshotTaken(snapshot(id(1, index), &label)));
        let status = replica.node.status();
        assert_eq!(status.snapshot == id(1, index), is_right, "{label:?}");
        assert_eq!(status.counters.snapshots_refused, u64::from(!is_right));
    }
}

#[test]
fn stored_snapshot_with_old_voters_is_counted() {
    let wrong = snapshot(id(1, 3), &voters(3));
    let restarted = replayed(Disk { snapshot: Some(wrong.clone()), ..disk_with_a_change() });
    let mut receiver = replayed(disk_with_a_change());
    receiver.step(Input::SnapshotReceived(wrong));
    for Replica { node, .. } in [restarted, receiver] {
        assert_eq!((node.counters().snapshots_refused, node.configuration()), (1, &voters(4)));
    }
}

#[test]
fn wrongly_restored_configurations_stop_the_node() {
    let at = |index, count| (LogIndex(index), voters(count));
    for wrong in [vec![], vec![at(1, 4)], vec![at(2, 5)], vec![at(2, 4), at(3, 4)]] {
        let mut replica = replayed(disk_with_a_change());
        let mut restored = replica.disk.restored();
        restored.configurations = wrong;
        replica.node = Node::new(Options::new(NodeId(1)), restored).unwrap();
        replica.tick(0);
        replica.read_all();
        assert!(replica.node.stop_reason().unwrap().contains("configurations"));
        assert_eq!(replica.node.handed_out(), LogIndex::ZERO);
    }
}

#[test]
fn stopped_node_gives_its_reason() {
    for (result, reason, count) in [
        (Fetched::Entries(Vec::new()), "the requested entry", 1),
        (Fetched::Compacted, "the requested entry", 1),
        (Fetched::Entries(entries(0, &[2])), "does not hold", 1),
        (Fetched::Failed, "cannot be read", 0),
    ] {
        let mut replica = Replica::with_log(&[1], 1, 1);
        assert_eq!(replica.node.stop_reason(), None);
        replica.step(Input::Fetched { id: replica.fetches[0].id, result });
        assert!(replica.node.stop_reason().unwrap().contains(reason));
        assert_eq!(replica.node.counters().malformed, count);
    }
}

#[test]
fn compaction_that_the_node_never_asked_for_is_counted() {
    let mut leader = replayed(Disk::with_log(voters(3), &[1, 1, 1], 1, 3));
    leader.elect();
    leader.receive(2, rejected(3, id(1, 1)));
    leader.step(Input::Fetched { id: leader.fetches[0].id, result: Fetched::Compacted });
    assert_eq!(leader.node.counters().malformed, 1);
}

/// Returns a leader that applies early. Its only entry in memory, at index 2, is not drained yet.
fn leader_before_a_drain() -> Replica {
    let mut leader = Replica::leader_with(|limits| limits.tail_bytes_max = 1);
    leader.node.set_early_apply(true);
    leader.node.propose("x".into()).unwrap();
    leader
}

#[test]
fn entry_cannot_be_acknowledged_before_its_drain() {
    for message in [accepted(2), Message::HeartbeatResponse { round: 0, received: LogIndex(2) }] {
        let mut leader = leader_before_a_drain();
        for from in [2, 3].map(NodeId) {
            let envelope = envelope(from, NodeId(1), leader.node.term(), message.clone());
            leader.node.step(Input::Receive(envelope));
        }
        leader.tick(100);
        assert_eq!((leader.node.commit().0, leader.node.counters().acknowledged_unsent), (1, 2));
    }
}

#[test]
fn snapshot_of_an_entry_before_its_drain_causes_no_panic() {
    let mut leader = leader_before_a_drain();
    leader.node.step(Input::SnapshotReceived(snapshot(id(1, 2), &voters(3))));
    leader.tick(100);
}
