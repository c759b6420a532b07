//! The usual mistakes of a stream that carries its bytes in messages, as over a WebSocket.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker, ready};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::channel::mpsc;
use futures::task::{ArcWake, AtomicWaker};
use futures::{AsyncRead, AsyncWrite, StreamExt};
use raft_rsm::Runtime;
use raft_rsm::runtime::ThreadRuntime;
use raft_rsm::testing::streams::{self as suite, StreamsUnderTest};
use raft_rsm::transport::Streams;

use super::{SHORT, assert_breaks};

const MESSAGE_BYTES_MAX: usize = 1 << 20;

#[derive(Copy, Clone, PartialEq)]
enum Fault {
    None,
    DropsTheUnreadRest,
    RefusesLongWrites,
    WritesOnlyTheFirstSlice,
    FlushesAnEmptyMessage,
    FlushDoesNotWait,
    SharesOneWaker,
    KeepsTheFirstWaker,
    MissesTheDrop,
    Expires,
    SharesTheUnreadRest,
}

#[derive(Clone)]
struct Servers {
    fault: Fault,
    /// The address of a server is its index.
    servers: Arc<Mutex<Vec<Streams>>>,
    unread: Arc<Mutex<Bytes>>,
}

fn with(fault: Fault) -> Servers {
    Servers { fault, servers: Arc::default(), unread: Arc::default() }
}

impl Servers {
    fn dial(&self, address: &str) -> Stream {
        let end = |sender, receiver| Stream {
            fault: self.fault,
            sender,
            receiver,
            unsent: None,
            unread: Arc::default(),
            first_waker: None,
            latest_waker: Arc::default(),
            opened_at: Instant::now(),
        };
        let (to_server, from_dialler) = mpsc::channel(2);
        let (to_dialler, from_server) = mpsc::channel(2);
        let mut accepted = end(to_dialler, from_dialler);
        if self.fault == Fault::SharesTheUnreadRest {
            accepted.unread = Arc::clone(&self.unread);
        }
        self.servers.lock().unwrap()[address.parse::<usize>().unwrap()].accept(accepted);
        end(to_server, from_server)
    }
}

impl StreamsUnderTest for Servers {
    fn runtime(&self) -> Arc<dyn Runtime> {
        Arc::new(ThreadRuntime::new())
    }

    fn serve(&self) -> (Streams, String) {
        let own = self.clone();
        let streams = Streams::new(move |address| std::future::ready(Ok(own.dial(&address))));
        let mut servers = self.servers.lock().unwrap();
        servers.push(streams.clone());
        (streams, (servers.len() - 1).to_string())
    }

    fn patience(&self) -> Duration {
        if self.fault == Fault::None { Duration::from_secs(30) } else { SHORT }
    }
}

#[derive(Default)]
struct LatestWaker(AtomicWaker);

impl ArcWake for LatestWaker {
    fn wake_by_ref(this: &Arc<Self>) {
        this.0.wake();
    }
}

struct Stream {
    fault: Fault,
    sender: mpsc::Sender<Bytes>,
    receiver: mpsc::Receiver<Bytes>,
    unsent: Option<Bytes>,
    unread: Arc<Mutex<Bytes>>,
    /// The waker of the first poll of the read that is waiting.
    first_waker: Option<Waker>,
    latest_waker: Arc<LatestWaker>,
    opened_at: Instant,
}

impl Stream {
    fn waker(&self, cx: &Context<'_>) -> Waker {
        if self.fault != Fault::SharesOneWaker {
            return cx.waker().clone();
        }
        self.latest_waker.0.register(cx.waker());
        futures::task::waker(Arc::clone(&self.latest_waker))
    }

    fn poll_send(&mut self, cx: &Context<'_>) -> Poll<io::Result<()>> {
        if let Some(message) = self.unsent.clone() {
            let waker = self.waker(cx);
            let room = ready!(self.sender.poll_ready(&mut Context::from_waker(&waker)));
            if room.is_err() && self.fault == Fault::MissesTheDrop {
                self.fault = Fault::None;
                return Poll::Pending;
            }
            room.and_then(|()| self.sender.start_send(message)).map_err(io::Error::other)?;
            self.unsent = None;
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let mut unread = this.unread.lock().unwrap();
        if unread.is_empty() || this.fault == Fault::DropsTheUnreadRest {
            let waker = match this.fault {
                Fault::KeepsTheFirstWaker => {
                    this.first_waker.get_or_insert(cx.waker().clone()).clone()
                }
                _ => this.waker(cx),
            };
            let next = this.receiver.poll_next_unpin(&mut Context::from_waker(&waker));
            *unread = ready!(next).unwrap_or_default();
            this.first_waker = None;
        }
        let len = buffer.len().min(unread.len());
        buffer[..len].copy_from_slice(&unread.split_to(len));
        Poll::Ready(Ok(len))
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_send(cx))?;
        let len = bytes.len().min(MESSAGE_BYTES_MAX);
        self.unsent = Some(Bytes::copy_from_slice(&bytes[..len]));
        Poll::Ready(match self.fault {
            Fault::RefusesLongWrites if bytes.len() > 4 << 20 => {
                Err(io::ErrorKind::InvalidInput.into())
            }
            Fault::Expires if self.opened_at.elapsed() > SHORT => {
                Err(io::ErrorKind::TimedOut.into())
            }
            _ => Ok(len),
        })
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.as_mut().poll_write(cx, &slices[0]).map_ok(|len| match self.fault {
            Fault::WritesOnlyTheFirstSlice => slices.iter().map(|slice| slice.len()).sum(),
            _ => len,
        })
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.fault == Fault::FlushesAnEmptyMessage {
            self.unsent.get_or_insert_default();
        }
        match self.poll_send(cx) {
            Poll::Pending if self.fault == Fault::FlushDoesNotWait => Poll::Ready(Ok(())),
            sent => sent,
        }
    }

    fn poll_close(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_flush(cx)
    }
}

type Check = fn(&dyn StreamsUnderTest);

/// The checks mostly wait, so they run at the same time.
#[test]
fn streams_suite_names_each_mistake_with_messages() {
    let cases: [(Check, &str, &[Fault]); 6] = [
        (
            suite::flushed_bytes_arrive_in_both_directions,
            "however few",
            &[Fault::FlushesAnEmptyMessage],
        ),
        (
            suite::reads_and_writes_may_have_any_size,
            "whatever the sizes",
            &[Fault::DropsTheUnreadRest, Fault::RefusesLongWrites, Fault::WritesOnlyTheFirstSlice],
        ),
        (
            suite::a_late_reader_gets_all_flushed_bytes,
            "no further call",
            &[Fault::FlushDoesNotWait],
        ),
        (
            suite::a_waiting_task_is_woken,
            "waker",
            &[Fault::SharesOneWaker, Fault::KeepsTheFirstWaker, Fault::MissesTheDrop],
        ),
        (suite::bytes_arrive_after_a_pause, "has waited", &[Fault::Expires]),
        (suite::each_dial_gives_a_stream_of_its_own, "of its own", &[Fault::SharesTheUnreadRest]),
    ];
    std::thread::scope(|scope| {
        for (check, words, faults) in cases {
            scope.spawn(move || check(&with(Fault::None)));
            for &fault in faults {
                scope.spawn(move || assert_breaks(words, || check(&with(fault))));
            }
        }
    });
}
