//! A changed file takes effect only if a handshake with it succeeds, and holds back no other file.

use std::fs;
use std::path::PathBuf;

use raft_rsm::transport::Tls;
use raft_rsm::{NodeId, block_on};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, CustomExtension, DnType,
    ExtendedKeyUsagePurpose, IsCa, KeyPair, date_time_ymd,
};
use test_support::wait_until;

use super::authority::{Authority, certificate, expiring, numbered};
use super::secured::Secured;
use crate::logs::has_line;
use crate::sockets::Sockets;

const OWN_SERIAL: u64 = 1;
const STOLEN_SERIAL: u64 = 7;

/// A running node, and the certificate of a client that the tests revoke.
struct Node {
    site: Secured,
    tls: Tls,
    dir: PathBuf,
    stolen: Tls,
}

fn own() -> CertificateParams {
    numbered("raft://test/node/1", OWN_SERIAL)
}

impl Node {
    fn start(params: &CertificateParams) -> Node {
        let mut site = Secured::new(Sockets::Std, 0, 1);
        let tls = site.tls_with("node/1", params);
        site.start_with(1, tls.clone());
        let stolen = site.tls_with("stolen", &numbered("raft://test/read", STOLEN_SERIAL));
        Node { dir: site.folder("node/1"), site, tls, stolen }
    }

    /// Replaces a file in one step, so that the node never sees a part of it.
    fn write(&self, name: &str, text: &str) {
        fs::write(self.dir.join("new"), text).unwrap();
        fs::rename(self.dir.join("new"), self.dir.join(name)).unwrap();
    }

    fn revoke(&self, serials: &[u64]) {
        self.write("ca.crl", &self.site.authority.list(serials));
    }

    fn revoke_and_reload(&self, serials: &[u64]) {
        self.revoke(serials);
        self.tls.reload().unwrap();
    }

    /// Adds an authority to the trusted ones, and reloads the files.
    fn trust_too(&self, authority_pem: &str) {
        self.write("ca.crt", &(self.site.authority.0.pem() + authority_pem));
        self.tls.reload().unwrap();
    }

    #[track_caller]
    fn refuses(&self, file: &str, problem: &str) {
        let error = self.tls.reload().unwrap_err().to_string();
        assert!(error.contains(problem), "{error}");
        assert!(error.ends_with(&format!("(the change of {file} has no effect)")), "{error}");
        assert_eq!(self.site.status(1).reload_error.as_ref(), Some(&error));
        assert!(has_line(&["cannot use all", self.dir.to_str().unwrap(), file]));
        self.site.serves();
    }

    #[track_caller]
    fn locks_out_stolen(&self) {
        let error = block_on(self.site.client(self.stolen.clone()).status(NodeId(1))).unwrap_err();
        assert!(error.is_tls_refusal() && error.to_string().contains("revoked"), "{error}");
    }
}

