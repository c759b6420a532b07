//! Detects that a node has founded a cluster alone, although it is a member of another cluster. The node then
//! sets `Status::waits_for`, so that it does not count as ready.
//!
//! Suppose that a cluster began with only this node and has grown since, but the node's list of nodes
//! (`Cluster`) still contains only the node itself. If the node loses its disk, it founds a second cluster,
//! which has none of the data. The node's former peers keep dialling the node, and so reveal that they still
//! consider it a member of their cluster. This file calls such a connection attempt a *claim*.

use std::pin::pin;
use std::time::Duration;

use futures::future::select;
use tracing::Instrument;

use super::Automatic;
use super::decision::founding_id;
use super::rejoin::{LOOK_AGAIN, all_members};
use crate::replica::wait::Wait;
use crate::{Cluster, Identity, Raft, Status};

/// How long a claim stays in effect after the other cluster's last connection attempt. That cluster's nodes
/// retry at shorter intervals, so the claim does not expire while they are up.
const CLAIM_LASTS: Duration = Duration::from_secs(30);

/// The current claim, if any: the reason why the node is not ready, and the time at which the claim expires.
#[derive(Default)]
pub(super) struct Claim(Option<(String, Duration)>);

impl Claim {
    /// Returns the reason to show in `Status::waits_for`, or `None` if no other cluster claims this node.
    pub(super) fn check(&mut self, raft: &Raft<()>, own: Identity, now: Duration) -> Option<Wait> {
        if let Some((cluster, peer)) = raft.take_foreign_peer()
            && is_sole_founder(&raft.status(), own)
        {
            let text = format!(
                "an operator: this node has founded a cluster alone, but node {peer} of cluster {cluster} has it as a \
                 member; to return to that cluster, stop this node, empty its directory, and list all members; to \
                 stay alone, remove this node there"
            );
            self.0 = Some((text, now.saturating_add(CLAIM_LASTS)));
        }
        self.0.take_if(|(_, until)| *until <= now);
        self.0.as_ref().map(|(text, _)| Wait::for_cluster(text.clone()))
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
                    raft.set_waits_for(claim.check(&raft, own, self.runtime.now()));
                }
            };
            select(pin!(raft.stopped()), pin!(watch)).await;
        };
        runtime.spawn("claims", Box::pin(task.in_current_span()));
    }
}
