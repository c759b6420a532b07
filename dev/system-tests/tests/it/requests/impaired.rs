//! Planned work beside a voter that restores its snapshot.

use std::io::{self, Read};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures::future::join;
use raft_rsm::{
    Context, Impairment, MembershipChange, NodeId, Options, SnapshotView, StateMachine, block_on,
};
use test_support::eventually;

use super::site::{IDS, Kind, Site, on_both};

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
        raft_rsm::snapshot_of(&self.commands)
    }

    fn restore(&mut self, image: &mut dyn Read) -> io::Result<()> {
        let is_free = || !self.blocked.lock().unwrap().contains(&self.id);
        eventually("the end of the test", || is_free().then_some(()));
        raft_rsm::restore_into(&mut self.commands, image)
    }
}

/// A busy machine must not cause an election.
fn patient(options: &mut Options) {
    options.core.election_timeout = Duration::from_secs(3);
    options.request_timeout = Duration::from_secs(60);
}

/// Returns a site whose last `count` followers restore, and the leader knows it. A leader prefers the highest
/// id among equals, so it would choose one of these followers.
fn with_restoring_followers(kind: Kind, count: usize) -> (Site<Slow>, Blocked) {
    let blocked = Blocked::default();
    let shared = Arc::clone(&blocked);
    let make = move |id| Slow { id, blocked: Arc::clone(&shared), commands: 0 };
    let equal = |options: &mut Options| {
        patient(options);
        options.priority = 0;
    };
    let mut site = Site::of(kind, equal, Arc::new(make));
    block_on(site.client.propose(&())).unwrap();
    let leader = site.leader().status().id;
    for id in IDS.into_iter().rev().filter(|id| *id != leader).take(count) {
        block_on(site.replicas[&id].query(())).unwrap();
        block_on(site.replicas[&id].snapshot()).unwrap();
        blocked.lock().unwrap().push(id);
        site.restart(id, equal);
        let is_known = || site.leader().status().impaired.contains(&(id, Impairment::Restoring));
        eventually("the report", || is_known().then_some(()));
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
    eventually("the recovery", || successor.status().impaired.is_empty().then_some(()));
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
    block_on(site.replicas[&old].shutdown());
    let leader_id =
        || site.replicas.values().find_map(|it| it.status().leader.filter(|id| *id != old));
    let restoring = eventually("a successor", leader_id);
    let command = site.replicas[&restoring].forwarding();
    let finish_other = async { blocked.lock().unwrap().retain(|id| *id == restoring) };
    assert_eq!(block_on(join(command.propose(()), finish_other)), (Ok(2), ()));
    assert_ne!(site.leader().status().id, restoring);
    blocked.lock().unwrap().clear();
}

on_both! {
    leader_shuts_down_in_favour_of_the_healthy_voter
    transfer_waits_until_its_target_has_restored
    removal_of_the_leader_waits_for_a_voter_that_can_lead
    restoring_leader_hands_over_once_a_voter_can_serve
}
