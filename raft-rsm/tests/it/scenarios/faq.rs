//! The answers of `docs/faq.md` about the order of commands, existing data, and a node that should not lead.

use futures::future::try_join_all;
use raft_rsm::{ClientOptions, NodeId};
use raft_sim::NodeSetup;

use super::harness::{MS, SECOND};
use super::ledger::{raft, raft_with};

#[test]
fn pipelined_commands_follow_all_answered_commands() {
    raft(3, 0..2, |harness| async move {
        let session = harness.cluster.client(0, ClientOptions::default()).session();
        for answered in [0, 16, 32] {
            let leader = harness.one_leader().await;
            let send = async |number| {
                harness.sleep(number * MS).await;
                if number == 8 {
                    harness.crash(leader);
                }
                session.propose(&(harness.fresh(), Vec::new())).await
            };
            let mut places = try_join_all((0..16).map(&send)).await.unwrap();
            // Commands that are under way together have no order among themselves.
            places.sort_unstable();
            assert_eq!(places, Vec::from_iter(answered + 1..=answered + 16));
            harness.start(leader);
        }
    });
}

#[test]
fn restarted_import_applies_each_named_batch_once() {
    raft(3, 0..2, |harness| async move {
        for batches in [3, 6] {
            let leader = harness.one_leader().await;
            let client = harness.cluster.client(0, ClientOptions::default());
            for batch in 1..=batches {
                let name = format!("import-{batch}");
                let place = client.propose_once(name.as_bytes(), &(batch, vec![0; 1000])).await;
                assert_eq!(place, Ok(batch));
            }
            harness.crash(leader);
            assert_eq!(client.query(&()).await, Ok(batches));
            harness.start(leader);
        }
    });
}

#[test]
fn small_node_leads_only_until_another_has_caught_up() {
    const SMALL: NodeId = NodeId(3);
    let set_up = |_, setup: &mut NodeSetup| {
        setup.options.priority = u32::from(setup.options.core.id != SMALL);
    };
    raft_with(3, 0..2, set_up, |harness| async move {
        harness.sleep(10 * SECOND).await;
        let leader = harness.one_leader().await;
        assert_ne!(leader, SMALL);

        // Only the small node survives with this command, so it must win the election.
        let other = harness.others(&[leader, SMALL])[0];
        harness.crash(other);
        harness.cluster.propose(leader, (1, Vec::new())).await.unwrap();
        harness.crash(leader);
        harness.sleep(SECOND).await;
        harness.start(other);
        assert_eq!(harness.one_leader().await, SMALL);

        harness.sleep(10 * SECOND).await;
        assert_eq!(harness.cluster.propose(other, (2, Vec::new())).await, Ok(2));
    });
}
