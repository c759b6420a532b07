//! The streams of both protocols pass the conformance suite, and carry hosts.

use std::sync::Arc;

use axum::Router;
use axum::serve::ListenerExt;
use embedding_example::counter::Counter;
use raft_rsm::host::GroupId;
use raft_rsm::runtime::TokioRuntime;
use raft_rsm::testing::streams::StreamsUnderTest;
use raft_rsm::transport::{Streams, Tls};
use raft_rsm::{Cluster, NodeId, Runtime, block_on};
use test_cluster::{GROUP, Kind, Site, node_ids};

struct Servers {
    tokio: tokio::runtime::Runtime,
    streams: fn() -> (Streams, Router),
    path: &'static str,
}

impl Servers {
    fn new(streams: fn() -> (Streams, Router), path: &'static str) -> Servers {
        Servers { tokio: tokio::runtime::Runtime::new().unwrap(), streams, path }
    }
}

impl StreamsUnderTest for Servers {
    fn runtime(&self) -> Arc<dyn Runtime> {
        Arc::new(TokioRuntime::new(self.tokio.handle().clone()))
    }

    fn serve(&self) -> (Streams, String) {
        let (streams, route) = (self.streams)();
        let listener = self.tokio.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
        let address = format!("http://{}{}", listener.local_addr().unwrap(), self.path);
        let listener = listener.tap_io(|socket| socket.set_nodelay(true).unwrap_or_default());
        self.tokio.spawn(axum::serve(listener, route).into_future());
        (streams, address)
    }
}

fn hosts_move_and_restore_a_group(servers: &Servers) {
    const RESTORED: GroupId = GroupId(2);
    let served = [1, 2, 3].map(|id| (id, servers.serve()));
    let list = Cluster::new(served.iter().map(|(id, (_, address))| (NodeId(*id), address)));
    let tokio = servers.tokio.handle().clone();
    let streams = (servers.streams)().0;
    let mut site = Site::stopped(Kind::Hosts, 3, |_| Counter::default());
    let key = Tls::create_key(site.path("cluster.key")).unwrap();
    let client_key = key.clone();
    site.set_connect_options(move |it| {
        it.tokio(tokio.clone()).streams(streams.clone()).tls(client_key.clone())
    });
    site.set_list(list.unwrap());
    for (id, (streams, _)) in served {
        site.start_host(id, |it| {
            it.tokio(servers.tokio.handle().clone()).streams(streams).tls(key.clone())
        });
    }

    block_on(site.host_client.create::<Counter>(GROUP, &node_ids(&[1, 2]))).unwrap();
    assert_eq!(block_on(site.client.propose_once(b"first", &5)), Ok(5));
    block_on(site.host_client.place(GROUP, &node_ids(&[2, 3]))).unwrap();
    site.stop(1);
    assert_eq!(block_on(site.client.propose_once(b"second", &2)), Ok(7));

    let backup = site.path("backup");
    block_on(site.client.back_up(NodeId(2), &backup, |_, _| ())).unwrap();
    block_on(site.hosts[&2].restore::<Counter>(RESTORED, &backup)).unwrap();
    assert_eq!(block_on(site.host_client.group::<Counter>(RESTORED).query(&())), Ok(7));
}

macro_rules! suite {
    ($protocol:ident, $path:literal) => {
        mod $protocol {
            use embedding_example::$protocol::streams;

            use super::Servers;

            raft_rsm::streams_conformance!(Servers::new(streams, $path));

            #[test]
            fn hosts_move_and_restore_a_group() {
                super::hosts_move_and_restore_a_group(&Servers::new(streams, $path));
            }
        }
    };
}

suite!(upgrade, "/raft");
#[cfg(feature = "tonic")]
suite!(grpc, "");
