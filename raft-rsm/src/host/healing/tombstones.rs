//! Notices the replicas that have missed the destruction of their group, for example because their host was
//! down.
//!
//! Such a replica keeps sending packets to the other members. A host that remembers the destruction answers
//! with a *tombstone*, and the replica's host then examines the group. The packet itself deletes nothing, because
//! it names only an id, which two groups may have had.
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
use crate::codec::host_message::HostMessage;
use crate::codec::packet::Packet;
use crate::host::groups::Groups;
use crate::host::{GroupError, GroupId};
use crate::sync::lock;

/// The capacity of the queue of [`Arrival`]s. While the queue is full, the host drops new arrivals. This is
/// harmless, because the replica that caused an arrival keeps sending packets, and so causes another one.
const WAITING_MAX: usize = 1024;

/// An incoming message that `routes.rs` passes to this file's task.
pub(crate) enum Arrival {
    /// A packet from this host, for a group that has no running replica here.
    Packet(NodeId, GroupId),
    Tombstone(GroupId),
}

/// Starts the task that handles [`Arrival`]s. It ends when the host closes its port.
pub(crate) fn start(groups: &Arc<Groups>, runtime: &dyn Runtime) {
    let (sender, arrivals) = mpsc::channel(WAITING_MAX);
    let routes = &groups.parts.routes;
    *lock(&routes.tombstones) = Some(sender);
    let groups = Arc::clone(groups);
    let task = arrivals.map(move |it| take(&groups, it)).collect::<()>();
    runtime.spawn(
        "tombstones",
        select(task.in_current_span().boxed(), routes.stopped().boxed()).map(drop).boxed(),
    );
}

fn take(groups: &Groups, arrival: Arrival) {
    let host = groups.parts.identity.node;
    match arrival {
        Arrival::Packet(from, group) => {
            let found = groups.replica(group);
            if let Err(GroupError::Unknown(_)) = found {
                groups.healing.suspect(group);
            } else if let Err(GroupError::Destroyed(_)) = found
                && !groups.healing.is_disputed(group)
            {
                // The sender may belong to another group with this id, which counts on this host.
                groups.healing.suspect(group);
                let tombstone = Packet::Host {
                    from: host,
                    to: from,
                    stamp: Contact::default().stamp(),
                    message: HostMessage::Tombstone(group),
                };
                groups.parts.routes.transport.send_in_group(GroupId::HOST, tombstone);
            }
        }
        Arrival::Tombstone(group) => groups.healing.suspect(group),
    }
}
