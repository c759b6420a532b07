//! An outvoted node stays out until its state agrees again.

use std::fs;

use raft_rsm::{NodeId, Role, block_on};
use test_support::eventually;

use super::ledger::LARGE;
use super::ledger::Program::{First, Stricter};
use super::site::{ALL, Kind, Site};

impl Site {
    /// Node 3 has got the stricter program, and has stopped.
    fn with_outvoted_node(kind: Kind) -> Site {
        let mut site = Site::new(kind, &ALL, First, 4);
        site.stop(&[3]);
        // Node 3 misses this entry, so it does not become the leader.
        site.add(1);
        site.restart(&[3], Stricter);
        site.all_show(2);
        site.outvote_node_3();
        site
    }

    fn outvote_node_3(&mut self) {
        self.add(LARGE);
        eventually("a verdict", || {
            self.compare();
            (!self.nodes[&3].status().running).then_some(())
        });
        self.diverges(3);
    }

    #[track_caller]
    fn all_agree(&self) {
        self.all_show(LARGE + 2);
        let ids = Vec::from_iter(self.nodes.keys().copied());
        self.wait_for(&ids, |status| status.outvoted.is_empty() && status.diverged.is_none());
    }
}

/// The cluster gets no command after the verdict.
fn stays_out_and_returns(kind: Kind) {
    let mut site = Site::with_outvoted_node(kind);
    site.wait_for(&[1, 2], |status| status.outvoted == [NodeId(3)]);
    for _ in 0..2 {
        site.restart(&[3], Stricter);
        site.diverges(3);
    }
    site.restart(&[3], First);
    site.all_agree();
}

#[test]
fn node_stays_out_until_the_previous_program_runs() {
    stays_out_and_returns(Kind::Files);
}

#[test]
fn host_stays_out_until_the_previous_program_runs() {
    stays_out_and_returns(Kind::Hosts);
}

#[test]
fn node_in_memory_stays_out_until_the_previous_program_runs() {
    stays_out_and_returns(Kind::Memory);
}

#[test]
fn outvoted_node_stays_out_while_its_peers_are_down() {
    for kind in [Kind::Files, Kind::OwnStorage] {
        let mut site = Site::with_outvoted_node(kind);
        site.stop(&ALL);
        site.restart(&[3], Stricter);
        assert_eq!(site.stale_sum(3), None);
        site.wait_for(&[3], |status| {
            status.outvoted == [NodeId(3)] && status.role == Role::Follower
        });
        site.restart(&[3], First);
        site.all_agree();
    }
}

#[test]
fn outvoted_node_takes_no_snapshot() {
    let mut site = Site::with_outvoted_node(Kind::Files);
    site.restart(&[3], Stricter);
    assert!(block_on(site.nodes[&3].snapshot()).is_err());
    site.diverges(3);
    assert_eq!(site.nodes[&3].status().snapshot, None);
}

#[test]
fn node_returns_much_later_while_a_peer_is_down() {
    for kind in [Kind::Files, Kind::Memory] {
        let mut site = Site::with_outvoted_node(kind);
        (0..10).for_each(|_| site.compare());
        site.stop(&[2]);
        site.restart(&[3], First);
        site.add(0);
        site.all_agree();
    }
}

#[test]
fn node_returns_through_the_snapshot_of_a_leader() {
    let mut site = Site::with_outvoted_node(Kind::Files);
    site.compare();
    for id in [1, 2] {
        block_on(site.nodes[&id].snapshot()).unwrap();
    }
    site.restart(&[3], First);
    site.all_agree();
}

#[test]
fn node_with_a_database_returns_with_an_empty_disk() {
    let mut site = Site::with_outvoted_node(Kind::Database);
    let database = fs::read(site.path("3/state/sum")).ok();
    site.restart(&[3], Stricter);
    assert_eq!(site.stale_sum(3), None);
    site.stop(&[3]);
    assert_eq!(fs::read(site.path("3/state/sum")).ok(), database);
    fs::remove_dir_all(site.path(3)).unwrap();
    site.restart(&[3], First);
    site.all_agree();
}

#[test]
fn rollout_is_refused_at_the_node_after_an_outvoted_one() {
    let mut site = Site::with_outvoted_node(Kind::Files);
    site.wait_for_protection(&[2], Stricter);
    site.restart(&[2], Stricter);
    assert_eq!(site.stale_sum(2), None);
    site.restart(&[2, 3], First);
    site.all_agree();
}

#[test]
fn previous_program_returns_after_a_wrong_majority() {
    let mut site = Site::new(Kind::Files, &ALL, First, 4);
    site.restart(&[1, 2], Stricter);
    site.add(1);
    site.all_show(2);
    site.outvote_node_3();
    site.wait_for(&[1, 2], |status| status.outvoted == [NodeId(3)]);
    site.restart(&[1, 2], First);
    site.add(0);
    site.restart(&[3], First);
    site.all_agree();
}

#[test]
fn disabled_check_lets_an_outvoted_node_serve() {
    let mut site = Site::with_outvoted_node(Kind::Files);
    site.check_entries = 0;
    site.restart(&[3], Stricter);
    site.add(1);
    eventually("the sum", || site.stale_sum(3).filter(|sum| *sum == 3));
}
