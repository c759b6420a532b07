//! Keeps a replica within the two memory budgets that all replicas of a host share. One limits the growth of
//! the logs between snapshots. The other limits the *tails*, which are the entries that the replicas keep in
//! memory and the commands that wait to become entries (`link/tail_budget.rs`).
//!
//! Invariant: while the tails exceed their budget, a leader refuses proposals and a follower drops incoming
//! entries. Only durable entries can be evicted from memory. So if entries arrived faster than the disk stores
//! them, and the replicas accepted them all, the tails of many groups could exhaust the host's memory.

use std::sync::atomic::Ordering;

use raft_core::sleep::Sleeper;
use raft_core::{Envelope, Message, NodeId};

use super::OnHost;
use crate::replica::driver::Pass;
use crate::replica::driver::state::State;
use crate::replica::intake::Batch;
use crate::replica::request::{Refusal, Request};
use crate::transport::Packet;

/// How much the logs of all replicas on a host may grow between snapshots, in total. The limit is needed
/// because the host keeps the position of each write in memory, and reads the whole shared log at startup.
const LOG_BYTES_MAX: u64 = 256 * 1024 * 1024;
/// Each replica's minimum share of [`LOG_BYTES_MAX`], regardless of the number of replicas.
const LOG_SHARE_BYTES_MIN: u64 = 8 * 1024;

impl OnHost {
    /// Returns the replica's equal share of [`LOG_BYTES_MAX`].
    pub(super) fn log_share_bytes(&self) -> u64 {
        let replicas = self.link.host.replicas.load(Ordering::Relaxed).max(1) as u64;
        (LOG_BYTES_MAX / replicas).max(LOG_SHARE_BYTES_MIN)
    }

    /// Refuses new entries while the host's memory budget for entries is exceeded. Once there is room again,
    /// a follower that has dropped entries asks its leader to resend them.
    pub(super) fn refuse_entries_over_budget(&mut self, pass: &mut Pass<'_>, batch: &mut Batch) {
        let budget = &self.link.host.tail;
        if budget.is_exceeded() {
            let sender = refuse_entries(batch, pass.leads());
            self.resend_from = sender.or(self.resend_from);
            if self.resend_from.is_some() {
                budget.await_room(&self.link);
            }
        } else if let Some(leader) = self.resend_from.take() {
            pass.ask_to_resend(leader);
        }
    }

    /// Reports the size of this replica's tail to the host, and evicts entries if the budget runs low.
    pub(super) fn limit_tail(&mut self, pass: &mut Pass<'_>) {
        self.count_tail(pass.node.tail_bytes());
        let budget = &self.link.host.tail;
        if budget.is_nearly_full() || (budget.is_half_full() && has_queued_all(pass)) {
            self.evict(pass);
        }
    }

    /// [`OnHost::count_tail`] must follow.
    pub(super) fn count_waiting(&mut self, bytes: usize) {
        self.link.host.tail.set_waiting(&mut self.waiting_bytes, bytes);
    }

    pub(super) fn count_tail(&mut self, entry_bytes: usize) {
        self.link.host.tail.set_share(&mut self.tail_bytes, entry_bytes + self.waiting_bytes);
    }

    pub(super) fn evict(&mut self, pass: &mut Pass<'_>) {
        Sleeper::evict(pass.core());
        self.count_tail(pass.node.tail_bytes());
    }
}

/// Returns whether all durable entries have been passed to the applier. If not, evicting the entries from
/// memory now would mean reading them back from disk soon.
pub(super) fn has_queued_all(state: &State) -> bool {
    state.queued >= state.node.durable()
}

/// Refuses the proposals in `batch`, and drops its `AppendEntries` messages. Returns the sender of the last
/// dropped message.
fn refuse_entries(batch: &mut Batch, leads: bool) -> Option<NodeId> {
    let Batch { requests, packets, refused_requests, refused_packets, .. } = batch;
    // Only a leader refuses proposals with `Busy`, because a client that gets this answer tries the same node
    // again. On a follower, the proposals stay in the batch, so that the client is referred to the leader as
    // usual.
    for proposal in requests.extract_if(.., |it| leads && matches!(it, Request::Propose { .. })) {
        *refused_requests += 1;
        proposal.refuse(Refusal::Busy);
    }
    let is_append = |packet: &mut Packet| {
        matches!(packet, Packet::Raft(Envelope { message: Message::AppendEntries { .. }, .. }))
    };
    let mut leader = None;
    for dropped in packets.extract_if(.., is_append) {
        *refused_packets += 1;
        leader = Some(dropped.from());
    }
    leader
}
