//! Cluster keys, and the keys that they sign.

use std::fs;
#[cfg(unix)]
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use raft_rsm::transport::Tls;
use raft_rsm::{Access, Cluster, NodeId, Principal, block_on};
use test_cluster::{assert_fails, connect_options};
use test_support::{TIME_LIMIT, wait_until};

use super::load::Load;
use super::secured::{Echo, Secured};
use crate::embedding::pipes::Pipes;
use crate::sockets::{Sockets, on_both_transports};

on_both_transports! {
    key_serves_all_nodes_and_refuses_strangers
    replacement_of_key_under_load_fails_no_request
}

fn text(path: impl AsRef<Path>) -> String {
    fs::read_to_string(path).unwrap()
}

/// Returns running nodes that share the file `cluster.key`, and that key.
fn with_key(sockets: Sockets, count: usize) -> (Secured, Tls) {
    let mut site = Secured::new(sockets, 0, count);
    let key = Tls::create_key(site.path("cluster.key")).unwrap();
    site.found_with(vec![Some(key.clone()); count]);
    (site, key)
}

fn key_serves_all_nodes_and_refuses_strangers(sockets: Sockets) {
    let (site, key) = with_key(sockets, 2);
    for node in site.nodes.values() {
        block_on(node.forwarding().session().propose(&String::new())).unwrap();
    }
    block_on(site.client(key).snapshot(NodeId(1), TIME_LIMIT)).unwrap();

    let foreign = Tls::create_key(site.path("foreign.key")).unwrap();
    assert_fails(block_on(site.client(foreign).status(NodeId(1))), "the same cluster key");
    assert_fails(block_on(site.client(None).status(NodeId(1))), "requires TLS");
}

fn replacement_of_key_under_load_fails_no_request(sockets: Sockets) {
    let mut site = Secured::new(sockets, 0, 3);
    let [old_key, _] = ["old.key", "new.key"].map(|name| Tls::create_key(site.path(name)).unwrap());
    let [old, new] = ["old.key", "new.key"].map(|name| text(site.path(name)));
    let files = ["1.key", "2.key", "3.key", "client.key"].map(|name| site.path(name));
    let all = files.each_ref().map(|file| {
        fs::write(file, &old).unwrap();
        Tls::open(file).unwrap()
    });
    site.found_with(all[..3].iter().cloned().map(Some).collect());
    let client = site.client(all[3].clone());
    let load = Load::start(&client);
    let give_each = |text: String| {
        for (file, tls) in files.iter().zip(&all) {
            fs::write(file, &text).unwrap();
            tls.reload().unwrap();
            load.advances();
        }
    };
    give_each(format!("{old}{new}"));
    let connects = |id| site.nodes[&id].metrics().transport.unwrap().connects;
    let before = [1, 2, 3].map(connects);
    give_each(format!("{new}{old}"));
    wait_until("new links", || (1..).zip(before).all(|(id, before)| connects(id) >= before + 2));
    give_each(new);
    assert_fails(block_on(site.client(old_key).status(NodeId(1))), "the same cluster key");
    assert_eq!(Ok(load.stop()), block_on(client.query(&())));
}

#[test]
fn signed_key_has_only_its_name_and_role() {
    let (site, key) = with_key(Sockets::Std, 1);
    let signed = |name, access| {
        key.create_client_key(site.path(name), &Principal::new(name, access)).unwrap()
    };
    let private = "private".to_owned();
    let alice = site.client(signed("alice", Access::Write));
    block_on(alice.propose(&private)).unwrap();
    assert_fails(block_on(alice.snapshot(NodeId(1), TIME_LIMIT)), "needs the role operator");
    assert_fails(block_on(site.client(key.clone()).propose(&private)), "cluster key is not alice");

    let bob = signed("bob", Access::Read);
    assert_eq!(block_on(site.client(bob.clone()).query(&())), Ok(1));
    assert_fails(block_on(site.client(bob.clone()).propose(&private)), "needs the role write");
    let raised = bob.create_client_key(site.path("eve"), &Principal::new("eve", Access::Write));
    assert_fails(raised, "only a cluster key can sign");
}

#[test]
fn client_key_in_file_of_node_is_no_authority() {
    use rcgen::{CertificateParams, DnType, Issuer, KeyPair};

    let (site, key) = with_key(Sockets::Std, 1);
    key.create_client_key(site.path("bob.key"), &Principal::new("bob", Access::Read)).unwrap();
    let bobs = text(site.path("bob.key"));
    fs::write(site.path("cluster.key"), text(site.path("cluster.key")) + &bobs).unwrap();
    key.reload().unwrap();

    let mut bob = CertificateParams::default();
    bob.distinguished_name.push(DnType::CommonName, "bob");
    let issuer = Issuer::new(bob, KeyPair::from_pem(&bobs).unwrap());
    let forged = super::authority::certificate("raft://cluster/operator/bob");
    let forged = forged.signed_by(issuer.key(), &issuer).unwrap();
    assert_fails(key.authenticate(&[forged.into()]), "not signed by a trusted authority");
}

