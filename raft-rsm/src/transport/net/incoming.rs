//! Accepts incoming connections, answers their handshake, and cleans up when they end.

use std::io;
use std::mem::DropGuard;
use std::sync::Arc;
use std::time::Duration;

use raft_core::NodeId;

use super::accepted::{Admission, Admitted, PacedListener, PeerId, admit};
use super::batch::WriteBatch;
use super::connection::Connection;
use super::context::Context;
use super::endpoint::Endpoint;
use super::frame::{Frame, FrameKind};
use super::handshake::{
    Dialler, Hello, HelloAnswer, NoHandshake, PROTOCOL_VERSION, Refusal, Refused,
};
use super::packets::receive_packets;
use super::reader::{FrameReader, ReadError};
use super::runs::{Connected, NO_RUN_ID, Process, RunId};
use super::security::{Denial, DenialKind};
use super::socket::is_disconnection;
use crate::codec::refusal::NO_DATA;
use crate::sync::lock;
use crate::transport::{FOREIGN_PEERS_MAX, PortAccess};
use crate::{ClusterId, Identity, Incarnation, Principal, with_causes};

/// The wait after a failed accept. The usual cause is too many open files, which is temporary.
const ACCEPT_AGAIN: Duration = Duration::from_millis(100);

/// The placeholder identity that a node shows to a program that has not authenticated itself.
const UNDISCLOSED: Identity =
    Identity { cluster: ClusterId(0), node: NodeId(0), incarnation: Incarnation(0) };

/// Accepts connections until the listener is stopped.
pub(crate) async fn accept_connections(endpoint: Arc<Endpoint>, listener: Arc<PacedListener>) {
    let context = &endpoint.context;
    let has_ended = || context.is_stopped() || lock(&endpoint.accepted).is_leaving;
    while !has_ended() {
        match listener.accept(context).await {
            Ok(socket) => {
                let connection = Connection::accepted(socket, context.tls.clone());
                let Some(connection) = context.track(connection) else { return };
                let reader = FrameReader::new(Arc::clone(&connection), context);
                let serial = lock(&endpoint.accepted).add_handshake(connection, context);
                let owner = Arc::clone(&endpoint);
                let slot = DropGuard::new((), move |()| {
                    drop(lock(&owner.accepted).handshakes.remove(&serial))
                });
                context.spawn("net-in", serve(Arc::clone(&endpoint), reader, slot));
            }
            Err(_) if has_ended() => return,
            Err(error) => {
                tracing::warn!(me = %endpoint.identity.node, error = %with_causes(&error), "cannot accept a connection");
                context.runtime.sleep(ACCEPT_AGAIN).await;
            }
        }
    }
}

/// Serves one accepted connection until it ends. The connection counts towards
/// `TcpLimits::handshakes_max` until `handshake_slot` is dropped.
async fn serve(endpoint: Arc<Endpoint>, mut reader: FrameReader, handshake_slot: impl Send) {
    let Some(hello) = read_hello(&endpoint, &mut reader).await else { return };
    let Some((admission, run)) = answer_hello(&endpoint, &mut reader, &hello).await else { return };
    drop(handshake_slot);
    endpoint.context.counters.accepted.add(1);
    reader.end_handshake();
    let peer @ PeerId { node, .. } = match &admission.of {
        Admitted::Peer(peer) => *peer,
        Admitted::Client(requests) => {
            let error = requests.serve(&mut reader, endpoint.delivery()).await;
            return log_end(&endpoint, &reader.connection, "a client", &error);
        }
    };
    let address = hello.dialler.address();
    tracing::info!(me = %endpoint.identity.node, peer = %node, address, "accepted a peer");
    endpoint.peer_arrived(peer, admission.serial, address);
    let Err(error) = receive_packets(&endpoint, &mut reader, node).await;
    drop(run);
    log_end(&endpoint, &reader.connection, &format!("peer {node}"), &error);
    // Call `peer_left` before `drop(admission)`. Dropping the admission lets another peer connect, and that
    // peer may need a link of its own. If the limit for links is reached, `Links::make_room` must then remove
    // the link to the peer that has just left, which is possible only after `peer_left`.
    endpoint.peer_left(node, admission.serial);
    drop(admission);
    // Tell the node that packets from this peer may be lost, except in two cases. If the peer list specifies a
    // different incarnation, this connection has carried no packets from the valid one. And if the peer has
    // merely moved to a connection with new certificates, no packet is lost.
    let is_renewed = reader.connection.is_tls() && lock(&endpoint.accepted).has_peer(peer);
    if endpoint.allows(peer) && !is_renewed {
        endpoint.disconnected(node);
    }
}

