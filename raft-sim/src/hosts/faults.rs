//! The faults of hosts, and the operator who ends them.

use std::io::ErrorKind;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use raft_rsm::NodeId;

use super::ports::Enforcer;
use super::{HOST_CLIENT, World, lock};
use crate::Random;
use crate::disk::{Operation, Speed};
use crate::event::{Crash, Site};
use crate::names::DELIVERY_TASK;
use crate::network::{Conditions, SlowLink};
use crate::observed::REFUSED_SNAPSHOTS;

/// The name of a fault, and the function that injects it at a host.
type Fault = (&'static str, fn(&World, NodeId, &mut Random));

/// The number of outages at the beginning of `FAULTS`. An outage makes one host unavailable, and leaves the
/// others connected.
const OUTAGES: usize = 5;

pub(super) const FAULTS: [Fault; 24] = [
    ("crash", |world, id, random| world.crash(id, any_crash(random))),
    ("shutdown", |world, id, _| world.shut_down(id)),
    ("pause", |world, id, _| _ = world.life(id).map(|it| world.executor.pause(it.process))),
    ("isolation", |world, id, _| world.isolate(id)),
    ("hanging disk", |world, id, _| {
        world.disks[&id].set_stuck_until(Some(world.now() + Duration::from_hours(1)));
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
        // Only the links between the sides -1 and 1 are cut. The hosts on side 0 reach both of them.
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
        let bytes_per_second = random.within(4_000..100_000);
        let round_trip = Duration::from_millis(random.within(0..200));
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
    ("hanging machines", |world, id, random| {
        let until = world.now() + Duration::from_secs(*random.choose(&[1, 2, 6]));
        world.hang_machines(id, until);
        let mut stuck_until = lock(&world.stuck_until);
        *stuck_until = until.max(*stuck_until);
    }),
    ("panicking machine", |world, id, _| {
        lock(&world.watch.panicking).insert(id);
        lock(&world.restarts).insert(id);
    }),
    (REFUSED_SNAPSHOTS, |world, _, _| world.watch.refuses_snapshots.store(true, Ordering::Relaxed)),
    ("new address", |world, id, random| {
        world.crash(id, any_crash(random));
        let address = format!("host{id}:{}", random.within(2..60_000));
        lock(&world.directory).addresses.insert(id, address);
        world.start(id);
    }),
    ("limit of connections", |world, id, random| {
        let enforced_by = *world.random_now().choose(&[Enforcer::Host, Enforcer::Caller]);
        lock(&world.directory).limit_calls(id, random.index(4), enforced_by);
    }),
];

pub(super) fn any_crash(random: &mut Random) -> Crash {
    *random.choose(&[Crash::Killed, Crash::PowerLost])
}

impl World {
    /// Injects faults while the world is busy. Then upgrades each host that still runs the old program.
    pub async fn faults(&self) {
        self.boxed_faults().await;
    }

    /// Without the box, each crate that awaits the faults would compile them again. So would a crate
    /// into which the compiler inlines this short function.
    #[inline(never)]
    fn boxed_faults(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.faults_and_upgrades())
    }

    async fn faults_and_upgrades(&self) {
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

    /// Injects a loss of data if the run allows one, and then up to three other faults while the hosts still
    /// recover from that loss. Finally ends these faults.
    pub(super) async fn round_of_faults(&self, random: &mut Random) {
        self.lose_data(&mut Random::new(random.next())).await;
        for _ in 0..=random.index(3) {
            self.inject(&FAULTS, random);
            self.pause(random, 800).await;
        }
        self.heal();
    }

    /// Makes a random host unavailable until [`World::heal`], and returns its id.
    pub(super) fn outage(&self, random: &mut Random) -> NodeId {
        self.inject(&FAULTS[..OUTAGES], random)
    }

    fn inject(&self, faults: &[Fault], random: &mut Random) -> NodeId {
        let (kind, begin) = *random.choose(faults);
        let id = *random.choose(&self.ids);
        // The fault gets its own random generator, so that the later draws stay the same even if
        // `Setup::keep` skips this fault.
        let random = &mut Random::new(random.next());
        if self.happens(kind, id) {
            begin(self, id, random);
        }
        id
    }

    /// Assigns the next fault number to a drawn fault, and returns whether `Setup::keep` lets that fault
    /// happen. If so, also reports the fault.
    pub(super) fn happens(&self, kind: &'static str, id: NodeId) -> bool {
        let number = self.drawn_faults.fetch_add(1, Ordering::Relaxed);
        let happens = self.setup.keep.as_ref().is_none_or(|keep| keep.contains(&number));
        if happens {
            self.trace(format_args!("fault {number}"));
            self.report(kind, id);
        }
        happens
    }

    pub(super) fn report(&self, kind: &'static str, id: NodeId) {
        self.trace(format_args!("{kind}: host {id}"));
        self.watch.fault(kind, id);
        self.count(kind);
        if self
            .host(id)
            .is_some_and(|host| host.groups().iter().any(|it| it.asleep && it.leader == Some(id)))
        {
            self.count("faults at sleeping leaders");
        }
    }

    /// Ends all faults, and restarts the hosts that need it. Disk work that began while its disk was stuck
    /// still ends at the delayed time.
    pub fn heal(&self) {
        self.trace(format_args!("the faults end"));
        self.network.heal();
        self.network.set_conditions(Conditions::reliable());
        self.network.set_slow_link(None);
        self.watch.healed();
        lock(&self.directory).lift_limits();
        lock(&self.watch.panicking).clear();
        self.watch.refuses_snapshots.store(false, Ordering::Relaxed);
        for (id, disk) in &self.disks {
            disk.heal();
            disk.set_capacity_bytes(lock(&self.capacities).get(id).copied());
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

    /// Waits until all stuck disks and hanging state machines work again.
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
        self.executor.spawn(life.process, DELIVERY_TASK, tell.boxed());
    }

    /// Makes the host's state machines hang until the time `until`, so that they complete no command. State
    /// machines that declare `never_blocks` are not affected.
    pub fn hang_machines(&self, id: NodeId, until: Duration) {
        self.life(id).iter().for_each(|life| *lock(&life.machines_hang_until) = until);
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
}
