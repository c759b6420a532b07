//! Tests of difficult host names: name servers that do not answer, names with several addresses,
//! and a name that resolves to the loopback interface.
//!
//! Each test runs itself again in its own network and mount namespaces, where it sets up the names
//! and addresses. No packet leaves the machine.

use std::net::{TcpStream, UdpSocket};
use std::path::PathBuf;
use std::process::Command;

use test_support::http::get;
use test_support::{Ran, eventually};

use crate::process::{Cluster, PROGRAM, run};

/// Adds the addresses 10.0.0.2 and 2001:db8::2 to the loopback interface. Packets to any other
/// address of 2001:db8::/32 are lost.
const SETUP: &str = "ip link set lo up && ip address add 10.0.0.2/32 dev lo \
    && ip address add 2001:db8::2/128 dev lo && ip route add 2001:db8::/32 dev lo \
    && mount --bind $DIR/hosts /etc/hosts && mount --bind $DIR/resolv.conf /etc/resolv.conf";

/// Two name servers. The first one never answers. The second one answers only in tests that start
/// it.
const NAME_SERVERS: &str = "nameserver 127.0.0.2\nnameserver 127.0.0.1\noptions timeout:2\n";

/// Runs this test again in its own network namespace, with these files as `/etc/hosts` and
/// `/etc/resolv.conf`. Returns whether this is already the second run.
fn is_in_own_network(test: &str, hosts: &str, resolv_conf: &str) -> bool {
    if std::env::var_os("OWN_NETWORK").is_some() {
        return true;
    }
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("hosts"), format!("127.0.0.1 localhost\n{hosts}")).unwrap();
    std::fs::write(dir.path().join("resolv.conf"), resolv_conf).unwrap();
    let in_network = |then: &str| {
        let mut command = Command::new("unshare");
        command.args(test_support::unshare_options()).args(["--mount", "--net", "sh", "-c"]);
        command.arg(format!("{SETUP} && {then}")).env("DIR", dir.path()).env("OWN_NETWORK", "1");
        command
    };
    let failure = match in_network("true").output() {
        Ok(probe) if probe.status.success() => None,
        Ok(probe) => Some(String::from_utf8_lossy_owned(probe.stderr)),
        Err(error) => Some(error.to_string()),
    };
    if let Some(why) = failure {
        test_support::skip(format!("unshare and ip cannot set up a network with IPv6: {why}"));
        return false;
    }
    let this = std::env::current_exe().unwrap();
    let again = format!("exec {} --exact names::{test}", this.display());
    Ran::of(&mut in_network(&again)).ok();
    false
}

/// Returns the file that is `/etc/hosts` in the network of a test.
fn hosts_file() -> PathBuf {
    PathBuf::from(std::env::var_os("DIR").unwrap()).join("hosts")
}

/// Answers queries for `node1.test`, `node2.test` and so on with 127.0.0.11, 127.0.0.12 and so on.
fn serve_names() {
    let socket = UdpSocket::bind("127.0.0.1:53").unwrap();
    std::thread::spawn(move || {
        let mut query = [0; 512];
        while let Ok((bytes, from)) = socket.recv_from(&mut query) {
            let question = &query[12..bytes];
            let is_for_ipv4 = question.ends_with(&[0, 1, 0, 1]);
            let digit = question[5] - b'0';
            let mut answer = query[..2].to_vec();
            answer.extend([0x81, 0x80, 0, 1, 0, u8::from(is_for_ipv4), 0, 0, 0, 0]);
            answer.extend_from_slice(question);
            if is_for_ipv4 {
                answer.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 0, 0, 4, 127, 0, 0, 10 + digit]);
            }
            let _ = socket.send_to(&answer, from);
        }
    });
}

/// Returns nodes with these addresses and options, and starts none of them.
fn listed(members: &str, options: &[&str]) -> Cluster {
    let mut cluster = Cluster::new(PROGRAM, 0, options);
    members.clone_into(&mut cluster.members);
    cluster
}

fn put_in_plain_text(members: &str) {
    run(&["put", "--insecure", "--cluster", members, "key", "value"]).ok();
}

#[test]
fn leader_is_elected_with_dead_first_name_server() {
    if !is_in_own_network("leader_is_elected_with_dead_first_name_server", "", NAME_SERVERS) {
        return;
    }
    let _dead = UdpSocket::bind("127.0.0.2:53").unwrap();
    serve_names();
    let mut cluster = listed("1=node1.test:7101,2=node2.test:7101,3=node3.test:7101", &[]);
    for id in 1..=3 {
        let mut command = cluster.node_command(id, &["--init"]);
        cluster.spawn(id, &mut command);
    }
    cluster.run(&["put", "key", "value"]).ok();
}

#[test]
fn command_ends_in_time_without_name_server() {
    // With these options, a DNS lookup takes longer than the test waits for the command.
    let dead = "nameserver 127.0.0.2\noptions timeout:30 attempts:5\n";
    if is_in_own_network("command_ends_in_time_without_name_server", "", dead) {
        let _dead = UdpSocket::bind("127.0.0.2:53").unwrap();
        let get = run(&["get", "--cluster", "1=node1.test:7101", "--timeout", "1", "key"]);
        get.fails(2, &["cannot reach node 1"]);
    }
}

