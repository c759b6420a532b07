//! The checks use the streams directly, without the handshakes and keep-alive frames that would hide a fault.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use futures::FutureExt;
use futures::future::{AbortHandle, abortable};
use raft_core::{Incarnation, Member, NodeId};

use super::StreamsUnderTest;
use crate::testing::changing_members::{self, Parts};
use crate::transport::net::socket::{ByteStream, Listener, Network};
use crate::transport::{Streams, TcpLimits, TcpOptions, TcpTransport};
use crate::{Cluster, ClusterId, Identity, Runtime, Transport, with_causes};

/// If a stream accepts more bytes than this while nothing is read, its buffers count as unlimited.
const BUFFERS_BYTES_MAX: usize = 128 << 20;

/// A write counts as waiting once it has made no progress for this time.
const STALL: Duration = Duration::from_millis(200);

const PIECE_BYTES: usize = 64 << 10;

type Stream = Arc<dyn ByteStream>;

/// A listening server, and the `Streams` of a second server, through which the checks dial the listening one.
struct Harness<'t> {
    under_test: &'t dyn StreamsUnderTest,
    dialler: Streams,
    listener: Arc<dyn Listener>,
    address: String,
}

/// Work on the runtime under test. Dropping this value ends the work.
struct Task<T> {
    result: mpsc::Receiver<io::Result<T>>,
    abort: AbortHandle,
    patience: Duration,
}

impl<T> Task<T> {
    fn result(self, what: &str) -> io::Result<T> {
        let result = self.result.recv_timeout(self.patience);
        result.unwrap_or_else(|_| panic!("{what} does not end within {:?}", self.patience))
    }

    fn value(self, what: &str) -> T {
        self.result(what).unwrap_or_else(|error| panic!("{what} fails: {}", with_causes(&error)))
    }
}

impl<T> Drop for Task<T> {
    fn drop(&mut self) {
        self.abort.abort();
    }
}

