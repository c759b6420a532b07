//! Tests of the commands `certs` and `token`, and of nodes and clients with `--tls`.
//!
//! Tests start in alphabetical order. Some of these wait for ten seconds, so the module has an early name.

mod openssl;

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::process::Command;

use test_support::http::{self, Response};
use test_support::{Browser, Ran, eventually, wait_until};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned, crypto};

use crate::process::{Cluster, PROGRAM, run, start_cluster};
use crate::witness::{self, WITNESS};

type Https = BufReader<StreamOwned<ClientConnection, TcpStream>>;

/// A folder that `kv-example certs` has filled.
struct Certs(tempfile::TempDir);

impl Certs {
    fn new() -> Certs {
        let certs = Certs(tempfile::tempdir().unwrap());
        certs.change(&["--cluster", "1=127.0.0.1:1,2=127.0.0.1:2,3=127.0.0.1:3"]).ok();
        fs::write(certs.path("tokens"), "").unwrap();
        certs
    }

    fn path(&self, name: &str) -> String {
        self.0.path().join(name).display().to_string()
    }

    fn change(&self, options: &[&str]) -> Ran {
        run(&[&["certs", "--out", &self.path("")], options].concat())
    }

    fn token(&self, role: &str) -> String {
        run(&["token", "--file", &self.path("tokens"), "--role", role])
            .ok()
            .text()
            .trim()
            .to_owned()
    }

    /// Returns when the cluster has a leader.
    fn cluster(&self, count: usize) -> Cluster {
        let files = ["--tls", &self.path("node{id}"), "--http-tokens", &self.path("tokens")];
        let options = [&files[..], &["--http", "127.0.0.1:0"]].concat();
        let cluster = start_cluster(count, &options);
        self.run(&cluster, "read", &["scan"]).ok();
        cluster
    }

    fn run(&self, cluster: &Cluster, folder: &str, args: &[&str]) -> Ran {
        cluster.run(&[args, &["--tls", &self.path(folder)]].concat())
    }

    /// Sends a request over HTTPS. `proof` authenticates the client: it is a token, the folder of a
    /// certificate, or empty.
    fn send(&self, node: &str, proof: &str, method: &str, path: &str) -> Https {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(self.path("ca.crt")).unwrap()).unwrap();
        #[allow(deprecated, reason = "the node uses ring too")]
        let config = ClientConfig::builder_with_provider(crypto::ring::default_provider().into())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots);
        let dir = self.0.path().join(proof);
        let config = match CertificateDer::from_pem_file(dir.join("tls.crt")) {
            Ok(own) => config
                .with_client_auth_cert(
                    vec![own],
                    PrivateKeyDer::from_pem_file(dir.join("tls.key")).unwrap(),
                )
                .unwrap(),
            Err(_) => config.with_no_client_auth(),
        };
        let tls = ClientConnection::new(config.into(), "127.0.0.1".try_into().unwrap()).unwrap();
        let mut stream = StreamOwned::new(tls, http::connect(node));
        let bearer = format!("Bearer {proof}");
        let header = proof.starts_with("kv_").then_some(("authorization", &*bearer));
        stream.write_all(&http::request(node, method, path, header.as_slice(), b"")).unwrap();
        BufReader::new(stream)
    }

    fn ask(&self, node: &str, proof: &str, method: &str, path: &str) -> Response {
        http::read(&mut self.send(node, proof, method, path))
    }
}

#[test]
fn commands_need_a_certificate_with_their_role() {
    let certs = Certs::new();
    let mut cluster = certs.cluster(3);
    certs.run(&cluster, "write", &["put", "k", "v"]).ok();
    certs.run(&cluster, "write", &["lease", "grant", "--ttl", "5"]).ok();
    let get = Ran::of(cluster.command(&["get", "k"]).env("RAFT_TLS", certs.path("read")));
    assert_eq!(get.ok().text(), "v\n");

    // The command must not wait for this deadline.
    cluster.run(&["get", "k", "--timeout", "600"]).fails(2, &["requires TLS"]);
    for args in [&["put", "k", "w"][..], &["delete", "k"], &["lease", "revoke", "1"]] {
        certs.run(&cluster, "read", args).fails(1, &["needs the role write"]);
    }
    for args in [&["transfer"][..], &["remove", "--id", "3"], &["snapshot"]] {
        certs.run(&cluster, "write", args).fails(1, &["needs the role operator"]);
    }

    certs.change(&["--cluster", "4=127.0.0.1:4"]).ok();
    let address = cluster.join(4, "--join");
    certs.run(&cluster, "operator", &["add", "--id", "4", "--address", &address]).ok();
    assert_eq!(certs.run(&cluster, "read", &["status"]).ok().text().matches("required").count(), 4);
}

