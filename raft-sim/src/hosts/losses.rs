//! The faults that destroy data. The simulator never undoes a loss: the hosts must recover by themselves, or
//! with the steps that the manual gives to an operator.
//!
//! Only one host at a time, called the unreliable host, is allowed to lose data. Another host becomes the
//! unreliable one only when `hosts --check` would succeed. Otherwise two of a group's three voters could lose
//! a committed entry, and the checkers would report a loss that Raft cannot prevent.
//!
//! One gap remains. A *founder* is one of the first voters of a group, and `hosts --check` cannot see a
//! founder that has not started yet, or that was lost before the others started. So a new group can still lose
//! its majority: see [`World::lost_founders`].

use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use raft_rsm::NodeId;
use raft_rsm::host::GroupId;
use raft_rsm::raft_core::Member;

use super::{World, lock};
use crate::Random;
use crate::event::Crash;
use crate::observed::{Damage, bookmark_if_whole};

type Loss = (&'static str, for<'a> fn(&'a World, NodeId, &'a mut Random) -> BoxFuture<'a, ()>);

pub(super) const LOSSES: [Loss; 5] = [
    ("lost disk", |world, id, _| async move { world.wipe(id) }.boxed()),
    ("deleted or replaced directory", |world, id, random| world.lose_directory(id, random).boxed()),
    ("bit rot", |world, id, random| world.rot(id, random).boxed()),
    ("lost sector", |world, id, random| world.lose_sector(id, random).boxed()),
    ("old copy", |world, id, random| world.draw_old_copy(id, random).boxed()),
];

/// Only the machines of `raft-sim hosts` have rows.
const DAMAGED_ENGINE: Loss =
    ("damaged engine", |world, id, random| world.damage_engine(id, random).boxed());

/// The time within which a replica must find damage in its rows, even if it sleeps.
const SCANS_WITHIN: Duration = Duration::from_secs(20);

/// The longest time that a starting host needs to open its log, unless its disk is slow or full.
const OPENS_WITHIN: Duration = Duration::from_millis(20);

/// The interval at which the operator looks for hosts that wait needlessly because of `verify_start`.
const VERIFIES_WITHIN: Duration = Duration::from_secs(15);

/// Returns whether a host must still be able to start if this file is damaged in one place.
fn may_be_damaged(path: &Path) -> bool {
    path != Path::new("/shared/identity")
}

/// Returns whether the file belongs to the shared log (including its folder `lists`), to a snapshot or to a
/// database.
fn has_data(path: &Path) -> bool {
    ["/shared/log", "/shared/lists", "/groups"].iter().any(|folder| path.starts_with(folder))
}

fn engine_file(group: GroupId) -> PathBuf {
    format!("/groups/{group}/state/database").into()
}

impl World {
    /// Draws a loss for the unreliable host, if the run has one.
    pub(super) async fn lose_data(&self, random: &mut Random) {
        let Some(id) = self.next_victim(random) else { return };
        let (kind, lose) = match !self.groups_with_rows(id).is_empty() && random.chance(0.5) {
            true => DAMAGED_ENGINE,
            false => LOSSES[*random.choose(&[0, 1, 2, 2, 3, 3, 4, 4])],
        };
        let copies = random.chance(0.3);
        if (kind != "old copy" || lock(&self.copy).is_some()) && self.happens(kind, id) {
            lock(&self.victims).insert(id);
            lose(self, id, random).await;
        }
        if copies || lock(&self.copy).is_none() {
            self.copy_disk(id);
        }
    }

    /// Returns the host that may lose data next. Returns `None` if the run allows no loss of data, or if a
    /// group already lacks a voter on another host.
    fn next_victim(&self, random: &mut Random) -> Option<NodeId> {
        let mut victim = (*lock(&self.unreliable))?;
        let other = *random.choose(&self.ids);
        if other != victim && other != self.reliable_host() && self.check().is_ok() {
            self.count("losses on a second host");
            lock(&self.verified).clone_from(&lock(&self.verifying));
            *lock(&self.copy) = None;
            *lock(&self.unreliable) = Some(other);
            victim = other;
        }
        self.watch.tolerates_loss_of(victim).then_some(victim)
    }

    /// Detects a group that has no majority for two reasons together: one voter has lost data, and another is
    /// a founder that `hosts --check` could not see. Returns the hosts of the unavailable voters of such a group.
    pub(super) fn lost_founders(&self, id: GroupId) -> Option<Vec<NodeId>> {
        let statuses = self.watch.statuses(id);
        let newest = statuses.values().max_by_key(|status| status.last)?;
        let voters = newest.configuration.voters();
        let missing = self.watch.missing_founders(id);
        let can_vote = |voter: &Member| {
            let own = statuses.get(&voter.id).filter(|it| voter.is(it.id, it.incarnation));
            own.is_some_and(|it| it.waits_for.is_none() && it.lost.is_none())
        };
        let has_lost_data =
            |voter: &Member| lock(&self.victims).contains(&voter.id) && !can_vote(voter);
        let is_lost = |voter: &&Member| missing.contains(&voter.id) || has_lost_data(voter);
        let lost = Vec::from_iter(voters.iter().filter(is_lost));
        let has_both_causes = lost.iter().any(|it| has_lost_data(it))
            && lost.iter().any(|it| self.watch.was_never_visible(id, it));
        (has_both_causes && lost.len() * 2 >= voters.len())
            .then(|| lost.iter().map(|it| it.id).collect())
    }

    /// Returns a host that never loses data while the clients work.
    pub(super) fn reliable_host(&self) -> NodeId {
        NodeId(if self.setup.unreliable == Some(NodeId(2)) { 3 } else { 2 })
    }

    /// Restarts the host with an empty disk.
    pub fn wipe(&self, id: NodeId) {
        self.crash(id, Crash::PowerLost);
        self.disks[&id].wipe();
        *lock(&self.copy) = None;
        self.note_lost_replicas(id);
        self.start(id);
    }

    /// Like [`World::wipe`], but the host gets a wrong cluster id for this start.
    pub fn wipe_and_mistype(&self, id: NodeId) {
        *lock(&self.mistyped) = Some(id);
        self.wipe(id);
        *lock(&self.mistyped) = None;
    }

    /// Damages `text` wherever the running host has stored it. Its replicas may stop for this reason.
    pub fn damage(&self, id: NodeId, text: &str) {
        lock(&self.watch.failing).insert(id);
        self.disks[&id].flip_text(text.as_bytes());
    }

    /// Lets the hosts forget a group: destroys it while only `host` hears of that, and then calls `lose_tombstone`,
    /// which wipes this host or rolls it back. The group must have no other replica. [`World::roll_back`] brings the
    /// tombstone back.
    pub async fn destroy_and_forget(
        &self,
        group: GroupId,
        host: NodeId,
        lose_tombstone: impl FnOnce(),
    ) {
        self.ids.iter().filter(|it| **it != host).for_each(|other| self.isolate(*other));
        self.client_of(&[host], 0, Duration::from_secs(15)).destroy(group).await.unwrap();
        let copy = self.disks[&host].copy();
        lose_tombstone();
        *lock(&self.copy) = Some(copy);
        self.forget(group);
        self.network.heal();
    }

    /// Resets the checkers of a group without replicas, because its id is about to be used again.
    pub fn forget(&self, group: GroupId) {
        self.watch.forget(group);
    }

    fn note_lost_replicas(&self, id: NodeId) {
        self.watch.lost_data(id);
        lock(&self.lost_replicas).extend((!self.setup.heals).then_some(id));
    }

    /// Deletes or replaces the directory of a running host, which must notice this and stop by itself. The
    /// operator then treats its disk as lost.
    async fn lose_directory(&self, id: NodeId, random: &mut Random) {
        self.await_disks().await;
        if let Some(host) = self.host(id) {
            lock(&self.watch.failing).insert(id);
            match random.chance(0.5) {
                true => self.disks[&id].hide_names(),
                false => self.disks[&id].replace_files_by_copies(),
            }
            let has_stopped = || {
                host.status()
                    .failure
                    .map(drop)
                    .ok_or(format!("host {id} runs without its directory"))
            };
            self.until(Duration::from_millis(1500), has_stopped).await;
            lock(&self.watch.failing).remove(&id);
        }
        self.wipe(id);
    }

    async fn rot(&self, id: NodeId, random: &mut Random) {
        self.stop_for_damage(id).await;
        // Most bytes of the log are obsolete or stored twice, so a single flipped bit seldom needs a repair.
        // Some faults therefore flip many bits.
        let count = *random.choose(&[1, 8, 32]);
        let mut must_start = count == 1;
        for _ in 0..count {
            if let Some(flip) = self.disks[&id].flip_in(|path| count == 1 || has_data(path)) {
                self.trace(format_args!("flipped {flip}"));
                must_start &= may_be_damaged(flip.path());
            }
        }
        self.start_damaged(id, must_start).await;
    }

    async fn lose_sector(&self, id: NodeId, random: &mut Random) {
        self.stop_for_damage(id).await;
        let bytes = *random.choose(&[512, 4096]);
        if let Some((path, offset)) = self.disks[&id].lose_block(bytes, has_data) {
            self.trace(format_args!("lost {bytes} bytes at {offset} of {}", path.display()));
        }
        self.start_damaged(id, true).await;
    }

    /// Returns the groups that have rows on this host, and can spare them.
    fn groups_with_rows(&self, id: NodeId) -> Vec<GroupId> {
        let host = self.host(id).filter(|_| self.setup.has_rows);
        let has_file = |group: &GroupId| self.disks[&id].read_file(&engine_file(*group)).is_some();
        let has_three_voters = |group: &GroupId| {
            self.leader(*group).is_some_and(|it| it.configuration.voters().len() > 2)
        };
        let groups = host.iter().flat_map(|it| it.groups()).map(|it| it.id);
        groups.filter(has_file).filter(has_three_voters).collect()
    }

    /// Damages the rows of one replica. The operator restarts the host once that replica has stopped.
    async fn damage_engine(&self, id: NodeId, random: &mut Random) {
        self.await_disks().await;
        let disk = &self.disks[&id];
        let groups = self.groups_with_rows(id);
        let Some(&group) = groups.get(random.index(groups.len())) else { return };
        let is_open = random.chance(0.6);
        if !is_open {
            self.crash(id, Crash::Killed);
        }
        let damage = Damage::inflict(disk, &engine_file(group), is_open, random);
        if let Some(damage) = damage {
            self.count(damage.name());
            lock(&self.watch.damaged).insert((group, id), true);
        }
        let has_ended = || {
            let is_damaged = disk
                .read_file(&engine_file(group))
                .is_some_and(|it| bookmark_if_whole(&it).is_none());
            match is_damaged && self.watch.statuses(group).contains_key(&id) {
                true => Err(format!("group {group} runs on host {id} after {damage:?}")),
                false => Ok(()),
            }
        };
        self.until(SCANS_WITHIN, has_ended).await;
        self.restart(id, Crash::Killed);
        lock(&self.watch.damaged).entry((group, id)).and_modify(|may_stop| *may_stop = false);
    }

    /// Prepares a host for damage: restarts it, and kills it once it has opened its log.
    ///
    /// The restart has two purposes. First, it syncs all files. This is necessary because the simulated disk
    /// damages only files without unsynced changes. Second, the restart renews the sync marker, without which
    /// damage to the last record would look like a torn write.
    async fn stop_for_damage(&self, id: NodeId) {
        self.await_disks().await;
        self.restart(id, Crash::Killed);
        self.sleep(OPENS_WITHIN).await;
        self.crash(id, Crash::Killed);
    }

    /// Starts a host on its damaged disk. If the host refuses to start, the operator gives it an empty
    /// directory, as the error message advises. With `must_start`, a refusal is a violation.
    async fn start_damaged(&self, id: NodeId, must_start: bool) {
        lock(&self.watch.failing).insert(id);
        self.start(id);
        self.sleep(OPENS_WITHIN).await;
        lock(&self.watch.failing).remove(&id);
        if let Some(error) = self.life(id).and_then(|life| lock(&life.refusal).take()) {
            assert!(!must_start, "host {id} does not start after damage in one place: {error}");
            self.count("starts refused after bit rot");
            self.wipe(id);
        }
    }

    pub fn copy_disk(&self, id: NodeId) {
        *lock(&self.copy) = Some(self.disks[&id].copy());
    }

    /// Restarts the host on the copy that [`World::copy_disk`] has made. If `verifies` is set, the host has
    /// the option `verify_start` from now on, which makes an old copy safe under any other fault.
    pub fn roll_back(&self, id: NodeId, verifies: bool) {
        self.restore_copy(id, verifies);
        self.start(id);
    }

    /// Half of the old copies are made file by file. The host must notice such a copy without `verify_start`.
    async fn draw_old_copy(&self, id: NodeId, random: &mut Random) {
        self.restore_copy(id, true);
        // The disk may have been too full for the times.
        let times = self.disks[&id].read_file("/shared/birth-time".as_ref());
        if times.is_some_and(|it| !it.is_empty()) && random.fork("files").chance(0.5) {
            self.count("old copies of single files");
            self.disks[&id].renew_birth_times();
            lock(&self.copied).insert(id);
        }
        self.start(id);
    }

    fn restore_copy(&self, id: NodeId, verifies: bool) {
        self.crash(id, Crash::Killed);
        self.disks[&id].restore(lock(&self.copy).take().unwrap());
        lock(&self.copied).remove(&id);
        self.note_lost_replicas(id);
        self.watch.rolled_back(id);
        lock(&self.verifying).extend(verifies.then_some(id));
        lock(&self.verified).remove(&id);
    }

    /// Regularly restarts the hosts that wait needlessly because of `verify_start`, as an operator would. The
    /// future never completes: run it while a story waits for its groups after the faults.
    pub async fn end_needless_verifications(&self) {
        loop {
            self.sleep(VERIFIES_WITHIN).await;
            let hosts = self.ids.iter().filter_map(|id| self.host(*id));
            let groups = Vec::from_iter(hosts.flat_map(|host| host.groups()).map(|it| it.id));
            groups.into_iter().for_each(|group| self.end_needless_verification(group));
        }
    }

    /// Finds the hosts whose replica of this group waits needlessly because of `verify_start`, and restarts
    /// them without that option.
    ///
    /// Suppose that a host still has the option from an earlier rollback, and another host then loses its
    /// voter of the group. When the first host restarts, it cannot know that its own data is current, so it
    /// waits for an answer from the lost voter. The operator knows that the first host's data is current, and
    /// removes the option, as the host's status advises.
    pub(super) fn end_needless_verification(&self, group: GroupId) {
        for (id, status) in self.watch.statuses(group) {
            let Some(reason) = status.waits_for else { continue };
            let file = reason.split([' ', ',']).find(|word| word.ends_with("birth-time"));
            if lock(&self.verified).remove(&id)
                || (file.is_some() && !lock(&self.verifying).contains(&id))
            {
                self.count("verifications that the operator ends");
                lock(&self.verifying).remove(&id);
                self.crash(id, Crash::Killed);
                let _ = file.map(|file| self.disks[&id].mount().remove(file.as_ref()));
                self.start(id);
            }
        }
    }
}
