//! Tests of the store over HTTP, on real nodes.

mod bad_input;
mod browser;
mod catch_up;
mod closing;
mod dashboard;
mod idempotency;
mod keys;
mod leases;
mod limits;
mod majority;
mod manual;
mod origins;
mod probes;
mod proxy;
mod quota;
mod small;
mod transactions;
mod watches;

use test_support::eventually;

use crate::process::{Cluster, LATE_ELECTION, led_by_first, start_cluster};

const HTTP: [&str; 2] = ["--http", "127.0.0.1:0"];

/// Starts nodes that serve HTTP on free ports. A request fails during an election, so several nodes get a
/// long election timeout.
///
/// Returns when the first version is in force. Until then, a write with a condition or an idempotency key can
/// get `503`, and the client of the tests repeats no request.
fn cluster(count: usize, options: &[&str]) -> Cluster {
    let options = [&HTTP, options].concat();
    let mut cluster = match count {
        1 => start_cluster(1, &options),
        _ => led_by_first(count, LATE_ELECTION, &options),
    };
    cluster.node(1).logs(&["a version of the state machine is in force"]);
    cluster
}

/// Starts a cluster of one node. Returns it with its HTTP address, once the node leads.
fn lone_node(options: &[&str]) -> (Cluster, String) {
    let cluster = cluster(1, options);
    let address = leader(&cluster).to_owned();
    (cluster, address)
}

/// Returns the HTTP address of the leader, once all running nodes know the leader.
fn leader(cluster: &Cluster) -> &str {
    eventually("all nodes know the leader", || {
        let statuses = cluster.status();
        let mut running = statuses.iter().filter(|status| status["reachable"] == true);
        let leader = running.next()?["leader"].as_u64()?;
        let is_known = running.all(|status| status["leader"] == leader);
        cluster.http_if_it_runs(leader.try_into().unwrap()).filter(|_| is_known)
    })
}
