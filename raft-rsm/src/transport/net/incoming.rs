//! Accepted connections: their handshake, and the packets of peers.

use std::sync::Arc;
use std::time::Duration;

use raft_core::NodeId;

use super::accepted::{PeerPlace, Place, PlaceKind, admit, welcome};
use super::batch::WriteBatch;
use super::channel::Channel;
use super::endpoint::Endpoint;
use super::frame::{Frame, FrameKind};
use super::handshake::{
    Dialler, HANDSHAKE_BODY_BYTES_MAX, Hello, HelloAnswer, NoHandshake, PROTOCOL_VERSION, Refusal,
    Refused,
};
use super::pump::{CloseOnDrop, FrameReader, ReadError, add_goodbye, add_keep_alive};
use super::runs::{Connected, Process, RunId};
use super::security::Denial;
use super::session::serve_client;
use super::socket::{Listener, Network, Socket};
use crate::codec::packet_codec::decode_packet;
use crate::{ClusterId, Identity, Incarnation};

/// The wait after a failed accept. The usual cause is too many open files, which is temporary.
const ACCEPT_AGAIN: Duration = Duration::from_millis(100);

/// A node gives this identity to a program that has not proved its own.
const UNDISCLOSED: Identity =
    Identity { cluster: ClusterId(0), node: NodeId(0), incarnation: Incarnation(0) };

/// Accepts connections until the listener is stopped.
pub(crate) async fn accept_connections<N, L>(endpoint: Arc<Endpoint<N>>, listener: Arc<L>)
where
    N: Network,
    L: Listener<Socket = N::Socket>,
{
    let me = endpoint.identity.node;
    let has_ended = || endpoint.tasks.is_stopped() || endpoint.accepted().is_leaving;
    while !has_ended() {
        match listener.accept().await {
            Ok(socket) => {
                let socket = Channel::accepted(socket, endpoint.setup.tls.clone());
                let place = welcome(&endpoint, &socket);
                endpoint.spawn("net-in", serve(Arc::clone(&endpoint), CloseOnDrop(socket), place));
            }
            Err(_) if has_ended() => return,
            Err(error) => {
                tracing::warn!(%me, %error, "cannot accept a connection");
                endpoint.setup.runtime.sleep(ACCEPT_AGAIN).await;
            }
        }
    }
}

/// Serves one accepted connection until it ends.
async fn serve<N: Network>(
    endpoint: Arc<Endpoint<N>>,
    socket: CloseOnDrop<Channel<N::Socket>>,
    handshake: Place<N>,
) {
    let closing = socket.0.clone();
    let Some(_open) = endpoint.tasks.socket(move || closing.close()) else { return };
    let setup = &endpoint.setup;
    let mut reader =
        FrameReader::new(socket.0.clone(), HANDSHAKE_BODY_BYTES_MAX, Arc::clone(setup));
    let Some((place, address, run)) = shake_hands(&endpoint, &socket.0, &mut reader).await else {
        return;
    };
    drop(handshake);
    setup.counters.accepted.add(1);
    reader.set_body_bytes_max(setup.limits.frame_bytes_max);
    match &place.kind {
        PlaceKind::Peer(peer) => {
            let PeerPlace { node, incarnation, serial } = *peer;
            tracing::info!(me = %endpoint.identity.node, peer = %node, ?address, "accepted a peer");
            endpoint.heard_of(peer, address.as_deref());
            let error = receive_packets(&endpoint, &socket.0, &mut reader, node).await;
            drop(run);
            closed(&endpoint, &socket.0, &format!("peer {node}"), &error);
            // `left` allows the endpoint to remove the link to this peer. This must happen before
            // `drop(place)` makes room for another peer, because that peer may need room for its
            // own link.
            endpoint.left(node, serial);
            drop(place);
            // Tell the node that packets of this peer may be lost. This is not necessary if the
            // peer list names another incarnation of the peer, because the named incarnation did
            // not use this connection. A peer that has moved to new certificates has not failed either.
            let is_renewed = socket.0.is_tls()
                && endpoint
                    .accepted()
                    .peers()
                    .any(|(id, new)| (id, new.incarnation) == (node, incarnation));
            if endpoint.counts(node, incarnation) && !is_renewed {
                endpoint.disconnected(node);
            }
        }
        PlaceKind::Client { session, .. } => {
            let error = serve_client(&endpoint, session, &mut reader).await;
            closed(&endpoint, &socket.0, "a client", &error);
        }
        // `shake_hands` returns the place of a client or a peer.
        PlaceKind::Handshake { .. } => {}
    }
}

