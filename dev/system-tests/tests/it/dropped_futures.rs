//! A dropped query frees its place long before its wait would end.

use std::time::Duration;

use futures::FutureExt;
use raft_rsm::{
    Begin, Cluster, ConnectOptions, Context, LogIndex, NodeId, ServeOptions, StateMachine, block_on,
};
use test_cluster::snapshots_of;
use test_support::{eventually, free_members};

const HOUR: Duration = Duration::from_hours(1);
const PLACES: usize = 8;

/// The machine is ready only for the query `true`.
struct Picky;

impl StateMachine for Picky {
    type Command = ();
    type Response = ();
    type Query = bool;
    type Answer = ();

    fn apply(&mut self, _: &Context, (): ()) {}

    fn query(&self, _: bool) {}

    fn is_ready(&self, query: &bool, _: LogIndex) -> bool {
        *query
    }

    snapshots_of!(());
}

#[test]
fn dropped_queries_leave_room_on_the_node_and_the_connection() {
    let cluster: Cluster = free_members(1).parse().unwrap();
    let dir = tempfile::tempdir().unwrap();
    let options = ServeOptions::new(&cluster, NodeId(1), dir.path(), Begin::Anew)
        .options(|options| options.request_timeout = HOUR)
        .options(|options| options.queries_pending_max = PLACES)
        .limits(|limits| limits.requests_inflight_max = PLACES);
    let raft = block_on(options.serve(Picky)).unwrap();
    let client = ConnectOptions::new(&cluster).connect::<Picky>();
    eventually("a leader", || block_on(client.query(&true)).ok());

    for _ in 0..PLACES {
        let _ = raft.query_when_ready(false, HOUR).now_or_never();
    }
    eventually("room after local queries", || block_on(raft.query(true)).ok());
    for _ in 0..2 * PLACES {
        let _ = client.query_when_ready(&false, HOUR).now_or_never();
    }
    eventually("room after a client's queries", || block_on(client.query(&true)).ok());
    block_on(raft.shutdown());
}
