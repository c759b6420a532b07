//! Opens a connection to a node: [`dial`] connects and performs the handshake.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::channel::mpsc;
use futures::future::{Either, select};
use futures::{FutureExt, StreamExt};
use raft_core::NodeId;

use super::batch::WriteBatch;
use super::channel::Channel;
use super::frame::FrameKind;
use super::handshake::{
    ANSWER_BYTES, Dialler, HANDSHAKE_BODY_BYTES_MAX, Hello, HelloAnswer, NoHandshake,
    PROTOCOL_VERSION, Refusal, Refused,
};
use super::pump::{FrameReader, ReadError, Setup};
use super::runs::{Cloned, RunId};
use super::security::{Denial, MaybeTls};
use super::socket::{Network, Socket};
use super::tasks::{OpenSocket, Tasks};
use crate::{ClusterId, Identity, Incarnation, Runtime};

/// How long a connection attempt runs alone. After this time, the next address of the same host name
/// is tried too. RFC 8305 recommends this value.
const NEXT_ADDRESS_AFTER: Duration = Duration::from_millis(250);

/// A connection that this side has dialled, after a successful handshake.
pub(crate) struct Dialled<S: Socket> {
    pub(crate) socket: Channel<S>,
    pub(crate) reader: FrameReader<S>,
    pub(crate) open: OpenSocket,
    /// The identity of the node that accepted the connection.
    pub(crate) identity: Identity,
    /// The run of that node. `None` if this side is a client, or the node has no run ids.
    pub(crate) run: Option<RunId>,
}

/// Why an attempt to dial a node failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DialError {
    #[error("{address}: {error}")]
    Unreachable { address: String, error: io::Error },
    #[error("{address} refused the connection: {refused}")]
    Refused { address: String, refused: Refused },
    #[error("{address} is node {} of cluster {}, but the connection was meant for {to}", identity.node, identity.cluster)]
    Misdirected { address: String, identity: Box<Identity>, to: String },
    #[error("{address}: the handshake failed: {error}")]
    Handshake { address: String, error: ReadError },
    #[error("{address}: {error}")]
    NoHandshake { address: String, error: NoHandshake },
    #[error("{address} is node {} with incarnation {}, but the configuration names incarnation {named}", identity.node, identity.incarnation)]
    OtherIncarnation { address: String, identity: Box<Identity>, named: Incarnation },
    #[error(transparent)]
    Cloned(Box<Cloned>),
    #[error("the connection is shutting down on this side")]
    Stopped,
    #[error("{address}: {denial}")]
    Denied { address: String, denial: Denial },
    #[error(
        "{address} closed the connection at the start of TLS; the node has no TLS, or is overloaded"
    )]
    NoTls { address: String },
}

impl DialError {
    /// Returns the kind of refusal, if one side has refused the other.
    pub(crate) fn refusal(&self) -> Option<Refusal> {
        match self {
            DialError::Refused { refused, .. } => Some(refused.refusal),
            DialError::Denied { .. } => Some(Refusal::Denied),
            DialError::Misdirected { .. } => Some(Refusal::WrongNode),
            DialError::OtherIncarnation { .. } => Some(Refusal::OtherIncarnation),
            DialError::Cloned(_) => Some(Refusal::DuplicateNode),
            DialError::Unreachable { .. }
            | DialError::Handshake { .. }
            | DialError::NoHandshake { .. }
            | DialError::NoTls { .. }
            | DialError::Stopped => None,
        }
    }

    fn of_handshake(address: &str, error: ReadError) -> DialError {
        let address = address.to_owned();
        match error {
            ReadError::Denied(denial) => DialError::Denied { address, denial },
            ReadError::Io(_) | ReadError::Frame(_) => DialError::Handshake { address, error },
        }
    }
}

