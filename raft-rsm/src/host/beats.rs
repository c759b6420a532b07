//! The two tasks of a host that replace the timers of its sleeping replicas. One sends the beats. The
//! other wakes replicas after a session with another host has begun or ended.

use std::collections::BinaryHeap;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{Either, select};
use raft_core::NodeId;
use tracing::Instrument;

use super::GroupId;
use super::replica::Parts;
use super::routes::Routes;
use crate::Runtime;
use crate::host::link::HostSet;
use crate::sync::{Permits, Watcher, lock};

/// For this time after a change of a session, or after a request to a replica without a leader, the host
/// wakes only [`STEP`] replicas in each [`STEP_PAUSE`]. So the awaited elections find short queues.
const SLOW_FOR: Duration = Duration::from_millis(50);
const STEP: usize = 16;
const STEP_PAUSE: Duration = Duration::from_millis(10);

/// A host counts as stuck if a lane has run no new task for this many election timeouts. A shorter delay
/// may come from a high load, which elections would only raise.
const STUCK_TIMEOUTS: u32 = 8;

/// A disk hangs if one write of the log takes this many election timeouts. With the default options, this
/// is `write_stall_max`.
const HANGING_TIMEOUTS: u32 = 10;

/// Starts both tasks. They end after [`Routes::stop`].
pub(super) fn start(parts: &Arc<Parts>, runtime: &Arc<dyn Runtime>) {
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
    // Each lane holds a reference to the probe until it has run one more task.
    let probe = Arc::new(());
    let mut probed_at = runtime.now();
    while let Some(parts) = parts.upgrade() {
        let host = &parts.routes.host;
        let now = runtime.now();
        let (interval, timeout) =
            lock(&host.timing).unwrap_or((defaults.heartbeat_interval, defaults.election_timeout));
        if Arc::strong_count(&probe) == 1 && now.saturating_sub(probed_at) >= timeout {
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
        drop(parts);
        // A host without replicas expects the default.
        runtime.sleep(interval.min(defaults.heartbeat_interval)).await;
    }
}

async fn wake(routes: Arc<Routes>, runtime: Arc<dyn Runtime>) {
    let changed = &routes.host.contacts.changed;
    let permits = Permits::new(routes.host.turns_max);
    let has_changed = async || Watcher::new(changed).until(|it| !it.is_empty()).await;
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
            // All hosts use this order, so the voter with the highest priority usually campaigns first.
            while let Some((_, group)) = remaining.pop() {
                let permit = permits.acquire().await.ok();
                routes.link(group).inspect(|link| link.wake(permit));
                let awaited_at = changed_at.max(*lock(&routes.host.awaited_election_at));
                if remaining.len().is_multiple_of(STEP)
                    && runtime.now() < awaited_at.saturating_add(SLOW_FOR)
                {
                    runtime.sleep(STEP_PAUSE).await;
                }
            }
        };
        // After a further change, the awaited replicas must not wait for the others.
        if let Either::Right(_) = select(pin!(has_changed()), pin!(wake_all)).await {
            hosts = HostSet::default();
        }
    }
}

/// Wakes the replicas that run their timers or have had the latest requests. Returns all replicas that share
/// a group with `hosts`, with their priorities. The result includes the woken replicas, because a leader may ignore
/// a new session until it gets a permit (`on_host/returns.rs`).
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