#[test]
#[cfg_attr(windows, ignore = "it needs signals")]
fn running_node_takes_renewed_and_revoked_certificates() {
    let certs = Certs::new();
    let mut cluster = certs.cluster(1);
    certs.change(&["--client", "alice=write"]).ok();
    fs::rename(certs.path("alice"), certs.path("stolen")).unwrap();
    certs.change(&["--renew", "--days", "1"]).ok();
    cluster.node(1).signal("HUP");
    cluster.node(1).logs(&["SIGHUP"]);
    let status = certs.run(&cluster, "stolen", &["status"]).ok();
    assert!(status.stderr.contains("node 1 has a certificate that expires in 2"), "{status:?}");

    certs.change(&["--revoke", "alice"]).ok();
    for folder in ["alice", "stolen"] {
        eventually("the refusal", || {
            certs.run(&cluster, folder, &["status"]).stderr.find("is revoked")
        });
    }
    fs::remove_dir_all(certs.path("alice")).unwrap();
    certs.change(&["--client", "alice=read"]).ok();
    certs.run(&cluster, "alice", &["scan"]).ok();
}

#[test]
fn commands_do_not_report_a_refusal_as_silence() {
    let certs = Certs::new();
    let foreign = Certs::new();
    let mut cluster = certs.cluster(3);
    let list = cluster.members.clone();
    let tls = foreign.path("operator");
    let third = list.rsplit('=').next().unwrap();
    let data = certs.path("data");
    let backup = certs.path("backup");
    let commands: [&[&str]; 7] = [
        &["status"],
        &["members"],
        &["snapshot"],
        &["get", "k", "--timeout", "600"],
        &["remove", "--id", "3", "--timeout", "600"],
        &["add", "--id", "3", "--address", third],
        &["node", "--id", "3", "--join", "--data", &data, "--listen", "127.0.0.1:0"],
    ];
    let names_refusal = |ran: &Ran| {
        assert!(ran.stderr.contains("not signed by"), "{ran:?}");
        for wrong in ["reach", "answer", "in time", "start the node"] {
            assert!(!ran.stderr.contains(wrong), "{ran:?}");
        }
    };
    // Some of the commands try for several seconds, so all of them run at the same time.
    std::thread::scope(|scope| {
        for command in commands {
            let args = [command, &["--cluster", &list, "--tls", &tls]].concat();
            scope.spawn(move || names_refusal(&run(&args)));
        }
    });
    let first = cluster.data(1).display().to_string();
    let unconfirmed = run(&["backup", "--data", &first, "--to", &backup, "--tls", &tls]);
    names_refusal(&unconfirmed);
    assert_eq!(unconfirmed.code, Some(1));

    cluster.kill(3);
    fs::remove_dir_all(certs.path("node3")).unwrap();
    fs::rename(foreign.path("node3"), certs.path("node3")).unwrap();
    cluster.restart(3);
    for command in ["status", "members"] {
        let ran = certs.run(&cluster, "read", &[command, "--timeout", "60"]).ok();
        assert_eq!(ran.text().matches("TLS refusal").count(), 1, "{ran:?}");
        names_refusal(&ran);
    }
}

#[test]
fn certs_have_p256_keys() {
    let certs = Certs::new();
    let key = rcgen::KeyPair::from_pem(&fs::read_to_string(certs.path("node1/tls.key")).unwrap());
    assert_eq!(key.unwrap().algorithm(), &rcgen::PKCS_ECDSA_P256_SHA256);
}

#[test]
fn revocation_keeps_list_of_another_authority() {
    let old = Certs::new();
    let new = Certs::new();
    old.change(&["--revoke", "read"]).ok();
    let list = fs::read_to_string(old.path("node1/ca.crl")).unwrap();
    fs::write(new.path("node1/ca.crl"), &list).unwrap();
    fs::write(new.path("node2/ca.crl"), format!("\u{feff}{list}")).unwrap();
    for folder in ["read", "write"] {
        new.change(&["--revoke", folder]).ok();
    }
    for file in ["node1/ca.crl", "node2/ca.crl"] {
        let both = fs::read_to_string(new.path(file)).unwrap();
        assert!(both.contains(&list) && both.matches("-----BEGIN").count() == 2, "{both}");
    }
}

