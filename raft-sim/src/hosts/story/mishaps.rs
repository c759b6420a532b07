//! Procedures in which a second operator, an old machine or a bad disk interferes. The operator trusts each
//! success, and empties a host as soon as the manual allows it.

use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{join, join_all, select};
use raft_rsm::NodeId;
use raft_rsm::host::GroupId;

use super::Story;
use super::operations::{HEALS_WITHIN, OPERATOR};
use crate::Random;
use crate::event::Crash;
use crate::hosts::ballast::Ballast;
use crate::hosts::lock;

/// The first id of the groups that these procedures create.
const FIRST_EXTRA: u64 = 3000;

/// The only command of those groups.
const TEXT: &str = "a command that no other group has";

const SECOND: Duration = Duration::from_secs(1);

impl Story<'_> {
    pub(super) fn shuffled_hosts(&self, random: &mut Random) -> Vec<NodeId> {
        let mut hosts = self.world.ids.clone();
        random.shuffle(&mut hosts);
        hosts
    }

    async fn create_with_text(&self, id: GroupId, hosts: &[NodeId]) -> GroupId {
        self.client.create::<Ballast>(id, hosts).await.unwrap();
        self.client.group::<Ballast>(id).propose_once(b"text", &TEXT.to_owned()).await.unwrap();
        id
    }

    async fn assert_has_text(&self, id: GroupId) {
        let length = self.client.group::<Ballast>(id).query(&()).await;
        assert_eq!(
            length,
            Ok(TEXT.len()),
            "group {id} has lost its data{}",
            self.world.describe(id)
        );
    }

    /// Two operators drain two hosts at once. Each wipes the host as soon as the drain has succeeded.
    pub(super) async fn drain_two_hosts(&self, groups: &[GroupId], random: &mut Random) {
        let world = self.world;
        let hosts = &self.shuffled_hosts(random);
        // The remaining hosts must suffice for each group.
        let voters_max = hosts.len() - 2;
        for id in groups.iter().filter(|id| self.voters(**id).len() > voters_max) {
            self.client.place(*id, &self.shuffled_hosts(random)[..voters_max]).await.unwrap();
        }
        let create = |(id, host)| self.create_with_text(GroupId(id), host);
        let extra = join_all((FIRST_EXTRA..).zip(hosts.chunks(1)).map(create)).await;
        let all = &[groups, &extra, &self.crowd()].concat();
        let drain = |number, host, delay| async move {
            world.sleep(delay).await;
            let drained = self.operator(number, 15 * SECOND).drain(&[host]).await;
            world.trace(format_args!("drain of host {host}: {drained:?}"));
            if drained.is_err() {
                return world.count("drains that fail beside another");
            }
            for id in all {
                let is_needed = self.voters(*id).contains(&host);
                assert!(
                    !is_needed,
                    "a successful drain has left group {id} on host {host}{}",
                    world.describe(*id)
                );
            }
            world.report("wipe after one of two drains", host);
            world.wipe(host);
        };
        let delay = Duration::from_millis(*random.choose(&[0, 0, 10, 50, 300]));
        join(drain(OPERATOR, hosts[0], Duration::ZERO), drain(OPERATOR + 1, hosts[1], delay)).await;
        join_all(extra.iter().map(|id| self.assert_has_text(*id))).await;
        self.append_to_all(groups, 0).await;
    }

    /// The only tombstone of a group is lost, and the id is used again. Then the tombstone returns on an old copy.
    pub(super) async fn use_id_again(&self, groups: &[GroupId], random: &mut Random) {
        let world = self.world;
        let id = GroupId(FIRST_EXTRA);
        let hosts = self.shuffled_hosts(random);
        let host = *random.choose(&hosts);
        self.make_redundant(groups).await;
        world.copy_disk(host);
        self.create_with_text(id, &[host]).await;
        if random.chance(0.5) {
            world.destroy_and_forget(id, host, || world.wipe(host)).await;
            self.create_with_text(id, &hosts[..3]).await;
        } else {
            // The second creation finds the same directory as the first one.
            world.report("creation that is repeated on an old copy", host);
            world.destroy_and_forget(id, host, || world.roll_back(host, true)).await;
            self.create_with_text(id, &[host]).await;
            self.client.place(id, &hosts[..3]).await.unwrap();
        }
        world.until(HEALS_WITHIN, || world.readiness(host)).await;
        world.settle(&[groups, &[id]].concat(), &[]).await;

        world.report("tombstone of an id that is used again", host);
        world.roll_back(host, true);
        world.sleep(5 * SECOND).await;
        for other in hosts[..3].iter().filter(|it| **it != host) {
            assert!(
                world.replicas(id).contains_key(other),
                "an old tombstone has deleted group {id}"
            );
        }
        assert!(world.check().is_err(), "the check passes although two groups had the id {id}");
        self.assert_has_text(id).await;
        self.client.destroy(id).await.unwrap();
        world.until(HEALS_WITHIN, || world.readiness(host)).await;
        self.append_to_all(groups, 0).await;
    }

    /// A host is replaced at a new address. The old machine then competes for the connections, and finally takes
    /// the place of its successor, with its old disk.
    pub(super) async fn return_replaced_machine(&self, groups: &[GroupId], random: &mut Random) {
        let world = self.world;
        let host = *random.choose(&world.ids);
        let all = [groups, &self.crowd()].concat();
        let move_to = |address| lock(&world.directory).addresses.insert(host, address).unwrap();
        self.make_redundant(groups).await;
        world.crash(host, Crash::PowerLost);
        let old_disk = world.disks[&host].copy();
        let old_address = move_to("successor:1".to_owned());
        world.wipe(host);
        world.until(HEALS_WITHIN, || world.readiness(host)).await;
        world.settle(&all, &[]).await;

        world.report("returning machine", host);
        lock(&world.directory).displaced = Some(host);
        world.sleep(5 * SECOND).await;
        let cut_off = world.host(host).unwrap().status().without_contact;
        assert!(cut_off.is_empty(), "the old machine cuts host {host} off from {cut_off:?}");
        self.append_to_all(groups, 0).await;
        lock(&world.directory).displaced = None;

        move_to(old_address);
        *lock(&world.copy) = Some(old_disk);
        world.roll_back(host, random.chance(0.5));
        join(world.until(HEALS_WITHIN, || world.readiness(host)), self.append_to_all(groups, 1))
            .await;
        world.settle(&all, &[]).await;
    }

    /// Old data rots on a running host. A backup or the healing of another host then reads it. The repair needs no
    /// restart of the process.
    pub(super) async fn rot_while_running(&self, groups: &[GroupId], random: &mut Random) {
        let world = self.world;
        let hosts = &self.shuffled_hosts(random)[..3];
        let host = hosts[0];
        self.make_redundant(groups).await;
        let extra =
            join_all((FIRST_EXTRA..).take(3).map(|id| self.create_with_text(GroupId(id), hosts)))
                .await;
        let all = [groups, &extra, &self.crowd()].concat();
        world.settle(&all, &[]).await;
        // The sleeping replicas drop their entries from memory.
        world.sleep(2 * SECOND).await;

        world.report("bit rot on a running host", host);
        world.damage(host, TEXT);
        world.disks[&host].flip_in(|path| {
            path.starts_with("/shared/log") || path.extension().is_some_and(|it| it == "snapshot")
        });
        if random.chance(0.7) {
            world.wipe(hosts[1]);
            let ready = world.until(HEALS_WITHIN, || world.readiness(hosts[1]));
            let healed = join(ready, self.append_to_all(groups, 0));
            // A repaired replica that still has `verify_start` waits for the wiped voter. All hosts were ready before
            // the damage, so the operator may remove that option.
            lock(&world.verified).clone_from(&lock(&world.verifying));
            select(pin!(healed), pin!(world.end_needless_verifications())).await;
        }
        for id in extra {
            let group = self.client.group::<Ballast>(id);
            let path = PathBuf::from(format!("/repaired{id}"));
            let ends_at = world.now() + HEALS_WITHIN;
            while let Err(error) =
                group.back_up_through_memory(host, Arc::clone(&world.backups), &path).await
            {
                assert!(world.now() < ends_at, "host {host} does not repair group {id}: {error:?}");
                world.sleep(SECOND).await;
            }
            self.assert_has_text(id).await;
        }
        world.settle(&all, &[]).await;
    }
}
