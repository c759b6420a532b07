//! Joins a [`Client`] to the node in its own process. The modules `client` and `replica` do not use each other.

use std::sync::Arc;
use std::time::Duration;

use crate::client::OwnNode;
use crate::deduplication::SessionId;
use crate::error::Cause;
use crate::replica::forwarder::close_later;
use crate::replica::loopback::Loopback;
use crate::{Client, ClientError, ClientOptions, Forwarding, Session, StateMachine};

impl<M: StateMachine> Forwarding<M> {
    /// Returns a new session, which applies each command exactly once. It is a session of [`Forwarding::client`],
    /// whose deadline is [`crate::Options::request_timeout`].
    ///
    /// ```
    /// use raft_rsm::{ClientError, Raft, StateMachine};
    ///
    /// async fn handle<M: StateMachine>(raft: &Raft<M>, command: &M::Command) -> Result<M::Response, ClientError> {
    ///     raft.forwarding().session().propose(command).await
    /// }
    /// ```
    #[must_use]
    pub fn session(&self) -> Session<M> {
        let node = self.loopback();
        let deadline = node.handle().forwarder.request_timeout;
        client_of(node, ClientOptions { deadline, ..Default::default() }).session()
    }

    /// Returns a client that calls only this node, with the rights of this handle ([`Forwarding::for_client`]). The
    /// node forwards the client's commands. Other requests that need the leader, such as a lease query, succeed only
    /// while this node leads.
    ///
    /// A session repeats its commands until [`ClientOptions::deadline`], so a long deadline lets it outlast an outage.
    /// No session expires while the cluster has no leader.
    ///
    /// At a witness, and at a node that was removed or has stopped, requests fail at once, and name this cause. So
    /// create a new client when you start the node again.
    ///
    /// ```
    /// use raft_rsm::{ClientOptions, Raft, Session, StateMachine};
    ///
    /// fn patient_session<M: StateMachine>(raft: &Raft<M>) -> Session<M> {
    ///     let mut options = ClientOptions::default();
    ///     options.deadline = std::time::Duration::from_secs(3600);
    ///     raft.forwarding().client(options).session()
    /// }
    /// ```
    #[must_use]
    pub fn client(&self, options: ClientOptions) -> Client<M> {
        client_of(self.loopback(), options)
    }
}

fn client_of<M: StateMachine>(node: Loopback, options: ClientOptions) -> Client<M> {
    let runtime = node.runtime();
    Client::in_node(Arc::new(node), runtime, options)
}

impl OwnNode for Loopback {
    fn close_later(&self, session: SessionId) {
        close_later(self.handle(), session);
    }

    fn refusal(&self, waited: Duration) -> Option<ClientError> {
        let reason = self.handle().why_it_cannot_serve(waited)?;
        // The cluster may add a removed node again, but a witness keeps its role.
        Some(match self.handle().is_witness {
            true => ClientError::NotAdmitted { reason },
            false => Cause::Other.because(reason).unavailable(),
        })
    }
}
