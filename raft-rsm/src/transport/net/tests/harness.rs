//! Test nodes on free local ports, and raw connections to them.

use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use bytes::Buf;
use raft_core::{Configuration, EntryId, Member, SnapshotMeta};

use super::super::batch::WriteBatch;
use super::super::frame::FrameDecoder;
use super::super::handshake::ANSWER_BYTES;
use super::super::runs::RunId;
use super::*;
use crate::transport::net::security::Protection;
use crate::transport::net::socket::Network;
use crate::transport::{
    Connector, Inbox, Reply, Service, SnapshotChunk, TcpOptions, Transport, TransportCounters,
};
use crate::{Cluster, Identity};

/// The kind of sockets under test.
pub(super) enum Backend {
    Std(Arc<dyn crate::Runtime>),
    /// The sockets of `Std`, on an event loop that also runs the test.
    Shared(crate::runtime::event_loop::EventLoop),
    #[cfg(feature = "tokio")]
    Tokio(Arc<crate::runtime::TokioRuntime>),
}

pub(super) mod backend {
    use super::*;

    pub(in super::super) fn std() -> Backend {
        Backend::Std(Arc::new(ThreadRuntime::new()))
    }

    #[cfg(feature = "tokio")]
    pub(in super::super) fn tokio() -> Backend {
        use ::tokio::runtime::{Builder, Runtime};
        static RUNTIME: std::sync::OnceLock<Runtime> = std::sync::OnceLock::new();
        let build = || Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
        let handle = RUNTIME.get_or_init(build).handle().clone();
        Backend::Tokio(Arc::new(crate::runtime::TokioRuntime::new(handle)))
    }
}

enum AnyTransport {
    Std(Arc<crate::transport::TcpTransport>),
    #[cfg(feature = "tokio")]
    Tokio(Arc<crate::transport::TokioTransport>),
}

macro_rules! of_any {
    ($transport:expr, $it:ident => $result:expr) => {
        match $transport {
            AnyTransport::Std($it) => $result,
            #[cfg(feature = "tokio")]
            AnyTransport::Tokio($it) => $result,
        }
    };
}

impl Backend {
    fn bind(&self, options: TcpOptions) -> AnyTransport {
        match self {
            Backend::Std(runtime) => AnyTransport::Std(
                crate::transport::TcpTransport::bind_insecure(options, Arc::clone(runtime))
                    .unwrap(),
            ),
            Backend::Shared(event_loop) => {
                let network = Network::on_loop(event_loop.clone());
                let runtime = Arc::new(event_loop.clone());
                let transport = crate::transport::TcpTransport::create(
                    network,
                    options,
                    Protection::INSECURE,
                    runtime,
                );
                AnyTransport::Std(transport.unwrap())
            }
            #[cfg(feature = "tokio")]
            Backend::Tokio(runtime) => AnyTransport::Tokio(
                crate::transport::TokioTransport::bind_insecure(options, Arc::clone(runtime))
                    .unwrap(),
            ),
        }
    }

    pub(super) fn connector(
        &self,
        nodes: Cluster,
        cluster: Option<ClusterId>,
        limits: TcpLimits,
    ) -> Arc<dyn Connector> {
        match self {
            Backend::Std(runtime) => {
                crate::transport::TcpConnector::new(nodes, cluster, limits, Arc::clone(runtime))
            }
            Backend::Shared(_) => backend::std().connector(nodes, cluster, limits),
            #[cfg(feature = "tokio")]
            Backend::Tokio(runtime) => {
                crate::transport::TokioConnector::new(nodes, cluster, limits, Arc::clone(runtime))
            }
        }
    }
}

pub(super) fn identity(node: NodeId) -> Identity {
    Identity { cluster: CLUSTER, node, incarnation: Incarnation(node.0 * 100) }
}

pub(super) fn cluster_of(nodes: &[(NodeId, String)]) -> Cluster {
    let parts: Vec<String> = nodes.iter().map(|(id, address)| format!("{id}={address}")).collect();
    parts.join(",").parse().unwrap()
}

/// A node under test.
pub(super) struct Node {
    transport: AnyTransport,
    notes: Arc<Notes>,
    id: NodeId,
}

#[derive(Default)]
pub(super) struct Notes(Mutex<State>);

#[derive(Default)]
struct State {
    terms: Vec<u64>,
    disconnected: Vec<NodeId>,
    answering: Answering,
    held: std::collections::VecDeque<(Bytes, Reply)>,
}

