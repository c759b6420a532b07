//! The node says which fetches it still needs, and checks their answers.

use raft_core::{Fetched, Input};

use crate::harness::*;

/// Returns a leader that has asked the disk for the entries from index 2 on, to send them to node 3.
/// The entries up to index 3 have term 1, and the entry at index 4 has term 2.
fn leader_that_fetches_for_a_peer() -> Replica {
    let options = with_limits(|limits| limits.kept_entries_max = 0);
    let mut leader = Replica::start(options, Disk::with_log(voters(3), &[1, 1, 1, 2], 2, 4));
    leader.read_all();
    leader.elect();
    leader.persist_all();
    leader.receive(3, rejected(4, id(1, 1)));
    leader
}

#[test]
fn fetch_is_awaited_until_it_is_answered() {
    for mut replica in [Replica::with_log(&[1], 1, 1), leader_that_fetches_for_a_peer()] {
        let id = replica.fetches[0].id;
        assert!(replica.node.awaits_fetch(id));
        replica.read_all();
        assert!(!replica.node.awaits_fetch(id));
    }
}

#[test]
fn fetched_entry_at_the_compaction_point_must_have_its_term() {
    for (terms, stops) in [([1, 1, 2], false), ([2, 2, 2], true)] {
        let mut leader = leader_that_fetches_for_a_peer();
        let fetch = leader.fetches[0].id;
        // A drain between the two inputs would end the fetch.
        leader.node.step(Input::SnapshotTaken(snapshot(id(1, 3), &voters(3))));
        leader.step(Input::Fetched { id: fetch, result: Fetched::Entries(entries(1, &terms)) });
        assert_eq!(leader.node.is_stopped(), stops);
    }
}