/// Logs why an accepted connection has ended.
fn closed<N: Network>(
    endpoint: &Endpoint<N>,
    socket: &Channel<N::Socket>,
    whose: &str,
    error: &EndError,
) {
    let (me, from) = (endpoint.identity.node, socket.peer_address());
    match error {
        EndError::Read(ReadError::Io(error)) => {
            tracing::debug!(%me, ?from, %error, "the connection of {whose} has ended");
        }
        // The cipher has reported the invalid certificate.
        EndError::Read(ReadError::Denied(_)) => {}
        EndError::Read(ReadError::Frame(_)) | EndError::Unexpected(_) => {
            endpoint.setup.counters.bad_frames.add(1);
            if endpoint.warns("bad frame") {
                tracing::warn!(%me, ?from, %error, "closed the connection of {whose}");
            }
        }
    }
}

/// Why an accepted connection has ended.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EndError {
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error("{0}")]
    Unexpected(String),
}

/// Reads the hello and answers it. Returns the [`Place`] of the connection, the address at which a
/// peer asks to be dialled back, and the peer's run. Returns `None` if the connection was refused,
/// or if no valid hello arrived.
async fn shake_hands<N: Network>(
    endpoint: &Arc<Endpoint<N>>,
    socket: &Channel<N::Socket>,
    reader: &mut FrameReader<N::Socket>,
) -> Option<(Place<N>, Option<String>, Option<Connected>)> {
    let (setup, me) = (&endpoint.setup, endpoint.identity.node);
    let from = socket.peer_address();
    let report = |denial: &Denial| {
        if let Some(tls) = &setup.tls {
            tls.report(denial, from);
        }
    };
    let hello = match reader.next_within(setup.limits.handshake_timeout).await {
        Ok(Frame { kind: FrameKind::Hello, body }) => {
            Hello::decode(body).map_err(|error| error.to_string())
        }
        Ok(_) => Err(NoHandshake.to_string()),
        Err(ReadError::Denied(denial)) => {
            report(&denial);
            return None;
        }
        Err(error) => Err(error.to_string()),
    };
    let hello = match hello {
        Ok(hello) => hello,
        Err(error) => {
            setup.counters.failed_handshakes.add(1);
            if endpoint.warns("no handshake") {
                tracing::warn!(%me, ?from, error, "closed a connection without a valid handshake");
            }
            return None;
        }
    };
    let client = match hello.dialler {
        Dialler::Peer { node, .. } => socket.authenticate_node(node).map(|()| None),
        Dialler::Client => socket.authenticate_client(),
    };
    let client = match client.inspect_err(report) {
        Ok(client) => client,
        Err(Denial { reason, .. }) => {
            let refused = Refused { refusal: Refusal::Denied, reason };
            answer(socket, UNDISCLOSED, Err(refused), None, setup.limits.handshake_timeout).await;
            return None;
        }
    };
    if hello.cluster != Some(endpoint.identity.cluster)
        && let Some(text) = endpoint.delivery().and_then(|delivery| delivery.service.waits_for())
    {
        let reason = format!("node {me} has no data yet, and waits for {text}");
        let refused = Refused { refusal: Refusal::Other, reason };
        answer(socket, UNDISCLOSED, Err(refused), None, setup.limits.handshake_timeout).await;
        return None;
    }
    let verdict = async {
        hello.judge(&endpoint.identity)?;
        let run = admit_run(endpoint, reader, &hello.dialler).await?;
        Ok::<_, Refused>((admit(endpoint, socket, &hello.dialler, client)?, run))
    };
    let (verdict, place) = match verdict.await {
        Ok(place) => (Ok(()), Some(place)),
        Err(refused) => {
            setup.counters.refuse(refused.refusal);
            if endpoint.warns(refused.refusal.name()) {
                let dialler = &hello.dialler;
                tracing::warn!(%me, ?from, ?dialler, reason = %refused, "refused a connection");
            }
            (Err(refused), None)
        }
    };
    let run = (verdict.is_ok() && hello.dialler != Dialler::Client).then_some(setup.run);
    answer(socket, endpoint.identity, verdict, run, setup.limits.handshake_timeout).await?;
    let address = match hello.dialler {
        Dialler::Peer { address, .. } => address,
        Dialler::Client => None,
    };
    place.map(|(place, run)| (place, address, run))
}

