//! Runs the service as three processes.

use std::env;
use std::io::Write as _;
use std::net::TcpStream;
use std::process::{Command, Stdio};

use test_support::{Process, Ran, eventually, free_address, free_members};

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

struct Node {
    id: usize,
    process: Process,
    health: String,
}

impl Node {
    /// Returns the leader that the node reports to a health probe.
    fn leader(&self) -> Option<usize> {
        let mut stream = TcpStream::connect(&self.health).ok()?;
        stream.write_all(b"GET / HTTP/1.1\r\nHost: node\r\n\r\n").ok()?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).ok()?;
        let leader = answer.trim_end().rsplit_once("the leader is node ")?.1.parse().ok();
        assert!(answer.starts_with("HTTP/1.1 200 OK\r\n"), "{answer}");
        leader
    }
}

#[test]
#[cfg_attr(windows, ignore = "it needs signals")]
fn service_survives_a_killed_node_and_ends_gracefully() {
    let cluster = free_members(3);
    let probes = [(); 3].map(|()| free_address());
    let dir = tempfile::tempdir().unwrap();
    let start = |id: usize, more: &[&str]| {
        let data = dir.path().join(id.to_string());
        let health = probes[id - 1].clone();
        let id_text = id.to_string();
        let mut arguments = vec!["node", "--id", &id_text, "--cluster", &cluster];
        arguments.extend(["--data", data.to_str().unwrap(), "--health", &health]);
        let process = Process::spawn(&mut service(&[&arguments, more].concat()));
        Node { id, process, health }
    };
    // A client may give up while the nodes elect a leader, so it is started again.
    let call = |arguments: &[&str]| {
        eventually("an answer", || {
            let ran = Ran::of(&mut service(&[arguments, &["--cluster", &cluster]].concat()));
            let value = ran.text().lines().last()?.rsplit(' ').next()?.parse::<u64>().ok();
            value.filter(|_| ran.code == Some(0))
        })
    };

    let mut nodes: Vec<_> = (1..=3).map(|id| start(id, &["--init"])).collect();
    let leader = eventually("a leader", || nodes.iter().find_map(Node::leader));
    let value = call(&["add", "5"]);
    assert!(value >= 5);

    let position = nodes.iter().position(|node| node.id == leader).unwrap();
    let killed = nodes.remove(position).process;
    killed.signal("KILL");
    assert_eq!(killed.end().code, None);
    assert!(call(&["get"]) >= value);

    nodes.push(start(leader, &[]));
    eventually("the restarted node", || nodes[2].leader());
    for node in &nodes {
        node.process.signal("TERM");
    }
    for node in &mut nodes {
        assert_eq!(node.process.wait(), 0, "node {}", node.id);
    }
}
