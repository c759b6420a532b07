//! Opens a connection to a node: [`dial`] connects and performs the handshake.

use std::sync::Arc;
use std::time::Duration;
use std::{io, iter};

use futures::StreamExt;
use futures::channel::mpsc;
#[cfg(unix)]
use rustix::io::Errno;

use super::batch::WriteBatch;
use super::connection::Connection;
use super::context::Context;
use super::frame::FrameError;
use super::frame::FrameKind;
use super::handshake::{ANSWER_BYTES, Dialler, Hello, HelloAnswer, NoHandshake, Refusal};
use super::reader::{FrameReader, ReadError};
use super::runs::RunId;
use super::security::{DenialKind, MaybeTls, one_line};
use super::socket::{Socket, is_disconnection};
use crate::codec::refusal::{CONNECTOR_STOPS, MEANT_FOR, NO_TLS, REFUSED, requires_tls};
use crate::runtime::within;
use crate::{Identity, with_causes};

/// If a host name has several addresses, each connection attempt gets this head start before the next address
/// is tried in parallel. RFC 8305 recommends this value.
const NEXT_ADDRESS_AFTER: Duration = Duration::from_millis(250);

const GIVE_KEY: &str = "; set --tls or RAFT_TLS to the key file, or to the folder of a certificate";

/// A connection that this side has dialled, after a successful handshake.
pub(crate) struct Dialled {
    pub(crate) reader: FrameReader,
    /// The identity of the node that accepted the connection.
    pub(crate) identity: Identity,
    /// The random [`RunId`] that identifies the accepting node's process. `None` if this side is a client.
    pub(crate) run: Option<RunId>,
}

/// Why an attempt to dial a node failed: the kind of failure, and its description.
#[derive(Debug, thiserror::Error)]
#[error("{1}")]
pub(crate) struct DialError(pub(crate) Failure, pub(crate) String);

#[derive(Copy, Clone, Debug)]
pub(crate) enum Failure {
    /// No connection was established.
    Unreachable,
    /// The node closed the connection at the start of TLS.
    NoTls,
    /// One side refused the other's certificate during the TLS handshake, or this side has no key for the address.
    Denied(DenialKind),
    /// One side refused the other after the hello.
    Refused(Refusal),
    Other,
}

impl DialError {
    /// Returns the kind of refusal, if one side has refused the other.
    pub(crate) fn refusal(&self) -> Option<Refusal> {
        match self.0 {
            Failure::Refused(refusal) => Some(refusal),
            Failure::Denied(_) => Some(Refusal::Denied),
            Failure::Unreachable | Failure::NoTls | Failure::Other => None,
        }
    }

    /// Returns whether a node that starts or stops can cause this error. A node without data refuses its peers
    /// with [`Refusal::Other`], and closes its port for a moment when it has found its cluster.
    pub(crate) fn occurs_in_restart(&self) -> bool {
        self.refusal().is_none_or(|refusal| refusal == Refusal::Other)
    }

    /// Creates the error for a connection that was meant for `to`, but has reached `found`.
    pub(crate) fn misdirected(address: &str, found: Identity, to: &str) -> DialError {
        let Identity { cluster, node, .. } = found;
        let text = format!("{address} is node {node} of cluster {cluster}, {MEANT_FOR} {to}");
        DialError(Failure::Refused(Refusal::WrongNode), text)
    }

    fn unreachable(address: &str, error: &io::Error) -> DialError {
        let text = format!("{address}: {}", one_line(&with_causes(error)));
        #[cfg(unix)]
        if matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE)) {
            return DialError(
                Failure::Unreachable,
                format!("{}{text}", crate::codec::refusal::NO_SOCKET),
            );
        }
        DialError(Failure::Unreachable, text)
    }

    /// Converts an error of [`crate::transport::PortAccess`].
    fn of_access(address: &str, error: &io::Error) -> DialError {
        if error.kind() != io::ErrorKind::PermissionDenied {
            return DialError::unreachable(address, error);
        }
        DialError(Failure::Denied(DenialKind::Plain), format!("{address}: {}", with_causes(error)))
    }

    fn stopped() -> DialError {
        DialError(Failure::Other, CONNECTOR_STOPS.to_owned())
    }

    fn of_handshake(address: &str, error: ReadError) -> DialError {
        if let ReadError::Denied(denial) = &error {
            return DialError(Failure::Denied(denial.cause), format!("{address}: {denial}"));
        }
        let advice = match error {
            ReadError::Frame(FrameError::Magic) => "; is this the HTTP port? Use the port of Raft",
            ReadError::Frame(_)
            | ReadError::BadFrame(_)
            | ReadError::Io(_)
            | ReadError::Denied(_) => "",
        };
        DialError(Failure::Other, format!("{address}: the handshake failed: {error}{advice}"))
    }
}

/// Connects to `address`, and performs the handshake. If the node there has no TLS and this side allows plain
/// connections, dials again without TLS.
pub(crate) async fn dial(
    context: &Arc<Context>,
    address: &str,
    hello: &Hello,
) -> Result<Dialled, DialError> {
    let dialled = dial_with(&context.tls, context, address, hello).await;
    match (dialled.as_ref().err().map(|error| error.0), &context.tls) {
        (Some(Failure::NoTls), Some(tls)) if tls.accepts_plain() => {
            return dial_with(&None, context, address, hello).await;
        }
        (Some(Failure::Denied(cause)), Some(tls)) => tls.count(cause),
        _ => {}
    }
    dialled
}

