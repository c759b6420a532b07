//! Hosts and replicas that cannot start on their data.

use std::fs;
use std::io::{Seek, SeekFrom, Write};
use std::path::PathBuf;

use raft_rsm::host::{Concern, GroupId};
use raft_rsm::storage::Inspection;
use raft_rsm::{Begin, NodeId, block_on};
use test_cluster::assert_fails;
use test_support::{eventually, is_long};

use super::{empty, restore};
use crate::hosts::{Groups, ONE, Site, Sum, TWO, started};

/// A command whose encoding occurs nowhere else in a log.
const MARKED: u64 = 0x0123_4567_89ab;

/// Creates a group on all hosts, with the sum [`MARKED`].
fn with_marked_group(hosts: &[u64]) -> Site {
    let site = started(hosts.len());
    site.create(ONE, hosts).unwrap();
    site.add(ONE, MARKED);
    hosts.iter().for_each(|host| site.wait_for_sum(ONE, *host, MARKED));
    site
}

fn back_up_group(site: &Site, group: GroupId) -> PathBuf {
    let client = site.host_client.group::<Sum>(group);
    let backup = site.path("backup");
    block_on(client.back_up(NodeId(1), &backup, |_, _| ())).unwrap();
    backup
}

/// Returns a function that flips the bits `mask` wherever the log of host 1 now has `text`.
fn flipper(site: &Site, text: &[u8], mask: &'static [u8]) -> impl Fn() + use<> {
    let file = fs::read_dir(site.path("1/shared/log")).unwrap().next().unwrap().unwrap().path();
    let content = fs::read(&file).unwrap();
    let places = Vec::from_iter((0..content.len()).filter(|at| content[*at..].starts_with(text)));
    move || {
        let content = fs::read(&file).unwrap();
        // The host may be running, so the rest of the file must stay untouched.
        let mut file = fs::File::options().write(true).open(&file).unwrap();
        for at in &places {
            let flipped =
                Vec::from_iter(content[*at..].iter().zip(mask).map(|(byte, bits)| byte ^ bits));
            file.seek(SeekFrom::Start(*at as u64)).unwrap();
            file.write_all(&flipped).unwrap();
        }
    }
}

/// Starts the stopped host 1 with a damaged entry, and waits for the error of its replica.
fn start_damaged(site: &mut Site, remedy: &str) {
    flipper(site, &postcard::to_stdvec(&MARKED).unwrap(), &[1])();
    site.start(1);
    let problem = || site.hosts[&1].groups().remove(0).problem;
    eventually(remedy, || problem().filter(|problem| problem.contains(remedy)));
}

#[test]
fn data_moves_between_host_and_node_through_a_backup() {
    let mut site = with_marked_group(&[1]);
    site.stop(1);
    let as_node = site.begin_options(1, Begin::Again);
    assert_fails(block_on(as_node.clone().serve(Sum::<0>(0))), "or back up a group of the host");
    site.start(1);
    let backup = back_up_group(&site, ONE);
    site.stop(1);
    empty(&site.path(1));
    restore(&backup, &site.path(1), site.list());
    let node = block_on(as_node.serve(Sum::<0>(0))).unwrap();
    assert_eq!(eventually("the sum", || block_on(node.query(())).ok()), MARKED);
    block_on(node.shutdown());

    let remedy = "give the host an empty directory, and restore a backup as a group";
    assert_fails(site.try_start(1), remedy);
    let backup = site.path("of node");
    Inspection::back_up(&site.path(1), &backup).unwrap();
    empty(&site.path(1));
    site.start(1);
    block_on(site.hosts[&1].restore::<Sum>(TWO, &backup)).unwrap();
    site.wait_for_sum(TWO, 1, MARKED);
}

#[test]
fn damaged_sole_replica_is_restored_under_a_new_id() {
    let mut site = with_marked_group(&[1]);
    let backup = back_up_group(&site, ONE);
    // Damage in the last record would count as a torn write.
    site.add(ONE, 0);
    site.stop(1);
    start_damaged(&mut site, "or restore a backup under a new id");
    block_on(site.hosts[&1].restore::<Sum>(TWO, &backup)).unwrap();
    site.wait_for_sum(TWO, 1, MARKED);
}

#[test]
fn running_sole_replica_survives_damage_through_a_snapshot() {
    let mut site = with_marked_group(&[1]);
    site.add(ONE, 0);
    flipper(&site, &postcard::to_stdvec(&MARKED).unwrap(), &[1])();
    let group = site.host_client.group::<Sum>(ONE);
    block_on(group.back_up(NodeId(1), &site.path("failed"), |_, _| ())).unwrap_err();
    eventually("the report", || site.hosts[&1].status().details.concerns.remove(&Concern::Damaged));
    site.add(ONE, 1);
    site.restart(1);
    site.wait_for_sum(ONE, 1, MARKED + 1);
    back_up_group(&site, ONE);
}

/// Only the long form runs this test, because the replica waits ten seconds for the other hosts.
#[test]
fn damaged_replica_returns_with_the_other_hosts() {
    if !is_long() {
        return;
    }
    let mut site = with_marked_group(&[1, 2, 3]);
    site.add(ONE, 1);
    site.wait_for_sum(ONE, 1, MARKED + 1);
    site.stop_all();
    start_damaged(&mut site, "start the other hosts of the group");
    (2..=3).for_each(|id| site.start(id));
    site.wait_for_sum(ONE, 1, MARKED + 1);
}

/// No newer program exists. So the test checks that the refused start has left the data usable.
#[test]
fn host_with_an_unknown_record_keeps_its_data() {
    let mut site = with_marked_group(&[1]);
    site.stop(1);
    // The record of a group begins with its kind and the name of its machine. The mask is the polynomial
    // of CRC-32, so it changes the kind, and all checksums stay right.
    let flip = flipper(&site, b"\0\x06apples", &[0x41, 0x06, 0x71, 0xdb, 0x01]);
    flip();
    assert_fails(site.try_start(1), "start the version that wrote it");
    flip();
    site.start(1);
    site.wait_for_sum(ONE, 1, MARKED);
}
