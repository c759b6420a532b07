//! Notices that a node has founded a cluster alone, while another cluster has it as a member. The node's
//! status then shows a wait, so that it does not count as ready.
//!
//! Suppose that a cluster has grown from this node alone, and that the node's list still names only itself.
//! After the loss of its disk, the node founds a second cluster, which lacks all data. Its former peers still
//! connect to it, which reveals their *claim* on the node.

use std::pin::pin;
use std::time::Duration;

use futures::future::select;
use tracing::Instrument;

use super::Automatic;
use super::decision::founding_id;
use super::rejoin::{LOOK_AGAIN, all_members};
use crate::replica::wait::Wait;
use crate::{Cluster, Identity, Raft, StateMachine, Status};

/// How long a claim lasts after the other cluster has last connected. Its nodes connect more often than this.
const CLAIM_LASTS: Duration = Duration::from_secs(30);

/// The reason why the node is not ready, and until when it holds.
#[derive(Default)]
pub(super) struct Claim(Option<(String, Duration)>);

impl Claim {
    /// Returns the wait that the status must show while another cluster has this node as a member.
    pub(super) fn check<M: StateMachine>(
        &mut self,
        raft: &Raft<M>,
        own: Identity,
        now: Duration,
    ) -> Option<Wait> {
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

/// Whether the node is the only member of a cluster that it has founded, which shows in the cluster id: a
/// founder derives the id from the first configuration. A recovered node is alone too, and its former peers
/// also connect to it. But its cluster id does not follow from its configuration, so it does not count.
fn is_sole_founder(status: &Status, own: Identity) -> bool {
    let members = &status.configuration;
    let listed = Cluster::new(members.voters().iter().map(|it| (it.id, it.address.as_str())));
    all_members(members).count() == 1
        && (founding_id(members) == own.cluster
            || listed.is_ok_and(|it| it.default_id() == own.cluster))
}

impl Automatic {
    /// Starts the check on a node that does not call [`Automatic::keep_place`], which includes it.
    pub(crate) fn watch_claims<M: StateMachine>(self, raft: Raft<M>, own: Identity) {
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
