//! Names the client's service in each command and query ([`crate::StateMachine::service_name`]).

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use raft_core::NodeId;

use super::call::{Outcome, outcome_of};
use crate::codec::protocol;
use crate::sync::lock;
use crate::transport::request::call_any_release;
use crate::transport::{CallError, Connector};

/// Makes single calls through a connector, and adds the name of the service to each command and query. If a
/// node cannot read such a request, the call is repeated without the name. This is safe, because a request
/// that the node cannot read has no effect.
pub(super) struct ServiceCalls {
    connector: Arc<dyn Connector>,
    service: Option<&'static str>,
    /// The nodes of earlier releases, which cannot read a request that names a service.
    old_nodes: Mutex<BTreeSet<NodeId>>,
}

impl ServiceCalls {
    pub(super) fn new(
        connector: Arc<dyn Connector>,
        service: Option<&'static str>,
    ) -> ServiceCalls {
        ServiceCalls { connector, service, old_nodes: Mutex::default() }
    }

    /// Forgets which nodes run an earlier release, because their node ids may now belong to other processes.
    pub(super) fn start_over(&self) {
        lock(&self.old_nodes).clear();
    }

    fn is_old(&self, node: NodeId) -> bool {
        lock(&self.old_nodes).contains(&node)
    }

    fn mark_old(&self, node: NodeId) {
        lock(&self.old_nodes).insert(node);
    }

    /// Calls `node` once, and no other node.
    pub(super) async fn call(&self, node: NodeId, request: &Bytes, wait: Duration) -> Outcome {
        let result = call_any_release(request, |request| self.send(node, request, wait)).await;
        outcome_of(node, request, result)
    }

    async fn send(&self, to: NodeId, request: Bytes, wait: Duration) -> Result<Bytes, CallError> {
        let Some(service) = self.service.filter(|_| protocol::is_for_machine(&request)) else {
            return self.connector.call(to, request, wait).await;
        };
        let is_old = self.is_old(to);
        if !is_old {
            let named = protocol::for_service(service, &request);
            let answer = self.connector.call(to, named, wait).await?;
            if !protocol::is_unreadable(&answer) {
                return Ok(answer);
            }
        }
        let answer = self.connector.call(to, protocol::without_service(request), wait).await?;
        if !is_old && !protocol::is_unreadable(&answer) {
            self.mark_old(to);
        }
        Ok(answer)
    }
}
