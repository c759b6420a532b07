//! Clients whose addresses lead to several clusters.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures::future::BoxFuture;
use raft_core::{Configuration, Member};

use super::*;
use crate::codec::protocol::{self, Failure, Kind};
use crate::codec::refusal::BUSY;
use crate::deduplication::SessionId;
use crate::testing::status::new_status;
use crate::transport::{CallError, Connector, IdentifyError};
use crate::{Client, ClientOptions, Identity, Incarnation, Runtime, block_on};

const OURS: ClusterId = ClusterId(0xa);
const OTHER: ClusterId = ClusterId(0xb);

/// The process at the address of a node.
#[derive(Copy, Clone, Debug)]
enum At {
    /// A node that leads, and is the only member of its cluster.
    Leader(ClusterId),
    /// Like `Leader`, but it takes a fifth of a second to identify itself.
    Slow(ClusterId),
    /// A node that leads, and has all listed nodes as members.
    LeaderOfAll(ClusterId),
    Leaderless(ClusterId),
    Busy,
    Refusing,
    Silent,
}

/// The connector and the runtime of a client. The clock jumps to the next timer when all wait.
#[derive(Clone, Default)]
struct World(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    at: Vec<At>,
    chosen: Option<ClusterId>,
    questions: usize,
    /// The requests that were carried out, except those for the status.
    served: Vec<(ClusterId, Kind)>,
    now: Duration,
    timers: BTreeMap<Duration, Vec<futures::channel::oneshot::Sender<()>>>,
}

impl World {
    fn new(at: &[At]) -> (World, Client<()>) {
        let world = World::default();
        world.set(at);
        let shared = Arc::new(world.clone());
        (world, Client::new(Arc::clone(&shared) as _, shared, ClientOptions::default()))
    }

    fn set(&self, at: &[At]) {
        lock(&self.0).at = at.to_vec();
    }

    fn run<T>(&self, work: impl Future<Output = T>) -> T {
        let time = async {
            loop {
                crate::runtime::yield_now().await;
                crate::runtime::yield_now().await;
                let mut state = lock(&self.0);
                let (at, timers) = state.timers.pop_first().expect("the client waits for a timer");
                if timers.iter().any(|timer| !timer.is_canceled()) {
                    state.now = at;
                }
            }
        };
        match block_on(select(pin!(work), pin!(time))) {
            Either::Left((output, _)) => output,
            Either::Right(((), _)) => unreachable!("time does not end"),
        }
    }

    /// Proposes a command, and returns the cluster that has carried it out.
    fn propose(&self, client: &Client<()>) -> Result<ClusterId, String> {
        self.run(client.propose(&())).map_err(|error| error.to_string())?;
        Ok(lock(&self.0).served.last().unwrap().0)
    }

    fn at(&self, node: NodeId) -> At {
        lock(&self.0).at[usize::try_from(node.0).unwrap() - 1]
    }

    fn status(&self, node: NodeId, members: Vec<(NodeId, String)>) -> Status {
        let members = members.into_iter().map(|(id, address)| Member::new(id, address));
        let status = new_status(node, Configuration::of_members(members, [], []));
        Status { leader: Some(node), incarnation: Incarnation(1), ..status }
    }
}

#[async_trait::async_trait]
impl Connector for World {
    async fn call(&self, to: NodeId, request: Bytes, _: Duration) -> Result<Bytes, CallError> {
        let at = self.at(to);
        let not_sent = CallError::NotSent { to, reason: "refused".to_owned() };
        let (At::Leader(cluster)
        | At::Slow(cluster)
        | At::LeaderOfAll(cluster)
        | At::Leaderless(cluster)) = at
        else {
            return Err(not_sent);
        };
        if self.cluster_id().is_some_and(|chosen| chosen != cluster) {
            return Err(not_sent);
        }
        let (kind, _) = protocol::decode_request(&request).unwrap();
        if let At::Leaderless(_) = at {
            return Ok(protocol::encode_response::<()>(Err(Failure::NotLeader { leader: None })));
        }
        if kind == Kind::Status {
            let mut members = self.addresses_to_compare();
            members.retain(|(id, _)| *id == to || matches!(at, At::LeaderOfAll(_)));
            return Ok(protocol::encode_response_in(
                protocol::STATUS_FORM,
                Ok(&self.status(to, members)),
            ));
        }
        lock(&self.0).served.push((cluster, kind));
        Ok(match kind == Kind::OpenSession {
            true => protocol::encode_response(Ok(&SessionId(5))),
            false => protocol::encode_response(Ok(&())),
        })
    }

