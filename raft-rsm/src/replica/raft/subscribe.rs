//! Implements a [`Subscription`] on a local node, as a series of *polls*: queries that wait for a changed
//! answer.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::Raft;
use crate::codec::payload::decode_limited;
use crate::consistency::Consistency;
use crate::error::QueryError;
use crate::panics::catch;
use crate::replica::applier::PollResult;
use crate::replica::machine::{DECODING, Value};
use crate::replica::request::Request;
use crate::runtime::ThreadRuntime;
use crate::subscription::{POLL_WAIT, Polled, Position};
use crate::user_types::budget::Budget;
use crate::user_types::check::check;
use crate::user_types::encode::Encode;
use crate::{StateMachine, Subscription, SubscriptionError};

impl<M: StateMachine> Raft<M> {
    /// Returns a stream of this node's answers to `query`: the current answer, and then each changed answer.
    /// The stream works on followers too, continues after a change of leader, and ends when this node
    /// stops. [`Subscription`] has the rules.
    #[doc(alias = "watch")]
    pub fn subscribe(&self, query: &M::Query) -> Subscription<M::Answer> {
        // Each poll needs a copy of the query, whose type need not implement `Clone`.
        let mut bytes = Vec::new();
        let query = catch("`Serialize`", || {
            check(query).map_err(|unfit| unfit.to_string())?;
            query.append_to(&mut bytes).map_err(|error| error.to_string())
        });
        let query = query.flatten().map(|()| Bytes::from(bytes));
        // A node that has stopped may have no runtime. Its stream ends at the first poll.
        let runtime = self.handle.runtime().unwrap_or_else(|| Arc::new(ThreadRuntime::new()));
        let raft = self.clone();
        Subscription::new(runtime, self.handle.forwarder.request_timeout, move |seen| {
            raft.clone().poll(query.clone(), seen)
        })
    }

    /// Waits until the node could answer a query with this consistency, but runs no query. Health probes use
    /// this method, because they do not know the machine's query type.
    #[doc(hidden)]
    pub async fn query_nothing(&self, consistency: Consistency) -> Result<(), QueryError> {
        // `NoQuery` is not the machine's query type, so the machine gives no answer, and a plain query would
        // have no result. The request is therefore sent as the poll of a subscription (`seen`), which has a
        // result even without an answer.
        #[derive(serde::Serialize, serde::Deserialize)]
        struct NoQuery;
        let request = |respond| Request::Query {
            query: Value::new(NoQuery),
            consistency,
            wait: Duration::ZERO,
            seen: Some(Position::default()),
            len_bytes: 0,
            respond,
        };
        self.call(request, QueryError::Stopped).await.map(drop)
    }

    async fn poll(
        self,
        query: Result<Bytes, String>,
        seen: Position,
    ) -> Result<Polled<M::Answer>, SubscriptionError> {
        let failed = |problem: &dyn Display| SubscriptionError::Failed {
            reason: format!("postcard cannot serialize the query, or read it back: {problem}"),
        };
        let bytes = query.map_err(|error| failed(&error))?;
        let read = || {
            let budget = Budget::for_request(bytes.len());
            let query = decode_limited::<M::Query>(u32::MAX, &bytes, &budget);
            query.map(|query| (query, bytes.len().max(budget.used_bytes())))
        };
        let query =
            catch(DECODING, read).map_err(|problem| failed(&self.handle.failed(problem)))?;
        let (query, len_bytes) = query.map_err(|error| failed(&error.for_own_value()))?;
        let request = |respond| Request::Query {
            query: Value::new(query),
            consistency: Consistency::Linearizable,
            wait: POLL_WAIT,
            seen: Some(seen),
            len_bytes: len_bytes.max(size_of::<M::Query>()),
            respond,
        };
        match self.call(request, QueryError::Stopped).await {
            Ok(result) => {
                let PollResult { position, answer } =
                    result.take().ok_or(SubscriptionError::Stopped)?;
                Ok((position, answer.and_then(Value::take)))
            }
            Err(QueryError::Stopped) => Err(SubscriptionError::Stopped),
            Err(QueryError::Failed { problem }) => {
                Err(SubscriptionError::Failed { reason: problem })
            }
            Err(error) => Err(match self.handle.why_it_cannot_serve(Duration::ZERO) {
                Some(reason) if self.handle.is_witness => SubscriptionError::Failed { reason },
                why => SubscriptionError::Interrupted {
                    reason: why.unwrap_or_else(|| error.to_string()),
                },
            }),
        }
    }
}
