//! Nodes that start on the wrong data: old copies, copies of running nodes, and survivors beside a
//! second founding. Also the ordinary starts that must not be taken for these.

use std::assert_matches;
use std::fs;
use std::sync::atomic::{AtomicU64, Ordering};

use raft_rsm::raft_core::Member;
use raft_rsm::storage::{Inspection, StorageError};
use raft_rsm::{Begin, Cluster, MembershipChange, NodeId, Role, ServeError, block_on};
use test_cluster::{Command, Counter, Kind};
use test_support::{copy_dir, eventually, free_address, wait_until};

use crate::logs::{has_line, record_logs};

type Site = test_cluster::Site<Counter>;

/// Returns a site with three ids that no other test uses, so that they identify the lines of the log.
fn stopped() -> (Site, [u64; 3]) {
    static NEXT: AtomicU64 = AtomicU64::new(7001);
    record_logs();
    let first = NEXT.fetch_add(10, Ordering::Relaxed);
    let ids = [first, first + 1, first + 2];
    (with_list(&free_addresses(&ids)), ids)
}

/// Returns a stopped site with empty directories.
fn with_list(list: &Cluster) -> Site {
    let mut site = Site::stopped(Kind::Files, 1, |_| Counter::default());
    site.set_list(list.clone());
    site
}

/// Returns a stopped site with copies of these nodes. Like images of whole disks, they show no sign of being copies.
fn copies(site: &Site, ids: &[u64]) -> Site {
    let copy = with_list(site.list());
    for id in ids {
        copy_dir(&site.path(id), &copy.path(id));
        fs::remove_file(copy.path(id).join("birth-time")).unwrap();
    }
    copy
}

/// Returns a stopped cluster. Each node has one command, and the configuration has its incarnation.
fn founded() -> (Site, [u64; 3]) {
    let (mut site, ids) = stopped();
    begin(&mut site, &ids, Begin::Anew);
    site.wait_for_voters(&ids);
    assert_eq!(write(&site), 1);
    ids.iter().for_each(|id| assert_eq!(read(&site, *id), 1));
    site.stop_all();
    (site, ids)
}

fn begin(site: &mut Site, ids: &[u64], begin: Begin) {
    ids.iter().for_each(|id| site.begin(*id, begin));
}

fn free_addresses(ids: &[u64]) -> Cluster {
    Cluster::new(ids.iter().map(|id| (NodeId(*id), free_address()))).unwrap()
}

fn list_of_one(site: &Site, id: u64) -> Cluster {
    Cluster::new([(NodeId(id), site.address(id))]).unwrap()
}

/// Increments the counter exactly once.
fn write(site: &Site) -> u64 {
    site.propose_at(site.leader_id(), &Command::Inc)
}

fn read(site: &Site, id: u64) -> u64 {
    eventually("a read", || block_on(site.nodes[&id].query(())).ok())
}

fn change(site: &Site, change: &MembershipChange) {
    let ask = || block_on(site.leader().change_membership(change.clone())).ok();
    eventually("a change of members", ask);
}

/// Starts these nodes with empty directories, and makes them voters.
fn join(site: &mut Site, ids: &[u64]) {
    for &id in ids {
        site.begin(id, Begin::Join);
        change(site, &MembershipChange::AddVoter(Member::new(NodeId(id), site.address(id))));
    }
}

fn wait_for_line(id: u64, text: &str) {
    wait_until(text, || has_line(&[text, &format!("node={id} ")]));
}

#[test]
fn survivor_does_not_follow_a_second_founding() {
    let (mut site, ids @ [a, b, c]) = founded();
    let mut second = with_list(site.list());
    let cluster = Inspection::of(&site.path(c)).unwrap().identity.cluster;
    [a, b].into_iter().for_each(|id| second.begin_by_hand(id, cluster));
    (0..3).for_each(|_| _ = write(&second));
    site.begin(c, Begin::Again);
    let before = site.nodes[&c].status().last;
    site.wait_for(&[c], |status| status.refused.packets_senseless > 2);
    ids.into_iter().for_each(|id| wait_for_line(id, "another cluster"));
    let survivor = site.nodes[&c].status();
    assert_eq!((survivor.leader, survivor.last), (None, before));
    assert_eq!(write(&second), 4);

    second.stop_all();
    site.begin(a, Begin::Again);
    assert_eq!(read(&site, c), 1);
}

#[test]
fn copy_of_a_running_node_is_refused_and_named() {
    let (mut site, ids @ [a, b, c]) = founded();
    let mut copy = copies(&site, &[a]);
    site.begin(a, Begin::Again);
    let refused = copy.set_list(free_addresses(&ids)).try_begin(a, Begin::Again).unwrap_err();
    assert_matches!(refused, ServeError::Copied { .. });
    assert!(refused.to_string().contains(site.address(a)), "{refused}");
    let elsewhere = copy.address(a).to_owned();
    wait_for_line(a, &elsewhere);
    assert!(refused.to_string().contains("stop it there first"), "{refused}");
    site.stop(a);
    begin(&mut site, &[b, c], Begin::Again);
    copy.set_list(site.list().clone());
    copy.serve(a, copy.begin_options(a, Begin::Again).listen(elsewhere)).unwrap();
    assert_eq!(read(&copy, a), 1);
}

