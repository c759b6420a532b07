//! An operator follows a procedure of the manual. The run then checks the result that the manual promises.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{join, join_all};
use raft_rsm::host::{GroupError, GroupId};
use raft_rsm::{LogIndex, NodeId};

use super::{DELETES_WITHIN, DESTROYED, Machine, Story};
use crate::Random;
use crate::event::{Crash, Site};
use crate::hosts::faults::any_crash;

/// The number of the client that drains a host.
pub(super) const OPERATOR: u64 = 20;

/// The first command that the procedures append. Commands are numbers, and this one is large enough that the
/// procedures repeat no earlier command of the run.
const FIRST_COMMAND: u64 = 200 << 32;

/// The new id under which the operator restores a group that has lost its majority.
const REPLACEMENT: GroupId = GroupId(4);

pub(super) const HEALS_WITHIN: Duration = Duration::from_mins(1);

/// A fault that affects the drained host during a drain.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
enum Trouble {
    /// The link between the operator and the drained host fails for a moment.
    Glitch,
    /// That link fails for the whole drain.
    NoLink,
    Restart,
    HangingDisk,
    Down,
}

impl Story<'_> {
    pub(super) async fn procedure(&self, groups: &[GroupId]) {
        let world = self.world;
        let random = &mut world.random("procedure");
        world.settle(groups, &[]).await;
        self.use_drained_hosts(GroupId(6)).await;
        match random.index(10) {
            0 | 1 => self.drain_and_lose(groups, random).await,
            2 => self.restart_in_turn(groups, random).await,
            3 => self.replace_in_turn(groups, random).await,
            4 => self.lose_majority(groups, random).await,
            5 => self.drain_two_hosts(groups, random).await,
            6 => self.use_id_again(groups, random).await,
            7 => self.return_replaced_machine(groups, random).await,
            8 => self.rot_while_running(groups, random).await,
            _ => self.fill_disk(groups, random).await,
        }
    }

    /// Returns the voters according to the most up-to-date log among the replicas. This also works while the
    /// group has no leader.
    pub(super) fn voters(&self, id: GroupId) -> Vec<NodeId> {
        let newest = self.world.watch.statuses(id).into_values().max_by_key(|status| status.last);
        let members = newest.map_or_default(|status| status.configuration);
        members.voters().iter().map(|voter| voter.id).collect()
    }

    fn commit(&self, id: GroupId) -> LogIndex {
        self.world.watch.statuses(id).values().map(|status| status.commit).max().unwrap_or_default()
    }

    /// Returns the groups that survive the loss of one host.
    fn redundant(&self, groups: &[GroupId]) -> Vec<GroupId> {
        groups.iter().copied().filter(|id| self.voters(*id).len() >= 3).collect()
    }

    /// Appends a command to each group. The response shows whether the group still has all acknowledged
    /// commands.
    pub(super) async fn append_to_all(&self, groups: &[GroupId], round: u64) {
        join_all(groups.iter().map(|id| self.append(*id, FIRST_COMMAND + round))).await;
    }

    /// Drains a host during a fault. If the drain reports success, crashes the host and checks that no group
    /// still needs it.
    async fn drain_and_lose(&self, groups: &[GroupId], random: &mut Random) {
        use Trouble::{Down, Glitch, HangingDisk, NoLink, Restart};
        let world = self.world;
        let host = *random.choose(&world.ids);
        // A drain fails for a group that has a voter on every host. So such groups are first moved off
        // `host`.
        for id in groups.iter().filter(|id| self.voters(**id).len() == world.ids.len()) {
            let others = Vec::from_iter(world.ids.iter().copied().filter(|it| *it != host));
            self.client.place(*id, &others).await.unwrap();
        }
        world.settle(groups, &[]).await;
        // The manual says that a drain cannot find a group whose hosts are all down. So `Trouble::Down` is
        // drawn only if no group has its only voter on `host`.
        let is_findable = groups.iter().all(|id| self.voters(*id) != [host]);
        let troubles = [Glitch, Glitch, NoLink, Restart, HangingDisk, Down];
        let trouble = *random.choose(&troubles[..if is_findable { 6 } else { 5 }]);
        world.trace(format_args!("drain of host {host}: {trouble:?}"));
        let link = (Site::Client(OPERATOR), Site::Node(host));
        match trouble {
            Glitch | NoLink => world.network.cut(link.0, link.1),
            Restart | Down => world.crash(host, any_crash(random)),
            HangingDisk => {
                world.disks[&host].set_stuck_until(Some(world.now() + 10 * HEALS_WITHIN))
            }
        }
        let millis_max = *random.choose(&[100, 3000]);
        let end_trouble = async {
            world.pause(random, millis_max).await;
            match trouble {
                Glitch => world.network.mend(link.0, link.1),
                Restart => world.start(host),
                NoLink | HangingDisk | Down => {}
            }
        };
        let operator = self.operator(OPERATOR, Duration::from_secs(15));
        let (drained, ()) = join(operator.drain(&[host]), end_trouble).await;
        world.trace(format_args!("drain of host {host}: {drained:?}"));
        if drained.is_err() {
            return world.count("drains that fail under a trouble");
        }
        world.count("drained hosts that are lost");
        world.crash(host, Crash::PowerLost);
        for id in groups.iter().copied().chain(self.crowd()) {
            let replicas = world.replicas(id).into_values();
            let newest = replicas.max_by_key(|it| it.last);
            assert!(
                newest.is_some_and(|it| !it.configuration.contains(host)),
                "a successful drain has left group {id} on host {host}{}",
                world.describe(id)
            );
        }
        self.append_to_all(groups, 0).await;
    }

    /// Restarts two random hosts, one after the other. Once `hosts --check` succeeds, stopping any one host
    /// must not harm a group with three voters.
    async fn restart_in_turn(&self, groups: &[GroupId], random: &mut Random) {
        let world = self.world;
        let all = [groups, &self.crowd()].concat();
        // An interrupted move may have left a learner, and `World::check` fails as long as that learner
        // exists. Placing each group on its current voters removes such learners.
        let place = |id: GroupId| async move { self.client.place(id, &self.voters(id)).await };
        join_all(all.iter().copied().map(place)).await.into_iter().for_each(Result::unwrap);
        world.settle(&all, &[]).await;
        let redundant = self.redundant(groups);
        let commits = || Vec::from_iter(redundant.iter().map(|id| (*id, self.commit(*id))));
        let mut answered = commits();
        // A host that has kept running may lag for a moment. So after a restart, `assert_caught_up` demands
        // the latest entries only from the restarted host.
        let mut restarted = world.ids.clone();
        for round in 0..2 {
            world.until(HEALS_WITHIN, || world.check()).await;
            let host = *random.choose(&world.ids);
            world.report("restart after a check", host);
            self.assert_caught_up(&answered, &restarted);
            // A group of one or two voters does not survive the loss of a disk.
            let survives =
                |id: &GroupId| redundant.contains(id) || !self.voters(*id).contains(&host);
            let may_lose_disk = world.setup.unreliable.is_some() && groups.iter().all(survives);
            world.crash(host, any_crash(random));
            for step in 0..random.within(1..6) {
                self.append_to_all(&redundant, 10 * round + step).await;
            }
            answered = commits();
            restarted = vec![host];
            match random.chance(0.3) {
                true if may_lose_disk => world.wipe(host),
                true | false => world.start(host),
            }
        }
        world.until(HEALS_WITHIN, || world.check()).await;
        self.assert_caught_up(&answered, &restarted);
    }

    /// `groups` pairs each group with a log index. Checks that each voter of these groups runs, and that the
    /// voters on `hosts` have a durable log up to that index.
    fn assert_caught_up(&self, groups: &[(GroupId, LogIndex)], hosts: &[NodeId]) {
        for (id, answered) in groups {
            let statuses = self.world.watch.statuses(*id);
            let newest = statuses.values().max_by_key(|status| status.last).unwrap();
            for voter in newest.configuration.voters() {
                let own = statuses.get(&voter.id).filter(|it| voter.is(it.id, it.incarnation));
                assert!(
                    own.is_some_and(|it| it.durable >= *answered || !hosts.contains(&it.id)),
                    "the check passes while host {} is behind in group {id}{}",
                    voter.id,
                    self.world.describe(*id)
                );
            }
        }
    }

    /// Gives each group at least three voters, and waits until all hosts are ready.
    pub(super) async fn make_redundant(&self, groups: &[GroupId]) {
        let world = self.world;
        let place = |id: GroupId| self.client.place(id, &world.ids[..3]);
        let few = groups.iter().copied().filter(|id| self.voters(*id).len() < 3);
        join_all(Vec::from_iter(few).into_iter().map(place))
            .await
            .into_iter()
            .for_each(Result::unwrap);
        for host in &world.ids {
            world.until(HEALS_WITHIN, || world.readiness(*host)).await;
        }
    }

    /// Wipes all hosts, one after the other. The operator wipes the next host as soon as the previous one reports
    /// that it is ready. The groups must keep all acknowledged commands, and a destroyed id must stay used.
    async fn replace_in_turn(&self, groups: &[GroupId], random: &mut Random) {
        let world = self.world;
        self.make_redundant(groups).await;
        let mut hosts = world.ids.clone();
        random.shuffle(&mut hosts);
        for (round, host) in (1..).zip(hosts) {
            if random.chance(0.3) {
                world.report("refused host", host);
                world.wipe_and_mistype(host);
                for _ in 0..40 {
                    assert!(
                        world.readiness(host).is_err(),
                        "host {host} is ready, although it is refused"
                    );
                    world.sleep(Duration::from_millis(100)).await;
                }
            }
            world.report("replacement after a probe", host);
            world.wipe(host);
            let ready = world.until(HEALS_WITHIN, || world.readiness(host));
            join(ready, self.append_to_all(groups, round)).await;
        }
        assert_eq!(
            self.create(&self.client, DESTROYED).await,
            Err(GroupError::Destroyed(DESTROYED))
        );
        self.append_to_all(groups, 0).await;
        world.settle(&[groups, &self.crowd()].concat(), &[]).await;
    }

    /// Two hosts lose their disks at once. They must not recreate their replicas of a group that has lost its
    /// majority. The operator then restores this group under a new id, from a backup of the surviving
    /// replica.
    async fn lose_majority(&self, groups: &[GroupId], random: &mut Random) {
        let world = self.world;
        let Some(id) = groups.iter().copied().find(|id| self.voters(*id).len() == 3) else {
            return;
        };
        let mut voters = self.voters(id);
        random.shuffle(&mut voters);
        let survivor = voters[0];
        let lost = &voters[1..];
        let is_lost = |group: &GroupId| {
            let voters = self.voters(*group);
            voters.iter().filter(|it| lost.contains(it)).count() * 2 >= voters.len()
        };
        let (doomed, others): (Vec<_>, Vec<_>) =
            groups.iter().copied().chain(self.crowd()).partition(is_lost);
        let state = (self.checks.acknowledged(id), self.commit(id));
        lost.iter().for_each(|host| world.crash(*host, Crash::PowerLost));
        for host in lost {
            world.report("loss of a majority", *host);
            world.wipe(*host);
        }
        world.sleep(Duration::from_secs(4)).await;
        let found = BTreeSet::from_iter(world.replicas(id).into_keys());
        assert!(
            found.is_disjoint(&BTreeSet::from_iter(lost.iter().copied())),
            "{}",
            world.describe(id)
        );
        for host in lost {
            assert!(world.readiness(*host).is_err(), "host {host} is ready without group {id}");
        }

        let path = Path::new("/survivor");
        let group = self.client.group::<Machine>(id);
        group.back_up_through_memory(survivor, Arc::clone(&world.backups), path).await.unwrap();
        self.checks.inherit(REPLACEMENT, id, state.1);
        world.host(survivor).unwrap().restore::<Machine>(REPLACEMENT, path).await.unwrap();
        self.client.place(REPLACEMENT, &voters).await.unwrap();
        let restored = self.client.group::<Machine>(REPLACEMENT).query(&()).await.unwrap();
        assert!(
            restored.0 >= state.0,
            "the restored group has {restored:?} instead of {}",
            state.0
        );

        let destroyed = join_all(doomed.iter().map(|id| self.client.destroy(*id))).await;
        destroyed.into_iter().for_each(Result::unwrap);
        world.settle(&others, &[]).await;
        for host in lost {
            world.until(DELETES_WITHIN, || world.readiness(*host)).await;
        }
    }
}
