//! Full disks.

use std::sync::Arc;

use futures::future::join_all;
use raft_rsm::NodeId;
use raft_rsm::host::{GroupId, HostClient};
use raft_rsm::storage::fs::StdFileSystem;
use raft_sim::hosts::{Setup, World};

use super::traps::{Count, ONE, SECOND, Story, with_groups, with_groups_in, write};

const SPARE: NodeId = NodeId(4);

/// The logs are too short for snapshots, as with the default options.
fn with_long_logs(groups: u64, story: impl Story) {
    let mut setup = Setup::plain(3);
    setup.snapshot_log_bytes = 16 << 20;
    with_groups_in(setup, groups, story);
}

fn room_bytes(world: &World, host: NodeId) -> u64 {
    world.host(host).unwrap().status().room_bytes
}

/// Lets the commands of all groups fill the disk of host 1, which another program has left little of.
async fn fill(world: &World, groups: &[GroupId]) {
    write(world, groups, 2).await;
    world.disks[&ONE].set_capacity_bytes(Some(world.disks[&ONE].used_bytes() + 8000));
    write(world, groups, 2).await;
    assert!(room_bytes(world, ONE) == 0 && world.disks[&ONE].counters().full > 0);
}

async fn await_room(world: &World) {
    let has_room = || (room_bytes(world, ONE) > 0).ok_or("no room".to_owned());
    world.until(20 * SECOND, has_room).await;
}

#[test]
fn full_host_gets_room_when_its_groups_are_destroyed() {
    with_long_logs(64, async |world, groups| {
        fill(world, groups).await;
        // The oldest segment stays live, and each deletion needs a record of its own.
        for id in &groups[8..] {
            world.patient_client().destroy(*id).await.unwrap();
        }
        await_room(world).await;
        world.settle(&groups[..8], &[]).await;
    });
}

#[test]
fn groups_can_leave_the_disk_that_they_have_filled() {
    with_long_logs(24, async |world, groups| {
        fill(world, groups).await;
        let client = world.patient_client();
        let moved = join_all(groups.iter().map(|id| client.place(*id, &world.ids[1..]))).await;
        moved.into_iter().for_each(Result::unwrap);
        await_room(world).await;
        groups.iter().for_each(|id| world.assert_only_on(*id, &world.ids[1..]));
    });
}

/// Sends a command of `bytes` to each group at once. Returns how many are accepted. None may be left in doubt.
async fn accepted(world: &World, groups: &[GroupId], bytes: usize) -> usize {
    let client = &world.client(0);
    let command = &"x".repeat(bytes);
    let propose = |id| async move { client.group::<Count>(id).propose(command).await };
    let results = join_all(groups.iter().copied().map(propose)).await;
    assert!(
        results.iter().all(|it| !it.as_ref().is_err_and(|it| it.may_take_effect())),
        "{results:?}"
    );
    results.iter().flatten().count()
}

#[test]
fn sleeping_leader_knows_of_full_disks() {
    with_long_logs(10, async |world, groups| {
        // Some leaders have room themselves, but their followers have none.
        world.ids[1..].iter().for_each(|host| world.disks[host].set_full(true));
        world.sleep(5 * SECOND).await;
        assert_eq!(accepted(world, groups, 2000).await, 0);
    });
}

#[test]
fn leaders_of_one_host_share_its_room() {
    with_long_logs(10, async |world, groups| {
        for id in groups {
            world.patient_client().place(*id, &[ONE]).await.unwrap();
        }
        world.disks[&ONE].set_capacity_bytes(Some(world.disks[&ONE].used_bytes() + 330_000));
        world.sleep(5 * SECOND).await;
        assert!((1..5).contains(&accepted(world, groups, 60_000).await));
    });
}

/// Fills the disk of `host`, and frees it as soon as the host has noticed. Returns a client that gives up before
/// the host's next periodic measurement.
async fn fill_briefly(world: &World, host: NodeId) -> HostClient {
    world.disks[&host].set_capacity_bytes(Some(0));
    let is_full = || (room_bytes(world, host) == 0).ok_or("not full".to_owned());
    world.until(SECOND, is_full).await;
    world.disks[&host].set_full(false);
    world.client_of(&world.ids, 0, SECOND / 5)
}

#[test]
fn host_takes_a_replica_as_soon_as_its_disk_has_room() {
    with_groups(4, 1, async |world, groups| {
        fill_briefly(world, SPARE).await.drain(&[ONE]).await.unwrap();
        world.assert_only_on(groups[0], &world.ids[1..]);
        fill_briefly(world, ONE).await.place(groups[0], &world.ids).await.unwrap();
        fill_briefly(world, ONE).await.create::<Count>(GroupId(7), &[ONE]).await.unwrap();
    });
}

#[test]
fn host_sends_and_takes_a_backup_as_soon_as_it_has_room() {
    with_groups(4, 1, async |world, groups| {
        let folder = tempfile::tempdir().unwrap();
        let backup = folder.path().join("backup");
        let group = fill_briefly(world, ONE).await.group::<Count>(groups[0]);
        group.back_up_through_memory(ONE, Arc::new(StdFileSystem), &backup).await.unwrap();
        let client = fill_briefly(world, SPARE).await;
        // A simulated host restores only from `World::backups`, so the step after the upload fails.
        let mut is_uploaded = false;
        let progress = |sent, all| is_uploaded = sent == all;
        let result = client.restore(GroupId(7), "count", SPARE, &backup, progress).await;
        assert!(is_uploaded, "{result:?}");
    });
}

/// A command of the other group still waits for room, so the log has found the disk full by a write.
#[test]
fn drain_uses_a_host_whose_writes_have_waited_for_room() {
    with_groups(4, 2, async |world, groups| {
        let client = world.patient_client();
        client.place(groups[0], &world.ids[1..]).await.unwrap();
        world.disks[&SPARE].set_full(true);
        accepted(world, &groups[..1], 20_000).await;
        fill_briefly(world, SPARE).await.drain(&[ONE]).await.unwrap();
    });
}
