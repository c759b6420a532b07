//! The requests that a node sends to the other nodes before it starts.
//!
//! A node that joins a running cluster asks for the id of the cluster. So the operator does not
//! have to copy the id, and cannot copy a wrong one. A node of a new cluster asks whether another
//! node knows it from an earlier start.

use std::time::Duration;

use futures::future::join_all;
use raft_core::NodeId;

use crate::error::{Cause, Reason};
use crate::transport::request::{identify, status_of};
use crate::transport::{Connector, IdentifyError};
use crate::{Cluster, ClusterId, Identity, Incarnation, Runtime};

/// How long a joining node waits for the other nodes to answer with the id of their cluster. This must allow
/// for a slow DNS lookup: if the first name server does not answer, many systems ask the second one only after
/// five seconds.
const CLUSTER_ID_WAIT: Duration = Duration::from_secs(10);

/// The pause before a joining node asks the other nodes again.
pub(super) const ASK_AGAIN: Duration = Duration::from_millis(100);

/// Why a joining node could not find out the id of its cluster. The node has not created a data
/// directory.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum JoinError {
    /// The list of nodes contains no other node.
    #[error(
        "the list {cluster} has no other node that knows the cluster to join; add the addresses of nodes that run"
    )]
    NobodyToAsk {
        /// The list of nodes.
        cluster: Cluster,
    },
    /// No other node answered, or TLS has refused the connections.
    #[error(
        "{}the cluster to join is not known: {reasons}",
        if *cause == Cause::TlsRefusal { "" } else { "none of the nodes answers, so " }
    )]
    NoAnswer {
        /// One error for each node that was asked.
        reasons: String,
        /// The kind of these errors.
        cause: Cause,
    },
    /// Two nodes belong to different clusters.
    #[error(
        "the nodes at {} and {} belong to different clusters, {} and {}; check the addresses",
        one.0, other.0, one.1, other.1
    )]
    Disagreement {
        /// The address and the cluster of the first node.
        one: (String, ClusterId),
        /// The address and the cluster of the second node.
        other: (String, ClusterId),
    },
}

/// Asks all nodes of `cluster` except `own` for their cluster id, concurrently. One answer is enough.
/// `patience` is the timeout for each answer.
///
/// [`crate::ServeOptions::auto`] supersedes this function, which remains supported.
///
/// # Errors
/// No node answered, or the answers differ.
pub async fn cluster_to_join(
    connector: &dyn Connector,
    cluster: &Cluster,
    own: NodeId,
    patience: Duration,
) -> Result<ClusterId, JoinError> {
    let asked = cluster.addresses().filter(|(id, _)| *id != own);
    let answers = join_all(asked.map(|(_, address)| async move {
        let answer = identify(connector, address, patience).await;
        answer.map(|identity| (address.to_owned(), identity.cluster))
    }));
    let answers = answers.await;
    if answers.is_empty() {
        return Err(JoinError::NobodyToAsk { cluster: cluster.clone() });
    }
    let mut found = answers.iter().flatten().cloned();
    let Some(one) = found.next() else {
        let errors = answers.iter().filter_map(|answer| answer.as_ref().err());
        let Reason { cause, text } = Reason::join(errors.map(|error| error.cause().because(error)));
        return Err(JoinError::NoAnswer { reasons: text, cause });
    };
    match found.find(|other| other.1 != one.1) {
        Some(other) => Err(JoinError::Disagreement { one, other }),
        None => Ok(one.1),
    }
}

/// Repeats [`cluster_to_join`] for a while, because the other nodes may be about to start.
pub(super) async fn wait_for_cluster(
    connector: &dyn Connector,
    cluster: &Cluster,
    own: NodeId,
    runtime: &dyn Runtime,
) -> Result<ClusterId, JoinError> {
    let ends_at = runtime.now().saturating_add(CLUSTER_ID_WAIT);
    let left = || ends_at.saturating_sub(runtime.now());
    let mut earlier = None;
    loop {
        match cluster_to_join(connector, cluster, own, left()).await {
            Err(error @ JoinError::NoAnswer { .. }) if left() > ASK_AGAIN => earlier = Some(error),
            // Prefers the error of an earlier attempt, if there was one. This final attempt may have had too
            // little time to learn why the nodes refuse the connection.
            Err(error @ JoinError::NoAnswer { .. }) => return Err(earlier.unwrap_or(error)),
            joined => return joined,
        }
        runtime.sleep(ASK_AGAIN).await;
    }
}