#[test]
fn wrong_tls_options_are_explained() {
    let certs = Certs::new();
    certs.change(&["--client", "../x=read"]).fails(2, &["expected a name"]);
    certs.change(&["--client", "x=root"]).fails(2, &["read, write or operator"]);
    certs.change(&["--client", "node1=read"]).fails(2, &["another owner"]);
    certs.change(&["--revoke", "node9"]).fails(2, &["node1, node2"]);
    certs.change(&["--name", "other"]).fails(2, &["belongs to the cluster"]);
    certs.change(&["--cluster", "1=0.0.0.0:1"]).fails(2, &["no certificate can name"]);
    fs::remove_file(certs.path("authority.json")).unwrap();
    certs.change(&["--cluster", "1=127.0.0.1:1"]).fails(2, &["restore this file"]);

    let cluster = Cluster::new(PROGRAM, 1, &["--init"]);
    let node = |options: &[&str]| cluster.refused_start(1, options);
    node(&["--tls", &certs.path("")]).fails(2, &["tls.crt"]);
    node(&["--tls-accept-plain"]).fails(2, &["needs --tls"]);
    node(&["--http", "127.0.0.1:0", "--http-tokens", "tokens"]).fails(2, &["needs --tls"]);
}

#[test]
fn https_takes_roles_from_tokens_and_certificates() {
    let certs = Certs::new();
    let reader = certs.token("read");
    let writer = certs.token("write");
    let stored = fs::read_to_string(certs.path("tokens")).unwrap();
    assert!(!stored.contains(&reader[3..]), "{stored}");
    let cluster = certs.cluster(1);
    let node = cluster.http(1);
    for (reader, writer) in [(&*reader, &*writer), ("read", "write")] {
        for (method, path) in [("PUT", "/v1/kv/k"), ("DELETE", "/v1/kv/k"), ("POST", "/v1/leases")]
        {
            certs.ask(node, reader, method, path).fails(403, "forbidden");
        }
        certs.ask(node, writer, "PUT", "/v1/kv/k").is(201);
        certs.ask(node, reader, "GET", "/v1/kv/k").is(200);
        certs.ask(node, writer, "DELETE", "/v1/kv/k").is(204);
    }
    for path in ["/v1/kv", "/v1/watch", "/v1/status", "/metrics", "/healthz/../metrics"] {
        assert_eq!(certs.ask(node, "", "GET", path).is(401).header("www-authenticate"), "Bearer");
        certs.ask(node, "kv_wrong", "GET", path).fails(401, "unauthenticated");
        http::get(node, path).fails(403, "tls-required");
    }
    certs.ask(node, "", "GET", "/readyz").is(200);
    http::get(node, "/healthz").is(200);

    cluster.run(&["status"]).fails(2, &["requires TLS"]);
    let metrics = certs.ask(node, &reader, "GET", "/metrics").is(200);
    for line in [
        r#"kv_http_access_refused_total{reason="forbidden"} 6"#,
        r#"raft_tls_refused_total{reason="plain"} 1"#,
        "raft_tls_required 1",
        r#"raft_transport_events_total{event="accepted"}"#,
    ] {
        assert!(metrics.text().contains(line), "{}", metrics.text());
    }
}

#[test]
fn https_logs_each_cause_of_a_refusal() {
    let certs = Certs::new();
    let mut cluster = certs.cluster(1);
    for (proof, line) in [("", "needs a client certificate"), ("kv_wrong", "token is unknown")] {
        for _ in 0..20 {
            certs.ask(cluster.http(1), proof, "GET", "/v1/kv").fails(401, "unauthenticated");
        }
        cluster.node(1).logs(&[line]);
    }
}

#[test]
fn revocation_ends_open_watches() {
    let certs = Certs::new();
    let cluster = certs.cluster(1);
    let node = cluster.http(1);
    let token = certs.token("read");
    wait_until("the new token", || certs.ask(node, &token, "GET", "/v1/kv").status == 200);
    let mut watches = [
        certs.send(node, "", "GET", &format!("/v1/watch?access_token={token}")),
        certs.send(node, "read", "GET", "/v1/watch"),
    ];
    for watch in &mut watches {
        http::read_head(watch).is(200);
    }
    fs::write(certs.path("tokens"), "a mistake").unwrap();
    certs.change(&["--revoke", "read"]).ok();
    for watch in &mut watches {
        wait_until("the end of the watch", || {
            watch.read_line(&mut String::new()).unwrap_or(0) == 0
        });
    }
}

