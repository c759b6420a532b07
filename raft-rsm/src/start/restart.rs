//! Opens the data directory of a restarting node. If the directory is damaged, decides whether
//! `storage/repair.rs` is allowed to repair it.
//!
//! A repair deletes all log entries from the first damaged one on. So the repair begins only when another
//! voter has shown that it has these entries. Until then, the directory stays as it is. Suppose that the
//! repair began at once, and that the other copies of a committed entry were lost too. The repair would then
//! delete the last copy, which an operator could still have recovered.

use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use raft_core::{EntryId, LogIndex, NodeId, Term};

use crate::runtime::Job;
use crate::storage::repair::{self, Opened};
use crate::storage::{Env, FileStorage, StorageError};
use crate::transport::Connector;
use crate::transport::request::status_of;
use crate::{Identity, Runtime, Status};

/// How long a node with damaged data waits for a voter that has its entries. After a power failure,
/// the other nodes may still be starting.
const SOURCE_WAIT: Duration = Duration::from_secs(10);

/// The longest wait for the answer to one request.
const ANSWER_WAIT: Duration = Duration::from_secs(3);

/// The pause before a node is asked again.
const ASK_AGAIN: Duration = Duration::from_millis(200);

/// Opens the data directory of a node that ran before, and begins its repair if it is damaged.
pub(super) async fn open(
    env: &Env,
    connector: &dyn Connector,
) -> Result<FileStorage, StorageError> {
    let opened = env.run(Job::OpenStorage, repair::open).await;
    let mut damage = match opened.map_err(StorageError::at_start)? {
        Opened::Intact(storage) => return Ok(storage),
        Opened::Damaged(damage) => damage,
    };
    // The node must still be able to vote after the repair, which may remove the node's configuration. A node
    // without a configuration votes only if it knows that it has lost an entry. So at least entry 1 is marked
    // as lost, even if the log had only a configuration and no entries.
    damage.last = damage.last.max(EntryId::new(Term(1), LogIndex(1)));
    let own = damage.identity();
    let last = damage.last;
    let others = match other_nodes(own, &damage.members, connector) {
        Ok(others) => others,
        Err(advice) => return Err(damage.error.with_advice(advice)),
    };
    let check_room = |env: &Env| damage.check_room(env).map(|()| damage);
    let damage = env.run(Job::OpenStorage, check_room).await?;
    if let Err(advice) =
        await_source(&others, (own, last, &damage.error), connector, &*env.runtime).await
    {
        return Err(damage.error.with_advice(&advice));
    }
    env.run(Job::OpenStorage, |env| damage.repair(env)).await.map_err(StorageError::at_start)
}

/// Returns the nodes that may have the lost data, or advice for the operator if there are none.
pub(crate) fn other_nodes(
    own: Identity,
    members: &[(NodeId, String)],
    connector: &dyn Connector,
) -> Result<Vec<NodeId>, &'static str> {
    connector.learn(members);
    let mut others = connector.nodes();
    others.retain(|node| *node != own.node);
    Some(others).filter(|others| !others.is_empty()).ok_or(
        "no other node is known that could replace the data; list the other members, or restore \
         a backup, or recover a new cluster from this directory and accept the loss, unless it has lost a database",
    )
}

/// Waits for a voter that has the entries of the damaged log, whose last entry was `last`. If no such voter
/// answers in time, returns advice for the operator as the error.
pub(crate) async fn await_source(
    others: &[NodeId],
    (own, last, damage): (Identity, EntryId, &StorageError),
    connector: &dyn Connector,
    runtime: &dyn Runtime,
) -> Result<(), String> {
    tracing::warn!(node = %own.node, %damage, "looking for a voter that can replace damaged data");
    let Some(source) = find_source(others, own, last, connector, runtime).await else {
        return Err(format!(
            "no voter that answers has entry {} of term {} and knows this node as a member; start \
             the other nodes, and then this one; if all of them run and elect no leader, recover the \
             cluster from an intact node",
            last.index, last.term
        ));
    };
    tracing::warn!(node = %own.node, %source, %last, "removing damaged data, which another voter has");
    Ok(())
}

/// Returns the first node in `others` to report that it has the entries of the damaged log, whose last entry
/// was `last`.
async fn find_source(
    others: &[NodeId],
    own: Identity,
    last: EntryId,
    connector: &dyn Connector,
    runtime: &dyn Runtime,
) -> Option<NodeId> {
    let ends_at = runtime.now().saturating_add(SOURCE_WAIT);
    let ask = |node: NodeId| async move {
        while runtime.now() < ends_at {
            let patience = ANSWER_WAIT.min(ends_at.saturating_sub(runtime.now()));
            let status = status_of(connector, node, patience).await;
            if status.is_some_and(|status| is_source(&status, own, last)) {
                return Some(node);
            }
            runtime.sleep(ASK_AGAIN).await;
        }
        None
    };
    let answers: FuturesUnordered<_> = others.iter().copied().map(ask).collect();
    answers.filter_map(std::future::ready).next().await
}

/// Returns whether the node with this status is a voter that can replace the log of `own`.
///
/// The voter's durable log must be at least as up to date as `last`. A shorter log that ends in a later term
/// suffices, because it has all committed entries of earlier terms (§5.4.3). Both nodes must also belong to
/// the same cluster. That is proven if the voter's configuration contains the incarnation of `own`, because
/// incarnations are random.
fn is_source(status: &Status, own: Identity, last: EntryId) -> bool {
    let Status { id, incarnation, configuration, .. } = status;
    configuration.member(own.node).is_some_and(|member| member.incarnation == Some(own.incarnation))
        && status.running
        && configuration.is_voter_as(*id, *incarnation)
        && EntryId::new(status.last.term, status.durable) >= last
}
