//! The run of one seed. First clients and operators work under faults. Then faults hit the sleeping groups.
//! Finally, an operator follows one procedure of the manual.

mod departure;
mod mishaps;
mod operations;
pub(super) mod ordered;
mod overload;
mod rollout;
mod space;
mod starts;

use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::StreamExt;
use futures::future::{join, join_all, join3, join5};
use raft_rsm::host::{GroupError, GroupId, HostClient, HostOptions};
use raft_rsm::{ClientError, Consistency, NodeId};

use super::ballast::Ballast;
use super::chain::{APPLIED, Chain, Checks};
use super::seeds::WARM_UP;
use super::{Counts, Setup, World, lock};
use crate::Random;
use crate::observed::{Features, Folder, ObservedMachine, RowLayout};
use crate::overload::Tally;

type Machine = ObservedMachine<Chain>;

const GROUPS: [GroupId; 4] = [GroupId(0), GroupId(1), GroupId(2), GroupId(u64::MAX - 1)];
/// The only group in `GROUPS` that the operators may destroy while the clients work.
const DESTROYED: GroupId = GROUPS[1];
/// The id of the group that is restored from a backup while the faults happen.
const RESTORED: GroupId = GroupId(3);

/// The number of the operator who takes part in every run, and always lists all hosts.
const FIRST_OPERATOR: u64 = 4;

/// The id of the first group of [`Setup::crowd`].
const FIRST_OF_CROWD: u64 = 1000;

/// The time within which a host must delete a replica that its group has removed.
const DELETES_WITHIN: Duration = Duration::from_secs(25);

/// The time within which a replica must recover from a loss of data, if it can recover at all.
const RECOVERS_WITHIN: Duration = Duration::from_secs(25);

/// Runs the story of a seed. `plant` is called first, so that a test can inject an error that the checkers
/// must find.
pub fn run_groups(setup: Setup, plant: fn(&World)) -> Result<Counts, String> {
    let checks = Arc::<Checks>::default();
    let shared = Arc::clone(&checks);
    let add =
        move |options, world: &World, host| add_machine(options, world, host, Arc::clone(&shared));
    World::run(setup, Box::new(add), |world| async move {
        plant(&world);
        let client = world.patient_client();
        Story { world: &world, checks: &checks, client, given_up: Mutex::default() }.run().await;
    })
}

/// Registers the state machines on a host. The use of a database is drawn for each group, so all replicas of a group get the same choice.
fn add_machine(
    options: HostOptions,
    world: &World,
    host: NodeId,
    checks: Arc<Checks>,
) -> HostOptions {
    let probe = world.probe(host);
    let random = world.random("machines");
    // A restored group needs the format of its backup, so either all chains have rows, or none.
    let rows = world.setup.has_rows.then_some(RowLayout::SMALL);
    let installation = world.watch.installation(host);
    let options = options.machine(move |_| installation.machine());
    let own_probe = probe.clone();
    let options = options.machine(move |group| {
        ObservedMachine::<Tally>::new(Arc::default(), own_probe.observer(group))
    });
    options.machine(|_| Ballast::default()).machine(move |group| {
        let trap = probe.trap();
        let mut random = random.fork(&group.to_string());
        let checks = Arc::clone(&checks);
        let never_blocks = random.chance(0.5);
        let new = move || Chain {
            group,
            state: (0, 0),
            never_blocks,
            checks: Arc::clone(&checks),
            trap: Arc::clone(&trap),
        };
        let machine = Machine::new(Arc::new(Mutex::new(new())), probe.observer(group));
        let machine = machine.refusing_snapshots_while(&probe.watch.refuses_snapshots);
        match random.chance(0.3) || rows.is_some() {
            true => machine.with_folder(
                Folder::new(
                    probe.disk.clone(),
                    Arc::new(new),
                    None,
                    Features::draw(0.5, &mut random),
                ),
                rows,
            ),
            false => machine,
        }
    })
}

