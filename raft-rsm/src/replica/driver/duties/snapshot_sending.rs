//! Decides which followers get the newest snapshot, and when. `snapshot_transfer/sending.rs` sends it.

mod refusals;
mod streamed;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use raft_core::{EntryId, Input, NodeId, SnapshotOutcome};

use self::refusals::{Offer, Refusals};
use self::streamed::Streamed;
use super::NEVER;
use super::snapshots::Snapshots;
use crate::codec::host_message::TRANSFER_MIN;
use crate::maps::SmallMap;
use crate::replica::driver::StateLocation;
use crate::replica::driver::state::{Action, State};
use crate::replica::snapshot_transfer::sending::{Answers, TransferResult};
use crate::transport::{SnapshotResponse, SnapshotStatus};

#[derive(Default)]
pub(super) struct SnapshotSending {
    /// The transfer in progress to each follower.
    running: SmallMap<NodeId, Running>,
    /// The followers whose transfer has not begun yet, each at most once.
    waiting: VecDeque<Waiting>,
    refusals: Refusals,
    streamed: Streamed,
    last_id: u64,
}

struct Running {
    id: u64,
    /// Passes the follower's answers to the task that sends the snapshot.
    answers: Arc<Answers>,
    progress: Progress,
    /// Whether the image is streamed from a read view of the database, and not from a stored snapshot.
    is_streamed: bool,
}

impl Running {
    /// Whether the task is still measuring the image's length, and so has sent nothing yet.
    fn is_counting(&self) -> bool {
        self.is_streamed && self.answers.streamed_bytes().is_none()
    }
}

/// The part of a snapshot that a follower has confirmed.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) struct Progress {
    pub(super) received_bytes: u64,
    /// The size of the snapshot that was the newest one when the transfer began, if it is known.
    pub(super) image_bytes: Option<u64>,
}

struct Waiting {
    to: NodeId,
    /// Until this time, the follower counts as alive. This field is zero when the transfer is queued, so only
    /// the follower's answers after that moment count. An earlier answer would prove nothing, because the
    /// core also requests a snapshot for a follower whose connection has just failed.
    alive_until: Duration,
}

impl SnapshotSending {
    /// The transfer ids begin at a random number, so that a follower does not mistake a transfer for one from
    /// before a restart of this node.
    pub(super) fn new(random: u64) -> SnapshotSending {
        SnapshotSending { last_id: random, ..SnapshotSending::default() }
    }

    /// Queues a transfer, which replaces an earlier transfer to the same follower.
    pub(super) fn queue(&mut self, to: NodeId) {
        if let Some(replaced) = self.running.remove(&to) {
            replaced.answers.cancel();
        }
        self.waiting.retain(|waiting| waiting.to != to);
        self.waiting.push_back(Waiting { to, alive_until: Duration::ZERO });
    }

    pub(super) fn alive_until(&mut self, follower: NodeId, until: Duration) {
        if let Some(waiting) = self.waiting.iter_mut().find(|waiting| waiting.to == follower) {
            waiting.alive_until = until;
        }
        if let Some(running) = self.running.get(&follower).filter(|_| !until.is_zero()) {
            running.answers.mark_alive();
        }
    }

    /// The peer may restart with a higher limit for snapshots, so its refusals are forgotten.
    pub(super) fn disconnected(&mut self, peer: NodeId) {
        self.refusals.forget(peer);
        self.alive_until(peer, Duration::ZERO);
    }

    /// Passes a follower's answer to the task that sends it the snapshot, unless the transfer has ended.
    pub(super) fn take_response(&mut self, response: SnapshotResponse) {
        let running = self.running.get_mut(&response.from);
        let Some(running) = running.filter(|it| it.id == response.transfer) else { return };
        if let SnapshotStatus::Continue { offset, .. } = response.status {
            let Progress { received_bytes, image_bytes } = &mut running.progress;
            *received_bytes = offset.max(*received_bytes);
            // The offset can exceed `image_bytes` if the task has opened a newer snapshot than the driver
            // knew of. The size is then unknown.
            image_bytes.take_if(|bytes| *bytes < offset);
        }
        running.answers.put(response.status);
    }

