//! Limits how many operations call a busy cluster at once. The other operations wait in a [`Queue`].
//!
//! The limit exists only after a node has answered `Busy`. Each refusal lowers it to the number of operations
//! that are still under way, and successes raise it. So the answers set the pace of the calls.
//!
//! **Invariant: while an operation waits, another one holds a [`Permit`].** Waiting operations do not poll, so
//! only the holder of a permit notices that the node has room again, or that another node leads.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::leader_cache::RequiredNode;
use super::queue::{Queue, Ticket, Verdict, margin};
use crate::Runtime;
use crate::runtime::within;
use crate::sync::lock;

/// This many successes raise the limit by one. Under overload, the node refuses one call for each such step.
const SUCCESSES_PER_STEP: u32 = 2;

/// The limit ends this long after the latest refusal, if no operation waits.
const QUIET_TIME: Duration = Duration::from_secs(1);

/// The operations that share a throttle. A cluster may refuse one class while it serves another.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum Class {
    Command,
    Query(RequiredNode),
}

pub(super) struct Throttles([Throttle; 4]);

impl Throttles {
    pub(super) fn new(deadline: Duration) -> Throttles {
        let new =
            |()| Throttle { deadline, is_on: AtomicBool::new(false), state: Mutex::default() };
        Throttles([(); 4].map(new))
    }

    pub(super) fn of(&self, class: Class) -> &Throttle {
        let [commands, lease, linearizable, stale] = &self.0;
        match class {
            Class::Command => commands,
            Class::Query(RequiredNode::Leader) => lease,
            Class::Query(RequiredNode::AnyMember) => linearizable,
            Class::Query(RequiredNode::AnyNode) => stale,
        }
    }
}

pub(super) struct Throttle {
    deadline: Duration,
    /// Whether there is a limit. Without one, operations take neither the lock nor a permit.
    is_on: AtomicBool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    permits_max: Option<usize>,
    permits: usize,
    /// The successes since `permits_max` last rose.
    successes: u32,
    refused_at: Duration,
    /// How long the latest successful call took.
    answer_time: Duration,
    queue: Queue,
}

impl State {
    fn has_room(&self) -> bool {
        self.permits_max.is_none_or(|max| self.permits < max)
    }

    fn wake(&mut self) {
        while self.has_room() && self.queue.wake_next() {
            self.permits += 1;
        }
    }

    fn release(&mut self) {
        self.permits -= 1;
        self.wake();
    }
}

/// Allows an operation to call the nodes.
pub(super) struct Permit<'t>(&'t Throttle);

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        lock(&self.0.state).release();
    }
}

struct Waiting<'t> {
    throttle: &'t Throttle,
    ticket: Ticket,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        let mut state = lock(&self.throttle.state);
        if state.queue.leave(&mut self.ticket) {
            state.release();
        }
    }
}

impl Throttle {
    pub(super) fn is_on(&self) -> bool {
        self.is_on.load(Ordering::Relaxed)
    }

    /// Waits for a permit, at the place of an operation that ends at `place`. Returns `None` if the operation
    /// should fail, because it cannot expect an answer before `ends_at`.
    pub(super) async fn enter(
        &self,
        runtime: &dyn Runtime,
        place: Duration,
        ends_at: Duration,
    ) -> Option<Permit<'_>> {
        let now = runtime.now();
        let margin = margin(self.deadline);
        let permit = match self.try_enter(now, place) {
            Ok(permit) => Some(permit),
            Err(mut waiting) => {
                let wait = ends_at.saturating_sub(now).saturating_sub(margin);
                let verdict = within(runtime, wait, &mut waiting.ticket.verdict).await;
                (verdict == Some(Ok(Verdict::Go))).then(|| Permit(self))
            }
        };
        let now = runtime.now();
        let mut state = lock(&self.state);
        let needed = state.answer_time.saturating_mul(2).clamp(margin, self.deadline / 2);
        let is_late = ends_at.saturating_sub(now) <= needed;
        if is_late {
            state.queue.expired(now, self.deadline);
        }
        drop(state);
        permit.filter(|_| !is_late)
    }

    fn try_enter(&self, now: Duration, place: Duration) -> Result<Permit<'_>, Waiting<'_>> {
        let mut state = lock(&self.state);
        // After a whole deadline without a refusal, overload is not the reason why operations still wait.
        let quiet_time = if state.queue.is_empty() { QUIET_TIME } else { self.deadline };
        if now.saturating_sub(state.refused_at) >= quiet_time {
            state.permits_max = None;
            self.is_on.store(false, Ordering::Relaxed);
            state.wake();
        }
        if !state.has_room() {
            return Err(Waiting { throttle: self, ticket: state.queue.join(place) });
        }
        state.permits += 1;
        Ok(Permit(self))
    }

    /// Records that the nodes were too busy for an operation, and takes its permit back.
    ///
    /// If no other operation has a permit, no answer will tell when to call again. The operation then gets the
    /// only permit, and must hold it during a pause.
    pub(super) fn refused(&self, permit: Option<Permit<'_>>, now: Duration) -> Option<Permit<'_>> {
        let mut state = lock(&self.state);
        let others = state.permits - usize::from(permit.is_some());
        std::mem::forget(permit);
        state.permits = others.max(1);
        state.permits_max = Some(state.permits);
        state.refused_at = now;
        self.is_on.store(true, Ordering::Relaxed);
        (others == 0).then(|| Permit(self))
    }

    /// Records a call that has succeeded after `took`.
    pub(super) fn served(&self, now: Duration, took: Duration) {
        let mut state = lock(&self.state);
        state.answer_time = took;
        state.successes = (state.successes + 1) % SUCCESSES_PER_STEP;
        if state.successes == 0 {
            state.permits_max = state.permits_max.map(|max| max.saturating_add(1));
            state.wake();
        }
        state.queue.served(now, self.deadline);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use crate::testing::fakes::Manual;

    const DEADLINE: Duration = Duration::from_secs(10);

    #[test]
    fn dropped_operations_pass_their_permit_on() {
        let clock = Manual::default();
        let throttles = Throttles::new(DEADLINE);
        let throttle = throttles.of(Class::Command);
        let permit = throttle.refused(None, clock.now());
        let mut all = [(); 3].map(|()| throttle.enter(&clock, DEADLINE, DEADLINE).boxed());
        assert!(all.iter_mut().all(|it| it.now_or_never().is_none()));
        let [waiting, woken, last] = all;
        drop(waiting);
        drop(permit);
        drop(woken);
        assert!(last.now_or_never().flatten().is_some());
        assert_eq!(lock(&throttle.state).permits, 0);
    }
}
