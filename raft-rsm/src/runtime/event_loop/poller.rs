//! Waits for the sockets of an event loop, with mio.
//!
//! mio is edge-triggered: it reports that a socket has become ready, and not that it still is. So a task must
//! not wait for an event until a call on the socket has shown that nothing more can be read or written.
//! Suppose that a task reads half of the received bytes and then waits. No event follows for the other half,
//! and the connection hangs.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use mio::event::{Event, Source};
use mio::{Events, Interest, Registry, Token};

use super::EventLoop;
use crate::sync::lock;

/// An iteration serves at most this many sockets, so that it stays short. The next iteration serves the others.
pub(super) const EVENTS_MAX: usize = 256;

/// The token of the event that [`Poller::interrupt`] uses to end a wait. All socket tokens are greater.
const INTERRUPTION: Token = Token(0);

pub(super) struct Poller {
    /// The loop's thread holds this lock while it waits for events.
    poll: Mutex<mio::Poll>,
    registry: Registry,
    interruption: mio::Waker,
    sockets: Mutex<BTreeMap<Token, Arc<Mutex<Readiness>>>>,
    next_token: AtomicUsize,
}

/// A non-blocking socket that is registered with an event loop.
pub(crate) struct Registered<S: Source> {
    pub(crate) socket: S,
    event_loop: EventLoop,
    token: Token,
    readiness: Arc<Mutex<Readiness>>,
}

/// The read side or the write side of a socket. Only one task at a time may wait on each side.
#[derive(Copy, Clone)]
pub(crate) enum Side {
    Read,
    Write,
}

#[derive(Default)]
struct Readiness {
    /// Indexed by [`Side`].
    sides: [Waiter; 2],
    /// Whether the connection has ended. No further event follows then, so a task must not wait for one, even
    /// after it has read all data. Instead, the task's next call on the socket returns the end of the stream
    /// or an error.
    has_ended: bool,
}

#[derive(Default)]
struct Waiter {
    /// Whether the task must wait for an event before its next call on the socket.
    must_wait: bool,
    waker: Option<Waker>,
}

impl Poller {
    pub(super) fn new() -> io::Result<Poller> {
        let poll = mio::Poll::new()?;
        Ok(Poller {
            registry: poll.registry().try_clone()?,
            interruption: mio::Waker::new(poll.registry(), INTERRUPTION)?,
            poll: Mutex::new(poll),
            sockets: Mutex::default(),
            next_token: AtomicUsize::new(INTERRUPTION.0 + 1),
        })
    }

    /// Ends the current wait, or the next one.
    pub(super) fn interrupt(&self) {
        if let Err(error) = self.interruption.wake() {
            tracing::error!(%error, "cannot wake the thread of the sockets");
        }
    }

    /// Waits for events. The system may round `timeout` up to whole milliseconds.
    pub(super) fn wait(&self, events: &mut Events, timeout: Duration) -> io::Result<()> {
        match lock(&self.poll).poll(events, Some(timeout)) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => Ok(()),
            waited => waited,
        }
    }

    /// Wakes the tasks that wait for these events.
    pub(super) fn wake(&self, events: &Events) {
        for event in events {
            let socket = lock(&self.sockets).get(&event.token()).cloned();
            if let Some(socket) = socket {
                notify(&socket, event);
            }
        }
    }
}

fn notify(readiness: &Mutex<Readiness>, event: &Event) {
    let has_ended = event.is_read_closed() || event.is_write_closed() || event.is_error();
    let mut readiness = lock(readiness);
    readiness.has_ended |= has_ended;
    let sides = [(Side::Read, event.is_readable()), (Side::Write, event.is_writable())];
    let wakers = sides.map(|(side, is_ready)| {
        let waiter = &mut readiness.sides[side as usize];
        if is_ready || has_ended { std::mem::take(waiter).waker } else { None }
    });
    drop(readiness);
    wakers.into_iter().flatten().for_each(Waker::wake);
}

impl EventLoop {
    /// Adds a non-blocking socket. Its events arrive only while the loop has tasks.
    pub(crate) fn register<S: Source>(&self, socket: S) -> io::Result<Registered<S>> {
        self.register_with(socket, Readiness::default())
    }

    /// Adds a socket that is still connecting. Its first write waits for an event, because on Windows only that
    /// event shows that the connection is established.
    pub(crate) fn register_connecting<S: Source>(&self, socket: S) -> io::Result<Registered<S>> {
        let mut readiness = Readiness::default();
        readiness.sides[Side::Write as usize].must_wait = true;
        self.register_with(socket, readiness)
    }

    fn register_with<S: Source>(&self, socket: S, first: Readiness) -> io::Result<Registered<S>> {
        let poller = &self.0.poller;
        let token = Token(poller.next_token.fetch_add(1, Ordering::Relaxed));
        let readiness = Arc::new(Mutex::new(first));
        lock(&poller.sockets).insert(token, Arc::clone(&readiness));
        let mut registered = Registered { socket, event_loop: self.clone(), token, readiness };
        let interests = Interest::READABLE | Interest::WRITABLE;
        poller.registry.register(&mut registered.socket, token, interests)?;
        Ok(registered)
    }
}

impl<S: Source> Registered<S> {
    /// Runs `call` on the socket, unless the socket is known not to be ready. If the call would block,
    /// returns `Pending`, and the next event wakes the task.
    ///
    /// `is_drained` returns whether a result, such as a short read, shows that the next call would block. If
    /// so, the next poll skips that call, and waits for an event right away.
    pub(crate) fn poll<T>(
        &self,
        side: Side,
        cx: &Context<'_>,
        mut call: impl FnMut(&S) -> io::Result<T>,
        is_drained: impl Fn(&T) -> bool,
    ) -> Poll<io::Result<T>> {
        while !self.must_wait(side, cx.waker()) {
            match call(&self.socket) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) if error.kind() == io::ErrorKind::Interrupted => self.assume_ready(side),
                result => {
                    let mut readiness = lock(&self.readiness);
                    let may_have_more =
                        readiness.has_ended || !result.as_ref().is_ok_and(&is_drained);
                    if may_have_more {
                        readiness.sides[side as usize].must_wait = false;
                    }
                    return Poll::Ready(result);
                }
            }
        }
        Poll::Pending
    }

    /// Returns whether the task must wait for an event. Otherwise the task may make one call on the
    /// socket. The flag `must_wait` is set before that call, and an event clears the flag. If the flag were
    /// set after the call, the task would miss an event that has arrived during the call.
    fn must_wait(&self, side: Side, waker: &Waker) -> bool {
        let waiter = &mut lock(&self.readiness).sides[side as usize];
        if waiter.must_wait {
            waiter.waker = Some(waker.clone());
        }
        std::mem::replace(&mut waiter.must_wait, true)
    }

    /// Lets the next [`Registered::poll`] try the socket without waiting for an event.
    pub(crate) fn assume_ready(&self, side: Side) {
        lock(&self.readiness).sides[side as usize].must_wait = false;
    }
}

impl<S: Source> Drop for Registered<S> {
    fn drop(&mut self) {
        let poller = &self.event_loop.0.poller;
        // This fails only if the socket could not be registered.
        let _ = poller.registry.deregister(&mut self.socket);
        lock(&poller.sockets).remove(&self.token);
    }
}
