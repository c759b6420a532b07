//! Sends a stale query to each replica that starts. The answer must have all commands up to the commit index that the
//! replica has found on its disk.

use std::pin::pin;
use std::time::Duration;

use futures::StreamExt;
use futures::channel::mpsc::unbounded;
use futures::future::select;
use raft_rsm::host::GroupId;
use raft_rsm::{Consistency, NodeId};

use super::{GROUPS, Machine, Story};
use crate::hosts::lock;

impl Story<'_> {
    pub(super) async fn read_after_starts(&self) {
        let world = self.world;
        // Half of the runs have no such queries, because a query can hide that a replica fails to wake.
        if world.random("reads after starts").chance(0.5) {
            return;
        }
        let (sender, starts) = unbounded();
        *lock(&world.watch.starts) = Some(sender);
        let reads = starts.for_each_concurrent(None, |(id, host)| self.read_after_start(id, host));
        select(pin!(reads), pin!(world.sleep(world.setup.busy_for))).await;
    }

    async fn read_after_start(&self, id: GroupId, host: NodeId) {
        let Story { world, checks, .. } = self;
        if !GROUPS.contains(&id) {
            return;
        }
        // The host gives out the handle a little after the replica has read its storage.
        for attempt in 0..12 {
            world.sleep(Duration::from_micros(20 << attempt)).await;
            let Some(Ok(raft)) = world.host(host).map(|it| it.group::<Machine>(id)) else {
                continue;
            };
            let commit = world.watch.stored_commit(id, host);
            if let Ok(state) = raft.query_with((), Consistency::Stale).await {
                let least = checks.commands_up_to(id, commit);
                assert!(
                    state.0 >= least,
                    "group {id} has started on host {host} with {least} committed commands, but answers {state:?}"
                );
                world.count("stale reads after a start");
            }
            return;
        }
    }
}
