//! Automatic starts: the node finds out by itself whether to restart, to found a cluster, or to join
//! one.
//!
//! A node with data restarts. A node without data is *empty*. An empty node picks a random incarnation, and
//! opens its port. It then asks the *listed nodes*, which are those in the user's `Cluster`, in repeated
//! polls, until it knows enough to create its data directory.
//!
//! Invariant: a node founds a cluster only if all listed nodes were empty at one moment. Suppose that two of
//! three nodes have lost their disks, and the third is slow to answer. If a majority of empty nodes sufficed,
//! the two would found an empty cluster, and serve it in place of the one that has the data.
//!
//! All nodes are also empty if all volumes are missing. So a cluster on a network needs an operator's [`Consent`]
//! on one node. Each node stores the first configuration before the cluster is founded. A node that then starts late
//! can vote at once, even if the members have changed meanwhile.
//!
//! | file | contents |
//! |---|---|
//! | `empty.rs` | how an empty node answers the other nodes |
//! | `poll.rs` | asks each other node once |
//! | `decision.rs` | the rules that turn a poll's answers into a decision |
//! | `rejoin.rs` | asks the leader to replace the node's former incarnation with the new one |
//! | `claims.rs` | detects that the node has founded a cluster alone, although it is a member of another cluster |

mod claims;
mod decision;
mod empty;
mod poll;
mod rejoin;

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use raft_core::{Configuration, Incarnation};

use self::decision::{Decision, Own};
use self::empty::{Empty, EmptyNode};
use self::poll::Asker;
use crate::program::Program;
use crate::storage::consent::Consent;
use crate::storage::{EmptyDir, Env, FileStorage, FileStorageOptions, StorageError};
use crate::transport::TransportFactory;
use crate::{Cluster, ClusterId, Identity, Runtime, ServeError};

/// The pause before the node asks the other nodes for their state again.
const ASK_AGAIN: Duration = Duration::from_millis(200);

/// Runs the automatic start of a node.
pub(super) struct Automatic {
    /// The listed nodes.
    pub(super) cluster: Cluster,
    /// This node's address for other nodes, if the node's own settings give one.
    pub(super) address: Option<String>,
    pub(super) program: Program,
    /// The timeout for each request to another node.
    pub(super) patience: Duration,
    pub(super) ports: Arc<dyn TransportFactory>,
    pub(super) runtime: Arc<dyn Runtime>,
}

impl Automatic {
    /// Waits until the node knows its cluster, and creates its data directory. Returns `None` if the directory
    /// has data already. Whenever the node has to wait, this method calls `waits_for` with the reason.
    pub(super) async fn create(
        &self,
        mut env: Env,
        waits_for: &(dyn Fn(String) + Sync),
    ) -> Result<Option<FileStorage>, ServeError> {
        let Some(dir) = EmptyDir::open(&env).await? else { return Ok(None) };
        let (cluster, configuration) =
            self.choose_cluster(&env, dir.incarnation, waits_for).await?;
        env.options.cluster = Some(cluster);
        Ok(Some(dir.create(&env, configuration).await?))
    }

    /// Opens the port and answers requests as an empty node, until [`Automatic::find_cluster`] has a result.
    /// Returns that result.
    pub(super) fn choose_cluster<'a>(
        &'a self,
        env: &'a Env,
        incarnation: Incarnation,
        waits_for: &'a (dyn Fn(String) + Sync),
    ) -> BoxFuture<'a, Result<(ClusterId, Configuration), ServeError>> {
        Box::pin(async move {
            let FileStorageOptions { node, cluster: pinned, .. } = env.options;
            let identity = Identity { cluster: ClusterId::NO_DATA, node, incarnation };
            let own = Own { pinned, ..self.own(identity) };
            let empty = Arc::new(EmptyNode::new(Empty::of(&own)));
            let transport = self.ports.listen(identity).await?;
            transport.set_peers(&[]);
            transport.start(Arc::clone(&empty) as _, Arc::clone(&empty) as _);
            let found = self.find_cluster(env, &own, &empty, waits_for).await;
            transport.shutdown().await;
            drop(transport);
            let (cluster, configuration) = found?;
            tracing::info!(node = %own.id, %cluster, incarnation = %own.incarnation, "creating the data directory");
            Ok((cluster, configuration))
        })
    }

    /// Returns the cluster of the node, and the configuration with which its log begins.
    async fn find_cluster(
        &self,
        env: &Env,
        own: &Own<'_>,
        empty: &EmptyNode,
        waits_for: &(dyn Fn(String) + Sync),
    ) -> Result<(ClusterId, Configuration), StorageError> {
        let say = |text: String| {
            empty.set_waits_for(&text);
            waits_for(text);
        };
        say("answers from the listed nodes".to_owned());
        let mut asker = Asker::new(self, own.id);
        // The first configuration of the new cluster, if the previous poll has decided to found one. A
        // second poll must confirm this configuration.
        let mut suggested = None;
        loop {
            let own = Own { consent: &Consent::read(env).await?, ..*own };
            empty.set_consent(own.consent);
            let foundings = empty.foundings();
            let poll = asker.poll(suggested.is_some()).await;
            let found = match (own.decide(&poll), suggested.take()) {
                (Decision::Join(cluster, configuration), _) => Some((cluster, configuration)),
                // All nodes were empty in two consecutive polls, with the same incarnations. So
                // they were all empty at one moment, between the polls. One poll would not prove
                // this, because its answers come at different times.
                (Decision::Found(first), Some(before)) if first == before => {
                    Some((decision::founding_id(&first), first))
                }
                (Decision::Found(first), None) => {
                    suggested = Some(first);
                    continue;
                }
                (Decision::Found(_), Some(_)) => None,
                (Decision::Agree(first), _) => {
                    Consent::agree(env, first).await?;
                    continue;
                }
                (Decision::Wait(text), _) => {
                    say(text);
                    None
                }
            };
            if let Some(found) = found.filter(|_| empty.leave(foundings)) {
                return Ok(found);
            }
            self.runtime.sleep(ASK_AGAIN).await;
        }
    }
}

#[cfg(test)]
mod tests;
