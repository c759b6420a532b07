//! The cost of comparing results in groups that seldom get a command.

use std::sync::mpsc;

use futures::future::join_all;
use raft_rsm::host::GroupId;
use raft_sim::hosts::{BEATS, World};

use super::traps::{Count, SECOND, with_groups};

fn entries(world: &World, groups: &[GroupId]) -> u64 {
    groups.iter().map(|id| world.leader(*id).unwrap().last.index.0).sum()
}

#[test]
fn group_sleeps_again_after_the_record_of_its_command() {
    with_groups(3, 1, async |world, groups| {
        let before = entries(world, groups);
        world.client(0).group::<Count>(groups[0]).propose(&String::new()).await.unwrap();
        world.sleep(10 * SECOND).await;
        let leader = world.leader(groups[0]).unwrap();
        assert_eq!(leader.responses_compared, Some(leader.commit));
        assert_eq!(entries(world, groups) - before, 3, "a command, a check and a record");
        let (sent, packets) = mpsc::channel();
        world.filter_packets(move |id, _| id == BEATS || sent.send(id).is_ok());
        world.sleep(600 * SECOND).await;
        assert_eq!(packets.try_iter().count(), 0);
    });
}

#[test]
fn many_sparse_groups_share_the_checks_of_their_host() {
    with_groups(3, 400, async |world, groups| {
        let before = entries(world, groups);
        let client = &world.patient_client();
        let propose = |id| async move { client.group::<Count>(id).propose(&String::new()).await };
        join_all(groups.iter().copied().map(propose))
            .await
            .into_iter()
            .for_each(|it| _ = it.unwrap());
        world.sleep(10 * SECOND).await;
        // Each of the three hosts grants 50 checks a second, and each check needs a record.
        let checks = (entries(world, groups) - before - 400) / 2;
        assert!((150..250).contains(&checks), "{checks}");
    });
}
