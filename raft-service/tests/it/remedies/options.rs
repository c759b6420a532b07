//! Nodes with wrong options, wrong certificates, or too low a limit on open files.

use std::fs;
use std::process::Command;

use test_support::{ProcessCluster, Ran, skip};

use super::{serves, wait_for_total, with_sole_voter};
use crate::processes::{Programs, Run, ready_line, start};

#[test]
fn node_starts_with_the_options_that_errors_name() {
    let mut site = ProcessCluster::with_directories(1);
    // The name of this machine may end with an ordinal, but hardly with that of this id.
    site.members = format!("7001={}", site.address(1));
    let node = |site: &ProcessCluster, options| {
        site.service(&format!("node --auto --data node1{options}"))
    };
    let error = node(&site, "").env("HOSTNAME", "laptop").fails(2, "").stderr;
    let remedy = "use --id, or a host name from the list or with an ordinal";
    assert!(error.contains(remedy) || error.contains("is not in the"), "{error}");
    node(&site, " --id 7001 --heartbeat-ms 400").fails(2, "must be at least twice");
    for (host, options) in [
        ("laptop", " --id 7001 --heartbeat-ms 400 --election-timeout-ms 800"),
        ("127.0.0.1", ""),
        ("kv-7000", ""),
    ] {
        site.spawn(1, node(&site, options).env("HOSTNAME", host));
        ready_line(site.node(1));
        assert_eq!(site.service("propose 5 --idempotency-key k").json(), 5);
        site.kill(1);
    }
}

#[test]
#[cfg_attr(not(unix), ignore = "it needs ulimit")]
fn node_starts_with_the_named_limit_on_open_files() {
    let mut site = with_sole_voter(1);
    let node = site.node_command(1, "");
    let dir = site.dir().to_owned();
    let with_limit = |limit: usize| {
        let mut shell = Command::new("sh");
        shell.arg("-c").arg(format!("ulimit -n {limit}; exec \"$0\" \"$@\""));
        shell.arg(node.get_program()).args(node.get_args()).current_dir(&dir);
        shell.envs(node.get_envs().filter_map(|(name, value)| Some((name, value?))));
        shell
    };
    with_limit(63).fails(2, "at least 64; raise the limit on open files");
    serves(&mut site, with_limit(64));
}

#[test]
fn node_starts_with_the_certificate_that_errors_name() {
    let mut site = with_sole_voter(2);
    site.raftctl("certs --out certs --json").json();
    site.raftctl("certs --out certs --revoke write --json").env_remove("RAFT_CLUSTER").json();
    let node = |site: &ProcessCluster, options: &str| {
        let mut command = site.node_command(1, options);
        command.env("RAFT_TLS", "certs/operator");
        command
    };
    let serves = |site: &mut ProcessCluster, options| {
        let command = node(site, options);
        start(site, 1, command);
        wait_for_total(site, 1, "--tls certs/read");
        site.kill(1);
    };
    node(&site, "").fails(2, "set --tls to the folder of node 1, such as certs/node1");
    node(&site, "--tls certs").fails(2, "a folder with tls.crt, tls.key and ca.crt");
    node(&site, "--tls-accept-plain").env_remove("RAFT_TLS").fails(2, "needs --tls");
    serves(&mut site, "--tls certs/node1 --tls-accept-plain");

    if Command::new("openssl").arg("version").output().is_err() {
        return skip("openssl is missing");
    }
    let convert = |name: &str, line: &str| {
        let file = site.dir().join("certs/node1").join(name);
        let converted = site.path("converted");
        let mut openssl = Command::new("openssl");
        openssl.args(line.split(' ')).arg("-in").arg(&file).arg("-out").arg(&converted);
        Ran::of(&mut openssl).ok();
        fs::rename(converted, file).unwrap();
    };
    convert("tls.key", "pkey -aes128 -passout pass:word");
    node(&site, "--tls certs/node1").fails(2, "remove its password with `openssl pkey`");
    convert("tls.key", "pkey -passin pass:word");
    for (name, tool) in [("tls.key", "pkey"), ("tls.crt", "x509"), ("ca.crl", "crl")] {
        convert(name, &format!("{tool} -outform DER"));
        node(&site, "--tls certs/node1").fails(2, &format!("`openssl {tool} -inform DER`"));
        convert(name, &format!("{tool} -inform DER"));
    }
    serves(&mut site, "--tls certs/node1");
}