/// How the service of a test node answers requests.
#[derive(Copy, Clone, Default)]
pub(super) enum Answering {
    #[default]
    Echo,
    Hold,
    /// Answers with this number of bytes.
    Repeat(usize),
}

impl Node {
    pub(super) fn start(backend: &Backend, id: NodeId, limits: TcpLimits) -> Node {
        Node::start_at(backend, id, &test_support::free_address(), limits)
    }

    pub(super) fn start_at(backend: &Backend, id: NodeId, listen: &str, limits: TcpLimits) -> Node {
        Node::start_with(backend, id, limits, |options| options.listen = listen.to_owned())
    }

    pub(super) fn start_with(
        backend: &Backend,
        id: NodeId,
        limits: TcpLimits,
        change: impl FnOnce(&mut TcpOptions),
    ) -> Node {
        let listen = "127.0.0.1:0".to_owned();
        let peers = cluster_of(&[(id, listen.clone())]);
        let mut options =
            TcpOptions { identity: identity(id), listen, advertise: None, peers, limits };
        change(&mut options);
        let transport = backend.bind(options);
        let notes = Arc::new(Notes::default());
        let inbox = Arc::clone(&notes);
        let service = Arc::clone(&notes);
        of_any!(&transport, it => it.start(inbox, service));
        Node { transport, notes, id }
    }

    pub(super) fn address(&self) -> String {
        of_any!(&self.transport, it => it.local_address()).to_string()
    }

    pub(super) fn counters(&self) -> TransportCounters {
        of_any!(&self.transport, it => it.counters())
    }

    pub(super) fn send(&self, packet: Packet) {
        of_any!(&self.transport, it => it.send(packet));
    }

    pub(super) fn shutdown(&self) {
        block_on(self.shutdown_async());
    }

    pub(super) async fn shutdown_async(&self) {
        of_any!(&self.transport, it => it.shutdown().await);
    }

    pub(super) fn set_peers(&self, peers: &[(NodeId, &Node)]) {
        let peers: Vec<_> = peers.iter().map(|(id, node)| (*id, node.address())).collect();
        self.set_peer_addresses(&peers);
    }

    pub(super) fn set_peer_addresses(&self, peers: &[(NodeId, String)]) {
        let peers: Vec<_> = peers.iter().map(|(id, at)| Member::new(*id, at.clone())).collect();
        self.set_members(&peers);
    }

    pub(super) fn set_members(&self, peers: &[Member]) {
        let me = [Member::new(self.id, self.address())];
        of_any!(&self.transport, it => it.set_peers(&[&me, peers].concat()));
    }

    /// Returns the run id with which the node answers a peer.
    pub(super) fn run(&self) -> RunId {
        let dialler =
            Dialler::Peer { node: NodeId(99), incarnation: Incarnation(1), address: None };
        let mut raw = Raw::new(self);
        raw.greet(&Hello { to: Some(self.id), dialler, ..PEER }, Some(RunId(1)));
        RunId::of_text(&raw.read_frame(FrameKind::HelloAnswer)[ANSWER_BYTES..]).unwrap()
    }

    pub(super) fn notes(&self) -> Arc<Notes> {
        Arc::clone(&self.notes)
    }

    pub(super) fn dial(&self) -> TcpStream {
        TcpStream::connect(self.address()).unwrap()
    }

    pub(super) fn terms(&self) -> Vec<u64> {
        self.state().terms.clone()
    }

    pub(super) fn disconnected(&self) -> Vec<NodeId> {
        self.state().disconnected.clone()
    }

    pub(super) fn answer(&self, answering: Answering) {
        self.state().answering = answering;
    }

    pub(super) fn held(&self) -> usize {
        self.state().held.len()
    }

    /// Returns for each held request whether its client has stopped waiting.
    pub(super) fn held_are_gone(&self) -> Vec<bool> {
        self.state().held.iter().map(|(_, reply)| reply.is_gone()).collect()
    }

    pub(super) fn answer_one(&self) {
        let (request, reply) = self.state().held.pop_front().unwrap();
        reply.send(request);
    }

