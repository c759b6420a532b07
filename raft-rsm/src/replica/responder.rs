//! Sends the results of requests to their callers.

use futures::channel::oneshot;
use raft_core::{Configuration, EntryId, NodeId};

use crate::codec::encode::Encode;
use crate::codec::protocol::{self, Failure};
use crate::deduplication::SessionId;
use crate::error::{MembershipError, ProposeError, SnapshotError, TransferError};
use crate::replica::machine::Value;
use crate::transport::Reply;
use crate::versions;

pub(crate) type ChangeCaller = Responder<Configuration, MembershipError>;
pub(crate) type TransferCaller = Responder<NodeId, TransferError>;
pub(crate) type SnapshotCaller = Responder<EntryId, SnapshotError>;

/// Returns the result of a request to its caller: a local one, or a remote client.
#[derive(Debug)]
pub(crate) enum Responder<T, E> {
    Local(oneshot::Sender<Result<T, E>>),
    Remote {
        reply: Reply,
        /// The latest version of the state machine whose answers the client can read.
        version: u32,
    },
}

impl<T, E> Responder<T, E> {
    /// Returns the responder to a client whose answer contains nothing of the state machine.
    pub(crate) fn remote(reply: Reply) -> Responder<T, E> {
        Responder::Remote { reply, version: versions::FIRST }
    }

    /// Returns whether the caller is a remote client, which can send its request to another node.
    pub(crate) fn is_remote(&self) -> bool {
        match self {
            Responder::Local(_) => false,
            Responder::Remote { .. } => true,
        }
    }

    /// Returns a responder that answers in the form of `in_force`, or in an earlier form if the
    /// client can read only that.
    pub(crate) fn limited_to(self, in_force: u32) -> Responder<T, E> {
        match self {
            Responder::Remote { reply, version } => {
                Responder::Remote { reply, version: version.min(in_force) }
            }
            Responder::Local(_) => self,
        }
    }
}

impl<T: Encode, E: Into<Failure>> Responder<T, E> {
    /// Sends the result. A caller that has stopped waiting does not get it.
    pub(crate) fn answer(self, result: Result<T, E>) {
        match self {
            Responder::Local(sender) => {
                let _ = sender.send(result);
            }
            Responder::Remote { reply, version } => {
                let answer = match result {
                    Ok(response) => protocol::encode_response_in(version, Ok(&response)),
                    Err(error) => protocol::encode_response::<()>(Err(error.into())),
                };
                reply.send(answer);
            }
        }
    }
}

/// The caller of a proposal, by the kind of its result.
pub(crate) enum Proposer {
    /// The caller waits for the response to a command.
    Command(Responder<Value, ProposeError>),
    /// The caller waits for a session to be opened or closed.
    Session(Responder<SessionId, ProposeError>),
}

impl Proposer {
    pub(crate) fn fail(self, error: ProposeError) {
        match self {
            Proposer::Command(respond) => respond.answer(Err(error)),
            Proposer::Session(respond) => respond.answer(Err(error)),
        }
    }
}
