//! The rules of `Streams`.

use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::{AsyncRead, AsyncWrite};
use raft_rsm::Runtime;
use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::testing::streams::StreamsUnderTest;
use raft_rsm::transport::Streams;

use super::{SHORT, planted};
use crate::embedding::pipes::{End, pipe};

#[derive(Copy, Clone, PartialEq)]
enum Fault {
    None,
    DialsTheFirstServer,
    HoldsBackSingleBytes,
    ChangesLongWrites,
    BuffersWithoutLimit,
    FullStreamStopsAll,
    NeverCloses,
    DiscardsBytesAtTheEnd,
    ServerCannotDial,
}

#[derive(Clone)]
struct Servers {
    fault: Fault,
    runtime: Arc<dyn Runtime>,
    /// The address of a server is its index.
    servers: Arc<Mutex<Vec<Streams>>>,
    /// Whether a write to any stream has had to wait.
    is_full: Arc<AtomicBool>,
}

fn with(fault: Fault) -> Servers {
    let runtime = Arc::new(ThreadRuntime::new());
    Servers { fault, runtime, servers: Arc::default(), is_full: Arc::default() }
}

impl Servers {
    fn dial(&self, from: usize, address: &str) -> io::Result<Stream> {
        let index = match self.fault {
            Fault::DialsTheFirstServer => 0,
            Fault::ServerCannotDial if from > 0 => return Err(io::ErrorKind::Unsupported.into()),
            _ => address.parse().map_err(io::Error::other)?,
        };
        let is_unlimited = self.fault == Fault::BuffersWithoutLimit;
        let ends = pipe(if is_unlimited { usize::MAX } else { 16 << 10 });
        let is_closed = Arc::new(AtomicBool::new(false));
        let [dialled, accepted] = <[End; 2]>::from(ends).map(|end| Stream {
            end: Some(end),
            fault: self.fault,
            is_full: Arc::clone(&self.is_full),
            is_closed: Arc::clone(&is_closed),
        });
        self.servers.lock().unwrap()[index].accept(accepted);
        Ok(dialled)
    }
}

impl StreamsUnderTest for Servers {
    fn runtime(&self) -> Arc<dyn Runtime> {
        Arc::clone(&self.runtime)
    }

    fn serve(&self) -> (Streams, String) {
        let mut servers = self.servers.lock().unwrap();
        let own = self.clone();
        let index = servers.len();
        let streams = Streams::new(move |address| std::future::ready(own.dial(index, &address)));
        servers.push(streams.clone());
        (streams, index.to_string())
    }

    fn patience(&self) -> Duration {
        match self.fault {
            Fault::None => Duration::from_secs(30),
            // Without the fault, the cluster would elect a leader in this time.
            Fault::ServerCannotDial => 6 * SHORT,
            _ => SHORT,
        }
    }
}

struct Stream {
    /// `None` only while the stream is dropped.
    end: Option<End>,
    fault: Fault,
    is_full: Arc<AtomicBool>,
    /// Whether either side has dropped the stream.
    is_closed: Arc<AtomicBool>,
}

impl Stream {
    fn end(&mut self) -> Pin<&mut End> {
        Pin::new(self.end.as_mut().unwrap())
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        match self.fault {
            Fault::FullStreamStopsAll if self.is_full.load(Relaxed) => Poll::Pending,
            Fault::DiscardsBytesAtTheEnd if self.is_closed.load(Relaxed) => Poll::Ready(Ok(0)),
            _ => self.end().poll_read(cx, buffer),
        }
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = match self.fault {
            Fault::HoldsBackSingleBytes if bytes.len() == 1 => Poll::Ready(Ok(1)),
            Fault::ChangesLongWrites if bytes.len() > 1000 => {
                self.end().poll_write(cx, &bytes[1..])
            }
            _ => self.end().poll_write(cx, bytes),
        };
        self.is_full.fetch_or(written.is_pending(), Relaxed);
        written
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.end().poll_flush(cx)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.end().poll_close(cx)
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        self.is_closed.store(true, Relaxed);
        if self.fault == Fault::NeverCloses {
            std::mem::forget(self.end.take());
        }
    }
}

raft_rsm::streams_conformance!(with(Fault::None));

planted! {
    streams, with;
    a_dialled_stream_is_accepted_at_its_address: DialsTheFirstServer, "at the dialled address";
    flushed_bytes_arrive_in_both_directions: HoldsBackSingleBytes, "however few";
    many_bytes_arrive_unchanged: ChangesLongWrites, "unchanged and in order";
    a_write_waits_while_nothing_is_read: BuffersWithoutLimit, "have a limit";
    a_full_stream_delays_nothing_else: FullStreamStopsAll, "other streams";
    a_dropped_stream_ends_at_the_other_side: NeverCloses, "the end or an error";
    a_refusal_arrives_before_the_end: DiscardsBytesAtTheEnd, "first reads the bytes";
    a_cluster_changes_its_members: ServerCannotDial, "adds, wipes and removes";
}
