//! Two tasks that replace the timers of a host's sleeping replicas. One task sends the *beats*, which tell
//! the other hosts that this host is up. The other task wakes the affected replicas when a host session
//! begins or ends. `raft_core::sleep` explains these terms.
//!
//! Invariant: the beats keep a host session open only while this host's replicas can make progress. Suppose
//! that the disk hangs, or that a state machine blocks a lane, while the beats go on as usual. The followers
//! on other hosts would keep sleeping, and would never replace the leaders that are stuck here. So the beat
//! task monitors the lanes and the disk. If either is stuck, the beats carry a flag that ends this host's
//! sessions.
//!
//! Invariant: when the session with another host begins or ends, each replica with a peer on that host is
//! woken with a *permit*. A sleeping replica has no timer, so it would not notice the change in any other
//! way. The permits come from a semaphore, which limits how many woken replicas are active at once.

use std::collections::BinaryHeap;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{Either, select};
use raft_core::NodeId;
use tracing::Instrument;

use crate::Runtime;
use crate::host::GroupId;
use crate::host::groups::replica::Parts;
use crate::host::server::routes::Routes;
use crate::host::sleep::link::HostSet;
use crate::sync::{Permits, Watcher, lock};

/// How long the host slows down its wake-ups after a host session begins or ends, or after a leaderless
/// replica receives a request.
///
/// Normally the host wakes replicas as fast as permits become free. During this period, it pauses for
/// [`STEP_PAUSE`] after every [`STEP`] replicas. Otherwise the woken replicas would fill the queues with
/// messages, and so delay the elections that clients are waiting for.
const SLOW_FOR: Duration = Duration::from_millis(50);
const STEP: usize = 16;
const STEP_PAUSE: Duration = Duration::from_millis(10);

/// A host counts as stuck if a lane has run no new task for this many election timeouts. The limit is high
/// because a lane that is merely overloaded also runs its tasks late. If an overloaded host counted as stuck,
/// its groups would start elections, and these would add to the load.
const STUCK_TIMEOUTS: u32 = 8;

/// A disk counts as hanging if one write to the shared log takes this many election timeouts. With the
/// default options, this time equals `write_stall_max`.
const HANGING_TIMEOUTS: u32 = 10;

/// Starts both tasks. They end after [`Routes::stop`].
pub(crate) fn start(parts: &Arc<Parts>, runtime: &Arc<dyn Runtime>) {
    let beats = beat(Arc::downgrade(parts), Arc::clone(runtime)).boxed();
    let wakes = wake(Arc::clone(&parts.routes), Arc::clone(runtime)).boxed();
    for (name, task) in [("beats", beats), ("wakes", wakes)] {
        runtime.spawn(
            name,
            select(task.in_current_span(), parts.routes.stopped().boxed()).map(drop).boxed(),
        );
    }
}

async fn beat(parts: Weak<Parts>, runtime: Arc<dyn Runtime>) {
    let defaults = raft_core::Options::new(NodeId(0));
    // `probe` shows whether all lanes make progress. Each lane gets a task that only drops a clone of this
    // `Arc`. When the strong count is 1 again, all lanes have run their tasks.
    let probe = Arc::new(());
    let mut probed_at = runtime.now();
    while let Some(parts) = parts.upgrade() {
        let host = &parts.routes.host;
        let now = runtime.now();
        let (interval, timeout) =
            lock(&host.timing).unwrap_or((defaults.heartbeat_interval, defaults.election_timeout));
        let have_all_lanes_run = Arc::strong_count(&probe) == 1;
        if have_all_lanes_run && now.saturating_sub(probed_at) >= timeout {
            probed_at = now;
            for (lane, probe) in parts.lanes.runtimes().zip(std::iter::repeat(Arc::clone(&probe))) {
                lane.spawn("probe", async { drop(probe) }.boxed());
            }
        }
        let is_stuck = now.saturating_sub(probed_at) >= timeout.saturating_mul(STUCK_TIMEOUTS);
        let disk_hangs = parts.log.busy_for(now) >= timeout.saturating_mul(HANGING_TIMEOUTS);
        parts.routes.disk_hangs.store(disk_hangs, Ordering::Relaxed);
        host.contacts.is_full.store(parts.log.usage().room_bytes == 0, Ordering::Relaxed);
        host.contacts.beat_all(timeout, is_stuck || disk_hangs);
        warn_of_absent_hosts(&parts.routes, now);
        drop(parts);
        // Wait at most the default heartbeat interval between beats, even if the replicas here use a longer
        // interval. Another host that has no replicas yet uses the default timing, and would otherwise time
        // out between two beats.
        runtime.sleep(interval.min(defaults.heartbeat_interval)).await;
    }
}

