//! Runs the service as three processes.

use std::env;
use std::io::Write as _;
use std::net::TcpStream;
use std::process::{Command, Stdio};

use test_support::{ProcessCluster, Ran, eventually, free_address};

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

/// Returns the leader that a node reports to a health probe at this address.
fn leader_at(health: &str) -> Option<usize> {
    let mut stream = TcpStream::connect(health).ok()?;
    stream.write_all(b"GET / HTTP/1.1\r\nHost: node\r\n\r\n").ok()?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).ok()?;
    let leader = answer.trim_end().rsplit_once("the leader is node ")?.1.parse().ok();
    assert!(answer.starts_with("HTTP/1.1 200 OK\r\n"), "{answer}");
    leader
}

#[test]
#[cfg_attr(windows, ignore = "it needs signals")]
fn service_survives_a_killed_node_and_ends_gracefully() {
    let nodes = &mut ProcessCluster::new(3);
    let cluster = nodes.members.clone();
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
    let leader = eventually("a leader", || probes.iter().find_map(|probe| leader_at(probe)));
    let value = call(&["add", "5"]);
    assert!(value >= 5);

    assert!(nodes.node(leader).runs());
    nodes.kill(leader);
    assert!(call(&["get"]) >= value);

    start(nodes, leader, &[]);
    eventually("the restarted node", || leader_at(&probes[leader - 1]));
    (1..=3).for_each(|id| nodes.node(id).signal("TERM"));
    (1..=3).for_each(|id| assert_eq!(nodes.node(id).wait(), 0, "node {id}"));
}
