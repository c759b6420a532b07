//! Each test gives a node unusable TLS files, and follows the advice of the error.

use std::fs;

use raft_rsm::transport::Tls;
use raft_rsm::{Begin, block_on};
use rcgen::ExtendedKeyUsagePurpose;
use test_cluster::assert_fails;

use super::authority::{Authority, certificate, generate_key};
use super::secured::Secured;
use crate::sockets::Sockets;

#[test]
fn node_returns_after_each_file_is_replaced() {
    let mut site = Secured::new(Sockets::Std, 1, 1);
    site.serves();
    site.stop(1);
    let folder = site.folder("node/1");
    site.authority.revoke(&folder, 7);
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
        ("ca.crl", site.authority.list(&[]) + &read("ca.crl"), "keep only the newer one"),
        ("ca.crl", Authority::new("first").list(&[7]), "create it with that authority's key"),
    ] {
        let intact = read(name);
        fs::write(folder.join(name), contents).unwrap();
        assert_fails(Tls::open(&folder), remedy);
        fs::write(folder.join(name), intact).unwrap();
        Tls::open(&folder).unwrap();
    }
    site.start_with(1, Tls::open(&folder).unwrap());
    assert_eq!(block_on(site.client(site.tls("read")).query(&())), Ok(1));
}

#[test]
fn node_starts_with_both_purposes_in_its_certificate() {
    let mut site = Secured::new(Sockets::Std, 0, 2);
    let mut params = certificate("raft://test/node/1");
    params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
    let options = site.begin_options(1, Begin::Anew).tls(site.tls_with("node/1", &params));
    assert_fails(site.serve(1, options), "a node needs serverAuth and clientAuth");
    params.extended_key_usages.push(ExtendedKeyUsagePurpose::ClientAuth);
    site.start_with(1, site.tls_with("node/1", &params));
    site.start_with(2, site.tls("node/2"));
    site.serves();
}