#[test]
fn bad_list_leaves_earlier_list_in_use() {
    let node = Node::start(&own());
    node.revoke_and_reload(&[STOLEN_SERIAL]);
    for (list, problem) in [
        (Authority::new("first").list(&[]), "is not signed by the trusted authority"),
        (Authority::new("other").list(&[]), r#"instead of the list of "first""#),
        (node.site.authority.list(&[]).repeat(2), "two lists"),
        (node.site.authority.0.pem(), r#"contains "CERTIFICATE""#),
    ] {
        node.write("ca.crl", &list);
        node.refuses("ca.crl", problem);
        node.locks_out_stolen();
    }
    node.revoke(&[STOLEN_SERIAL]);
    wait_until("the end of the error", || node.site.status(1).reload_error.is_none());
}

/// The node's own handshake does not involve the second authority.
#[test]
fn lists_of_all_authorities_are_verified() {
    let node = Node::start(&own());
    let second = Authority::new("second");
    node.trust_too(&second.0.pem());
    node.write("ca.crl", &Authority::new("second").list(&[]));
    node.refuses("ca.crl", r#"the list of "second" is not signed"#);

    let lists = [&second, &Authority::new("unknown"), &node.site.authority];
    node.write("ca.crl", &lists.map(|authority| authority.list(&[STOLEN_SERIAL])).concat());
    node.tls.reload().unwrap();
    node.locks_out_stolen();
}

#[test]
fn list_cannot_lock_out_authority_of_the_same_name() {
    let node = Node::start(&own());
    node.trust_too(&Authority::new("first").0.pem());
    node.revoke(&[]);
    node.refuses("ca.crl", "two authorities have the name");
}

#[test]
fn list_that_revokes_the_node_itself_takes_effect() {
    let node = Node::start(&own());
    node.revoke_and_reload(&[OWN_SERIAL, STOLEN_SERIAL]);
    node.locks_out_stolen();
    assert!(has_line(&["others will refuse this node", "node 1 is revoked"]));
    node.site.authority.issue(&node.dir, &numbered("raft://test/node/1", 2));
    node.tls.reload().unwrap();
    node.site.serves();
}

#[test]
fn good_list_applies_beside_each_bad_certificate() {
    let changed = |change: fn(&mut CertificateParams)| {
        let mut params = own();
        change(&mut params);
        params
    };
    let mut policy = CustomExtension::from_oid_content(&[2, 5, 29, 32], vec![0x30, 0]);
    policy.set_criticality(true);
    let mut critical = own();
    critical.custom_extensions.push(policy);
    for (bad, problem) in [
        (critical, "certificatePolicies"),
        (numbered("raft://test/node/1", STOLEN_SERIAL), "is revoked"),
        (expiring(own(), -60), "has expired"),
        (changed(|own| own.not_before = date_time_ymd(3000, 1, 1)), "not valid yet"),
        (
            changed(|own| own.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth]),
            "purpose",
        ),
        (
            changed(|own| own.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth]),
            "purpose",
        ),
    ] {
        let node = Node::start(&own());
        node.revoke(&[STOLEN_SERIAL]);
        node.site.authority.issue(&node.dir, &bad);
        node.refuses("tls.crt", problem);
        node.locks_out_stolen();
    }
}

#[test]
fn good_files_apply_beside_bad_authorities() {
    for (authorities, problem) in [
        (Authority::new("other").0.pem(), "not signed by a trusted authority"),
        (Authority::new("first").0.pem(), "not signed by the trusted authority"),
        (String::new(), "PEM"),
    ] {
        let node = Node::start(&own());
        let renewed = expiring(own(), 3600);
        node.write("ca.crt", &authorities);
        node.revoke(&[STOLEN_SERIAL]);
        node.site.authority.issue(&node.dir, &renewed);
        node.refuses("ca.crt", problem);
        node.locks_out_stolen();
        let expiry = renewed.not_after.unix_timestamp().try_into();
        assert_eq!(Ok(node.site.status(1).expires_at_seconds), expiry);
    }
}

#[test]
fn renewal_applies_beside_bad_list() {
    let node = Node::start(&expiring(own(), -60));
    node.write("ca.crl", &Authority::new("first").list(&[]));
    node.site.authority.issue(&node.dir, &own());
    node.refuses("ca.crl", "is not signed by");
}

#[test]
fn all_files_can_move_to_another_authority_at_once() {
    let mut node = Node::start(&own());
    node.revoke_and_reload(&[]);
    node.site.authority = Authority::new("first");
    node.write("ca.crt", &node.site.authority.0.pem());
    node.revoke(&[]);
    node.site.authority.issue(&node.dir, &own());
    node.tls.reload().unwrap();
    node.site.serves();
}

#[test]
fn missing_folder_ends_no_revocation() {
    let node = Node::start(&own());
    node.revoke_and_reload(&[STOLEN_SERIAL]);
    fs::rename(&node.dir, node.site.folder("away")).unwrap();
    node.tls.reload().unwrap_err();
    node.locks_out_stolen();
}

#[test]
fn early_certificate_takes_effect_when_it_becomes_valid() {
    let node = Node::start(&own());
    let mut early = expiring(own(), 3600);
    early.not_before = expiring(own(), 2).not_after;
    node.site.authority.issue(&node.dir, &early);
    let expiry = early.not_after.unix_timestamp().try_into();
    wait_until("the reload", || Ok(node.site.status(1).expires_at_seconds) == expiry);
    node.site.serves();
}

#[test]
fn client_of_a_separate_authority_renews_its_certificate() {
    let node = Node::start(&own());
    let of_clients = Authority::new("clients");
    node.trust_too(&of_clients.0.pem());
    let dir = node.site.folder("stolen");
    let valid = certificate("raft://test/read");
    let expired = expiring(valid.clone(), -60);
    of_clients.issue(&dir, &expired);
    let tls = Tls::open(&dir).unwrap();
    for (params, is_taken) in [(&valid, true), (&valid, true), (&expired, false)] {
        of_clients.issue(&dir, params);
        assert_eq!(tls.reload().is_ok(), is_taken);
        block_on(node.site.client(tls.clone()).status(NodeId(1))).unwrap();
    }
}

#[test]
fn refused_authorities_end_no_revocation() {
    let node = Node::start(&own());
    let next = Authority::new("next");
    node.revoke_and_reload(&[STOLEN_SERIAL]);
    node.write("ca.crt", &next.0.pem());
    fs::remove_file(node.dir.join("ca.crl")).unwrap();
    node.refuses("ca.crt and ca.crl", "not signed by a trusted authority");
    node.locks_out_stolen();
    node.write("ca.crl", &next.list(&[]));
    node.refuses("ca.crt and ca.crl", "not signed by a trusted authority");
    node.locks_out_stolen();
    next.issue(&node.dir, &own());
    node.tls.reload().unwrap();
}

#[test]
fn nodes_that_trust_only_each_other_elect_a_leader() {
    let mut site = Secured::new(Sockets::Std, 0, 2);
    let authorities = [Authority::new("one"), Authority::new("two")];
    for (id, own, other) in [(1, 0, 1), (2, 1, 0)] {
        let dir = site.folder(&format!("node/{id}"));
        authorities[own].issue(&dir, &certificate(&format!("raft://test/node/{id}")));
        fs::write(dir.join("ca.crt"), authorities[other].0.pem()).unwrap();
        site.start_with(id, Tls::open(dir).unwrap());
    }
    wait_until("a leader", || site.nodes[&1].status().leader.is_some());
}

/// An authority with a key on P-521, and its list. Both are signed with ECDSA and SHA-512.
const P521_AUTHORITY: &str = "\
-----BEGIN CERTIFICATE-----
MIIB1jCCATigAwIBAgIUIsJ/nYppbJ1UCH6m0tuWKpqn8/8wCgYIKoZIzj0EAwQw
DzENMAsGA1UEAwwEcDUyMTAeFw0yNjEyMjYxMTI4NDdaFw0yNzAxMjUxMTI4NDda
MA8xDTALBgNVBAMMBHA1MjEwgZswEAYHKoZIzj0CAQYFK4EEACMDgYYABAHCWJXg
PvZQKPSjdcm99HRbJyVdzvtZaaKoCdtDxpilDcg3zd2VIceESnVgiRgleB3Y0bDm
vdJk6cc/AJ2IdPfAKgFptzVP+j60ILhDszhbOD3AMNQyC+wlXUNeOgwftWAK6hxR
QsWNnSjceEivMaVuo//oSBN5JZYmzbv1eytIXaU/46MvMC0wDAYDVR0TBAUwAwEB
/zAdBgNVHQ4EFgQUJR/QsfOcGw5Cffo0OSa0sbYo/fowCgYIKoZIzj0EAwQDgYsA
MIGHAkFIqoP/J937ntWWfJbAyQdbnsLJqMmQXMFX6Mfr7IuDy8B3Fh2XN+kI4G3m
L9Ad/0MqoGVVLkAOn8OZjgWB65IJqQJCAO5yzLU421zCskoz1FHIV7ydHoYzXHln
k6pWScXI8aHf35C3LcRUek9uDJ9tsNl9W1RyO5LhC1Vb99ORkuktw9hB
-----END CERTIFICATE-----
";
const P521_LIST: &str = "\
-----BEGIN X509 CRL-----
MIHrME4CAQEwCgYIKoZIzj0EAwQwDzENMAsGA1UEAwwEcDUyMRcNMjYxMjI2MTEy
ODQ3WhcNMjYxMjI3MTEyODQ3WqAOMAwwCgYDVR0UBAMCAQEwCgYIKoZIzj0EAwQD
gYwAMIGIAkIAvZvakZovd/tefKgfU7Tbz5QJ08IE6pemtPVVD0Xko8aYbFw/gKNE
3mVANmnnRaz0MOMax7CB1rjgY/UPiZMnZXMCQgE8Yb3Q0anKSo4bl0EekBPq+HOP
m+nq81vTsLPkxbI0ah1DsZG2LJwt93wAqG9U5BHANjClsh4vw7R8afFbKIpR4Q==
-----END X509 CRL-----
";

#[test]
fn list_of_authority_with_unsupported_key_only_warns() {
    let node = Node::start(&own());
    node.trust_too(P521_AUTHORITY);
    node.write("ca.crl", &(node.site.authority.list(&[STOLEN_SERIAL]) + P521_LIST));
    node.tls.reload().unwrap();
    node.locks_out_stolen();
    let warning = r#"the authority "p521" has a key on the curve P-521"#;
    assert!(has_line(&["ca.crl has a list", warning]));
    Tls::open(&node.dir).unwrap();
}

/// The list would lock out all clients of an intermediate authority of this name.
#[test]
fn reload_refuses_unsupported_list_of_unknown_authority() {
    let node = Node::start(&own());
    node.write("ca.crl", &(node.site.authority.list(&[]) + P521_LIST));
    let problem = r#"the list of "p521" is signed with ECDSA and SHA-512"#;
    node.refuses("ca.crl", problem);
    Tls::open(&node.dir).unwrap();
    assert!(has_line(&["ca.crl has a list", problem]));
}

#[cfg(unix)]
#[test]
fn dangling_link_leaves_earlier_list_in_use() {
    let node = Node::start(&own());
    node.revoke_and_reload(&[STOLEN_SERIAL]);
    std::os::unix::fs::symlink("missing", node.dir.join("link")).unwrap();
    fs::rename(node.dir.join("link"), node.dir.join("ca.crl")).unwrap();
    node.refuses("ca.crl", "No such file");
    node.locks_out_stolen();
}

#[test]
fn open_warns_of_list_of_unknown_authority() {
    let site = Secured::new(Sockets::Std, 0, 1);
    let dir = site.folder("read");
    site.authority.issue(&dir, &certificate("raft://test/read"));
    Authority::new("stray").revoke(&dir, STOLEN_SERIAL);
    Tls::open(dir).unwrap();
    assert!(has_line(&[r#"ca.crl has a list of "stray""#]));
}

/// The other side may have the intermediate authority in its `ca.crt`, and then ignores the root.
#[test]
fn untrusted_chain_may_have_unsupported_root() {
    let site = Secured::new(Sockets::Std, 0, 1);
    let dir = site.folder("read");
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, "intermediate");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let key = KeyPair::generate().unwrap();
    let root = Authority::new("p521");
    let intermediate = Authority(CertifiedIssuer::signed_by(params, key, &root.0).unwrap());
    intermediate.issue(&dir, &certificate("raft://test/read"));
    let own = fs::read_to_string(dir.join("tls.crt")).unwrap();
    fs::write(dir.join("tls.crt"), own + &intermediate.0.pem() + P521_AUTHORITY).unwrap();
    fs::write(dir.join("ca.crt"), site.authority.0.pem()).unwrap();
    Tls::open(dir).unwrap();
}
