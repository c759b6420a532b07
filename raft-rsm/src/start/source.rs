//! Looks for a voter that can replace the damaged data of a restarting replica, on a node or on a host.
//!
//! A repair deletes all log entries from the first damaged one on. So the repair begins only when another
//! voter has shown that it has these entries. Until then, the data stays as it is. Suppose that the
//! repair began at once, and that the other copies of a committed entry were lost too. The repair would then
//! delete the last copy, which an operator could still have recovered.

use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use raft_core::{EntryId, NodeId};

use crate::storage::repair::Loss;
use crate::transport::Connector;
use crate::transport::request::try_status_of;
use crate::{Identity, Runtime, Status};

/// How long a node with damaged data waits for a voter that has its entries. After a power failure,
/// the other nodes may still be starting.
const SOURCE_WAIT: Duration = Duration::from_secs(10);

/// The longest wait for the answer to one request.
const ANSWER_WAIT: Duration = Duration::from_secs(3);

/// The pause before a node is asked again.
const ASK_AGAIN: Duration = Duration::from_millis(200);

/// Why a replica has found no voter with its lost data.
pub(crate) enum NoSource {
    /// The replica knows no other node.
    Alone,
    /// No node that has answered in time has the data.
    NotFound,
}

/// Waits for a voter that has the entries of `loss`. If there is none, appends to the error of `loss` why
/// each silent node has not answered.
pub(crate) async fn await_source(
    own: Identity,
    loss: &mut Loss,
    connector: &dyn Connector,
    runtime: &dyn Runtime,
) -> Result<(), NoSource> {
    connector.learn(&loss.members);
    let mut others = connector.nodes();
    others.retain(|node| *node != own.node);
    if others.is_empty() {
        return Err(NoSource::Alone);
    }
    let last = loss.last;
    let damage = &loss.error;
    tracing::warn!(node = %own.node, %damage, "looking for a voter that can replace damaged data");
    let ends_at = runtime.now().saturating_add(SOURCE_WAIT);
    let ask = |node: NodeId| async move {
        let mut silence = None;
        while runtime.now() < ends_at {
            let patience = ANSWER_WAIT.min(ends_at.saturating_sub(runtime.now()));
            match try_status_of(connector, node, patience).await {
                Ok(status) if is_source(&status, own, last) => return Ok(node),
                Ok(_) => silence = None,
                // The last request may have too little time to learn the real cause.
                Err(_) if silence.is_some() && patience < ANSWER_WAIT => {}
                Err(cause) => silence = Some(cause.to_string()),
            }
            runtime.sleep(ASK_AGAIN).await;
        }
        Err(silence)
    };
    let mut answers: FuturesUnordered<_> = others.into_iter().map(ask).collect();
    let mut silences = Vec::new();
    while let Some(answer) = answers.next().await {
        match answer {
            Ok(source) => {
                tracing::warn!(node = %own.node, %source, %last, "removing damaged data, which another voter has");
                return Ok(());
            }
            Err(silence) => silences.extend(silence),
        }
    }
    silences.sort();
    silences.iter().for_each(|silence| loss.error.append(silence));
    Err(NoSource::NotFound)
}

/// Returns whether the node with this status is a voter that can replace the log of `own`.
///
/// The voter's durable log must be at least as up to date as `last`. A shorter log that ends in a later term
/// suffices, because it has all committed entries of earlier terms (§5.4.3). Both nodes must also belong to
/// the same cluster. That is proven if the voter's configuration contains the incarnation of `own`, because
/// incarnations are random. A witness does not count, because the replica may need a snapshot.
fn is_source(status: &Status, own: Identity, last: EntryId) -> bool {
    let Status { id, incarnation, configuration, .. } = status;
    configuration.member(own.node).is_some_and(|member| member.incarnation == Some(own.incarnation))
        && status.running
        && !status.is_witness()
        && configuration.is_voter_as(*id, *incarnation)
        && EntryId::new(status.last.term, status.durable) >= last
}
