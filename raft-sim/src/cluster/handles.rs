//! The handles of nodes and clients, without the type of their state machine. They take serialized commands
//! and queries.

use std::any::Any;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use raft_rsm::raft_core::{Configuration, EntryId, LogIndex, NodeId};
use raft_rsm::{
    Client, Consistency, Leadership, MembershipChange, MembershipError, QueryError, Raft,
    SnapshotError, StateMachine, Status, StopReason, Subscription, SubscriptionError,
    TransferError,
};
use serde::Serialize;

use crate::event::Digest;

/// A subscription that yields the index and the digest of each answer.
pub(crate) type Items = BoxStream<'static, Result<(LogIndex, Digest), SubscriptionError>>;

type LeaderWork<'a> = Box<dyn FnMut(Leadership) -> BoxFuture<'a, ()> + Send + 'a>;

/// The methods of [`Raft`] that the simulator calls.
pub(crate) trait AnyReplica: Any + Send + Sync {
    fn status(&self) -> Status;

    fn change_membership(
        &self,
        change: MembershipChange,
    ) -> BoxFuture<'_, Result<Configuration, MembershipError>>;

    fn transfer_leadership(
        &self,
        to: Option<NodeId>,
    ) -> BoxFuture<'_, Result<NodeId, TransferError>>;

    fn snapshot(&self) -> BoxFuture<'_, Result<EntryId, SnapshotError>>;

    fn query_nothing(&self, consistency: Consistency) -> BoxFuture<'_, Result<(), QueryError>>;

    fn while_leading<'a>(&'a self, work: LeaderWork<'a>) -> BoxFuture<'a, ()>;

    /// Returns `None` if the query cannot be decoded.
    fn subscribe(&self, query: &[u8], after: LogIndex) -> Option<Items>;

    fn shutdown(&self) -> BoxFuture<'_, ()>;

    fn stopped(&self) -> BoxFuture<'_, StopReason>;
}

impl<M: StateMachine> AnyReplica for Raft<M> {
    fn status(&self) -> Status {
        Raft::status(self)
    }

    fn change_membership(
        &self,
        change: MembershipChange,
    ) -> BoxFuture<'_, Result<Configuration, MembershipError>> {
        Box::pin(Raft::change_membership(self, change))
    }

    fn transfer_leadership(
        &self,
        to: Option<NodeId>,
    ) -> BoxFuture<'_, Result<NodeId, TransferError>> {
        Box::pin(Raft::transfer_leadership(self, to))
    }

    fn snapshot(&self) -> BoxFuture<'_, Result<EntryId, SnapshotError>> {
        Box::pin(Raft::snapshot(self))
    }

    fn query_nothing(&self, consistency: Consistency) -> BoxFuture<'_, Result<(), QueryError>> {
        Box::pin(Raft::query_nothing(self, consistency))
    }

    fn while_leading<'a>(&'a self, work: LeaderWork<'a>) -> BoxFuture<'a, ()> {
        Box::pin(Raft::while_leading(self, work))
    }

    fn subscribe(&self, query: &[u8], after: LogIndex) -> Option<Items> {
        let query = postcard::from_bytes(query).ok()?;
        Some(items(Raft::subscribe(self, &query).after(after)))
    }

    fn shutdown(&self) -> BoxFuture<'_, ()> {
        Box::pin(Raft::shutdown(self))
    }

    fn stopped(&self) -> BoxFuture<'_, StopReason> {
        Box::pin(Raft::stopped(self))
    }
}

impl dyn AnyReplica {
    #[expect(clippy::expect_used, reason = "a cluster has one type of state machine")]
    pub(super) fn typed<M: StateMachine>(&self) -> Raft<M> {
        <dyn Any>::downcast_ref(self).cloned().expect("the node runs the cluster's state machine")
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