struct Story<'a> {
    world: &'a Arc<World>,
    checks: &'a Checks,
    client: HostClient,
    /// The groups that the operator has destroyed because they lost their majority during their creation.
    given_up: Mutex<Vec<GroupId>>,
}

impl Story<'_> {
    async fn run(&self) {
        let Story { world, client, .. } = self;
        let random = &mut world.random("the end");
        let users = join_all((0..4).map(|number| self.use_groups(number)));
        let operators =
            join_all((FIRST_OPERATOR..random.within(5..8)).map(|number| self.operate(number)));
        let others = join3(self.subscribe(), self.gather_crowd(), self.read_after_starts());
        if world.setup.has_slow_machines {
            world.count("runs with slow machines");
            world.executor.slow_down(world.random("slow machines"), world.setup.busy_for);
        }
        let faults = async {
            self.warm_up().await;
            world.faults().await;
        };
        let users = join(users, self.use_ordered_sessions());
        let ((_, ordered), .., is_restored) =
            join5(users, operators, others, faults, self.restore()).await;

        let is_kept = |id: &GroupId| *id != DESTROYED && (*id != RESTORED || is_restored);
        let (mut groups, destroyed): (Vec<_>, Vec<_>) =
            GROUPS.into_iter().chain([RESTORED]).partition(is_kept);
        for id in destroyed {
            client.destroy(id).await.unwrap();
            assert_eq!(self.create(client, id).await, Err(GroupError::Destroyed(id)));
            world.assert_only_on(id, &[]);
        }
        self.create_ballast(client, &self.crowd()).await.into_iter().for_each(Result::unwrap);
        // Repeating `create` completes an interrupted creation. It sends no request to a replica, so it wakes
        // no group.
        for id in groups.iter().filter(|id| **id != RESTORED) {
            self.create(client, *id).await.unwrap();
        }
        self.give_up_lost_creations(&groups).await;
        groups.retain(|id| !lock(&self.given_up).contains(id));
        world.settle(&groups, &[]).await;
        self.place_all(&groups).await;
        world.await_no_messages(&groups).await;
        self.outages(&groups, random).await;
        if overload::is_drawn(world) {
            overload::run(Arc::clone(world)).await;
            world.settle(&groups, &[]).await;
            self.place_all(&groups).await;
        }
        world.round_of_faults(random).await;
        world.await_disks().await;
        world.settle(&groups, &[]).await;
        self.place_all(&groups).await;
        self.compare_states(&groups).await;
        self.check_order(&ordered);
        if random.chance(0.03) {
            world.await_no_packets(&groups).await;
            world.count("runs that end without any packet of a group");
        }
        world.settle(&self.crowd(), &[]).await;
        self.use_drained_hosts(GroupId(5)).await;
        self.rollout(&groups).await;
        self.departure(&groups).await;
        world.heal();
        self.procedure(&groups).await;
    }

    async fn warm_up(&self) {
        if self.world.setup.has_slow_machines {
            self.world.sleep(WARM_UP).await;
        }
    }

    /// Names all drained hosts in `place`, so that the next drain can choose them. `id` must be unused.
    async fn use_drained_hosts(&self, id: GroupId) {
        let Story { world, client, .. } = self;
        let mut hosts = world.ids.clone();
        hosts.retain(|it| world.host(*it).is_some_and(|it| it.status().details.is_drained));
        if !hosts.is_empty() {
            client.create::<Ballast>(id, &hosts).await.unwrap();
            client.place(id, &hosts).await.unwrap();
            client.destroy(id).await.unwrap();
        }
    }

    /// Returns the client of an operator, whose list sometimes lacks a host.
    fn operator(&self, number: u64, deadline: Duration) -> HostClient {
        let mut random = self.world.random(&format!("list {number}"));
        let mut hosts = self.world.ids.clone();
        if number != FIRST_OPERATOR && random.chance(0.3) {
            hosts.remove(random.index(hosts.len()));
            self.world.count("outdated lists");
        }
        self.world.client_of(&hosts, number, deadline)
    }

    fn crowd(&self) -> Vec<GroupId> {
        let all = (FIRST_OF_CROWD..FIRST_OF_CROWD + self.world.setup.crowd).map(GroupId);
        all.filter(|id| !lock(&self.given_up).contains(id)).collect()
    }

    /// Handles the groups that have lost their majority during their creation: see [`World::lost_founders`].
    /// At least one host with a lost voter must report that it is not ready. The operator then destroys the
    /// group, as the hosts advise.
    async fn give_up_lost_creations(&self, groups: &[GroupId]) {
        let world = self.world;
        for id in [groups, &self.crowd()].concat() {
            let ends_at = world.now() + RECOVERS_WITHIN;
            while world.lost_founders(id).is_some() && world.now() < ends_at {
                world.sleep(Duration::from_secs(1)).await;
                world.end_needless_verification(id);
            }
            if let Some(hosts) = world.lost_founders(id) {
                let is_reported = hosts.iter().any(|host| world.readiness(*host).is_err());
                assert!(
                    is_reported,
                    "all hosts are ready without group {id}{}",
                    world.describe(id)
                );
                self.client.destroy(id).await.unwrap();
                lock(&self.given_up).push(id);
                world.count("groups that lose their majority during their creation");
            }
        }
    }

    /// Creates the additional groups of `Setup::crowd`, which get no commands. Errors are ignored, because
    /// the faults can interrupt these creations. [`Story::run`] repeats them after the faults.
    async fn gather_crowd(&self) {
        self.create_ballast(&self.world.client(11), &self.crowd()).await;
    }

    /// Creates groups with three voters.
    async fn create_ballast(
        &self,
        client: &HostClient,
        groups: &[GroupId],
    ) -> Vec<Result<(), GroupError>> {
        let create = |id: GroupId| async move {
            let mut hosts = self.world.ids.clone();
            self.world.random(&format!("hosts of {id}")).shuffle(&mut hosts);
            client.create::<Ballast>(id, &hosts[..3]).await
        };
        join_all(groups.iter().copied().map(create)).await
    }

    /// Subscribes to one random group after the other. Checks that no update shows an older state than the
    /// previous one.
    async fn subscribe(&self) {
        let Story { world, checks, .. } = self;
        let hosts = world.client(9);
        let mut random = world.random("subscriber");
        while world.is_busy() {
            world.pause(&mut random, 500).await;
            let id = *random.choose(&GROUPS);
            let mut least = checks.acknowledged(id);
            let mut updates = hosts.group::<Machine>(id).subscribe(&());
            let follow = async {
                while let Some(update) = updates.next().await {
                    let Ok(update) = update else { continue };
                    checks.read(id, least, update.answer);
                    least = update.answer.0;
                    world.count("updates of subscriptions");
                }
            };
            world.briefly(follow).await;
        }
    }

    /// Makes one or two hosts unavailable. The groups that keep a majority must recover without them.
    async fn outages(&self, groups: &[GroupId], random: &mut Random) {
        let world = self.world;
        let mut down = Vec::new();
        for _ in 0..=random.index(2) {
            down.push(world.outage(random));
            world.pause(random, 600).await;
        }
        let has_majority = |id: &GroupId| {
            let voters = self.hosts_of(*id, "last");
            voters.iter().filter(|it| !down.contains(it)).count() * 2 > voters.len()
        };
        let available: Vec<_> = groups.iter().copied().filter(has_majority).collect();
        world.settle(&available, &down).await;
        for id in available {
            world.count("groups that recover during an outage");
            if random.chance(0.5) {
                self.append(id, u64::MAX - 1).await;
            }
        }
        world.heal();
        world.settle(groups, &[]).await;
    }

    /// Moves each group to its final hosts, and checks that all other hosts delete their replicas of it.
    async fn place_all(&self, groups: &[GroupId]) {
        let world = self.world;
        let place = |id: GroupId| async move {
            let hosts = self.hosts_of(id, "last");
            let placed = self.client.place(id, &hosts).await;
            placed.unwrap_or_else(|error| panic!("{hosts:?}: {error}{}", world.describe(id)));
            // The deletion can take a while: a host's healing may have begun to recreate a replica that the
            // move has just removed.
            world.until(DELETES_WITHIN, || world.is_only_on(id, &hosts)).await;
        };
        join_all(groups.iter().copied().map(place)).await;
        world.settle(groups, &[]).await;
    }

    async fn append(&self, id: GroupId, command: u64) {
        let group = self.client.group::<Machine>(id);
        let before = self.checks.acknowledged(id);
        let state = group.propose_once(&command.to_le_bytes(), &command).await;
        let state =
            state.unwrap_or_else(|error| panic!("group {id}: {error}{}", self.world.describe(id)));
        self.checks.proposed(id, before, command, Ok(state));
    }

    /// Appends a last command to each group, and checks that all replicas of the group then have the same
    /// state.
    async fn compare_states(&self, groups: &[GroupId]) {
        join_all(groups.iter().map(|id| self.append(*id, u64::MAX))).await;
        self.world.settle(groups, &[]).await;
        for id in groups {
            let group = self.client.group::<Machine>(*id);
            let state = (self.checks.acknowledged(*id), u64::MAX);
            for host in self.hosts_of(*id, "last") {
                assert_eq!(group.query_at(host, &()).await, Ok(state), "group {id} on host {host}");
            }
        }
    }

    /// Appends unique commands to all groups, and reads them. With long pauses, the groups sleep in between.
    async fn use_groups(&self, number: u64) {
        let Story { world, checks, .. } = self;
        let hosts = world.client(number);
        let mut random = world.random(&format!("user {number}"));
        let clients = GROUPS.map(|id| (id, hosts.group::<Machine>(id)));
        let pause_millis_max = *world.random("load").choose(&[60, 100, 200, 800]);
        for command in (number << 32..).take_while(|_| world.is_busy()) {
            world.pause(&mut random, pause_millis_max).await;
            let (id, client) = random.choose(&clients);
            let name = command.to_le_bytes();
            let before = checks.acknowledged(*id);
            let local =
                world.host(*random.choose(&world.ids)).and_then(|it| it.group::<Machine>(*id).ok());
            let result = match (random.index(5), local) {
                (0, _) => {
                    let consistency =
                        *random.choose(&[Consistency::Linearizable, Consistency::Lease]);
                    if let Ok(state) = client.query_with(&(), consistency).await {
                        checks.read(*id, before, state);
                        world.count("reads");
                    }
                    continue;
                }
                (1, Some(raft)) => {
                    world.count("commands through a replica");
                    let forwarded = world.briefly(raft.forwarding().propose(command)).await;
                    forwarded.map_or(Err(true), |it| it.map_err(|error| error.may_take_effect()))
                }
                (2, _) => client.propose(&command).await.map_err(|error| error.may_take_effect()),
                (3, _) if number == 0 => {
                    world.count("commands in sessions");
                    client
                        .session()
                        .propose(&command)
                        .await
                        .map_err(|error| error.may_take_effect())
                }
                _ => {
                    let mut result = client.propose_once(&name, &command).await;
                    if result.is_ok() && random.chance(0.3) {
                        world.count("repetitions that the admission would refuse");
                        let again = client.propose_once(&name, &command).await;
                        let refusal = ClientError::NotAdmitted { reason: APPLIED.to_owned() };
                        if again.as_ref().err().is_none_or(|error| *error == refusal) {
                            result = again;
                        }
                    }
                    result.map_err(|error| error.may_take_effect())
                }
            };
            world.count(if result.is_ok() { "answered commands" } else { "failed commands" });
            checks.proposed(*id, before, command, result);
        }
    }

    /// Runs one operator, who creates, moves and destroys groups. Several operators work at the same time,
    /// and some of their calls are dropped before they end.
    async fn operate(&self, number: u64) {
        const KINDS: [&str; 8] =
            ["create", "create", "place", "place", "place", "drain", "destroy", "transfer"];
        let world = self.world;
        let client = self.operator(number, Duration::from_secs(1));
        let mut random = world.random(&format!("operator {number}"));
        join_all(GROUPS.map(|id| world.briefly(self.create(&client, id)))).await;
        self.warm_up().await;
        while world.is_busy() {
            world.pause(&mut random, 700).await;
            let id = *random.choose(&GROUPS);
            let hosts = self.draw_hosts(&mut random);
            let kind = *random.choose(&KINDS);
            let operation = async {
                match kind {
                    "create" => Some(self.create(&client, id).await),
                    "place" => Some(client.place(id, &hosts).await),
                    "drain"
                        if world.setup.unreliable.is_some()
                            && hosts[0] == world.reliable_host() =>
                    {
                        Some(client.drain(&hosts[1..2]).await)
                    }
                    "drain" => Some(client.drain(&hosts[..1]).await),
                    "transfer" => client
                        .group::<Machine>(id)
                        .transfer_leadership(None)
                        .await
                        .ok()
                        .map(|_| Ok(())),
                    _ if id == DESTROYED => Some(client.destroy(id).await),
                    _ => None,
                }
            };
            let result = world.briefly(operation).await.flatten();
            world.trace(format_args!("{kind} {id} {hosts:?}: {result:?}"));
            if result == Some(Ok(())) {
                world.count(kind);
            }
        }
    }

    /// Takes backups, and restores the first one as a new group. Returns whether that has succeeded.
    async fn restore(&self) -> bool {
        let world = self.world;
        let mut random = self.world.random("backups");
        let client = world.client(10);
        self.warm_up().await;
        for attempt in (0_u32..).take_while(|_| world.is_busy()) {
            world.pause(&mut random, 4000).await;
            // The restored group has only one voter, so its host `to` must be one that never loses data.
            let id = *random.choose(&GROUPS);
            let from = *random.choose(&world.ids);
            let to = world.reliable_host();
            let path = PathBuf::from(format!("/{attempt}"));
            let starts = world.watch.totals(id).starts;
            let Some(source) = world.watch.statuses(id).remove(&from) else { continue };
            let group = client.group::<Machine>(id);
            let backup = world
                .briefly(group.back_up_through_memory(from, Arc::clone(&world.backups), &path))
                .await;
            world.trace(format_args!(
                "backup of {id} from host {from}: {:?}",
                backup.as_ref().map(|it| it.as_ref().err())
            ));
            // The checks use `source`, a status from before the backup, to decide which commands the backup
            // must contain. A replica that has started since then might have a shorter log than `source`
            // shows, and the checks would expect too many commands. So the backup is not used if any replica
            // of the group has started in the meantime.
            if !matches!(backup, Some(Ok(_))) || world.watch.totals(id).starts > starts {
                continue;
            }
            world.count("backup");
            let Some(host) = world.host(to) else {
                continue;
            };
            self.checks.inherit(RESTORED, id, source.applied.min(source.durable));
            let restored = world.briefly(host.restore::<Machine>(RESTORED, &path)).await;
            world.trace(format_args!("restore on host {to}: {restored:?}"));
            let is_restored = restored == Some(Ok(()));
            world.count(if is_restored { "restore" } else { "failed restores" });
            return is_restored;
        }
        false
    }

    async fn create(&self, client: &HostClient, id: GroupId) -> Result<(), GroupError> {
        client.create::<Machine>(id, &self.hosts_of(id, "first")).await
    }

    /// Returns the hosts of a group at its creation (`when` is `"first"`) or after the faults (`"last"`). The
    /// same arguments always give the same hosts.
    fn hosts_of(&self, id: GroupId, when: &str) -> Vec<NodeId> {
        self.draw_hosts(&mut self.world.random(&format!("{when} hosts of {id}")))
    }

    fn draw_hosts(&self, random: &mut Random) -> Vec<NodeId> {
        let mut hosts = self.world.ids.clone();
        random.shuffle(&mut hosts);
        let least = if self.world.setup.unreliable.is_some() { 3 } else { 1 };
        hosts.truncate(least.max(*random.choose(&[1, 1, 2, 2, 3, 3, 3, 5])));
        hosts.sort();
        hosts
    }
}
