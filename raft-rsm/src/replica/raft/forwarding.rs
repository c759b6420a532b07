//! [`Forwarding`] checks and encodes a command. `replica/forwarder.rs` takes it to the leader.

use super::Raft;
use crate::codec::payload::Deduplicated;
use crate::codec::protocol::{self, Origin};
use crate::deduplication::check_name;
use crate::error::{ProposeError, Uncertain};
use crate::panics::catch;
use crate::replica::forwarder::{CommandFormat, Forward};
use crate::replica::loopback::Loopback;
use crate::replica::machine::{AUTHORIZATION, Value};
use crate::{Principal, StateMachine};

/// Proposes commands at any node: a node that does not lead passes them to the leader. Create it with
/// [`Raft::forwarding`]. To apply each of many commands exactly once, use [`Forwarding::session`].
///
/// Each other method behaves like the method of [`Raft`] with the same name, with these differences:
///
/// - While there is no leader, or the leader cannot be reached, the command waits. The whole call
///   takes at most [`crate::Options::request_timeout`].
/// - The node sends a command again if the earlier transmission definitely had no effect. If the leader's
///   answer is lost, the node repeats a command only if it belongs to a session, or if it has a name and
///   [`crate::Options::name_age_max`] is at least twice the request timeout.
/// - The leader has applied the command when the call returns, but this node perhaps has not. So a
///   [stale](crate::Consistency::Stale) query at this node may not reflect the command yet.
/// - A response that postcard cannot carry gives [`ProposeError::NoResponse`] at a follower. The leader
///   returns the response, and logs one warning if the cluster has other members.
/// - A response longer than [`crate::transport::TcpLimits::frame_bytes_max`] arrives only if its command has a session
///   or a name, and the nodes have room to store it. In a cluster of several nodes, the leader too gives `NoResponse`
///   for a response that no follower could get.
/// - [`ProposeError::NotLeader`] means that no leader was reached in time. It is returned at once at a witness
///   or a removed node, if one of the two nodes refuses the other's certificate, or if this node cannot call other
///   nodes ([`crate::Transport::connector`]).
///
/// The node calls the leader with its own certificate. The commands in progress are limited by
/// [`crate::Options::requests_pending_max`] and [`crate::Options::requests_pending_bytes_max`].
///
/// ```
/// use raft_rsm::{Principal, ProposeError, Raft, StateMachine};
///
/// /// Handles a request that the HTTP port of any node has received and authenticated.
/// async fn handle<M: StateMachine>(
///     raft: &Raft<M>,
///     client: Option<Principal>,
///     idempotency_key: &[u8],
///     command: M::Command,
/// ) -> Result<M::Response, ProposeError> {
///     raft.forwarding().for_client(client).propose_once(idempotency_key, command).await
/// }
/// ```
pub struct Forwarding<M: StateMachine> {
    pub(super) raft: Raft<M>,
    pub(super) origin: Origin,
}

impl<M: StateMachine> Raft<M> {
    /// Returns a handle that proposes commands even if this node does not lead. The commands count as
    /// the node's own, like those of [`Raft::propose`], unless you call [`Forwarding::for_client`].
    #[must_use]
    pub fn forwarding(&self) -> Forwarding<M> {
        Forwarding { raft: self.clone(), origin: Origin::Node }
    }
}

impl<M: StateMachine> Forwarding<M> {
    /// Proposes the commands for a client that you have authenticated. `None` is a client that has
    /// not proved its identity, such as one without TLS.
    ///
    /// This node and the leader check the client's role, and pass the client to
    /// [`StateMachine::authorization`]. A refusal is [`ProposeError::NotAdmitted`].
    #[must_use]
    pub fn for_client(self, client: Option<Principal>) -> Forwarding<M> {
        Forwarding { origin: client.map_or(Origin::Anonymous, Origin::Client), ..self }
    }

    /// Checks the client's role and [`StateMachine::authorization`] at this node, as each proposal does. An
    /// HTTP server calls this first, to distinguish a client that lacks permission from a command that fails
    /// admission.
    #[doc(hidden)]
    pub fn authorize(&self, command: &M::Command) -> Result<(), String> {
        self.origin.check_role()?;
        match self.origin == Origin::Node {
            true => Ok(()),
            false => {
                let check =
                    || (self.raft.validator.authorization)(self.origin.principal(), command);
                catch(AUTHORIZATION, check).map_err(|problem| self.raft.handle.failed(problem))?
            }
        }
    }

    /// Returns whether this node knows a leader. Unlike [`Raft::status`], it copies nothing.
    #[doc(hidden)]
    #[must_use]
    pub fn knows_leader(&self) -> bool {
        self.raft.handle.published.read(|status| status.leader.is_some())
    }

    /// Applies `command` at most once, and returns its response: see [`Raft::propose`].
    ///
    /// # Errors
    /// [`ProposeError::may_take_effect`] tells whether the command may still take effect.
    pub async fn propose(&self, command: M::Command) -> Result<M::Response, ProposeError> {
        self.propose_command(Deduplicated::Not, command).await
    }

    /// Applies `command` exactly once, for as long as `name` is remembered: see [`Raft::propose_once`].
    ///
    /// # Errors
    /// [`ProposeError::may_take_effect`] tells whether the command may still take effect.
    pub async fn propose_once(
        &self,
        name: &[u8],
        command: M::Command,
    ) -> Result<M::Response, ProposeError> {
        check_name(name).map_err(not_admitted)?;
        self.propose_command(Deduplicated::ByName(name, self.raft.handle.name_limits), command)
            .await
    }

    pub(super) async fn propose_command(
        &self,
        known: Deduplicated<'_>,
        command: M::Command,
    ) -> Result<M::Response, ProposeError> {
        let Forwarding { raft, origin } = self;
        self.authorize(&command).map_err(not_admitted)?;
        let command = raft.draft(known, command)?;
        let is_repeatable = raft.handle.forwarder.may_repeat(known);
        let forward = Forward::command(&raft.handle, origin, command, format::<M>(), is_repeatable);
        forward.run().await?.take().ok_or(ProposeError::Maybe(Uncertain::Stopped))
    }

    pub(crate) fn loopback(&self) -> Loopback {
        let Raft { handle, validator } = self.raft.clone();
        Loopback::new(handle, validator, self.origin.clone(), format::<M>())
    }
}

fn format<M: StateMachine>() -> CommandFormat {
    CommandFormat {
        version: M::version(),
        decode: |version, body| {
            let read =
                catch("`Deserialize`", || protocol::read_answer::<M::Response>(version, body))?;
            read.map(Value::new).map_err(|error| error.to_string())
        },
    }
}

fn not_admitted(problem: String) -> ProposeError {
    ProposeError::NotAdmitted { problem }
}

impl<M: StateMachine> Clone for Forwarding<M> {
    fn clone(&self) -> Forwarding<M> {
        Forwarding { raft: self.raft.clone(), origin: self.origin.clone() }
    }
}

impl<M: StateMachine> std::fmt::Debug for Forwarding<M> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Forwarding").field("origin", &self.origin).finish_non_exhaustive()
    }
}