#[test]
fn page_over_https_needs_a_valid_token() {
    // The browser does not know the authority of this test.
    let Some(browser) = Browser::with(&["--ignore-certificate-errors"]) else { return };
    let certs = Certs::new();
    let token = certs.token("read");
    let cluster = certs.cluster(2);
    browser.open(&format!("https://{}/", cluster.http(1)));
    for (prompt, token) in [("needs a token", "wrong"), ("unknown or revoked", &token)] {
        browser.shows("form", prompt);
        browser.evaluate(&format!("document.querySelector('[type=password]').value = '{token}'"));
        browser.evaluate("document.querySelector('form').requestSubmit()");
    }
    browser.shows("#voters", "2 of 2");
    browser.open(&format!("https://{}/", cluster.http(1)));
    fs::write(certs.path("node2/tls.key"), "").unwrap();
    browser.shows("#warnings", "Node 2 cannot use its changed TLS files");
    fs::write(certs.path("tokens"), "").unwrap();
    browser.shows("form", "refuses this token");
}

#[test]
fn stalled_handshakes_displace_no_http_client() {
    let certs = Certs::new();
    let cluster = start_cluster(
        1,
        &["--tls", &certs.path("node1"), "--http", "127.0.0.1:0", "--http-connections-max", "16"],
    );
    let node = cluster.http(1);
    let mut idle = BufReader::new(http::connect(node));
    for _ in 0..3 {
        idle.get_mut().write_all(b"GET /healthz HTTP/1.1\r\nhost: x\r\n\r\n").unwrap();
        http::read(&mut idle).is(200);
        let stalled = std::iter::repeat_with(|| http::connect(node)).take(40);
        let _stalled: Vec<_> =
            stalled.inspect(|mut stream| stream.write_all(&[22, 3, 1]).unwrap()).collect();
        certs.ask(node, "read", "GET", "/v1/status").is(200);
    }
}

#[test]
fn node_in_transition_serves_both_and_says_so() {
    let certs = Certs::new();
    let mut cluster = start_cluster(1, &["--http", "127.0.0.1:0"]);
    cluster.run(&["put", "k", "v"]).ok();
    assert!(!cluster.node(1).logged().contains("TLS"));
    cluster.restart_with(1, &["--tls", &certs.path("node1"), "--tls-accept-plain"]);
    certs.run(&cluster, "read", &["get", "k"]).ok();
    http::get(cluster.http(1), "/v1/kv/k").is(200);
    // The client first opens a connection to ask for the cluster id. The node may still count that
    // connection.
    let status = eventually("one plain connection", || {
        Some(cluster.run(&["status"]).ok()).filter(|status| status.stderr.contains("and has 1 now"))
    });
    assert!(status.text().contains("optional"), "{status:?}");
}

#[test]
#[cfg_attr(windows, ignore = "it needs a Unix shell")]
fn openssl_commands_of_the_manual_work() {
    if !openssl::has_openssl() {
        return;
    }
    let manual = include_str!("../../../docs/tls.md");
    let script = manual.split("```").find(|block| block.contains("openssl req")).unwrap();
    let script = script.trim_start_matches("sh").replace("10.0.0.1", "127.0.0.1");
    let certs = Certs(tempfile::tempdir().unwrap());
    Ran::of(Command::new("sh").args(["-ec", &script]).current_dir(certs.path(""))).ok();
    let cluster = start_cluster(1, &["--tls", &certs.path("node1")]);
    certs.run(&cluster, "alice", &["put", "k", "v"]).ok();
}

#[test]
fn witness_asks_the_full_nodes_with_its_certificate() {
    let certs = Certs::new();
    let tls = ["--tls", &certs.path("node{id}")];
    let mut cluster = Cluster::new(PROGRAM, 3, &[&tls[..], &witness::OPTIONS].concat());
    (1..=2).for_each(|id| cluster.restart_with(id, &["--init"]));
    cluster.restart_with(WITNESS, &["--init", "--witness"]);
    let value = "x".repeat(30_000);
    // A witness stores its second stub only after the full nodes have confirmed the first.
    let mut stubs = BTreeSet::new();
    wait_until("two stubs", || {
        certs.run(&cluster, "write", &["put", "k", &value]).ok();
        let statuses = certs.run(&cluster, "read", &["status", "--json"]).json();
        stubs.extend(statuses[WITNESS - 1]["snapshot"]["index"].as_u64());
        stubs.len() >= 2
    });
}