    fn nodes(&self) -> Vec<NodeId> {
        (1..).map(NodeId).take(lock(&self.0).at.len()).collect()
    }

    fn wants_to_learn(&self) -> bool {
        false
    }

    fn addresses_to_compare(&self) -> Vec<(NodeId, String)> {
        self.nodes().into_iter().map(|id| (id, format!("host:{id}"))).collect()
    }

    fn stay_in(&self, cluster: ClusterId) {
        lock(&self.0).chosen = Some(cluster);
    }

    fn cluster_id(&self) -> Option<ClusterId> {
        lock(&self.0).chosen
    }

    async fn identify(&self, address: &str, deadline: Duration) -> Result<Identity, IdentifyError> {
        lock(&self.0).questions += 1;
        let node = NodeId(address["host:".len()..].parse().unwrap());
        let failed =
            |reason: &str| IdentifyError { address: address.into(), reason: reason.into() };
        let cluster = match self.at(node) {
            At::Leader(cluster) | At::LeaderOfAll(cluster) | At::Leaderless(cluster) => cluster,
            At::Slow(cluster) => self.sleep(Duration::from_millis(200)).map(|()| cluster).await,
            At::Busy => return Err(failed(BUSY)),
            At::Refusing => return Err(failed("refused")),
            At::Silent => return self.sleep(deadline).map(|()| Err(failed("silent"))).await,
        };
        Ok(Identity { cluster, node, incarnation: Incarnation(1) })
    }
}

impl Runtime for World {
    fn spawn(&self, name: &str, _: BoxFuture<'static, ()>) {
        unreachable!("the client spawns {name}");
    }

    fn spawn_blocking(&self, name: &str, _: Box<dyn FnOnce() + Send>) {
        unreachable!("the client spawns {name}");
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        let (timer, rung) = futures::channel::oneshot::channel();
        let mut state = lock(&self.0);
        let at = state.now + duration;
        state.timers.entry(at).or_default().push(timer);
        rung.map(drop).boxed()
    }

    fn now(&self) -> Duration {
        lock(&self.0).now
    }

    fn random(&self) -> u64 {
        0
    }
}

const FOREIGN: At = At::Leader(OTHER);
const OWN: At = At::Leader(OURS);

#[test]
fn call_to_one_node_does_not_reach_other_cluster() {
    let fresh = || World::new(&[FOREIGN, OWN, OWN]);
    let (world, client) = fresh();
    assert!(world.run(client.status(NodeId(1))).is_err());
    let (world, client) = fresh();
    assert!(world.run(client.query_at(NodeId(1), &())).is_err());
    assert!(world.run(client.query_at(NodeId(2), &())).is_ok());
    let (world, client) = fresh();
    assert!(world.run(client.snapshot(NodeId(1), Duration::from_secs(1))).is_err());
    assert_eq!(lock(&world.0).served, []);
}

#[test]
fn client_refuses_a_majority_that_a_recovery_has_replaced() {
    let once = OURS.successor(u64::MAX);
    for recovered in [once, once.successor(1 << 40)] {
        let (world, client) = World::new(&[OWN, OWN, At::Leader(recovered)]);
        let error = world.propose(&client).unwrap_err();
        assert!(error.contains(&format!("replaced cluster {OURS} by {recovered}")), "{error}");
        world.set(&[OWN, At::Leader(recovered), At::Leader(recovered)]);
        assert_eq!(world.propose(&client), Ok(recovered));
    }
}

#[test]
fn client_without_majority_names_each_cluster() {
    let (world, client) = World::new(&[FOREIGN, At::Slow(OURS), At::Refusing]);
    let error = world.propose(&client).unwrap_err();
    assert!(error.contains(&format!("host:1 is node 1 of cluster {OTHER}")), "{error}");
    assert!(error.contains(&format!("host:2 is node 2 of cluster {OURS}")), "{error}");
    assert!(world.now() < ClientOptions::default().deadline / 2);
    assert_eq!(lock(&world.0).served, []);
}

#[test]
fn dead_node_in_list_delays_only_the_first_call() {
    for (list, delay_ms) in [
        (&[OWN, OWN, At::Silent][..], 125),
        (&[OWN, At::Refusing, At::Refusing], 0),
        (&[At::LeaderOfAll(OURS), At::Silent], 175),
        // The list is outdated, or the only node that answers is foreign.
        (&[OWN, At::Silent, At::Silent], 500),
    ] {
        let (world, client) = World::new(list);
        for _ in 0..3 {
            assert_eq!(world.propose(&client), Ok(OURS));
        }
        assert_eq!(world.now(), Duration::from_millis(delay_ms), "{list:?}");
        assert!(lock(&world.0).questions <= list.len());
    }
}

