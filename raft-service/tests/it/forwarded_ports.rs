//! The operator reaches the nodes only through forwarded ports, which the nodes cannot dial.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use raft_rsm::transport::Streams;
use raft_rsm::{Begin, Cluster, NodeId, Raft, ServeOptions};
use test_support::eventually;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;

use crate::processes::Site;

/// A connection with the traits that [`Streams`] needs.
struct Stream(TcpStream);

impl futures::AsyncRead for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let mut buffer = ReadBuf::new(bytes);
        ready!(Pin::new(&mut self.0).poll_read(cx, &mut buffer))?;
        Poll::Ready(Ok(buffer.filled().len()))
    }
}

impl futures::AsyncWrite for Stream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}

/// Two nodes with the addresses of `site`. No port is open there, so only the nodes' streams reach these addresses.
struct Network {
    nodes: [Raft<()>; 2],
    forwarded: [String; 2],
    _tokio: Runtime,
    site: Site,
}

impl Network {
    fn start() -> Network {
        let site = Site::new(2);
        let tokio = Runtime::new().unwrap();
        let cluster: Cluster = site.list(2).parse().unwrap();
        let listeners =
            [1, 2].map(|id| (id, tokio.block_on(TcpListener::bind("127.0.0.1:0")).unwrap()));
        let ports = listeners.each_ref().map(|(_, it)| it.local_addr().unwrap());
        let nodes = listeners.map(|(id, listener)| {
            let inside = cluster.clone();
            let streams = Streams::new(move |address| {
                let port = inside.addresses().position(|(_, it)| it == address).map(|at| ports[at]);
                async move {
                    TcpStream::connect(port.ok_or(io::ErrorKind::ConnectionRefused)?)
                        .await
                        .map(Stream)
                }
            });
            let options = ServeOptions::new(
                &cluster,
                NodeId(id),
                site.path(&format!("node{id}")),
                Begin::Anew,
            )
            .streams(streams.clone())
            .tokio(tokio.handle().clone());
            tokio.spawn(async move {
                while let Ok((stream, _)) = listener.accept().await {
                    streams.accept(Stream(stream));
                }
            });
            options.serve(())
        });
        let nodes = nodes.map(|node| tokio.block_on(node).unwrap());
        eventually("a leader", || nodes[0].status().leader);
        Network { nodes, forwarded: ports.map(|it| it.to_string()), _tokio: tokio, site }
    }
}

#[test]
fn add_records_no_forwarded_port() {
    let Network { site, forwarded: [first, second], .. } = &Network::start();
    let explicit = format!("--id 2 --address {}", site.addresses[1]);
    for options in ["--all", "--id 2", &explicit] {
        let line = format!("add {options} --json --cluster 1={first},2={second}");
        let members = site.json(&mut site.raftctl(&line));
        for (at, address) in site.addresses.iter().enumerate() {
            assert_eq!(members["voters"][at]["address"], **address, "{options}");
        }
    }
}

#[test]
fn transfer_watches_a_leader_whose_followers_it_cannot_ask() {
    let Network { site, nodes, forwarded, .. } = &Network::start();
    let took = eventually("a success with a warning", || {
        let id = nodes[0].status().leader?;
        let port = &forwarded[usize::from(id == NodeId(2))];
        let line = format!("transfer --to {id} --timeout 1 --cluster {id}={port}");
        let began_at = Instant::now();
        let (code, _, stderr) = site.run(&mut site.raftctl(&line), "");
        (code == 0 && stderr.contains("too few voters")).then(|| began_at.elapsed())
    });
    assert!(took >= Duration::from_secs(5), "{took:?}");
}
