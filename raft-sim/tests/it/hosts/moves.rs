//! Creations and moves that meet silent hosts, lost disks and old copies.

use futures::{FutureExt, StreamExt, stream};
use raft_rsm::NodeId;
use raft_rsm::host::GroupId;
use raft_rsm::raft_core::{Configuration, Member};
use raft_sim::event::Crash;
use raft_sim::hosts::{Setup, World};

use super::traps::{
    Count, ONE, SECOND, await_leader, with_groups, with_groups_in, without_healing, write,
};

async fn create_on_two_of_three(world: &World) -> GroupId {
    let client = world.client(0);
    let id = GroupId(0);
    let last = NodeId(3);
    world.disks[&last].set_stuck_until(Some(world.now() + 60 * SECOND));
    client.create::<Count>(id, &world.ids).await.unwrap_err();
    world.crash(last, Crash::Killed);
    world.heal();
    await_leader(world, id).await;
    world.assert_only_on(id, &world.ids[..2]);
    id
}

#[test]
fn creation_can_be_completed_after_a_loss_and_a_failed_move() {
    without_healing(3, 0, async |world, _| {
        let id = create_on_two_of_three(world).await;
        let follower = NodeId(3 - world.leader(id).unwrap().id.0);
        [follower, NodeId(3)].into_iter().for_each(|host| world.crash(host, Crash::Killed));
        world.disks[&follower].wipe();
        world.start(follower);
        world.sleep(SECOND / 50).await;
        world.client(0).place(id, &world.ids).await.unwrap_err();
        world.assert_only_on(id, &world.ids[..2]);
        world.sleep(6 * SECOND).await;
        assert!(world.leader(id).is_none(), "the new replica is no voter");
        world.heal();
        world.patient_client().create::<Count>(id, &world.ids).await.unwrap();
        world.patient_client().place(id, &world.ids).await.unwrap();
    });
}

#[test]
fn move_completes_an_interrupted_creation() {
    without_healing(3, 0, async |world, _| {
        let id = create_on_two_of_three(world).await;
        let first = world.leader(id).unwrap().configuration;
        world.patient_client().place(id, &world.ids).await.unwrap();
        world.settle(&[id], &[]).await;
        assert_eq!(world.leader(id).unwrap().configuration, first);
    });
}

#[test]
fn move_starts_a_missing_founder_after_the_leader_is_lost() {
    without_healing(3, 0, async |world, _| {
        let id = create_on_two_of_three(world).await;
        let client = world.patient_client();
        world.sleep(10 * SECOND).await;
        let mut moving = client.place(id, &world.ids).boxed();
        // The first poll asks all hosts. The move reads their answers only after the loss.
        assert!((&mut moving).now_or_never().is_none());
        world.sleep(SECOND / 10).await;
        world.wipe(world.leader(id).unwrap().id);
        world.sleep(SECOND / 10).await;
        moving.await.unwrap();
    });
}

#[test]
fn learner_without_a_replica_blocks_no_verified_start() {
    without_healing(4, 1, async |world, groups| {
        let learner = Member::of_incarnation(NodeId(4), raft_rsm::Incarnation(7), "host4:1");
        let voters = world.leader(groups[0]).unwrap().configuration.voters().to_vec();
        let change =
            raft_rsm::MembershipChange::To(Configuration::of_members(voters, [], [learner]));
        world
            .patient_client()
            .group::<Count>(groups[0])
            .change_membership(&change, 10 * SECOND)
            .await
            .unwrap();
        world.copy_disk(ONE);
        write(world, groups, 1).await;
        world.roll_back(ONE, true);
        world.settle(groups, &[]).await;
        assert_eq!(world.leader(groups[0]).unwrap().configuration.learners().len(), 1);
    });
}

#[test]
fn repeated_creation_starts_no_founder_that_was_removed() {
    without_healing(4, 0, async |world, _| {
        let client = world.patient_client();
        let id = GroupId(0);
        let [two, three, four] = [2, 3, 4].map(NodeId);
        world.copy_disk(three);
        client.create::<Count>(id, &world.ids[..3]).await.unwrap();
        world.crash(two, Crash::Killed);
        client.place(id, &[four]).await.unwrap();
        world.roll_back(three, false);
        world.start(two);
        world.crash(four, Crash::Killed);
        world.sleep(SECOND).await;
        world.client(0).create::<Count>(id, &world.ids[..3]).await.unwrap_err();
        world.start(four);
        client.create::<Count>(id, &world.ids[..3]).await.unwrap();
        world.assert_only_on(id, &[two, four]);
    });
}

#[test]
fn silent_host_delays_only_a_few_of_many_creations() {
    with_groups(4, 0, async |world, _| {
        world.isolate(ONE);
        let client = &world.patient_client();
        let is_slow = |id| async move {
            let began = world.now();
            client.create::<Count>(GroupId(id), &world.ids[1..]).await.unwrap();
            world.now() - began > SECOND / 4
        };
        // Each creation asks all hosts, and most calls to the silent one take 300 ms.
        let all: Vec<_> = stream::iter(0..100).map(is_slow).buffer_unordered(2).collect().await;
        let slow = all.iter().filter(|it| **it).count();
        assert!((1..30).contains(&slow), "{slow}");
    });
}

#[test]
fn outdated_move_does_not_shut_out_a_running_voter() {
    with_groups(3, 1, async |world, groups| {
        let leader = world.leader(groups[0]).unwrap();
        let mut deleted =
            leader.configuration.voters().iter().find(|it| it.id != leader.id).unwrap().clone();
        deleted.incarnation = Some(raft_rsm::Incarnation(7));
        let change = raft_rsm::MembershipChange::AddVoter(deleted);
        let group = world.patient_client().group::<Count>(groups[0]);
        let error = group.change_membership(&change, SECOND).await.unwrap_err();
        assert!(error.to_string().contains("still runs"), "{error}");
        world.settle(groups, &[]).await;
    });
}

#[test]
fn move_checks_the_old_replica_of_a_host_that_answers_late() {
    without_healing(4, 1, async |world, groups| {
        let client = world.patient_client();
        world.isolate(ONE);
        client.place(groups[0], &[NodeId(4)]).await.unwrap();
        let returns = world.sleep(SECOND / 10).map(|()| world.heal());
        futures::future::join(client.place(groups[0], &[ONE]), returns).await.0.unwrap();
    });
}

#[test]
fn sleeping_leader_tracks_an_impairment_despite_lost_reports() {
    // A check would wake the leader while the packets are lost.
    let mut setup = Setup::plain(3);
    setup.divergence_check_entries = 0;
    with_groups_in(setup, 1, async |world, groups| {
        let group = groups[0];
        let follower = NodeId(world.leader(group).unwrap().id.0 % 3 + 1);
        let impaired = || world.leader(group).unwrap().impaired.len();
        let lose_packets = || async move {
            world.filter_packets(move |id, _| id != group);
            world.sleep(10 * SECOND).await;
            world.filter_packets(|_, _| true);
        };
        world.hang_machines(follower, world.now() + 25 * SECOND);
        write(world, groups, 1).await;
        world.sleep(SECOND / 2).await;

        lose_packets().await;
        assert_eq!(impaired(), 0, "the first report was not lost");
        world.sleep(10 * SECOND).await;
        assert_eq!(impaired(), 1);

        lose_packets().await;
        assert_eq!(impaired(), 0, "the machine has continued");
        world.await_no_packets(groups).await;
        world.patient_client().place(group, &[follower]).await.unwrap();
    });
}
