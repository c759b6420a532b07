//! Tests of the command `key`, of nodes with a cluster key, and of the refusal to start without one.

use std::process::Command;

use test_support::Ran;

use crate::process::{Cluster, PROGRAM, run};

#[test]
fn plain_port_on_a_network_is_refused_at_the_start() {
    let cluster = Cluster::new(PROGRAM, 1, &[]);
    for option in ["--listen", "--http"] {
        let ran = Ran::of(&mut cluster.node_command(1, &["--init", option, "0.0.0.0:0"]));
        ran.fails_last(2, &["`raftctl key cluster.key`", "`export RAFT_TLS=cluster.key`"]);
        assert!(ran.stderr.find("RAFT_TLS") < ran.stderr.find("--insecure"), "{ran:?}");
        assert!(!cluster.data(1).exists());
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "it needs the address 127.0.0.2")]
fn key_serves_nodes_witness_commands_and_curl() {
    let mut cluster = Cluster::new(PROGRAM, 3, &["--http", "127.0.0.2:0"]);
    let [key, reader, foreign] =
        ["cluster.key", "reader.key", "foreign.key"].map(|it| cluster.path(it));
    run(&["key", &key]).ok();
    run(&["key", &key]).fails(2, &["keep this key"]);
    run(&["key", &foreign]).ok();
    let signed = run(&["key", &reader, "--role", "read", "--signed-by", &key, "--json"]).ok();
    assert_eq!(signed.json()["role"], "read");
    (1..=2).for_each(|id| cluster.restart_with(id, &["--init", "--tls", &key]));
    cluster.restart_with(3, &["--init", "--witness", "--tls", &key]);

    Ran::of(cluster.command(&["put", "k", "v"]).env("RAFT_TLS", &key)).ok();
    assert_eq!(cluster.run(&["get", "k", "--tls", &reader]).ok().text(), "v\n");
    cluster.run(&["put", "k", "w", "--tls", &reader]).fails(1, &["needs the role write"]);
    cluster.run(&["backup", "--to", &cluster.path("backup"), "--tls", &key]).ok();

    if Command::new("curl").arg("--version").output().is_err() {
        return test_support::skip("curl is missing");
    }
    let address = cluster.http(1).to_owned();
    let curl = |host: &str, options: &[&str]| {
        let mut curl = Command::new("curl");
        curl.args(["--disable", "--silent", "--show-error", "--noproxy", "*", "--cacert", &reader]);
        curl.args(["--connect-to", &format!("::{address}")]).args(options);
        Ran::of(curl.arg(format!("https://{host}/v1/kv/k")))
    };
    // The node's own address, a published port of a container, and the name of a load balancer.
    for host in ["127.0.0.2", "127.0.0.1", "shop.test"] {
        assert_eq!(curl(host, &["--cert", &key]).ok().text(), "v");
    }
    assert_eq!(curl("shop.test", &["--cert", &reader]).ok().text(), "v");
    assert!(curl("shop.test", &[]).ok().text().contains("unauthenticated"));
    assert_eq!(curl("shop.test", &["--cert", &foreign]).text(), "");
    assert!(curl("shop.test", &["-H", "Authorization: Bearer a"]).text().contains("--http-tokens"));

    let browser = cluster.path("browser.crt");
    let certify = |hosts| run(&["key", &browser, "--browser", hosts, "--signed-by", &key]);
    certify("shop.test,").fails(2, &["no host name"]);
    certify("shop.test,127.0.0.2").ok();
    assert!(!std::fs::read_to_string(&browser).unwrap().contains("PRIVATE"));
    for (host, text) in [("shop.test", "v"), ("127.0.0.2", "v"), ("bank.test", "")] {
        assert_eq!(curl(host, &["--cacert", &browser, "--cert", &reader]).text(), text, "{host}");
    }
}

#[test]
fn text_of_a_key_in_the_place_of_its_path_is_not_shown() {
    let cluster = Cluster::new(PROGRAM, 1, &[]);
    run(&["key", &cluster.path("cluster.key")]).ok();
    let text = cluster.read("cluster.key");
    let secret = text.lines().nth(1).unwrap();
    let mut commands = [
        cluster.node_command(1, &["--init"]),
        cluster.command(&["status"]),
        cluster.command(&["status", "--tls", &text]),
        cluster.command(&["status", "--tls", secret]),
    ];
    for command in &mut commands {
        let ran = Ran::of(command.env("RAFT_TLS", &text));
        ran.fails_last(2, &["not shown"]);
        assert!(!ran.stderr.contains(secret), "{ran:?}");
    }
}

#[test]
#[cfg(unix)]
fn command_warns_once_of_a_key_that_all_could_read() {
    let dir = tempfile::tempdir_in("/tmp").unwrap();
    let key = dir.path().join("cluster.key").display().to_string();
    run(&["key", &key]).ok();
    test_support::open_to_all(dir.path());
    let cluster = Cluster::new(PROGRAM, 1, &[]);
    let warns = |()| {
        let ran = cluster.run(&["get", "k", "--timeout", "100ms", "--tls", &key]);
        ran.stderr.contains("warning: all users could read the key")
    };
    assert_eq!([(); 2].map(warns), [true, false]);
}

#[test]
#[cfg(target_os = "linux")]
fn key_can_come_from_a_pipe() {
    let mut cluster = Cluster::new(PROGRAM, 2, &[]);
    let key = cluster.path("cluster.key");
    run(&["key", &key]).ok();
    let piped = |command: Command| {
        let mut bash = Command::new("bash");
        bash.args(["-c", r#"RAFT_TLS=/dev/fd/3 exec "$@" 3< <(cat "$0")"#, &key, PROGRAM]);
        bash.args(command.get_args());
        bash.envs(command.get_envs().filter_map(|(name, value)| Some((name, value?))));
        bash
    };
    for id in [1, 2] {
        let mut node = piped(cluster.node_command(id, &["--init"]));
        cluster.spawn(id, &mut node);
    }
    Ran::of(&mut piped(cluster.command(&["put", "k", "v"]))).ok();
    Ran::of(&mut piped(cluster.command(&["status", "--check"]))).ok();
}
