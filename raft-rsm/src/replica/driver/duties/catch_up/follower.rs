//! Decides whether one follower is keeping up, is catching up, or is making no progress.
//!
//! All times here are on a clock that runs only while the follower responds to heartbeats. So a dead follower
//! causes no warning. If a follower is often disconnected, the clock is often stopped, so the warning comes
//! later.

use std::time::Duration;

use raft_core::LogIndex;

use super::super::snapshot_sending::Progress;
use super::rounds::Rounds;
use crate::replica::snapshot_transfer::sending::TransferResult;

/// How long a follower may go without progress before the leader warns. The time that one message needs on
/// the link is added to this limit.
const PATIENCE: Duration = Duration::from_secs(10);

/// The speed of the slowest link that is expected: half of 250 kbit/s. The leader sees no progress while one
/// message is in transit, so the leader allows each message its transit time at this speed.
const LINK_BYTES_PER_SECOND_MIN: u64 = 16_000;

/// The time that a follower is allowed for making a fully received snapshot durable.
const SYNC_MAX: Duration = Duration::from_mins(1);

/// This many failed transfers in a row cause a warning.
const FAILED_MAX: u32 = 3;

/// The leader warns if a follower has received this many snapshots and needs yet another one. A second snapshot
/// is normal if the leader has compacted its log during the first transfer.
const DELIVERED_MAX: u32 = 2;

/// The leader's view of a follower at one moment.
#[derive(Copy, Clone, Debug, Default)]
pub(super) struct Sample {
    /// The last entry of the leader's log.
    pub(super) last: LogIndex,
    pub(super) matched: LogIndex,
    pub(super) needs_snapshot: bool,
    /// The transfer of a snapshot that is in progress.
    pub(super) transfer: Option<Progress>,
    /// Whether the leader is still building the snapshot, or is busy with other transfers.
    pub(super) waits_for_leader: bool,
    /// The maximum size of a snapshot chunk.
    pub(super) chunk_bytes: usize,
    /// The follower keeps up as long as it gets each entry within this time.
    pub(super) lag_max: Duration,
}

/// The state of a follower that is behind.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) struct Verdict {
    /// Also true in the pause between a failed transfer and the next one.
    pub(super) needs_snapshot: bool,
    pub(super) stall: Option<Stall>,
}

/// Why a follower does not catch up.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum Stall {
    SnapshotTooLong,
    TransfersFail,
    SnapshotAfterSnapshot,
    StoresNothing,
    ReceivesNothing,
    LagGrows,
    WitnessLeads,
}