async fn dial_with(
    tls: &MaybeTls,
    context: &Arc<Context>,
    address: &str,
    hello: &Hello,
) -> Result<Dialled, DialError> {
    let Some(streams) = context.network.streams() else {
        return dial_host(tls, context, address, hello).await;
    };
    // The application may need a handshake of its own to open a stream, so the timeout also includes
    // `handshake_timeout`.
    let timeout = context.limits.connect_timeout.saturating_add(context.limits.handshake_timeout);
    let socket = context.connect(timeout, streams.dial(address)).await;
    let socket = socket.map_err(|error| DialError::unreachable(address, &error))?;
    greet(socket, tls, context, address, hello).await
}

/// Resolves the host name, and dials its IP addresses until the right node answers. If an address does not
/// answer quickly, the next one is tried in parallel (RFC 8305).
async fn dial_host(
    tls: &MaybeTls,
    context: &Arc<Context>,
    address: &str,
    hello: &Hello,
) -> Result<Dialled, DialError> {
    let unreachable = |error| DialError::unreachable(address, &error);
    let timeout = context.limits.connect_timeout;
    let runtime = &*context.runtime;
    let found = context.resolver.resolve(address, timeout, runtime).await.map_err(unreachable)?;
    // Each attempt owns one sender, so the channel closes when the last attempt has ended.
    let (sender, mut attempts) = mpsc::unbounded();
    let mut untried = iter::repeat_n(sender, found.len()).zip(found);
    let mut failed = None;
    while !context.is_stopped() {
        if let Some((sender, to)) = untried.next() {
            if let Err(error) = context.access.check_dial(to) {
                failed.get_or_insert_with(|| DialError::of_access(address, &error));
                continue;
            }
            let task_context = Arc::clone(context);
            context.spawn("net-connect", async move {
                let socket = task_context.connect(timeout, task_context.network.connect(to)).await;
                // If another address was faster, the receiver has been dropped. The send then fails, which
                // closes the socket.
                let _ = sender.unbounded_send(socket);
            });
        }
        let error = match within(runtime, NEXT_ADDRESS_AFTER, attempts.next()).await {
            None => continue,
            Some(None) => break,
            // Keep the error from an earlier address. That error may be a node's refusal, which tells the
            // user more than this failure to connect does.
            Some(Some(Err(_))) if failed.is_some() => continue,
            Some(Some(Err(error))) => unreachable(error),
            Some(Some(Ok(socket))) => match greet(socket, tls, context, address, hello).await {
                Ok(dialled) => return Ok(dialled),
                Err(error) => error,
            },
        };
        failed = Some(error);
    }
    Err(failed.unwrap_or_else(DialError::stopped))
}

/// Performs the handshake on a new socket.
async fn greet(
    socket: Socket,
    tls: &MaybeTls,
    context: &Arc<Context>,
    address: &str,
    hello: &Hello,
) -> Result<Dialled, DialError> {
    let connection = Connection::dialled(socket, tls.clone(), address)
        .map_err(|error| DialError::of_handshake(address, error.into()))?;
    let connection = context.track(connection).ok_or_else(DialError::stopped)?;
    let failed = |error| {
        let is_closed =
            matches!(&error, ReadError::Io(error) if error.kind() != io::ErrorKind::TimedOut);
        if is_closed && connection.is_tls() && !connection.has_answered() {
            // The other side has closed the connection without answering the TLS handshake. On TCP, this means
            // that the node has no TLS. With `Streams`, the node may also be down, because the application then
            // still accepts streams, and closes them at once.
            let why = match context.network.streams() {
                Some(_) if matches!(&error, ReadError::Io(error) if !is_disconnection(error)) => {
                    return DialError(Failure::NoTls, DialError::of_handshake(address, error).1);
                }
                Some(_) => "closed the stream; no node runs there yet, or the node has no TLS",
                None => NO_TLS,
            };
            return DialError(Failure::NoTls, format!("{address} {why}"));
        }
        DialError::of_handshake(address, error)
    };
    let mut batch = WriteBatch::default();
    batch.short_frame(FrameKind::Hello, |out| hello.encode(out));
    if let Dialler::Peer { .. } = hello.dialler {
        context.run.add_frame(&mut batch);
    }
    let timeout = context.limits.handshake_timeout;
    connection.write(&mut batch, timeout).await.map_err(|error| failed(error.into()))?;

    let mut reader = FrameReader::new(Arc::clone(&connection), context);
    let frame = reader.next_within(timeout).await.map_err(failed)?;
    let run = frame.body.get(ANSWER_BYTES..).and_then(RunId::of_text);
    let (FrameKind::HelloAnswer, Ok(HelloAnswer { identity, verdict, .. })) =
        (frame.kind, HelloAnswer::decode(frame.body))
    else {
        return Err(DialError(Failure::Other, format!("{address}: {NoHandshake}")));
    };
    if let Err(refused) = verdict {
        let advice = if requires_tls(&refused.to_string()) { GIVE_KEY } else { "" };
        let text = format!("{address} {REFUSED}{refused}{advice}");
        return Err(DialError(Failure::Refused(refused.refusal), text));
    }
    if context.network.streams().is_none() {
        let is_client = hello.dialler == Dialler::Client;
        let addresses = connection.stream().addresses();
        addresses
            .and_then(|(local, peer)| context.access.check_dialled(local, peer, is_client))
            .map_err(|error| DialError::of_access(address, &error))?;
    }
    connection.authenticate_node(identity.node).map_err(ReadError::Denied).map_err(failed)?;
    let is_right_cluster = hello.cluster.is_none_or(|cluster| cluster == identity.cluster);
    let is_right_node = hello.to.is_none_or(|to| to == identity.node);
    if !is_right_cluster || !is_right_node {
        let to = hello.to.map_or("any node".to_owned(), |to| format!("node {to}"));
        return Err(DialError::misdirected(address, identity, &to));
    }
    reader.end_handshake();
    Ok(Dialled { reader, identity, run })
}
