//! Situations in which other systems with many groups have failed.

use std::assert_matches;
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use raft_rsm::host::{GroupError, GroupId};
use raft_rsm::raft_core::{Message, Term};
use raft_rsm::transport::Packet;
use raft_rsm::{Context, NodeId, SnapshotView, StateMachine};
use raft_sim::disk::Speed;
use raft_sim::event::Crash;
use raft_sim::hosts::{BEATS, PLANNED_PANIC, Setup, World};

pub(super) const ONE: NodeId = NodeId(1);
pub(super) const SECOND: Duration = Duration::from_secs(1);

/// Counts its commands. After the query `true`, it panics at its next snapshot.
#[derive(Default)]
pub(super) struct Count(u64, Cell<bool>);

impl StateMachine for Count {
    type Command = String;
    type Response = u64;
    type Query = bool;
    type Answer = u64;

    fn service_name() -> Option<&'static str> {
        Some("count")
    }

    fn apply(&mut self, _: &Context, _: String) -> u64 {
        self.0 += 1;
        self.0
    }

    fn query(&self, panics: bool) -> u64 {
        self.1.set(self.1.get() || panics);
        self.0
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        assert!(!self.1.get(), "{PLANNED_PANIC}");
        raft_rsm::checked_snapshot_of(&self.0)
    }

    fn restore(&mut self, image: &mut dyn io::Read) -> io::Result<()> {
        raft_rsm::restore_into(&mut self.0, image)
    }
}

/// Runs `story` when `count` groups sleep on the first three hosts, each under its preferred leader.
pub(super) fn with_groups(hosts: u64, count: u64, story: impl Story) {
    with_groups_in(Setup::plain(hosts), count, story);
}

/// Like [`with_groups`], on hosts that leave all repairs to the operator.
pub(super) fn without_healing(hosts: u64, count: u64, story: impl Story) {
    let mut setup = Setup::plain(hosts);
    setup.heals = false;
    with_groups_in(setup, count, story);
}

/// An async closure that gets the hosts and the groups.
pub(super) trait Story: AsyncFnOnce(&World, &[GroupId]) + for<'a> SendStory<'a> {}

impl<S: AsyncFnOnce(&World, &[GroupId]) + for<'a> SendStory<'a>> Story for S {}

/// Requires that the future of a story is `Send`, which a bound on `AsyncFnOnce` cannot express.
pub(super) trait SendStory<'a>: Send + 'static {
    fn begin(self, world: &'a World, groups: &'a [GroupId]) -> BoxFuture<'a, ()>;
}

impl<'a, S, F> SendStory<'a> for S
where
    S: FnOnce(&'a World, &'a [GroupId]) -> F + Send + 'static,
    F: Future<Output = ()> + Send + 'a,
{
    fn begin(self, world: &'a World, groups: &'a [GroupId]) -> BoxFuture<'a, ()> {
        Box::pin(self(world, groups))
    }
}

pub(super) fn with_groups_in(setup: Setup, count: u64, story: impl Story) {
    let run = World::run(
        setup,
        Box::new(|host, _, _| host.machine(|_| Count::default())),
        |world| async move {
            let client = world.patient_client();
            let groups = Vec::from_iter((0..count).map(GroupId));
            world.sleep(SECOND).await;
            let created =
                join_all(groups.iter().map(|id| client.create::<Count>(*id, &world.ids[..3])))
                    .await;
            created.into_iter().for_each(Result::unwrap);
            world.settle(&groups, &[]).await;
            world.await_no_packets(&groups).await;
            story.begin(&world, &groups).await;
        },
    );
    run.unwrap_or_else(|problem| panic!("{problem}"));
}

/// Five commands suffice for a snapshot.
pub(super) async fn write(world: &World, groups: &[GroupId], commands: u64) {
    let client = &world.patient_client();
    let command = &"x".repeat(300);
    let write = |id| async move {
        let session = client.group::<Count>(id).session();
        for _ in 0..commands {
            session.propose(command).await.unwrap();
        }
    };
    join_all(groups.iter().copied().map(write)).await;
}

fn leaders(world: &World, groups: &[GroupId]) -> Vec<(NodeId, Term)> {
    groups.iter().map(|id| world.leader(*id).map(|it| (it.id, it.term)).unwrap()).collect()
}

