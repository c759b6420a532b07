//! Disks that stay full.

use futures::future::join_all;
use raft_rsm::NodeId;
use raft_rsm::host::GroupId;
use raft_sim::hosts::{Setup, World};

use super::traps::{Count, ONE, SECOND, Story, with_groups_in, write};

/// The logs are too short for snapshots, as with the default options.
fn with_long_logs(groups: u64, story: Story) {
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
    let has_room = || (room_bytes(world, ONE) > 0).then_some(()).ok_or("no room".to_owned());
    world.until(20 * SECOND, has_room).await;
}

#[test]
fn full_host_gets_room_when_its_groups_are_destroyed() {
    with_long_logs(64, |world, groups| {
        Box::pin(async move {
            fill(world, groups).await;
            // The oldest segment stays live, and each deletion needs a record of its own.
            for id in &groups[8..] {
                world.patient_client().destroy(*id).await.unwrap();
            }
            await_room(world).await;
            world.settle(&groups[..8], &[]).await;
        })
    });
}

#[test]
fn groups_can_leave_the_disk_that_they_have_filled() {
    with_long_logs(24, |world, groups| {
        Box::pin(async move {
            fill(world, groups).await;
            let client = world.patient_client();
            let moved = join_all(groups.iter().map(|id| client.place(*id, &world.ids[1..]))).await;
            moved.into_iter().for_each(Result::unwrap);
            await_room(world).await;
            groups.iter().for_each(|id| world.assert_only_on(*id, &world.ids[1..]));
        })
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
    with_long_logs(10, |world, groups| {
        Box::pin(async move {
            // Some leaders have room themselves, but their followers have none.
            world.ids[1..].iter().for_each(|host| world.disks[host].set_full(true));
            world.sleep(5 * SECOND).await;
            assert_eq!(accepted(world, groups, 2000).await, 0);
        })
    });
}

#[test]
fn leaders_of_one_host_share_its_room() {
    with_long_logs(10, |world, groups| {
        Box::pin(async move {
            for id in groups {
                world.patient_client().place(*id, &[ONE]).await.unwrap();
            }
            world.disks[&ONE].set_capacity_bytes(Some(world.disks[&ONE].used_bytes() + 40_000));
            world.sleep(5 * SECOND).await;
            assert!((1..5).contains(&accepted(world, groups, 9000).await));
        })
    });
}
