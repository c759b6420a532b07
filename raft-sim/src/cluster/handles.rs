//! The handles of nodes and clients, without the type of their state machine. They take serialized commands
//! and queries.

use std::any::Any;
use std::ops::Deref;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use raft_rsm::{
    Client, Consistency, LogIndex, QueryError, Raft, StateMachine, Subscription, SubscriptionError,
};
use serde::Serialize;

use crate::event::Digest;

/// A subscription that yields the index and the digest of each answer.
pub(crate) type Items = BoxStream<'static, Result<(LogIndex, Digest), SubscriptionError>>;

/// A query whose answer is dropped.
type Asked<'a> = BoxFuture<'a, Result<(), QueryError>>;

/// A [`Raft`] of any state machine. It dereferences to the methods that take no command and no query.
pub(crate) struct AnyReplica {
    erased: Raft<()>,
    typed: Box<dyn Read>,
}

impl AnyReplica {
    pub(super) fn new<M: StateMachine>(raft: Raft<M>) -> AnyReplica {
        AnyReplica { erased: raft.erased(), typed: Box::new(raft) }
    }

    /// Returns `None` if the query cannot be decoded.
    pub(crate) fn subscribe(&self, query: &[u8], after: LogIndex) -> Option<Items> {
        self.typed.subscribe(query, after)
    }

    /// Returns `None` if the query cannot be decoded.
    pub(crate) fn query(&self, query: &[u8], consistency: Consistency) -> Option<Asked<'_>> {
        self.typed.query(query, consistency)
    }

    #[expect(clippy::expect_used, reason = "a cluster has one type of state machine")]
    pub(super) fn typed<M: StateMachine>(&self) -> Raft<M> {
        let typed: &dyn Any = &*self.typed;
        typed.downcast_ref().cloned().expect("the node runs the cluster's state machine")
    }
}

impl Deref for AnyReplica {
    type Target = Raft<()>;

    fn deref(&self) -> &Raft<()> {
        &self.erased
    }
}

trait Read: Any + Send + Sync {
    fn query(&self, query: &[u8], consistency: Consistency) -> Option<Asked<'_>>;

    fn subscribe(&self, query: &[u8], after: LogIndex) -> Option<Items>;
}

impl<M: StateMachine> Read for Raft<M> {
    fn query(&self, query: &[u8], consistency: Consistency) -> Option<Asked<'_>> {
        let query = postcard::from_bytes(query).ok()?;
        Some(Box::pin(async move { self.query_with(query, consistency).await.map(drop) }))
    }

    fn subscribe(&self, query: &[u8], after: LogIndex) -> Option<Items> {
        let query = postcard::from_bytes(query).ok()?;
        Some(items(Raft::subscribe(self, &query).after(after)))
    }
}

/// The methods of [`Client`] that the simulator calls.
pub(crate) trait AnyClient: Send + Sync {
    /// The future tells whether the command was answered. Returns `None` if the command cannot be decoded.
    fn propose(&self, command: &[u8]) -> Option<BoxFuture<'_, bool>>;

    /// Returns `None` if the query cannot be decoded.
    fn subscribe(&self, query: &[u8], after: LogIndex) -> Option<Items>;
}

impl<M: StateMachine> AnyClient for Client<M> {
    fn propose(&self, command: &[u8]) -> Option<BoxFuture<'_, bool>> {
        let proposed = Client::propose(self, &postcard::from_bytes(command).ok()?);
        Some(Box::pin(async move { proposed.await.is_ok() }))
    }

    fn subscribe(&self, query: &[u8], after: LogIndex) -> Option<Items> {
        let query = postcard::from_bytes(query).ok()?;
        Some(items(Client::subscribe(self, &query).after(after)))
    }
}

fn items<A: Serialize + Send + 'static>(subscription: Subscription<A>) -> Items {
    Box::pin(subscription.map(|item| item.map(|it| (it.index, Digest::of_value(&it.answer)))))
}
