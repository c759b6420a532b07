use bytes::Bytes;
use raft_core::{LogIndex, SnapshotMeta, Term};

use super::super::fixtures::{entry, members, status};
use super::*;
use crate::codec::peer_message::PeerMessage;
use crate::transport::SnapshotChunk;

const OWN: Named = (NodeId(3), Incarnation(30));

fn history(configuration: &Configuration) -> History {
    let mut history = History::new(OWN, false);
    history.observe(configuration, configuration);
    history
}

fn survivor() -> History {
    history(&members(&[10, 20, 30], &[]))
}

fn from(number: u64, message: Message) -> Packet {
    let from = NodeId(number / 10);
    let incarnation = Incarnation(number);
    Packet::Raft(Envelope { from, incarnation, is_meant: true, to: OWN.0, term: Term(9), message })
}

fn heartbeat(number: u64) -> Packet {
    from(number, Message::Heartbeat { commit: LogIndex::ZERO, round: None })
}

#[test]
fn survivor_refuses_leader_of_second_founding() {
    let mut history = survivor();
    assert_eq!(history.admit(&heartbeat(11), None), Admission::Unknown);
    let second = status(11, &members(&[11, 21, 3], &[]));
    assert_eq!(history.judge(&second), Relation::NewStranger);
    assert_eq!(history.judge(&second), Relation::Unrelated);
    let request = Message::RequestVote { last: entry(9, 99), transfer: true };
    for packet in [heartbeat(11), from(11, request), from(11, Message::TimeoutNow)] {
        assert_eq!(history.admit(&packet, None), Admission::Stranger);
    }
    assert_eq!(history.admit(&heartbeat(10), None), Admission::Admitted);
}

#[test]
fn empty_node_follows_only_the_cluster_of_its_known_voter() {
    let mut history = History::new(OWN, false);
    history.belong_to_cluster_of((NodeId(1), Incarnation(10)));
    assert_eq!(history.admit(&heartbeat(10), None), Admission::Admitted);
    assert_eq!(history.admit(&heartbeat(41), None), Admission::Unknown);
    assert_eq!(history.judge(&status(41, &members(&[31, 41], &[]))), Relation::NewStranger);
    // A later leader has a voter in common with the first one, or lists this node.
    for (leader, configuration) in [(20, members(&[10, 20], &[])), (50, members(&[50], &[30]))] {
        assert_eq!(history.admit(&heartbeat(leader), None), Admission::Unknown);
        history.judge(&status(leader, &configuration));
        assert_eq!(history.admit(&heartbeat(leader), None), Admission::Admitted);
    }
}

#[test]
fn survivor_refuses_snapshot_and_checksum_of_stranger() {
    let mut history = survivor();
    let second = members(&[11, 21, 3], &[]);
    let from = NodeId(1);
    let to = OWN.0;
    let chunk = |configuration: &Configuration| {
        let meta = SnapshotMeta::new(entry(1, 9), configuration.clone());
        let data = Bytes::new();
        let transfer = 0;
        let image_bytes = 0;
        let offset = 0;
        let checksum = 0;
        let chunk = SnapshotChunk { from, to, transfer, meta, image_bytes, offset, checksum, data };
        Packet::SnapshotChunk(chunk)
    };
    assert_eq!(history.admit(&chunk(&second), None), Admission::Unknown);
    assert_eq!(history.admit(&chunk(&members(&[11, 20, 3], &[])), None), Admission::Admitted);
    let checksum = Packet::Peer { from, to, message: PeerMessage::ChecksumQuestion };
    assert_eq!(history.admit(&checksum, None), Admission::Admitted);
    history.judge(&status(11, &second));
    assert_eq!(history.admit(&checksum, None), Admission::Stranger);
}

#[test]
fn survivor_refuses_stranger_that_adds_it_as_learner() {
    let adding = status(11, &members(&[11, 21], &[30]));
    assert_eq!(survivor().judge(&adding), Relation::NewStranger);
    assert_eq!(history(&members(&[10, 20], &[30])).judge(&adding), Relation::Respondent);
}

#[test]
fn follower_that_missed_replacements_accepts_new_leader() {
    for theirs in [members(&[11, 21, 30], &[]), members(&[11, 20], &[3])] {
        let mut history = survivor();
        assert_eq!(history.admit(&heartbeat(11), None), Admission::Unknown);
        assert_eq!(history.judge(&status(11, &theirs)), Relation::Respondent);
        assert_eq!(history.admit(&heartbeat(11), None), Admission::Admitted);
    }
}

#[test]
fn former_voter_accepts_its_cluster_as_a_learner() {
    let with_known_learner = members(&[40], &[20, 30]);
    assert_eq!(survivor().judge(&status(40, &with_known_learner)), Relation::Respondent);
    // The leader learns the incarnation of a learner only from its answer.
    for learner in [30, 3] {
        let leader = status(40, &members(&[40], &[learner]));
        assert_eq!(history(&members(&[30], &[])).judge(&leader), Relation::Respondent);
    }
}

#[test]
fn repaired_node_accepts_its_cluster_as_a_learner() {
    let mut history = survivor();
    history.has_lost_entries = true;
    assert_eq!(history.judge(&status(11, &members(&[11, 21], &[30]))), Relation::Respondent);
}

#[test]
fn removed_voter_vouches_for_its_successors() {
    let mut history = survivor();
    let now = members(&[40, 50], &[3]);
    assert_eq!(history.judge(&status(20, &now)), Relation::Respondent);
    assert_eq!(history.admit(&heartbeat(50), None), Admission::Admitted);
}

#[test]
fn node_follows_any_leader_until_the_founding_is_committed() {
    let mut history = History::new(OWN, false);
    let first = members(&[1, 2, 30], &[]);
    let named = members(&[10, 2, 30], &[]);
    history.observe(&named, &first);
    assert_eq!(history.admit(&heartbeat(20), None), Admission::Admitted);
    assert_eq!(history.admit(&heartbeat(50), None), Admission::Admitted);
    history.observe(&named, &named);
    assert_eq!(history.admit(&heartbeat(50), None), Admission::Admitted, "it sends the log");
    assert_eq!(history.admit(&heartbeat(21), None), Admission::Unknown);
}

#[test]
fn joining_node_follows_any_leader() {
    for old in [members(&[], &[]), members(&[10, 20, 31], &[]), members(&[10, 20, 3], &[])] {
        assert_eq!(history(&old).admit(&heartbeat(50), None), Admission::Admitted);
    }
}

#[test]
fn leader_hears_member_without_incarnation() {
    let mut history = history(&members(&[10, 2, 30], &[]));
    let response = Message::HeartbeatResponse { round: 1, received: LogIndex::ZERO };
    assert_eq!(history.admit(&from(20, response), None), Admission::Admitted);
    assert_eq!(history.judge(&status(20, &members(&[1, 20, 3], &[]))), Relation::Respondent);
    assert_eq!(history.admit(&heartbeat(20), None), Admission::Unknown);
}
