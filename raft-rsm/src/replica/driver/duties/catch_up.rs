//! Shows the progress of followers that catch up, and warns about a follower that makes no progress.
//!
//! A leader watches its followers (`catch_up/follower.rs`), and a follower watches itself. The duty
//! takes a few samples a second, when heartbeats wake the driver.

mod follower;
mod rounds;

use std::time::Duration;

use raft_core::{Envelope, Incarnation, LogIndex, Message, NodeId, PeerStatus, Replication, Term};

use self::follower::{Follower, Sample, Stall};
use self::rounds::Rounds;
use super::NEVER;
use super::snapshot_sending::SnapshotSending;
use super::snapshots::Snapshots;
use crate::replica::driver::state::State;
use crate::replica::snapshot_transfer::receiving::{Chunks, Reception};
use crate::replica::snapshot_transfer::sending::TransferResult;
use crate::status::{CatchUp, Status, has_member};

const SAMPLE_EACH: Duration = Duration::from_millis(250);

/// The shortest time between two warnings about one follower.
const WARN_EACH: Duration = Duration::from_mins(1);

/// The status no longer lists a follower that has been silent for this long.
const SILENCE_MAX: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct CatchUps {
    /// The term in which this node leads. `None` while it does not lead.
    leads_in: Option<Term>,
    /// The other members, while this node leads.
    followers: Vec<Watched>,
    /// The commit index in the latest message with entries that this node has received from a leader.
    leader_commit: LogIndex,
    /// Measures how long this node takes to reach `leader_commit`.
    own: Rounds,
    sample_at: Duration,
    /// Whether a heartbeat or its response has arrived since the last sample.
    has_heartbeat: bool,
    /// The value of [`Status::catching_up`].
    shown: Vec<CatchUp>,
}

struct Watched {
    id: NodeId,
    /// The follower's incarnation according to the configuration. If it changes, the tracking starts over.
    incarnation: Option<Incarnation>,
    follower: Follower,
    /// When the follower has last responded, on the runtime's clock.
    heard_at: Option<Duration>,
    /// The earliest time for the next warning.
    warn_at: Duration,
    /// Whether a warning was logged, and the follower has not caught up since.
    is_reported: bool,
}

impl CatchUps {
    /// Records a follower's heartbeat response, or the leader's commit index.
    pub(super) fn take_message(&mut self, envelope: &Envelope, state: &State) {
        let Envelope { from, incarnation, term, message, .. } = envelope;
        self.has_heartbeat |= matches!(
            message,
            Message::Heartbeat { round: Some(_), .. } | Message::HeartbeatResponse { .. }
        );
        if let Message::AppendEntries { commit, .. } = message {
            if *term >= state.node.term() {
                self.leader_commit = *commit;
            }
        } else if let Message::HeartbeatResponse { received, .. } = message
            && let Some(watched) = self.watched(*from)
            && has_member(state.node.configuration(), *from, *incarnation)
        {
            // An outage of the follower must not count as time without progress. So the time since its
            // previous response is capped at `pause_max`.
            let pause_max = lag_max(state).saturating_mul(2);
            let before = watched.heard_at.replace(state.now).unwrap_or(state.now);
            watched.follower.answered(*received, state.now.saturating_sub(before).min(pause_max));
        }
    }

    /// Records the sizes of the entries that this node is about to send.
    pub(super) fn sending(&mut self, messages: &[Envelope]) {
        for envelope in messages {
            if let Message::AppendEntries { entries, .. } = &envelope.message
                && let Some(watched) = self.watched(envelope.to)
            {
                watched.follower.sent(entries.cost_bytes());
            }
        }
    }

    /// Records that a snapshot transfer has ended. The follower had confirmed `received_bytes` of the image.
    pub(super) fn transfer_ended(
        &mut self,
        to: NodeId,
        result: TransferResult,
        received_bytes: u64,
    ) {
        if let Some(watched) = self.watched(to) {
            watched.follower.transfer_ended(result, received_bytes);
        }
    }

    fn watched(&mut self, id: NodeId) -> Option<&mut Watched> {
        self.followers.iter_mut().find(|watched| watched.id == id)
    }

    /// Returns whether a node is catching up, or a sample is due. A sample is due only once a heartbeat or
    /// its response has arrived. Waiting for a heartbeat hides no lagging follower, because a leader keeps
    /// sending heartbeats as long as a follower is behind.
    pub(super) fn has_work(&self, state: &State) -> bool {
        !self.shown.is_empty() || (self.has_heartbeat && state.now >= self.sample_at)
    }

    /// `chunks` is `None` if this node has never received a snapshot.
    pub(super) fn run(
        &mut self,
        state: &State,
        sending: &SnapshotSending,
        snapshots: &Snapshots,
        chunks: Option<&Chunks>,
    ) -> Duration {
        let leads_in = state.leads().then(|| state.node.term());
        if leads_in != self.leads_in {
            *self = CatchUps { leads_in, ..CatchUps::default() };
        }
        if state.now >= self.sample_at {
            self.sample_at = state.after(SAMPLE_EACH);
            self.has_heartbeat = false;
            self.shown = match leads_in {
                Some(_) => self.sample_followers(state, sending, snapshots),
                None => Vec::from_iter(self.sample_own(state, chunks.and_then(Chunks::reception))),
            };
        } else if !self.shown.is_empty() {
            // While the status lists a node as catching up, a timer ensures another sample. The node may have
            // caught up since the last sample, and the group may fall asleep after this pass. Without the
            // timer, the status would then list the node for ever.
            return self.sample_at;
        }
        NEVER
    }

