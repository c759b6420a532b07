//! Records the [`crate::Metrics`] of a node. The meter uses the start times of the driver's passes, so it
//! reads no clock. Requests that arrive in the same pass are recorded together.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raft_core::LogIndex;

use crate::replica::applier::Query;
use crate::replica::driver::Capacity;
use crate::replica::metrics::{Call, Recorded};
use crate::sync::lock;

/// The maximum number of `ProposalGroup`s. Further proposals join the newest group, which overstates their
/// latency.
const GROUPS_MAX: usize = 4096;

pub(super) struct Meter {
    metrics: Arc<Mutex<Recorded>>,
    /// The proposals that are in the log and not applied yet, oldest first.
    unapplied: VecDeque<ProposalGroup>,
}

/// Proposals that have arrived in the same pass.
struct ProposalGroup {
    arrived_at: Duration,
    last: LogIndex,
    count: u32,
}

impl Meter {
    pub(super) fn new(metrics: Arc<Mutex<Recorded>>) -> Meter {
        Meter { metrics, unapplied: VecDeque::new() }
    }

    pub(super) fn arrived(&self, proposals: u64, queries: usize) {
        if proposals > 0 || queries > 0 {
            let mut metrics = lock(&self.metrics);
            metrics.proposals += proposals;
            metrics.queries += queries as u64;
        }
    }

    pub(super) fn proposed(&mut self, index: LogIndex, arrived_at: Duration) {
        let is_full = self.unapplied.len() >= GROUPS_MAX;
        match self.unapplied.back_mut().filter(|group| is_full || group.arrived_at == arrived_at) {
            Some(group) => {
                group.last = index;
                group.count = group.count.saturating_add(1);
            }
            None => self.unapplied.push_back(ProposalGroup { arrived_at, last: index, count: 1 }),
        }
    }

    pub(super) fn applied(&mut self, index: LogIndex, now: Duration) {
        let groups = self.unapplied.partition_point(|group| group.last <= index);
        if groups > 0 {
            let mut metrics = lock(&self.metrics);
            let latencies = metrics.proposal_latencies.get_or_insert_default();
            for group in self.unapplied.drain(..groups) {
                latencies.add_times(now.saturating_sub(group.arrived_at), group.count);
            }
        }
    }

    /// Forgets the unapplied proposals when this node no longer leads, because the next leader may put other
    /// entries at their indexes.
    pub(super) fn forget_proposals(&mut self) {
        self.unapplied.clear();
    }

    pub(super) fn shrink(&mut self) {
        self.unapplied.shrink_to_fit();
    }

    pub(super) fn confirmed(&self, queries: &[Query], now: Duration) {
        for group in queries.chunk_by(|one, next| one.arrived_at == next.arrived_at) {
            let took = now.saturating_sub(group[0].arrived_at);
            let count = u32::try_from(group.len()).unwrap_or(u32::MAX);
            lock(&self.metrics).read_latencies.get_or_insert_default().add_times(took, count);
        }
    }

    pub(super) fn timed_out(&self, requests: usize) {
        if requests > 0 {
            lock(&self.metrics).timed_out_requests += requests as u64;
        }
    }

    /// Returns the applier's measurement of the machine.
    pub(super) fn capacity(&self, call: Call) -> Capacity {
        lock(&self.metrics).capacity(call)
    }

    pub(super) fn written(&self, took: Duration) {
        lock(&self.metrics).write_latencies.add(took);
    }
}
