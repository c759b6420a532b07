//! §8 Client interaction: how a new leader finds out which entries are committed.

use raft_core::{LogIndex, Payload};

use crate::harness::*;

/// "At the start of its term, it may not know which those are. To find out, it needs to commit an entry from its term.
/// Raft handles this by having each leader commit a blank no-op entry into the log at the start of its term."
#[test]
fn new_leader_commits_an_empty_entry_of_its_term() {
    let mut leader = Replica::with_log(&[1, 1], 1, 0);
    leader.elect();
    let write = leader.write.clone().unwrap();
    assert_eq!(write.entries[0].id, id(2, 3));
    assert_eq!(write.entries[0].payload, Payload::Empty);
    leader.persist_all();
    assert_eq!(leader.node.commit(), LogIndex(0));
    leader.receive(2, accepted(3));
    assert_eq!(leader.node.commit(), LogIndex(3));
}

/// "The Leader Completeness Property guarantees that a leader has all committed entries". A new
/// leader commits the entries of earlier leaders together with the first entry of its own term.
#[test]
fn entries_of_earlier_leaders_commit_without_a_new_command() {
    let mut cluster = Cluster::led_by_1(3);
    cluster.cut.insert((2, 1));
    cluster.cut.insert((3, 1));
    cluster.at(1).propose("a");
    cluster.settle();
    cluster.kill(1);
    cluster.run(5000);
    let leader = cluster.leaders()[0];
    assert_eq!(text(&cluster.at(leader).applied), "- a -");
}