    fn sample_followers(
        &mut self,
        state: &State,
        sending: &SnapshotSending,
        snapshots: &Snapshots,
    ) -> Vec<CatchUp> {
        let incarnation_of = |id| Some(state.node.configuration().member(id)?.incarnation);
        self.followers.retain(|watched| incarnation_of(watched.id) == Some(watched.incarnation));
        let mut shown = Vec::new();
        for peer in state.node.status().peers {
            let Some(incarnation) = incarnation_of(peer.id) else { continue };
            let Some(watched) = self.watched(peer.id) else {
                self.followers.reserve_exact(1);
                self.followers.push(Watched::new(peer.id, incarnation));
                continue;
            };
            let sample = Sample {
                last: state.node.last().index,
                matched: peer.matched,
                needs_snapshot: peer.replication == Replication::Snapshot,
                transfer: sending.progress(peer.id),
                waits_for_leader: sending.must_wait(peer.id, state, snapshots),
                chunk_bytes: state.options.snapshot_chunk_bytes,
                lag_max: lag_max(state),
            };
            shown.extend(watched.sample(&peer, &sample, state));
        }
        shown
    }

    fn sample_own(&mut self, state: &State, reception: Option<Reception>) -> Option<CatchUp> {
        let commit = state.node.commit();
        // A transfer is ignored if this node has already committed the snapshot's last entry. That happens if
        // the sender has abandoned the transfer, and another leader has sent the entries.
        let reception = reception.filter(|reception| reception.last > commit);
        let goal = self.leader_commit.max(reception.map_or(LogIndex::ZERO, |it| it.last));
        self.own.observe(commit, goal, state.now, lag_max(state));
        let lags = self.own.behind_for(state.now) >= lag_max(state);
        (reception.is_some() || (lags && state.node.leader().is_some())).then(|| CatchUp {
            id: state.node.id(),
            entries_behind: goal.0.saturating_sub(commit.0),
            snapshot_received_bytes: reception.map(|it| it.received_bytes),
            snapshot_bytes: reception.map(|it| it.image_bytes),
            stalled: None,
        })
    }

    /// Returns whether the node lags far behind in the log, or receives a snapshot.
    pub(super) fn lists(&self, id: NodeId) -> bool {
        self.shown.iter().any(|it| it.id == id)
    }

    pub(super) fn publish(&self, status: &mut Status) {
        if status.catching_up != self.shown {
            status.catching_up = self.shown.clone();
        }
    }
}

/// A follower keeps up as long as it gets each entry within this time.
fn lag_max(state: &State) -> Duration {
    state.election_timeout().saturating_mul(2).max(Duration::from_secs(1))
}

impl Watched {
    fn new(id: NodeId, incarnation: Option<Incarnation>) -> Watched {
        let follower = Follower::default();
        let warn_at = Duration::ZERO;
        Watched { id, incarnation, follower, heard_at: None, warn_at, is_reported: false }
    }

    /// Returns the follower's part of the status, and logs a warning if one is due.
    fn sample(&mut self, peer: &PeerStatus, sample: &Sample, state: &State) -> Option<CatchUp> {
        let node = state.node.id();
        let follower = self.id;
        let Some(verdict) = self.follower.observe(sample) else {
            if std::mem::take(&mut self.is_reported) {
                tracing::info!(%node, %follower, "the follower has caught up");
            }
            return None;
        };
        if state.now.saturating_sub(self.heard_at?) > SILENCE_MAX.max(sample.lag_max) {
            return None;
        }
        // The match index is 0 until the follower has accepted entries in this term. Until then, the next
        // index is the better estimate.
        let has = match peer.replication {
            Replication::Replicate => peer.matched.0,
            Replication::Probe | Replication::Snapshot => peer.next.0.saturating_sub(1),
        };
        let entries_behind = sample.last.0.saturating_sub(has);
        let lacks_source = verdict.needs_snapshot && state.options.witness;
        let stall =
            verdict.stall.map(|stall| if lacks_source { Stall::WitnessLeads } else { stall });
        let stalled = stall.map(Stall::advice);
        if let Some(advice) = stalled.filter(|_| state.now >= self.warn_at) {
            self.warn_at = state.after(WARN_EACH);
            self.is_reported = true;
            tracing::warn!(%node, %follower, entries_behind, "a follower does not catch up: {advice}");
        }
        let received_bytes = sample.transfer.map_or(0, |transfer| transfer.received_bytes);
        Some(CatchUp {
            id: self.id,
            entries_behind,
            snapshot_received_bytes: verdict.needs_snapshot.then_some(received_bytes),
            snapshot_bytes: sample.transfer.and_then(|transfer| transfer.image_bytes),
            stalled: stalled.map(str::to_owned),
        })
    }
}

#[cfg(test)]
mod tests;
