//! Single connections, below the replica and the client.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use bytes::Bytes;
use raft_rsm::raft_core::Member;
use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::testing::PeerMessage;
use raft_rsm::transport::{Inbox, Packet, Reply, Service, TcpTransport, Tls};
use raft_rsm::{NodeId, Transport};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use test_support::{TIME_LIMIT, assert_contains, wait_until};

use super::authority::{certificate, numbered};
use super::secured::Secured;
use crate::sockets::{Sockets, on_both_transports};
use crate::transport_tcp::options;

on_both_transports! {
    node_cuts_off_revoked_client_that_stays
    client_without_certificate_is_refused
    certificate_marked_as_authority_is_refused
}

fn frame(kind: u8, body: &[u8]) -> Vec<u8> {
    let len = u8::try_from(body.len()).unwrap();
    let head = [b'R', b'f', kind, len % 251 + 1, len, 0, 0, 0];
    let checksum = crc32fast::hash(&[&head, &[0; 8], body].concat());
    [&head[..], &checksum.to_le_bytes(), &[0; 8], body].concat()
}

/// Connects to node 1 as a client, with the certificate in `folder`.
fn connect(
    site: &Secured,
    folder: Option<&str>,
) -> std::io::Result<StreamOwned<ClientConnection, TcpStream>> {
    let mut roots = RootCertStore::empty();
    roots.add(site.authority.0.der().clone()).unwrap();
    #[allow(deprecated, reason = "the node uses ring too")]
    let config =
        ClientConfig::builder_with_provider(rustls::crypto::ring::default_provider().into())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots);
    let config = match folder.map(|folder| site.folder(folder)) {
        Some(dir) => {
            let chain = vec![CertificateDer::from_pem_file(dir.join("tls.crt")).unwrap()];
            config
                .with_client_auth_cert(
                    chain,
                    PrivateKeyDer::from_pem_file(dir.join("tls.key")).unwrap(),
                )
                .unwrap()
        }
        None => config.with_no_client_auth(),
    };
    let socket = TcpStream::connect(site.address(1)).unwrap();
    socket.set_read_timeout(Some(TIME_LIMIT)).unwrap();
    let mut stream = StreamOwned::new(
        ClientConnection::new(config.into(), "127.0.0.1".try_into().unwrap()).unwrap(),
        socket,
    );
    stream.write_all(&frame(1, &[&[4, 0, 2][..], &[0; 34]].concat()))?;
    let mut answer = [0; 47];
    stream.read_exact(&mut answer)?;
    assert_eq!(answer[22], 0, "the node accepts the hello");
    Ok(stream)
}

/// A client with a stolen certificate may ignore the node's request to close the connection.
fn node_cuts_off_revoked_client_that_stays(sockets: Sockets) {
    let site = Secured::new(sockets, 1, 1);
    site.tls_with("stolen", &numbered("raft://test/write", 7));
    let mut stream = connect(&site, Some("stolen")).unwrap();
    site.authority.revoke(&site.folder("node/1"), 7);
    wait_until("the reload", || site.status(1).reloads > 0);
    // The client sends a request four seconds after the reload. A slow machine only adds to this time.
    for _ in 0..4 {
        let _ = stream.write_all(&frame(6, &[]));
        std::thread::sleep(std::time::Duration::from_secs(1));
    }
    let _ = stream.write_all(&frame(4, &[&[0; 8][..], &[1, 3]].concat()));
    wait_until("the end of the connection", || {
        stream.write_all(&frame(6, &[])).and_then(|()| stream.flush()).is_err()
    });
    assert_eq!(site.nodes[&1].metrics().transport.unwrap().requests, 0);
    assert_eq!(site.status(1).refused["revoked"], 1);
}

fn client_without_certificate_is_refused(sockets: Sockets) {
    let site = Secured::new(sockets, 1, 1);
    assert!(connect(&site, None).is_err());
    site.has_refused("identity", "the other side has no certificate");
}

fn certificate_marked_as_authority_is_refused(sockets: Sockets) {
    let site = Secured::new(sockets, 1, 1);
    let mut marked = certificate("raft://test/write");
    marked.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    site.authority.issue(&site.folder("marked"), &marked);
    assert_contains(&Tls::open(site.folder("marked")).unwrap_err(), &["lacks CA:FALSE"]);
    assert!(connect(&site, Some("marked")).is_err());
    site.has_refused("authority", "is marked as an authority");
    site.serves();
}

#[derive(Default)]
struct Seen {
    packets: AtomicU64,
    disconnections: AtomicU64,
}

impl Inbox for Seen {
    fn deliver(&self, _: Packet) {
        self.packets.fetch_add(1, Relaxed);
    }

    fn disconnected(&self, _: NodeId) {
        self.disconnections.fetch_add(1, Relaxed);
    }
}

impl Service for Seen {
    fn call(&self, _: Bytes, _: Reply) {}
}

/// Followers start an election when the connection of their leader closes.
#[test]
fn new_certificate_renews_links_without_loss() {
    let site = Secured::new(Sockets::Std, 0, 1);
    let seen = Arc::new(Seen::default());
    let nodes = [1, 2].map(|id| {
        let options = options(NodeId(id), "127.0.0.1:0");
        let tls = site.tls(&format!("node/{id}"));
        TcpTransport::bind_with_tls(options, tls, Arc::new(ThreadRuntime::new())).unwrap()
    });
    let peers: Vec<_> = (1..)
        .zip(&nodes)
        .map(|(id, node)| Member::new(NodeId(id), node.local_address().to_string()))
        .collect();
    for node in &nodes {
        node.set_peers(&peers);
        node.start(seen.clone(), seen.clone());
    }
    let has_connects = |count| nodes.iter().all(|node| node.counters().connects >= count);
    wait_until("the first connections", || has_connects(1));
    site.tls("node/1");
    let from = NodeId(1);
    let to = NodeId(2);
    let mut sent = 0;
    wait_until("new connections", || {
        for _ in 0..1000 {
            nodes[0].send(Packet::Peer { from, to, message: PeerMessage::Chosen });
            sent += 1;
            std::thread::sleep(std::time::Duration::from_micros(100));
        }
        has_connects(2)
    });
    wait_until("all packets", || {
        seen.packets.load(Relaxed) + nodes[0].counters().dropped_full == sent
    });
    assert_eq!(seen.disconnections.load(Relaxed), 0);
}
