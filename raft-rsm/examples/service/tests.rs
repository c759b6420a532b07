//! Runs the service as three processes.

use std::env;
use std::process::{Command, Stdio};

use test_support::http::try_ask;
use test_support::{ProcessCluster, Ran, TIME_LIMIT, eventually, free_address, wait_until};

use super::*;

/// The test binary runs the service if this variable contains the arguments, one a line.
const ARGUMENTS: &str = "SERVICE_ARGUMENTS";

/// This is not a test of its own: the processes of the other test run the service here.
#[test]
fn service_process() {
    if let Ok(arguments) = env::var(ARGUMENTS) {
        let arguments = arguments.lines().map(str::to_owned).collect();
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let ended = runtime.block_on(run(arguments));
        drop(runtime);
        let code = match ended {
            Ok(()) => 0,
            Err(error) => {
                eprintln!("error: {}", with_causes(&*error));
                1
            }
        };
        std::process::exit(code);
    }
}

/// Returns a command that runs the service with these arguments.
fn service(arguments: &[&str]) -> Command {
    let mut command = Command::new(env::current_exe().unwrap());
    command.args(["--exact", "tests::service_process", "--nocapture"]);
    command.env(ARGUMENTS, arguments.join("\n")).stdin(Stdio::null());
    command
}

/// Returns whether the health probe at this address answers with 200.
fn is_healthy(health: &str) -> bool {
    try_ask(health, "GET", "/", &[], b"", TIME_LIMIT).is_ok_and(|answer| answer.status == 200)
}

#[test]
fn probe_on_a_network_is_refused_without_a_key() {
    let nodes = ProcessCluster::new(1);
    let data = nodes.path("data");
    let node = ["node", "--id", "1", "--cluster", &nodes.members, "--data", &data];
    let mut command = service(&[&node[..], &["--health", "203.0.113.1:8101"]].concat());
    Ran::of(command.env_remove("RAFT_TLS")).fails_last(1, &["without a key", "203.0.113.1:8101"]);
}

#[test]
#[cfg_attr(windows, ignore = "it needs signals")]
fn service_survives_a_killed_node_and_ends_gracefully() {
    let nodes = &mut ProcessCluster::new(3);
    let cluster = nodes.members.clone();
    let key_file = nodes.path("cluster.key");
    let key = Tls::create_key(&key_file).unwrap();
    let service = |arguments: &[&str]| {
        let mut command = service(arguments);
        command.env("RAFT_TLS", &key_file);
        command
    };
    let probes = [(); 3].map(|()| free_address());
    let start = |nodes: &mut ProcessCluster, id: usize, more: &[&str]| {
        let data = nodes.data(id);
        let id_text = id.to_string();
        let mut arguments = vec!["node", "--id", &id_text, "--cluster", &cluster];
        arguments.extend(["--data", data.to_str().unwrap(), "--health", &probes[id - 1]]);
        nodes.spawn(id, &mut service(&[&arguments, more].concat()));
    };
    // A client may give up while the nodes elect a leader, so it is started again.
    let call = |arguments: &[&str]| {
        eventually("an answer", || {
            let ran = Ran::of(&mut service(&[arguments, &["--cluster", &cluster]].concat()));
            let value = ran.text().lines().last()?.rsplit(' ').next()?.parse::<u64>().ok();
            value.filter(|_| ran.code == Some(0))
        })
    };

    (1..=3).for_each(|id| start(nodes, id, &["--init"]));
    wait_until("a leader", || probes.iter().all(|probe| is_healthy(probe)));
    let client = ConnectOptions::new(cluster.parse::<Cluster>().unwrap()).tls(key).connect::<()>();
    let leader =
        eventually("the leader", || raft_rsm::block_on(client.status(NodeId(1))).ok()?.leader);
    let leader = usize::try_from(leader.0).unwrap();
    let value = call(&["add", "5"]);
    assert!(value >= 5);

    assert!(nodes.node(leader).runs());
    nodes.kill(leader);
    assert!(call(&["get"]) >= value);

    start(nodes, leader, &[]);
    wait_until("the restarted node", || is_healthy(&probes[leader - 1]));
    (1..=3).for_each(|id| nodes.node(id).signal("TERM"));
    (1..=3).for_each(|id| assert_eq!(nodes.node(id).wait(), 0, "node {id}"));
}
