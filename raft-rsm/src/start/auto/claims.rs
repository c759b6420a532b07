//! Detects that a node has founded a cluster alone, although it is a member of another cluster. The node then
//! refuses commands, because the remedy deletes them. It also sets `Status::waits_for`, so that it does not
//! count as ready.
//!
//! Suppose that a cluster began with only this node and has grown since, but the node's list of nodes
//! (`Cluster`) still contains only the node itself. If the node loses its disk, it founds a second cluster,
//! which has none of the data. The node's former peers keep dialling the node, and so reveal that they still
//! consider it a member of their cluster. This file calls such a connection attempt a *claim*.

use std::pin::pin;

use futures::future::select;
use tracing::Instrument;

use super::Automatic;
use super::decision::founding_id;
use super::rejoin::{LOOK_AGAIN, all_members};
use crate::replica::wait::Wait;
use crate::{Cluster, Identity, Raft, Status};

/// The reason why the node is not ready, once it has seen a claim. A claim lasts until the node stops, because
/// the other cluster may be down just while an operator looks for the cause.
#[derive(Default)]
pub(super) struct Claim(Option<String>);

impl Claim {
    /// Returns the reason to show in `Status::waits_for`, or `None` if no other cluster has claimed this node.
    pub(super) fn check(&mut self, raft: &Raft<()>, own: Identity) -> Option<Wait> {
        if self.0.is_none()
            && let Some((cluster, peer)) = raft.take_foreign_peer()
            && is_sole_founder(&raft.status(), own)
        {
            raft.set_claimed();
            self.0 = Some(format!(
                "an operator: this node has founded a cluster alone, but node {peer} of cluster {cluster} has it as a \
                 member, so it accepts no commands; to return to that cluster, stop this node, move its directory \
                 away, and start it with an empty one and a list of all members; to stay alone, remove this node \
                 there, and restart it"
            ));
        }
        self.0.clone().map(Wait::for_cluster)
    }
}

/// Whether the node is the only member of a cluster that it has founded. The cluster id reveals this, because
/// a founder derives the id from the first configuration. The result is `false` for a recovered node,
/// although it is alone too and its former peers also dial it. The reason is that a recovery does not derive
/// the cluster id from the configuration.
fn is_sole_founder(status: &Status, own: Identity) -> bool {
    let members = &status.configuration;
    let listed = Cluster::new(members.voters().iter().map(|it| (it.id, it.address.as_str())));
    all_members(members).count() == 1
        && (founding_id(members) == own.cluster
            || listed.is_ok_and(|it| it.default_id() == own.cluster))
}

impl Automatic {
    /// Starts a task that checks for claims. A node that calls [`Automatic::keep_place`] does not need this
    /// task, because the task of `keep_place` does the same check.
    pub(crate) fn watch_claims(self, raft: Raft<()>, own: Identity) {
        if !is_sole_founder(&raft.status(), own) {
            return;
        }
        let runtime = self.runtime.clone();
        let task = async move {
            let watch = async {
                let mut claim = Claim::default();
                loop {
                    self.runtime.sleep(LOOK_AGAIN).await;
                    raft.set_waits_for(claim.check(&raft, own));
                }
            };
            select(pin!(raft.stopped()), pin!(watch)).await;
        };
        runtime.spawn("claims", Box::pin(task.in_current_span()));
    }
}
