//! Tests that hosts and clients of different releases send each other the same bytes. The file
//! `released/0.1.2.txt` has the bytes that release 0.1.2 produced for the values below. The file for each
//! later release has the encodings that were new in that release.

use bytes::Bytes;
use raft_core::{EntryId, Incarnation, LogIndex, Member, NodeId, Term};

use crate::ClusterId;
use crate::codec::released::{assert_same_bytes, configuration};
use crate::host::groups::record::Tombstone;
use crate::host::protocol::{Answer, Change, Outcome, Request, Reservation, Terms, Upload, encode};
use crate::host::status::details::{Concern, Details};
use crate::host::{GroupError, GroupId, GroupStatus, HostStatus};

const GROUP: GroupId = GroupId(300);
const HOST: NodeId = NodeId(2);
const LAST: EntryId = EntryId::new(Term(3), LogIndex(4));

fn requests() -> Vec<Request> {
    let machine = || "machine".to_owned();
    let names = || vec!["log".to_owned()];
    let changes = [
        Change::Reserve { machine: machine(), hosts: vec![HOST] },
        Change::Bootstrap { machine: machine(), first: configuration(), token: 5 },
        Change::Join { machine: machine(), origin: 6 },
        Change::Delete { run: 7, at: LAST },
        Change::Destroy,
    ];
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
    ];
    requests.extend(changes.map(|change| Request::Change(GROUP, change)));
    requests.extend(uploads.map(|upload| Request::Upload(GROUP, machine(), upload)));
    requests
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
        waits_for: None,
        missing: 0,
        named_voters: Default::default(),
        in_contact: Vec::new(),
        hangs: false,
        details: Default::default(),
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
        Ok(Answer::Host(Box::new(host_status()))),
        Err(GroupError::Unknown(GROUP)),
        Err(GroupError::Destroyed(GROUP)),
        Err(GroupError::Refused("why".to_owned())),
        Err(GroupError::Unavailable("why".to_owned())),
    ]
}

#[test]
fn host_requests_have_the_same_bytes_as_in_release_0_1_2() {
    let sections = [
        ("requests", requests().iter().map(|request| encode(request, &[])).collect()),
        ("answers", outcomes().iter().map(|outcome| encode(outcome, &[])).collect()),
    ];
    assert_same_bytes(include_str!("released/0.1.2.txt"), &sections);
}

#[test]
fn host_status_has_the_same_additions_as_in_release_0_1_3() {
    let status = HostStatus {
        waits_for: Some("why".to_owned()),
        missing: 29,
        named_voters: [(HOST, 30)].into(),
        in_contact: vec![NodeId(31)],
        hangs: true,
        ..host_status()
    };
    let sections = [("the additions to a status", vec![status.additions().into()])];
    assert_same_bytes(include_str!("released/0.1.3.txt"), &sections);
}

#[test]
fn host_messages_have_the_same_bytes_as_in_release_0_1_4() {
    let tombstone = Tombstone { origin: Some(32) };
    let requests = [Request::Drain, Request::Tombstones { first: GroupId(33), last: GROUP }];
    let terms = Terms { is_automatic: true, tombstone, known_voter: Some((HOST, Incarnation(34))) };
    let answer: Outcome = Ok(Answer::Tombstones(vec![(GROUP, tombstone)]));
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
    ];
    let details = Details {
        is_drained: true,
        refusals: [(HOST, "why".to_owned())].into(),
        unheard: vec![NodeId(35)],
        addresses: [(HOST, "b:2".to_owned())].into(),
        concerns: concerns.into_iter().zip((36..).map(|count| (count, GROUP))).collect(),
    };
    let sections = [
        ("requests", requests.iter().map(|request| encode(request, &[])).collect()),
        ("the terms of a change", vec![postcard::to_allocvec(&terms).unwrap().into()]),
        ("an answer", vec![encode(&answer, &[])]),
        ("the details of a status", vec![details.encode().into()]),
    ];
    assert_same_bytes(include_str!("released/0.1.4.txt"), &sections);
}

#[test]
fn host_messages_have_the_same_bytes_as_in_release_0_1_5() {
    let concern = postcard::to_allocvec(&Concern::Overloaded).unwrap();
    assert_same_bytes(include_str!("released/0.1.5.txt"), &[("a concern", vec![concern.into()])]);
}
