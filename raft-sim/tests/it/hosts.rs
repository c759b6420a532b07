//! Runs hosts with faults, while operators create, move and destroy their groups.

mod checks;

use std::sync::Arc;
use std::time::Duration;

use futures::future::{join_all, join3};
use raft_rsm::host::{GroupError, GroupId, GroupStatus};
use raft_rsm::{Consistency, NodeId};
use raft_sim::Random;
use raft_sim::hosts::{FAULTS_END, World, run_seeds};

use self::checks::{Chain, Checks};

const GROUPS: [GroupId; 4] = [GroupId(0), GroupId(1), GroupId(2), GroupId(u64::MAX - 1)];
const DESTROYED: GroupId = GROUPS[1];

/// Appends unique commands to all groups, and reads them.
async fn use_groups(world: &World, checks: &Checks, number: u64) {
    let (hosts, mut random) = (world.client(number), world.random(&format!("user {number}")));
    let clients = GROUPS.map(|id| (id, hosts.group::<Chain>(id)));
    for command in (number << 32..).take_while(|_| world.now() < FAULTS_END) {
        world.pause(&mut random, 100).await;
        let ((id, client), name) = (random.choose(&clients), command.to_le_bytes());
        let before = checks.acknowledged(*id);
        let local =
            world.host(*random.choose(&world.ids)).and_then(|it| it.group::<Chain>(*id).ok());
        let result = match (random.index(5), local) {
            (0, _) => {
                let consistency = *random.choose(&[Consistency::Linearizable, Consistency::Lease]);
                if let Ok(state) = client.query_with(&(), consistency).await {
                    checks.read(*id, before, state);
                    world.count("reads");
                }
                continue;
            }
            (1, Some(raft)) => {
                let forwarded = world.briefly(raft.forwarding().propose(command)).await;
                forwarded.map_or(Err(true), |it| it.map_err(|error| error.may_take_effect()))
            }
            (2, _) => client.propose(&command).await.map_err(|error| error.may_take_effect()),
            _ => {
                client.propose_once(&name, &command).await.map_err(|error| error.may_take_effect())
            }
        };
        world.count(if result.is_ok() { "answered commands" } else { "failed commands" });
        checks.proposed(*id, before, command, result);
    }
}

/// Returns the hosts for a group. If a disk may be lost, each group has three.
fn draw_hosts(world: &World, random: &mut Random) -> Vec<NodeId> {
    let mut hosts = world.ids.clone();
    random.shuffle(&mut hosts);
    hosts.truncate(if world.loses_a_disk { 3 } else { 1 + random.index(3) });
    hosts.sort();
    hosts
}

fn founders(world: &World, id: GroupId) -> Vec<NodeId> {
    draw_hosts(world, &mut world.random(&format!("founders {id}")))
}

/// Several operators work at the same time, and some of their calls are dropped halfway.
async fn operate(world: &World, number: u64) {
    let (client, mut random) = (world.client(number), world.random(&format!("operator {number}")));
    let create = async |id| client.create::<Chain>(id, &founders(world, id)).await;
    join_all(GROUPS.map(|id| world.briefly(create(id)))).await;
    while world.now() < FAULTS_END {
        world.pause(&mut random, 700).await;
        let (id, hosts) = (*random.choose(&GROUPS), draw_hosts(world, &mut random));
        let kind =
            *random.choose(&["create", "create", "place", "place", "place", "drain", "destroy"]);
        let operation = async {
            match kind {
                "create" => Some(create(id).await),
                "place" => Some(client.place(id, &hosts).await),
                "drain" => Some(client.drain(&hosts[..1]).await),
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

async fn story(world: Arc<World>, checks: Arc<Checks>) {
    let world = &*world;
    let users = join_all((0..4).map(|number| use_groups(world, &checks, number)));
    join3(users, join_all((4..7).map(|number| operate(world, number))), world.faults()).await;
    let (client, mut random) = (world.patient_client(), world.random("the end"));
    client.destroy(DESTROYED).await.unwrap();
    let again = client.create::<Chain>(DESTROYED, &founders(world, DESTROYED)).await;
    assert_eq!(again, Err(GroupError::Destroyed(DESTROYED)));
    world.assert_only_on(DESTROYED, &[]);
    for id in GROUPS.into_iter().filter(|id| *id != DESTROYED) {
        client.create::<Chain>(id, &founders(world, id)).await.unwrap();
        let leads = |(host, status): (NodeId, GroupStatus)| status.leader == Some(host);
        world
            .until(id, "a leader without a request", || world.replicas(id).into_iter().any(leads))
            .await;
        let hosts = draw_hosts(world, &mut random);
        let placed = client.place(id, &hosts).await;
        placed.unwrap_or_else(|error| panic!("{hosts:?}: {error}: {:?}", world.replicas(id)));
        world.assert_only_on(id, &hosts);

        let (group, before) = (client.group::<Chain>(id), checks.acknowledged(id));
        let state = group.propose_once(b"last", &u64::MAX).await.unwrap();
        checks.proposed(id, before, u64::MAX, Ok(state));
        world.sleep(Duration::from_secs(1)).await;
        for host in hosts {
            assert_eq!(group.query_at(host, &()).await, Ok(state), "group {id} on host {host}");
        }
    }
}

#[test]
fn groups_survive_faults_and_overlapping_operators() {
    let work = ["create", "place", "drain", "destroy", "reads", "answered commands"];
    run_seeds(&work, |seed| {
        let checks = Arc::<Checks>::default();
        let shared = Arc::clone(&checks);
        let chain = move |group| Chain { group, state: (0, 0), checks: Arc::clone(&shared) };
        World::run(seed, Box::new(move |host| host.machine(chain.clone())), |world| {
            story(world, checks)
        })
    });
}
