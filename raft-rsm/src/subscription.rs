//! Subscriptions: streams of the answers to a query.
//!
//! A subscription is a series of *polls*. A poll is a linearizable query that carries the subscriber's
//! [`Position`], and waits at the node until the state has moved past that position. The node keeps nothing
//! between two polls, so any node can answer the next one. `replica/applier/query.rs` has the code that
//! answers a poll.

use std::fmt;
use std::hash::{DefaultHasher, Hasher};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FusedStream;
use futures::{FutureExt, Stream};
use raft_core::LogIndex;
use serde::{Deserialize, Serialize};

use crate::Runtime;
use crate::panics::catch;
use crate::user_types::canonical;

/// The longest time that a poll waits at a node. The limit lets the subscriber notice soon if its node is cut
/// off: each new poll is a linearizable query, so it succeeds only if the node is in contact with a majority.
pub(crate) const POLL_WAIT: Duration = Duration::from_secs(2);

/// After a poll without a new answer, the subscriber pauses. The pause doubles from `PAUSE_MIN` to
/// `PAUSE_MAX`. Without the pause, a busy node would run the query again after each batch of commands, even
/// if the commands never change the answer.
const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// A stream of the answers to a query, from [`Raft::subscribe`](crate::Raft::subscribe) or
/// [`Client::subscribe`](crate::Client::subscribe).
///
/// ```
/// # use futures::StreamExt;
/// # use raft_rsm::{Client, StateMachine};
/// # async fn follow<M: StateMachine<Answer = u64>>(client: &Client<M>, query: &M::Query) {
/// let mut updates = client.subscribe(query);
/// while let Some(update) = updates.next().await {
///     match update {
///         Ok(update) => println!("{} at index {}", update.answer, update.index),
///         Err(error) => eprintln!("{error}"),
///     }
/// }
/// # }
/// ```
///
/// - The first item is the current answer. Each further item has a greater index and a different answer, even
///   after a failover. Answers are compared in their serialized form, in which the order of a hash table does not count.
/// - There is no item while [`StateMachine::is_ready`](crate::StateMachine::is_ready) returns `false`. With
///   the default `is_ready`, the node reruns the query even after unrelated commands, about ten times a
///   second under load. To avoid this work, let `is_ready` return `true` only if the answer might have
///   changed after the index `since`. If a new subscriber would get the answer, `is_ready` must notice each
///   such change, or a waiting subscriber keeps an outdated answer.
/// - Only an entry of the log causes an item. An answer that changes only with the time
///   ([`StateMachine::query_with_time`](crate::StateMachine::query_with_time)) does not reach the subscriber
///   by itself. To deliver such a change, update the state in
///   [`StateMachine::advance`](crate::StateMachine::advance), and announce its time in
///   [`StateMachine::due`](crate::StateMachine::due).
/// - The stream has no task and no queue. It asks for the newest answer when it is polled, so a slow
///   reader skips answers. If each change matters, use the recipe "Follow every change" in
///   `docs/recipes.md`.
/// - The stream checks every two seconds that its node is in contact with a majority. It reports a long loss
///   of contact as [`SubscriptionError::Interrupted`], and continues. Other errors end the stream.
/// - A waiting stream counts as one query toward
///   [`Options::queries_pending_max`](crate::Options::queries_pending_max) and
///   [`TcpLimits::requests_inflight_max`](crate::transport::TcpLimits::requests_inflight_max). A dropped
///   stream still counts for up to two seconds. If you have hundreds of subscriptions, use a separate client
///   for them.
#[must_use = "a subscription does nothing unless it is polled"]
pub struct Subscription<A> {
    /// The subscriber's state as of the latest item. `None` once the stream has ended.
    subscriber: Option<Subscriber<A>>,
    /// The future that produces the next item. It works on a copy of `subscriber`, and returns the copy with
    /// the item.
    next: Option<BoxFuture<'static, (Subscriber<A>, Item<A>)>>,
}

type Item<A> = Result<Update<A>, SubscriptionError>;

