//! Files from OpenSSL work, or are refused with their true reason and a remedy.

use std::process::Command;
use std::thread;

use raft_rsm::transport::Tls;
use test_support::{Ran, eventually};

use super::Certs;
use crate::process::{Cluster, PROGRAM, start_cluster};

/// Shell functions that work in the current folder.
const FUNCTIONS: &str = r#"
key() { file=$1; shift; openssl genpkey -out $file.key -algorithm "$@"; }
curve() { file=$1 name=$2; shift 2; key $file EC -pkeyopt ec_paramgen_curve:$name "$@"; }
rsa() { key $1 RSA -pkeyopt rsa_keygen_bits:$2; }
new() { file=$1; shift; test -f $file.key || curve $file P-256
  openssl req -x509 -key $file.key -subj /CN=$file -out $file.crt "$@"; }
sub() { new sub -CA ca.crt -CAkey ca.key "$@"; by=sub; }
leaf() { test -f ca.crt || new ca
  new tls -CA ${by:-ca}.crt -CAkey ${by:-ca}.key -addext basicConstraints=CA:FALSE \
    -addext subjectAltName=URI:raft://shop/node/1,IP:127.0.0.1 "$@"; }
list() { touch index; echo 01 > number
  printf '[ca]\ndefault_ca=c\n[c]\ndatabase=index\ndefault_crl_days=1\ndefault_md=sha256\n%b\n' \
    "${settings-crlnumber=number}" > ca.cnf
  openssl ca -config ca.cnf -gencrl -cert ${by:-ca}.crt -keyfile ${by:-ca}.key -out list "$@"; mv list ca.crl; }
convert() { file=$1; shift; openssl "$@" -in $file -out converted; mv converted $file; }
"#;

pub(super) fn has_openssl() -> bool {
    let version = Command::new("openssl").arg("version").output();
    let is_found = version.is_ok_and(|version| version.stdout.starts_with(b"OpenSSL 3"));
    if !is_found {
        test_support::skip("OpenSSL 3 is not on the PATH");
    }
    is_found
}

fn change(folder: &Certs, script: &str) {
    let script = format!("{FUNCTIONS}{script}");
    Ran::of(Command::new("sh").args(["-ec", &script]).current_dir(folder.path(""))).ok();
}

fn folder(script: &str) -> Certs {
    let folder = Certs(tempfile::tempdir().unwrap());
    change(&folder, script);
    folder
}

/// Each case is a script, the file that the error must name, and the problem.
const REFUSED: &[(&str, &str, &str)] = &[
    ("curve tls P-521; leaf", "tls.crt", "curve P-521"),
    ("curve tls secp256k1; leaf", "tls.crt", "curve secp256k1"),
    ("curve tls P-256 -pkeyopt ec_param_enc:explicit; leaf", "tls.crt", "explicit curve"),
    ("curve tls P-256; convert tls.key ec -conv_form compressed; leaf", "tls.crt", "compressed"),
    ("key tls ED448; leaf", "tls.crt", "Ed448"),
    ("rsa tls 1024; leaf", "tls.crt", "RSA key of 1024 bits"),
    ("key tls RSA-PSS -pkeyopt rsa_keygen_bits:1024; leaf", "tls.crt", "type RSA-PSS"),
    ("leaf -sha512", "tls.crt", "ECDSA and SHA-512"),
    ("leaf -sha1", "tls.crt", "ECDSA and SHA-1"),
    ("curve ca P-521; leaf", "tls.crt", r#"authority "ca" has a key on the curve P-521"#),
    ("rsa ca 1024; leaf", "tls.crt", r#"authority "ca" has an RSA key of 1024 bits"#),
    (
        "rsa ca 2048; leaf -sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:20",
        "tls.crt",
        "salt",
    ),
    ("leaf -addext certificatePolicies=critical,1.2.3", "tls.crt", "extension certificatePolicies"),
    ("leaf -addext 1.2.3.4=critical,DER:0500", "tls.crt", "critical extension 1.2.3.4"),
    ("leaf -addext extendedKeyUsage=clientAuth", "tls.crt", "needs serverAuth"),
    ("new ca -addext 'nameConstraints=permitted;URI:shop'; leaf", "tls.crt", "name constraints"),
    ("new ca; sub -sha512; leaf; cat sub.crt >> tls.crt", "tls.crt", r#""sub" is signed with"#),
    (
        "new ca; sub -addext policyConstraints=critical,inhibitPolicyMapping:0; leaf; cat sub.crt >> tls.crt",
        "tls.crt",
        r#""sub" has the critical extension policyConstraints"#,
    ),
    ("leaf; curve tls P-256", "tls.key", "does not match"),
    ("leaf; curve tls P-521", "tls.key", "not supported"),
    ("leaf; convert tls.key pkey -aes128 -passout pass:word", "tls.key", "encrypted"),
    ("leaf; convert tls.key ec -aes128 -passout pass:word", "tls.key", "encrypted"),
    ("leaf; convert tls.key pkey -outform DER", "tls.key", "openssl pkey -inform DER"),
    ("leaf; convert ca.crt x509 -outform DER", "ca.crt", "openssl x509 -inform DER"),
    ("leaf; openssl req -new -key tls.key -subj /CN=a -out tls.crt", "tls.crt", "REQUEST"),
    ("leaf; list -md sha512", "ca.crl", "ECDSA and SHA-512"),
    ("leaf; settings=; list", "ca.crl", "version 1"),
    (
        r"leaf; settings='crl_extensions=e\n[e]\n1.2.3.4=critical,DER:0500'; list",
        "ca.crl",
        "critical extension",
    ),
    (
        "new ca; sub -addext keyUsage=keyCertSign; leaf; cat sub.crt >> tls.crt; list",
        "tls.crt",
        "cRLSign",
    ),
];

#[test]
#[cfg_attr(windows, ignore = "it needs a Unix shell")]
fn unusable_files_are_refused_with_reason_and_remedy() {
    if !has_openssl() {
        return;
    }
    // Each refusal waits for a moment, so the cases overlap.
    thread::scope(|scope| {
        for (script, file, problem) in REFUSED {
            let folder = folder(script);
            scope.spawn(move || {
                let error = Tls::open(folder.path("")).expect_err(script).to_string();
                let text = error.strip_prefix(&folder.path(file)).unwrap_or_default();
                assert!(text.contains(problem) && text.contains("; "), "{script}: {error}");
                assert!(text.len() < 220, "{script}: {error}");
            });
        }
    });
}

#[test]
#[cfg_attr(windows, ignore = "it needs a Unix shell")]
fn supported_keys_and_chains_in_any_order_work() {
    if !has_openssl() {
        return;
    }
    for script in [
        "new ca -sha512; sub; leaf; cat ca.crt sub.crt tls.crt > all; mv all tls.crt; list",
        "curve ca P-384; key tls ED25519; leaf -sha384 -addext certificatePolicies=1.2.3; list",
        "rsa ca 2048; cp ca.key tls.key; leaf -sha512; list -md sha512",
    ] {
        let folder = folder(script);
        let cluster = start_cluster(1, &["--tls", &folder.path("")]);
        folder.run(&cluster, "", &["scan"]).ok();
    }
}

#[test]
#[cfg_attr(windows, ignore = "it needs a Unix shell")]
fn node_with_peers_stops_only_for_final_problem() {
    if !has_openssl() {
        return;
    }
    for (script, problem, is_final) in [
        ("new ca; sub; leaf", "append any intermediate certificates", false),
        ("leaf -addext extendedKeyUsage=serverAuth", "needs serverAuth and clientAuth", true),
    ] {
        let folder = folder(script);
        let tls = folder.path("");
        if is_final {
            let pair = Cluster::new(PROGRAM, 2, &["--init", "--tls", &tls]);
            pair.refused_start(1, &[]).fails(2, &["tls.crt", problem]);
        }
        // Clients may trust another authority, and a single node dials no other node.
        let mut single = start_cluster(1, &["--tls", &tls]);
        single.node(1).logs(&[problem]);
    }
}

#[test]
#[cfg_attr(windows, ignore = "it needs a Unix shell")]
fn running_node_explains_unsupported_signatures() {
    if !has_openssl() {
        return;
    }
    let folder = folder("leaf; mkdir client; cp ca.crt tls.* client");
    let mut cluster = start_cluster(1, &["--tls", &folder.path(""), "--http", "127.0.0.1:0"]);
    change(&folder, "list -md sha512");
    eventually("the metric", || {
        let metrics = folder.ask(cluster.http(1), "client", "GET", "/metrics").is(200);
        metrics.text().find("raft_tls_reload_failed 1")
    });
    let status = folder.run(&cluster, "client", &["status"]).ok();
    assert!(status.stderr.contains("is signed with ECDSA and SHA-512"), "{status:?}");

    // This client is another program, so it does not check its own certificate.
    change(&folder, "cp ca.key client; cd client; leaf -sha1");
    let address = cluster.address(1).to_owned();
    for (port, line) in [(cluster.http(1).to_owned(), "HTTP access"), (address, "unsupported")] {
        let _connection = folder.send(&port, "client", "GET", "/");
        cluster.node(1).logs(&[line, "ECDSA and SHA-1"]);
    }
}
