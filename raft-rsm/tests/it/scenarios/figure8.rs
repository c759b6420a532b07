//! Figure 8 of the Raft paper: leaders fail before their entries are committed. One test follows
//! the steps of the figure. The other two propose commands in a thousand rounds, and crash or cut
//! off leaders in between.

use std::time::Duration;

use raft_rsm::raft_core::{EntryId, NodeId};
use raft_sim::NodeSetup;
use raft_sim::event::Site;

use super::harness::{Harness, MS, SECOND};
use super::ledger::{Ledger, raft, raft_with, unreliable};

/// The time between two checks of the nodes' state. It is shorter than any network delay, so that
/// the test notices each step.
const MOMENT: Duration = Duration::from_micros(50);

const ROUNDS: usize = 1000;

/// Proposes a command at all connected nodes, waits briefly, and returns the last node that
/// accepted the command.
async fn round(harness: &Harness<Ledger>) -> Option<NodeId> {
    let number = harness.fresh();
    let mut leader = None;
    for id in harness.ids() {
        if harness.is_running(id)
            && !harness.is_cut(id)
            && harness.accepted(id, (number, Vec::new())).await.is_some()
        {
            leader = Some(id);
        }
    }
    let pause = harness.draw(|random| match random.chance(0.1) {
        true => random.duration(&(Duration::ZERO..MS * 500)),
        false => random.duration(&(Duration::ZERO..MS * 13)),
    });
    harness.sleep(pause).await;
    leader
}

#[test]
fn figure8_commits_after_a_thousand_leader_crashes() {
    raft(5, 0..6, |harness| async move {
        harness.commit(5).await;
        for _ in 0..ROUNDS {
            if let Some(leader) = round(&harness).await {
                harness.crash(leader);
            }
            if harness.cluster.running().len() < 3 {
                harness.start(harness.draw_node());
            }
        }
        harness.ids().into_iter().for_each(|id| harness.start(id));
        harness.commit(5).await;
    });
}

#[test]
fn figure8_unreliable_commits_after_leader_partitions() {
    raft(5, 0..6, |harness| async move {
        harness.set_conditions(unreliable());
        harness.commit(1).await;
        for number in 0..ROUNDS {
            if number == 200 {
                harness.set_conditions(unreliable().with_long_reordering());
            }
            if let Some(leader) = round(&harness).await
                && harness.draw(|random| random.chance(0.5))
            {
                harness.cut(leader);
            }
            if harness.connected().len() < 3 {
                harness.connect(harness.draw_node());
            }
        }
        harness.connect_all();
        // The network is still unreliable, but the cluster must commit this command within 10 s.
        harness.commit(5).await;
    });
}

/// Limits each message to one entry. Otherwise a new leader sends its own first entry together with
/// the entries of earlier terms, and the state in part (c) of the figure does not occur.
fn one_by_one(_: u64, setup: &mut NodeSetup) {
    let limits = &mut setup.options.core.limits;
    limits.message_entries_max = 1;
    limits.inflight_messages_max = 1;
}

async fn until(harness: &Harness<Ledger>, what: &str, is_so: impl Fn() -> bool) {
    let end = harness.now() + 10 * SECOND;
    while !is_so() {
        assert!(harness.now() < end, "{what}: not within 10 s");
        harness.sleep(MOMENT).await;
    }
}

fn last(harness: &Harness<Ledger>, id: NodeId) -> EntryId {
    harness.cluster.status(id).unwrap().last
}

#[test]
fn figure8_commits_no_earlier_term_entry_by_counting_copies() {
    raft_with(5, 0..10, one_by_one, |harness| async move {
        harness.commit(5).await;
        // (a) S1 leads and writes an entry. Only S2 receives it.
        let s1 = harness.one_leader().await;
        let s2 = harness.after(s1, 1);
        let others = harness.others(&[s1, s2]);
        harness.cut_all(&others);
        let before = last(&harness, s1);
        let (number, proposal) = harness.propose_new(s1);
        until(&harness, "S1 has the entry", || last(&harness, s1) != before).await;
        let entry = last(&harness, s1);
        until(&harness, "S2 has the entry", || last(&harness, s2) == entry).await;
        // (b) The other nodes elect S5. S5 writes an entry of its own at the same index, and
        // crashes.
        harness.cut_all(&[s1, s2]);
        others.iter().for_each(|id| harness.connect(*id));
        until(&harness, "S5 leads", || !harness.leaders().is_empty()).await;
        let (term, s5) = harness.leaders()[0];
        harness.cut(s5);
        until(&harness, "its entry is durable", || {
            harness.cluster.status(s5).unwrap().durable == entry.index
        })
        .await;
        assert_eq!(last(&harness, s5), EntryId::new(term, entry.index));
        harness.crash(s5);
        // (c) S1, or S2 with the same log, leads again and replicates the entry to S3. Three nodes
        // have it then.
        let [s3, s4] = harness.others(&[s1, s2, s5])[..] else { panic!("there are five") };
        harness.cut(s4);
        [s1, s2].into_iter().for_each(|id| harness.connect(id));
        until(&harness, "S3 has the entry", || last(&harness, s3) == entry).await;
        let (_, again) = harness.leaders()[0];
        harness.cluster.network().cut(Site::Node(again), Site::Node(s3));
        harness.sleep(MS * 100).await;
        assert!(harness.cluster.status(s3).unwrap().durable >= entry.index, "three copies");
        assert_eq!(harness.copies(number), 0, "an earlier term's entry is committed by counting");
        // (d) S3 and S4 elect S5, which replaces the entry on all nodes.
        harness.crash_all(&[s1, s2]);
        harness.start(s5);
        [s4, s5].into_iter().for_each(|id| harness.connect(id));
        assert_eq!(harness.one_leader().await, s5);
        harness.commit(3).await;
        harness.cluster.network().mend(Site::Node(again), Site::Node(s3));
        [s1, s2].into_iter().for_each(|id| harness.start(id));
        harness.commit(5).await;
        assert_eq!(harness.copies(number), 0);
        assert!(!proposal.is_done());
    });
}
