//! The single requests of a session, for tests and for the simulator.

use super::{Forwarding, Raft};
use crate::StateMachine;
use crate::codec::payload::{Deduplicated, Draft};
use crate::deduplication::{SessionId, SessionRequest};
use crate::error::{ProposeError, Uncertain};
use crate::replica::forwarder::Forward;
use crate::replica::request::{Patience, Request};
use crate::replica::responder::Proposer;

/// Sends the requests of a session one by one, so that a test can repeat them, or send them to other nodes. A program
/// uses [`Forwarding::session`] instead. Each method fails as `propose` of the same handle does.
#[expect(async_fn_in_trait, reason = "callers know the handle, and so that its futures are `Send`")]
pub trait NumberedCommands<M: StateMachine> {
    /// Opens a session, which works at every node.
    async fn open_session(&self) -> Result<SessionId, ProposeError>;

    /// Applies the first copy of a command, and gives its response to each later copy (diss. §6.3).
    async fn propose_in_session(
        &self,
        request: SessionRequest,
        command: M::Command,
    ) -> Result<M::Response, ProposeError>;

    /// Closes a session, so that its later commands are refused.
    async fn close_session(&self, session: SessionId) -> Result<(), ProposeError>;
}

impl<M: StateMachine> NumberedCommands<M> for Raft<M> {
    async fn open_session(&self) -> Result<SessionId, ProposeError> {
        propose_here(self, Draft::open(self.handle.session_limits)).await
    }

    async fn propose_in_session(
        &self,
        request: SessionRequest,
        command: M::Command,
    ) -> Result<M::Response, ProposeError> {
        self.propose_command(Deduplicated::InSession(request), command).await
    }

    async fn close_session(&self, session: SessionId) -> Result<(), ProposeError> {
        propose_here(self, Draft::close(session)).await.map(drop)
    }
}

async fn propose_here<M: StateMachine>(
    raft: &Raft<M>,
    draft: Draft,
) -> Result<SessionId, ProposeError> {
    let request = |caller| Request::Propose {
        draft,
        respond: Proposer::Session(caller),
        patience: Patience::Local,
        waited_millis: 0,
    };
    raft.call(request, ProposeError::Maybe(Uncertain::Stopped)).await
}

impl<M: StateMachine> NumberedCommands<M> for Forwarding<M> {
    async fn open_session(&self) -> Result<SessionId, ProposeError> {
        forward(self, Draft::open(self.raft.handle.session_limits)).await
    }

    async fn propose_in_session(
        &self,
        request: SessionRequest,
        command: M::Command,
    ) -> Result<M::Response, ProposeError> {
        self.propose_command(Deduplicated::InSession(request), command).await
    }

    async fn close_session(&self, session: SessionId) -> Result<(), ProposeError> {
        forward(self, Draft::close(session)).await.map(drop)
    }
}

async fn forward<M: StateMachine>(
    node: &Forwarding<M>,
    draft: Draft,
) -> Result<SessionId, ProposeError> {
    node.origin.check_role().map_err(|problem| ProposeError::NotAdmitted { problem })?;
    Forward::session(&node.raft.handle, &node.origin, draft).run().await
}