/// Dials a node and performs the handshake.
pub(crate) async fn dial<N: Network>(
    network: &N,
    setup: &Arc<Setup>,
    tasks: &Arc<Tasks>,
    address: String,
    hello: Hello,
) -> Result<Dialled<N::Socket>, DialError> {
    let dialled = dial_with(setup.tls.clone(), network, setup, tasks, &address, &hello).await;
    match (&dialled, &setup.tls) {
        (Err(DialError::NoTls { .. }), Some(tls)) if tls.accepts_plain() => {
            return dial_with(None, network, setup, tasks, &address, &hello).await;
        }
        (Err(DialError::Denied { denial, .. }), Some(tls)) => tls.count(denial.cause),
        _ => {}
    }
    dialled
}

/// If the host name has several addresses, dials each of them until one is that of the node.
async fn dial_with<N: Network>(
    tls: MaybeTls,
    network: &N,
    setup: &Arc<Setup>,
    tasks: &Arc<Tasks>,
    address: &str,
    hello: &Hello,
) -> Result<Dialled<N::Socket>, DialError> {
    let unreachable = |error| DialError::Unreachable { address: address.to_owned(), error };
    let (timeout, runtime) = (setup.limits.connect_timeout, &*setup.runtime);
    let found = setup.resolver.resolve(address, timeout, runtime).await.map_err(unreachable)?;
    let mut connecting = Connecting::new(network, tasks, found, timeout);
    let mut failed = None;
    while let Some(connected) = connecting.next(runtime).await {
        let greeted = match connected {
            Ok(socket) => greet(socket, tls.clone(), setup, tasks, address, hello).await,
            Err(error) => Err(unreachable(error)),
        };
        match greeted {
            Ok(dialled) => return Ok(dialled),
            // The error of a node that has answered says more than that of a silent address.
            Err(DialError::Unreachable { .. }) if failed.is_some() => {}
            Err(error) => failed = Some(error),
        }
    }
    Err(failed.unwrap_or(DialError::Stopped))
}

/// Connection attempts to the addresses of one host name. If an address does not answer at once,
/// the attempt for the next address runs beside it (RFC 8305).
struct Connecting<'n, N: Network> {
    network: &'n N,
    tasks: &'n Arc<Tasks>,
    timeout: Duration,
    addresses: std::vec::IntoIter<SocketAddr>,
    /// Each attempt gets a clone. `None` when there is no further address.
    sender: Option<mpsc::UnboundedSender<io::Result<N::Socket>>>,
    connected: mpsc::UnboundedReceiver<io::Result<N::Socket>>,
}

impl<'n, N: Network> Connecting<'n, N> {
    fn new(
        network: &'n N,
        tasks: &'n Arc<Tasks>,
        addresses: Vec<SocketAddr>,
        timeout: Duration,
    ) -> Connecting<'n, N> {
        let (sender, connected) = mpsc::unbounded();
        let addresses = addresses.into_iter();
        Connecting { network, tasks, timeout, addresses, sender: Some(sender), connected }
    }

    /// Returns the result of the next attempt that ends, or `None` if all have ended.
    async fn next(&mut self, runtime: &dyn Runtime) -> Option<io::Result<N::Socket>> {
        for address in self.addresses.by_ref() {
            let (network, sender, timeout) =
                (self.network.clone(), self.sender.clone()?, self.timeout);
            let task = self.tasks.task()?;
            let attempt = async move {
                // If another address was faster, the receiver is gone, and the socket is closed.
                let _ = sender.unbounded_send(network.connect(address, timeout).await);
                drop(task);
            };
            self.network.spawn("net-connect", attempt.boxed());
            let wait = runtime.sleep(NEXT_ADDRESS_AFTER);
            if let Either::Left((connected, _)) = select(self.connected.next(), wait).await {
                return connected;
            }
        }
        self.sender = None;
        self.connected.next().await
    }
}

