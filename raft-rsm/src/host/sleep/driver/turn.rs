//! Limits how many of a host's replicas may run their timers while they are not serving a request.
//!
//! Invariant: unless a caller is waiting for it, a replica sends heartbeats and starts elections only during
//! its *turn*, and each turn has a time limit. A turn requires a *permit*, and the host has a fixed number of
//! permits.
//!
//! Heartbeats and elections repeat until they succeed. Suppose that thousands of replicas wake at once
//! because a host has failed. Without turns, their messages would fill the queues, the responses would come
//! too late, more leaders would step down, and the host would never recover. Without the time limit, a few
//! groups that cannot elect a leader would hold all permits for ever.
//!
//! `Sleeper::throttle` makes an exception to the invariant for a leader that must keep its timers running,
//! for example during a read or a leadership transfer.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt;
use futures::channel::oneshot;

use crate::host::sleep::link::HostLink;
use crate::replica::driver::state::State;
use crate::replica::intake::Intake;
use crate::sync::{Permit, Permits};

/// The maximum length of a turn, in election timeouts.
const TURN_TIMEOUTS: u32 = 4;

/// How many times a replica's timer may expire after a request before the replica needs a turn. A leader is
/// usually asleep again by then, so ordinary requests use no permits.
const FREE_TIMERS: u8 = 2;

/// Waits until the host lets a starting replica take part in Raft, or until a packet or a request arrives for
/// the replica. Without this wait, all replicas of a restarted host would contact their peers and campaign at
/// once, and overload the host. If a permit is granted, the replica uses it to begin a turn in its first
/// pass.
pub(super) async fn await_turn(link: &HostLink, intake: &Intake) {
    let mut turn = link.host.joining.acquire();
    poll_fn(|cx| match turn.poll_unpin(cx) {
        Poll::Pending => intake.poll_ready(cx),
        ready @ Poll::Ready(_) => ready.map(|permit| link.wake(permit.ok())),
    })
    .await;
}

/// One replica's right to run its timers.
#[derive(Default)]
pub(super) struct Turn {
    /// The permit, and when the turn ends.
    current: Option<(Permit, Duration)>,
    /// The replica's place in the host's queue for permits. The replica keeps this place even if it falls
    /// asleep, so that it is never in the queue twice.
    next: Option<oneshot::Receiver<Permit>>,
    /// How many more times the replica's timer may expire before the replica needs a turn.
    free_timers: u8,
    /// Until this time, the replica needs no turn.
    exempt_until: Duration,
}

impl Turn {
    /// Returns the permit that the replica has queued for, if the host has granted it.
    pub(super) fn poll_next(&mut self, cx: &mut Context<'_>) -> Option<Permit> {
        let Poll::Ready(permit) = self.next.as_mut()?.poll_unpin(cx) else { return None };
        self.next = None;
        permit.ok()
    }

    pub(super) fn is_queued(&self) -> bool {
        self.next.is_some()
    }

    /// Begins a turn. If a turn is already in progress, that turn is not extended, and `permit` is released.
    pub(super) fn begin(&mut self, permit: Permit, state: &State) {
        let length = state.election_timeout().saturating_mul(TURN_TIMEOUTS);
        self.current.get_or_insert((permit, state.after(length)));
    }

    /// Ends the turn if its time is over, or if the replica is asleep and has caught up (`is_settled`).
    pub(super) fn end_if_due(&mut self, is_settled: bool, now: Duration) {
        self.current.take_if(|(_, until)| is_settled || *until <= now);
    }

    /// Lets the replica run its timers without a turn, until they have expired [`FREE_TIMERS`] times.
    pub(super) fn exempt_briefly(&mut self) {
        self.free_timers = FREE_TIMERS;
    }

    pub(super) fn exempt_until(&mut self, until: Duration) {
        self.exempt_until = until;
    }

    pub(super) fn timer_expired(&mut self) {
        self.free_timers = self.free_timers.saturating_sub(1);
    }

    pub(super) fn may_run_timers(&self, now: Duration) -> bool {
        self.current.is_some() || self.free_timers > 0 || now < self.exempt_until
    }

    /// Returns whether the replica may run its timers. If the replica needs a turn to do so, this method
    /// takes a free permit, or joins the host's queue if none is free.
    pub(super) fn acquire(&mut self, permits: &Arc<Permits>, state: &State) -> bool {
        if self.may_run_timers(state.now) {
            return true;
        }
        let queued = self.next.get_or_insert_with(|| permits.acquire());
        if let Ok(Some(permit)) = queued.try_recv() {
            self.next = None;
            self.begin(permit, state);
        }
        self.may_run_timers(state.now)
    }

    /// Returns when the current turn ends, or `Duration::MAX` if the replica has no turn.
    pub(super) fn ends_at(&self) -> Duration {
        self.current.as_ref().map_or(Duration::MAX, |(_, until)| *until)
    }
}
