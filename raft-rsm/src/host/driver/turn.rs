//! Limits how many replicas of a host run their timers without a request.
//!
//! Heartbeats and elections repeat until they succeed. If too many replicas send them, the responses come
//! too late, more leaders step down, and the host never recovers. So these replicas take turns.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt;
use futures::channel::oneshot;

use crate::host::link::HostLink;
use crate::replica::driver::state::State;
use crate::replica::intake::Intake;
use crate::sync::{Permit, Permits};

/// The longest turn, in election timeouts.
const TURN_TIMEOUTS: u32 = 4;

/// After a request, this many timers expire without a turn. A leader usually sleeps before them.
const FREE_TIMERS: u8 = 2;

/// Waits until the host lets a starting replica take part in Raft, or until a packet or a request needs it.
/// Otherwise the calls and elections of all replicas together would overload a host after its restart.
pub(super) async fn await_turn(link: &HostLink, intake: &Intake) {
    let mut turn = link.host.joining.acquire();
    poll_fn(|cx| match turn.poll_unpin(cx) {
        Poll::Pending => intake.poll_ready(cx),
        ready @ Poll::Ready(_) => ready.map(|permit| link.wake(permit.ok())),
    })
    .await;
}

#[derive(Default)]
pub(super) struct Turn {
    /// The permit, and when the turn ends.
    current: Option<(Permit, Duration)>,
    /// The place in the host's queue. The replica keeps it while it sleeps, so the queue has no duplicates.
    next: Option<oneshot::Receiver<Permit>>,
    /// How many more timers expire without a turn.
    free_timers: u8,
    /// Until this time, the replica needs no turn.
    exempt_until: Duration,
}

impl Turn {
    pub(super) fn poll_next(&mut self, cx: &mut Context<'_>) -> Option<Permit> {
        let Poll::Ready(permit) = self.next.as_mut()?.poll_unpin(cx) else { return None };
        self.next = None;
        permit.ok()
    }

    pub(super) fn is_queued(&self) -> bool {
        self.next.is_some()
    }

    pub(super) fn begin(&mut self, permit: Permit, state: &State) {
        let length = state.election_timeout().saturating_mul(TURN_TIMEOUTS);
        self.current.get_or_insert((permit, state.after(length)));
    }

    /// Ends the turn if its time is over, or if the replica no longer needs it.
    pub(super) fn end_if_due(&mut self, is_settled: bool, now: Duration) {
        self.current.take_if(|(_, until)| is_settled || *until <= now);
    }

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

    /// Returns whether the replica may run its timers. Otherwise it is in the queue afterwards.
    pub(super) fn acquire(&mut self, permits: &Arc<Permits>, state: &State) -> bool {
        if !self.may_run_timers(state.now)
            && let Ok(Some(permit)) = self.next.get_or_insert_with(|| permits.acquire()).try_recv()
        {
            self.next = None;
            self.begin(permit, state);
        }
        self.may_run_timers(state.now)
    }

    pub(super) fn ends_at(&self) -> Duration {
        self.current.as_ref().map_or(Duration::MAX, |(_, until)| *until)
    }
}
