//! `/v1/subscriptions`: sends the answers to a query as server-sent events.
//!
//! The id of an event is the log index of its answer, so a client can resume from that id at any node. The
//! node sends the HTTP status before the first answer exists. It therefore reports a later error as an
//! event with the name `failed`.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::Request;
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use axum::response::sse::Event;
use futures::stream::{self, BoxStream, StreamExt};
use raft_dashboard::ascii_json;
use raft_rsm::{Consistency, LogIndex, StateMachine, SubscriptionError};
use serde::Deserialize;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::timeout;

use super::caller::Caller;
use super::context::Context;
use super::error::HttpError;
use super::events::{self, KEEP_ALIVE, LAST_EVENT_ID, RETRY};
use super::head::only;
use super::json::to_json;
use super::json::{SMALL_BYTES, not_json, parameters};
use super::machine::query_of;
use super::memory_budget::Reservation;

pub(super) const PATH: &str = "/v1/subscriptions";

/// The answers of a subscription as JSON, each with its index.
type Answers =
    BoxStream<'static, Result<(LogIndex, serde_json::Result<String>), SubscriptionError>>;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SubscriptionParameters {
    query: Option<String>,
    after: Option<u64>,
    /// Declared only so that the parameter is not refused as unknown. `Guard::check` has already checked the
    /// token.
    #[serde(rename = "access_token")]
    _token: Option<String>,
}

pub(super) async fn subscribe<M: StateMachine>(
    caller: Caller<M>,
    headers: HeaderMap,
    request: Request,
) -> Result<Response, HttpError> {
    let (query, after) = query_and_start(&request)?;
    let query = query_of::<M::Query>(caller.context(), query, request).await?;
    let answers = caller
        .raft()
        .subscribe(&query)
        .after(after)
        .map(|update| update.map(|update| (update.index, to_json(&update.answer))));
    respond(caller.context(), answers.boxed())
        .await
        .or_else(|error| events::refuse(&headers, error))
}

/// Returns the parameter `query`, and the index after which the answers begin.
fn query_and_start(request: &Request) -> Result<(Option<String>, LogIndex), HttpError> {
    let SubscriptionParameters { query, after, .. } = parameters(request.uri())?;
    let after = last_event_id(request.headers())?.or(after).unwrap_or(0);
    Ok((query, LogIndex(after)))
}

/// Parses the header `Last-Event-ID`. It takes precedence over the parameter `after`, because an
/// `EventSource` reconnects with its original URL, in which `after` is outdated.
fn last_event_id(headers: &HeaderMap) -> Result<Option<u64>, HttpError> {
    let id = only(headers, &LAST_EVENT_ID)?.filter(|id| !id.is_empty());
    let parse = |id| str::from_utf8(id).ok().and_then(|id| id.parse().ok());
    let bad = || HttpError::bad("bad-header", "Last-Event-ID must be the id of an event, a number");
    id.map(|id| parse(id).ok_or_else(bad)).transpose()
}

async fn respond(context: &Arc<Context>, answers: Answers) -> Result<Response, HttpError> {
    // Without a leader, refuse the request instead of waiting, so that a client behind a proxy soon reaches
    // another node. The query waits only during a change of the leader.
    let replica = &context.node.replica;
    let status = replica.status();
    if status.leader.is_none() && replica.query_nothing(Consistency::Linearizable).await.is_err() {
        return Err(HttpError::no_leader(&status));
    }
    // End the stream as soon as the cluster removes this node. The subscription alone would keep waiting
    // for a leader until its time limit.
    let removals =
        context.node.replica.status_changes().filter(|status| ready(status.is_removed()));
    let reason = || "the cluster has removed this node".to_owned();
    let removals = removals.map(move |_| Err(SubscriptionError::Interrupted { reason: reason() }));
    let answers = stream::select(answers, removals).boxed();
    let (context, permit) = (Arc::clone(context), context.open_stream()?);
    let open = Open { context, answers, reservation: None, _permit: permit };
    let later = stream::unfold(Some(open), async |open| {
        let mut open = open?;
        Some(match open.next_event().await {
            Ok(event) => (event, Some(open)),
            Err(error) => (failed(&error), None),
        })
    });
    Ok(events::response(stream::iter([Event::default().retry(RETRY)]).chain(later).boxed()))
}

/// An open subscription.
struct Open {
    context: Arc<Context>,
    answers: Answers,
    /// The memory that is reserved for the latest event. It is released when hyper asks for the next event,
    /// because hyper has sent most of the latest event by then.
    reservation: Option<Reservation>,
    _permit: OwnedSemaphorePermit,
}

impl Open {
    async fn next_event(&mut self) -> Result<Event, HttpError> {
        self.reservation = None;
        let Ok(item) = timeout(KEEP_ALIVE, self.answers.next()).await else {
            return Ok(Event::default().comment(""));
        };
        let (index, json) = item.unwrap_or(Err(SubscriptionError::Stopped)).map_err(error_of)?;
        let json = ascii_json(json.map_err(|error| not_json(&error))?);
        if json.len() > SMALL_BYTES {
            self.reservation = Some(self.context.responses().take(json.len())?);
        }
        Ok(Event::default().data(json).id(index.0.to_string()))
    }
}

const RETRY_AFTER_PANIC: Duration = Duration::from_hours(24);

const UNKNOWN_ID: &str = "unknown-id";

fn error_of(error: SubscriptionError) -> HttpError {
    match error {
        SubscriptionError::Interrupted { .. } => HttpError::unavailable("interrupted", error),
        SubscriptionError::Stopped => HttpError::unavailable("stopped", error),
        SubscriptionError::Ahead { .. } => HttpError::new(StatusCode::GONE, UNKNOWN_ID, error),
        SubscriptionError::Failed { .. } => HttpError::failed(error),
        _ => HttpError::internal(error),
    }
}

/// Returns the event `failed`, which ends a stream after an error. The event is not called `error`, because
/// an `EventSource` uses that name for its own connection errors.
fn failed(error: &HttpError) -> Event {
    let event = Event::default().event("failed").data(ascii_json(error.to_json().to_string()));
    // If the client asked to resume from an event id (a log index) that this cluster has not reached, send
    // the id 0. An `EventSource` then reconnects with `Last-Event-ID: 0`, and gets the current answer.
    match error.code() {
        UNKNOWN_ID => event.id("0"),
        // The query has panicked, so delay the reconnection for a long time. Otherwise the browser would
        // send the same query to one node after another.
        "failed" => event.retry(RETRY_AFTER_PANIC),
        _ => event,
    }
}
