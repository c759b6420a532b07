//! The two tasks of a host that replace the timers of its sleeping replicas. One sends the beats. The
//! other wakes replicas after a session with another host has begun or ended.

use std::cmp::Reverse;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{Either, select};
use raft_core::NodeId;

use super::replica::Parts;
use super::routes::Routes;
use crate::Runtime;
use crate::sync::{Permits, Watcher, lock};
use crate::transport::host_link::HostSet;

/// The most replicas that wake at the same time without a caller. Each may begin an election.
const WAKING_MAX: usize = 256;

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
        runtime.spawn(name, select(task, parts.routes.stopped().boxed()).map(drop).boxed());
    }
}

async fn beat(parts: Weak<Parts>, runtime: Arc<dyn Runtime>) {
    let defaults = raft_core::Options::new(NodeId(0));
    // Each lane holds a reference to the probe until it has run one more task.
    let (probe, mut probed_at) = (Arc::new(()), runtime.now());
    while let Some(parts) = parts.upgrade() {
        let (host, now) = (&parts.routes.host, runtime.now());
        let (interval, timeout) =
            lock(&host.timing).unwrap_or((defaults.heartbeat_interval, defaults.election_timeout));
        if Arc::strong_count(&probe) == 1 && now.saturating_sub(probed_at) >= timeout {
            probed_at = now;
            for (lane, probe) in parts.lanes.iter().zip(std::iter::repeat(Arc::clone(&probe))) {
                lane.spawn("probe", async { drop(probe) }.boxed());
            }
        }
        let is_stuck = now.saturating_sub(probed_at) >= timeout.saturating_mul(STUCK_TIMEOUTS);
        let disk_hangs = parts.log.busy_for(now) >= timeout.saturating_mul(HANGING_TIMEOUTS);
        parts.routes.disk_hangs.store(disk_hangs, Ordering::Relaxed);
        host.contacts.beat_all(timeout, is_stuck || disk_hangs);
        drop(parts);
        // A host without replicas expects the default.
        runtime.sleep(interval.min(defaults.heartbeat_interval)).await;
    }
}

async fn wake(routes: Arc<Routes>, runtime: Arc<dyn Runtime>) {
    let (changed, permits) = (&routes.host.contacts.changed, Permits::new(WAKING_MAX));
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
        let sleeping = wake_awaited(&routes, hosts, runtime.now());
        let wake_all = async {
            for link in sleeping {
                link.wake(permits.acquire().await.ok());
            }
        };
        // After a further change, the awaited replicas must not wait for the others.
        if let Either::Right(_) = select(pin!(has_changed()), pin!(wake_all)).await {
            hosts = HostSet::default();
        }
    }
}

/// Wakes the replicas that are awake or have callers. Returns the others that share a group with `hosts`.
fn wake_awaited(
    routes: &Routes,
    hosts: HostSet,
    now: Duration,
) -> impl Iterator<Item = Arc<crate::transport::HostLink>> + use<> {
    let mut sleeping = Vec::new();
    for link in routes.links() {
        match link.published() {
            it if !it.is_asleep || (it.peers.meets(hosts) && now < it.awaited_until) => {
                link.wake(None)
            }
            it if it.peers.meets(hosts) => sleeping.push((it.priority, link)),
            _ => {}
        }
    }
    // All hosts use this order, so the voter with the highest priority usually campaigns first.
    sleeping.sort_by_key(|(priority, _)| Reverse(*priority));
    sleeping.into_iter().map(|(_, link)| link)
}
