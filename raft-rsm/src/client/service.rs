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

/// Wraps a connector for single calls.
pub(super) struct ServiceCalls {
    connector: Arc<dyn Connector>,
    service: Option<&'static str>,
    /// The nodes of earlier releases, which cannot read a request that names a service.
    released: Mutex<BTreeSet<NodeId>>,
}

impl ServiceCalls {
    pub(super) fn new(
        connector: Arc<dyn Connector>,
        service: Option<&'static str>,
    ) -> ServiceCalls {
        ServiceCalls { connector, service, released: Mutex::default() }
    }

    /// Names the service to all nodes again, because other processes may have their ids now.
    pub(super) fn start_over(&self) {
        lock(&self.released).clear();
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
        let is_released = lock(&self.released).contains(&to);
        if !is_released {
            let named = protocol::for_service(service, &request);
            let answer = self.connector.call(to, named, wait).await?;
            if !protocol::is_unreadable(&answer) {
                return Ok(answer);
            }
        }
        let answer = self.connector.call(to, protocol::without_service(request), wait).await?;
        if !is_released && !protocol::is_unreadable(&answer) {
            lock(&self.released).insert(to);
        }
        Ok(answer)
    }
}
