//! The JSON handlers for the commands and queries of any state machine. They are kept short, because they are
//! generic and so are compiled again for each state machine.

use axum::Router;
use axum::extract::Request;
use axum::http::{Method, Uri};
use axum::routing::{MethodRouter, get, post};
use raft_rsm::StateMachine;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::caller::Caller;
use super::context::Context;
use super::error::HttpError;
use super::json::{self, Json, NoParameters, parameters};
use super::routes::Routes;
use super::subscriptions::{self, subscribe};
use crate::json::echo;

/// The maximum size of a query as JSON. The limit is low because a query may wait for a long time, and the
/// request body no longer counts against the memory budget during that wait.
const QUERY_BYTES_MAX: usize = 64 * 1024;

const COMMANDS: &str = "/v1/commands";
pub(super) const QUERIES: &str = "/v1/queries";

pub(super) fn add_to<M: StateMachine>(routes: Routes<M>) -> Routes<M> {
    let router = router(
        post(command::<M>),
        get(query::<M>).post(query::<M>),
        get(subscribe::<M>).post(subscribe::<M>),
    );
    routes
        .merge(router)
        .shortcut(Method::POST, COMMANDS, command)
        .shortcut(Method::GET, QUERIES, query)
        .shortcut(Method::POST, QUERIES, query)
}

fn router(commands: MethodRouter, queries: MethodRouter, subscriptions: MethodRouter) -> Router {
    Router::new()
        .route(COMMANDS, commands)
        .route(QUERIES, queries)
        .route(subscriptions::PATH, subscriptions)
}

async fn command<M: StateMachine>(
    caller: Caller<M>,
    request: Request,
) -> Result<Json<M::Response>, HttpError> {
    refuse_parameters(request.uri())?;
    // The body keeps its share of the memory budget while the command waits.
    let body = json::read(caller.context(), request, usize::MAX).await?;
    let command = caller.context().parse(&body.bytes, echo)?;
    caller.propose(command).await.map(Json)
}

async fn query<M: StateMachine>(
    caller: Caller<M>,
    request: Request,
) -> Result<Json<M::Answer>, HttpError> {
    let QueryParameters { query, consistency } = query_parameters(request.uri())?;
    let query = query_of(caller.context(), query, request).await?;
    caller.query_with(query, consistency.into()).await.map(Json)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct QueryParameters {
    query: Option<String>,
    #[serde(default)]
    consistency: Consistency,
}

// These two functions are not generic, so that the user's crate does not compile the parsers.
fn query_parameters(uri: &Uri) -> Result<QueryParameters, HttpError> {
    parameters(uri)
}

fn refuse_parameters(uri: &Uri) -> Result<(), HttpError> {
    parameters(uri).map(|NoParameters {}| ())
}

/// Returns the query of a request: the body of a `POST`, or else the parameter `query`.
pub(super) async fn query_of<Q: DeserializeOwned + Serialize>(
    context: &Context,
    parameter: Option<String>,
    request: Request,
) -> Result<Q, HttpError> {
    match (request.method() == Method::POST, parameter) {
        (true, None) => {
            context.parse(&json::read(context, request, QUERY_BYTES_MAX).await?.bytes, echo)
        }
        (true, Some(_)) => Err(HttpError::bad(
            "bad-query",
            "a POST has its query in the body; only a GET takes the parameter query",
        )),
        (false, text) => context.parse(text.unwrap_or_default().as_bytes(), echo),
    }
}

/// The consistency of a read, as it is written on the command line and in URLs.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Consistency {
    #[default]
    Linearizable,
    Lease,
    Stale,
}

impl From<Consistency> for raft_rsm::Consistency {
    fn from(consistency: Consistency) -> raft_rsm::Consistency {
        match consistency {
            Consistency::Linearizable => raft_rsm::Consistency::Linearizable,
            Consistency::Lease => raft_rsm::Consistency::Lease,
            Consistency::Stale => raft_rsm::Consistency::Stale,
        }
    }
}
