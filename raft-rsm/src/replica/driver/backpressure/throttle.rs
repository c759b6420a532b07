//! Keeps the requests that have no room in the window, and decides which of them have waited too long.
//!
//! There are two queues, which take turns. Within a queue the callers take turns, so a greedy caller does not shut
//! out a light one.
//!
//! - A [`Patience::Client`] waits briefly, because a client repeats a refused request by itself.
//! - All other requests wait for about the request timeout, so a burst that fits into this time succeeds.
//!
//! Under a *lasting* overload, a long queue only delays the successes, so the other requests wait briefly too. With a
//! timeout of 10 s, such an overload begins if a request is late after the waits have exceeded 5 s for 10 s on end, or
//! if forwarded commands still time out 10 s after the first one. It ends once their queue has been empty for 2.5 s.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound::{Excluded, Unbounded};
use std::time::Duration;

use raft_core::LogIndex;

use crate::deduplication::SessionId;
use crate::replica::driver::state::State;
use crate::replica::intake::Load;
use crate::replica::request::Patience;

/// The longest wait of a client's request. By default, a client waits twice as long for an answer.
const CLIENT_WAIT_MAX: Duration = Duration::from_millis(500);
/// A client's request also waits at most for the request timeout divided by this number. With a short timeout, the
/// machine would otherwise work on requests that time out meanwhile.
const CLIENT_PART: u32 = 4;
/// While the overload lasts, other requests wait for the request timeout divided by this number.
const LASTING_PART: u32 = 8;
/// If the answer too must come within the request timeout, it gets that time divided by this number.
const ANSWER_PART: u32 = 5;

#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Source {
    Connection(usize),
    Session(SessionId),
}

/// Tells callers apart, as far as the node can. The requests of one caller become late in their order.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Caller {
    pub(super) patience: Patience,
    pub(super) source: Option<Source>,
}

#[derive(Copy, Clone, Debug)]
pub(super) struct Ticket {
    pub(super) caller: Caller,
    /// On the runtime's clock.
    pub(super) arrived_at: Duration,
    pub(super) bytes: usize,
}

impl Ticket {
    fn queue(&self) -> usize {
        usize::from(matches!(self.caller.patience, Patience::Client | Patience::Relayed))
    }

    fn wait_max(&self, request_timeout: Duration, is_lasting: bool) -> Duration {
        match self.caller.patience {
            Patience::Client | Patience::Relayed => {
                CLIENT_WAIT_MAX.min(request_timeout / CLIENT_PART)
            }
            Patience::Forwarded | Patience::Local if is_lasting => request_timeout / LASTING_PART,
            Patience::Forwarded => request_timeout - request_timeout / ANSWER_PART,
            Patience::Local => request_timeout,
        }
    }
}

struct Queue<T> {
    /// No list is empty.
    lists: BTreeMap<Caller, VecDeque<(Ticket, T)>>,
    /// The caller that had the latest turn.
    served: Option<Caller>,
}

impl<T> Queue<T> {
    fn pop(&mut self) -> Option<(Ticket, T)> {
        let after = self.served.map_or(Unbounded, Excluded);
        let (&caller, _) = self.lists.range((after, Unbounded)).chain(&self.lists).next()?;
        self.served = Some(caller);
        let list = self.lists.get_mut(&caller)?;
        let first = list.pop_front();
        if list.is_empty() {
            self.lists.remove(&caller);
        }
        first
    }
}

pub(super) struct Throttle<T> {
    /// The queue of all other callers, and that of the clients.
    queues: [Queue<T>; 2],
    /// The queue that had the latest turn.
    served: usize,
    pub(super) load: Load,
    /// When the queue of the other callers was last seen with a request, and when its waits were last short.
    waited_at: Duration,
    short_at: Duration,
    is_lasting: bool,
    /// One forwarded command in the log, with the time of its arrival. Long commands can all leave the queue in time,
    /// and still time out in the log.
    pub(super) in_log: Option<(LogIndex, Duration)>,
    /// When such a command has first timed out since the queue was last empty.
    first_timeout_at: Option<Duration>,
}

