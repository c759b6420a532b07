//! Keeps the requests that have no room in the window, and decides which of them have waited too long.
//!
//! There are two queues, which take turns. Within a queue the callers take turns, so a greedy caller does not shut
//! out a light one.
//!
//! - A [`Patience::Client`] waits briefly, because a client repeats a refused request by itself.
//! - All other requests wait for about the request timeout, so a burst that fits into this time succeeds. Once they
//!   have been late for as long again, the overload lasts. A long queue then only delays the successes, so requests
//!   wait briefly until this queue is empty.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound::{Excluded, Unbounded};
use std::time::Duration;

use crate::deduplication::SessionId;
use crate::replica::driver::state::State;
use crate::replica::intake::Load;
use crate::replica::request::Patience;

/// The longest wait of a client's request. By default, a client waits twice as long for an answer.
const CLIENT_WAIT_MAX: Duration = Duration::from_millis(500);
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
type Caller = (Patience, Option<Source>);

#[derive(Copy, Clone, Debug)]
pub(super) struct Ticket {
    pub(super) patience: Patience,
    pub(super) source: Option<Source>,
    /// On the runtime's clock.
    pub(super) arrived_at: Duration,
    pub(super) bytes: usize,
}

impl Ticket {
    fn wait_max(&self, request_timeout: Duration, is_lasting: bool) -> Duration {
        let in_time = request_timeout - request_timeout / ANSWER_PART;
        match self.patience {
            Patience::Client => CLIENT_WAIT_MAX.min(in_time),
            Patience::Forwarded | Patience::Local if is_lasting => request_timeout / LASTING_PART,
            Patience::Forwarded => in_time,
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

    fn take_late(&mut self, is_late: impl Fn(&Ticket) -> bool, late: &mut Vec<(Ticket, T)>) {
        self.lists.retain(|_, list| {
            late.extend(list.drain(..list.iter().take_while(|(it, _)| is_late(it)).count()));
            !list.is_empty()
        });
    }
}

pub(super) struct Throttle<T> {
    clients: Queue<T>,
    others: Queue<T>,
    is_turn_of_clients: bool,
    load: Load,
    /// The first and the latest time at which a request in `others` was late, since that queue was last empty.
    late_at: Option<(Duration, Duration)>,
}

impl<T> Default for Throttle<T> {
    fn default() -> Throttle<T> {
        let [clients, others] = [(); 2].map(|()| Queue { lists: BTreeMap::new(), served: None });
        Throttle {
            clients,
            others,
            is_turn_of_clients: false,
            load: Load::default(),
            late_at: None,
        }
    }
}

impl<T> Throttle<T> {
    pub(super) fn load(&self) -> Load {
        self.load
    }

    /// Returns how much of a limit on memory may be in use with this request. A caller whose requests already wait
    /// long leaves an eighth to the other callers and to operators.
    pub(super) fn usable_part(&self, max: usize, ticket: &Ticket) -> usize {
        let queue = if ticket.patience == Patience::Client { &self.clients } else { &self.others };
        let first = queue.lists.get(&(ticket.patience, ticket.source)).and_then(VecDeque::front);
        let waited = first.map(|(it, _)| ticket.arrived_at.saturating_sub(it.arrived_at));
        if waited >= Some(CLIENT_WAIT_MAX) { max - max / 8 } else { max }
    }

    pub(super) fn hold(&mut self, request: T, ticket: Ticket) {
        self.late_at.take_if(|_| self.others.lists.is_empty());
        self.load.add(ticket.bytes);
        let queue = match ticket.patience {
            Patience::Client => &mut self.clients,
            Patience::Forwarded | Patience::Local => &mut self.others,
        };
        let list = queue.lists.entry((ticket.patience, ticket.source)).or_default();
        list.push_back((ticket, request));
    }

    /// Returns the next request for the machine.
    pub(super) fn release(&mut self) -> Option<T> {
        self.is_turn_of_clients = !self.is_turn_of_clients;
        let (ticket, request) = match self.is_turn_of_clients {
            true => self.clients.pop().or_else(|| self.others.pop()),
            false => self.others.pop().or_else(|| self.clients.pop()),
        }?;
        self.load.remove(ticket.bytes);
        Some(request)
    }

    /// Returns the requests that have waited too long, and must be refused. It looks at each caller.
    pub(super) fn take_late(&mut self, state: &State) -> Vec<T> {
        let timeout = state.options.request_timeout;
        let is_lasting =
            self.late_at.is_some_and(|(first, last)| last.saturating_sub(first) >= timeout);
        let is_late = |it: &Ticket| {
            state.now.saturating_sub(it.arrived_at) >= it.wait_max(timeout, is_lasting)
        };
        let mut late = Vec::new();
        self.others.take_late(is_late, &mut late);
        if !late.is_empty() {
            self.late_at.get_or_insert((state.now, state.now)).1 = state.now;
        }
        self.clients.take_late(is_late, &mut late);
        late.iter().for_each(|(ticket, _)| self.load.remove(ticket.bytes));
        late.into_iter().map(|(_, request)| request).collect()
    }

    pub(super) fn retain(&mut self, keeps: impl Fn(&T) -> bool) {
        for queue in [&mut self.clients, &mut self.others] {
            queue.lists.retain(|_, list| {
                let dropped = list.iter().filter(|(_, request)| !keeps(request));
                dropped.for_each(|(ticket, _)| self.load.remove(ticket.bytes));
                list.retain(|(_, request)| keeps(request));
                !list.is_empty()
            });
        }
    }
}