fn log_end(endpoint: &Endpoint, connection: &Connection, whose: &str, error: &ReadError) {
    let me = endpoint.identity.node;
    let from = connection.peer_address;
    match error {
        ReadError::Io(_) => {
            tracing::debug!(%me, ?from, %error, "the connection of {whose} has ended");
        }
        // The TLS code has already logged the invalid certificate.
        ReadError::Denied(_) => {}
        ReadError::Frame(_) | ReadError::BadFrame(_) => {
            endpoint.context.counters.bad_frames.add(1);
            if endpoint.context.may_warn("bad frame") {
                tracing::warn!(%me, ?from, %error, "closed the connection of {whose}");
            }
        }
    }
}

/// Reads the first frame. Logs the reason and returns `None` if no valid hello arrives.
async fn read_hello(endpoint: &Endpoint, reader: &mut FrameReader) -> Option<Hello> {
    let context = &endpoint.context;
    let from = reader.connection.peer_address;
    let can_dial = |hello: &Hello| {
        hello.dialler.address().is_none_or(|address| context.network.understands(address))
    };
    let error = match reader.next_within(context.limits.handshake_timeout).await {
        Ok(Frame { kind, body }) => match (kind, Hello::decode(body)) {
            (FrameKind::Hello, Ok(hello)) if can_dial(&hello) => return Some(hello),
            _ => NoHandshake.to_string(),
        },
        Err(ReadError::Denied(denial)) => {
            context.report(&denial, from);
            return None;
        }
        // A client dials several nodes at once, and may end as soon as one has answered.
        Err(ReadError::Io(error))
            if is_disconnection(&error) && error.kind() != io::ErrorKind::TimedOut =>
        {
            context.counters.failed_handshakes.add(1);
            tracing::debug!(?from, %error, "a connection has ended before its handshake");
            return None;
        }
        Err(error) => error.to_string(),
    };
    context.counters.failed_handshakes.add(1);
    if endpoint.context.may_warn("no handshake") {
        let me = endpoint.identity.node;
        tracing::warn!(%me, ?from, %error, "closed a connection without a valid handshake; if a health check or a browser has connected, point it at the HTTP port");
    }
    None
}

/// Accepts or refuses a hello. Returns the [`Admission`], and a guard that records the peer's process as
/// connected. Returns `None` if the connection was refused or has failed.
async fn answer_hello(
    endpoint: &Arc<Endpoint>,
    reader: &mut FrameReader,
    hello: &Hello,
) -> Option<(Admission, Option<Connected>)> {
    let context = &endpoint.context;
    let dialler = &hello.dialler;
    let (identity, admitted) = match authorize(endpoint, &reader.connection, hello) {
        Ok(client) => {
            let admitted = async {
                hello.judge(&endpoint.identity, endpoint.peer_version())?;
                let run = admit_run(endpoint, reader, dialler).await?;
                Ok((admit(endpoint, &reader.connection, dialler, client)?, run))
            };
            let admitted = admitted.await.inspect_err(|refused: &Refused| {
                context.counters.refuse(refused.refusal);
                if let (Refusal::WrongCluster, Dialler::Peer { node, .. }) =
                    (refused.refusal, dialler)
                    && hello.to == Some(endpoint.identity.node)
                {
                    note_foreign_peer(endpoint, hello, *node);
                }
                // A caller may have identified this node just before the node found its cluster.
                let is_usual = hello.cluster == Some(ClusterId::NO_DATA)
                    || lock(&endpoint.accepted).is_leaving;
                if !is_usual && endpoint.context.may_warn(&format!("{:?}", refused.refusal)) {
                    let me = endpoint.identity.node;
                    let from = reader.connection.peer_address;
                    tracing::warn!(%me, ?from, ?dialler, reason = %refused, "refused a connection");
                }
            });
            (endpoint.identity, admitted)
        }
        Err(refused) => (UNDISCLOSED, Err(refused)),
    };
    let verdict = admitted.as_ref().map(drop).map_err(Refused::clone);
    let mut batch = WriteBatch::default();
    batch.short_frame(FrameKind::HelloAnswer, |out| {
        HelloAnswer { version: PROTOCOL_VERSION, identity, verdict }.encode(out);
        if admitted.is_ok() && *dialler != Dialler::Client {
            context.run.add_text(out);
        }
    });
    let written = reader.connection.write(&mut batch, context.limits.handshake_timeout).await;
    written.inspect_err(|error| context.log_stream_error(error)).ok()?;
    admitted.ok()
}

