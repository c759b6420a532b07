//! Decides which requests wait for a busy state machine, and which are refused.
//!
//! Invariant: the machine gets only requests whose callers will probably still wait for the result. Suppose that
//! the leader added each command to its log at once. An entry cannot be taken back, so under overload the machine
//! would fall further and further behind. It would apply every command, and answer none in time.
//!
//! So only a short backlog may wait for the machine (`capacity.rs`). Further requests wait here, where a refusal
//! still has no effect. There are two queues, which take turns:
//!
//! - A [`Patience::Client`] waits briefly, because a client repeats a refused request by itself.
//! - All other requests wait up to the request timeout, so a burst that fits into this time succeeds. Once one
//!   does not fit, the overload probably lasts. A long queue then only delays the successes, so it is kept short.
//!
//! A [`Source`] that has no request in a queue may join it when others are refused. So a greedy caller does not
//! shut out a light one.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use crate::deduplication::SessionId;
use crate::replica::intake::Load;
use crate::replica::request::Patience;

/// The longest wait of a client's request. By default, a client waits twice as long for an answer.
const CLIENT_WAIT_MAX: Duration = Duration::from_millis(500);
/// A client's request is refused if its expected wait is longer than this.
const GREEDY_CLIENT_WAIT: Duration = Duration::from_millis(125);
const LIGHT_CLIENT_WAIT: Duration = Duration::from_millis(400);
/// The same for other requests, while the overload lasts.
const LASTING_WAIT: Duration = Duration::from_millis(1250);
/// For this time, a new queue takes all requests, because the pace of earlier requests may not be theirs.
const BURST: Duration = Duration::from_millis(500);
/// The time that a result or a refusal needs to reach a caller with a time limit of its own, apart from the work
/// of the machine and the commit.
const ANSWER_TIME: Duration = Duration::from_millis(300);

/// Tells callers apart, as far as the node can.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Source {
    Connection(usize),
    Session(SessionId),
    Other,
}

/// The facts about a request that decide whether it may wait. All times are on the runtime's clock.
#[derive(Copy, Clone, Debug)]
pub(crate) struct Ticket {
    pub(crate) patience: Patience,
    pub(crate) source: Source,
    pub(crate) arrived_at: Duration,
    pub(crate) bytes: usize,
}

/// The state of the node when a request arrives or waits.
#[derive(Copy, Clone, Debug)]
pub(crate) struct Conditions {
    pub(crate) now: Duration,
    /// The mean time of the machine for one request, or zero if it is not known.
    pub(crate) pace: Duration,
    /// The same for the other kind of requests, commands or queries, or zero if none of them is pending.
    pub(crate) other_pace: Duration,
    /// The usual time from the release of a request until the machine can begin it.
    pub(crate) delay: Duration,
    pub(crate) request_timeout: Duration,
    /// The node's limits for pending requests of this kind.
    pub(crate) pending_max: Load,
}

impl Conditions {
    fn wait_max(&self, patience: Patience) -> Duration {
        // A released request may wait behind two commands and two queries, because no window is smaller.
        let work = self.delay.saturating_add(self.pace).saturating_add(self.other_pace);
        let for_answer =
            ANSWER_TIME.min(self.request_timeout / 2).saturating_add(work.saturating_mul(2));
        // A request that could not wait at all would never get its turn beside local ones.
        let in_time = self.request_timeout.saturating_sub(for_answer).max(self.request_timeout / 4);
        match patience {
            Patience::Client => CLIENT_WAIT_MAX.min(in_time),
            Patience::Forwarded => in_time,
            Patience::Local => self.request_timeout,
        }
    }
}

struct Waiting<T> {
    request: T,
    ticket: Ticket,
}

struct Queue<T> {
    waiting: VecDeque<Waiting<T>>,
    /// The number of waiting requests of each source that has any.
    sources: BTreeMap<Source, usize>,
    bytes: usize,
}

impl<T> Queue<T> {
    fn new() -> Queue<T> {
        Queue { waiting: VecDeque::new(), sources: BTreeMap::new(), bytes: 0 }
    }

    fn push(&mut self, waiting: Waiting<T>) {
        *self.sources.entry(waiting.ticket.source).or_default() += 1;
        self.bytes += waiting.ticket.bytes;
        self.waiting.push_back(waiting);
    }

