//! The order of the operations that wait inside the client, for a throttle or for room in a session.
//!
//! Usually the oldest operation goes first, so a burst succeeds if it fits into the deadline. But under a
//! lasting overload, this order would make every operation wait almost until its deadline. So once an operation
//! has run out of time, the newest one goes first, and the queue refuses the old ones early.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::channel::oneshot;

/// The time that a waiting operation reserves for its answer. A busy node answers or refuses within this time,
/// unless single requests are slow.
const ANSWER_TIME: Duration = Duration::from_secs(1);

/// Under a lasting overload, an operation waits for its deadline divided by this number.
const SHORT_WAIT_PART: u32 = 5;

/// After this many deadlines, the queue tries the usual order again. Otherwise callers that repeat each refused
/// operation would keep the refusals going, even if the usual order could serve all of them in time.
const OVERLOAD_DEADLINES_MAX: u32 = 6;

/// Returns how long before its deadline an operation stops waiting. A later call would probably end in doubt.
pub(super) fn margin(deadline: Duration) -> Duration {
    ANSWER_TIME.min(deadline / 4)
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Go,
    Refused,
}

/// An operation's place in a [`Queue`]. Its owner must call [`Queue::leave`].
pub(super) struct Ticket {
    key: (Duration, u64),
    pub(super) verdict: oneshot::Receiver<Verdict>,
}

#[derive(Default)]
pub(super) struct Queue {
    /// The key is the time at which the operation ends, and a serial number.
    waiting: BTreeMap<(Duration, u64), oneshot::Sender<Verdict>>,
    serial: u64,
    overload: Option<Overload>,
}

struct Overload {
    /// When a waiting operation last failed.
    refused_at: Duration,
    /// The time of the first success during this overload.
    served_since: Option<Duration>,
}

impl Queue {
    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    pub(super) fn join(&mut self, ends_at: Duration) -> Ticket {
        let (sender, verdict) = oneshot::channel();
        self.serial += 1;
        let key = (ends_at, self.serial);
        self.waiting.insert(key, sender);
        Ticket { key, verdict }
    }

    /// Returns `true` if the operation has got its turn, but has not noticed. The caller must pass the turn on.
    pub(super) fn leave(&mut self, ticket: &mut Ticket) -> bool {
        let verdict = ticket.verdict.try_recv();
        if verdict == Ok(None) {
            self.waiting.remove(&ticket.key);
        }
        verdict == Ok(Some(Verdict::Go))
    }

    /// Gives the next operation its turn. Returns `false` if no operation waits.
    pub(super) fn wake_next(&mut self) -> bool {
        let next = match self.overload {
            None => self.waiting.pop_first(),
            Some(_) => self.waiting.pop_last(),
        };
        next.is_some_and(|(_, sender)| sender.send(Verdict::Go).is_ok())
    }

    /// Records that an operation has run out of time while it waited.
    pub(super) fn expired(&mut self, now: Duration, deadline: Duration) {
        self.overload.take_if(|it| now.saturating_sub(it.refused_at) >= deadline / SHORT_WAIT_PART);
        let served_since = self.overload.as_ref().and_then(|it| it.served_since);
        self.overload = Some(Overload { refused_at: now, served_since });
    }

    /// Records a success. Under a lasting overload, refuses the operations that have waited for long.
    pub(super) fn served(&mut self, now: Duration, deadline: Duration) {
        let Some(overload) = &mut self.overload else { return };
        let short_wait = deadline / SHORT_WAIT_PART;
        let served_for = now.saturating_sub(*overload.served_since.get_or_insert(now));
        let has_ended = now.saturating_sub(overload.refused_at) >= short_wait;
        if has_ended || served_for >= deadline.saturating_mul(OVERLOAD_DEADLINES_MAX) {
            self.overload = None;
            return;
        }
        // Operations also expire during an outage, and a fast cluster then serves the remaining ones at once.
        if served_for < short_wait {
            return;
        }
        while let Some(oldest) = self.waiting.first_entry()
            && oldest.key().0 < now.saturating_add(deadline - short_wait)
        {
            let _ = oldest.remove().send(Verdict::Refused);
            overload.refused_at = now;
        }
    }
}
