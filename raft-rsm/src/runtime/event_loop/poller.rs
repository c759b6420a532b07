//! Waits for the sockets of an event loop, with edge-triggered epoll.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Poll, Waker, ready};
use std::time::Duration;

use futures::FutureExt;
use rustix::buffer::spare_capacity;
use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};
use rustix::event::{EventfdFlags, Timespec, eventfd};
use rustix::io::Errno;

use super::EventLoop;
use crate::sync::lock;

/// A round serves at most this many sockets, so that it stays short. The others are next in turn.
const EVENTS_MAX: usize = 256;

/// The id of the events that only end a wait. The ids of sockets are greater.
const INTERRUPTION: u64 = 0;

pub(super) struct Poller {
    epoll: OwnedFd,
    /// An eventfd. Each write causes an event, so the loop never has to read it.
    interruption: OwnedFd,
    sockets: Mutex<BTreeMap<u64, Arc<Mutex<Readiness>>>>,
    last_id: AtomicU64,
}

pub(super) struct Events(Vec<epoll::Event>);

/// Connects one non-blocking socket to the loop, until this value is dropped.
pub(crate) struct Registration {
    event_loop: EventLoop,
    id: u64,
    readiness: Arc<Mutex<Readiness>>,
}

/// Only one task at a time may wait for each side of a socket.
#[derive(Copy, Clone)]
pub(crate) enum Side {
    Read,
    Write,
}

#[derive(Default)]
struct Readiness {
    /// The index is a [`Side`].
    sides: [Waiter; 2],
    /// Whether the connection has ended. No further event follows the last data then.
    has_ended: bool,
}

#[derive(Default)]
struct Waiter {
    /// Whether the next call must wait for an event.
    must_wait: bool,
    waker: Option<Waker>,
}

impl Events {
    pub(super) fn new() -> Events {
        Events(Vec::with_capacity(EVENTS_MAX))
    }
}

impl Poller {
    pub(super) fn new() -> io::Result<Poller> {
        let epoll = epoll::create(CreateFlags::CLOEXEC)?;
        let interruption = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        let (id, flags) = (EventData::new_u64(INTERRUPTION), EventFlags::IN | EventFlags::ET);
        epoll::add(&epoll, &interruption, id, flags)?;
        Ok(Poller { epoll, interruption, sockets: Mutex::default(), last_id: INTERRUPTION.into() })
    }

    /// Ends the current wait, or the next one.
    pub(super) fn interrupt(&self) {
        // The write fails only if the counter of 64 bits overflows.
        let _ = rustix::io::write(&self.interruption, &1u64.to_ne_bytes());
    }

    /// Waits for events. The system rounds `timeout` up to whole milliseconds.
    pub(super) fn wait(&self, events: &mut Events, timeout: Duration) -> io::Result<()> {
        let timeout = Timespec::try_from(timeout).ok();
        match epoll::wait(&self.epoll, spare_capacity(&mut events.0), timeout.as_ref()) {
            Ok(_) | Err(Errno::INTR) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Wakes the tasks that wait for these events, and empties the list.
    pub(super) fn wake(&self, events: &mut Events) {
        for epoll::Event { flags, data, .. } in events.0.drain(..) {
            let socket = lock(&self.sockets).get(&data.u64()).cloned();
            socket.inspect(|socket| notify(socket, flags));
        }
    }
}

fn notify(readiness: &Mutex<Readiness>, flags: EventFlags) {
    let mut readiness = lock(readiness);
    let has_ended = flags.intersects(EventFlags::RDHUP | EventFlags::HUP | EventFlags::ERR);
    readiness.has_ended |= has_ended;
    let wakers =
        [(Side::Read, EventFlags::IN), (Side::Write, EventFlags::OUT)].map(|(side, flag)| {
            let is_ready = has_ended || flags.contains(flag);
            is_ready.then(|| std::mem::take(&mut readiness.sides[side as usize]).waker).flatten()
        });
    drop(readiness);
    wakers.into_iter().flatten().for_each(Waker::wake);
}

impl EventLoop {
    /// Adds a non-blocking socket. Its events arrive only while the loop has tasks.
    pub(crate) fn register(&self, socket: impl AsFd) -> io::Result<Registration> {
        let poller = &self.0.poller;
        let (id, readiness) = (poller.last_id.fetch_add(1, Ordering::Relaxed) + 1, Arc::default());
        lock(&poller.sockets).insert(id, Arc::clone(&readiness));
        let registration = Registration { event_loop: self.clone(), id, readiness };
        let flags = EventFlags::IN | EventFlags::OUT | EventFlags::RDHUP | EventFlags::ET;
        epoll::add(&poller.epoll, socket, EventData::new_u64(id), flags)?;
        Ok(registration)
    }
}

impl Registration {
    /// Repeats `call` whenever the socket is ready, as long as the call fails with `WouldBlock`. Returns
    /// this error after `timeout`.
    ///
    /// `is_drained` tells from a result that the next call would block, which saves that call.
    pub(crate) async fn attempt<T>(
        &self,
        side: Side,
        timeout: Duration,
        mut call: impl FnMut() -> io::Result<T>,
        is_drained: impl Fn(&T) -> bool,
    ) -> io::Result<T> {
        let mut sleep = None;
        poll_fn(|cx| {
            loop {
                let must_wait = self.must_wait(side, cx.waker());
                if must_wait {
                    // A last call follows the timeout, because the process may have been paused.
                    let timer = &self.event_loop.0.timer;
                    ready!(sleep.get_or_insert_with(|| timer.sleep(timeout)).poll_unpin(cx));
                }
                match call() {
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock && !must_wait => {}
                    result => {
                        let mut readiness = lock(&self.readiness);
                        if readiness.has_ended || !result.as_ref().is_ok_and(&is_drained) {
                            readiness.sides[side as usize].must_wait = false;
                        }
                        return Poll::Ready(result);
                    }
                }
            }
        })
        .await
    }

    /// Returns whether the task must wait for an event. Otherwise the task may make one call. The flag
    /// is set before this call, so that an event during the call is not lost.
    fn must_wait(&self, side: Side, waker: &Waker) -> bool {
        let waiter = &mut lock(&self.readiness).sides[side as usize];
        if waiter.must_wait {
            waiter.waker = Some(waker.clone());
        }
        std::mem::replace(&mut waiter.must_wait, true)
    }

    /// Makes the waiting tasks repeat their calls.
    pub(crate) fn wake(&self) {
        notify(&self.readiness, EventFlags::IN | EventFlags::OUT);
    }
}

impl Drop for Registration {
    /// The system removes the socket from epoll when the socket is closed.
    fn drop(&mut self) {
        lock(&self.event_loop.0.poller.sockets).remove(&self.id);
    }
}