impl<'t> Harness<'t> {
    fn new(under_test: &'t dyn StreamsUnderTest) -> Harness<'t> {
        Harness::with_dialler(under_test, under_test.serve().0)
    }

    fn with_dialler(under_test: &'t dyn StreamsUnderTest, dialler: Streams) -> Harness<'t> {
        let (streams, address) = under_test.serve();
        let listener = streams.listen().expect("each server needs its own `Streams`").into();
        Harness { under_test, dialler, listener, address }
    }

    fn spawn<T: Send + 'static>(
        &self,
        work: impl Future<Output = io::Result<T>> + Send + 'static,
    ) -> Task<T> {
        let (sender, result) = mpsc::channel();
        let (work, abort) = abortable(work.map(move |done| drop(sender.send(done))));
        self.under_test.runtime().spawn("check", work.map(drop).boxed());
        Task { result, abort, patience: self.under_test.patience() }
    }

    /// Returns the dialled and the accepted end of a new stream.
    fn connect(&self) -> (Stream, Stream) {
        let dialler = self.dialler.clone();
        let address = self.address.clone();
        let dialled = self.spawn(async move { dialler.dial(&address).await });
        let dialled = Stream::from(dialled.value("the dial"));
        let greeting = self.write(&dialled, Bytes::from("hello"));
        let listener = Arc::clone(&self.listener);
        let accepted = self.spawn(poll_fn(move |cx| listener.poll_accept(cx)));
        let accepted = Stream::from(accepted.value("the wait for `accept`"));
        assert_eq!(self.read(&accepted, 5).value("the first read"), "hello");
        greeting.value("the first write");
        (dialled, accepted)
    }

    fn write(&self, stream: &Stream, bytes: Bytes) -> Task<()> {
        let stream = Arc::clone(stream);
        self.spawn(async move { write_all(&*stream, bytes).await })
    }

    /// Reads `count` bytes, or up to the end of the stream.
    fn read(&self, stream: &Stream, count: usize) -> Task<BytesMut> {
        let stream = Arc::clone(stream);
        self.spawn(async move {
            let mut bytes = BytesMut::new();
            while bytes.len() < count {
                let wanted = PIECE_BYTES.min(count - bytes.len());
                if poll_fn(|cx| stream.poll_read(cx, &mut bytes, wanted)).await? == 0 {
                    break;
                }
            }
            Ok(bytes)
        })
    }

    fn carry(&self, from: &Stream, to: &Stream, text: &'static str) {
        let written = self.write(from, Bytes::from(text));
        assert_eq!(self.read(to, text.len()).value("the read"), text);
        written.value("the write");
    }

    /// Writes to `stream` until a write has to wait for the reader, or [`BUFFERS_BYTES_MAX`] bytes are
    /// written. Returns the writing task, and the number of bytes written so far.
    fn fill(&self, stream: &Stream) -> (Task<()>, usize) {
        let written = Arc::new(AtomicUsize::new(0));
        let stream = Arc::clone(stream);
        let count = Arc::clone(&written);
        let mut writing = Box::pin(async move {
            let piece = Bytes::from(vec![7; PIECE_BYTES]);
            while count.load(Ordering::Relaxed) < BUFFERS_BYTES_MAX {
                write_all(&*stream, piece.clone()).await?;
                count.fetch_add(PIECE_BYTES, Ordering::Relaxed);
            }
            Ok(())
        });
        // Whether the writer has yet to start, or is in the middle of a poll. On a busy machine, the writer
        // can stall in either state merely because its thread is not scheduled. Such a stall must not be
        // mistaken for a write that waits for the reader.
        let is_running = Arc::new(AtomicBool::new(true));
        let flag = Arc::clone(&is_running);
        let writer = self.spawn(poll_fn(move |cx| {
            flag.store(true, Ordering::Relaxed);
            let polled = writing.as_mut().poll(cx);
            flag.store(false, Ordering::Relaxed);
            polled
        }));
        let mut before = None;
        let mut blocked = Duration::ZERO;
        loop {
            std::thread::sleep(STALL);
            let bytes = written.load(Ordering::Relaxed);
            if before.replace(bytes) == Some(bytes) {
                if !is_running.load(Ordering::Relaxed) {
                    return (writer, bytes);
                }
                blocked += STALL;
                assert!(blocked < self.under_test.patience(), "a write blocks its thread");
            }
        }
    }
}

async fn write_all(stream: &dyn ByteStream, mut bytes: Bytes) -> io::Result<()> {
    while !bytes.is_empty() {
        match poll_fn(|cx| stream.poll_write(cx, &[IoSlice::new(&bytes)])).await? {
            0 => return Err(io::ErrorKind::WriteZero.into()),
            written => bytes.advance(written),
        }
    }
    poll_fn(|cx| stream.poll_flush(cx)).await
}

pub(super) fn a_dialled_stream_is_accepted_at_its_address(under_test: &dyn StreamsUnderTest) {
    let first = Harness::new(under_test);
    let second = Harness::with_dialler(under_test, first.dialler.clone());
    [&first, &second, &first].into_iter().for_each(|harness| drop(harness.connect()));
}

pub(super) fn flushed_bytes_arrive_in_both_directions(under_test: &dyn StreamsUnderTest) {
    let harness = Harness::new(under_test);
    let (dialled, accepted) = harness.connect();
    for text in ["a", "bc", "d"] {
        harness.carry(&accepted, &dialled, text);
        harness.carry(&dialled, &accepted, text);
    }
}

pub(super) fn many_bytes_arrive_unchanged(under_test: &dyn StreamsUnderTest) {
    let harness = Harness::new(under_test);
    let (dialled, accepted) = harness.connect();
    let bytes: Bytes = (0..300_000_u32).flat_map(u32::to_le_bytes).collect();
    let ends = [&dialled, &accepted];
    let writers = ends.map(|end| harness.write(end, bytes.clone()));
    for reader in ends.map(|end| harness.read(end, bytes.len())) {
        // `assert_eq!` would print a megabyte of text.
        assert!(reader.value("the read") == bytes, "the bytes have changed on their way");
    }
    writers.into_iter().for_each(|writer| writer.value("the write"));
}

pub(super) fn a_write_waits_while_nothing_is_read(under_test: &dyn StreamsUnderTest) {
    let harness = Harness::new(under_test);
    let (dialled, accepted) = harness.connect();
    for end in [&dialled, &accepted] {
        let (writer, bytes) = harness.fill(end);
        assert!(bytes < BUFFERS_BYTES_MAX, "the stream has taken {bytes} bytes");
        if let Ok(Err(error)) = writer.result.try_recv() {
            panic!("the write fails instead: {}", with_causes(&error));
        }
    }
}

pub(super) fn a_full_stream_delays_nothing_else(under_test: &dyn StreamsUnderTest) {
    let harness = Harness::new(under_test);
    let (dialled, accepted) = harness.connect();
    let _writer = harness.fill(&dialled);
    harness.carry(&accepted, &dialled, "back");
    let (other, other_accepted) = harness.connect();
    harness.carry(&other, &other_accepted, "beside");
}

pub(super) fn a_dropped_stream_ends_at_the_other_side(under_test: &dyn StreamsUnderTest) {
    let harness = Harness::new(under_test);
    let assert_ends = |end: Stream| {
        let read = harness.read(&end, 1).result("the read at the other side");
        assert_eq!(read.unwrap_or_default(), "", "no bytes were written");
    };
    let (dialled, accepted) = harness.connect();
    drop(dialled);
    assert_ends(accepted);
    let (dialled, accepted) = harness.connect();
    drop(accepted);
    assert_ends(dialled);
}

pub(super) fn a_refusal_arrives_before_the_end(under_test: &dyn StreamsUnderTest) {
    let harness = Harness::new(under_test);
    let (dialled, accepted) = harness.connect();
    harness.spawn(async move { write_all(&*accepted, Bytes::from("no")).await }).value("the write");
    // Pause before reading, so that a faulty stream that discards its buffers on closing has time to do so.
    std::thread::sleep(STALL);
    assert_eq!(harness.read(&dialled, 2).value("the read"), "no");
}

pub(super) fn a_cluster_changes_its_members(under_test: &dyn StreamsUnderTest) {
    let mut parts = OnStreams { under_test, servers: BTreeMap::new() };
    changing_members::check(&mut parts, under_test.patience());
}

struct OnStreams<'t> {
    under_test: &'t dyn StreamsUnderTest,
    servers: BTreeMap<NodeId, (Streams, String)>,
}

impl Parts for OnStreams<'_> {
    fn runtime(&self) -> Arc<dyn Runtime> {
        self.under_test.runtime()
    }

    fn transport(&mut self, node: NodeId) -> (Member, Arc<dyn Transport>) {
        let runtime = self.runtime();
        let server = self.servers.entry(node).or_insert_with(|| self.under_test.serve());
        let (streams, address) = server.clone();
        let incarnation = Incarnation(runtime.random());
        let options = TcpOptions {
            identity: Identity { cluster: ClusterId(1), node, incarnation },
            listen: address.clone(),
            advertise: Some(address.clone()),
            peers: Cluster::of([]),
            limits: TcpLimits::default(),
        };
        let network = Network::Streams(streams, Arc::clone(&runtime));
        let transport = TcpTransport::create(network, options, None, runtime);
        let transport = transport.expect("each server needs its own `Streams`");
        (Member::of_incarnation(node, incarnation, address), transport)
    }
}
