//! Operations and probes that succeed only with evidence.

use std::assert_matches;

use futures::future::join;
use raft_rsm::host::GroupError;
use raft_sim::event::Crash;

use super::healing::{FOUR, TWO, assert_counts};
use super::traps::{ONE, SECOND, with_groups, write};

#[test]
fn two_drains_at_once_leave_both_hosts_empty() {
    with_groups(5, 6, async |world, groups| {
        let client = world.patient_client();
        client.place(groups[0], &[ONE]).await.unwrap();
        client.place(groups[1], &[TWO]).await.unwrap();
        for id in &groups[2..5] {
            client.place(*id, &world.ids[2..]).await.unwrap();
        }
        assert_eq!(join(client.drain(&[ONE]), client.drain(&[TWO])).await, (Ok(()), Ok(())));
        assert_eq!([ONE, TWO].map(|it| world.host(it).unwrap().status().replicas), [0, 0]);
    });
}

#[test]
fn hosts_can_be_drained_in_turn() {
    with_groups(4, 3, async |world, groups| {
        write(world, groups, 1).await;
        for host in world.ids.iter().chain(&world.ids) {
            world.patient_client().drain(&[*host]).await.unwrap();
            assert_eq!(world.host(*host).unwrap().status().replicas, 0);
        }
        assert_counts(world, groups, 1).await;
    });
}

#[test]
fn drain_with_a_refused_group_reuses_no_host() {
    with_groups(5, 2, async |world, groups| {
        let client = world.patient_client();
        client.place(groups[0], &world.ids[1..4]).await.unwrap();
        client.place(groups[1], &world.ids[1..]).await.unwrap();
        client.drain(&[ONE]).await.unwrap();
        // Host 1 could take a voter of the first group, but the second group needs two new hosts.
        for _ in 0..2 {
            let drained = client.drain(&[TWO, world.ids[4]]).await;
            assert_matches!(drained, Err(GroupError::Refused(_)));
            let status = world.host(ONE).unwrap().status();
            assert_eq!((status.replicas, status.details.is_drained), (0, true));
        }
    });
}

#[test]
fn two_drains_at_once_do_not_reuse_each_others_host() {
    with_groups(4, 2, async |world, groups| {
        let client = world.patient_client();
        client.place(groups[0], &[ONE, world.ids[2], FOUR]).await.unwrap();
        client.place(groups[1], &world.ids[1..]).await.unwrap();
        let (first, second) = join(client.drain(&[ONE]), client.drain(&[TWO])).await;
        for (host, result) in [(ONE, first), (TWO, second)] {
            let status = world.host(host).unwrap().status();
            assert!(status.details.is_drained);
            assert!(result.is_err() || status.replicas == 0);
        }
    });
}

#[test]
fn drained_host_stays_empty_while_another_target_exists() {
    with_groups(5, 4, async |world, _| {
        for host in [ONE, TWO] {
            world.patient_client().drain(&[host]).await.unwrap();
        }
        assert_eq!([ONE, TWO].map(|it| world.host(it).unwrap().status().replicas), [0, 0]);
    });
}

#[test]
fn drained_host_gets_no_needed_voter_until_place_names_it() {
    with_groups(3, 2, async |world, groups| {
        let client = world.patient_client();
        for id in groups {
            client.place(*id, &[ONE, TWO]).await.unwrap();
        }
        client.drain(&[ONE]).await.unwrap();
        world.crash(ONE, Crash::PowerLost);
        world.start(ONE);
        assert_matches!(client.drain(&[TWO]).await, Err(GroupError::Refused(_)));
        client.place(groups[0], &[ONE]).await.unwrap();
        client.drain(&[TWO]).await.unwrap();
    });
}

#[test]
fn repair_leaves_a_drained_host_drained() {
    with_groups(3, 1, async |world, groups| {
        let client = world.patient_client();
        // No other host can take the replica, so the drain only marks the host.
        client.drain(&[ONE]).await.unwrap_err();
        client.repair(groups[0]).await.unwrap();
        assert!(world.host(ONE).unwrap().status().details.is_drained);
    });
}

#[test]
fn drain_and_destroy_follow_hosts_that_the_list_lacks() {
    with_groups(4, 2, async |world, groups| {
        for id in groups {
            world.patient_client().place(*id, &[FOUR]).await.unwrap();
        }
        let outdated = || world.client_of(&world.ids[..3], 0, 30 * SECOND);
        outdated().destroy(groups[0]).await.unwrap();
        world.assert_only_on(groups[0], &[]);
        outdated().drain(&[FOUR]).await.unwrap();
        world.assert_only_on(groups[1], &[ONE]);
    });
}

#[test]
fn refusal_makes_only_an_empty_host_unready() {
    with_groups(3, 2, async |world, _| {
        world.wipe_and_mistype(ONE);
        for _ in 0..100 {
            assert!(world.readiness(ONE).is_err());
            world.sleep(SECOND / 10).await;
        }
        assert_eq!(world.readiness(TWO), Ok(()));
        assert!(world.host(TWO).unwrap().status().details.refusals.contains_key(&ONE));
        world.wipe(ONE);
        world.until(20 * SECOND, || world.check()).await;
    });
}

#[test]
fn empty_host_reports_its_silent_peers() {
    with_groups(3, 0, async |world, _| {
        world.isolate(ONE);
        world.wipe(ONE);
        world.until(10 * SECOND, || world.readiness(ONE)).await;
        assert_eq!(world.host(ONE).unwrap().status().details.unheard, world.ids[1..]);
    });
}

#[test]
fn ordinary_healing_asks_for_no_action() {
    with_groups(3, 12, async |world, groups| {
        write(world, groups, 1).await;
        world.wipe(ONE);
        while world.check().is_err() {
            let text = format!("{:?}", world.host(ONE).map(|it| it.status()));
            assert!(
                !["destroy", "`place`", "repair`"].iter().any(|it| text.contains(it)),
                "{text}"
            );
            world.sleep(SECOND / 100).await;
        }
        assert_counts(world, groups, 1).await;
    });
}
