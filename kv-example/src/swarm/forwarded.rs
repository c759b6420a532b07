//! Writes that a client hands to any node, as over HTTP. The node forwards them to its leader.

use futures::future::join_all;
use raft_rsm::{NodeId, ProposeError};
use raft_sim::cluster::Cluster;
use raft_sim::history::Ended;
use raft_sim::workload::Session;

use super::outcome::answered;
use super::{Clients, Reply, StoreMachine, StoreWorkload, WriteMode};
use crate::store::Command;

/// The probability that a write is forwarded, if it is eligible (see `Forwarded::draw`).
const FORWARDED_CHANCE: f64 = 0.3;

/// A write that is to be forwarded. It is sent to one node, or to two nodes at once if it has an
/// idempotency key.
pub(super) struct Forwarded<M: StoreMachine> {
    cluster: Cluster<M>,
    nodes: Vec<NodeId>,
    idempotency_key: Option<String>,
}

impl<M: StoreMachine> Forwarded<M> {
    /// Decides at random whether a write is forwarded. The chosen node might not answer even after all
    /// faults have ended, so writes that must be answered are never forwarded.
    pub(super) fn draw<W: StoreWorkload<Machine = M>>(
        session: &mut Session<W>,
        way: WriteMode,
    ) -> Option<Forwarded<M>> {
        let (copies, idempotency_key) = match way {
            WriteMode::Once => (1, None),
            WriteMode::Named(name) => (2, Some(name.to_string())),
            WriteMode::ByVersions | WriteMode::InSession => return None,
        };
        let mut random = session.random().fork("forwarding");
        let cluster = session.cluster().clone();
        let running = cluster.running();
        if session.must_be_answered() || running.is_empty() || !random.chance(FORWARDED_CHANCE) {
            return None;
        }
        let nodes = (0..copies).map(|_| *random.choose(&running)).collect();
        Some(Forwarded { cluster, nodes, idempotency_key })
    }

    pub(super) async fn carry_out<C>(self, clerks: &Clients<C>, command: &Command) -> Ended<Reply> {
        let Forwarded { cluster, nodes, idempotency_key: key } = self;
        let send = |id| cluster.forward_with_key(id, key.clone(), command.clone());
        let results = join_all(nodes.into_iter().map(send)).await;
        let mut responses = results.iter().flatten();
        let Some(first) = responses.next() else {
            let mut errors = results.iter().filter_map(|result| result.as_ref().err());
            let is_open = errors.any(ProposeError::may_take_effect);
            return if is_open { Ended::Maybe } else { Ended::Failed };
        };
        let mut kept = clerks.kept();
        if let Some(other) = responses.find(|other| *other != first) {
            let problem = format!("{command:?} was answered by {first:?} and by {other:?}");
            kept.problem.get_or_insert(problem);
        }
        kept.count("writes answered through any node");
        answered(first.clone())
    }
}