pub(super) fn leads(world: &World, groups: &[GroupId], host: NodeId) -> bool {
    leaders(world, groups).iter().any(|it| it.0 == host)
}

async fn panic_at(world: &World, group: GroupId, host: NodeId) {
    let replica = world.host(host).unwrap().group::<Count>(group).unwrap();
    replica.query_with(true, raft_rsm::Consistency::Stale).await.unwrap();
    replica.snapshot().await.unwrap_err();
    replica.stopped().await;
}

pub(super) async fn await_leader(world: &World, group: GroupId) {
    world.sleep(SECOND / 10).await;
    world.until(3 * SECOND, || world.leader(group).map(drop).ok_or("no leader".to_owned())).await;
}

#[test]
fn panic_of_a_sleeping_leader_causes_one_election() {
    with_groups(3, 6, async |world, groups| {
        let before = leaders(world, groups);
        panic_at(world, groups[0], before[0].0).await;
        await_leader(world, groups[0]).await;
        let after = leaders(world, groups);
        assert!(after[0].0 != before[0].0 && after[1..] == before[1..]);
    });
}

/// The notices are lost. One beat then ends the old session and opens the next one.
#[test]
fn renewed_session_wakes_the_followers_of_a_stopped_leader() {
    with_groups(3, 1, async |world, groups| {
        let leader = leaders(world, groups)[0].0;
        world.filter_packets(move |_, packet| packet.from() != leader);
        panic_at(world, groups[0], leader).await;
        world.disconnect(leader);
        world.filter_packets(|_, _| true);
        await_leader(world, groups[0]).await;
    });
}

#[test]
fn hanging_disk_under_sleeping_leaders_causes_a_failover() {
    with_groups(3, 9, async |world, groups| {
        let before = leaders(world, groups);
        assert!(leads(world, groups, ONE));
        world.disks[&ONE].set_stuck_until(Some(world.now() + 12 * SECOND));
        world.settle(groups, &[ONE]).await;
        assert!(
            before.iter().zip(leaders(world, groups)).all(|(old, new)| old.0 == ONE || *old == new)
        );
        write(world, groups, 1).await;
        world.settle(groups, &[]).await;
    });
}

#[test]
fn disk_that_hangs_for_two_seconds_moves_no_leader() {
    with_groups(3, 9, async |world, groups| {
        let before = leaders(world, groups);
        assert!(leads(world, groups, ONE));
        let recovers_at = world.now() + 2 * SECOND;
        world.disks[&ONE].set_stuck_until(Some(recovers_at));
        for _ in 0..6 {
            world.sleep(SECOND / 5).await;
            write(world, groups, 1).await;
        }
        assert!(world.now() < recovers_at, "the writes have waited for the disk");
        world.sleep(2 * SECOND).await;
        assert_eq!(leaders(world, groups), before);
    });
}

#[test]
fn idle_host_notices_a_disk_that_fails_to_sync() {
    with_groups(3, 9, async |world, groups| {
        assert!(leads(world, groups, ONE));
        world.fail(ONE, raft_sim::disk::Operation::Sync);
        world.sleep(8 * SECOND).await;
        assert!(world.host(ONE).unwrap().status().failure.is_some() && !leads(world, groups, ONE));
    });
}

#[test]
fn host_on_an_old_copy_catches_up_without_a_request() {
    with_groups(3, 6, async |world, groups| {
        world.copy_disk(ONE);
        write(world, groups, 2).await;
        world.settle(groups, &[]).await;
        world.roll_back(ONE, false);
        world.settle(groups, &[]).await;
        for id in groups {
            assert_eq!(
                world.patient_client().group::<Count>(*id).query_at(ONE, &false).await,
                Ok(2)
            );
        }
    });
}

#[test]
fn sole_voter_verifies_its_start_when_all_hosts_answer() {
    with_groups(3, 1, async |world, groups| {
        world.patient_client().place(groups[0], &[ONE]).await.unwrap();
        world.crash(NodeId(2), Crash::Killed);
        world.copy_disk(ONE);
        world.roll_back(ONE, true);
        world.sleep(10 * SECOND).await;
        assert!(world.leader(groups[0]).is_none(), "host 2 may have a replica");
        world.heal();
        world.settle(groups, &[]).await;
    });
}

