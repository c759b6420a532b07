//! Real processes go through the life of a cluster, while clients count.

use std::fs;
use std::io::{self, Read, Write};
use std::mem::DropGuard;
use std::net::TcpStream;
use std::os::fd::OwnedFd;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use std::{iter, thread};

use test_support::http::ask;
use test_support::proxy::{Configuration, Kind};
use test_support::{
    Ran, ServiceCluster, TIME_LIMIT, eventually, free_address, member_list, wait_until,
};

const AXUM: &str = env!("CARGO_BIN_EXE_axum-counter");
const KEY: &str = "cluster.key";

struct Site {
    nodes: ServiceCluster,
    /// The ports of the nodes 1 to 4, and the addresses at which Raft reaches them.
    ports: Vec<String>,
    urls: Vec<String>,
}

impl Site {
    fn new(program: &str, path: &str, options: &[&str]) -> Site {
        let mut nodes = ServiceCluster::new(program, 0, options);
        nodes.node_name = "serve";
        nodes.run(&["key", KEY]).ok();
        let key = nodes.path(KEY);
        nodes.options.extend(["--tls".to_owned(), key]);
        let ports: Vec<_> = (0..4).map(|_| free_address()).collect();
        let urls = ports.iter().map(|port| format!("http://{port}{path}")).collect();
        Site { nodes, ports, urls }
    }

    fn list(&self, count: usize) -> String {
        member_list(&self.urls[..count])
    }

    fn start(&mut self, id: usize) {
        self.nodes.test_dir().create_data(id);
        self.nodes.members = self.list(id.max(3));
        self.nodes.restart_with(id, &["--listen", &self.ports[id - 1]]);
    }

    fn run(&self, args: &str) -> Ran {
        self.nodes.run(&Vec::from_iter(args.split(' ')))
    }

    /// Runs an operator's command. It may fail while the cluster elects a leader.
    fn operate(&self, count: usize, args: &str) {
        let args = format!("{args} --tls {KEY} --cluster {}", self.list(count));
        wait_until(&args, || self.run(&args).code == Some(0));
    }

    fn count_at(&self, id: usize) -> u64 {
        eventually("the count", || request(&self.ports[id - 1], "GET /count").ok()?.ok())
    }
}

/// The outer error means that there is no response. The inner one is the response of a failed request.
fn request(port: &str, line: &str) -> io::Result<Result<u64, String>> {
    let mut socket = TcpStream::connect(port)?;
    socket.write_all(head(port, line).as_bytes())?;
    response(socket)
}

fn head(port: &str, line: &str) -> String {
    format!("{line} HTTP/1.1\r\nHost: {port}\r\nConnection: close\r\n\r\n")
}

fn response(mut socket: TcpStream) -> io::Result<Result<u64, String>> {
    socket.set_read_timeout(Some(TIME_LIMIT))?;
    let mut response = String::new();
    socket.read_to_string(&mut response)?;
    let (head, body) = response.split_once("\r\n\r\n").ok_or(io::ErrorKind::UnexpectedEof)?;
    Ok(body.trim().parse().ok().filter(|_| head.contains(" 200 ")).ok_or(response))
}

/// Clients that repeat each request at the next node, until it is acknowledged.
#[derive(Default)]
struct Load {
    begun: AtomicU64,
    acknowledged: AtomicU64,
    must_stop: AtomicBool,
}

impl Load {
    /// Runs `work` under load. Returns the number of all acknowledged keys.
    fn during(&self, ports: &[String], work: impl FnOnce()) -> u64 {
        self.must_stop.store(false, Relaxed);
        thread::scope(|scope| {
            let _stop = DropGuard::new(&self.must_stop, |flag| flag.store(true, Relaxed));
            (0..3).for_each(|_| drop(scope.spawn(|| self.run_client(ports))));
            work();
        });
        self.acknowledged.load(Relaxed)
    }

    fn run_client(&self, ports: &[String]) {
        let mut ports = ports.iter().cycle();
        while !self.must_stop.load(Relaxed) {
            let line = format!("POST /add/{}", self.begun.fetch_add(1, Relaxed));
            eventually("an acknowledgement", || request(ports.next()?, &line).ok()?.ok());
            self.acknowledged.fetch_add(1, Relaxed);
            thread::sleep(Duration::from_millis(10));
        }
    }

