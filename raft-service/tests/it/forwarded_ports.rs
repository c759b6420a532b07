//! The operator reaches the nodes only through forwarded ports, which the nodes cannot dial.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use raft_rsm::Begin;
use raft_rsm::transport::Streams;
use test_cluster::{Elections, Kind, Site};
use test_support::{ProcessCluster, eventually};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;

use crate::processes::{Programs, Run};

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

/// Starts two nodes, of which node 1 leads. No port is open at their addresses, so only the nodes' streams reach
/// these. Also returns the forwarded ports.
fn start(tokio: &Runtime) -> (Site<()>, [SocketAddr; 2]) {
    let mut site = Site::stopped(Kind::Files, 2, |_| ());
    site.set_elections(Elections::OnlyBy(1));
    let listeners = [(); 2].map(|()| tokio.block_on(TcpListener::bind("127.0.0.1:0")).unwrap());
    let ports = listeners.each_ref().map(|it| it.local_addr().unwrap());
    for (id, listener) in (1..).zip(listeners) {
        let inside = site.list().clone();
        let streams = Streams::new(move |address| {
            let port = inside.addresses().position(|(_, it)| it == address).map(|at| ports[at]);
            async move {
                TcpStream::connect(port.ok_or(io::ErrorKind::ConnectionRefused)?).await.map(Stream)
            }
        });
        let options = site.begin_options(id, Begin::Anew).tokio(tokio.handle().clone());
        site.serve(id, options.streams(streams.clone()).insecure()).unwrap();
        tokio.spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                streams.accept(Stream(stream));
            }
        });
    }
    site.wait_for_voters(&[1, 2]);
    (site, ports)
}

#[test]
fn add_records_no_forwarded_port() {
    let tokio = Runtime::new().unwrap();
    let (site, [first, second]) = start(&tokio);
    let explicit = format!("--id 2 --address {}", site.address(2));
    for options in ["--all", "--id 2", &explicit] {
        let line = format!("add {options} --json --cluster 1={first},2={second}");
        let members = ProcessCluster::new(0).raftctl(&line).json();
        let recorded = [0, 1].map(|at| &members["voters"][at]["address"]);
        assert_eq!(recorded, [1, 2].map(|id| site.address(id)), "{options}");
    }
}

#[test]
fn transfer_watches_a_leader_whose_followers_it_cannot_ask() {
    let tokio = Runtime::new().unwrap();
    let (_site, [leader, _]) = start(&tokio);
    let line = format!("transfer --to 1 --timeout 1 --cluster 1={leader}");
    let took = eventually("a success with a warning", || {
        let began_at = Instant::now();
        let ran = ProcessCluster::new(0).raftctl(&line).run();
        (ran.code == Some(0) && ran.stderr.contains("too few voters can be reached to confirm"))
            .then(|| began_at.elapsed())
    });
    assert!(took >= Duration::from_secs(5), "{took:?}");
}