/// An item of a [`Subscription`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Update<A> {
    /// The last entry that the answer reflects, numbered in the same way as
    /// [`Context::index`](crate::Context::index). Pass this index to [`Subscription::after`] to resume.
    pub index: LogIndex,
    /// The answer to the query at this index.
    pub answer: A,
}

/// Why a [`Subscription`] has no current answer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SubscriptionError {
    /// No answer was confirmed in time. For a node's subscription, the time limit is
    /// [`crate::Options::request_timeout`]. For a client's subscription, it is
    /// [`crate::ClientOptions::deadline`]. The stream continues, and repeats this error for as long as the
    /// interruption lasts.
    #[error("the subscription is interrupted, so its last answer may be outdated: {reason}")]
    Interrupted {
        /// Why the last try failed.
        reason: String,
    },
    /// The node of [`Raft::subscribe`](crate::Raft::subscribe) has stopped. Another node can resume the
    /// subscription ([`Subscription::after`]).
    #[error("the node has stopped")]
    Stopped,
    /// The cluster has not reached the index after which the subscription should continue. So either the
    /// index is from another cluster, or this cluster was founded anew.
    #[error(
        "the subscription continues after index {after}, but the cluster is only at index {index}; subscribe again without an index"
    )]
    Ahead {
        /// The index after which the subscription was to continue.
        after: LogIndex,
        /// The index that the cluster has reached.
        index: LogIndex,
    },
    /// The query cannot be serialized, the node refuses it, the client cannot read the answer, or the client's
    /// runtime has shut down.
    #[error("the subscription has failed: {reason}")]
    Failed {
        /// The error of the query.
        reason: String,
    },
}

impl SubscriptionError {
    /// Returns whether this error is the last item of its stream.
    #[must_use]
    pub fn ends_stream(&self) -> bool {
        !matches!(self, SubscriptionError::Interrupted { .. })
    }
}

/// How far a subscriber has followed the state.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Position {
    /// The subscriber needs no answer at this index or an earlier one.
    pub(crate) index: LogIndex,
    /// The [`digest`] of the answer that the subscriber has, if it is known.
    pub(crate) digest: Option<u64>,
}

/// The result of a poll: the new position, and the answer if it is new to the subscriber.
pub(crate) type Polled<A> = (Position, Option<A>);

/// Returns the hash of a serialized answer. A node that was built with another Rust version may compute
/// another hash. That is harmless: the node then only sends an answer that the subscriber already has.
pub(crate) fn digest(answer: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(answer);
    hasher.finish()
}

/// Makes one poll. [`SubscriptionError::Interrupted`] means that only this poll has failed.
type Source<A> =
    dyn Fn(Position) -> BoxFuture<'static, Result<Polled<A>, SubscriptionError>> + Send + Sync;

struct Subscriber<A> {
    source: Arc<Source<A>>,
    runtime: Arc<dyn Runtime>,
    /// How long polls must keep failing before the stream reports `SubscriptionError::Interrupted`.
    patience: Duration,
    position: Position,
    /// The [`digest`] of the latest item, as this process serializes the item. The digest is used to skip
    /// repeated answers. The digest in `position` is not enough for that, because two nodes might serialize
    /// the same answer differently, for example during an upgrade.
    delivered: Option<u64>,
}

impl<A> Clone for Subscriber<A> {
    fn clone(&self) -> Subscriber<A> {
        Subscriber { source: Arc::clone(&self.source), runtime: Arc::clone(&self.runtime), ..*self }
    }
}

impl<A: Serialize> Subscriber<A> {
    async fn next(&mut self) -> Item<A> {
        let mut pause = PAUSE_MIN;
        let mut confirmed_at = self.runtime.now();
        loop {
            let began_at = self.runtime.now();
            let failure = match (self.source)(self.position).await {
                Ok(polled) => match self.advance(polled)? {
                    Some(update) => return Ok(update),
                    None => None,
                },
                Err(error) if error.ends_stream() => return Err(error),
                Err(_) if self.runtime.has_ended() => {
                    let reason = "its runtime has shut down".to_owned();
                    return Err(SubscriptionError::Failed { reason });
                }
                Err(error) => Some(error),
            };
            let was_long_poll = self.runtime.now().saturating_sub(began_at) >= POLL_WAIT / 2;
            if was_long_poll {
                pause = PAUSE_MIN;
            }
            self.runtime.sleep(pause).await;
            pause = PAUSE_MAX.min(pause * 2);
            let now = self.runtime.now();
            match failure {
                Some(error) if now.saturating_sub(confirmed_at) >= self.patience => {
                    return Err(error);
                }
                Some(_) => {}
                None => confirmed_at = now,
            }
        }
    }