/// Leaves out a host that shares no group with this one, because a drained host may be gone for good.
fn warn_of_absent_hosts(routes: &Routes, now: Duration) {
    for host in routes.host.contacts.take_long_absent(now) {
        let absent = HostSet::from_iter([host]);
        if lock(&routes.host.published).iter().any(|(_, it)| it.peers.meets(absent)) {
            tracing::warn!(%host, "no contact with a host for a minute; start it, check the network, or drain it");
        } else {
            // It may get a shared group later.
            routes.host.contacts.forget_absence(host);
        }
    }
}

/// Whenever the session with another host begins or ends, wakes the replicas that have a peer on that host.
/// To limit how many of these replicas are active at once, each one gets a permit, which it holds for at most
/// one turn.
async fn wake(routes: Arc<Routes>, runtime: Arc<dyn Runtime>) {
    let changed = &routes.host.contacts.changed;
    let permits = Permits::new(routes.host.turns_max);
    let has_changed = async || Watcher::new(changed).until(|it| !it.is_empty()).await;
    // The hosts whose sessions have changed. The set is cleared once all affected replicas have been woken.
    let mut hosts = HostSet::default();
    loop {
        if hosts.is_empty() {
            has_changed().await;
        }
        changed.change(|new| {
            hosts = hosts.with(std::mem::take(new));
            false
        });
        let changed_at = runtime.now();
        let mut remaining = wake_awaited(&routes, hosts, changed_at);
        let wake_all = async {
            // Every host wakes its replicas in descending order of priority, so a group's preferred voter
            // usually campaigns before the other voters.
            while let Some((_, group)) = remaining.pop() {
                let permit = permits.acquire().await.ok();
                match routes.link(group) {
                    Some(link) => link.wake(permit),
                    None => drop(permit),
                }
                let awaited_at = changed_at.max(*lock(&routes.host.awaited_election_at));
                let slow_until = awaited_at.saturating_add(SLOW_FOR);
                if remaining.len().is_multiple_of(STEP) && runtime.now() < slow_until {
                    runtime.sleep(STEP_PAUSE).await;
                }
            }
        };
        // If another host session changes meanwhile, abandon this pass and start a new one, so that
        // `wake_awaited` wakes the urgent replicas at once. `hosts` is not cleared in that case, so the new
        // pass also covers the replicas that this pass has not reached.
        if let Either::Right(_) = select(pin!(has_changed()), pin!(wake_all)).await {
            hosts = HostSet::default();
        }
    }
}

/// Wakes the urgent replicas immediately, without permits. A replica is urgent if its timers are running. A
/// sleeping replica is also urgent if it has a peer on one of `hosts` and has recently received a request. At
/// most `turns_max` replicas are woken for this second reason, starting with the most recent request.
///
/// Returns all replicas that have a peer on one of `hosts`, with their priorities. The caller wakes each of
/// them with a permit. The result includes urgent replicas too, although they were just woken. They need the
/// second wake-up because a leader may postpone a follower's catch-up until the leader gets a permit
/// (`driver/returns.rs`).
fn wake_awaited(routes: &Routes, hosts: HostSet, now: Duration) -> BinaryHeap<(u32, GroupId)> {
    let mut awake = Vec::new();
    let mut awaited = BinaryHeap::new();
    let mut all = Vec::new();
    for (group, it) in lock(&routes.host.published).iter() {
        if !it.is_asleep && !it.is_throttled {
            awake.push(*group);
        } else if it.peers.meets(hosts) && now < it.awaited_until {
            awaited.push((it.awaited_until, it.priority, *group));
        }
        if it.peers.meets(hosts) {
            all.push((it.priority, *group));
        }
    }
    let latest = std::iter::from_fn(|| awaited.pop()).take(routes.host.turns_max);
    let at_once = latest.map(|(.., group)| group).chain(awake);
    at_once.filter_map(|group| routes.link(group)).for_each(|link| link.wake(None));
    all.into()
}
