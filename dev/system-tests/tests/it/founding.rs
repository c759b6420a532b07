//! A new cluster needs one deliberate act, and never passes for an earlier one.

use std::assert_matches;
use std::fs;

use raft_rsm::{Begin, ClusterId, NodeId, ServeError, block_on};
use test_cluster::{Command, Counter, Kind, Site, assert_fails};
use test_support::eventually;

use crate::embedding::pipes::Pipes;
use crate::embedding::sum::{Sum, members, on_pipes, stopped};

/// Starts the nodes as `--auto` does, and returns when all of them ask for `init`.
fn start_without_consent(site: &mut Site<Sum>) {
    for id in site.ids() {
        fs::create_dir_all(site.path(id)).unwrap();
        site.serve(id, site.serve_options(id)).unwrap();
    }
    let asks = |text: &String| text.contains("raftctl init");
    site.wait_for(&site.ids(), |status| status.waits_for.as_ref().is_some_and(asks));
}

#[test]
fn nodes_on_a_network_found_one_cluster_for_each_init() {
    for count in [1, 3] {
        let mut site = stopped(members(count), on_pipes(&Pipes::default()));
        start_without_consent(&mut site);
        raft_rsm::init(site.path(count)).unwrap();
        assert_eq!(site.propose_at(count, &1), 1);
        site.wait_for_voters(&site.ids());
        assert_fails(raft_rsm::init(site.path(1)), "a data directory already");
        site.stop_all();

        // `rm -r DIR/*` skips hidden files.
        for entry in site.ids().iter().flat_map(|id| fs::read_dir(site.path(id)).unwrap()) {
            let path = entry.unwrap().path();
            if !path.file_name().unwrap().to_string_lossy().starts_with('.') {
                fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path)).unwrap();
            }
        }
        start_without_consent(&mut site);
    }
}

fn cluster_of(site: &Site<Counter>, id: u64) -> ClusterId {
    eventually("the id of the cluster", || site.nodes[&id].cluster_id())
}

#[test]
fn each_manual_founding_draws_another_id() {
    for (kind, count) in [(Kind::Files, 1), (Kind::Files, 3), (Kind::OwnStorage, 3)] {
        let mut site = Site::stopped(kind, count, |_| Counter::default());
        let [first, second] = [(); 2].map(|()| {
            site.ids().into_iter().rev().for_each(|id| site.begin(id, Begin::Anew));
            assert_eq!(site.propose_at(1, &Command::Inc), 1);
            site.wait_for_voters(&site.ids());
            let id = cluster_of(&site, 1);
            site.stop_all();
            site.ids().into_iter().for_each(|id| site.wipe(id));
            id
        });
        assert_ne!(first, second);
        let pinned = site.begin_options(1, Begin::Anew).storage(|it| it.cluster = Some(first));
        assert_matches!(site.serve(1, pinned), Err(ServeError::Unsupported { .. }));
    }
}

#[test]
fn mistaken_founder_waits_instead_of_beginning_a_second_cluster() {
    let mut site = Site::stopped(Kind::Files, 3, |_| Counter::default());
    let all = site.list().clone();
    let alone = raft_rsm::Cluster::new([(NodeId(1), site.address(1))]).unwrap();
    site.set_list(alone).begin(1, Begin::Anew);
    site.set_list(all).begin(2, Begin::Anew);
    let reason = site.nodes[&2].status().waits_for.unwrap();
    assert!(reason.contains("node 1 at") && reason.contains("the same list"), "{reason}");
    assert_eq!(site.propose_at(1, &Command::Inc), 1);
    assert!(block_on(site.nodes[&2].query(())).is_err() && !site.path("2/identity").exists());
}
