//! The faults of hosts, and the operator who ends them.

use std::io::ErrorKind;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use raft_rsm::NodeId;

use super::{HOST_CLIENT, World, lock};
use crate::Random;
use crate::disk::{Operation, Speed};
use crate::event::{Crash, Site};
use crate::network::{Conditions, SlowLink};

type Fault = (&'static str, fn(&World, NodeId, &mut Random));
type Loss = (&'static str, for<'a> fn(&'a World, NodeId, &'a mut Random) -> BoxFuture<'a, ()>);

/// The first faults take one host out, and leave the others connected.
const OUTAGES: usize = 5;

pub(super) const FAULTS: [Fault; 19] = [
    ("crash", |world, id, random| world.crash(id, any_crash(random))),
    ("shutdown", |world, id, _| world.shut_down(id)),
    ("pause", |world, id, _| _ = world.life(id).map(|it| world.executor.pause(it.process))),
    ("isolation", |world, id, _| world.isolate(id)),
    ("hanging disk", |world, id, _| {
        world.disks[&id].set_stuck_until(Some(world.now() + Duration::from_secs(3600)));
        lock(&world.restarts).insert(id);
    }),
    ("restart", |world, id, random| world.restart(id, any_crash(random))),
    ("crash of all", |world, _, random| {
        world.ids.iter().for_each(|id| world.crash(*id, any_crash(random)))
    }),
    ("crash in a write", |world, id, random| {
        world.disks[&id].cut_within_work(random.index(40).try_into().unwrap(), any_crash(random));
    }),
    ("partition", |world, _, random| {
        // The hosts on side 0 reach both other sides.
        let sides: Vec<_> =
            world.ids.iter().map(|id| (*id, *random.choose(&[-1, -1, 0, 1, 1]))).collect();
        for (from, side) in &sides {
            sides.iter().filter(|it| it.1 * side < 0).for_each(|(to, _)| world.cut(*from, *to));
        }
    }),
    ("one-way link", |world, id, random| world.cut(id, world.other_than(id, random))),
    ("closed connection", |world, id, random| {
        world.network.close_connection(Site::Node(id), Site::Node(world.other_than(id, random)));
    }),
    ("connections closed at one end", |world, id, _| world.disconnect(id)),
    ("bad network", |world, _, random| {
        let bad = Conditions { duplicate: 0.1, ..Conditions::unreliable() };
        world.network.set_conditions(if random.chance(0.5) {
            bad.with_long_reordering()
        } else {
            bad
        });
    }),
    ("slow link", |world, node, random| {
        let (bytes_per_second, round_trip) =
            (random.within(4_000..100_000), Duration::from_millis(random.within(0..200)));
        world.network.set_slow_link(Some(SlowLink { node, bytes_per_second, round_trip }));
    }),
    ("slow disk", |world, id, random| {
        world.disks[&id]
            .set_speed(Speed { factor: *random.choose(&[10, 50, 200]), ..Speed::default() });
    }),
    ("stuck disk", |world, id, random| {
        let until = world.now() + Duration::from_secs(*random.choose(&[1, 2, 2, 6]));
        world.disks[&id].set_stuck_until(Some(until));
        let mut stuck_until = lock(&world.stuck_until);
        *stuck_until = until.max(*stuck_until);
    }),
    ("full disk", |world, id, random| {
        let disk = &world.disks[&id];
        disk.set_capacity_bytes(Some(disk.used_bytes() + random.choose(&[0, 0, 500, 6000])));
    }),
    ("failed sync", |world, id, random| {
        world.fail(
            id,
            *random.choose(&[Operation::Sync, Operation::Sync, Operation::SyncDirectory]),
        );
    }),
    ("failed file operation", |world, id, random| {
        use Operation::{Create, Read, Remove, Rename, Write};
        world.fail(id, *random.choose(&[Write, Write, Create, Rename, Remove, Read]));
    }),
];

/// The faults that destroy data. They hit only [`super::Setup::unreliable`].
pub(super) const LOSSES: [Loss; 4] = [
    ("lost disk", |world, id, _| async move { world.wipe(id) }.boxed()),
    ("deleted or replaced directory", |world, id, random| world.lose_directory(id, random).boxed()),
    ("bit rot", |world, id, random| world.rot(id, random).boxed()),
    ("old copy", |world, id, _| async move { world.roll_back(id, true) }.boxed()),
];

fn any_crash(random: &mut Random) -> Crash {
    *random.choose(&[Crash::Killed, Crash::PowerLost])
}

impl World {
    /// Injects faults while the world is busy. Afterwards all hosts run the newest version.
    pub async fn faults(&self) {
        let mut random = self.random("faults");
        // An early fault hits the creation of the groups.
        let millis_max = *random.choose(&[60, 2000]);
        self.pause(&mut random, millis_max).await;
        while self.is_busy() {
            self.round_of_faults(&mut random).await;
            self.pause(&mut random, 2000).await;
        }
        self.await_disks().await;
        self.allows_old_versions.store(false, Ordering::Relaxed);
        for id in self.ids.iter().filter(|id| self.life(**id).is_some_and(|it| it.is_old)) {
            self.report("upgrade", *id);
            self.restart(*id, Crash::Killed);
            self.pause(&mut random, 1000).await;
        }
    }

    /// Lets up to three faults overlap with the consequences of a loss of data, and ends them.
    pub(super) async fn round_of_faults(&self, random: &mut Random) {
        if let Some(id) = self.setup.unreliable.filter(|it| self.watch.tolerates_loss_of(*it)) {
            let (kind, lose) = LOSSES[*random.choose(&[0, 1, 2, 2, 2, 3, 3, 3])];
            if kind != "old copy" || lock(&self.copy).is_some() {
                self.report(kind, id);
                lose(self, id, random).await;
            }
            if random.chance(0.3) || lock(&self.copy).is_none() {
                self.copy_disk(id);
            }
        }
        for _ in 0..=random.index(3) {
            self.inject(&FAULTS, random);
            self.pause(random, 800).await;
        }
        self.heal();
    }

    /// Takes a host out until [`World::heal`], and returns it.
    pub(super) fn outage(&self, random: &mut Random) -> NodeId {
        self.inject(&FAULTS[..OUTAGES], random)
    }

    fn inject(&self, faults: &[Fault], random: &mut Random) -> NodeId {
        let ((kind, begin), id) = (*random.choose(faults), *random.choose(&self.ids));
        self.report(kind, id);
        begin(self, id, random);
        id
    }

    fn report(&self, kind: &'static str, id: NodeId) {
        self.trace(format_args!("{kind}: host {id}"));
        self.count(kind);
        if self
            .host(id)
            .is_some_and(|host| host.groups().iter().any(|it| it.asleep && it.leader == Some(id)))
        {
            self.count("faults at sleeping leaders");
        }
    }

    /// Ends all faults. Work that a stuck disk has begun stays delayed.
    pub fn heal(&self) {
        self.trace(format_args!("the faults end"));
        self.network.heal();
        self.network.set_conditions(Conditions::reliable());
        self.network.set_slow_link(None);
        for (id, disk) in &self.disks {
            disk.heal();
            let restarts = lock(&self.restarts).remove(id);
            lock(&self.watch.failing).remove(id);
            match self.life(*id).filter(|_| !restarts) {
                Some(life) => _ = self.executor.resume(life.process),
                None => self.restart(*id, any_crash(&mut self.random_now())),
            }
        }
        self.restart_stopped_restores();
    }

    pub(super) fn restart_stopped_restores(&self) {
        let hosts = std::mem::take(&mut *lock(&self.watch.stopped_restores));
        hosts.into_iter().for_each(|id| self.restart(id, Crash::Killed));
    }

    pub(super) async fn await_disks(&self) {
        let left = lock(&self.stuck_until).saturating_sub(self.now());
        self.sleep(left).await;
    }

    fn other_than(&self, id: NodeId, random: &mut Random) -> NodeId {
        NodeId((id.0 + random.within(0..self.setup.hosts - 1)) % self.setup.hosts + 1)
    }

    pub fn isolate(&self, id: NodeId) {
        self.network.isolate(Site::Node(id));
        self.network.isolate(Site::Client(HOST_CLIENT + id.0));
    }

    fn cut(&self, from: NodeId, to: NodeId) {
        self.network.cut(Site::Node(from), Site::Node(to));
        self.network.cut(Site::Client(HOST_CLIENT + from.0), Site::Node(to));
    }

    /// Tells a host that its connections have closed. The other hosts notice nothing.
    pub fn disconnect(&self, id: NodeId) {
        let Some(life) = self.life(id) else { return };
        let Some(inbox) = lock(&life.ports.inbox).as_ref().and_then(|it| it.upgrade()) else {
            return;
        };
        let peers = self.ids.clone().into_iter().filter(move |peer| *peer != id);
        let tell = async move { peers.for_each(|peer| inbox.disconnected(peer)) };
        self.executor.spawn(life.process, "deliver", tell.boxed());
    }

    pub(super) fn shut_down(&self, id: NodeId) {
        if let Some((life, host)) = self.life(id).zip(self.host(id)) {
            self.executor.spawn(
                life.process,
                "shutdown",
                async move { host.shutdown().await }.boxed(),
            );
            lock(&self.restarts).insert(id);
        }
    }

    /// Lets the next operation of this kind fail.
    pub fn fail(&self, id: NodeId, operation: Operation) {
        self.disks[&id].fail_next(operation, 1, ErrorKind::Other);
        lock(&self.watch.failing).insert(id);
        lock(&self.restarts).insert(id);
    }

    /// Restarts the host with an empty disk.
    pub fn wipe(&self, id: NodeId) {
        self.crash(id, Crash::PowerLost);
        self.disks[&id].wipe();
        *lock(&self.copy) = None;
        lock(&self.lost_replicas).insert(id);
        self.start(id);
    }

    /// The host must stop by itself. The operator then treats its disk as lost.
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

    /// Flips bits, and restarts the host. If it refuses to start, restores them.
    async fn rot(&self, id: NodeId, random: &mut Random) {
        let (disk, opens_within) = (&self.disks[&id], Duration::from_millis(20));
        // A start renews the sync marker. Without the marker, damage to the last record looks like a torn write.
        self.restart(id, Crash::Killed);
        self.sleep(opens_within).await;
        self.crash(id, Crash::Killed);
        // Most bytes of the log are dead or have a copy, so a single flip seldom needs a repair.
        let (count, mut flips) = (*random.choose(&[1, 8, 32]), Vec::new());
        for flip in (0..count).filter_map(|_| disk.flip()) {
            if count == 1 || ["/shared/log", "/groups"].iter().any(|it| flip.path().starts_with(it))
            {
                self.trace(format_args!("flipped {flip}"));
                flips.push(flip);
            } else {
                disk.undo(&flip);
            }
        }
        lock(&self.watch.failing).insert(id);
        self.start(id);
        self.sleep(opens_within).await;
        lock(&self.watch.failing).remove(&id);
        if self.life(id).is_some_and(|life| lock(&life.ports.inbox).is_none()) {
            self.count("starts refused after bit rot");
            self.crash(id, Crash::Killed);
            flips.iter().rev().for_each(|flip| disk.undo(flip));
            self.start(id);
        }
    }

    pub fn copy_disk(&self, id: NodeId) {
        *lock(&self.copy) = Some(self.disks[&id].copy());
    }

    /// Restarts the host on the result of [`World::copy_disk`]. If `verifies` is set, it has the option
    /// `verify_start` from now on, which makes an old copy safe under any other fault.
    pub fn roll_back(&self, id: NodeId, verifies: bool) {
        self.crash(id, Crash::Killed);
        self.disks[&id].restore(lock(&self.copy).take().unwrap());
        self.watch.rolled_back(id);
        lock(&self.lost_replicas).insert(id);
        lock(&self.verifying).extend(verifies.then_some(id));
        self.start(id);
    }
}
