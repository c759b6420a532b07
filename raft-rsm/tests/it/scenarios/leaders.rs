//! Work of the leader, and preferred leaders.

use std::mem::DropGuard;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raft_rsm::raft_core::{Member, NodeId};
use raft_rsm::{ConfirmError, Leadership, MembershipChange};
use raft_sim::NodeSetup;
use raft_sim::disk::Speed;
use raft_sim::event::Site;

use super::harness::{Harness, MS, SECOND, run, unchanged};
use super::ledger::Ledger;

const PREFERRED: NodeId = NodeId(3);

/// Node 3 has the priority 2, and node 2 has the priority 1.
fn ranked(_: u64, setup: &mut NodeSetup) {
    setup.options.priority = u32::try_from(setup.options.core.id.0 - 1).unwrap();
}

/// The nodes whose work runs, each with its leadership.
#[derive(Clone, Default)]
struct Workers(Arc<Mutex<Vec<(NodeId, Leadership)>>>);

impl Workers {
    /// Each leader proposes its fencing number.
    fn start(harness: &Harness<Ledger>) -> Workers {
        let workers = Workers::default();
        let parts = (workers.clone(), harness.cluster.clone());
        harness.cluster.spawn_on_each_node(move |id, replica| {
            let parts = parts.clone();
            async move {
                let (workers, cluster) = &parts;
                let work = |leadership: Leadership| async move {
                    let _working = DropGuard::new(workers, |workers| {
                        workers.0.lock().unwrap().retain(|(other, _)| *other != id);
                    });
                    let number = leadership.fencing_number();
                    workers.0.lock().unwrap().push((id, leadership));
                    cluster.propose(id, (number, Vec::new())).await.unwrap();
                    std::future::pending().await
                };
                replica.while_leading(work).await;
            }
        });
        workers
    }

    fn all(&self) -> Vec<(NodeId, Leadership)> {
        self.0.lock().unwrap().clone()
    }

    async fn only(&self, harness: &Harness<Ledger>) -> (NodeId, Leadership) {
        harness.sleep(3 * SECOND).await;
        let [(id, leadership)] = self.all().try_into().unwrap();
        assert_eq!(leadership.confirm().await, Ok(()));
        let is_ready =
            |id: &NodeId| harness.cluster.replica(*id).is_some_and(|it| it.leadership().is_some());
        assert_eq!(harness.ids().into_iter().filter(is_ready).collect::<Vec<_>>(), [id]);
        (id, leadership)
    }
}

impl Harness<Ledger> {
    async fn until_leads(&self, id: NodeId, within: Duration) {
        let until = self.now() + within;
        while self.cluster.leader() != Some(id) {
            assert!(self.now() < until, "{:?} leads, and not {id}", self.cluster.leader());
            self.sleep(50 * MS).await;
        }
    }

    /// Checks that node `id` leads without a break, and accepts a command every second.
    async fn keeps_leading(&self, id: NodeId, seconds: u32) {
        let term = self.cluster.status(id).unwrap().term;
        for _ in 0..seconds {
            self.sleep(SECOND).await;
            self.cluster.propose(id, (self.fresh(), Vec::new())).await.unwrap();
        }
        assert_eq!(self.leaders().first(), Some(&(term, id)));
    }
}

#[test]
fn work_ends_and_moves_on_however_a_leadership_ends() {
    run(5, 0..2, Ledger::default, unchanged, |harness| async move {
        let workers = Workers::start(&harness);
        let cluster = &harness.cluster;
        let (mut id, mut leadership) = workers.only(&harness).await;
        for end in ["transfer", "shutdown", "crash", "cut", "removal"] {
            let replica = cluster.replica(id).unwrap();
            match end {
                "transfer" => drop(replica.transfer_leadership(None).await.unwrap()),
                "shutdown" => cluster.stop(id).await,
                "crash" => harness.crash(id),
                "cut" => harness.cut(id),
                _ => drop(replica.change_membership(MembershipChange::Remove(id)).await.unwrap()),
            }
            let (next, later) = workers.only(&harness).await;
            assert!(next != id && later.fencing_number() > leadership.fencing_number(), "{end}");
            assert_eq!(leadership.confirm().await, Err(ConfirmError::Ended), "{end}");
            harness.connect_all();
            cluster.start_all();
            harness.sleep(2 * SECOND).await;
            id = next;
            leadership = later;
        }
        assert_eq!(cluster.inspect(id, |ledger| ledger.numbers().len()), Some(6));
    });
}

