//! Deletes the replicas that have missed the destruction of their group, for example because their host was
//! down.
//!
//! Such a replica keeps sending packets to the other members. A host that remembers the destruction answers
//! with a *tombstone*, and the replica's host then deletes the replica.
//!
//! Invariant: a host deletes a replica only if the tombstone comes from a member of that replica's
//! configuration. Suppose that two groups on different hosts got the same id by mistake, and that one of them
//! was destroyed. Without this rule, the destroyed group's tombstone could delete the other group's data.
//!
//! A host may also receive a packet for a group that it has no replica of, and that it does not know to be
//! destroyed. This can mean that the host has lost its replica, so it asks `healing.rs` to examine the group.

use std::sync::Arc;

use futures::channel::mpsc;
use futures::future::select;
use futures::{FutureExt, StreamExt};
use raft_core::NodeId;
use raft_core::sleep::Contact;
use tracing::Instrument;

use crate::Runtime;
use crate::host::groups::Groups;
use crate::host::protocol::Change;
use crate::host::sleep::link::beat::HostMessage;
use crate::host::{GroupError, GroupId};
use crate::sync::lock;

/// The capacity of the queue of [`Arrival`]s. While the queue is full, the host drops new arrivals. This is
/// harmless, because the replica that caused an arrival keeps sending packets, and so causes another one.
const WAITING_MAX: usize = 1024;
/// The maximum number of [`Arrival`]s that are handled concurrently.
const DELETING_MAX: usize = 64;

/// An incoming message that `routes.rs` passes to this file's task. Each variant holds the ids of the sending
/// host and of the group.
pub(crate) enum Arrival {
    /// A packet for a group that has no running replica on this host.
    Packet(NodeId, GroupId),
    Tombstone(NodeId, GroupId),
}

/// Starts the task that handles [`Arrival`]s. It ends when the host closes its port.
pub(crate) fn start(groups: &Arc<Groups>, runtime: &dyn Runtime) {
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
            let is_from_member =
                groups.replica(group).is_ok_and(|it| it.status().configuration.contains(from));
            if is_from_member {
                tracing::info!(%host, %group, %from, "deleting the replica of a destroyed group");
                if let Err(error) = groups.change(group, Change::Destroy).await {
                    tracing::warn!(%host, %group, %error, "cannot delete a replica");
                }
            }
        }
    }
}
