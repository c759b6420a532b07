//! A restarted node fetches its committed entries from disk for the state machine.

use raft_core::{Fetched, Input};

use crate::harness::*;

/// Returns a restarted node with these committed entries. Its state machine is slow, and is given
/// at most four entries at a time.
fn restarted(terms: &[u64]) -> Replica {
    let options = with_limits(|limits| limits.applying_entries_max = 4);
    let disk = Disk::with_log(voters(3), terms, 2, terms.len() as u64);
    let mut replica = Replica::start(options, disk);
    replica.applies_at_once = false;
    replica
}

#[test]
fn node_fetches_ahead_of_the_machine_within_its_limit() {
    let mut replica = restarted(&[1; 9]);
    // The first answer has only two of the four entries that the node asks for.
    for (asked, answer) in [((1, 4), entries(0, &[1, 1])), ((3, 4), entries(2, &[1, 1]))] {
        let fetch = replica.fetches.pop().expect("the next fetch");
        assert_eq!((fetch.first.0, fetch.last.0), asked);
        replica.step(Input::Fetched { id: fetch.id, result: Fetched::Entries(answer) });
        replica.drain();
    }
    assert_eq!((replica.applied.len(), replica.fetches.len()), (4, 0));
}

#[test]
fn node_stops_if_one_term_of_fetched_entries_is_wrong() {
    for wrong in [[1, 1, 1, 1], [2, 2, 2, 2], [1, 1, 1, 2]] {
        let mut replica = restarted(&[1, 1, 2, 2]);
        let fetch = replica.fetches.pop().expect("the first fetch");
        replica.step(Input::Fetched { id: fetch.id, result: Fetched::Entries(entries(0, &wrong)) });
        assert!(replica.node.is_stopped() && replica.applied.is_empty(), "{wrong:?}");
    }
}