    /// Asserts that the node answers a client and receives a packet.
    pub(super) fn assert_alive(&self) {
        let mut client = Raw::accepted(self, CLIENT);
        client.send_request(5, b"alive?");
        assert_eq!(client.read_response(), (5, Some(Bytes::from("alive?"))));
        let mut peer = Raw::accepted(self, PEER);
        peer.send_packet(&packet(TWO, 77));
        wait_until(|| self.terms().contains(&77));
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.notes.state()
    }
}

impl Notes {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Inbox for Notes {
    fn deliver(&self, packet: Packet) {
        if let Packet::Raft(envelope) = packet {
            self.state().terms.push(envelope.term.0);
        }
    }

    fn disconnected(&self, peer: NodeId) {
        self.state().disconnected.push(peer);
    }
}

impl Service for Notes {
    fn call(&self, request: Bytes, reply: Reply) {
        let mut state = self.state();
        match state.answering {
            Answering::Echo => reply.send(request),
            Answering::Hold => state.held.push_back((request, reply)),
            Answering::Repeat(bytes) => {
                drop(state);
                reply.send(Bytes::from(vec![7; bytes]));
            }
        }
    }
}

/// A raw connection to a node, on which a test can send any bytes.
pub(super) struct Raw {
    pub(super) stream: TcpStream,
    decoder: FrameDecoder,
}

impl Raw {
    pub(super) fn new(node: &Node) -> Raw {
        let stream = node.dial();
        stream.set_read_timeout(Some(LONG)).unwrap();
        stream.set_write_timeout(Some(LONG)).unwrap();
        Raw { stream, decoder: FrameDecoder::new(1 << 20) }
    }

    /// Opens a connection and performs a handshake, which the node accepts.
    pub(super) fn accepted(node: &Node, hello: Hello) -> Raw {
        let mut raw = Raw::new(node);
        assert_eq!(raw.shake_hands(hello).verdict, Ok(()));
        raw
    }

    /// Does the same as [`Raw::accepted`], as the process with this run id.
    pub(super) fn accepted_as(node: &Node, hello: Hello, run: RunId) -> Raw {
        let mut raw = Raw::new(node);
        raw.greet(&hello, Some(run));
        assert_eq!(raw.read_answer().verdict, Ok(()));
        raw
    }

    pub(super) fn shake_hands(&mut self, hello: Hello) -> HelloAnswer {
        let is_peer = hello.dialler != Dialler::Client;
        self.greet(&hello, is_peer.then_some(RunId(1)));
        self.read_answer()
    }

    /// Sends the hello and the run id in one write, as a node does.
    pub(super) fn greet(&mut self, hello: &Hello, run: Option<RunId>) {
        let mut batch = WriteBatch::default();
        let mut bytes = BytesMut::new();
        let encode = |out: &mut BytesMut| {
            hello.encode(out);
            None
        };
        batch.frame(FrameKind::Hello, 1 << 10, encode).unwrap();
        run.inspect(|run| run.add_frame(&mut batch));
        bytes.put(batch);
        self.stream.write_all(&bytes).unwrap();
    }

    pub(super) fn read_answer(&mut self) -> HelloAnswer {
        HelloAnswer::decode(self.read_frame(FrameKind::HelloAnswer)).unwrap()
    }

    pub(super) fn write_frame(&mut self, kind: FrameKind, body: &[u8]) {
        self.try_write_frame(kind, body).unwrap();
    }

    fn try_write_frame(&mut self, kind: FrameKind, body: &[u8]) -> io::Result<()> {
        let len = u32::try_from(body.len()).unwrap();
        self.stream.write_all(&[&header(kind, 0, len, &[body])[..], body].concat())
    }

    /// Writes only the header of a frame with this body length.
    pub(super) fn write_header(&mut self, kind: FrameKind, body_bytes: u32) {
        let header: [u8; HEADER_BYTES] = header(kind, 0, body_bytes, &[]);
        self.stream.write_all(&header).unwrap();
    }

    pub(super) fn send_packet(&mut self, packet: &Packet) {
        self.stream.write_all(&packet_frame(packet)).unwrap();
    }

    pub(super) fn send_request(&mut self, id: u64, request: &[u8]) {
        self.try_send_request(id, request).unwrap();
    }

    pub(super) fn try_send_request(&mut self, id: u64, request: &[u8]) -> io::Result<()> {
        self.try_write_frame(FrameKind::Request, &[&id.to_le_bytes(), request].concat())
    }

