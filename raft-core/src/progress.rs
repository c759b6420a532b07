//! A leader's view of one peer: which entries the peer has, and which ones to send next.

use alloc::collections::VecDeque;
use core::time::Duration;

use crate::loss::Trust;
use crate::notice::LossId;
use crate::{Entries, FetchId, Incarnation, Limits, LogIndex, Member, NodeId, SendWindow};

/// A leader's view of one peer (paper, Fig. 2: `nextIndex` and `matchIndex`).
#[derive(Clone, Debug)]
#[cfg_attr(feature = "model", derive(Hash))]
pub(crate) struct Progress {
    pub(crate) id: NodeId,
    /// The only incarnation (data directory) of the peer whose responses the leader accepts. It
    /// comes from the configuration. If the configuration names none, the leader takes the first
    /// incarnation that sends a recent response ([`Progress::is_recent`]). A voter's response must
    /// also have [`crate::Envelope::is_meant`] set.
    pub(crate) incarnation: Option<Incarnation>,
    /// An incarnation that has responded without [`crate::Envelope::is_meant`] while `incarnation`
    /// was `None`. The leader ignores its responses, because the node may have lost its disk.
    pub(crate) unmeant: Option<Incarnation>,
    /// The first log index and the first heartbeat round after this peer became a member. They
    /// matter while `incarnation` is `None`: see [`Progress::is_recent`].
    first: (LogIndex, u64),
    /// Set if the peer was removed from the configuration.
    pub(crate) leaving: Option<Leaving>,
    /// The match index: up to here the peer's log is durable and matches the leader's.
    pub(crate) matched: LogIndex,
    pub(crate) trust: Trust,
    /// The latest loss of entries that the peer has reported, and the index of the entry that
    /// readmits the peer.
    pub(crate) loss: Option<(LossId, LogIndex)>,
    /// The index of the next entry to send.
    pub(crate) next: LogIndex,
    pub(crate) state: ProgressState,
    /// The AppendEntries messages that are not acknowledged yet. For each: the index of its last
    /// entry, and the sum of `Entry::cost_bytes` of its entries.
    pub(crate) inflight: VecDeque<(LogIndex, usize)>,
    inflight_bytes: usize,
    /// Limits `inflight_bytes` and the size of messages to the speed of the link.
    pub(crate) window: SendWindow,
    /// The AppendEntries whose round trip is being measured for `window`, identified by its last entry.
    timed: Option<(LogIndex, Departure)>,
    /// Whether the current connection has carried a heartbeat round of this leader.
    pub(crate) has_heartbeat: bool,
    /// Whether the heartbeat of the latest round is still to be sent: see [`RoundKind`].
    pub(crate) lacks_round: bool,
    /// When the leader last received a response of the peer in this term.
    pub(crate) heard_at: Duration,
    /// The latest heartbeat round that the peer has answered.
    pub(crate) answered: Option<u64>,
    /// The greatest commit index that the leader has sent to the peer.
    pub(crate) commit_sent: LogIndex,
    /// The state recorded when a still unanswered heartbeat was sent. To detect lost messages, the leader
    /// compares this state with the peer's answer to that heartbeat or a later one.
    ///
    /// A later heartbeat does not replace this value until the comparison is made. Otherwise there
    /// would never be a comparison if responses always take longer than the heartbeat interval.
    at_heartbeat: Option<AtHeartbeat>,
    /// Set if the peer has received the entries up to this index, but its acknowledgement may be
    /// lost. The next `Node::drain` then sends an AppendEntries, so that the peer acknowledges the
    /// entries up to this index again.
    pub(crate) ask: Option<LogIndex>,
    pub(crate) fetch: PeerFetch,
}

/// The round of a heartbeat, and the values of `Progress` when it was sent.
#[derive(Copy, Clone, Debug)]
#[cfg_attr(feature = "model", derive(Hash))]
struct AtHeartbeat {
    round: u64,
    matched: LogIndex,
    next: LogIndex,
    departure: Departure,
    /// The number of heartbeats that were sent for reads after this heartbeat.
    read_rounds: u8,
}

/// The most heartbeats for reads that a peer gets while it has not answered an earlier heartbeat. A new round
/// for reads can start as soon as the fastest followers have answered. So without this limit, the heartbeats
/// could fill the link to a slow follower.
const READ_ROUNDS_MAX: u8 = 4;

