//! A real replica for the unit tests, because other crates cannot construct a [`Status`].

use std::io;

use raft_rsm::{Begin, Context, NodeId, SnapshotView, StateMachine, Status, block_on, serve};

struct Nothing;

impl StateMachine for Nothing {
    type Command = ();
    type Response = ();
    type Query = ();
    type Answer = ();

    fn apply(&mut self, _: &Context, (): ()) {}

    fn query(&self, (): ()) {}

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        Box::new(|_: &mut dyn io::Write| Ok(()))
    }

    fn restore(&mut self, _: &mut dyn io::Read) -> io::Result<()> {
        Ok(())
    }
}

/// Returns the status of node 1, which leads a cluster of one node.
pub(crate) fn status_of_leader() -> Status {
    let (dir, cluster) = (tempfile::tempdir().unwrap(), "1=127.0.0.1:0".parse().unwrap());
    block_on(async {
        let raft = serve(&cluster, NodeId(1), dir.path(), Begin::Anew, Nothing).await.unwrap();
        let mut changes = raft.status_changes();
        while raft.status().leader.is_none() {
            futures::StreamExt::next(&mut changes).await;
        }
        let status = raft.status();
        raft.shutdown().await;
        status
    })
}