/// The copies look like a cluster that has moved. The last node of the copy never runs, so the others keep
/// dialling it.
#[test]
fn moved_cluster_stays_apart_from_its_returning_original() {
    let (mut site, ids @ [a, b, c]) = founded();
    let mut moved = copies(&site, &[a, b]);
    begin(moved.set_list(free_addresses(&ids)), &[a, b], Begin::Again);
    assert_eq!(write(&moved), 2);

    site.begin(c, Begin::Again);
    for node in moved.nodes.values() {
        let dials = || node.metrics().transport.unwrap().failed_dials;
        let before = dials();
        wait_until("more dials", || dials() >= before + 2);
    }
    assert_eq!(site.nodes[&c].status().leader, None);

    begin(&mut site, &[a, b], Begin::Again);
    assert_eq!(read(&site, c), 1);
    let session = moved.client.session();
    (3..6).for_each(|count| assert_eq!(block_on(session.propose(&Command::Inc)), Ok(count)));
    assert_eq!(read(&site, c), 1);
}

/// Returns a site whose first node has stopped, a stopped copy from the time when that node was the only voter,
/// and the id of that node. The list of the copy has only that node.
fn with_old_copy_of_the_founder() -> (Site, Site, u64) {
    let (mut site, [a, b, c]) = stopped();
    let all = site.list().clone();
    let alone = list_of_one(&site, a);
    site.set_list(alone).begin(a, Begin::Anew);
    assert_eq!(write(&site), 1);
    site.stop(a);
    let old = copies(&site, &[a]);
    site.begin(a, Begin::Again);
    join(site.set_list(all), &[b, c]);
    site.wait_for_voters(&[a, b, c]);
    site.stop(a);
    assert_eq!(write(&site), 2);
    (site, old, a)
}

#[test]
fn old_copy_of_a_sole_voter_does_not_lead_alone() {
    let (site, mut old, id) = with_old_copy_of_the_founder();
    old.set_list(site.list().clone()).begin(id, Begin::Again);
    assert_eq!(read(&old, id), 2);
}

#[test]
fn sole_voter_that_has_led_on_an_old_copy_stays_out() {
    let (site, mut old, id) = with_old_copy_of_the_founder();
    old.begin(id, Begin::Again);
    let reason = || old.nodes[&id].status().waits_for;
    eventually("the reason", || reason().filter(|text| text.contains("an old copy")));
    assert_eq!(write(&site), 3);
    let status = old.nodes[&id].status();
    assert_eq!((status.leader, status.configuration.voters().len()), (None, 1));

    let remedy = "empty its directory, and start it with a list of all members";
    assert!(status.waits_for.unwrap().contains(remedy));
    old.wipe(id);
    old.set_list(site.list().clone()).start(id);
    assert_eq!(read(&old, id), 3);
}

#[test]
fn verified_sole_voter_waits_for_nodes_that_dial_it() {
    let (_others, mut old, id) = with_old_copy_of_the_founder();
    old.set_options(|options| options.verify_start = true).begin(id, Begin::Again);
    assert_eq!(read(&old, id), 2);
}

#[test]
fn snapshot_of_another_cluster_is_refused() {
    let mut other = Site::stopped(Kind::Files, 1, |_| Counter::default());
    other.begin(1, Begin::Anew);
    write(&other);
    let covered = block_on(other.nodes[&1].snapshot()).unwrap();
    other.stop(1);
    // A snapshot beyond the end of the log could have come from a leader, so the log must reach it.
    let mut site = with_list(other.list());
    site.begin(1, Begin::Anew);
    let count = (0..covered.index.0).fold(0, |_, _| write(&site));
    site.stop(1);
    fs::remove_dir_all(site.path("1/snapshots")).unwrap();
    copy_dir(&other.path("1/snapshots"), &site.path("1/snapshots"));
    let error = site.try_begin(1, Begin::Again).unwrap_err();
    let ServeError::Storage(StorageError::Refused { path, problem }) = error else {
        panic!("{error}")
    };
    assert!(problem.contains("from another cluster than the log; move it away"), "{problem}");
    fs::remove_file(path).unwrap();
    site.begin(1, Begin::Again);
    assert_eq!(read(&site, 1), count);
}

#[test]
fn verified_old_copy_waits_for_the_only_holder_of_a_write() {
    let (mut site, [a, holder, lagging]) = founded();
    let mut old = copies(&site, &[a]);
    begin(&mut site, &[a, holder], Begin::Again);
    assert_eq!(write(&site), 2);
    site.stop_all();
    site.begin(lagging, Begin::Again);
    old.set_options(|options| options.verify_start = true).begin(a, Begin::Again);
    wait_for_line(a, "to verify its start");
    let node = &old.nodes[&a];
    eventually("the reason", || node.status().waits_for.filter(|text| text.contains("to verify")));
    site.wait_for(&[lagging], |status| status.role == Role::PreCandidate);
    eventually("its requests", || (node.metrics().transport?.frames_in > 9).then_some(()));
    assert_eq!(site.nodes[&lagging].status().leader, None);
    site.begin(holder, Begin::Again);
    assert_eq!(read(&old, a), 2);
    assert_eq!(node.status().waits_for, None);
}

/// The list of the last node has only addresses of nodes that are gone.
#[test]
fn follower_accepts_leader_that_joined_in_its_absence() {
    let (mut site, ids @ [a, b, absent]) = founded();
    begin(&mut site, &[a, b], Begin::Again);
    let first_list = site.list().clone();
    let more = [a + 3, a + 4];
    let all = format!("{first_list},{}", free_addresses(&more)).parse().unwrap();
    join(site.set_list(all), &more);
    [a, b].into_iter().for_each(|id| change(&site, &MembershipChange::Remove(NodeId(id))));
    site.stop_together(&[a, b]);
    assert_eq!(write(&site), 2);
    site.set_list(first_list).begin(absent, Begin::Again);
    assert_eq!(read(&site, absent), 2);
    for id in ids {
        assert!(!has_line(&["another cluster", &format!("node={id} ")]));
    }
}
