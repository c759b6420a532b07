//! Runs an [`Overload`] on a new group, during a round of faults. The machines of the other groups are slow too.

use std::sync::Arc;

use futures::FutureExt;
use futures::future::{BoxFuture, Either, select};
use raft_rsm::host::{GroupId, HostClient};
use raft_rsm::{ClientOptions, NodeId, Options, ProposeError, Raft, Status};

use crate::Random;
use crate::hosts::ports::Dialer;
use crate::hosts::{CLUSTER, World};
use crate::observed::ObservedMachine;
use crate::overload::mixed::Mixed;
use crate::overload::{ENTRY_BYTES, Load, OVERLOAD, Overload, Replicas, Settings, Tally};

/// The share of the runs that have an overload.
const SHARE: f64 = 0.08;

const GROUP: GroupId = GroupId(900_001);

/// The number of the greedy client in the network.
const CLIENT: u64 = 90;

struct Group {
    world: Arc<World>,
    hosts: Vec<NodeId>,
}

pub(super) fn is_drawn(world: &World) -> bool {
    world.random("has overload").chance(SHARE) && world.happens(OVERLOAD, hosts_of_group(world)[0])
}

fn hosts_of_group(world: &World) -> Vec<NodeId> {
    let mut hosts = world.ids.clone();
    world.random("overloaded hosts").shuffle(&mut hosts);
    hosts.truncate(3);
    hosts
}

pub(super) async fn run(world: Arc<World>) {
    let mut random = world.random(OVERLOAD);
    let overload = Overload::draw(&mut random);
    let hosts = hosts_of_group(&world);
    let operator = world.patient_client();
    operator.create::<Tally>(GROUP, &hosts).await.unwrap();
    world.settle(&[GROUP], &[]).await;
    let connector = world.network.connector_to(CLIENT, &world.ids);
    let dialer = Dialer::new(connector, &world.directory, None, CLUSTER);
    let client =
        HostClient::new(dialer, world.client_runtime("greedy client"), ClientOptions::default());
    let group = Arc::new(Group { world: Arc::clone(&world), hosts });
    let load = Load::new(world.executor.clone(), group, client.group(GROUP));
    if let Some(mixed) = Mixed::draw(world.random("mixed costs"), settings(&world))
        && let Err(problem) = mixed.run(&load).await
    {
        panic!("group {GROUP}: {problem}; {mixed:?}{}", world.describe(GROUP));
    }
    let faults = async {
        let random = &mut world.random("faults of the overload");
        world.pause(random, 3000).await;
        world.round_of_faults(random).await;
        world.await_disks().await;
    };
    let faults = faults.shared();
    let restarts = faults.clone().then(|()| world.end_needless_verifications());
    let checks = overload.run(&load, random, faults.boxed());
    if let Either::Left((Err(problem), _)) = select(checks.boxed(), restarts.boxed()).await {
        panic!("group {GROUP}: {problem}; {overload:?}{}", world.describe(GROUP));
    }
    world.settle(&[GROUP], &[]).await;
    operator.destroy(GROUP).await.unwrap();
}

fn settings(world: &World) -> Settings {
    // The waiting commands of one group may take a quarter of the host's budget.
    let accepted_max = world.setup.tail_bytes_max / 4 / ENTRY_BYTES;
    Settings {
        request_timeout: Options::new(world.ids[0]).request_timeout,
        accepted_max,
        batch_max: accepted_max,
        batch_time: world.setup.batch_delay_max,
    }
}

impl Group {
    fn replica(&self, host: NodeId) -> Result<Raft<ObservedMachine<Tally>>, ProposeError> {
        self.world.host(host).and_then(|host| host.group(GROUP).ok()).ok_or(ProposeError::Stopped)
    }
}

impl Replicas for Group {
    fn leader_status(&self) -> Option<Status> {
        self.world.leader(GROUP)
    }

    fn leading_replica(&self) -> Option<Raft<ObservedMachine<Tally>>> {
        self.replica(self.leader_status()?.id).ok()
    }

    fn propose_at_leader(&self, command: u64) -> BoxFuture<'_, Result<u64, ProposeError>> {
        let host = self.leader_status().map_or(self.hosts[0], |leader| leader.id);
        Box::pin(async move { self.replica(host)?.propose(command).await })
    }

    fn propose_at_any(&self, command: u64) -> BoxFuture<'_, Result<u64, ProposeError>> {
        let host = *Random::new(command).choose(&self.hosts);
        Box::pin(async move { self.replica(host)?.forwarding().propose(command).await })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hosts::story::add_machine;
    use crate::hosts::{Counts, Setup};

    fn run_seed(seed: u64, plant: fn(&World)) -> Result<Counts, String> {
        let add = |options, world: &World, host| add_machine(options, world, host, Arc::default());
        World::run(Setup { seed, ..Setup::plain(3) }, Box::new(add), |world| {
            plant(&world);
            run(world)
        })
    }

    #[test]
    fn overloaded_group_makes_progress_and_recovers() {
        test_support::seeds(0..10).for_each(|seed| drop(run_seed(seed, |_| ()).unwrap()));
    }

    /// The leader hands over during a job of 20 s, so the forwarded commands wait again at its successor.
    #[test]
    fn commands_forwarded_twice_in_a_stall_leave_little_doubt() {
        run_seed(349, |_| ()).unwrap();
    }

    #[test]
    fn checker_reports_host_that_ignores_the_pace() {
        let problem = (6..10)
            .find_map(|seed| run_seed(seed, |world| world.executor.hide_costs()).err())
            .unwrap();
        assert!(problem.contains("no progress"), "{problem}");
    }
}
