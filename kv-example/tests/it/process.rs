//! Runs the program as processes, for the tests.

use kv_example::store::Store;
use raft_rsm::{Client, Cluster as Members, ConnectOptions};
pub(crate) use test_support::ServiceCluster as Cluster;
use test_support::{Ran, TIME_LIMIT, client_command};

pub(crate) const PROGRAM: &str = env!("CARGO_BIN_EXE_kv-example");

/// An election timeout in milliseconds for a test that needs no election.
pub(crate) const NO_ELECTION: &str = "60000";

/// An election timeout in milliseconds for a test that relies on its leader, and later waits for a timeout.
pub(crate) const LATE_ELECTION: &str = "5000";

/// Runs the program with these arguments, and waits until it exits.
pub(crate) fn run(args: &[&str]) -> Ran {
    Ran::of(&mut client_command(PROGRAM, args))
}

/// Runs the command `restore`.
pub(crate) fn restore(from: &str, data: &str, members: &str) -> Ran {
    run(&["restore", "--from", from, "--data", data, "--members", members])
}

/// Starts nodes 1 to `count` for the first time, with `options` added to their command lines.
#[track_caller]
pub(crate) fn start_cluster(count: usize, options: &[&str]) -> Cluster {
    Cluster::new(PROGRAM, count, options).init()
}

/// Starts several nodes with a long election timeout, and returns when node 1 leads all of them.
#[track_caller]
pub(crate) fn led_by_first(count: usize, timeout_ms: &str, options: &[&str]) -> Cluster {
    let mut cluster = Cluster::new(PROGRAM, count, options);
    let timeouts = ["--election-timeout-ms", timeout_ms, "--heartbeat-ms", "100"];
    for id in 1..count {
        cluster.restart_with(id, &[&["--init"], &timeouts[..]].concat());
    }
    // The first election also waits for the timeout. So the last node wins it with the default timeout.
    cluster.restart_with(count, &["--init"]);
    cluster.make_leader(1);
    cluster.options.extend(timeouts.map(str::to_owned));
    cluster.restart(count);
    cluster.wait_until_applied();
    cluster
}

/// Returns a client that waits for each answer, however slow the machine is.
pub(crate) fn patient_client(members: &str) -> Client<Store> {
    let options = ConnectOptions::new(members.parse::<Members>().unwrap());
    options.deadline(TIME_LIMIT).call_timeout(TIME_LIMIT).connect()
}

/// Creates the directory of a founder of the cluster `of` without asking any node, as `Begin::storage` may.
pub(crate) fn create_by_hand(cluster: &Cluster, id: usize, of: raft_rsm::ClusterId) {
    let list = cluster.members.parse().unwrap();
    test_cluster::create_by_hand(&cluster.data(id), raft_rsm::NodeId(id as u64), of, &list);
}

pub(crate) fn id_of(cluster: &Cluster, id: usize) -> raft_rsm::ClusterId {
    raft_rsm::storage::Inspection::of(&cluster.data(id)).unwrap().identity.cluster
}
