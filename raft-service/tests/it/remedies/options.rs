//! Nodes with wrong options, wrong certificates, or too low a limit on open files.

use std::fs;
use std::process::Command;

use test_support::skip;

use crate::processes::Site;

#[test]
fn node_starts_with_the_options_that_errors_name() {
    let site = Site::new(1);
    // The name of this machine may end with an ordinal, but hardly with that of this id.
    let list = format!("7001={}", site.addresses[0]);
    let node =
        |options| site.service(&format!("node --auto --data node1 --cluster {list}{options}"));
    let (code, _, error) = site.run(node("").env("HOSTNAME", "laptop"), "");
    let remedy = "use --id, or a host name from the list or with an ordinal";
    assert!(code == 2 && (error.contains(remedy) || error.contains("is not in the")), "{error}");
    site.fails(&mut node(" --id 7001 --heartbeat-ms 400"), 2, "must be at least twice");
    for (host, options) in [
        ("laptop", " --id 7001 --heartbeat-ms 400 --election-timeout-ms 800"),
        ("127.0.0.1", ""),
        ("kv-7000", ""),
    ] {
        let _node = site.start("node", node(options).env("HOSTNAME", host));
        site.wait_for("node.out", "ready");
        let line = format!("propose 5 --idempotency-key k --timeout 60s --cluster {list}");
        assert_eq!(site.json(&mut site.service(&line)), 5);
    }
}

#[test]
#[cfg_attr(not(unix), ignore = "it needs ulimit")]
fn node_starts_with_the_named_limit_on_open_files() {
    let site = Site::with_sole_voter(1);
    let with_limit = |limit: usize| {
        let node = site.node(1, &format!("--cluster {}", site.list(1)));
        let mut shell = Command::new("sh");
        shell.arg("-c").arg(format!("ulimit -n {limit}; exec \"$0\" \"$@\""));
        shell.arg(node.get_program()).args(node.get_args()).current_dir(site.path(""));
        shell.envs(node.get_envs().filter_map(|(name, value)| Some((name, value?))));
        shell
    };
    site.fails(&mut with_limit(63), 2, "at least 64; raise the limit on open files");
    site.serves(&mut with_limit(64));
}

#[test]
fn node_starts_with_the_certificate_that_errors_name() {
    let site = Site::with_sole_voter(2);
    let list = site.list(2);
    site.json(&mut site.raftctl(&format!("certs --cluster {list} --out certs --json")));
    site.json(&mut site.raftctl("certs --out certs --revoke write --json"));
    let node = |options| {
        let mut command = site.node(1, &format!("--cluster {list}{options}"));
        command.env("RAFT_TLS", "certs/operator");
        command
    };
    let serves = |options| {
        let _node = site.start("node1", &mut node(options));
        site.wait_for("node1.out", "ready");
        site.wait_for_total(&format!("{} --tls certs/read", site.addresses[0]));
    };
    site.fails(&mut node(""), 2, "set --tls to the folder of node 1, such as certs/node1");
    site.fails(&mut node(" --tls certs"), 2, "a folder with tls.crt, tls.key and ca.crt");
    site.fails(node(" --tls-accept-plain").env_remove("RAFT_TLS"), 2, "needs --tls");
    serves(" --tls certs/node1 --tls-accept-plain");

    if Command::new("openssl").arg("version").output().is_err() {
        return skip("openssl is missing");
    }
    let convert = |name: &str, line: &str| {
        let file = site.path("certs/node1").join(name);
        let converted = site.path("converted");
        let mut openssl = Command::new("openssl");
        openssl.args(line.split(' ')).arg("-in").arg(&file).arg("-out").arg(&converted);
        let (code, _, error) = site.run(&mut openssl, "");
        assert_eq!(code, 0, "{line}: {error}");
        fs::rename(converted, file).unwrap();
    };
    convert("tls.key", "pkey -aes128 -passout pass:word");
    site.fails(&mut node(" --tls certs/node1"), 2, "remove its password with `openssl pkey`");
    convert("tls.key", "pkey -passin pass:word");
    for (name, tool) in [("tls.key", "pkey"), ("tls.crt", "x509"), ("ca.crl", "crl")] {
        convert(name, &format!("{tool} -outform DER"));
        site.fails(&mut node(" --tls certs/node1"), 2, &format!("`openssl {tool} -inform DER`"));
        convert(name, &format!("{tool} -inform DER"));
    }
    serves(" --tls certs/node1");
}
