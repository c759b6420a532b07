//! Connects the driver of a replica with its host: they exchange signals, and share the host's budgets.

pub(super) mod beat;
pub(super) mod contacts;
mod tail_budget;

use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, Mutex, OnceLock};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use raft_core::NodeId;
use raft_core::sleep::Signal;

use self::contacts::Contacts;
use self::tail_budget::TailBudget;
use crate::Options;
use crate::identity::{GroupId, GroupMap};
use crate::sync::{Pace, Permit, Permits, lock};

/// The most snapshots that a host sends at the same time.
const SNAPSHOTS_SENDING_MAX: usize = 16;
/// The most distinct options that a host remembers.
const SHARED_OPTIONS_MAX: usize = 16;
/// The most peers whose signals wait for one replica. Only a leader and its members send signals.
const SIGNALS_MAX: usize = 4 * raft_core::Configuration::MEMBERS_MAX;

/// The parts that all replicas of a host share.
pub(crate) struct HostParts {
    pub(crate) contacts: Contacts,
    /// The number of permits in `awake`. It also sets those for offers, starts and wake-ups.
    pub(crate) turns_max: usize,
    /// For the replicas that are awake without a request.
    pub(crate) awake: Arc<Permits>,
    /// For the replicas that offer to take over a leadership.
    pub(crate) offering: Arc<Permits>,
    /// For the starting replicas that look for their leaders without a request.
    pub(crate) joining: Arc<Permits>,
    pub(crate) sending: Arc<Permits>,
    /// The first replica's `Options::snapshot_bytes_per_second_max` limits all transfers together.
    pub(crate) pace: OnceLock<Arc<Pace>>,
    /// The number of replicas, with those that are being added.
    pub(crate) replicas: AtomicUsize,
    /// The number of leaders that are awake for their callers, or delay a commit notice.
    pub(crate) busy_leaders: AtomicUsize,
    pub(crate) tail: TailBudget,
    /// When a replica without a leader has last got a request, although it reaches a quorum.
    pub(crate) awaited_election_at: Mutex<Duration>,
    /// A copy of the values in the links. The host reads this table much faster than all links.
    pub(crate) published: Mutex<GroupMap<Published>>,
    /// The options of the replicas that have started last, without duplicates.
    options: Mutex<Vec<Arc<Options>>>,
    /// The shortest heartbeat interval and election timeout of all replicas since the start.
    pub(crate) timing: Mutex<Option<(Duration, Duration)>>,
}

impl HostParts {
    pub(crate) fn new(
        contacts: Contacts,
        tail_bytes_max: usize,
        turns_max: usize,
    ) -> Arc<HostParts> {
        Arc::new(HostParts {
            contacts,
            turns_max,
            awake: Permits::new(turns_max),
            offering: Permits::new(turns_max.div_ceil(2)),
            joining: Permits::new(turns_max.saturating_mul(2)),
            sending: Permits::new(SNAPSHOTS_SENDING_MAX),
            pace: OnceLock::new(),
            replicas: AtomicUsize::new(0),
            busy_leaders: AtomicUsize::new(0),
            tail: TailBudget::new(tail_bytes_max),
            awaited_election_at: Mutex::default(),
            published: Mutex::default(),
            options: Mutex::default(),
            timing: Mutex::default(),
        })
    }

    pub(crate) fn is_asleep(&self, group: GroupId) -> bool {
        lock(&self.published).get(&group).is_some_and(|it| it.is_asleep)
    }

    /// Replaces `options` by an equal value of another replica, if the host knows one.
    pub(crate) fn share(&self, options: &mut Arc<Options>) {
        let mut known = lock(&self.options);
        if let Some(equal) = known.iter().find(|it| **it == *options) {
            *options = Arc::clone(equal);
        } else {
            known.insert(0, Arc::clone(options));
            known.truncate(SHARED_OPTIONS_MAX);
        }
    }
}

/// A set of hosts in one word. It may seem to contain further hosts, which costs only a needless round.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct HostSet(u64);

impl HostSet {
    pub(crate) fn with(self, other: HostSet) -> HostSet {
        HostSet(self.0 | other.0)
    }

