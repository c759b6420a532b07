//! Deletes the replicas that have missed the destruction of their group.
//!
//! Such a replica sends packets to the other members. A host that remembers the destruction then repeats
//! the operator's request at the sender. So the request reaches only members of the destroyed group.

use std::sync::Arc;
use std::time::Duration;

use futures::channel::mpsc;
use futures::future::select;
use futures::{FutureExt, StreamExt};
use raft_core::NodeId;

use super::groups::Groups;
use super::protocol::{self, Change, Request};
use super::{GroupError, GroupId};
use crate::Runtime;
use crate::sync::lock;

/// The host ignores further packets without a receiver. Their senders repeat them.
const WAITING_MAX: usize = 1024;
const CALLS_MAX: usize = 64;
const ANSWER_WAIT: Duration = Duration::from_secs(5);

/// Starts the task. It ends with the routes.
pub(super) fn start(groups: &Arc<Groups>, runtime: &dyn Runtime) {
    let ((sender, packets), routes) = (mpsc::channel(WAITING_MAX), &groups.parts.routes);
    *lock(&routes.undelivered) = Some(sender);
    let groups = Arc::clone(groups);
    let task = async move {
        packets.for_each_concurrent(CALLS_MAX, |(from, group)| answer(&groups, from, group)).await;
    };
    runtime.spawn("tombstones", select(task.boxed(), routes.stopped().boxed()).map(drop).boxed());
}

async fn answer(groups: &Groups, from: NodeId, group: GroupId) {
    if let Err(GroupError::Destroyed(_)) = groups.replica(group) {
        let parts = &groups.parts;
        let address = parts.routes.transport.address_of(from).map(|address| (from, address));
        parts.hosts.of_group(group).learn(address.as_slice());
        let request = protocol::encode(&Request::Change(group, Change::Destroy), &[]);
        // If the call fails, the next packet causes another one.
        let _ = parts.hosts.connector.call(from, request, ANSWER_WAIT).await;
    }
}