    /// Returns the values that the task of a running transfer shares with the driver.
    pub(super) fn answers_of(&self, to: NodeId, transfer: u64) -> Option<&Answers> {
        self.running.get(&to).filter(|running| running.id == transfer).map(|it| &*it.answers)
    }

    /// Tells the core how a transfer has ended, and returns the number of bytes that the follower has
    /// confirmed. Returns `None` if a later transfer has replaced this one.
    pub(super) fn ended(
        &mut self,
        to: NodeId,
        transfer: u64,
        result: TransferResult,
        state: &mut State,
    ) -> Option<u64> {
        self.running.get(&to).filter(|running| running.id == transfer)?;
        let Running { answers, progress, .. } = self.running.remove(&to)?;
        let mut outcome = SnapshotOutcome::Failed;
        match result {
            TransferResult::Delivered(last) => {
                self.refusals.forget(to);
                outcome = SnapshotOutcome::Delivered(last);
                if let Some(image_bytes) = answers.streamed_bytes() {
                    self.streamed.delivered(to, image_bytes, state);
                }
            }
            // The leader pauses before it offers the snapshot again. Otherwise the core would restart the
            // transfer with the next heartbeat, and the follower would refuse it again.
            TransferResult::TooLong { last, image_bytes, image_bytes_max } => {
                let pause = self.refusals.refused(to, last, image_bytes_max, state.now);
                state.refused.snapshots_by_peers += 1;
                tracing::warn!(
                    node = %state.node.id(), %to, %last, image_bytes, image_bytes_max, ?pause,
                    "a snapshot is too long for a peer, which cannot follow without it"
                );
            }
            TransferResult::Failed => {}
        }
        state.node.step(Input::SnapshotSent { to, outcome });
        Some(progress.received_bytes)
    }

    /// Starts queued transfers, at most `Options::snapshots_sending_max` at a time.
    pub(super) fn run(&mut self, state: &mut State, snapshots: &Snapshots) -> Duration {
        if !state.leads() {
            // The core has forgotten all transfers.
            self.clear();
        }
        self.streamed.update(state);
        let is_streamed = snapshots.location == StateLocation::Folder;
        let offer = match is_streamed {
            // `Refusals::holds_back` ends the pause after a refusal early if the offered snapshot is newer. A
            // streamed image is always newer, because each transfer uses a new read view. But the newer image
            // is unlikely to be shorter. So the offer has `EntryId::ZERO`, which never counts as newer.
            true => Offer { last: EntryId::ZERO, image_bytes: None },
            false => Offer { last: snapshots.last(), image_bytes: snapshots.image_bytes() },
        };
        let mut deadline = NEVER;
        self.waiting.retain(|&Waiting { to, alive_until }| {
            // The transfer to a silent follower does not begin yet, because its chunks would be lost. Also,
            // if the machine has a database, repeated attempts would keep the node from replacing its whole
            // snapshot with a stub, because the snapshot is kept for a while after each transfer.
            let is_silent = state.now >= alive_until;
            if self.running.len() >= state.options.snapshots_sending_max {
                return true;
            }
            if !state.is_member(to) {
                // The follower was removed. The core is still told that the transfer has failed, so that it
                // does not wait for this transfer if the follower is added again.
                state.node.step(Input::SnapshotSent { to, outcome: SnapshotOutcome::Failed });
                self.refusals.forget(to);
                return false;
            }
            if is_silent || state.is_outvoted || snapshots.has_nothing_to_send() {
                return true;
            }
            if is_streamed && state.now < snapshots.refuses_until() {
                deadline = deadline.min(snapshots.refuses_until());
                return true;
            }
            if let Some(until) = self.refusals.holds_back(to, offer, state.now) {
                deadline = deadline.min(until);
                return true;
            }
            self.last_id = self.last_id.wrapping_add(1).max(TRANSFER_MIN);
            let transfer = self.last_id;
            let answers = Arc::<Answers>::default();
            let progress = Progress { received_bytes: 0, image_bytes: offer.image_bytes };
            let running =
                Running { id: transfer, answers: Arc::clone(&answers), progress, is_streamed };
            self.running.insert(to, running);
            state.actions.push(Action::SendSnapshot { to, transfer, answers });
            false
        });
        deadline
    }