#[test]
fn node_is_reached_despite_silent_address_of_its_name() {
    let hosts = "2001:db8::3 node\n10.0.0.2 node\n";
    if is_in_own_network("node_is_reached_despite_silent_address_of_its_name", hosts, "") {
        let _node = listed("1=10.0.0.2:7101", &["--insecure"]).init();
        put_in_plain_text("1=node:7101");
    }
}

#[test]
fn node_with_loopback_name_listens_for_other_machines() {
    // Debian maps the machine's own name to 127.0.1.1, as in the first line.
    let hosts = "127.0.1.1 alpha\n10.0.0.3 beta\n";
    if is_in_own_network("node_with_loopback_name_listens_for_other_machines", hosts, "") {
        let mut cluster =
            listed("1=alpha:7101,2=beta:7101", &["--insecure", "--http", "alpha:8101"]);
        cluster.restart_with(1, &["--init"]);
        TcpStream::connect("10.0.0.2:7101").unwrap();
        TcpStream::connect("10.0.0.2:8101").unwrap();
    }
}

#[test]
fn automatic_node_waits_until_its_own_name_is_known() {
    if !is_in_own_network("automatic_node_waits_until_its_own_name_is_known", "", "") {
        return;
    }
    let mut cluster = listed("1=alpha:7101", &["--insecure", "--http", "127.0.0.1:8101"]);
    std::fs::create_dir(cluster.data(1)).unwrap();
    Ran::of(Command::new(PROGRAM).args(["init", "--data"]).arg(cluster.data(1))).ok();
    // Start twice: the node must wait both at its first start and when it already has data.
    for _ in 0..2 {
        std::fs::write(hosts_file(), "").unwrap();
        cluster.spawn_auto(1, &[]);
        cluster.node(1).logs(&["waits for its own name: alpha"]);
        get("127.0.0.1:8101", "/healthz").is(200);
        assert!(get("127.0.0.1:8101", "/readyz").is(503).text().contains("alpha"));
        std::fs::write(hosts_file(), "10.0.0.2 alpha\n").unwrap();
        assert!(cluster.node(1).becomes_ready());
        put_in_plain_text(&cluster.members);
        cluster.kill(1);
    }
}

#[test]
fn node_listens_on_the_new_address_of_its_name() {
    if !is_in_own_network("node_listens_on_the_new_address_of_its_name", "10.0.0.2 alpha\n", "") {
        return;
    }
    let _node = listed("1=alpha:7101", &["--insecure", "--http", "alpha:8101"]).init();
    Ran::of(Command::new("ip").args(["address", "add", "10.0.0.9/32", "dev", "lo"])).ok();
    std::fs::write(hosts_file(), "10.0.0.9 alpha\n").unwrap();
    for port in [7101, 8101] {
        eventually("the new address", || TcpStream::connect(("10.0.0.9", port)).ok());
    }
    put_in_plain_text("1=alpha:7101");
    get("10.0.0.9:8101", "/readyz").is(200);
}

#[test]
fn node_listens_on_all_addresses_of_its_name() {
    // The machine lacks the second address.
    let hosts = "10.0.0.2 alpha\n10.0.0.77 alpha\n2001:db8::2 alpha\n";
    if is_in_own_network("node_listens_on_all_addresses_of_its_name", hosts, "") {
        let _node = listed("1=alpha:7101", &["--insecure", "--http", "alpha:8101"]).init();
        for host in ["10.0.0.2", "[2001:db8::2]"] {
            put_in_plain_text(&format!("1={host}:7101"));
            get(&format!("{host}:8101"), "/healthz").is(200);
        }
    }
}

#[test]
fn name_that_leads_to_a_network_needs_a_key() {
    let hosts = "10.0.0.2 alpha\n127.0.1.1 debian\n";
    if !is_in_own_network("name_that_leads_to_a_network_needs_a_key", hosts, "") {
        return;
    }
    for members in ["1=alpha:7101", "1=debian:7101,2=alpha:7102"] {
        for start in ["--init", "--auto"] {
            let cluster = listed(members, &[]);
            std::fs::create_dir_all(cluster.data(1)).unwrap();
            Ran::of(&mut cluster.node_command(1, &[start])).fails_last(2, &["raftctl key"]);
            assert!(!cluster.data(1).join("identity").exists());
        }
    }
}

#[test]
fn plain_node_and_client_do_not_follow_name_to_network() {
    let test = "plain_node_and_client_do_not_follow_name_to_network";
    if !is_in_own_network(test, "127.0.0.5 alpha\n", "") {
        return;
    }
    let _node = listed("1=alpha:7101", &["--http", "alpha:8101"]).init();
    std::fs::write(hosts_file(), "10.0.0.2 alpha\n127.0.0.6 alpha\n10.0.0.2 beta\n").unwrap();
    for port in [7101, 8101] {
        eventually("the new address", || TcpStream::connect(("127.0.0.6", port)).ok());
        assert!(TcpStream::connect(("10.0.0.2", port)).is_err());
    }
    run(&["put", "--cluster", "1=alpha:7101", "key", "value"]).ok();

    let other = std::net::TcpListener::bind("10.0.0.2:7101").unwrap();
    other.set_nonblocking(true).unwrap();
    let put = run(&["put", "--cluster", "1=beta:7101", "key", "value"]);
    put.fails(2, &["10.0.0.2 is no loopback address", "--insecure"]);
    assert!(other.accept().is_err(), "the client has connected");
}
