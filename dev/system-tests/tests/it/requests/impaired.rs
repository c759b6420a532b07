//! Planned work beside a voter that restores its snapshot.

use std::io::{self, Read};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures::future::join;
use raft_rsm::{
    Context, Impairment, MembershipChange, NodeId, SnapshotView, StateMachine, block_on,
};
use test_cluster::{Kind, Site, on_each_kind};
use test_support::{eventually, wait_until};

/// The nodes whose machines do not finish a restore.
type Blocked = Arc<Mutex<Vec<NodeId>>>;

/// Counts the commands.
struct Slow {
    id: NodeId,
    blocked: Blocked,
    commands: u64,
}

impl StateMachine for Slow {
    type Command = ();
    type Response = u64;
    type Query = ();
    type Answer = u64;

    fn service_name() -> Option<&'static str> {
        Some("slow")
    }

    fn apply(&mut self, _: &Context, (): ()) -> u64 {
        self.commands += 1;
        self.commands
    }

    fn query(&self, (): ()) -> u64 {
        self.commands
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        raft_rsm::checked_snapshot_of(&self.commands)
    }

    fn restore(&mut self, image: &mut dyn Read) -> io::Result<()> {
        let is_free = || !self.blocked.lock().unwrap().contains(&self.id);
        wait_until("the end of the test", is_free);
        raft_rsm::restore_into(&mut self.commands, image)
    }
}

/// Returns a site whose last `count` followers restore, and the leader knows it. A leader prefers the highest
/// id among equals, so it would choose one of these followers.
fn with_restoring_followers(kind: Kind, count: usize) -> (Site<Slow>, Blocked) {
    let blocked = Blocked::default();
    let shared = Arc::clone(&blocked);
    let make = move |id| Slow { id: NodeId(id), blocked: Arc::clone(&shared), commands: 0 };
    let mut site = Site::stopped(kind, 3, make);
    site.set_options(|options| options.priority = 0).found_stable(&[1, 2, 3]);
    block_on(site.client.propose(&())).unwrap();
    for id in site.follower_ids().into_iter().rev().take(count) {
        block_on(site.nodes[&id].query(())).unwrap();
        block_on(site.nodes[&id].snapshot()).unwrap();
        blocked.lock().unwrap().push(NodeId(id));
        site.restart(id);
        let report = (NodeId(id), Impairment::Restoring);
        site.wait_for(&[site.leader_id()], |status| status.impaired.contains(&report));
    }
    (site, blocked)
}

fn leader_shuts_down_in_favour_of_the_healthy_voter(kind: Kind) {
    let (site, blocked) = with_restoring_followers(kind, 1);
    let leader = site.leader();
    let term = leader.status().term;
    block_on(leader.shutdown());
    let successor = site.leader();
    assert_eq!((block_on(successor.propose(())), successor.status().term), (Ok(2), term.next()));
    blocked.lock().unwrap().clear();
    wait_until("the recovery", || successor.status().impaired.is_empty());
}

fn transfer_waits_until_its_target_has_restored(kind: Kind) {
    let (site, blocked) = with_restoring_followers(kind, 1);
    let leader = site.leader();
    let restoring = blocked.lock().unwrap()[0];
    let meanwhile = async {
        assert_eq!(leader.propose(()).await, Ok(2));
        blocked.lock().unwrap().clear();
    };
    let began_at = Instant::now();
    let (transferred, ()) = block_on(join(leader.transfer_leadership(Some(restoring)), meanwhile));
    // On a very slow computer, the leader may rightly stop waiting first.
    let is_late = began_at.elapsed() >= Duration::from_secs(5);
    assert!(transferred == Ok(restoring) || is_late, "{transferred:?}");
}

fn removal_of_the_leader_waits_for_a_voter_that_can_lead(kind: Kind) {
    let (site, blocked) = with_restoring_followers(kind, 2);
    let leader = site.leader();
    let id = leader.status().id;
    let meanwhile = async {
        for total in 2..20 {
            assert_eq!(leader.propose(()).await, Ok(total));
        }
        assert!(leader.status().configuration.is_voter(id));
        blocked.lock().unwrap().clear();
    };
    let (removed, ()) =
        block_on(join(leader.change_membership(MembershipChange::Remove(id)), meanwhile));
    assert!(!removed.unwrap().contains(id));
}

/// The leader has no choice, so a restoring voter succeeds it. The other voter then finishes first.
fn restoring_leader_hands_over_once_a_voter_can_serve(kind: Kind) {
    let (site, blocked) = with_restoring_followers(kind, 2);
    let old = site.leader().status().id;
    block_on(site.nodes[&old.0].shutdown());
    let leader_id =
        || site.nodes.values().find_map(|it| it.status().leader.filter(|id| *id != old));
    let restoring = eventually("a successor", leader_id);
    let command = site.nodes[&restoring.0].forwarding();
    let finish_other = async { blocked.lock().unwrap().retain(|id| *id == restoring) };
    assert_eq!(block_on(join(command.propose(()), finish_other)), (Ok(2), ()));
    assert_ne!(site.leader().status().id, restoring);
    blocked.lock().unwrap().clear();
}

on_each_kind! {
    leader_shuts_down_in_favour_of_the_healthy_voter
    ; except on own storage:
    transfer_waits_until_its_target_has_restored
    removal_of_the_leader_waits_for_a_voter_that_can_lead
    restoring_leader_hands_over_once_a_voter_can_serve
}
