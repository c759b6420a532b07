//! The polls of a client's [`Subscription`].

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use serde::de::DeserializeOwned;

use super::call::{decode, encode_for, without_effect};
use super::leader_cache::RequiredNode;
use super::router::{AfterMaybe, Router};
use super::{Client, ClientError};
use crate::codec::protocol::{self, Kind};
use crate::subscription::{POLL_WAIT, Polled, Position, digest};
use crate::sync::lock;
use crate::{StateMachine, Status, Subscription, SubscriptionError};

/// The pause between two queries to a node that does not support subscriptions.
const REPEAT_AFTER: Duration = Duration::from_millis(200);

/// The encoded requests of one subscription.
struct Requests {
    /// A request of the kind [`Kind::Subscribe`], without the position at its end.
    poll: Bytes,
    /// The same query for a node that does not support subscriptions.
    when_ready: Bytes,
    /// Like `when_ready`, but the node answers at once. The client uses this request to measure how long the
    /// query itself takes.
    at_once: Bytes,
}

impl<M: StateMachine> Client<M> {
    /// Returns a stream of the answers to `query`: the current answer, and then each changed one. If a
    /// node fails or is cut off, the stream continues at another node. [`Subscription`] has the rules.
    #[doc(alias = "watch")]
    pub fn subscribe(&self, query: &M::Query) -> Subscription<M::Answer> {
        let router = Arc::clone(&self.router);
        let requests = encode_for::<M>(Kind::Subscribe, (), query).and_then(|poll| {
            Ok(Arc::new(Requests {
                poll,
                when_ready: encode_for::<M>(Kind::QueryWhenReady, router.ready_wait(), query)?,
                at_once: encode_for::<M>(Kind::QueryWhenReady, Duration::ZERO, query)?,
            }))
        });
        Subscription::new(Arc::clone(&router.runtime), router.options.deadline, move |seen| {
            let router = Arc::clone(&router);
            let requests = requests.clone();
            async move { router.poll(&*requests.map_err(convert)?, seen).await.map_err(convert) }
        })
    }
}

impl Router {
    async fn poll<A: DeserializeOwned>(
        &self,
        requests: &Requests,
        seen: Position,
    ) -> Result<Polled<A>, ClientError> {
        let request = protocol::with_position(&requests.poll, seen);
        match self.read(request, POLL_WAIT).await {
            Err(ClientError::Refused { .. }) => self.poll_earlier_release(requests, seen).await,
            answer => decode(&answer?),
        }
    }

    /// Polls with requests that all releases support. The answer to such a query contains no index, so the
    /// client first asks for the commit index, and uses it as the answer's index. This is safe, because a
    /// linearizable query reflects at least the entries that were committed before it began.
    async fn poll_earlier_release<A: DeserializeOwned>(
        &self,
        requests: &Requests,
        seen: Position,
    ) -> Result<Polled<A>, ClientError> {
        let Status { id: node, commit: index, .. } = self.any_status().await?;
        let (answer, took) = self.timed(&requests.when_ready).await?;
        let body = protocol::decode_response(&answer).ok().and_then(Result::ok);
        let digest = body.map(|(_, body)| digest(body));
        let has_changed = digest != seen.digest;
        if has_changed && self.was_ready(requests, took).await? {
            if index > seen.index {
                return Ok((Position { index, digest }, Some(decode(&answer)?)));
            }
            if index < seen.index {
                // The subscription's index may have come from a node of a newer release. Such a node reports
                // `Context::index`, which in a restored cluster is far ahead of the log index. This old node
                // reports its commit index, which will therefore not catch up with the subscription's index.
                // So the client tries another node.
                let members = self.members();
                lock(&self.cache).forget(node, &members);
                let reason = format!(
                    "node {node} runs an earlier release and is at index {index}, but the subscription is at {}",
                    seen.index
                );
                return Err(ClientError::Unavailable { reason });
            }
        }
        self.runtime.sleep(REPEAT_AFTER).await;
        Ok((seen, None))
    }

    /// Infers from a query's response time, `took`, whether the state machine was ready for the query.
    ///
    /// A node of an older release does not report this: at the end of the wait, it answers even if the
    /// machine is not ready. So an answer before the end of the wait means that the machine was ready. A
    /// later answer is ambiguous, because the query itself may be slow. The client then sends the query
    /// without a wait, and the machine counts as ready only if this second query takes about as long as the
    /// first. The client measures twice, because one query may be slow by chance.
    fn was_ready<'a>(
        &'a self,
        requests: &'a Requests,
        took: Duration,
    ) -> BoxFuture<'a, Result<bool, ClientError>> {
        Box::pin(async move {
            let wait = self.ready_wait();
            if took >= wait {
                for _ in 0..2 {
                    let (_, without_wait) = self.timed(&requests.at_once).await?;
                    if took.saturating_sub(without_wait) >= wait / 2 {
                        return Ok(false);
                    }
                }
            }
            Ok(true)
        })
    }

    /// Returns the status of any member. Without the box, each program would compile the status's decoder.
    fn any_status(&self) -> BoxFuture<'_, Result<Status, ClientError>> {
        Box::pin(async move {
            decode(&self.read(protocol::encode_status_request(), Duration::ZERO).await?)
        })
    }

    /// Sends a query to a node of an earlier release. Returns the answer, and how long it took.
    async fn timed(&self, query: &Bytes) -> Result<(Bytes, Duration), ClientError> {
        let began_at = self.runtime.now();
        let answer = self.read(query.clone(), self.ready_wait()).await?;
        Ok((answer, self.runtime.now().saturating_sub(began_at)))
    }

    /// Returns the time limit for a node of an earlier release to wait for its state machine to be ready.
    /// This time is longer than a usual call takes, so that `was_ready` can tell a held query from one that
    /// was answered at once. The time is shorter than the default request timeout, because the node ends
    /// every wait at that timeout.
    fn ready_wait(&self) -> Duration {
        self.options.call_timeout.min(Duration::from_secs(5))
    }

    /// Sends a read-only request, which the node may hold for up to `wait` before it answers.
    async fn read(&self, request: Bytes, wait: Duration) -> Result<Bytes, ClientError> {
        let mut plan = self.plan(RequiredNode::AnyMember, AfterMaybe::SendAgain);
        plan.deadline = plan.deadline.saturating_add(wait);
        plan.call_timeout = plan.call_timeout.saturating_add(wait);
        self.execute(request, plan).await.map(|answered| answered.response).map_err(without_effect)
    }
}

fn convert(error: ClientError) -> SubscriptionError {
    let ClientError::Unavailable { reason } = error else {
        return SubscriptionError::Failed { reason: error.to_string() };
    };
    SubscriptionError::Interrupted { reason }
}