    fn pop(&mut self) -> Option<Waiting<T>> {
        let first = self.waiting.pop_front()?;
        self.bytes -= first.ticket.bytes;
        if let Entry::Occupied(mut count) = self.sources.entry(first.ticket.source) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
        Some(first)
    }

    fn pop_late(&mut self, conditions: &Conditions) -> Option<T> {
        let Ticket { arrived_at, patience, .. } = self.waiting.front()?.ticket;
        if conditions.now < arrived_at.saturating_add(conditions.wait_max(patience)) {
            return None;
        }
        self.pop().map(|late| late.request)
    }

    /// Returns how long the machine needs until this queue is empty, while it takes turns with `other`.
    fn expected_wait(&self, other: &Queue<T>, pace: Duration) -> Duration {
        let turns = if other.waiting.is_empty() { 1 } else { 2 };
        pace.saturating_mul(u32::try_from(turns * self.waiting.len()).unwrap_or(u32::MAX))
    }
}

pub(crate) struct Throttle<T> {
    clients: Queue<T>,
    others: Queue<T>,
    is_turn_of_clients: bool,
    /// When a request has last found `others` empty.
    burst_began_at: Duration,
    /// Whether `others` has refused a request since then.
    is_lasting: bool,
}

impl<T> Default for Throttle<T> {
    fn default() -> Throttle<T> {
        Throttle {
            clients: Queue::new(),
            others: Queue::new(),
            is_turn_of_clients: false,
            burst_began_at: Duration::ZERO,
            is_lasting: false,
        }
    }
}

impl<T> Throttle<T> {
    pub(crate) fn len(&self) -> usize {
        self.clients.waiting.len() + self.others.waiting.len()
    }

    /// Lets the request wait. Returns it if it is refused.
    pub(crate) fn hold(
        &mut self,
        request: T,
        ticket: Ticket,
        conditions: &Conditions,
    ) -> Option<T> {
        let Ticket { patience, source, bytes, .. } = ticket;
        let (may_wait, queue) = match patience {
            Patience::Client => (self.takes_client(source, conditions), &mut self.clients),
            Patience::Forwarded | Patience::Local => {
                (self.takes_other(ticket, conditions), &mut self.others)
            }
        };
        let load = Load { count: queue.waiting.len(), bytes: queue.bytes };
        if !may_wait || load.is_full(bytes, conditions.pending_max) {
            return Some(request);
        }
        queue.push(Waiting { request, ticket });
        None
    }

    fn takes_client(&self, source: Source, conditions: &Conditions) -> bool {
        let is_light = !self.clients.sources.contains_key(&source);
        let wait_max = if is_light { LIGHT_CLIENT_WAIT } else { GREEDY_CLIENT_WAIT };
        self.clients.expected_wait(&self.others, conditions.pace) <= wait_max
    }

    fn takes_other(&mut self, ticket: Ticket, conditions: &Conditions) -> bool {
        if self.others.waiting.is_empty() {
            self.burst_began_at = conditions.now;
            self.is_lasting = false;
        }
        if conditions.now < self.burst_began_at.saturating_add(BURST) {
            return true;
        }
        let wait = self.others.expected_wait(&self.clients, conditions.pace);
        // Operators and light callers need some of the node's limit too.
        let count_max = conditions.pending_max.count - conditions.pending_max.count / 8;
        let fits = wait <= conditions.wait_max(ticket.patience) && self.len() < count_max;
        self.is_lasting |= !fits;
        let is_light = !self.others.sources.contains_key(&ticket.source);
        fits && (!self.is_lasting || is_light || wait <= LASTING_WAIT)
    }

    /// Returns the next request for the machine.
    pub(crate) fn release(&mut self) -> Option<T> {
        self.is_turn_of_clients = !self.is_turn_of_clients;
        let next = match self.is_turn_of_clients {
            true => self.clients.pop().or_else(|| self.others.pop()),
            false => self.others.pop().or_else(|| self.clients.pop()),
        };
        next.map(|next| next.request)
    }