/// The purpose of a heartbeat round. The purpose decides whether the round includes a peer that has not
/// answered an earlier heartbeat. A peer that is skipped gets the latest round once it has answered.
#[derive(Copy, Clone, Debug)]
pub(crate) enum RoundKind {
    /// A periodic round, or one for a change of membership. Each peer gets it.
    Due,
    /// A round for reads. While a peer has not answered an earlier heartbeat, it gets at most
    /// [`READ_ROUNDS_MAX`] such rounds.
    ForReads,
    /// A round for reads that starts while an earlier round for reads is still unconfirmed. A peer gets the
    /// new round if the peer [keeps pace](Progress::keeps_pace) with the latest round that a quorum has
    /// answered.
    Overlapping { quorum_answered: Option<u64> },
}

/// When a message was sent, and how many bytes were then in flight, including its own.
#[derive(Copy, Clone, Debug, Default)]
#[cfg_attr(feature = "model", derive(Hash))]
struct Departure {
    at: Duration,
    inflight_bytes: usize,
}

/// A removed peer, which the leader keeps for a while so that the peer learns of its removal.
#[derive(Copy, Clone, Debug)]
#[cfg_attr(feature = "model", derive(Hash))]
pub(crate) struct Leaving {
    /// The configuration entry that removed the peer. The peer gets no later entries: from then on,
    /// the log may contain entries that the peer's software is too old to read.
    pub(crate) removed_at: LogIndex,
    /// When the leader forgets the peer.
    pub(crate) until: Duration,
}

/// The message of the leader that a response answers.
#[derive(Copy, Clone, Debug)]
pub(crate) enum Answered {
    /// An AppendEntries. The response names the entry at this index.
    Entry(LogIndex),
    /// The heartbeat of round `number`. The latest round of this leader is `latest`.
    Round { number: u64, latest: u64 },
}

/// In [`ProgressState::Probe`], this index means that no message was sent ([`Progress::probe_later`]). It
/// cannot be the index of a real entry.
const UNSENT: LogIndex = LogIndex(u64::MAX);

/// How a leader sends entries to a peer.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "model", derive(Hash))]
pub(crate) enum ProgressState {
    /// The leader looks for the last entry that its log and the peer's log share. It sends one
    /// message at a time.
    Probe {
        /// The unanswered message: the heartbeat round in which it was sent, the index of its last
        /// entry, and the sum of `Entry::cost_bytes` of its entries.
        sent: Option<(u64, LogIndex, usize)>,
    },
    /// The peer has accepted an AppendEntries. The leader now sends messages without waiting for
    /// responses, as far as the limits for unacknowledged messages allow.
    Replicate,
    /// The peer needs a snapshot, which is being sent.
    Snapshot,
}

/// The state of the fetch (a read from disk by the driver) for entries that the peer needs and that
/// are no longer in memory.
#[derive(Clone, Debug)]
#[cfg_attr(feature = "model", derive(Hash))]
pub(crate) enum PeerFetch {
    None,
    Asked(FetchId),
    /// The entries that were read. They start at [`Progress::next`].
    Found(Entries),
    /// The entries that the peer needs are compacted, so it needs a snapshot.
    Compacted,
}

impl PeerFetch {
    pub(crate) fn is_asked(&self, id: FetchId) -> bool {
        matches!(self, PeerFetch::Asked(asked) if *asked == id)
    }

    pub(crate) fn is_compacted(&self) -> bool {
        matches!(self, PeerFetch::Compacted)
    }
}

impl Progress {
    /// Creates the progress of a peer with an unknown log. The leader has just appended the entry
    /// at `next`, and starts to send there. Its latest heartbeat round is `round`.
    pub(crate) fn new(
        member: &Member,
        next: LogIndex,
        round: u64,
        now: Duration,
        window: SendWindow,
    ) -> Progress {
        Progress {
            id: member.id,
            incarnation: member.incarnation,
            unmeant: None,
            first: (next, round.saturating_add(1)),
            leaving: None,
            matched: LogIndex::ZERO,
            trust: Trust::Intact,
            loss: None,
            next,
            state: ProgressState::Probe { sent: None },
            inflight: VecDeque::new(),
            inflight_bytes: 0,
            window,
            timed: None,
            has_heartbeat: false,
            lacks_round: false,
            heard_at: now,
            answered: None,
            commit_sent: LogIndex::ZERO,
            at_heartbeat: None,
            ask: None,
            fetch: PeerFetch::None,
        }
    }