    fn goes_on(&self) {
        let goal = self.acknowledged.load(Relaxed) + 20;
        wait_until("more commands", || self.acknowledged.load(Relaxed) >= goal);
    }
}

fn survives_its_life(mut site: Site) {
    (1..=3).for_each(|id| site.start(id));
    let load = Load::default();
    let ports = site.ports.clone();
    let count = load.during(&ports, || {
        load.goes_on();
        site.operate(3, "transfer --to 1");
        site.nodes.kill(1);
        load.goes_on();
        site.start(1);

        site.operate(3, "snapshot");
        site.nodes.lose(2);
        load.goes_on();
        site.start(2);
        site.nodes.node(2).logs(&["takes part in the cluster"]);

        site.start(4);
        site.operate(4, "add --id 4");
        site.operate(4, "leave --id 3");
        site.nodes.lose(3);
        // Only the wiped and the added node are left to form a majority.
        site.nodes.kill(1);
        load.goes_on();
    });
    assert_eq!([2, 4].map(|id| site.count_at(id)), [count; 2]);

    site.operate(4, "backup --to backup");
    [1, 2, 4].into_iter().for_each(|id| site.nodes.lose(id));
    site.run(&format!("restore --from backup --data node1 --members {}", site.list(1))).ok();
    (1..=3).for_each(|id| site.start(id));
    site.operate(3, "add --all");
    assert_eq!(site.count_at(3), count);
    let count = load.during(&ports, || {
        site.nodes.kill(1);
        load.goes_on();
    });
    assert_eq!(site.count_at(2), count);
}

#[test]
fn axum_cluster_on_redb_loses_and_doubles_no_command() {
    survives_its_life(Site::new(AXUM, "/raft", &["--redb"]));
}

#[test]
fn survivor_on_redb_is_rescued_with_the_subcommands() {
    let mut site = Site::new(AXUM, "/raft", &["--redb"]);
    (1..=3).for_each(|id| site.start(id));
    eventually("a command", || request(&site.ports[0], "POST /add/first").ok()?.ok());
    site.operate(3, "members");
    site.operate(3, "remove --id 3");
    // Both remaining voters must store this command.
    eventually("a command", || request(&site.ports[0], "POST /add/second").ok()?.ok());
    site.nodes.kill_all();
    [2, 3].into_iter().for_each(|id| site.nodes.lose(id));
    let recover = format!("recover --yes --members {}", site.list(1));
    for command in ["inspect", "backup --to backup", &recover] {
        site.run(&format!("{command} --data node1")).fails(2, &["back it up over the network"]);
    }

    site.start(1);
    let backup = format!("backup --id 1 --to backup --tls {KEY} --cluster {}", site.list(3));
    wait_until("the backup", || site.run(&backup).stderr.contains("the files are kept"));
    site.run("inspect --data backup --try-restore").ok();
    site.nodes.lose(1);
    site.run(&format!("restore --from backup --data node1 --members {}", site.list(1))).ok();
    site.start(1);
    site.operate(1, "status");
    assert_eq!(site.count_at(1), 2);
}

#[test]
fn axum_cluster_behind_nginx_loses_and_doubles_no_command() {
    let mut site = Site::new(AXUM, "/raft", &[]);
    let start = |port: &String| Configuration::for_upgrades(Kind::Nginx, port).start();
    let Some(proxies) = site.ports.iter().map(start).collect::<Option<Vec<_>>>() else { return };
    site.urls = proxies.iter().map(|proxy| format!("http://{}/raft", proxy.address)).collect();
    survives_its_life(site);
}

#[cfg(feature = "tonic")]
#[test]
fn tonic_cluster_loses_and_doubles_no_command() {
    survives_its_life(Site::new(env!("CARGO_BIN_EXE_tonic-counter"), "", &[]));
}

/// Starts a cluster of one node, and waits until it answers.
fn single_node() -> Site {
    let mut site = Site::new(AXUM, "/raft", &[]);
    site.nodes.test_dir().create_data(1);
    site.nodes.members = site.list(1);
    site.nodes.restart_with(1, &["--listen", &site.ports[0]]);
    assert_eq!(site.count_at(1), 0);
    site
}