#[test]
fn busy_nodes_do_not_leave_choice_to_foreign_node() {
    let (world, client) = World::new(&[FOREIGN, At::Busy, At::Busy]);
    assert!(world.propose(&client).unwrap_err().contains("node 2 is busy"));
}

#[test]
fn busy_members_do_not_lock_clients_out_of_their_leader() {
    let (world, client) = World::new(&[At::LeaderOfAll(OURS), At::Busy, At::Busy]);
    assert_eq!(world.propose(&client), Ok(OURS));
}

#[test]
fn concurrent_operations_share_one_poll() {
    let (world, client) = World::new(&[At::Slow(OURS); 3]);
    let results = world.run(future::join_all((0..10).map(|_| client.propose(&()))));
    assert!(results.iter().all(Result::is_ok));
    assert_eq!(lock(&world.0).questions, 3);
}

#[test]
fn client_stays_after_deadline_while_its_cluster_answers() {
    let (world, client) = World::new(&[OWN; 3]);
    assert_eq!(world.propose(&client), Ok(OURS));
    world.set(&[FOREIGN, At::Leaderless(OURS), At::Refusing]);
    world.propose(&client).unwrap_err();
    assert!(world.propose(&client).unwrap_err().contains(&format!("node 1 of cluster {OTHER}")));
    world.set(&[FOREIGN, OWN, At::Refusing]);
    assert_eq!(world.propose(&client), Ok(OURS));
}

#[test]
fn client_does_not_move_to_cluster_that_it_saw_as_foreign() {
    let (world, client) = World::new(&[FOREIGN, At::Slow(OURS), At::Slow(OURS)]);
    assert_eq!(world.propose(&client), Ok(OURS), "the majority wins although it is slower");
    world.set(&[FOREIGN, At::Refusing, At::Refusing]);
    for _ in 0..3 {
        world.propose(&client).unwrap_err();
    }
    world.set(&[FOREIGN, OWN, OWN]);
    assert_eq!(world.propose(&client), Ok(OURS));
}

#[test]
fn client_stays_with_its_members_despite_outdated_list() {
    let (world, client) = World::new(&[OWN; 3]);
    assert_eq!(world.propose(&client), Ok(OURS));
    world.set(&[FOREIGN, FOREIGN, At::Refusing]);
    world.propose(&client).unwrap_err();
    world.set(&[FOREIGN, FOREIGN, At::Slow(OURS)]);
    assert_eq!(world.propose(&client), Ok(OURS));
}

#[test]
fn no_handle_of_a_client_moves_to_another_cluster() {
    for (replacement, is_final) in
        [([FOREIGN; 3], true), ([At::Refusing, FOREIGN, At::Silent], false)]
    {
        let (world, client) = World::new(&[OWN; 3]);
        let session = client.session();
        world.run(session.propose(&())).unwrap();
        world.set(&replacement);
        lock(&world.0).served.clear();
        world.run(session.propose(&())).unwrap_err();
        let update = world.run(client.subscribe(&()).next()).unwrap();
        assert_eq!(update.as_ref().unwrap_err().ends_stream(), is_final);
        let errors = [
            world.run(session.propose(&())).unwrap_err(),
            world.run(client.clone().propose(&())).unwrap_err(),
            world.run(client.query_with(&(), crate::Consistency::Stale)).unwrap_err(),
            world.run(client.status(NodeId(2))).unwrap_err(),
            world.run(client.transfer_leadership(None)).unwrap_err(),
        ];
        assert!(!errors.iter().any(ClientError::may_take_effect));
        for text in errors.iter().map(ToString::to_string).chain([update.unwrap_err().to_string()])
        {
            assert!(
                text.contains(&OURS.to_string()) && text.contains(&OTHER.to_string()),
                "{text}"
            );
        }
        assert_eq!(lock(&world.0).served, []);
        world.set(&[OWN; 3]);
        assert_eq!(world.propose(&client), Ok(OURS));
        world.run(session.close()).unwrap();
    }
}

#[cfg(feature = "hosts")]
#[test]
fn call_for_hosts_chooses_the_majority_and_keeps_it() {
    let (world, client) = World::new(&[FOREIGN, OWN, OWN]);
    let request = protocol::encode_status_request();
    let call =
        |to| world.run(client.call_in_one_cluster(NodeId(to), request.clone(), OTHERS_WAIT_MAX));
    assert_eq!([1, 2].map(|to| call(to).is_ok()), [false, true]);
    world.set(&[FOREIGN; 3]);
    assert!(call(2).is_err());
}
