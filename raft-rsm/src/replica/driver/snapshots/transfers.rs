//! Decides which followers get the newest snapshot, and when.

use std::sync::Arc;
use std::time::Duration;

use raft_core::{Input, NodeId, SnapshotOutcome};

use super::Snapshots;
use super::refusals::Offer;
use super::sending::{Answers, Sending};
use crate::replica::driver::Driver;
use crate::replica::intake::{Completion, TransferResult};
use crate::transport::SnapshotResponse;

/// A snapshot transfer to a follower.
pub(super) struct Outgoing {
    transfer: u64,
    answers: Arc<Answers>,
}

impl Outgoing {
    pub(super) fn cancel(&self) {
        self.answers.cancel();
    }
}

/// A follower that needs a snapshot.
pub(super) struct Waiting {
    to: NodeId,
    /// Until this time, the follower counts as alive. Only answers after its request count: the core
    /// also requests a snapshot for a follower whose connection has just failed.
    answers_until: Duration,
}

impl Waiting {
    pub(super) fn answers(&self, now: Duration) -> bool {
        now < self.answers_until
    }
}

impl Snapshots {
    /// Queues a transfer, which replaces an earlier transfer to the same follower.
    pub(crate) fn queue_transfer(&mut self, to: NodeId) {
        self.waiting.retain(|waiting| waiting.to != to);
        if let Some(before) = self.outgoing.remove(&to) {
            before.cancel();
        }
        // Each follower is queued once, so the queue is no longer than the cluster.
        self.waiting.push_back(Waiting { to, answers_until: Duration::ZERO });
    }

    /// Records the time until which a follower counts as alive.
    pub(crate) fn answers_until(&mut self, follower: NodeId, until: Duration) {
        if let Some(waiting) = self.waiting.iter_mut().find(|waiting| waiting.to == follower) {
            waiting.answers_until = until;
        }
    }

    /// Ends all transfers, because this node does not lead.
    pub(crate) fn clear_transfers(&mut self) {
        self.outgoing.retain(|_, outgoing| {
            outgoing.cancel();
            false
        });
        self.waiting.clear();
        self.refusals.clear();
    }

    /// Passes the answer of a follower to the task that sends the snapshot. An answer that belongs
    /// to an earlier transfer is ignored.
    pub(crate) fn take_response(&self, response: SnapshotResponse) {
        match self.outgoing.get(&response.from) {
            Some(outgoing) if outgoing.transfer == response.transfer => {
                outgoing.answers.put(response.status);
            }
            Some(_) | None => {}
        }
    }

    /// Forgets which snapshots a disconnected peer has refused as too long. The peer may restart
    /// with a higher limit.
    pub(crate) fn disconnected(&mut self, peer: NodeId) {
        self.refusals.forget(peer);
        self.answers_until(peer, Duration::ZERO);
    }
}

impl Driver {
    /// Starts queued transfers, at most `Options::snapshots_sending_max` at a time. If a follower
    /// has refused this snapshot as too long, the next transfer to it begins only after a pause.
    pub(crate) fn begin_transfers(&mut self) {
        let snapshots = &mut self.snapshots;
        snapshots.offer_at = Duration::MAX;
        let offer = Offer {
            last: snapshots.last(),
            image_bytes: Some(snapshots.image_bytes).filter(|bytes| *bytes > 0),
        };
        for _ in 0..self.snapshots.waiting.len() {
            let snapshots = &mut self.snapshots;
            if snapshots.outgoing.len() >= self.options.snapshots_sending_max {
                break;
            }
            let Some(waiting @ Waiting { to, .. }) = snapshots.waiting.pop_front() else { break };
            // Transfers to a dead follower would keep a stub from replacing the snapshot.
            let is_silent = snapshots.database.is_some() && !waiting.answers(self.now);
            if !self.node.configuration().contains(to) {
                // The follower was removed. The core still waits for the result of the transfer,
                // and needs it in case the follower is added again.
                let outcome = SnapshotOutcome::Failed;
                snapshots.refusals.forget(to);
                self.node.step(Input::SnapshotSent { to, outcome });
            } else if is_silent || snapshots.lacks_state() {
                snapshots.waiting.push_back(waiting);
            } else if let Some(until) = snapshots.refusals.holds_back(to, offer, self.now) {
                snapshots.offer_at = snapshots.offer_at.min(until);
                snapshots.waiting.push_back(waiting);
            } else {
                self.begin_transfer(to);
            }
        }
    }

    fn begin_transfer(&mut self, to: NodeId) {
        let transfer = self.parts.runtime.random();
        let answers = Arc::new(Answers::default());
        let sending = Sending {
            from: self.node.id(),
            to,
            transfer,
            chunk_bytes: self.options.snapshot_chunk_bytes,
            has_database: self.snapshots.database.is_some(),
            answers: Arc::clone(&answers),
            pace: Arc::clone(&self.snapshots.pace),
            storage: Arc::clone(&self.parts.storage),
            transport: Arc::clone(&self.parts.transport),
            runtime: Arc::clone(&self.parts.runtime),
        };
        self.snapshots.outgoing.insert(to, Outgoing { transfer, answers });
        let intake = Arc::clone(&self.parts.intake);
        let task = async move {
            let result = sending.run().await;
            intake.complete(Completion::SnapshotSent { to, transfer, result });
        };
        self.tasks.spawn(&*self.parts.runtime, "snapshot sender", task);
    }

    /// Tells the core how a transfer has ended, and begins the next one. The result of an earlier
    /// transfer to the same follower is ignored.
    pub(crate) fn transfer_ended(&mut self, to: NodeId, transfer: u64, result: TransferResult) {
        let current = self.snapshots.outgoing.get(&to);
        if current.is_some_and(|outgoing| outgoing.transfer == transfer) {
            self.snapshots.outgoing.remove(&to);
            self.note_refusal(to, result);
            self.node.step(Input::SnapshotSent { to, outcome: result.outcome() });
            self.begin_transfers();
        }
    }

    /// Records whether the follower refused the snapshot because of its length. After a refusal,
    /// the next offer is delayed, because the core would otherwise start the transfer again with
    /// the next heartbeat.
    fn note_refusal(&mut self, to: NodeId, result: TransferResult) {
        let refusals = &mut self.snapshots.refusals;
        match result {
            TransferResult::TooLong { last, image_bytes, image_bytes_max } => {
                let pause = refusals.refused(to, last, image_bytes_max, self.now);
                self.refused.snapshots_by_peers += 1;
                let node = self.node.id();
                tracing::warn!(
                    %node, %to, %last, image_bytes, image_bytes_max, ?pause,
                    "a snapshot is too long for a peer, which cannot follow without it"
                );
            }
            TransferResult::Delivered(_) => refusals.forget(to),
            TransferResult::Failed => {}
        }
    }
}
