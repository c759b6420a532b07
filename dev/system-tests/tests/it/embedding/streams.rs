//! Nodes on streams, with principals, broken streams and broken dials.

use std::time::Duration;

use futures::{AsyncReadExt, AsyncWriteExt};
use raft_rsm::{Access, Begin, Cluster, NodeId, Principal, block_on};
use test_cluster::{CLUSTER, assert_fails};

use super::pipes::{HANGS, PANICS, Pipes};
use super::sum::{Sum, Sums, address, members, on_pipes, stopped, sums};
use crate::logs::{has_line, record_logs};

#[test]
fn principal_limits_the_requests_of_a_stream() {
    let pipes = Pipes::default();
    let of_nodes = pipes.clone();
    let site = sums(3, move |id, options| {
        options.streams(of_nodes.server(&address(id), Some(Principal::of_node(NodeId(id)))))
    });
    (1..=3).for_each(|id| site.add_at(id));
    let client = |access| {
        let streams = pipes.dialler(Some(Principal::new("a client", access)));
        site.connect_options().streams(streams).connect::<Sum>()
    };
    assert_eq!(block_on(client(Access::Read).query(&())), Ok(4));
    assert_fails(block_on(client(Access::Read).propose_once(b"first", &1)), "role");
    assert_eq!(block_on(client(Access::Write).propose_once(b"second", &1)), Ok(5));
    let unnamed = site.connect_options().streams(pipes.dialler(None)).connect::<Sum>();
    assert_fails(block_on(unnamed.status(NodeId(1))), "`Streams::accept_as`");
    let backup = site.path("backup");
    assert_fails(block_on(client(Access::Write).back_up(NodeId(1), &backup, |_, _| ())), "role");
}

#[test]
fn only_the_principal_of_a_node_takes_part_in_raft() {
    record_logs();
    let impostors =
        [Principal::new("an impostor", Access::Operator), Principal::of_node(NodeId(4711))];
    for impostor in impostors {
        let pipes = Pipes::default();
        let name = impostor.name.clone();
        let mut site = stopped(members(2), move |id, options| {
            let principal = if id == 1 { Principal::of_node(NodeId(1)) } else { impostor.clone() };
            options.streams(pipes.server(&address(id), Some(principal)))
        });
        (1..=2).for_each(|id| site.begin(id, Begin::Anew));
        test_support::wait_until("a refusal", || has_line(&["refused", &name]));
        assert_eq!(site.nodes[&1].status().leader, None);
    }
}

#[test]
fn dial_that_hangs_or_panics_delays_no_other_peer() {
    let addresses = [address(1), address(2), address(3), HANGS.to_owned(), PANICS.to_owned()];
    let cluster = Cluster::new((1..).map(NodeId).zip(addresses)).unwrap();
    let mut site = stopped(cluster, on_pipes(&Pipes::default()));
    for id in 1..=3 {
        let options = site.begin_options(id, Begin::Anew);
        // The test would fail before the hanging dial is given up.
        let options = options.limits(|limits| limits.handshake_timeout = Duration::from_hours(1));
        site.serve(id, options).unwrap();
    }
    (1..=3).for_each(|id| site.add_at(id));
}

#[test]
fn stream_that_stalls_ends_or_carries_other_bytes_is_closed() {
    let pipes = Pipes::default();
    let plug_in = on_pipes(&pipes);
    let site = sums(1, move |id, options| {
        plug_in(id, options).limits(|limits| limits.handshake_timeout = Duration::from_millis(100))
    });
    let inputs: [&[u8]; 4] = [b"", b"R", b"GET / HTTP/1.1\r\nHost: node\r\n\r\n", &[0xff; 4096]];
    for (input, ends) in inputs.into_iter().flat_map(|input| [(input, false), (input, true)]) {
        block_on(async {
            let mut stream = pipes.clone().dial(address(1), None).await.unwrap();
            // On a busy machine, the node may have closed the stream already.
            let _ = stream.write_all(input).await;
            if ends {
                stream.close().await.unwrap();
            }
            stream.read_to_end(&mut Vec::new()).await.unwrap();
        });
    }
    site.add_at(1);
}

#[test]
fn streams_serve_one_node_at_a_time() {
    let streams = Pipes::default().dialler(None);
    let mut site = stopped(members(2), move |_, options| options.streams(streams.clone()));
    site.begin(1, Begin::Anew);
    let joins = site.begin_options(2, Begin::Join).storage(|it| it.cluster = Some(CLUSTER));
    assert_fails(site.serve(2, joins), "create one for each");
}