pub(super) async fn identify_others(
    connector: &dyn Connector,
    cluster: &Cluster,
    own: NodeId,
    patience: Duration,
) -> Vec<Result<Identity, IdentifyError>> {
    let others = cluster.addresses().filter(|(id, _)| *id != own);
    join_all(others.map(|(_, address)| identify(connector, address, patience))).await
}

/// Returns the cluster id that more than half of the nodes in the list `cluster` report. The node `own` is
/// not asked, but still counts as one of the listed nodes.
pub(crate) async fn cluster_of_majority(
    connector: &dyn Connector,
    cluster: &Cluster,
    own: NodeId,
    patience: Duration,
) -> Option<ClusterId> {
    let answers = identify_others(connector, cluster, own, patience).await;
    let ids = || answers.iter().flatten().map(|identity| identity.cluster);
    // The total is the nodes that were asked, plus one for `own`.
    ids().find(|id| ids().filter(|other| other == id).count() * 2 > answers.len() + 1)
}

/// Asks the nodes of `cluster` whether they know an incarnation of the node `own`. If one does,
/// `own` has run before, with another data directory. Returns the node that answered, and the
/// incarnation that it knows. `None` does not prove that `own` is new, because nodes that do not
/// answer within `patience` are ignored.
pub(crate) async fn known_already(
    connector: &dyn Connector,
    cluster: &Cluster,
    id: ClusterId,
    own: NodeId,
    patience: Duration,
) -> Option<(NodeId, Incarnation)> {
    let others = cluster.addresses().filter(|(other, _)| *other != own);
    let known = others.map(|(other, address)| async move {
        let identity = identify(connector, address, patience).await.ok()?;
        if identity.node != other {
            return None;
        }
        let status = status_of(connector, other, patience).await?;
        let member = status.configuration.member(own)?;
        // After an automatic founding or a recovery, the running cluster's id does not fit the list of nodes.
        // So an answer with a different cluster id is accepted too,
        // provided that its configuration has `own` at the listed address.
        if identity.cluster != id && cluster.address(own) != Some(&member.address) {
            return None;
        }
        let known = member.incarnation?;
        (known != Incarnation::NOBODY).then_some((other, known))
    });
    join_all(known).await.into_iter().flatten().next()
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::sync::Arc;

    use async_trait::async_trait;
    use bytes::Bytes;
    use raft_core::{Configuration, Member};

    use super::*;
    use crate::codec::protocol;
    use crate::testing::fakes::{Identifying, Inline};
    use crate::testing::status::new_status;
    use crate::transport::CallError;

    /// The cluster ids of the nodes at `host:1`, `host:2` and so on. `None` is a node that does not
    /// answer. Node 2 knows node 3 as incarnation 7. The other nodes know no incarnation. In cluster
    /// 9, node 2 also knows the address of node 3.
    struct Listening(Vec<Option<u64>>);

    #[async_trait]
    impl Connector for Listening {
        async fn call(&self, to: NodeId, request: Bytes, _: Duration) -> Result<Bytes, CallError> {
            let (kind, _) = protocol::decode_request(&request).expect("a request");
            assert_eq!(kind, protocol::Kind::Status);
            let unnamed = Configuration::new([1, 2, 3].map(NodeId), []).unnamed();
            let address = if self.0[1] == Some(9) { "host:3" } else { "" };
            let named =
                unnamed.with_voter(Member::of_incarnation(NodeId(3), Incarnation(7), address));
            let configuration = if to == NodeId(2) { named } else { unnamed };
            let status = new_status(to, configuration);
            Ok(protocol::encode_response_in(protocol::STATUS_FORM, Ok(&status)))
        }

        fn nodes(&self) -> Vec<NodeId> {
            Vec::new()
        }

        async fn identify(&self, address: &str, _: Duration) -> Result<Identity, IdentifyError> {
            let port: u64 = address.rsplit_once(':').unwrap().1.parse().unwrap();
            let cluster = self.0[usize::try_from(port).unwrap() - 1];
            let cluster = cluster.ok_or_else(|| IdentifyError {
                address: address.to_owned(),
                reason: "it does not answer".to_owned(),
            })?;
            let cluster = ClusterId(cluster);
            let incarnation = Incarnation(1);
            Ok(Identity { cluster, node: NodeId(port), incarnation })
        }
    }

    fn joins(text: &str, listening: Vec<Option<u64>>) -> Result<ClusterId, JoinError> {
        let cluster = text.parse().unwrap();
        let patience = Duration::from_secs(1);
        let asked = Listening(listening);
        crate::block_on(cluster_to_join(&asked, &cluster, NodeId(3), patience))
    }

    const THREE: &str = "1=host:1,2=host:2,3=host:3";

    #[test]
    fn joining_node_needs_one_answer() {
        assert_eq!(joins(THREE, vec![None, Some(7), None]), Ok(ClusterId(7)));
        assert_eq!(joins(THREE, vec![Some(7), Some(7), None]), Ok(ClusterId(7)));
    }

    #[test]
    fn joining_node_does_not_ask_itself() {
        assert_eq!(joins(THREE, vec![Some(7), Some(7), Some(8)]), Ok(ClusterId(7)));
        let alone = joins("3=host:3", vec![None, None, Some(8)]);
        assert_matches!(alone, Err(JoinError::NobodyToAsk { .. }));
    }

    #[test]
    fn node_known_by_its_incarnation_has_run_before() {
        let asks = |own, listening| {
            let cluster = THREE.parse().unwrap();
            let patience = Duration::from_secs(1);
            let asked = Listening(listening);
            let asks = known_already(&asked, &cluster, ClusterId(7), NodeId(own), patience);
            crate::block_on(asks)
        };
        let all = || vec![Some(7), Some(7), Some(7)];
        assert_eq!(asks(3, all()), Some((NodeId(2), Incarnation(7))));
        let automatic = asks(3, vec![None, Some(9), None]);
        assert_eq!(automatic, Some((NodeId(2), Incarnation(7))), "the cluster has another id");
        assert_eq!(asks(1, all()), None, "no node knows it yet");
        assert_eq!(
            asks(3, vec![Some(7), None, None]),
            None,
            "the node that knows it does not answer"
        );
        assert_eq!(
            asks(3, vec![Some(7), Some(8), None]),
            None,
            "the node that knows it is in another cluster"
        );
    }

    #[test]
    fn short_last_attempt_does_not_hide_a_refusal() {
        let runtime = Arc::new(Inline::default());
        let clock = Arc::clone(&runtime);
        // The nodes need three seconds to refuse.
        let slow = Identifying::new(move |wait| {
            let needed = Duration::from_secs(3);
            clock.advance(wait.min(needed));
            Err(if wait < needed { "no answer" } else { "wrong certificate" })
        });
        let cluster = "1=host:1,3=host:3".parse().unwrap();
        let joined = crate::block_on(wait_for_cluster(&slow, &cluster, NodeId(3), &*runtime));
        let error = joined.unwrap_err().to_string();
        assert!(error.contains("wrong certificate"), "{error}");
        assert_eq!(runtime.now(), CLUSTER_ID_WAIT);
    }

    #[test]
    fn join_errors_name_the_addresses() {
        let silence = joins(THREE, vec![None, None, None]).unwrap_err().to_string();
        assert!(silence.contains("host:1: it does not answer; "), "{silence}");
        let disagreement = joins(THREE, vec![Some(7), Some(8), None]).unwrap_err().to_string();
        assert!(disagreement.contains("host:1 and host:2"), "{disagreement}");
        assert!(disagreement.contains(&ClusterId(8).to_string()), "{disagreement}");
    }
}
