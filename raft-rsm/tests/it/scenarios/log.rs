//! Replication and commits.

use std::time::Duration;

use raft_rsm::raft_core::NodeId;

use super::harness::{Harness, MS, SECOND};
use super::ledger::{Ledger, Retry, raft};

#[test]
fn basic_agree_commits_three_commands_in_order() {
    raft(3, 0..20, |harness| async move {
        harness.one_leader().await;
        for place in 1..=3 {
            for id in harness.ids() {
                assert!(harness.numbers(id).len() < place, "applied before it was proposed");
            }
            assert_eq!(harness.commit_at_once(3).await, place);
        }
    });
}

#[test]
fn rpc_bytes_sends_each_command_to_each_node_once() {
    raft(3, 0..10, |harness| async move {
        harness.commit_at_once(3).await;
        let before = harness.cluster.network().totals();
        for _ in 0..10 {
            let command = (harness.fresh(), vec![7; 5000]);
            harness.commit_command(command, 3, Retry::No).await;
        }
        let bytes = harness.cluster.network().totals().bytes_out - before.bytes_out;
        assert!(bytes <= 3 * 50_000 + 50_000, "{bytes} bytes");
        // Each of the two followers must receive every command.
        assert!(bytes >= 2 * 50_000, "{bytes} bytes: the commands did not cross the network");
    });
}

#[test]
fn follower_failure_commits_only_with_majority() {
    raft(3, 0..10, |harness| async move {
        harness.commit_at_once(3).await;
        let leader = harness.one_leader().await;
        harness.cut(harness.after(leader, 1));
        harness.commit_at_once(2).await;
        harness.sleep(SECOND).await;
        harness.commit_at_once(2).await;

        let leader = harness.one_leader().await;
        harness.cut_all(&harness.others(&[leader]));
        let proposed = harness.propose_many(leader, 1).await;
        harness.assert_uncommitted(&proposed).await;
    });
}

#[test]
fn leader_failure_commits_only_with_majority() {
    raft(3, 0..10, |harness| async move {
        harness.commit_at_once(3).await;
        harness.cut(harness.one_leader().await);
        harness.commit_at_once(2).await;
        harness.sleep(SECOND).await;
        harness.commit_at_once(2).await;

        harness.cut(harness.one_leader().await);
        let proposed: Vec<_> =
            harness.ids().into_iter().map(|id| harness.propose_new(id)).collect();
        harness.assert_uncommitted(&proposed).await;
    });
}

#[test]
fn fail_agree_includes_follower_after_partition() {
    raft(3, 0..10, |harness| async move {
        harness.commit_at_once(3).await;
        let follower = harness.after(harness.one_leader().await, 1);
        harness.cut(follower);
        for pause in [Duration::ZERO, SECOND, Duration::ZERO, Duration::ZERO] {
            harness.commit_at_once(2).await;
            harness.sleep(pause).await;
        }
        harness.connect(follower);
        harness.commit(3).await;
        harness.sleep(SECOND).await;
        harness.commit(3).await;
    });
}

#[test]
fn fail_no_agree_commits_nothing_without_a_majority() {
    raft(5, 0..10, |harness| async move {
        let first = harness.commit_at_once(5).await;
        let leader = harness.one_leader().await;
        let cut: Vec<NodeId> = (1..=3).map(|steps| harness.after(leader, steps)).collect();
        harness.cut_all(&cut);
        let proposed = harness.propose_many(leader, 1).await;
        harness.assert_uncommitted(&proposed).await;

        harness.connect_all();
        harness.one_leader().await;
        // While three followers were cut off, the leader appended a command to its log. By now, the
        // cluster has either committed this command, or a new leader has replaced it. So the next
        // command gets one of two positions.
        let place = harness.commit(5).await;
        assert!((first + 1..=first + 2).contains(&place), "{place} after {first}");
        harness.commit(5).await;
    });
}

#[test]
fn concurrent_starts_commit_all_commands() {
    raft(3, 0..20, |harness| async move {
        let leader = harness.one_leader().await;
        let term = harness.one_term();
        let proposed = harness.propose_many(leader, 5).await;
        harness.sleep(SECOND).await;
        assert_eq!(harness.one_term(), term);
        let mut places: Vec<_> = proposed
            .iter()
            .map(|(number, _)| harness.committed(*number, 3).expect("it is committed on all"))
            .collect();
        places.sort_unstable();
        assert_eq!(places, [1, 2, 3, 4, 5]);
        assert!(proposed.iter().all(|(_, proposal)| proposal.is_done()));
    });
}