#[test]
fn slow_start_of_many_replicas_delays_no_beat() {
    with_groups(3, 80, async |world, groups| {
        world.crash(ONE, Crash::Killed);
        world.settle(groups, &[ONE]).await;
        world.await_no_packets(groups).await;
        let before = leaders(world, groups);
        let beats = Arc::new(Mutex::new(0));
        let counted = Arc::clone(&beats);
        world.filter_packets(move |group, packet| {
            *counted.lock().unwrap() += u32::from(group == BEATS && packet.from() == ONE);
            true
        });
        world.disks[&ONE].set_speed(Speed { latency: SECOND..SECOND, factor: 1 });
        world.start(ONE);
        let take = || (std::mem::take(&mut *beats.lock().unwrap()) > 0).ok_or("no beat".to_owned());
        world.until(5 * SECOND, take).await;
        let began = world.now();
        while world.host(ONE).is_none() {
            world.until(SECOND / 5, take).await;
        }
        assert!(world.now() - began > SECOND, "the start outlasts an election timeout");
        world.settle(groups, &[]).await;
        assert_eq!(leaders(world, groups), before);
    });
}

#[test]
fn freeing_segments_does_not_fill_a_small_disk() {
    with_groups(3, 20, async |world, groups| {
        // The records of the commands alone take more than this.
        world.disks.values().for_each(|disk| disk.set_capacity_bytes(Some(768 * 1024)));
        world.sleep(SECOND).await;
        let began = world.now();
        write(world, &groups[..2], 250).await;
        assert!(world.now() - began < 3 * SECOND, "the commands have waited for room");
        world.settle(groups, &[]).await;
        assert!(world.disks.values().all(|disk| disk.counters().full == 0));
    });
}

#[test]
fn host_waits_for_room_at_its_first_start() {
    with_groups(3, 0, async |world, _| {
        world.crash(ONE, Crash::Killed);
        world.disks[&ONE].wipe();
        world.disks[&ONE].set_full(true);
        world.start(ONE);
        world.sleep(3 * SECOND).await;
        assert!(world.host(ONE).is_none());
        world.disks[&ONE].set_full(false);
        world.sleep(SECOND).await;
        assert!(world.host(ONE).is_some());
    });
}

#[test]
fn returning_host_gets_a_few_snapshots_at_a_time() {
    with_groups(3, 48, async |world, groups| {
        world.crash(ONE, Crash::Killed);
        write(world, groups, 8).await;
        world.await_no_packets(groups).await;
        let begun = Arc::new(Mutex::new(BTreeMap::<NodeId, BTreeSet<GroupId>>::new()));
        let seen = Arc::clone(&begun);
        // No transfer can end.
        world.filter_packets(move |group, packet| {
            let Packet::SnapshotChunk(chunk) = packet else { return true };
            seen.lock().unwrap().entry(chunk.from).or_default().insert(group);
            false
        });
        world.start(ONE);
        world.sleep(SECOND).await;
        assert_eq!(begun.lock().unwrap().values().map(BTreeSet::len).max(), Some(16));
        world.filter_packets(|_, _| true);
        world.settle(groups, &[]).await;
    });
}

#[test]
fn returning_replica_of_a_destroyed_group_is_deleted() {
    with_groups(3, 2, async |world, groups| {
        for (id, restarts) in groups.iter().zip([false, true]) {
            world.isolate(ONE);
            assert_matches!(world.client(0).destroy(*id).await, Err(GroupError::Unavailable(..)));
            world.assert_only_on(*id, &[ONE]);
            if restarts {
                world.ids.iter().for_each(|host| world.crash(*host, Crash::PowerLost));
            }
            world.heal();
            world.sleep(10 * SECOND).await;
            assert_eq!(
                world.host(ONE).unwrap().group::<Count>(*id).err(),
                Some(GroupError::Destroyed(*id))
            );
        }
    });
}

#[test]
fn group_returns_to_a_host_that_has_missed_its_removal() {
    with_groups(4, 1, async |world, groups| {
        world.crash(ONE, Crash::Killed);
        world.patient_client().place(groups[0], &[NodeId(4)]).await.unwrap();
        write(world, groups, 8).await;
        world.heal();
        world.sleep(SECOND).await;
        world.patient_client().place(groups[0], &[ONE]).await.unwrap();
        assert_eq!(world.patient_client().group::<Count>(groups[0]).query(&false).await, Ok(8));
    });
}

