//! Hosts that get their replicas back, delete those that are left over, and say when they are ready.

use std::pin::pin;

use futures::future::{join, select};
use raft_rsm::NodeId;
use raft_rsm::host::{GroupError, GroupId};
use raft_rsm::raft_core::Message;
use raft_rsm::transport::Packet;
use raft_sim::event::{Crash, Site};
use raft_sim::hosts::World;

use super::traps::{Count, ONE, SECOND, with_groups, write};

pub(super) const TWO: NodeId = NodeId(2);
pub(super) const FOUR: NodeId = NodeId(4);

pub(super) async fn assert_counts(world: &World, groups: &[GroupId], commands: u64) {
    for id in groups {
        assert_eq!(world.patient_client().group::<Count>(*id).query(&false).await, Ok(commands));
    }
}

#[test]
fn hosts_can_be_wiped_in_turn_once_each_is_ready() {
    with_groups(3, 80, async |world, groups| {
        write(world, groups, 1).await;
        for host in &world.ids {
            world.wipe(*host);
            world.until(20 * SECOND, || world.readiness(*host)).await;
        }
        assert_counts(world, groups, 1).await;
    });
}

#[test]
fn silent_host_does_not_delay_the_contact_with_a_wiped_one() {
    with_groups(3, 1, async |world, _| {
        let without_contact = || world.host(NodeId(3)).unwrap().status().without_contact;
        for tenths in [4, 7, 10] {
            world.sleep(5 * SECOND).await;
            world.isolate(TWO);
            world.sleep(SECOND * tenths / 10).await;
            world.crash(ONE, Crash::Killed);
            world.wipe(ONE);
            world.sleep(SECOND).await;
            assert_eq!(without_contact(), [TWO]);
            world.network.heal();
            world.until(20 * SECOND, || world.check()).await;
        }
    });
}

#[test]
fn lost_call_does_not_delay_the_contact_with_a_wiped_host() {
    with_groups(3, 1, async |world, _| {
        for tenths in [8, 11, 14, 17] {
            world.sleep(5 * SECOND).await;
            world.isolate(ONE);
            world.sleep(SECOND * tenths / 10).await;
            world.crash(ONE, Crash::PowerLost);
            world.network.heal();
            world.wipe(ONE);
            world.sleep(SECOND * 6 / 10).await;
            assert_eq!(world.host(TWO).unwrap().status().without_contact, []);
            world.until(20 * SECOND, || world.check()).await;
        }
    });
}

#[test]
fn host_without_a_majority_creates_nothing_and_says_so() {
    with_groups(3, 2, async |world, _| {
        world.crash(TWO, Crash::Killed);
        world.wipe(ONE);
        world.sleep(20 * SECOND).await;
        let status = world.host(ONE).unwrap().status();
        assert_eq!((status.replicas, status.missing), (0, 2));
        assert!(status.waits_for.unwrap().contains("take a backup"));
        world.start(TWO);
        world.until(20 * SECOND, || world.check()).await;
    });
}

#[test]
fn wiped_host_is_not_ready_when_its_links_return() {
    with_groups(3, 2, async |world, _| {
        world.filter_packets(|_, packet| !matches!(packet, Packet::Raft(_)));
        world.isolate(ONE);
        world.wipe(ONE);
        world.sleep(10 * SECOND).await;
        world.network.heal();
        world.sleep(SECOND / 2).await;
        assert!(world.readiness(ONE).is_err());
    });
}

#[test]
fn wiped_host_stays_unready_while_its_links_fail() {
    with_groups(3, 2, async |world, _| {
        world.filter_packets(|_, packet| !matches!(packet, Packet::Raft(_)));
        world.crash(TWO, Crash::Killed);
        world.wipe(ONE);
        world.sleep(5 * SECOND).await;
        world.isolate(ONE);
        for _ in 0..100 {
            assert!(world.readiness(ONE).is_err());
            world.sleep(SECOND / 10).await;
        }
    });
}

#[test]
fn old_copy_of_a_sole_voter_fails_the_check() {
    with_groups(3, 1, async |world, groups| {
        let client = world.patient_client();
        client.place(groups[0], &[ONE]).await.unwrap();
        world.copy_disk(ONE);
        client.place(groups[0], &world.ids[1..]).await.unwrap();
        world.roll_back(ONE, true);
        world.sleep(5 * SECOND).await;
        let warning = world.replicas(groups[0])[&ONE].warning.clone().unwrap();
        assert!(warning.contains("leads this group too") && world.check().is_err());
    });
}

#[test]
fn restarted_host_is_not_ready_before_it_has_caught_up() {
    with_groups(3, 2, async |world, groups| {
        world.crash(ONE, Crash::Killed);
        write(world, groups, 8).await;
        world.filter_packets(|_, packet| !matches!(packet, Packet::SnapshotChunk(_)));
        world.start(ONE);
        for _ in 0..200 {
            assert!(world.readiness(ONE).is_err() && world.check().is_err());
            world.sleep(SECOND / 50).await;
        }
        assert_eq!(world.readiness(TWO), Ok(()));
        world.filter_packets(|_, _| true);
        world.until(30 * SECOND, || world.check()).await;
    });
}