#[test]
fn rejoin_replaces_uncommitted_entries_of_old_leader() {
    raft(3, 0..20, |harness| async move {
        harness.commit(3).await;
        let first = harness.one_leader().await;
        harness.cut(first);
        let lost = harness.propose_many(first, 3).await;
        harness.commit(2).await;

        let second = harness.one_leader().await;
        harness.cut(second);
        harness.connect(first);
        harness.commit(2).await;
        harness.connect(second);
        harness.commit(3).await;
        for (number, proposal) in lost {
            assert_eq!(harness.copies(number), 0, "{number} had no majority");
            assert!(!proposal.is_done());
        }
    });
}

#[test]
fn backup_over_fifty_entries_takes_few_messages() {
    raft(5, 0..10, |harness| async move {
        harness.commit(5).await;
        let first = harness.one_leader().await;
        let [follower, a, b, c] = [1, 2, 3, 4].map(|steps| harness.after(first, steps));
        harness.cut_all(&[a, b, c]);
        harness.propose_many(first, 50).await;
        harness.sleep(SECOND / 2).await;
        harness.cut_all(&[first, follower]);

        [a, b, c].into_iter().for_each(|id| harness.connect(id));
        harness.commit_many(50, 3).await;
        let second = harness.one_leader().await;
        let other = if second == a { b } else { a };
        harness.cut(other);
        harness.propose_many(second, 50).await;
        harness.sleep(SECOND / 2).await;

        harness.cut_all(&harness.ids());
        [first, follower, other].into_iter().for_each(|id| harness.connect(id));
        few_messages_bring_back(&harness, follower).await;
        harness.commit_many(50, 3).await;
        harness.connect_all();
        few_messages_bring_back(&harness, second).await;
        harness.commit(5).await;
    });
}

/// Asserts that a node whose log is behind catches up within eight packets after the election of a
/// new leader.
async fn few_messages_bring_back(harness: &Harness<Ledger>, behind: NodeId) {
    const PACKETS_MAX: u64 = 8;
    let ended = || harness.cluster.status(behind).unwrap().last;
    let old = ended();
    let until = harness.now() + 5 * SECOND;
    let leader = loop {
        assert!(harness.now() < until, "no leader");
        match harness.leaders().first() {
            Some((term, leader)) if *term > old.term && *leader != behind => break *leader,
            _ => harness.sleep(MS / 20).await,
        }
    };
    let packets = || harness.cluster.network().counters(behind).packets_in;
    let before = packets();
    while ended() != harness.cluster.status(leader).unwrap().last {
        assert!(harness.now() < until, "node {behind} does not follow");
        harness.sleep(MS / 20).await;
    }
    let packets = packets() - before;
    assert!(packets <= PACKETS_MAX, "{packets} packets for 50 entries");
}

#[test]
fn count_of_messages_stays_within_limits() {
    raft(3, 0..20, |harness| async move {
        let packets = || harness.cluster.network().totals().packets_out;
        // First count the messages of the election: all requests and responses until every node
        // knows the leader.
        while harness.connected().iter().filter(|status| status.leader.is_some()).count() < 3 {
            harness.sleep(MS).await;
        }
        let elected = packets();
        let leader = harness.one_leader().await;
        assert!((1..=30).contains(&elected), "{elected} messages to elect");

        let before = packets();
        let mut proposed = harness.propose_many(leader, 1).await;
        proposed.extend(harness.propose_many(leader, 11).await);
        while !proposed.iter().all(|(number, _)| harness.copies(*number) == 3) {
            harness.sleep(MS).await;
        }
        let agreed = packets() - before;
        assert!(agreed <= (10 + 1 + 3) * 3, "{agreed} messages for 12 commands");

        let before = packets();
        harness.sleep(SECOND).await;
        let idle = packets() - before;
        assert!((1..=60).contains(&idle), "{idle} messages in a second without commands");
    });
}