#[test]
fn replaced_leader_cannot_confirm_its_number() {
    let set_up = |_, setup: &mut NodeSetup| setup.options.core.check_quorum = false;
    run(3, 0..2, Ledger::default, set_up, |harness| async move {
        let workers = Workers::start(&harness);
        let (old, stale) = workers.only(&harness).await;
        harness.cut(old);
        assert_eq!(stale.confirm().await, Err(ConfirmError::TimedOut));
        assert_eq!(workers.all().len(), 2);
        harness.connect(old);
        assert_eq!(stale.confirm().await, Err(ConfirmError::Ended));

        let (new, _) = workers.only(&harness).await;
        harness.cluster.replica(new).unwrap().transfer_leadership(Some(old)).await.unwrap();
        assert_eq!(workers.only(&harness).await.0, old);
        assert_eq!(stale.confirm().await, Err(ConfirmError::Ended));
    });
}

#[test]
fn work_waits_until_earlier_entries_are_applied() {
    let set_up = |_, setup: &mut NodeSetup| setup.apply_time = 3 * SECOND..4 * SECOND;
    run(1, 0..1, Ledger::default, set_up, |harness| async move {
        let workers = Workers::start(&harness);
        let replica = harness.cluster.replica(harness.one_leader().await).unwrap();
        assert!(workers.all().is_empty() && replica.leadership().is_none());
        harness.sleep(8 * SECOND).await;
        assert_eq!(workers.all().len(), 1);
    });
}

#[test]
fn priority_returns_after_a_shutdown_and_a_manual_transfer() {
    run(3, 0..2, Ledger::default, ranked, |harness| async move {
        let cluster = &harness.cluster;
        harness.until_leads(PREFERRED, 7 * SECOND).await;
        harness.keeps_leading(PREFERRED, 10).await;
        cluster.stop(PREFERRED).await;
        harness.until_leads(NodeId(2), 200 * MS).await;
        harness.sleep(SECOND).await;
        harness.start(PREFERRED);
        harness.until_leads(PREFERRED, 10 * SECOND).await;
        harness.sleep(SECOND).await;
        let replica = cluster.replica(PREFERRED).unwrap();
        assert_eq!(replica.transfer_leadership(Some(NodeId(1))).await, Ok(NodeId(1)));
        harness.keeps_leading(NodeId(1), 55).await;
        harness.until_leads(PREFERRED, 6 * SECOND).await;
    });
}

#[test]
fn preferred_node_in_a_crash_loop_stops_getting_leadership() {
    run(3, 0..2, Ledger::default, ranked, |harness| async move {
        let mut has_led = Vec::new();
        for _ in 0..6 {
            harness.sleep(10 * SECOND).await;
            has_led.push(harness.cluster.leader() == Some(PREFERRED));
            harness.crash(PREFERRED);
            harness.sleep(SECOND).await;
            harness.start(PREFERRED);
        }
        assert!(has_led[0] && !has_led[2..].contains(&true), "{has_led:?}");
        harness.until_leads(PREFERRED, 30 * SECOND).await;
    });
}

#[test]
fn unhealthy_preferred_node_leads_only_after_its_recovery() {
    for trouble in ["full disk", "slow disk", "slow machine", "deaf", "mute", "learner"] {
        run(3, 0..1, Ledger::default, ranked, |harness| async move {
            let cluster = &harness.cluster;
            let disk = harness.cluster.disk(PREFERRED);
            let own = Site::Node(PREFERRED);
            let other = Site::Node(NodeId(2));
            let restart_with = |apply_time: Duration| {
                harness.crash(PREFERRED);
                cluster.set_up(PREFERRED, |setup| setup.apply_time = apply_time..apply_time + MS);
                harness.start(PREFERRED);
            };
            harness.until_leads(PREFERRED, 7 * SECOND).await;
            harness.sleep(SECOND).await;
            harness.crash(PREFERRED);
            harness.until_leads(NodeId(2), 10 * SECOND).await;
            restart_with(if trouble == "slow machine" { 400 * MS } else { MS });
            harness.sleep(2 * SECOND).await;
            let leader = cluster.replica(NodeId(2)).unwrap();
            let member = Member::new(PREFERRED, "");
            match trouble {
                "full disk" => disk.set_full(true),
                "slow disk" => disk.set_speed(Speed { latency: 450 * MS..451 * MS, factor: 1 }),
                "deaf" => cluster.network().cut(other, own),
                "mute" => cluster.network().cut(own, other),
                "learner" => {
                    leader
                        .change_membership(MembershipChange::AddLearner(member.clone()))
                        .await
                        .unwrap();
                }
                _ => {}
            }
            if trouble == "slow disk" {
                // Without commands, only the trial shows the slow disk.
                harness.sleep(12 * SECOND).await;
            }
            harness.keeps_leading(NodeId(2), 15).await;
            disk.heal();
            disk.set_speed(Speed { latency: MS..2 * MS, factor: 1 });
            cluster.network().heal();
            restart_with(MS);
            if trouble == "learner" {
                leader.change_membership(MembershipChange::AddVoter(member)).await.unwrap();
            }
            harness.until_leads(PREFERRED, 30 * SECOND).await;
        });
    }
}
