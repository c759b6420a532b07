//! The connector for the in-memory network.

use std::fmt;
use std::mem::DropGuard;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::channel::oneshot;
use raft_core::NodeId;

use super::{Call, Shared};
use crate::runtime::within;
use crate::sync::lock;
use crate::transport::{CallError, Connector, Reply};

/// A client's connector to the nodes of a [`MemoryNetwork`](super::MemoryNetwork).
pub struct MemoryConnector {
    shared: Arc<Shared>,
    /// The node that owns this connector, or `None` for a client. Partitions apply only to a node's calls.
    from: Option<NodeId>,
    /// The only nodes that the requests can reach. `None` means all nodes.
    reach: Mutex<Option<Vec<NodeId>>>,
}

impl MemoryConnector {
    pub(super) fn new(shared: &Arc<Shared>, from: Option<NodeId>) -> Arc<MemoryConnector> {
        Arc::new(MemoryConnector { shared: Arc::clone(shared), from, reach: Mutex::default() })
    }

    /// Limits the client to these nodes: its requests to other nodes are lost. `None` removes the
    /// limit.
    pub fn set_reach(&self, nodes: Option<&[NodeId]>) {
        *lock(&self.reach) = nodes.map(<[NodeId]>::to_vec);
    }
}

#[async_trait]
impl Connector for MemoryConnector {
    async fn call(
        &self,
        to: NodeId,
        request: Bytes,
        deadline: Duration,
    ) -> Result<Bytes, CallError> {
        let shared = &self.shared;
        let not_sent = |reason: &str| CallError::NotSent { to, reason: reason.to_owned() };
        let maybe = |reason: &str| CallError::MaybeSent { to, reason: reason.to_owned() };
        let (answer, answered) = oneshot::channel();
        let (arrival, start, id) = {
            let mut state = lock(&shared.state);
            let node = state.nodes.get(&to).filter(|node| node.takes_calls());
            let node = node.ok_or_else(|| not_sent("the node is not running"))?;
            let start = node.start;
            let id = state.last_call + 1;
            if self.from.is_some_and(|from| state.cut.contains(&(from, to))) {
                return Err(not_sent("the link is cut"));
            }
            state.last_call = id;
            state.calls.insert(id, Call { from: self.from, to, answer });
            (state.draw(), start, id)
        };
        let _end = DropGuard::new((), |()| drop(lock(&shared.state).calls.remove(&id)));
        let is_in_reach = lock(&self.reach).as_ref().is_none_or(|nodes| nodes.contains(&to));
        if let Some(arrival) = arrival.filter(|_| is_in_reach)
            && !shared.carry(arrival.after, None, move |net| net.request(to, start, id, request))
        {
            return Err(not_sent("too many messages are in transit"));
        }
        match within(&*shared.runtime, deadline, answered).await {
            Some(Ok(Some(answer))) => Ok(answer),
            Some(Ok(None)) => Err(maybe("the node ended the request without an answer")),
            Some(Err(oneshot::Canceled)) => Err(maybe("the connection was closed")),
            None => Err(maybe("the deadline has passed")),
        }
    }

    fn nodes(&self) -> Vec<NodeId> {
        lock(&self.shared.state).known.iter().copied().collect()
    }

    fn wants_to_learn(&self) -> bool {
        false
    }
}

impl fmt::Debug for MemoryConnector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("MemoryConnector")
    }
}

impl Shared {
    /// Passes an arrived request to its node.
    fn request(self: &Arc<Self>, to: NodeId, start: u64, call: u64, request: Bytes) {
        let mut state = lock(&self.state);
        let Some(node) = state.nodes.get(&to).filter(|node| node.start == start).cloned() else {
            // Dropping the call tells its caller that the connection was closed.
            let call = state.calls.remove(&call);
            drop(state);
            return drop(call);
        };
        state.counters.entry(to).or_default().requests += 1;
        drop(state);
        let network = Arc::downgrade(self);
        let reply = Reply::new(move |answer| {
            if let Some(network) = network.upgrade() {
                network.answer(call, answer);
            }
        });
        // After the shutdown, the reply is dropped, which tells the caller that there is no answer.
        node.if_open(|| node.service.call_from_node(request, reply));
    }

    /// Sends an answer to its caller. If the answer is lost, the caller waits until its deadline.
    fn answer(self: &Arc<Self>, call: u64, answer: Option<Bytes>) {
        let Some(arrival) = lock(&self.state).draw() else { return };
        self.carry(arrival.after, None, move |network| {
            let mut state = lock(&network.state);
            let way = state.calls.get(&call).and_then(|call| Some((call.to, call.from?)));
            if way.is_some_and(|way| state.cut.contains(&way)) {
                return;
            }
            let Some(call) = state.calls.remove(&call) else { return };
            drop(state);
            // The send fails if the caller has dropped its future.
            let _ = call.answer.send(answer);
        });
    }
}