impl<T> Default for Throttle<T> {
    fn default() -> Throttle<T> {
        let queues = [(); 2].map(|()| Queue { lists: BTreeMap::new(), served: None });
        let (served, load, waited_at, short_at, is_lasting) = Default::default();
        Throttle {
            queues,
            served,
            load,
            waited_at,
            short_at,
            is_lasting,
            in_log: None,
            first_timeout_at: None,
        }
    }
}

impl<T> Throttle<T> {
    /// Returns how much of a limit on memory may be in use with this request. A caller whose requests already wait
    /// long leaves an eighth to the other callers and to operators.
    pub(super) fn usable_part(&self, max: usize, ticket: &Ticket) -> usize {
        let list = self.queues[ticket.queue()].lists.get(&ticket.caller);
        let first = list.and_then(VecDeque::front);
        let waited = first.map(|(it, _)| ticket.arrived_at.saturating_sub(it.arrived_at));
        if waited >= Some(CLIENT_WAIT_MAX) { max - max / 8 } else { max }
    }

    pub(super) fn push(&mut self, request: T, ticket: Ticket) {
        self.load.add(ticket.bytes);
        let list = self.queues[ticket.queue()].lists.entry(ticket.caller).or_default();
        // A forwarded command may have waited at an earlier leader.
        let place = list.partition_point(|(it, _)| it.arrived_at <= ticket.arrived_at);
        list.insert(place, (ticket, request));
    }

    /// Returns the next request for the machine.
    pub(super) fn release(&mut self) -> Option<T> {
        self.served ^= 1;
        let next = self.queues[self.served].pop();
        let (ticket, request) = next.or_else(|| self.queues[self.served ^ 1].pop())?;
        self.load.remove(ticket.bytes);
        Some(request)
    }

    /// Returns the requests that have waited too long, and must be refused. `is_hurried` shortens the waits as a
    /// lasting overload does.
    pub(super) fn take_late(&mut self, state: &State, is_hurried: bool) -> Vec<T> {
        let now = state.now;
        let timeout = state.options.request_timeout;
        // Brief waits leave the queue empty between two slow commands, although the overload goes on.
        let was_empty = now.saturating_sub(self.waited_at) >= timeout / LASTING_PART * 2;
        self.is_lasting &= !was_empty;
        let firsts = self.queues[0].lists.values().filter_map(VecDeque::front);
        let longest = firsts.map(|(it, _)| now.saturating_sub(it.arrived_at)).max();
        if longest.is_some() {
            self.waited_at = now;
        }
        if was_empty || longest <= Some(timeout / 2) {
            self.short_at = now;
        }
        let have_waits_lasted = now.saturating_sub(self.short_at) >= timeout;
        self.first_timeout_at.take_if(|_| was_empty);
        if self.in_log.is_some_and(|(_, at)| now.saturating_sub(at) >= timeout) {
            let first = *self.first_timeout_at.get_or_insert(now);
            self.is_lasting |= now.saturating_sub(first) >= timeout;
        }
        self.forget_applied(state);
        let is_lasting = self.is_lasting || is_hurried;
        let is_late = |(it, _): &&(Ticket, T)| {
            now.saturating_sub(it.arrived_at) >= it.wait_max(timeout, is_lasting)
        };
        let mut late = Vec::new();
        for queue in &mut self.queues {
            queue.lists.retain(|_, list| {
                for (ticket, request) in list.drain(..list.iter().take_while(is_late).count()) {
                    self.is_lasting |= have_waits_lasted && ticket.queue() == 0;
                    self.load.remove(ticket.bytes);
                    late.push(request);
                }
                !list.is_empty()
            });
        }
        late
    }

    /// Must also be called while no request waits, or an old command would later count as a timeout.
    pub(super) fn forget_applied(&mut self, state: &State) {
        self.in_log.take_if(|(index, _)| *index <= state.applied);
    }

    pub(super) fn retain(&mut self, keeps: impl Fn(&T) -> bool) {
        for queue in &mut self.queues {
            queue.lists.retain(|_, list| {
                let dropped = list.iter().filter(|(_, request)| !keeps(request));
                dropped.for_each(|(ticket, _)| self.load.remove(ticket.bytes));
                list.retain(|(_, request)| keeps(request));
                !list.is_empty()
            });
        }
    }
}