/// Reads the run id that follows the hello of a peer, and refuses a clone. Returns `None` for a
/// connection without a run id.
async fn admit_run<N: Network>(
    endpoint: &Endpoint<N>,
    reader: &mut FrameReader<N::Socket>,
    dialler: &Dialler,
) -> Result<Option<Connected>, Refused> {
    let Dialler::Peer { node, incarnation, address } = dialler.clone() else { return Ok(None) };
    let Endpoint { runs, setup, .. } = endpoint;
    // Both frames are written at once, so they nearly always arrive together. A program without run
    // ids sends nothing before the answer. So this node waits only if the id decides something.
    let is_contested = runs.holder(node, incarnation).flatten().is_some();
    let wait = if is_contested { setup.limits.connect_timeout } else { Duration::ZERO };
    let run = reader.next_within(wait).await.ok().and_then(|frame| RunId::of_frame(&frame));
    if run.is_none() && !is_contested {
        return Ok(None);
    }
    let from = || Some(reader.channel().peer_address()?.ip().to_string());
    let address = address.or_else(from).unwrap_or_default();
    let process = Process { node, incarnation, run, address };
    match runs.connect(process, &*setup.runtime).await {
        // The id may only have been late, so this connection must not exclude any run.
        Ok(connected) => Ok(run.map(|_| connected)),
        Err(cloned) => Err(Refused { refusal: Refusal::DuplicateNode, reason: cloned.to_string() }),
    }
}

/// Answers a hello. Returns `None` if the connection has failed.
async fn answer(
    socket: &impl Socket,
    identity: Identity,
    verdict: Result<(), Refused>,
    run: Option<RunId>,
    timeout: Duration,
) -> Option<()> {
    let answer = HelloAnswer { version: PROTOCOL_VERSION, identity, verdict };
    let mut batch = WriteBatch::default();
    // The encoder cuts the reason to a length far below the limit, so this cannot fail.
    let _ = batch.frame(FrameKind::HelloAnswer, HANDSHAKE_BODY_BYTES_MAX, |out| {
        answer.encode(out);
        run.inspect(|run| run.add_text(out));
        None
    });
    socket.write(&mut batch, timeout).await.ok()
}

/// Delivers the packets of a peer until its connection ends. Returns the reason for the end.
async fn receive_packets<N: Network>(
    endpoint: &Endpoint<N>,
    socket: &Channel<N::Socket>,
    reader: &mut FrameReader<N::Socket>,
    peer: NodeId,
) -> EndError {
    let limits = &endpoint.setup.limits;
    let mut batch = WriteBatch::default();
    let delivery = endpoint.delivery();
    loop {
        let frame = match reader.next(limits.silence_max).await {
            Ok(frame) => frame,
            Err(error) => return error.into(),
        };
        match frame.kind {
            FrameKind::Packet => {
                let packet = match decode_packet(frame.body) {
                    Ok(packet) => packet,
                    Err(error) => return EndError::Unexpected(error.to_string()),
                };
                if packet.from() != peer || packet.to() != endpoint.identity.node {
                    let way = format!(
                        "received a packet from node {} to node {}",
                        packet.from(),
                        packet.to()
                    );
                    return EndError::Unexpected(way);
                }
                if let Some(delivery) = &delivery
                    && !endpoint.tasks.is_stopped()
                {
                    delivery.inbox.deliver(packet);
                }
            }
            FrameKind::KeepAlive => {
                if socket.is_outdated() {
                    add_goodbye(&mut batch);
                } else {
                    add_keep_alive(&mut batch);
                }
                if let Err(error) = socket.write(&mut batch, limits.write_timeout).await {
                    return ReadError::Io(error).into();
                }
                endpoint.setup.counters.frames_out.add(1);
                batch.clear();
            }
            FrameKind::Hello
            | FrameKind::HelloAnswer
            | FrameKind::Request
            | FrameKind::Response => {
                return EndError::Unexpected(format!(
                    "received an unexpected frame of kind {:?}",
                    frame.kind
                ));
            }
        }
    }
}
