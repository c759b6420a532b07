//! Connects a replica's driver with its host.
//!
//! Each host has one [`HostParts`], which holds the contacts with other hosts and the budgets that all
//! replicas share. Several budgets are semaphores: a replica must hold a *permit* while it does the limited
//! work.
//!
//! Each replica has a [`HostLink`]. The host uses the link to wake the replica and to deliver *signals*,
//! which are the promises and withdrawal notices of `raft_core::sleep`. The replica uses the link to publish
//! whether it is asleep, and which hosts it depends on.

pub(crate) mod contacts;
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
use crate::replica::driver::CheckBudget;
use crate::sync::{Pace, Permit, Permits, lock};

/// A call takes about a millisecond, so all databases of a host together use about 2% of a processor.
const SCRUBS_PER_SECOND_MAX: u64 = 20;

/// The maximum number of snapshots that a host sends at the same time.
const SNAPSHOTS_SENDING_MAX: usize = 16;
/// The maximum number of distinct `Options` values that a host keeps for reuse: see [`HostParts::share`].
const SHARED_OPTIONS_MAX: usize = 16;
/// The maximum number of signals queued for one replica. The queue keeps only each sender's latest signal, and
/// the senders are normally members of the group. So `MEMBERS_MAX` would suffice, and the factor is a margin.
const SIGNALS_MAX: usize = 4 * raft_core::Configuration::MEMBERS_MAX;

/// The parts that all replicas of a host share.
pub(crate) struct HostParts {
    pub(crate) contacts: Contacts,
    /// The number of permits in `awake`. The limits for `offering`, `joining` and wake-ups are derived from
    /// this number.
    pub(crate) turns_max: usize,
    /// The permits for turns. A replica needs a turn to run its timers when it has no request
    /// (`driver/turn.rs`).
    pub(crate) awake: Arc<Permits>,
    /// The permits for followers that offer to take over the leadership of their groups.
    pub(crate) offering: Arc<Permits>,
    /// The permits that let a starting replica look for its leader. A replica that receives a request or a
    /// packet needs no permit.
    pub(crate) joining: Arc<Permits>,
    /// The permits for sending a snapshot to another host.
    pub(crate) sending: Arc<Permits>,
    /// Limits the combined bandwidth of all snapshot transfers. The limit is taken from
    /// `Options::snapshot_bytes_per_second_max` of the first replica that starts.
    pub(crate) pace: OnceLock<Arc<Pace>>,
    /// Limits the calls of [`crate::Database::scrub`] to [`SCRUBS_PER_SECOND_MAX`].
    pub(crate) scrub_pace: Arc<Pace>,
    pub(crate) check_budget: Arc<CheckBudget>,
    /// The number of replicas, including those that are being added.
    pub(crate) replicas: AtomicUsize,
    /// The number of *busy* leaders: those that are awake after a recent request, or have a commit notice to
    /// send.
    pub(crate) busy_leaders: AtomicUsize,
    pub(crate) tail: TailBudget,
    /// The last time that a request arrived at a replica that was waiting for an election. For a short time
    /// afterwards, the host slows down its wake-ups of other replicas (`beats.rs`).
    pub(crate) awaited_election_at: Mutex<Duration>,
    /// The values that each replica has published. Each `HostLink` also holds its replica's values, but
    /// reading this one table is much faster than locking every link.
    pub(crate) published: Mutex<GroupMap<Published>>,
    /// The distinct options of the most recently started replicas: see [`HostParts::share`].
    options: Mutex<Vec<Arc<Options>>>,
    /// The shortest heartbeat interval and the shortest election timeout that any replica has used since the
    /// host started. The heartbeat interval determines how often this host sends beats. If another host sends
    /// no beat for the length of the election timeout, the host session with it ends.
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
            scrub_pace: Arc::new(Pace::new(Some(SCRUBS_PER_SECOND_MAX))),
            check_budget: Arc::default(),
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

    /// If another replica has equal options, makes `options` point to the same allocation. This saves memory,
    /// because most replicas have identical options.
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

/// A bit set of hosts, indexed by host id modulo 64. Two hosts may map to the same bit, so false positives
/// are possible. They only cause unnecessary wake-ups.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct HostSet(u64);

impl HostSet {
    pub(crate) fn with(self, other: HostSet) -> HostSet {
        HostSet(self.0 | other.0)
    }

    /// Returns whether the two sets have a host in common.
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

/// A promise or a withdrawal notice that has arrived for a replica.
#[derive(Copy, Clone, Debug)]
pub(crate) struct Delivered {
    pub(crate) from: NodeId,
    /// The number of the host session in which the signal has arrived.
    pub(crate) session: u64,
    pub(crate) signal: Signal,
    /// The priority of the sending replica. It is 0 in a withdrawal notice.
    pub(crate) priority: u32,
}

/// The connection between the host and one replica's driver.
pub(crate) struct HostLink {
    pub(crate) group: GroupId,
    pub(crate) host: Arc<HostParts>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    inputs: HostInputs,
    /// Whether the driver must run a pass. After a wake-up without a permit, `inputs` may still be empty.
    has_inputs: bool,
    is_closed: bool,
    waker: Option<Waker>,
    published: Published,
}

/// The inputs that the host has queued for a replica's next pass.
#[derive(Default)]
pub(crate) struct HostInputs {
    /// The latest signal from each peer.
    pub(crate) signals: Vec<Delivered>,
    /// The permit that came with a wake-up. When the replica drops the permit, the host can wake the next
    /// replica.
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

/// The state that a replica publishes to its host. When a host session begins or ends, the host uses this
/// state to decide which replicas to wake, and in what order.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Published {
    pub(crate) is_asleep: bool,
    /// Whether the replica is awake, but waits for its turn.
    pub(crate) is_throttled: bool,
    /// The hosts on which the replica's leader and the other members run.
    pub(crate) peers: HostSet,
    /// The replica's [`Options::priority`]. The host wakes replicas with a higher priority first.
    pub(crate) priority: u32,
    /// The time at which the latest request times out, on the runtime's clock. Until then, a caller may be
    /// waiting for the replica.
    pub(crate) awaited_until: Duration,
}

impl HostLink {
    pub(crate) fn new(group: GroupId, host: Arc<HostParts>) -> Arc<HostLink> {
        Arc::new(HostLink { group, host, state: Mutex::default() })
    }

    pub(crate) fn deliver(&self, signal: Delivered) {
        self.change(|inputs| inputs.add_signal(signal));
    }

    /// Asks the driver to run a pass. If the link already holds a permit, `permit` is dropped.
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
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Moves the new inputs into `taken`. Returns `Ready` if the host has asked for a pass.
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
        // `awaited_until` changes with every request, and publishing a change locks the host's table. The
        // host needs the value only for a sleeping replica, so an awake replica always publishes zero.
        if !published.is_asleep {
            published.awaited_until = Duration::ZERO;
        }
        let before = std::mem::replace(&mut lock(&self.state).published, published);
        if before != published {
            lock(&self.host.published).insert(self.group, published);
        }
    }

    /// Drops the queued inputs and ignores all future ones. Called when the driver stops.
    pub(crate) fn close(&self) {
        *lock(&self.state) = State { is_closed: true, ..State::default() };
        lock(&self.host.published).remove(&self.group);
    }
}