    pub(super) fn read_response(&mut self) -> (u64, Option<Bytes>) {
        let mut body = self.read_frame(FrameKind::Response);
        (body.get_u64_le(), (body.get_u8() == 1).then_some(body))
    }

    fn read_frame(&mut self, kind: FrameKind) -> Bytes {
        loop {
            while let Some(frame) = self.decoder.next_frame().unwrap() {
                if frame.kind != FrameKind::KeepAlive {
                    assert_eq!(frame.kind, kind);
                    return frame.body;
                }
            }
            let mut piece = [0; 4096];
            let got = match self.stream.read(&mut piece) {
                // A stall of the process interrupts a read that has a timeout.
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                got => got.unwrap(),
            };
            assert_ne!(got, 0, "the node has closed the connection");
            self.decoder.buffer().0.extend_from_slice(&piece[..got]);
        }
    }
}

pub(super) fn packet_frame(packet: &Packet) -> Vec<u8> {
    let mut batch = WriteBatch::default();
    batch.packet(None, packet, 1 << 20).unwrap();
    let mut bytes = vec![0; batch.remaining()];
    batch.copy_to_slice(&mut bytes);
    bytes
}

pub(super) fn chunk(from: NodeId, to: NodeId, bytes: usize) -> Packet {
    let meta = SnapshotMeta { last: EntryId::ZERO, configuration: Configuration::default() };
    let data = Bytes::from(vec![0; bytes]);
    Packet::SnapshotChunk(SnapshotChunk {
        from,
        to,
        transfer: 1,
        meta,
        image_bytes: 1 << 40,
        offset: 0,
        checksum: 0,
        data,
    })
}

/// A peer that accepts the handshake and reads nothing after it.
pub(super) struct HungPeer {
    address: String,
    is_reachable: Arc<AtomicBool>,
    /// The streams stay open, with unread data in their buffers.
    streams: Arc<Mutex<Vec<TcpStream>>>,
}

impl HungPeer {
    pub(super) fn listen(id: NodeId) -> HungPeer {
        HungPeer::listen_as(id, RunId(1))
    }

    /// Does the same as [`HungPeer::listen`], as the process with this run id.
    pub(super) fn listen_as(id: NodeId, run: RunId) -> HungPeer {
        let peer = HungPeer::start(id, run);
        peer.become_reachable();
        peer
    }

    /// Starts a peer that closes all connections without a handshake, until
    /// [`HungPeer::become_reachable`] is called.
    pub(super) fn listen_unreachable(id: NodeId) -> HungPeer {
        HungPeer::start(id, RunId(1))
    }

    fn start(id: NodeId, run: RunId) -> HungPeer {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let is_reachable = Arc::new(AtomicBool::new(false));
        let answers = Arc::clone(&is_reachable);
        let streams = Arc::<Mutex<Vec<TcpStream>>>::default();
        let accepted = Arc::clone(&streams);
        std::thread::spawn(move || {
            while let Ok((mut stream, _)) = listener.accept() {
                if !answers.load(Ordering::SeqCst) {
                    continue;
                }
                let answer = HelloAnswer {
                    version: PROTOCOL_VERSION,
                    identity: identity(id),
                    verdict: Ok(()),
                };
                let mut body = BytesMut::new();
                answer.encode(&mut body);
                run.add_text(&mut body);
                let len = u32::try_from(body.len()).unwrap();
                let header = header(FrameKind::HelloAnswer, 0, len, &[&body]);
                let _ = stream.write_all(&[&header[..], &body].concat());
                accepted.lock().unwrap().push(stream);
            }
        });
        HungPeer { address, is_reachable, streams }
    }

    pub(super) fn send_keep_alive(&self) {
        for stream in self.streams.lock().unwrap().iter_mut() {
            let _ = stream.write_all(&header(FrameKind::KeepAlive, 0, 0, &[]));
        }
    }

    pub(super) fn become_reachable(&self) {
        self.is_reachable.store(true, Ordering::SeqCst);
    }

    pub(super) fn address(&self) -> String {
        self.address.clone()
    }
}

/// Waits until other threads have made the condition `is_so` true. Panics after [`LONG`].
#[track_caller]
pub(super) fn wait_until(mut is_so: impl FnMut() -> bool) {
    let started = Instant::now();
    while !is_so() {
        assert!(started.elapsed() < LONG, "the condition did not hold within {LONG:?}");
        std::thread::sleep(Duration::from_millis(1));
    }
}
