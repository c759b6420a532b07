//! The streams of both protocols pass the conformance suite, and carry hosts.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::serve::ListenerExt;
use embedding_example::counter::Counter;
use raft_rsm::host::{GroupId, HostOptions};
use raft_rsm::runtime::TokioRuntime;
use raft_rsm::testing::streams::StreamsUnderTest;
use raft_rsm::transport::Streams;
use raft_rsm::{Cluster, ClusterId, ConnectOptions, NodeId, Runtime, block_on};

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
    const CLUSTER: ClusterId = ClusterId(7);
    const GROUP: GroupId = GroupId(1);
    const RESTORED: GroupId = GroupId(2);
    let ids = [1, 2, 3].map(NodeId);
    let served = ids.map(|id| (id, servers.serve()));
    let list = Cluster::new(served.iter().map(|(id, (_, address))| (*id, address))).unwrap();
    let tokio = servers.tokio.handle();
    let hosts = served.map(|(id, (streams, _))| {
        let dir = tempfile::tempdir().unwrap();
        let options =
            HostOptions::new(CLUSTER, &list, id, dir.path()).machine(|_| Counter::default());
        (block_on(options.tokio(tokio.clone()).streams(streams).serve()).unwrap(), dir)
    });
    let options = ConnectOptions::new(&list).cluster_id(CLUSTER).deadline(Duration::from_secs(60));
    let client = options.tokio(tokio.clone()).streams((servers.streams)().0).connect_hosts();

    block_on(client.create::<Counter>(GROUP, &ids[..2])).unwrap();
    assert_eq!(block_on(client.group::<Counter>(GROUP).propose_once(b"first", &5)), Ok(5));
    block_on(client.place(GROUP, &ids[1..])).unwrap();
    block_on(hosts[0].0.shutdown());
    assert_eq!(block_on(client.group::<Counter>(GROUP).propose_once(b"second", &2)), Ok(7));

    let folder = tempfile::tempdir().unwrap();
    let backup = folder.path().join("backup");
    block_on(client.group::<Counter>(GROUP).back_up(ids[1], &backup, |_, _| ())).unwrap();
    block_on(hosts[1].0.restore::<Counter>(RESTORED, &backup)).unwrap();
    assert_eq!(block_on(client.group::<Counter>(RESTORED).query(&())), Ok(7));
    hosts[1..].iter().for_each(|(host, _)| block_on(host.shutdown()));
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
