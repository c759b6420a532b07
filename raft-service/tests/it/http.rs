//! Tests of the HTTP server: real sockets in front of replicas in the process of the test.

pub(crate) mod client;
mod commands;
mod inventory;
mod own_routes;
mod probes;
mod roles;
mod shortcuts;
mod subscriptions;
mod values;

use std::sync::Arc;
use std::time::Duration;

use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::testing::TestCluster;
use raft_rsm::{NodeId, StateMachine};
use raft_service::http::{Options, Routes, Server, Serving};
use test_cluster::patient_client;
use test_support::TIME_LIMIT;
use tokio::runtime::Runtime;

use self::client::Client;
use self::inventory::Inventory;

/// Lets a replica campaign and step down, for a test in which the leader or its connections fail.
fn with_elections(options: &mut raft_rsm::Options) {
    options.core.election_timeout = Duration::from_millis(300);
    options.core.check_quorum = true;
}

/// A cluster whose nodes serve HTTP. Without [`with_elections`], node 1 leads however slow the machine is.
struct Service<M: StateMachine = Inventory> {
    cluster: TestCluster<M>,
    client: raft_rsm::Client<M>,
    servers: Vec<(Client, Serving)>,
    runtime: Runtime,
}

impl Service {
    fn start(count: u64) -> Service {
        Service::start_with(count, Routes::new, |_| (), |_| ())
    }

    fn electing(count: u64) -> Service {
        Service::start_with(count, Routes::new, with_elections, |_| ())
    }

    fn start_with(
        count: u64,
        routes: fn() -> Routes<Inventory>,
        of_replica: fn(&mut raft_rsm::Options),
        of_server: impl Fn(&mut Options),
    ) -> Service {
        Service::of_machine(count, routes, of_replica, of_server)
    }
}

impl<M: StateMachine + Default> Service<M> {
    fn of_machine(
        count: u64,
        routes: fn() -> Routes<M>,
        of_replica: fn(&mut raft_rsm::Options),
        of_server: impl Fn(&mut Options),
    ) -> Service<M> {
        let mut cluster = TestCluster::start_with(count, M::default, |options| {
            options.request_timeout = TIME_LIMIT;
            options.core.write_stall_max = TIME_LIMIT;
            match options.core.id {
                NodeId(1) => options.core.check_quorum = false,
                NodeId(_) => options.core.election_timeout = TIME_LIMIT,
            }
            of_replica(options);
        });
        cluster.set_wait_max(TIME_LIMIT);
        let connector = cluster.network().connector();
        let client =
            raft_rsm::Client::new(connector, Arc::new(ThreadRuntime::new()), patient_client());
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        let runtime = runtime.worker_threads(1).enable_all().build().unwrap();
        let serve = async |id| {
            let mut options = Options::new("127.0.0.1:0");
            of_server(&mut options);
            let server = Server::bind(options).await.unwrap();
            (
                Client::new(server.address()),
                server.serve(cluster.node(id), client.clone(), routes()),
            )
        };
        let servers = cluster.ids().into_iter().map(|id| runtime.block_on(serve(id))).collect();
        let service = Service { cluster, client, servers, runtime };
        for id in service.cluster.ids() {
            service.cluster.wait_until("ready", || service.at(id).get("/readyz").status == 200);
            // A command with an idempotency key gets `503` while the leader puts the first version in force.
            service
                .cluster
                .wait_until("a version", || service.cluster.node(id).status().version > 0);
        }
        service
    }

    fn at(&self, id: NodeId) -> Client {
        self.servers[usize::try_from(id.0 - 1).unwrap()].0.clone()
    }

    fn first(&self) -> Client {
        self.at(NodeId(1))
    }

    fn follower(&self) -> NodeId {
        let leader = self.cluster.wait_for_leader();
        self.cluster.ids().into_iter().find(|id| *id != leader).unwrap()
    }
}