/// Performs the handshake on a new connection.
async fn greet<S: Socket>(
    socket: S,
    tls: MaybeTls,
    setup: &Arc<Setup>,
    tasks: &Arc<Tasks>,
    address: &str,
    hello: &Hello,
) -> Result<Dialled<S>, DialError> {
    let socket = Channel::dialled(socket, tls, address)
        .map_err(|error| DialError::of_handshake(address, error.into()))?;
    let closing = socket.clone();
    let Some(open) = tasks.socket(move || closing.close()) else {
        socket.close();
        return Err(DialError::Stopped);
    };
    let mut reader = FrameReader::new(socket.clone(), HANDSHAKE_BODY_BYTES_MAX, Arc::clone(setup));
    match shake_hands(&socket, &mut reader, setup, address, hello).await {
        Ok((identity, run)) => {
            reader.set_body_bytes_max(setup.limits.frame_bytes_max);
            Ok(Dialled { socket, reader, open, identity, run })
        }
        Err(error) => {
            socket.close();
            Err(error)
        }
    }
}

async fn shake_hands<S: Socket>(
    socket: &Channel<S>,
    reader: &mut FrameReader<S>,
    setup: &Setup,
    address: &str,
    hello: &Hello,
) -> Result<(Identity, Option<RunId>), DialError> {
    let failed = |error| {
        let is_closed =
            matches!(&error, ReadError::Io(error) if error.kind() != io::ErrorKind::TimedOut);
        if is_closed && socket.is_tls() && !socket.has_answered() {
            return DialError::NoTls { address: address.to_owned() };
        }
        DialError::of_handshake(address, error)
    };
    let mut batch = WriteBatch::default();
    // A hello is always far shorter than the limit, so this cannot fail.
    let _ = batch.frame(FrameKind::Hello, HANDSHAKE_BODY_BYTES_MAX, |out| {
        hello.encode(out);
        None
    });
    if let Dialler::Peer { .. } = hello.dialler {
        setup.run.add_frame(&mut batch);
    }
    let written = socket.write(&mut batch, setup.limits.handshake_timeout).await;
    written.map_err(|error| failed(error.into()))?;
    let frame = reader.next_within(setup.limits.handshake_timeout).await.map_err(failed)?;
    let no_handshake = |error| DialError::NoHandshake { address: address.to_owned(), error };
    if frame.kind != FrameKind::HelloAnswer {
        return Err(no_handshake(NoHandshake));
    }
    let run = frame.body.get(ANSWER_BYTES..).and_then(RunId::of_text);
    let answer = HelloAnswer::decode(frame.body).map_err(no_handshake)?;
    if let Err(refused) = answer.verdict {
        return Err(DialError::Refused { address: address.to_owned(), refused });
    }
    let identity = answer.identity;
    socket.authenticate_node(identity.node).map_err(|denial| failed(ReadError::Denied(denial)))?;
    let is_right_cluster = hello.cluster.is_none_or(|cluster| cluster == identity.cluster);
    let is_right_node = hello.to.is_none_or(|to| to == identity.node);
    if !is_right_cluster || !is_right_node {
        let to = hello.to.map_or("any node".to_owned(), |to| format!("node {to}"));
        let (address, identity) = (address.to_owned(), Box::new(identity));
        return Err(DialError::Misdirected { address, identity, to });
    }
    Ok((identity, run))
}

/// Returns the hello of a node that dials a peer. With `address`, the node asks the peer to dial it
/// back at this address.
pub(crate) fn hello_of_peer(identity: &Identity, to: NodeId, address: Option<String>) -> Hello {
    let Identity { cluster, node, incarnation } = *identity;
    let dialler = Dialler::Peer { node, incarnation, address };
    Hello { version: PROTOCOL_VERSION, cluster: Some(cluster), to: Some(to), dialler }
}

/// Returns the hello of a client. `None` accepts any cluster or any node.
pub(crate) fn hello_of_client(cluster: Option<ClusterId>, to: Option<NodeId>) -> Hello {
    Hello { version: PROTOCOL_VERSION, cluster, to, dialler: Dialler::Client }
}