fn note_foreign_peer(endpoint: &Endpoint, hello: &Hello, node: NodeId) {
    let mut peers = lock(&endpoint.foreign_peers);
    if peers.len() < FOREIGN_PEERS_MAX {
        peers.extend(hello.cluster.map(|cluster| (cluster, node)));
    }
}

/// Authenticates the dialling side, and checks whether it may learn this node's identity. Returns the
/// client's identity, if a certificate or the application provides it.
fn authorize(
    endpoint: &Endpoint,
    connection: &Connection,
    hello: &Hello,
) -> Result<Option<Principal>, Refused> {
    let deny = |denial: Denial| {
        endpoint.context.report(&denial, connection.peer_address);
        Refusal::Denied.because(denial.reason)
    };
    check_access(&endpoint.context, connection).map_err(|error| {
        if error.kind() == io::ErrorKind::PermissionDenied {
            return deny(Denial::new(DenialKind::Plain, error.to_string()));
        }
        Refusal::Busy.because(format!("the node cannot check the caller's user: {error}"))
    })?;
    let client = match hello.dialler {
        Dialler::Peer { node, .. } => connection.authenticate_node(node).map(|()| None),
        Dialler::Client => connection.authenticate_client(),
    };
    let client = client.map_err(deny)?;
    let Identity { cluster, node, .. } = endpoint.identity;
    if hello.cluster != Some(cluster)
        && let Some(text) = endpoint.delivery().and_then(|delivery| delivery.service.waits_for())
    {
        let reason = format!("node {node} {NO_DATA}, and waits for {text}");
        return Err(Refusal::Other.because(reason));
    }
    Ok(client)
}

/// Checks that the kernel or the application vouches for the dialling side, if the node needs that.
fn check_access(context: &Context, connection: &Connection) -> io::Result<()> {
    let stream = connection.stream();
    if context.access == PortAccess::Anyone || stream.principal().is_some() {
        return Ok(());
    }
    if context.network.streams().is_some() {
        let problem = "the node has no key, so it does not know who has opened this stream; give it a key with \
                       `ServeOptions::tls`, or name the caller with `Streams::accept_as`, or allow all callers with \
                       `ServeOptions::insecure`";
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, problem));
    }
    let (local, peer) = stream.addresses()?;
    context.access.check_accepted(local, peer)
}

/// Reads the [`RunId`] (a random id of the peer's process) that follows the hello. Refuses the peer if it is
/// a clone. Returns `None` for a client.
async fn admit_run(
    endpoint: &Endpoint,
    reader: &mut FrameReader,
    dialler: &Dialler,
) -> Result<Option<Connected>, Refused> {
    let Dialler::Peer { node, incarnation, address } = dialler.clone() else { return Ok(None) };
    let Endpoint { runs, context, .. } = endpoint;
    let frame = reader.next_within(context.limits.handshake_timeout).await;
    let run = frame.ok().and_then(|frame| RunId::of_frame(&frame));
    let run = run.ok_or_else(|| Refusal::Other.because(NO_RUN_ID.to_owned()))?;
    let from = || Some(reader.connection.peer_address?.ip().to_string());
    let address = address.or_else(from).unwrap_or_default();
    let connected = runs.connect(Process { node, incarnation, run, address }, &*context.runtime);
    connected.await.map(Some).map_err(|reason| Refusal::DuplicateNode.because(reason))
}
