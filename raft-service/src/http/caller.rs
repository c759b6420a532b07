//! The extractor through which a handler uses the replica.

use std::any::{Any, type_name};
use std::fmt;
use std::sync::Arc;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use raft_rsm::{Access, Consistency, Principal, Raft, StateMachine};

use super::context::Context;
use super::error::HttpError;

/// The client of a request, and its access to the replica. A handler takes it as an argument.
///
/// After a command of the request has taken effect or may take effect, all further errors of these
/// methods have `may_take_effect`.
pub struct Caller<M: StateMachine> {
    raft: Raft<M>,
    context: Arc<Context>,
}

impl<M: StateMachine> Caller<M> {
    pub(super) fn new(raft: Raft<M>, context: Arc<Context>) -> Caller<M> {
        Caller { raft, context }
    }

    /// Returns the replica of this node. Its methods check no role, and do not forward commands.
    #[must_use]
    pub fn raft(&self) -> &Raft<M> {
        &self.raft
    }

    /// Returns the owner of the request's token or certificate. Returns `None` for a client without
    /// TLS, which has all roles.
    #[must_use]
    pub fn principal(&self) -> Option<&Principal> {
        self.context.principal.as_ref()
    }

    /// Checks that the client has at least the role `needed`.
    ///
    /// # Errors
    /// `403` with the code `forbidden`.
    pub fn require(&self, needed: Access) -> Result<(), HttpError> {
        let checked = self.principal().map_or(Ok(()), |client| client.require(needed));
        checked.map_err(|message| self.context.forbidden(&message))
    }

    /// Proposes a command for this client, and returns the response of the state machine. A
    /// follower forwards the command to the leader. [`StateMachine::authorization`] sees the client.
    ///
    /// If the request has an `Idempotency-Key`, the command takes effect once, and each repetition gets
    /// the first response. A key stands for one command. So a handler must make the same command from
    /// the same request, and should propose only one.
    ///
    /// # Errors
    /// The error says whether the command may take effect.
    pub async fn propose(&self, command: M::Command) -> Result<M::Response, HttpError> {
        let key = self.context.idempotency_key()?;
        let forwarding = self.raft.forwarding().for_client(self.principal().cloned());
        // `ProposeError` does not tell a missing right from a command that is not admitted.
        forwarding.authorize(&command).map_err(|message| self.context.forbidden(&message))?;
        if !forwarding.knows_leader() {
            self.context.wait_for_leader().await?;
        }
        let proposed = match key {
            Some(key) => forwarding.propose_once(key, command).await,
            None => forwarding.propose(command).await,
        };
        let error = match proposed {
            Ok(response) => {
                self.context.note_effect();
                return Ok(response);
            }
            Err(error) => error,
        };
        Err(self.context.write_error(error).await)
    }

    /// Answers a query, as [`Raft::query`] does.
    ///
    /// # Errors
    /// This node cannot answer now.
    pub async fn query(&self, query: M::Query) -> Result<M::Answer, HttpError> {
        self.query_with(query, Consistency::Linearizable).await
    }

    /// Answers a query with the given consistency, as [`Raft::query_with`] does.
    ///
    /// # Errors
    /// This node cannot answer now.
    pub async fn query_with(
        &self,
        query: M::Query,
        consistency: Consistency,
    ) -> Result<M::Answer, HttpError> {
        let error = match self.raft.query_with(query, consistency).await {
            Ok(answer) => return Ok(answer),
            Err(error) => error,
        };
        Err(self.context.read_error(error).await)
    }

    #[doc(hidden)]
    #[must_use]
    pub fn context(&self) -> &Arc<Context> {
        &self.context
    }
}

impl<M: StateMachine, S: Sync> FromRequestParts<S> for Caller<M> {
    type Rejection = HttpError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Caller<M>, HttpError> {
        let context = Context::of(&parts.extensions)?;
        let replica: &dyn Any = &*context.node.replica;
        let Some(raft) = replica.downcast_ref().cloned() else {
            let message = format!("the state machine of this node is not `{}`", type_name::<M>());
            return Err(HttpError::internal(message));
        };
        Ok(Caller { raft, context })
    }
}

impl<M: StateMachine> Clone for Caller<M> {
    fn clone(&self) -> Caller<M> {
        Caller { raft: self.raft.clone(), context: Arc::clone(&self.context) }
    }
}

impl<M: StateMachine> fmt::Debug for Caller<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Caller").field("principal", &self.principal()).finish_non_exhaustive()
    }
}
