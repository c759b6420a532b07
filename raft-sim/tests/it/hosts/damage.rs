//! Data that rots while its host runs.

use futures::future::join_all;
use raft_sim::disk::Disk;
use raft_sim::event::Crash;

use super::healing::{TWO, assert_counts};
use super::traps::{Count, ONE, SECOND, with_groups, write};

#[test]
fn running_leader_repairs_the_damage_that_a_healing_finds() {
    with_groups(3, 1, async |world, groups| {
        let text = "an old command";
        world.patient_client().group::<Count>(groups[0]).propose(&text.to_owned()).await.unwrap();
        world.sleep(5 * SECOND).await;
        let leader = world.leader(groups[0]).unwrap().id;
        world.damage(leader, text);
        world.wipe(if leader == ONE { TWO } else { ONE });
        world.until(30 * SECOND, || world.check()).await;
        assert_counts(world, groups, 1).await;
    });
}

#[test]
fn repair_does_not_verify_the_start_again() {
    with_groups(3, 1, async |world, groups| {
        let text = "an old command";
        let group = world.patient_client().group::<Count>(groups[0]);
        group.propose(&text.to_owned()).await.unwrap();
        let leader = world.leader(groups[0]).unwrap().id;
        world.copy_disk(leader);
        world.roll_back(leader, true);
        world.settle(groups, &[]).await;
        // A verification would wait for this host.
        world.crash(if leader == ONE { TWO } else { ONE }, Crash::Killed);
        world.sleep(5 * SECOND).await;
        world.damage(leader, text);
        let target = Disk::new(world.random("backup")).mount();
        group.back_up_through_memory(leader, target, "/backup".as_ref()).await.unwrap_err();
        world.sleep(10 * SECOND).await;
        assert_counts(world, groups, 1).await;
    });
}

#[test]
fn group_survives_backups_that_find_all_replicas_damaged() {
    with_groups(3, 1, async |world, groups| {
        let text = "an old command";
        let group = &world.patient_client().group::<Count>(groups[0]);
        group.propose(&text.to_owned()).await.unwrap();
        world.sleep(5 * SECOND).await;
        let back_up = |host| async move {
            world.damage(host, text);
            let target = Disk::new(world.random("backup")).mount();
            group.back_up_through_memory(host, target, "/backup".as_ref()).await.unwrap_err();
        };
        join_all(world.ids.iter().copied().map(back_up)).await;
        world.sleep(5 * SECOND).await;
        world.until(30 * SECOND, || world.check()).await;
        assert_counts(world, groups, 1).await;
    });
}

#[test]
fn sole_voter_replaces_its_damaged_snapshot() {
    with_groups(3, 1, async |world, groups| {
        let client = world.patient_client();
        let group = client.group::<Count>(groups[0]);
        let name = "a name that the snapshot has";
        client.place(groups[0], &[ONE]).await.unwrap();
        group.propose_once(name.as_bytes(), &String::new()).await.unwrap();
        write(world, groups, 8).await;
        // The dropped session closes itself with one more entry.
        world.sleep(SECOND).await;
        let raft = world.host(ONE).unwrap().group::<Count>(groups[0]).unwrap();
        let last = raft.snapshot().await.unwrap();
        world.sleep(5 * SECOND).await;
        world.damage(ONE, name);
        // A backup finds the damage while the state is still that of the snapshot.
        let target = || Disk::new(world.random("backup")).mount();
        let back_up = || group.back_up_through_memory(ONE, target(), "/backup".as_ref());
        back_up().await.unwrap_err();
        world.sleep(5 * SECOND).await;
        back_up().await.unwrap();
        assert_eq!(raft.status().snapshot, Some(last));

        world.damage(ONE, name);
        client.place(groups[0], &world.ids).await.unwrap();
        world.until(30 * SECOND, || world.check()).await;
        assert_counts(world, groups, 9).await;
    });
}
