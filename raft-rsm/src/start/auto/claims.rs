//! Detects that a node has founded a cluster alone, although it is a member of another cluster. The node then
//! refuses commands, because a remedy may delete them. It also sets `Status::waits_for`, so that it does not
//! count as ready.
//!
//! Suppose that a cluster began with only this node and has grown since, but the node's list of nodes
//! (`Cluster`) still contains only the node itself. If the node loses its disk, it founds a second cluster,
//! which has none of the data. The node's former peers keep dialling the node, and so reveal that they still
//! consider it a member of their cluster. This file calls such a connection attempt a *claim*.
//!
//! The node cannot tell which side has the real data. An operator who grows a cluster of one node may start the
//! new nodes as a new cluster by mistake, and then they claim the old node. So a claim ends once its node has
//! joined this cluster (`replica/driver/backpressure/gate.rs`).

use std::iter;
use std::pin::pin;

use futures::future::select;
use tracing::Instrument;

use super::Automatic;
use super::decision::founding_id;
use super::rejoin::{LOOK_AGAIN, all_members};
use crate::maps::SmallMap;
use crate::replica::wait::Wait;
use crate::transport::FOREIGN_PEERS_MAX;
use crate::{Cluster, ClusterId, Identity, NodeId, Raft, Status};

/// The nodes that claim this node, each with its cluster.
#[derive(Default)]
pub(super) struct Claims(SmallMap<NodeId, ClusterId>);

impl Claims {
    /// Returns the reason to show in `Status::waits_for`, or `None` if no claim stands.
    pub(super) async fn check(&mut self, raft: &Raft<()>, own: Identity) -> Option<Wait> {
        let room = FOREIGN_PEERS_MAX - self.0.len();
        for (cluster, peer) in iter::from_fn(|| raft.take_foreign_peer()).take(room) {
            if !self.0.is_empty() || is_sole_founder(&raft.status(), own) {
                self.0.insert(peer, cluster);
            }
        }
        if !self.0.is_empty()
            && let Ok(remaining) = raft.set_claimants(self.0.keys().copied().collect()).await
        {
            self.0.retain(|peer, _| remaining.contains(peer));
        }
        let (peer, cluster) = self.0.iter().next()?;
        Some(Wait::for_cluster(format!(
            "an operator: this node has founded a cluster alone, but node {peer} of cluster {cluster} has it as a \
             member, so it accepts no commands; if your data is on this node, the other nodes were probably started \
             with --init by mistake: stop them, move their directories away, start them with --join, and add them, \
             which ends this wait; if your data is in that cluster, stop this node, move its directory away, and \
             start it with an empty one and a list of all members; to stay alone, stop the other nodes or remove \
             this node there, and then restart this node"
        )))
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
        && (founding_id(members) == own.cluster || listed.is_ok_and(|it| own.cluster.is_of(&it)))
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
                let mut claims = Claims::default();
                loop {
                    self.runtime.sleep(LOOK_AGAIN).await;
                    raft.set_waits_for(claims.check(&raft, own).await);
                }
            };
            select(pin!(raft.stopped()), pin!(watch)).await;
        };
        runtime.spawn("claims", Box::pin(task.in_current_span()));
    }
}