#[test]
fn raft_route_refuses_a_client_without_the_key() {
    let site = single_node();
    site.run("key other.key").ok();
    site.run("backup --id 1 --to backup").fails_last(2, &["requires TLS"]);
    site.run("backup --id 1 --to backup --tls other.key").fails_last(2, &["certificate"]);
    site.run(&format!("backup --id 1 --to backup --tls {KEY}")).ok();
}

#[test]
fn application_routes_refuse_a_web_page() {
    let site = single_node();
    let port = &site.ports[0];
    ask(port, "POST", "/add/first", &[("origin", "http://other.example")], b"").is(403);
    test_support::http::send(port, head("other.example", "GET /count").as_bytes()).is(403);
    assert_eq!(site.count_at(1), 0);
}

#[cfg(target_os = "linux")]
#[test]
fn application_routes_refuse_another_user() {
    use std::os::unix::process::CommandExt;

    const NOBODY: u32 = 65534;
    let site = single_node();
    for (method, path) in [("POST", "add/first"), ("GET", "count")] {
        let url = format!("http://{}/{path}", site.ports[0]);
        let mut curl = Command::new("curl");
        curl.args(["-qsi", "--noproxy", "*", "-X", method, &url]).uid(NOBODY);
        let Ok(output) = curl.output() else {
            return test_support::skip("curl, and the right to run it as another user");
        };
        assert!(output.stdout.starts_with(b"HTTP/1.1 403"), "{output:?}");
    }
    assert_eq!(site.count_at(1), 0);
}

/// Unlike in [`Load`], no request is repeated.
fn leader_stops_without_a_failed_request(mut site: Site) {
    (1..=3).for_each(|id| site.start(id));
    site.operate(3, "transfer --to 1");
    site.nodes.node(1).signal("TERM");
    eventually("the closed port", || TcpStream::connect(&site.ports[0]).err());
    assert_eq!(request(&site.ports[1], "POST /add/first").unwrap(), Ok(1));
    assert_eq!(site.nodes.node(1).wait(), 0);
}

#[test]
fn axum_leader_stops_without_a_failed_request() {
    leader_stops_without_a_failed_request(Site::new(AXUM, "/raft", &[]));
}

#[cfg(feature = "tonic")]
#[test]
fn tonic_leader_stops_without_a_failed_request() {
    let program = env!("CARGO_BIN_EXE_tonic-counter");
    leader_stops_without_a_failed_request(Site::new(program, "", &[]));
}

/// A request that waits for a majority is in progress when the signal comes.
#[test]
fn shutdown_completes_the_requests_in_progress() {
    // On a stalled machine, the leader steps down before the followers continue. Then the request gets an error.
    let outcomes = iter::repeat_with(shut_down_during_a_request).take(5);
    assert_eq!(outcomes.flatten().next(), Some(2));
}

/// Returns the count in the response. Panics if the request gets no response.
fn shut_down_during_a_request() -> Option<u64> {
    let mut site = Site::new(AXUM, "/raft", &[]);
    (1..=3).for_each(|id| site.start(id));
    site.operate(3, "transfer --to 1");
    let port = site.ports[0].clone();
    eventually("a first command", || request(&port, "POST /add/first").ok()?.ok());
    // One shell stops the followers and sends the request, because the leader steps down after any delay between these.
    let socket = TcpStream::connect(&port).unwrap();
    let [second, third] = [2, 3].map(|id| site.nodes.node(id).id());
    let script = format!("kill -STOP {second} {third} && printf %s \"$0\"");
    let mut shell = Command::new("sh");
    shell.args(["-c", &script, &head(&port, "POST /add/in-progress")]);
    assert!(shell.stdout(OwnedFd::from(socket.try_clone().unwrap())).status().unwrap().success());
    let log = || fs::read(site.nodes.path("node1/log/00000000000000000001.log")).unwrap();
    eventually("the entry", || log().windows(11).position(|bytes| bytes == b"in-progress"));
    site.nodes.node(1).signal("TERM");
    eventually("the closed port", || TcpStream::connect(&site.ports[0]).err());
    [2, 3].into_iter().for_each(|id| site.nodes.node(id).signal("CONT"));
    let count = response(socket).unwrap().ok()?;
    assert_eq!(site.nodes.node(1).wait(), 0);
    assert_eq!(site.count_at(2), 2);
    Some(count)
}