    fn advance(&mut self, polled: Polled<A>) -> Result<Option<Update<A>>, SubscriptionError> {
        let (position @ Position { index, .. }, answer) = polled;
        // A poll is linearizable, so its index is at least as high as any index that a node of this cluster
        // has reported before. If the poll's index is lower, the subscriber's index is from another cluster.
        if index < self.position.index {
            return Err(SubscriptionError::Ahead { after: self.position.index, index });
        }
        // Store the position only if it has a digest, which means that the subscriber has an answer. The next
        // poll carries the stored index, and the node assumes that the subscriber has the answer at that
        // index. So storing a position too early would keep the node from sending the first answer.
        if position.digest.is_some() {
            self.position = position;
        }
        let Some(answer) = answer else { return Ok(None) };
        let own = catch("encoding the answer", || canonical::sorted(&answer));
        let own = own.map_err(|reason| SubscriptionError::Failed { reason })?;
        let own = own.ok().map(|bytes| digest(&bytes));
        // An answer that cannot be serialized cannot be compared, so it counts as new.
        let is_new = own.is_none() || own != self.delivered;
        self.delivered = own;
        Ok(is_new.then_some(Update { index, answer }))
    }
}

impl<A> Subscription<A> {
    pub(crate) fn new<F>(
        runtime: Arc<dyn Runtime>,
        patience: Duration,
        poll: impl Fn(Position) -> F + Send + Sync + 'static,
    ) -> Subscription<A>
    where
        F: Future<Output = Result<Polled<A>, SubscriptionError>> + Send + 'static,
    {
        let source = Arc::new(move |seen| poll(seen).boxed());
        let position = Position::default();
        let subscriber = Subscriber { source, runtime, patience, position, delivered: None };
        Subscription { subscriber: Some(subscriber), next: None }
    }

    /// Resumes an earlier subscription whose last item had this [`Update::index`]. The earlier subscription
    /// can be from any node or client. All items then have a greater index.
    ///
    /// If the cluster has applied further entries since, the first item may repeat the answer at `index`.
    /// If the cluster has not reached `index`, the stream ends with [`SubscriptionError::Ahead`].
    pub fn after(mut self, index: LogIndex) -> Subscription<A> {
        if let Some(subscriber) = &mut self.subscriber
            && index > subscriber.position.index
        {
            subscriber.position = Position { index, digest: None };
            subscriber.delivered = None;
            self.next = None;
        }
        self
    }
}

impl<A: Serialize + Send + 'static> Stream for Subscription<A> {
    type Item = Result<Update<A>, SubscriptionError>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Item<A>>> {
        let this = self.get_mut();
        let Some(subscriber) = &this.subscriber else { return Poll::Ready(None) };
        let next = this.next.get_or_insert_with(|| {
            let mut subscriber = subscriber.clone();
            Box::pin(async move {
                let item = subscriber.next().await;
                (subscriber, item)
            })
        });
        let (subscriber, item) = ready!(next.poll_unpin(cx));
        let ends = item.as_ref().is_err_and(SubscriptionError::ends_stream);
        this.subscriber = (!ends).then_some(subscriber);
        this.next = None;
        Poll::Ready(Some(item))
    }
}

impl<A: Serialize + Send + 'static> FusedStream for Subscription<A> {
    fn is_terminated(&self) -> bool {
        self.subscriber.is_none()
    }
}

impl<A> fmt::Debug for Subscription<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let after = self.subscriber.as_ref().map(|subscriber| subscriber.position.index);
        f.debug_struct("Subscription").field("after", &after).finish_non_exhaustive()
    }
}