#[test]
fn replica_that_has_missed_a_move_is_deleted() {
    with_groups(4, 2, async |world, groups| {
        let client = world.patient_client();
        world.copy_disk(ONE);
        world.crash(ONE, Crash::Killed);
        client.place(groups[0], &world.ids[1..]).await.unwrap();
        client.place(groups[1], &[FOUR]).await.unwrap();
        let are_gone = || {
            world.is_only_on(groups[0], &world.ids[1..])?;
            world.is_only_on(groups[1], &[FOUR])
        };
        world.start(ONE);
        world.sleep(SECOND / 10).await;
        world.until(10 * SECOND, are_gone).await;
        world.roll_back(ONE, true);
        world.sleep(SECOND / 10).await;
        assert!(are_gone().is_err());
        world.until(10 * SECOND, are_gone).await;
    });
}

#[test]
fn replica_stays_while_its_group_has_no_majority() {
    with_groups(4, 1, async |world, groups| {
        world.crash(ONE, Crash::Killed);
        world.patient_client().place(groups[0], &world.ids[1..]).await.unwrap();
        [TWO, FOUR].into_iter().for_each(|host| world.crash(host, Crash::Killed));
        world.start(ONE);
        world.sleep(30 * SECOND).await;
        assert!(world.replicas(groups[0]).contains_key(&ONE));
    });
}

#[test]
fn old_copy_deletes_a_destroyed_group_while_it_verifies() {
    with_groups(3, 1, async |world, groups| {
        world.copy_disk(ONE);
        world.patient_client().destroy(groups[0]).await.unwrap();
        world.roll_back(ONE, true);
        world.sleep(10 * SECOND).await;
        let found = world.host(ONE).unwrap().group::<Count>(groups[0]).err();
        assert_eq!(found, Some(GroupError::Destroyed(groups[0])));
    });
}

/// A replica verifies its start, and learns of an entry that only the leader has. The leader's host then
/// fails, so the replica can vote for no other candidate. Its status must say why.
#[test]
fn verifying_replica_reports_entries_of_a_failed_host() {
    with_groups(3, 1, async |world, groups| {
        let group = groups[0];
        let leader = world.leader(group).unwrap().id;
        let verifying = if leader == ONE { TWO } else { ONE };
        world.filter_packets(|_, packet| {
            let Packet::Raft(envelope) = packet else { return true };
            !matches!(envelope.message, Message::AppendEntries { .. })
        });
        select(pin!(write(world, groups, 1)), pin!(world.sleep(SECOND / 10))).await;
        world.copy_disk(verifying);
        world.roll_back(verifying, true);
        world.sleep(SECOND / 2).await;
        world.crash(leader, Crash::Killed);
        world.filter_packets(|_, _| true);
        world.sleep(10 * SECOND).await;

        assert!(world.leader(group).is_none());
        let problem = || world.replicas(group)[&verifying].problem.clone();
        let expected = format!("entries that only failed nodes have: [{leader}]");
        assert!(problem().is_some_and(|it| it.contains(&expected)), "{:?}", problem());
        world.start(leader);
        world.settle(groups, &[]).await;
        assert_eq!(problem(), None);
    });
}

#[test]
fn drain_takes_no_failed_link_for_a_host_that_is_down() {
    with_groups(3, 1, async |world, groups| {
        let client = world.patient_client();
        client.place(groups[0], &[ONE]).await.unwrap();
        world.network.cut(Site::Client(1000), Site::Node(ONE));
        let error = client.drain(&[ONE]).await.unwrap_err().to_string();
        assert!(error.contains("still in contact with it"), "{error}");

        world.isolate(ONE);
        let returns = async {
            world.sleep(3 * SECOND).await;
            world.heal();
        };
        join(client.drain(&[ONE]), returns).await.0.unwrap();
        assert!(!world.replicas(groups[0]).contains_key(&ONE));
    });
}

#[test]
fn drain_leaves_a_hanging_disk_and_avoids_a_full_one() {
    with_groups(5, 2, async |world, groups| {
        world.disks[&FOUR].set_full(true);
        world.sleep(SECOND).await;
        world.disks[&ONE].set_stuck_until(Some(world.now() + 3600 * SECOND));
        world.patient_client().drain(&[ONE]).await.unwrap();
        for id in groups {
            let members = world.leader(*id).unwrap().configuration;
            assert_eq!(Vec::from_iter(members.voters().iter().map(|it| it.id.0)), [2, 3, 5]);
        }
        assert!(world.readiness(ONE).unwrap_err().contains("its disk, which hangs"));
    });
}

#[test]
fn host_is_unready_only_while_its_disk_hangs() {
    with_groups(3, 2, async |world, groups| {
        world.disks[&ONE].set_stuck_until(Some(world.now() + 30 * SECOND));
        write(world, groups, 1).await;
        world.sleep(8 * SECOND).await;
        assert!(world.readiness(ONE).unwrap_err().contains("its disk, which hangs"));
        world.until(30 * SECOND, || world.readiness(ONE)).await;
    });
}

#[test]
fn hanging_machine_fails_the_check_until_it_continues() {
    with_groups(3, 1, async |world, groups| {
        world.hang_machines(ONE, world.now() + 20 * SECOND);
        write(world, groups, 1).await;
        world.sleep(8 * SECOND).await;
        let warning = world.replicas(groups[0]).remove(&ONE).unwrap().warning;
        assert!(warning.unwrap().contains("hangs") && world.check().is_err());
        assert_eq!(world.readiness(ONE), Ok(()), "the other groups of the host still serve");
        world.until(20 * SECOND, || world.check()).await;
    });
}