    /// Whether the peer has provably sent this response after it became a member. Suppose that a node was
    /// removed, lost its disk, and was added again. An older response then carries the lost disk's
    /// incarnation. If the leader accepted that incarnation, it would ignore the node's new one.
    pub(crate) fn is_recent(&self, answered: Answered) -> bool {
        let (index, round) = self.first;
        match answered {
            Answered::Entry(entry) => entry >= index,
            Answered::Round { number, latest } => (round..=latest).contains(&number),
        }
    }

    /// Returns whether the leader accepts responses of this incarnation of the peer. The leader accepts only
    /// one incarnation. If it knows none yet, it adopts `incarnation`, provided that `may_be_member` is
    /// `true`.
    pub(crate) fn hears(&mut self, incarnation: Incarnation, may_be_member: bool) -> bool {
        match self.incarnation {
            Some(known) => known == incarnation,
            None if may_be_member => {
                self.incarnation = Some(incarnation);
                true
            }
            None => {
                self.unmeant = Some(incarnation);
                false
            }
        }
    }

    /// Whether this peer counts as `voter`: both have the same id, `voter` names no other
    /// incarnation, and the peer is not excluded.
    pub(crate) fn counts_as(&self, voter: &Member) -> bool {
        voter.id == self.id
            && !self.is_excluded()
            && (voter.incarnation.is_none() || voter.incarnation == self.incarnation)
    }

    /// Whether the leader's view of the peer is still valid for this member of a new configuration.
    pub(crate) fn is_valid_for(&self, member: &Member) -> bool {
        match (self.incarnation, member.incarnation) {
            // The leader has not accepted any response of this peer yet, so nothing in this `Progress` can
            // come from another incarnation.
            (None, Some(_)) => true,
            (Some(known), Some(named)) => known == named,
            // The old configuration named the reserved incarnation, so the leader ignored all
            // responses of this member. The new configuration names none, so the leader will accept
            // an incarnation whose log it does not know.
            (Some(Incarnation::NOBODY), None) => false,
            // A peer that was removed and is now added again may have lost its disk in between.
            (None | Some(_), None) => self.leaving.is_none(),
        }
    }

    /// Whether the leader has sent the peer all entries up to `last`, and has nothing to ask it.
    pub(crate) fn has_been_sent(&self, last: LogIndex) -> bool {
        self.next > last && self.state == ProgressState::Replicate && self.ask.is_none()
    }

    /// Whether the leader may send another AppendEntries to the peer.
    pub(crate) fn may_send(&self, limits: &Limits) -> bool {
        match self.state {
            ProgressState::Probe { sent } => sent.is_none(),
            ProgressState::Replicate => {
                self.inflight.len() < limits.inflight_messages_max
                    && self.inflight_bytes < limits.inflight_bytes_max
                    // Two messages may always be in flight, even if the window is full. Otherwise an entry
                    // that is larger than the window would leave the link idle until its acknowledgement
                    // arrives.
                    && (self.window.has_room(self.inflight_bytes) || self.inflight.len() < 2)
            }
            ProgressState::Snapshot => false,
        }
    }

    /// Records that an AppendEntries was sent. The index of its last entry is `last`, and `bytes`
    /// is the sum of `Entry::cost_bytes` of its entries.
    pub(crate) fn sent(&mut self, round: u64, last: LogIndex, bytes: usize) {
        match &mut self.state {
            ProgressState::Probe { sent } => *sent = Some((round, last, bytes)),
            ProgressState::Replicate => {
                self.next = last.next();
                self.inflight.push_back((last, bytes));
                self.inflight_bytes += bytes;
            }
            ProgressState::Snapshot => {}
        }
    }

    /// Starts to measure the time until the latest AppendEntries is acknowledged. A probe is timed to learn
    /// the round trip of a new connection. Any other message is timed only if the result could raise the send
    /// window.
    pub(crate) fn time_latest(&mut self, now: Duration) {
        let (last, inflight_bytes) = match self.state {
            ProgressState::Probe { sent: Some((_, last, bytes)) } => (last, bytes),
            ProgressState::Replicate if self.window.can_grow(self.inflight_bytes) => {
                (self.next.previous(), self.inflight_bytes)
            }
            ProgressState::Probe { .. } | ProgressState::Replicate | ProgressState::Snapshot => {
                return;
            }
        };
        self.timed.get_or_insert((last, Departure { at: now, inflight_bytes }));
    }

