//! Each test gives a node unusable TLS files, and follows the advice of the error.

use std::fs;

use raft_rsm::transport::Tls;
use raft_rsm::{Begin, NodeId, ServeOptions, block_on};
use rcgen::ExtendedKeyUsagePurpose;
use test_cluster::assert_fails;

use super::harness::{Authority, Echo, Harness, Sockets, certificate, generate_key};

#[test]
fn node_returns_after_each_file_is_replaced() {
    let mut harness = Harness::new(Sockets::Std, 1, 1);
    harness.serves();
    block_on(harness.nodes.remove(&1).unwrap().shutdown());
    let folder = harness.folder("node/1");
    harness.authority.revoke(&folder, 7);
    let read = |name| fs::read_to_string(folder.join(name)).unwrap();
    let invalid = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
    for (name, contents, remedy) in [
        ("tls.key", generate_key().serialize_pem(), "copy both files again"),
        ("tls.key", read("tls.crt"), "replace it with a private key without a password"),
        ("tls.crt", invalid.to_owned(), "copy it again"),
        ("tls.crt", String::new(), "expected a certificate in PEM form"),
        (
            "ca.crt",
            read("ca.crt") + invalid,
            "certificate 2 in this file is not valid X.509; remove",
        ),
        ("ca.crl", harness.authority.list(&[]) + &read("ca.crl"), "keep only the newer one"),
        ("ca.crl", Authority::new("first").list(&[7]), "create it with that authority's key"),
    ] {
        let intact = read(name);
        fs::write(folder.join(name), contents).unwrap();
        assert_fails(Tls::open(&folder), remedy);
        fs::write(folder.join(name), intact).unwrap();
        Tls::open(&folder).unwrap();
    }
    harness.start(1, Tls::open(&folder).unwrap());
    assert_eq!(block_on(harness.client(harness.tls("read")).query(&())), Ok(1));
}

#[test]
fn node_starts_with_both_purposes_in_its_certificate() {
    let mut harness = Harness::new(Sockets::Std, 0, 2);
    let mut params = certificate("raft://test/node/1");
    params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
    let options = ServeOptions::new(&harness.cluster, NodeId(1), harness.data(1), Begin::Anew);
    let refused = block_on(options.tls(harness.tls_with("node/1", &params)).serve(Echo::default()));
    assert_fails(refused, "a node needs serverAuth and clientAuth");
    params.extended_key_usages.push(ExtendedKeyUsagePurpose::ClientAuth);
    harness.start(1, harness.tls_with("node/1", &params));
    harness.start(2, harness.tls("node/2"));
    harness.serves();
}
