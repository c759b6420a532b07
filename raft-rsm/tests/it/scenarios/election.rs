//! Elections with partitions and without.

use raft_rsm::raft_core::Term;

use super::harness::{MS, SECOND};
use super::ledger::raft;

#[test]
fn initial_election_gives_stable_leader() {
    raft(3, 0..20, |harness| async move {
        let leader = harness.one_leader().await;
        harness.sleep(MS * 50).await;
        let term = harness.one_term();
        assert!(term >= Term(1));
        harness.sleep(2 * SECOND).await;
        assert_eq!(harness.one_term(), term, "the term changes although nothing fails");
        assert_eq!(harness.one_leader().await, leader);
    });
}

#[test]
fn re_election_needs_majority() {
    raft(3, 0..20, |harness| async move {
        let first = harness.one_leader().await;
        harness.cut(first);
        let second = harness.one_leader().await;
        harness.connect(first);
        assert_eq!(harness.one_leader().await, second, "the returning node disturbs the leader");

        let another = harness.after(second, 1);
        harness.cut_all(&[second, another]);
        harness.sleep(2 * SECOND).await;
        harness.assert_no_leader();
        harness.connect(another);
        harness.one_leader().await;
        harness.connect(second);
        harness.one_leader().await;
    });
}

#[test]
fn many_elections_succeed_with_three_of_seven_cut_off() {
    raft(7, 0..10, |harness| async move {
        harness.one_leader().await;
        for _ in 0..9 {
            let mut ids = harness.ids();
            harness.draw(|random| random.shuffle(&mut ids));
            harness.cut_all(&ids[..3]);
            harness.one_leader().await;
            harness.connect_all();
        }
        harness.one_leader().await;
    });
}

/// The restarted node may have forgotten a vote in the term of its peers. There is no leader in
/// this test, so the node must learn the term by asking.
#[test]
fn restarted_node_enters_the_term_of_its_peers() {
    raft(3, 0..20, |harness| async move {
        let first = harness.one_leader().await;
        let absent = harness.after(first, 1);
        harness.crash_all(&[absent, first]);
        harness.start(first);
        let second = harness.one_leader().await;
        let term = harness.cluster.status(second).unwrap().term;
        harness.crash(second);
        harness.start(absent);
        harness.sleep(MS * 20).await;
        assert!(harness.cluster.status(absent).unwrap().term >= term);
    });
}
