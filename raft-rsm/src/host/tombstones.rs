//! Deletes the replicas that have missed the destruction of their group.
//!
//! Such a replica sends packets to the other members. A host that remembers the destruction answers with
//! a *tombstone*. Only the tombstone of a member counts, because another group may have had the same id.
//! A packet for any other absent replica is a sign for `healing.rs`.

use std::sync::Arc;

use futures::channel::mpsc;
use futures::future::select;
use futures::{FutureExt, StreamExt};
use raft_core::NodeId;
use raft_core::sleep::Contact;
use tracing::Instrument;

use super::groups::Groups;
use super::protocol::Change;
use super::{GroupError, GroupId};
use crate::Runtime;
use crate::host::link::beat::HostMessage;
use crate::sync::lock;

/// The host drops further arrivals. The next packet of the replica repeats them.
const WAITING_MAX: usize = 1024;
const DELETING_MAX: usize = 64;

pub(super) enum Arrival {
    /// A packet for which no replica runs.
    Packet(NodeId, GroupId),
    Tombstone(NodeId, GroupId),
}

/// Starts the task. It ends with the routes.
pub(super) fn start(groups: &Arc<Groups>, runtime: &dyn Runtime) {
    let (sender, arrivals) = mpsc::channel(WAITING_MAX);
    let routes = &groups.parts.routes;
    *lock(&routes.tombstones) = Some(sender);
    let groups = Arc::clone(groups);
    let task =
        async move { arrivals.for_each_concurrent(DELETING_MAX, |it| take(&groups, it)).await };
    runtime.spawn(
        "tombstones",
        select(task.in_current_span().boxed(), routes.stopped().boxed()).map(drop).boxed(),
    );
}

async fn take(groups: &Arc<Groups>, arrival: Arrival) {
    let host = groups.parts.identity.node;
    match arrival {
        Arrival::Packet(from, group) => {
            let found = groups.replica(group);
            if let Err(GroupError::Unknown(_)) = found {
                groups.healing.suspect(group);
            } else if let Err(GroupError::Destroyed(_)) = found {
                let tombstone =
                    HostMessage::Tombstone(group).encode(Contact::default().stamp(), host, from);
                groups.parts.routes.transport.send_in_group(GroupId::HOST, tombstone);
            }
        }
        Arrival::Tombstone(from, group) => {
            if groups.replica(group).is_ok_and(|it| it.status().configuration.contains(from)) {
                tracing::info!(%host, %group, %from, "deleting the replica of a destroyed group");
                if let Err(error) = groups.change(group, Change::Destroy).await {
                    tracing::warn!(%host, %group, %error, "cannot delete a replica");
                }
            }
        }
    }
}