    /// Returns a request that has waited too long, and must be refused.
    pub(crate) fn take_late(&mut self, conditions: &Conditions) -> Option<T> {
        let late = self.others.pop_late(conditions);
        self.is_lasting |= late.is_some();
        late.or_else(|| self.clients.pop_late(conditions))
    }

    pub(crate) fn retain(&mut self, keeps: impl Fn(&T) -> bool) {
        for queue in [&mut self.clients, &mut self.others] {
            let all = std::mem::replace(queue, Queue::new()).waiting;
            all.into_iter().filter(|it| keeps(&it.request)).for_each(|it| queue.push(it));
        }
    }

    pub(crate) fn shrink(&mut self) {
        if self.len() == 0 {
            *self = Throttle::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::driver::fixtures::{MS, SECOND};

    fn conditions_at(now: Duration) -> Conditions {
        Conditions {
            now,
            pace: 100 * MS,
            other_pace: Duration::ZERO,
            delay: Duration::ZERO,
            request_timeout: 10 * SECOND,
            pending_max: Load { count: 1000, bytes: 5000 },
        }
    }

    /// Offers requests to a machine that needs 100 ms for each. Returns how many of them may wait.
    fn offer(
        throttle: &mut Throttle<usize>,
        patience: Patience,
        connection: usize,
        count: usize,
        now: Duration,
    ) -> usize {
        let conditions = conditions_at(now);
        let ticket =
            Ticket { patience, source: Source::Connection(connection), arrived_at: now, bytes: 10 };
        (0..count).filter(|_| throttle.hold(connection, ticket, &conditions).is_none()).count()
    }

    #[test]
    fn light_client_may_wait_when_a_greedy_one_is_refused() {
        let mut throttle = Throttle::default();
        let taken =
            [1, 2, 3, 4, 5].map(|client| offer(&mut throttle, Patience::Client, client, 9, SECOND));
        assert_eq!(taken, [2, 1, 1, 1, 0]);
    }

    #[test]
    fn queue_is_long_for_a_burst_and_short_once_overload_lasts() {
        let mut throttle = Throttle::default();
        assert_eq!(offer(&mut throttle, Patience::Local, 1, 50, SECOND), 50);
        assert_eq!(offer(&mut throttle, Patience::Local, 1, 99, 2 * SECOND), 51);
        (0..100).for_each(|_| assert_eq!(throttle.release(), Some(1)));
        assert_eq!(offer(&mut throttle, Patience::Local, 1, 99, 12 * SECOND), 12);
        assert_eq!(offer(&mut throttle, Patience::Local, 2, 99, 12 * SECOND), 1);
        throttle.retain(|_| false);
        assert_eq!(
            offer(&mut throttle, Patience::Local, 1, 999, 14 * SECOND),
            500,
            "the limit in bytes"
        );
    }

    #[test]
    fn clients_take_turns_with_a_long_queue() {
        let mut throttle = Throttle::default();
        offer(&mut throttle, Patience::Forwarded, 1, 50, SECOND);
        offer(&mut throttle, Patience::Client, 2, 1, SECOND);
        offer(&mut throttle, Patience::Client, 3, 1, SECOND);
        assert_eq!([(); 5].map(|()| throttle.release().unwrap()), [2, 1, 3, 1, 1]);
    }

    #[test]
    fn slow_queries_shorten_the_wait_of_a_command_that_is_already_held() {
        let mut throttle = Throttle::default();
        offer(&mut throttle, Patience::Forwarded, 1, 1, Duration::ZERO);
        let conditions = conditions_at(8 * SECOND);
        assert_eq!(throttle.take_late(&conditions), None);
        assert_eq!(throttle.take_late(&Conditions { other_pace: SECOND, ..conditions }), Some(1));
    }

    #[test]
    fn refusal_comes_before_the_caller_gives_up() {
        for (patience, millis) in
            [(Patience::Client, 500), (Patience::Forwarded, 9500), (Patience::Local, 10_000)]
        {
            let mut throttle = Throttle::default();
            offer(&mut throttle, patience, 1, 1, Duration::ZERO);
            assert_eq!(
                [millis - 1, millis].map(|now| throttle.take_late(&conditions_at(now * MS))),
                [None, Some(1)]
            );
        }
    }
}