    /// Raises the send window if the timed AppendEntries is acknowledged. A late acknowledgement does not
    /// lower the window, because the delay may come from the peer's disk and not from the link. Only
    /// heartbeats measure the link alone, since their responses wait for no disk.
    pub(crate) fn end_timing(&mut self, matched: LogIndex, now: Duration) {
        if let Some((_, departure)) = self.timed.take_if(|(last, _)| *last <= matched) {
            self.window.grow(departure.inflight_bytes, now.saturating_sub(departure.at));
        }
    }

    /// Whether the peer's log may lack the entry before `next`.
    pub(crate) fn may_reject(&self) -> bool {
        matches!(self.state, ProgressState::Probe { .. }) && self.matched.next() < self.next
    }

    /// Records that the peer has all entries up to `matched`. Returns whether the match index has
    /// grown.
    pub(crate) fn accepted(&mut self, matched: LogIndex, log_start: LogIndex) -> bool {
        self.confirmed(matched);
        let grew = matched > self.matched;
        self.matched = self.matched.max(matched);
        if self.next <= self.matched {
            // The peer already has the entries up to `matched`: the leader sent them before it
            // began to probe. The leader does not have to send them again, or to read them from
            // disk.
            self.next = self.matched.next();
            self.fetch = PeerFetch::None;
        }
        while let Some((last, bytes)) = self.inflight.front().copied() {
            if last > matched {
                break;
            }
            self.inflight.pop_front();
            self.inflight_bytes -= bytes;
        }
        match self.state {
            ProgressState::Probe { sent: Some((_, last, bytes)) }
                if matched.next() >= self.next && last >= self.next && last < UNSENT =>
            {
                // One message to the peer is not answered yet. The peer has the entry that precedes this
                // message's entries, so it will accept the message. The leader does not have to send these
                // entries again.
                self.replicate();
                self.sent(0, last, bytes);
            }
            ProgressState::Probe { .. } if grew || matched.next() >= self.next => self.replicate(),
            ProgressState::Snapshot if self.matched >= log_start => self.replicate(),
            ProgressState::Probe { .. } | ProgressState::Replicate | ProgressState::Snapshot => {}
        }
        if self.ask.is_some_and(|asked| asked <= self.matched) {
            self.ask = None;
        }
        grew
    }

    fn replicate(&mut self) {
        self.enter(ProgressState::Replicate, self.next.max(self.matched.next()));
    }

    /// Starts to send one message at a time, from `next` on. If the peer is known to have the entry
    /// at `next`, starts after the match index instead.
    pub(crate) fn probe(&mut self, next: LogIndex) {
        self.enter(ProgressState::Probe { sent: None }, next.max(self.matched.next()));
    }

    /// Like [`Progress::probe`], but sends nothing until the peer answers a heartbeat from a round
    /// after `round`.
    pub(crate) fn probe_later(&mut self, next: LogIndex, round: u64) {
        self.probe(next);
        // The leader waits as if it had sent a message. When the peer answers a later heartbeat
        // round, the leader considers this message lost, and sends the next one.
        self.state = ProgressState::Probe { sent: Some((round, UNSENT, 0)) };
    }

    /// Prepares to send unacknowledged entries again, since they may be lost.
    pub(crate) fn connection_lost(&mut self) {
        self.window.reset();
        self.has_heartbeat = false;
        match self.state {
            ProgressState::Probe { .. } => self.probe(self.next),
            ProgressState::Replicate => self.probe(self.matched.next()),
            // The driver reports the end of a snapshot transfer separately.
            ProgressState::Snapshot => {}
        }
    }

    pub(crate) fn awaits_snapshot(&self) -> bool {
        self.state == ProgressState::Snapshot
    }

    pub(crate) fn await_snapshot(&mut self) {
        self.enter(ProgressState::Snapshot, self.next);
    }

    /// Replaces times by fixed values, and removes state that has no effect in the model checker.
    /// The list of messages in flight only matters when a limit is reached. The last answered
    /// heartbeat round only matters for reads and leases.
    #[cfg(feature = "model")]
    pub(crate) fn canonicalize(&mut self, now: Duration, may_forget_rounds: bool) {
        self.heard_at = now;
        if let Some(leaving) = &mut self.leaving {
            leaving.until = Duration::MAX;
        }
        self.inflight.clear();
        self.inflight_bytes = 0;
        self.window.reset();
        self.timed = None;
        self.has_heartbeat = true;
        if let Some(at) = &mut self.at_heartbeat {
            at.departure = Departure::default();
            at.read_rounds = 0;
        }
        if may_forget_rounds {
            self.answered = None;
        }
        if self.incarnation.is_some() {
            self.first = (LogIndex::ZERO, 0);
        }
    }