#[test]
fn key_on_streams_fits_any_address_and_keeps_their_roles() {
    let mut site = Secured::new(Sockets::Std, 0, 1);
    let key = Tls::create_key(site.path("cluster.key")).unwrap();
    let address = |id| format!("/run/db{id}.socket");
    let cluster = Cluster::new([1, 2].map(|id| (NodeId(id), address(id)))).unwrap();
    let pipes = Pipes::default();
    site.set_list(cluster.clone());
    for id in [1, 2] {
        fs::create_dir(site.path(id)).unwrap();
        raft_rsm::init(site.path(id)).unwrap();
        let streams = pipes.server(&address(id), Some(Principal::of_node(NodeId(id))));
        let options = site.serve_options(id).tls(key.clone());
        site.serve(id, options.streams(streams)).unwrap();
    }
    let propose = |principal| {
        let options = connect_options(&cluster).tls(key.clone()).streams(pipes.dialler(principal));
        block_on(options.connect::<Echo>().propose_once(b"name", &"hello".to_owned()))
    };
    assert_eq!(propose(None).unwrap(), "hello");
    assert_fails(propose(Some(Principal::new("a client", Access::Read))), "role");
}

#[test]
fn key_file_is_private_and_never_overwritten() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("cluster.key");
    Tls::create_key(&path).unwrap();
    #[cfg(unix)]
    assert_eq!(path.metadata().unwrap().mode() & 0o777, 0o600);
    let first = text(&path);
    assert_fails(Tls::create_key(&path), "keep this key");
    assert_eq!(text(&path), first);
}

#[test]
fn edited_key_file_works_and_broken_one_is_refused() {
    let site = Secured::new(Sockets::Std, 0, 1);
    let path = site.path("cluster.key");
    let key = Tls::create_key(&path).unwrap();
    let whole = text(&path);
    site.tls("read");
    let of_folder = ["tls.key", "tls.crt", "ca.crt"].map(|it| text(site.folder("read").join(it)));
    let (private_key, certificates) = whole.split_at(whole.find("-----BEGIN CERT").unwrap());
    let last_certificate = whole.rfind("-----BEGIN CERT").unwrap();
    for (broken, problem) in [
        ("", "is empty"),
        ("LS0tLS1CRUdJTiBQUklWQVRFIEtFWS0tLS0t\n", "Base64"),
        (&whole.replace('\n', " "), "line ends"),
        (&whole.replace('\n', "\\n"), "line ends"),
        (&whole[..last_certificate + 100], "cut off"),
        (&whole[..last_certificate], "lacks the certificate of an authority"),
        (private_key, "replace it with a certificate"),
        (certificates, "replace it with a private key"),
        (&of_folder.concat(), "the file is no cluster key"),
    ] {
        fs::write(&path, broken).unwrap();
        let error = key.reload().unwrap_err().to_string();
        assert!(error.contains("cluster.key: ") && error.contains(problem), "{error}");
    }
    fs::write(&path, format!("\u{feff}# ours\n\n{whole}").replace('\n', "\r\n")).unwrap();
    key.reload().unwrap();
}

#[cfg(unix)]
#[test]
fn own_key_that_all_users_can_read_becomes_private() {
    let dir = tempfile::tempdir().unwrap();
    let [key, notes] = ["cluster.key", "notes"].map(|name| dir.path().join(name));
    drop(Tls::create_key(&key).unwrap());
    fs::write(&notes, "no key").unwrap();
    test_support::open_to_all(dir.path());
    if dir.path().ancestors().any(|it| it.metadata().unwrap().mode() & 0o001 == 0) {
        return test_support::skip("other users cannot reach the folder of temporary files");
    }
    Tls::open(&key).unwrap();
    assert_fails(Tls::open(&notes), "expected a certificate");
    assert_eq!(test_support::readable_by_others(dir.path()), ["", "notes"]);
}

#[test]
fn key_is_valid_from_1970_on() {
    let (site, key) = with_key(Sockets::Std, 1);
    let status = block_on(site.client(key).status(NodeId(1))).unwrap().tls.unwrap();
    assert_eq!((status.valid_from_seconds, status.expires_at_seconds > 1 << 32), (0, true));
}