    pub(super) fn progress(&self, to: NodeId) -> Option<Progress> {
        let Running { progress, answers, .. } =
            self.running.get(&to).filter(|it| !it.is_counting())?;
        Some(Progress {
            image_bytes: answers.streamed_bytes().or(progress.image_bytes),
            ..*progress
        })
    }

    /// Returns the size of the largest streamed image whose receiver still needs the log entries after it. A
    /// streamed image is one that is sent straight from the database. An unknown size counts as `u64::MAX`.
    pub(super) fn streamed_bytes(&self) -> Option<u64> {
        let running = self.running.values().filter(|running| running.is_streamed);
        let running = running.map(|running| running.answers.streamed_bytes().unwrap_or(u64::MAX));
        running.chain(self.streamed.image_bytes()).max()
    }

    /// Whether the follower waits until another transfer ends, or until this node has built a snapshot.
    pub(super) fn must_wait(&self, to: NodeId, state: &State, snapshots: &Snapshots) -> bool {
        let is_busy = self.running.len() >= state.options.snapshots_sending_max
            || (snapshots.has_nothing_to_send() && snapshots.compaction.is_building());
        (is_busy && self.waiting.iter().any(|waiting| waiting.to == to))
            || self.running.get(&to).is_some_and(Running::is_counting)
    }

    pub(super) fn has_work(&self) -> bool {
        self.are_running()
            || !self.waiting.is_empty()
            || self.streamed.image_bytes().next().is_some()
    }

    pub(super) fn are_running(&self) -> bool {
        !self.running.is_empty()
    }

    pub(super) fn live_follower_waits(&self, now: Duration) -> bool {
        self.waiting.iter().any(|waiting| now < waiting.alive_until)
    }

    pub(super) fn clear(&mut self) {
        self.running.values().for_each(|running| running.answers.cancel());
        self.running.clear();
        self.waiting.clear();
        self.refusals.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::driver::fixtures::*;

    #[test]
    fn transfers_take_turns_and_pause_after_a_refusal() {
        let mut sending = SnapshotSending::new(10);
        let mut state = leader();
        let snapshots = Snapshots::new(&crate::replica::driver::Stored::default(), 1, &state);
        state.options_mut().snapshots_sending_max = 1;
        let run = |sending: &mut SnapshotSending, state: &mut State| {
            sending.waiting.iter_mut().for_each(|waiting| waiting.alive_until = NEVER);
            let deadline = sending.run(state, &snapshots);
            (sending.running.iter().map(|(to, it)| (to.0, it.id)).collect::<Vec<_>>(), deadline)
        };
        [2, 3].into_iter().for_each(|to| sending.queue(NodeId(to)));
        assert_eq!(run(&mut sending, &mut state), (vec![(2, 256)], NEVER));
        let waits = [2, 3].map(|to| sending.must_wait(NodeId(to), &state, &snapshots));
        assert_eq!(waits, [false, true]);
        let too_long =
            TransferResult::TooLong { last: snapshots.last(), image_bytes: 9, image_bytes_max: 8 };
        sending.ended(NodeId(2), 256, too_long, &mut state);
        sending.queue(NodeId(2));
        assert_eq!(run(&mut sending, &mut state), (vec![(3, 257)], NEVER));
        sending.ended(NodeId(3), 257, TransferResult::Failed, &mut state);
        assert_eq!(run(&mut sending, &mut state), (vec![], state.after(SECOND)));
        state.now += SECOND;
        assert_eq!(run(&mut sending, &mut state), (vec![(2, 258)], NEVER));
        assert_eq!(run(&mut sending, &mut follower()), (vec![], NEVER));
    }
}