    #[cfg(feature = "model")]
    pub(crate) fn awaits_fetch(&self) -> bool {
        matches!(self.fetch, PeerFetch::Asked(_))
    }

    fn enter(&mut self, state: ProgressState, next: LogIndex) {
        self.state = state;
        self.next = next;
        self.inflight.clear();
        self.inflight_bytes = 0;
        self.timed = None;
        self.at_heartbeat = None;
        self.ask = None;
        self.fetch = PeerFetch::None;
    }

    /// Whether the peer has answered the heartbeat round `quorum_answered`, and its link has room for
    /// entries.
    pub(crate) fn keeps_pace(&self, quorum_answered: Option<u64>, limits: &Limits) -> bool {
        self.answered >= quorum_answered && self.may_send(limits)
    }

    /// Returns whether to send the heartbeat of `round` now, and records it if so.
    pub(crate) fn takes_round(
        &mut self,
        round: u64,
        kind: RoundKind,
        limits: &Limits,
        now: Duration,
    ) -> bool {
        let Some(earlier) = &mut self.at_heartbeat else {
            let departure = Departure { at: now, inflight_bytes: self.inflight_bytes };
            let matched = self.matched;
            let next = self.next;
            self.at_heartbeat =
                Some(AtHeartbeat { round, matched, next, departure, read_rounds: 0 });
            return true;
        };
        let takes = match kind {
            RoundKind::Due => {
                self.window.unanswered(now.saturating_sub(earlier.departure.at));
                true
            }
            RoundKind::ForReads if earlier.read_rounds < READ_ROUNDS_MAX => {
                earlier.read_rounds += 1;
                true
            }
            RoundKind::ForReads => false,
            RoundKind::Overlapping { quorum_answered } => self.keeps_pace(quorum_answered, limits),
        };
        self.lacks_round = !takes;
        takes
    }

    /// Handles the response to the heartbeat of `round`. The peer has received all entries up to `received`,
    /// durable or not. Any later entries that were sent before this heartbeat were lost in transit.
    pub(crate) fn heartbeat_answered(&mut self, round: u64, received: LogIndex, now: Duration) {
        let left = self.at_heartbeat.take_if(|at| at.round <= round);
        let forgot = left.is_some_and(|at| received < at.matched);
        if forgot && !self.is_excluded() {
            self.trust = Trust::Restarted;
        }
        if forgot && self.state != ProgressState::Snapshot {
            // The peer has restarted, and cannot commit its entries until it knows again that they match the
            // leader's. So the leader sends an empty AppendEntries, whose consistency check proves the match.
            // A rejection of that message means that the peer has lost the end of its log.
            if self.state == ProgressState::Replicate && self.inflight.is_empty() {
                self.probe(self.next);
            }
            self.ask = Some(self.matched);
        }
        match self.state {
            ProgressState::Probe { sent: Some((sent_round, last, _)) } if sent_round < round => {
                if received >= last {
                    self.ask = Some(last);
                } else {
                    self.state = ProgressState::Probe { sent: None };
                }
            }
            ProgressState::Replicate => {
                let Some(AtHeartbeat { round: timed_round, next, departure, .. }) = left else {
                    return;
                };
                // The link is measured only in the state `Replicate`, because `inflight_bytes` does not
                // include probes and snapshots. Only the answer to `timed_round` counts. If the heartbeat of
                // that round was lost, the answer to a later round would make the link look slower than it
                // is. If entries were lost, a quick answer would make it look faster.
                let latency = now.saturating_sub(departure.at);
                let has_lost_entries = received.max(self.matched).next() < next;
                if timed_round == round
                    && (!has_lost_entries || self.window.exceeds_target(latency))
                {
                    self.window.measure(departure.inflight_bytes, latency);
                }
                if has_lost_entries {
                    self.probe(received.next());
                } else if self.matched.next() < next {
                    self.ask = Some(next.previous());
                }
            }
            ProgressState::Probe { sent: None }
                if received >= self.matched && self.matched.next() >= self.next =>
            {
                // The peer still has everything that it acknowledged, so the leader does not have
                // to search for the last entry that both logs share.
                self.replicate();
            }
            ProgressState::Probe { .. } | ProgressState::Snapshot => {}
        }
    }
}

#[cfg(test)]
mod tests;
