//! diss. §10.2.1 Writing to the leader's disk in parallel.

use raft_core::{LogIndex, Role};

use crate::harness::*;

/// "The leader can write to its disk in parallel with replicating to the followers and waiting for them to write to
/// their disks."
#[test]
fn leader_writes_to_its_disk_while_it_replicates() {
    let mut leader = Replica::leader_of(3);
    leader.propose("a");
    assert_eq!(leader.write.as_ref().map(|write| write.entries.len()), Some(1));
    assert_eq!((leader.appends_to(2), leader.appends_to(3)), (vec![vec![2]], vec![vec![2]]));
    assert_eq!(leader.node.durable(), LogIndex(1));
}

/// "The leader uses its own match index to indicate the latest entry that has been durably written to its disk."
#[test]
fn leader_counts_itself_only_for_durable_entries() {
    let mut leader = Replica::leader_of(5);
    leader.propose("a");
    leader.receive(2, accepted(2));
    leader.receive(3, accepted(2));
    assert_eq!(leader.node.commit(), LogIndex(1), "two of five");
    leader.persist();
    assert_eq!(leader.node.commit(), LogIndex(2), "three of five");
}

/// "The leader may even commit an entry before it has been written to its own disk, if a majority of followers have
/// written it to their disks."
#[test]
fn leader_commits_an_entry_before_its_own_disk_has_it() {
    let mut leader = Replica::leader_of(5);
    leader.propose("a");
    for peer in [2, 3, 4] {
        leader.receive(peer, accepted(2));
    }
    assert_eq!((leader.node.commit(), leader.node.durable()), (LogIndex(2), LogIndex(1)));
    // The entry is not durable at the leader yet. So the followers learn the new commit index and
    // apply the entry before the leader does.
    assert!(
        leader
            .sent_to(2)
            .contains(&raft_core::Message::Heartbeat { commit: LogIndex(2), round: None })
    );
    assert_eq!(text(&leader.applied), "-");
}

/// If the leader dies before its own write completes, the next leader still has the entry (§5.4.3).
#[test]
fn entry_on_followers_disks_survives_the_leaders_crash() {
    let mut cluster = Cluster::led_by_1(3);
    cluster.at(1).propose("a");
    cluster.deliver();
    for node in [2, 3] {
        cluster.at(node).persist_all();
    }
    cluster.deliver();
    assert_eq!(cluster.at(1).node.commit(), LogIndex(2));
    assert!(cluster.at(1).write.is_some());
    cluster.kill(1);
    cluster.restart(1);
    assert_eq!(cluster.at(1).node.last().index, LogIndex(1));
    cluster.run(5000);
    let leader = cluster.leaders()[0];
    assert_eq!(cluster.at(leader).node.role(), Role::Leader);
    for node in [1, 2, 3] {
        assert_eq!(text(&cluster.at(node).applied), "- a -", "at {node}");
    }
}
