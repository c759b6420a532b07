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

use crate::process::Cluster;

/// Starts nodes that serve HTTP on free ports.
fn cluster(count: usize, options: &[&str]) -> Cluster {
    let mut all = vec!["--http", "127.0.0.1:0"];
    all.extend(options);
    Cluster::start(count, &all)
}

/// Returns the HTTP address of the leader, once all running nodes know the leader.
fn leader(cluster: &Cluster) -> &str {
    cluster.http(eventually("all nodes know the leader", || {
        let statuses = cluster.status();
        let mut running = statuses.iter().filter(|status| status["reachable"] == true);
        let leader = running.next()?["leader"].as_u64()?;
        let is_known = running.all(|status| status["leader"] == leader);
        is_known.then(|| usize::try_from(leader).expect("a small number"))
    }))
}
