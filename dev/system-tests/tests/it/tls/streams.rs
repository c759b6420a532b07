//! The library's TLS inside the streams of an application.

use std::assert_matches;
use std::fs;

use raft_rsm::{
    Access, Cluster, ConnectOptions, NodeId, Principal, ServeError, ServeOptions, block_on,
};
use test_cluster::{assert_fails, connect_options, patient};

use super::secured::{Echo, Secured};
use crate::embedding::hub::{Fault, Hub};
use crate::embedding::pipes::Pipes;
use crate::sockets::Sockets;

#[test]
fn stream_has_the_rights_that_both_its_certificate_and_its_principal_give() {
    let mut site = Secured::new(Sockets::Std, 0, 1);
    let address = |id| format!("pipe://127.0.0.1/{id}");
    let cluster = Cluster::new([1, 2].map(|id| (NodeId(id), address(id)))).unwrap();
    let pipes = Pipes::default();
    site.set_list(cluster.clone());
    for id in [1, 2] {
        fs::create_dir(site.path(id)).unwrap();
        let options = site.serve_options(id).tls(site.tls(&format!("node/{id}")));
        site.serve(id, options.streams(pipes.server(&address(id), None))).unwrap();
    }
    let propose = |certificate: Option<&str>, role: Option<Access>| {
        let options = connect_options(&cluster)
            .tls(certificate.map(|owner| site.tls(owner)))
            .streams(pipes.dialler(role.map(|role| Principal::new("a client", role))));
        block_on(options.connect::<Echo>().propose_once(b"name", &"hello".to_owned()))
    };
    assert_eq!(propose(Some("write"), None).unwrap(), "hello");
    assert_fails(propose(Some("write"), Some(Access::Read)), "role");
    assert_fails(propose(Some("read"), Some(Access::Operator)), "role");
    assert_fails(propose(None, Some(Access::Operator)), "TLS");
}

#[test]
fn tls_is_refused_with_addresses_without_a_host_or_with_an_own_transport() {
    let site = Secured::new(Sockets::Std, 0, 1);
    let cluster = Cluster::new([(NodeId(1), "/run/db.socket")]).unwrap();
    let options = ServeOptions::auto(&cluster, NodeId(1), site.path(1)).tls(site.tls("node/1"));
    let on_streams = options.clone().streams(Pipes::default().dialler(None));
    for (options, remedy) in [
        (on_streams, "use HOST:PORT or a URL"),
        (options.own_transport(Hub::new(Fault::None)), "or use streams"),
    ] {
        let error = block_on(options.serve(Echo::default())).unwrap_err();
        assert_matches!(error, ServeError::Unsupported { feature: "tls", .. });
        assert!(error.to_string().contains(remedy), "{error}");
    }
    fs::create_dir(site.path(1)).unwrap();
    for address in ["127.0.0.1:1", "pipe://127.0.0.1/1"] {
        let cluster = Cluster::new([(NodeId(1), address)]).unwrap();
        let pipes = Pipes::default();
        let options = patient(ServeOptions::auto(&cluster, NodeId(1), site.path(1)))
            .tls(site.tls("node/1"))
            .streams(pipes.server(address, None));
        let node = block_on(options.serve(Echo::default())).unwrap();
        let client = connect_options(&cluster).tls(site.tls("write")).streams(pipes.dialler(None));
        block_on(client.connect::<Echo>().propose_once(b"name", &"hello".to_owned())).unwrap();
        block_on(node.shutdown());
    }
}

#[test]
fn server_without_a_node_is_not_taken_for_a_node_without_tls() {
    let site = Secured::new(Sockets::Std, 0, 1);
    let address = "pipe://127.0.0.1/1";
    let pipes = Pipes::default();
    let _server = pipes.server(address, None);
    let options = ConnectOptions::new(Cluster::new([(NodeId(1), address)]).unwrap())
        .deadline(std::time::Duration::from_secs(1))
        .tls(site.tls("read"))
        .streams(pipes.dialler(None));
    let error = block_on(options.connect::<Echo>().status(NodeId(1))).unwrap_err();
    assert!(!error.is_tls_refusal(), "{error}");
}
