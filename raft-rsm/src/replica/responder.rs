//! Sends the results of requests to their callers.

use bytes::Bytes;
use futures::channel::oneshot;
use raft_core::{Configuration, EntryId, NodeId};

use crate::codec::protocol::{self, Failure};
use crate::deduplication::SessionId;
use crate::error::{MembershipError, ProposeError, QueryError, SnapshotError, TransferError};
use crate::replica::machine::Value;
use crate::transport::Reply;
use crate::user_types::encode::Encode;
use crate::versions;

pub(crate) type QueryCaller = Responder<Value, QueryError>;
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

/// The form in which a caller needs a result of the state machine.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Form {
    /// The value itself, for a local caller.
    Value,
    /// An encoded answer, for a remote client. The number is the latest state machine version that the client
    /// can read.
    Encoded(u32),
}

/// The result of a proposal or a query, ready for its caller.
#[derive(Debug)]
pub(crate) enum Output {
    Value(Value),
    Encoded(Bytes),
    /// The session that was opened or closed.
    Session(SessionId),
}

impl Form {
    /// Converts `value` to this `Form`. The applier does this, because the user's code that encodes a
    /// value may be slow or may panic. An answer is never encoded in a state machine version later than
    /// `active`, the version in force.
    ///
    /// # Errors
    /// The value cannot be serialized, or would be read as another value.
    pub(crate) fn output(self, value: Value, active: u32) -> Result<Output, String> {
        let Form::Encoded(version) = self else { return Ok(Output::Value(value)) };
        encode_result(&value, version.min(active)).map(Output::Encoded)
    }
}

/// Encodes the answer that carries a result of the state machine to another process.
pub(crate) fn encode_result(value: &Value, version: u32) -> Result<Bytes, String> {
    value.check_in(version).map_err(not_serialized)?;
    protocol::try_encode_response(version, Ok(value)).map_err(not_serialized)
}

pub(crate) fn not_serialized(cause: impl std::fmt::Display) -> String {
    format!("the result cannot be serialized: {cause}")
}

impl<T, E> Responder<T, E> {
    /// Returns a responder for a remote client whose answer contains no state machine value.
    pub(crate) fn remote(reply: Reply) -> Responder<T, E> {
        Responder::Remote { reply, version: versions::FIRST }
    }

    /// Returns whether the caller has dropped its future, or closed its connection.
    pub(crate) fn is_gone(&self) -> bool {
        match self {
            Responder::Local(sender) => sender.is_canceled(),
            Responder::Remote { reply, .. } => reply.is_gone(),
        }
    }

    /// See [`crate::transport::Recipient::connection`].
    pub(crate) fn connection(&self) -> Option<usize> {
        match self {
            Responder::Local(_) => None,
            Responder::Remote { reply, .. } => reply.connection(),
        }
    }

    /// Gives a local caller `error`, and a client [`Failure::NotAdmitted`] with `problem`.
    pub(crate) fn refuse(self, error: E, problem: &str) {
        match self {
            Responder::Local(sender) => drop(sender.send(Err(error))),
            Responder::Remote { reply, .. } => {
                let failure = Failure::NotAdmitted { problem: problem.to_owned() };
                reply.send(protocol::encode_response::<()>(Err(failure)));
            }
        }
    }

    pub(crate) fn form(&self) -> Form {
        match self {
            Responder::Local(_) => Form::Value,
            Responder::Remote { version, .. } => Form::Encoded(*version),
        }
    }
}

impl<T: Encode, E: Into<Failure>> Responder<T, E> {
    /// Sends the result. A caller that has stopped waiting does not get it.
    pub(crate) fn answer(self, result: Result<T, E>) {
        match self {
            Responder::Local(sender) => drop(sender.send(result)),
            Responder::Remote { reply, .. } => reply.send(match result {
                Ok(result) => protocol::encode_response(Ok(&result)),
                Err(error) => protocol::encode_response::<()>(Err(error.into())),
            }),
        }
    }
}

impl<E: Into<Failure>> Responder<Value, E> {
    /// Sends a result of the state machine. `output` must be in the [form](Responder::form) that this caller
    /// needs.
    pub(crate) fn deliver(self, output: Output) {
        match (self, output) {
            (Responder::Remote { reply, .. }, Output::Encoded(answer)) => reply.send(answer),
            (caller, Output::Value(value)) => caller.answer(Ok(value)),
            // This case does not occur, because the applier produces the form that the caller needs.
            // Otherwise the caller would see its request dropped without an answer.
            (_, Output::Encoded(_) | Output::Session(_)) => {}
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
    pub(crate) fn connection(&self) -> Option<usize> {
        match self {
            Proposer::Command(respond) => respond.connection(),
            Proposer::Session(respond) => respond.connection(),
        }
    }

    pub(crate) fn form(&self) -> Form {
        match self {
            Proposer::Command(respond) => respond.form(),
            Proposer::Session(respond) => respond.form(),
        }
    }

    pub(crate) fn deliver(self, output: Output) {
        match (self, output) {
            (Proposer::Command(respond), output) => respond.deliver(output),
            (Proposer::Session(respond), Output::Session(id)) => respond.answer(Ok(id)),
            // An entry that opens or closes a session has no other result.
            (Proposer::Session(_), Output::Value(_) | Output::Encoded(_)) => {}
        }
    }

    pub(crate) fn fail(self, error: ProposeError) {
        match self {
            Proposer::Command(respond) => respond.answer(Err(error)),
            Proposer::Session(respond) => respond.answer(Err(error)),
        }
    }
}