#[test]
fn dead_lagging_or_full_host_gets_no_leadership() {
    with_groups(3, 6, async |world, groups| {
        let preferred = leaders(world, groups);
        assert!(leads(world, groups, ONE));
        world.crash(ONE, Crash::Killed);
        write(world, groups, 8).await;
        world.await_no_packets(groups).await;
        let without = leaders(world, groups);
        let stay = |state: &'static str| {
            world.sleep(20 * SECOND).map({
                let without = &without;
                move |()| assert_eq!(leaders(world, groups), *without, "{state}")
            })
        };
        stay("dead").await;
        world.filter_packets(|_, packet| !matches!(packet, Packet::SnapshotChunk(_)));
        world.start(ONE);
        stay("lagging").await;
        // The host frees its dead data first. Then the snapshots fit, but less than a segment is free.
        world.disks[&ONE].set_full(true);
        world.sleep(2 * SECOND).await;
        world.filter_packets(|_, _| true);
        world.disks[&ONE].set_capacity_bytes(Some(world.disks[&ONE].used_bytes() + 16 * 1024));
        stay("full").await;
        world.heal();
        world.settle(groups, &[]).await;
        world.await_no_packets(groups).await;
        assert!(leaders(world, groups).iter().zip(preferred).all(|(now, first)| now.0 == first.0));
    });
}

#[test]
fn host_with_a_stuck_disk_keeps_its_budget_for_entries() {
    let mut setup = Setup::plain(3);
    setup.tail_bytes_max = 2000;
    with_groups_in(setup, 12, async |world, groups| {
        let stuck_until = world.now() + 2 * SECOND;
        world.disks[&ONE].set_stuck_until(Some(stuck_until));
        let check = async {
            world.sleep(SECOND).await;
            let host = world.host(ONE).unwrap();
            let bytes: u64 =
                groups.iter().map(|id| host.group::<Count>(*id).unwrap().status().tail_bytes).sum();
            assert!((2000..3000).contains(&bytes), "{bytes}");
            let other = groups.iter().find(|id| !leads(world, &[**id], ONE)).unwrap();
            write(world, &[*other], 1).await;
            assert!(world.now() < stuck_until, "the client has waited at a follower");
        };
        futures::future::join(write(world, groups, 4), check).await;
        world.settle(groups, &[]).await;
    });
}

/// The test loses all rounds of heartbeats, so only a request of the follower can repeat the entries.
#[test]
fn follower_asks_for_dropped_entries_when_it_has_room() {
    let mut setup = Setup::plain(3);
    setup.tail_bytes_max = 2000;
    with_groups_in(setup, 24, async |world, groups| {
        let led_by_others =
            Vec::from_iter(groups.iter().copied().filter(|id| !leads(world, &[*id], ONE)));
        world.filter_packets(|_, packet| {
            let Packet::Raft(envelope) = packet else { return true };
            !matches!(envelope.message, Message::Heartbeat { round: Some(_), .. })
        });
        world.disks[&ONE].set_stuck_until(Some(world.now() + SECOND / 5));
        write(world, &led_by_others, 1).await;
        let host = world.host(ONE).unwrap();
        let status = |id: &GroupId| host.group::<Count>(*id).unwrap().status();
        assert!(led_by_others.iter().any(|id| status(id).refused.packets > 0));
        world.sleep(SECOND / 2).await;
        for id in &led_by_others {
            assert_eq!(status(id).last, world.leader(*id).unwrap().last, "group {id}");
        }
    });
}

#[test]
fn group_with_a_request_elects_before_the_others() {
    with_groups(3, 200, async |world, groups| {
        let lost = Vec::from_iter(groups.iter().copied().filter(|id| leads(world, &[*id], ONE)));
        world.crash(ONE, Crash::Killed);
        write(world, &lost[..1], 1).await;
        let elected = lost.iter().filter(|id| world.leader(**id).is_some()).count();
        assert!(elected < lost.len() / 2, "{elected}");
        world.settle(groups, &[ONE]).await;
    });
}
