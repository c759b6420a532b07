//! The probe for readiness.

use raft_rsm::{Consistency, NodeId};
use raft_service::http::{Options, Routes, Server};

use super::Service;
use super::client::Client;
use super::inventory::{GATE, Query};

#[test]
fn node_is_not_ready_while_its_machine_hangs() {
    let service = Service::start(1);
    let gate = GATE.lock().unwrap();
    let node = service.cluster.node(NodeId(1));
    service.runtime.spawn(async move { node.query_with(Query::Hang, Consistency::Stale).await });
    let probe = || service.first().get("/readyz");
    service.cluster.wait_until("a failed probe", || probe().text().contains("does-not-apply"));
    drop(gate);
    service.cluster.wait_until("ready", || probe().status == 200);
}

#[test]
fn follower_is_ready_only_once_it_has_the_leaders_entries() {
    let service = Service::electing(3);
    let cluster = &service.cluster;
    let follower = service.follower();
    // The follower still hears the leader, but cannot ask it.
    for other in cluster.ids().into_iter().filter(|id| *id != follower) {
        cluster.network().cut(follower, other);
    }
    let (probe, _serving) = service.runtime.block_on(async {
        let server = Server::bind(Options::new("127.0.0.1:0")).await.unwrap();
        let client = Client::new(server.address());
        (client, server.serve(cluster.node(follower), cluster.client(), Routes::new()))
    });
    // A slow machine may have made the follower a leader, which steps down soon.
    cluster.wait_until("a failed probe", || probe.get("/readyz").status == 503);
    cluster.network().heal();
    cluster.wait_until("ready", || probe.get("/readyz").status == 200);
}
