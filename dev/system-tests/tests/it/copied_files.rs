//! A node or a host notices that its files are a copy, and verifies that one start.

use std::fs;
use std::path::PathBuf;

use raft_rsm::block_on;
use test_cluster::{Kind, Site};
use test_support::{copy_dir, eventually, skip};

use crate::embedding::sum::Sum;

const KINDS: [Kind; 3] = [Kind::Files, Kind::OwnStorage, Kind::Hosts];

/// Returns a stopped cluster in which only node 1 has the second command, although node 2 has acknowledged it.
fn with_old_copy_of_node_2(kind: Kind) -> Option<Site<Sum>> {
    let mut site = Site::new(kind, 3);
    if site.path(1).metadata().unwrap().created().is_err() {
        skip("the file system has no birth times");
        return None;
    }
    site.propose_at(1, &1);
    site.stop_together(&[2, 3]);
    copy_dir(&site.path(2), &site.path("copy"));
    site.start(2);
    assert_eq!(site.propose_at(1, &1), 2);
    site.stop_all();
    site.wipe(2);
    fs::rename(site.path("copy"), site.path(2)).unwrap();
    Some(site)
}

/// Returns the file that the waiting node names as the way out.
fn way_out(site: &Site<Sum>, id: u64) -> PathBuf {
    let names_file = || {
        let reason = site.nodes[&id].status().waits_for?;
        Some(reason.split_once("delete ")?.1.split_once(", and start")?.0.into())
    };
    eventually("the way out", names_file)
}

fn count_at(site: &Site<Sum>, id: u64) -> u64 {
    eventually("a read", || block_on(site.nodes[&id].query(())).ok())
}

#[test]
fn copy_waits_for_the_only_holder_of_a_write() {
    for mut site in KINDS.into_iter().filter_map(with_old_copy_of_node_2) {
        site.start(3);
        site.start(2);
        way_out(&site, 2);
        site.restart(2);
        let file = way_out(&site, 2);
        let suspect = fs::read(&file).unwrap();
        site.start(1);
        assert_eq!(count_at(&site, 2), 2);

        // Only one start is verified, and a move is no copy.
        eventually("the end", || {
            fs::read(&file).ok().filter(|it| !it.is_empty() && *it != suspect)
        });
        site.stop_together(&[1, 2]);
        fs::rename(site.path(2), site.path("moved")).unwrap();
        fs::rename(site.path("moved"), site.path(2)).unwrap();
        site.start(2);
        assert_eq!(site.propose_at(2, &1), 3);
    }
}

#[test]
fn copy_names_the_way_out_if_a_member_is_gone() {
    for mut site in KINDS.into_iter().filter_map(with_old_copy_of_node_2) {
        site.start(3);
        site.start(2);
        fs::remove_file(way_out(&site, 2)).unwrap();
        site.restart(2);
        assert_eq!(count_at(&site, 2), 1);
    }
}

#[test]
fn forgetful_node_verifies_its_next_start() {
    let mut site = Site::<Sum>::stable(Kind::Files, 3);
    let [forgetful, other] = site.follower_ids()[..] else { panic!("no two followers") };
    // Without the file, the copy looks like an image of the whole disk.
    site.stop(forgetful);
    copy_dir(&site.path(forgetful), &site.path("image"));
    fs::remove_file(site.path("image/birth-time")).unwrap();
    site.start(forgetful);
    site.stop(other);
    site.propose_at(site.leader_id(), &1);
    site.wipe(forgetful);
    fs::rename(site.path("image"), site.path(forgetful)).unwrap();
    site.start(forgetful);
    let file = site.path(forgetful).join("birth-time");
    eventually("the mark", || fs::read_to_string(&file).ok().filter(|it| it.contains(" 0\n")));
    site.restart(forgetful);
    assert_eq!(way_out(&site, forgetful), file);
    site.start(other);
    // With the long election timeout, the node would ask again only after a minute.
    site.restart(forgetful);
    assert_eq!(count_at(&site, forgetful), 1);
}