impl Stall {
    /// Returns the value of [`crate::CatchUp::stalled`].
    pub(super) fn advice(self) -> &'static str {
        match self {
            Stall::SnapshotTooLong => {
                "it refuses the snapshot as too long; raise its option snapshot_bytes_max"
            }
            Stall::WitnessLeads => {
                "it needs a snapshot, which a witness does not have; start the other full node; if that node's \
                 data is lost, recover the cluster from this follower, or restore a backup"
            }
            Stall::TransfersFail => {
                "the transfers of a snapshot to it fail again and again; check its log, the free \
                 space on its disk, and the network to it"
            }
            Stall::SnapshotAfterSnapshot => {
                "it needs one snapshot after another, because the leader compacts its log during \
                 each transfer; raise snapshot_log_bytes on the leader, write less, or allow the \
                 transfer more bandwidth"
            }
            Stall::StoresNothing => {
                "it receives entries but does not store them; check whether its disk is full or hangs"
            }
            Stall::ReceivesNothing => {
                "it answers heartbeats but confirms no data; check its disk, the logs of both \
                 nodes, and whether the network to it drops large packets"
            }
            Stall::LagGrows => {
                "the leader appends entries faster than the follower gets them; write less, or give \
                 it a faster link or disk"
            }
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Follower {
    /// The total time for which the follower has responded to heartbeats.
    clock: Duration,
    /// The last entry that the follower has received, durable or not.
    received: LogIndex,
    /// The match index in the previous sample.
    previous_matched: LogIndex,
    /// The received part of the snapshot in the previous sample, in bytes.
    previous_received_bytes: u64,
    /// When the follower last made progress, or had nothing left to receive.
    gained_at: Duration,
    /// When the follower has last stored entries, or has had none to store.
    stored_at: Duration,
    rounds: Rounds,
    /// The size of the largest `AppendEntries` message sent in the current catch-up round (see `Rounds`), and
    /// the same for the previous round. Older messages do not matter, because the follower has acknowledged
    /// their entries.
    message_bytes: [usize; 2],
    /// The number of snapshots that the follower has got since it last kept up.
    delivered: u32,
    failed: Failed,
}

/// The transfers that have failed since the follower last got entries or a whole snapshot.
#[derive(Debug, Default)]
struct Failed {
    count: u32,
    /// The most bytes that one of these transfers has delivered. The warning about failed transfers ends once
    /// a new transfer has delivered more bytes than that.
    received_bytes: u64,
    /// Whether the follower refused the latest transfer because the image was too long.
    is_too_long: bool,
}

impl Follower {
    /// Records a response to a heartbeat, which has arrived `pause` after the previous one.
    pub(super) fn answered(&mut self, received: LogIndex, pause: Duration) {
        self.received = received;
        self.clock = self.clock.saturating_add(pause);
    }

    pub(super) fn sent(&mut self, message_bytes: usize) {
        self.message_bytes[0] = self.message_bytes[0].max(message_bytes);
    }

    pub(super) fn transfer_ended(&mut self, result: TransferResult, received_bytes: u64) {
        let count = self.failed.count.saturating_add(1);
        self.failed = match result {
            TransferResult::Delivered(_) => {
                self.delivered = self.delivered.saturating_add(1);
                self.gained_at = self.clock;
                Failed::default()
            }
            TransferResult::Failed => {
                let received_bytes = received_bytes.max(self.failed.received_bytes);
                Failed { count, received_bytes, is_too_long: false }
            }
            TransferResult::TooLong { .. } => {
                Failed { count, received_bytes: 0, is_too_long: true }
            }
        };
    }

    /// Returns `None` if the follower keeps up.
    pub(super) fn observe(&mut self, sample: &Sample) -> Option<Verdict> {
        let now = self.clock;
        let Sample { last, matched, .. } = *sample;
        let received_bytes = sample.transfer.map_or(0, |transfer| transfer.received_bytes);
        let has_stored = matched > self.previous_matched || matched >= last;
        let has_received_chunks = received_bytes > self.previous_received_bytes;
        self.previous_matched = matched;
        self.previous_received_bytes = received_bytes;
        if has_stored {
            self.failed = Failed::default();
        }
        let needs_snapshot = sample.needs_snapshot || self.failed.count > 0;
        if has_stored || has_received_chunks || sample.waits_for_leader {
            self.gained_at = now;
        }
        if has_stored || self.received <= matched || needs_snapshot {
            self.stored_at = now;
        }
        if self.rounds.observe(matched, last, now, sample.lag_max) {
            self.message_bytes = [0, self.message_bytes[0]];
        }
        if self.rounds.behind_for(now) < sample.lag_max && !needs_snapshot {
            self.delivered = 0;
            return None;
        }
        let stall = match needs_snapshot {
            true => self.stall_of_snapshot(sample, received_bytes),
            false => self.stall_of_log(sample),
        };
        let is_late = self.rounds.behind_for(now) >= PATIENCE;
        Some(Verdict { needs_snapshot, stall: stall.filter(|_| is_late) })
    }

    fn stall_of_snapshot(&self, sample: &Sample, received_bytes: u64) -> Option<Stall> {
        let is_no_further = received_bytes <= self.failed.received_bytes;
        let is_complete = sample.transfer.is_some_and(|it| it.image_bytes == Some(received_bytes));
        let step = if is_complete { SYNC_MAX } else { time_on_link(sample.chunk_bytes) };
        if self.failed.is_too_long && is_no_further {
            Some(Stall::SnapshotTooLong)
        } else if self.failed.count >= FAILED_MAX && is_no_further {
            Some(Stall::TransfersFail)
        } else if self.is_overdue(self.gained_at, step) {
            Some(Stall::ReceivesNothing)
        } else {
            (self.delivered >= DELIVERED_MAX).then_some(Stall::SnapshotAfterSnapshot)
        }
    }

    fn stall_of_log(&self, sample: &Sample) -> Option<Stall> {
        let step = time_on_link(self.message_bytes[0].max(self.message_bytes[1]));
        let lacks = sample.last.0.saturating_sub(sample.matched.0);
        if self.is_overdue(self.stored_at, Duration::ZERO) {
            Some(Stall::StoresNothing)
        } else if self.received <= sample.matched && self.is_overdue(self.gained_at, step) {
            Some(Stall::ReceivesNothing)
        } else {
            self.rounds.lag_grows(lacks, self.clock).then_some(Stall::LagGrows)
        }
    }

    /// Whether progress is overdue. The follower last made progress at `since`, and its next step, such as
    /// receiving one chunk, is expected to take up to `step`.
    fn is_overdue(&self, since: Duration, step: Duration) -> bool {
        self.clock.saturating_sub(since) >= PATIENCE.saturating_add(step)
    }
}

fn time_on_link(bytes: usize) -> Duration {
    Duration::from_secs(bytes as u64 / LINK_BYTES_PER_SECOND_MIN)
}

#[cfg(test)]
mod tests;
