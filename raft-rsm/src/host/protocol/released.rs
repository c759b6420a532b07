//! Checks that hosts and their clients write the same bytes as those of the previous release. `released.txt`
//! shows how release 0.2.0 has encoded the values below.

use bytes::Bytes;
use raft_core::sleep::{Epoch, Signal, Stamp};
use raft_core::{EntryId, Incarnation, LogIndex, Member, NodeId, Term};

use crate::ClusterId;
use crate::codec::host_message::HostMessage;
use crate::codec::released::{assert_same_bytes, configuration, round_trip};
use crate::host::groups::record::Tombstone;
use crate::host::protocol::{Answer, Change, Outcome, Request, Reservation, Terms, Upload, encode};
use crate::host::status::details::{Concern, Details};
use crate::host::{GroupError, GroupId, GroupStatus, HostStatus};
use crate::transport::Packet;

const GROUP: GroupId = GroupId(300);
const HOST: NodeId = NodeId(2);
const TOMBSTONE: Tombstone = Tombstone { origin: Some(32) };
const LAST: EntryId = EntryId::new(Term(3), LogIndex(4));

fn requests() -> Vec<Bytes> {
    let machine = || "machine".to_owned();
    let names = || vec!["log".to_owned()];
    let uploads = [
        Upload::Begin { bytes: 8 },
        Upload::Folder { names: names() },
        Upload::Chunk { names: names(), offset: 9, data: Bytes::from_static(b"data") },
        Upload::Finish,
    ];
    let mut requests = vec![
        Request::Replica(GROUP),
        Request::Describe(GROUP),
        Request::List(GROUP),
        Request::Status,
        Request::Wake(GROUP),
        Request::Drain,
        Request::Tombstones { first: GroupId(33), last: GROUP },
    ];
    requests.extend(uploads.map(|upload| Request::Upload(GROUP, machine(), upload)));
    requests.iter().map(|request| encode(request, &[])).collect()
}

fn changes() -> Vec<Bytes> {
    let machine = || "machine".to_owned();
    let known_voter = Some((HOST, Incarnation(34)));
    let terms = Terms { is_automatic: true, tombstone: TOMBSTONE, known_voter };
    let changes = [
        (Change::Reserve { machine: machine(), hosts: vec![HOST] }, Terms::default()),
        (Change::Bootstrap { machine: machine(), first: configuration(), token: 5 }, terms),
        (Change::Join { machine: machine(), origin: 6 }, terms),
        (Change::Delete { run: 7, at: LAST }, terms),
        (Change::Destroy, terms),
    ];
    changes.map(|(change, terms)| encode(&Request::Change(GROUP, change, terms), &[])).into()
}

fn group_status() -> GroupStatus {
    GroupStatus {
        id: GROUP,
        machine: "machine".to_owned(),
        leader: Some(HOST),
        term: Term(10),
        configuration: configuration(),
        asleep: true,
        problem: Some("problem".to_owned()),
        warning: Some("warning".to_owned()),
        is_voter: false,
        last: LAST,
        commit: LogIndex(11),
        origin: 12,
        first: Some(configuration()),
        run: 13,
    }
}

fn details() -> Details {
    let concerns = [
        Concern::Stopped,
        Concern::Waiting,
        Concern::Damaged,
        Concern::Repairing,
        Concern::DiskFull,
        Concern::MachineHangs,
        Concern::NoLeader,
        Concern::Diverged,
        Concern::RefusesSnapshots,
        Concern::MigrationFails,
        Concern::NoVoter,
        Concern::LeftOver,
        Concern::Behind,
        Concern::Stalled,
        Concern::OtherLeader,
        Concern::SameId,
        Concern::Overloaded,
    ];
    Details {
        is_drained: true,
        refusals: [(HOST, "why".to_owned())].into(),
        unheard: vec![NodeId(35)],
        addresses: [(HOST, "b:2".to_owned())].into(),
        concerns: concerns.into_iter().zip((36..).map(|count| (count, GROUP))).collect(),
    }
}

fn host_status() -> HostStatus {
    HostStatus {
        id: HOST,
        cluster: ClusterId(14),
        address: "b:2".to_owned(),
        machines: vec!["machine".to_owned()],
        replicas: 15,
        replicas_max: 16,
        asleep: 17,
        leaders: [(HOST, 18)].into(),
        voters: [(HOST, 19)].into(),
        without_contact: vec![NodeId(20)],
        problems: 21,
        warnings: 22,
        attention: vec![group_status()],
        failure: Some("failure".to_owned()),
        log_bytes: 23,
        log_live_bytes: 24,
        log_syncs: 25,
        room_bytes: 26,
        tls: None,
        waits_for: Some("why".to_owned()),
        missing: 29,
        named_voters: [(HOST, 30)].into(),
        in_contact: vec![NodeId(31)],
        hangs: true,
        details: details(),
        coordinators: Vec::new(),
    }
}

fn outcomes() -> Vec<Outcome> {
    let member = || Member::of_incarnation(HOST, Incarnation(27), "b:2");
    let reservation = Reservation { member: member(), token: 28, first: Some(configuration()) };
    vec![
        Ok(Answer::Done),
        Ok(Answer::Moved),
        Ok(Answer::Statuses(vec![group_status()])),
        Ok(Answer::Reserved(reservation)),
        Ok(Answer::Joined(member())),
        Ok(Answer::Tombstones(vec![(GROUP, TOMBSTONE)])),
        Err(GroupError::Unknown(GROUP)),
        Err(GroupError::Destroyed(GROUP)),
        Err(GroupError::Refused("why".to_owned())),
        Err(GroupError::unavailable("why".to_owned())),
    ]
}

fn host_messages() -> Vec<Packet> {
    let epoch = |run, number| Epoch { run, number };
    let stamp = Stamp { from: epoch(60, 61), to: epoch(62, 63), notices: 64 };
    let messages = [
        HostMessage::Beat { hears: true, is_full: false },
        HostMessage::Beat { hears: false, is_full: true },
        HostMessage::Signal { group: GROUP, signal: Signal::Promise(Term(65)), priority: 66 },
        HostMessage::Signal { group: GROUP, signal: Signal::Notice, priority: 0 },
        HostMessage::Tombstone(GROUP),
    ];
    messages.map(|message| Packet::Host { from: NodeId(1), to: HOST, stamp, message }).into()
}

#[test]
fn host_messages_have_the_bytes_of_the_previous_release() {
    let coordinating = HostStatus { coordinators: vec!["machine".to_owned()], ..host_status() };
    let statuses = [host_status(), coordinating]
        .map(|status| encode(&Outcome::Ok(Answer::Host(status.into())), &[]));
    let sections = [
        ("requests", requests()),
        ("changes", changes()),
        ("answers", outcomes().iter().map(|outcome| encode(outcome, &[])).collect()),
        ("the status of a host", statuses.into()),
        ("messages between hosts", round_trip(host_messages())),
        ("the group of these messages", vec![GroupId::HOST.0.to_le_bytes().to_vec().into()]),
    ];
    assert_same_bytes(include_str!("released.txt"), &sections);
}