    pub(crate) fn meets(self, other: HostSet) -> bool {
        self.0 & other.0 != 0
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0 == 0
    }
}

impl FromIterator<NodeId> for HostSet {
    fn from_iter<I: IntoIterator<Item = NodeId>>(hosts: I) -> HostSet {
        HostSet(hosts.into_iter().fold(0, |bits, host| bits | 1 << (host.0 % 64)))
    }
}

/// A signal that has arrived in the session with the number `session`.
#[derive(Copy, Clone, Debug)]
pub(crate) struct Delivered {
    pub(crate) from: NodeId,
    pub(crate) session: u64,
    pub(crate) signal: Signal,
    pub(crate) priority: u32,
}

/// The link of one replica.
pub(crate) struct HostLink {
    pub(crate) group: GroupId,
    pub(crate) host: Arc<HostParts>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    inputs: HostInputs,
    has_inputs: bool,
    is_closed: bool,
    waker: Option<Waker>,
    published: Published,
}

#[derive(Default)]
pub(crate) struct HostInputs {
    /// The latest signal of each peer.
    pub(crate) signals: Vec<Delivered>,
    /// The host wakes a further replica when this one drops the permit.
    pub(crate) waking: Option<Permit>,
}

impl HostInputs {
    fn add_signal(&mut self, signal: Delivered) {
        self.signals.retain(|earlier| earlier.from != signal.from);
        if self.signals.len() < SIGNALS_MAX {
            self.signals.push(signal);
        }
    }
}

/// Tells the host whether and when to wake the replica after a change of a contact.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Published {
    pub(crate) is_asleep: bool,
    /// Whether the replica is awake, but waits for its turn.
    pub(crate) is_throttled: bool,
    pub(crate) peers: HostSet,
    pub(crate) priority: u32,
    /// Until this time, on the runtime's clock, a caller may wait for the replica.
    pub(crate) awaited_until: Duration,
}

impl HostLink {
    pub(crate) fn new(group: GroupId, host: Arc<HostParts>) -> Arc<HostLink> {
        Arc::new(HostLink { group, host, state: Mutex::default() })
    }

    pub(crate) fn deliver(&self, signal: Delivered) {
        self.change(|inputs| inputs.add_signal(signal));
    }

    /// Begins a round of the driver.
    pub(crate) fn wake(&self, permit: Option<Permit>) {
        self.change(|inputs| inputs.waking = inputs.waking.take().or(permit));
    }

    fn change(&self, change: impl FnOnce(&mut HostInputs)) {
        let mut state = lock(&self.state);
        if state.is_closed {
            return;
        }
        change(&mut state.inputs);
        state.has_inputs = true;
        let waker = state.waker.take();
        drop(state);
        waker.into_iter().for_each(Waker::wake);
    }

    /// Adds the new inputs to `taken`. Is ready if the host has asked for a round.
    pub(crate) fn poll_take(&self, cx: &mut Context<'_>, taken: &mut HostInputs) -> Poll<()> {
        let mut state = lock(&self.state);
        if state.waker.as_ref().is_none_or(|waker| !waker.will_wake(cx.waker())) {
            state.waker = Some(cx.waker().clone());
        }
        if !std::mem::take(&mut state.has_inputs) {
            return Poll::Pending;
        }
        let HostInputs { signals, waking } = std::mem::take(&mut state.inputs);
        drop(state);
        signals.into_iter().for_each(|signal| taken.add_signal(signal));
        taken.waking = waking;
        Poll::Ready(())
    }

    pub(crate) fn publish(&self, mut published: Published) {
        // The host ignores this time for a replica that is awake. So a busy leader leaves the table alone.
        if !published.is_asleep {
            published.awaited_until = Duration::ZERO;
        }
        if std::mem::replace(&mut lock(&self.state).published, published) != published {
            lock(&self.host.published).insert(self.group, published);
        }
    }

    /// Drops all inputs, now and later, because the driver has stopped.
    pub(crate) fn close(&self) {
        *lock(&self.state) = State { is_closed: true, ..State::default() };
        lock(&self.host.published).remove(&self.group);
    }
}
