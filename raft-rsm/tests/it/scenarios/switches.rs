//! Clusters in which the PreVote and CheckQuorum settings of the nodes differ, as during an upgrade
//! (etcd #8501, raft-rs #42 and #84).

use raft_sim::NodeSetup;

use super::harness::SECOND;
use super::ledger::raft_with;

/// The number of combinations if each of three nodes has one of four settings.
const MIXES: u64 = 4 * 4 * 4;

/// Takes the settings of each node from two bits of the seed.
fn set_up(seed: u64, setup: &mut NodeSetup) {
    let core = &mut setup.options.core;
    let bits = seed >> (2 * (core.id.0 - 1));
    core.pre_vote = bits & 1 == 1;
    core.check_quorum = bits & 2 == 2;
}

/// A node that was cut off returns with a high term and a short log, while the leader is cut off.
/// The returning node cannot win, because its log is too short, so the third node must be elected.
/// The term of the third node can be lower at first. The returning node then refuses the third
/// node's first requests.
#[test]
fn mixed_pre_vote_settings_elect_leader_despite_term_gap() {
    raft_with(3, 0..2 * MIXES, set_up, |harness| async move {
        harness.commit(3).await;
        for round in 0..3 {
            let leader = harness.one_leader().await;
            let behind = harness.after(leader, 1);
            let ahead = harness.after(leader, 2);
            harness.cut(behind);
            harness.commit_many(3, 2).await;
            // Without PreVote, the isolated node raises its term again and again in this time.
            harness.sleep(5 * SECOND).await;
            harness.cut(leader);
            // In one of the rounds, the third node is alone for long enough to raise its term too.
            if round == 1 {
                harness.sleep(3 * SECOND).await;
            }
            harness.connect(behind);
            assert_eq!(harness.one_leader().await, ahead, "the only one with all entries");
            harness.commit(2).await;
            harness.connect(leader);
            harness.commit(3).await;
        }
    });
}

/// Each node in turn is restarted with both settings enabled. It returns with PreVote, its old high
/// term and a short log, just after the leader is cut off. The two remaining nodes must still elect
/// a leader.
#[test]
fn mixed_pre_vote_settings_commit_during_rolling_change() {
    raft_with(3, 0..MIXES, set_up, |harness| async move {
        harness.commit(3).await;
        for id in harness.ids() {
            harness.cut(id);
            harness.sleep(3 * SECOND).await;
            harness.crash(id);
            harness.cluster.set_up(id, |setup| {
                setup.options.core.pre_vote = true;
                setup.options.core.check_quorum = true;
            });
            harness.commit(2).await;
            let leader = harness.one_leader().await;
            harness.cut(leader);
            harness.connect(id);
            harness.start(id);
            harness.commit(2).await;
            harness.connect(leader);
            harness.commit(3).await;
        }
    });
}
