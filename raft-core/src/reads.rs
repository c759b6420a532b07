//! Linearizable reads that add no entry to the log: by ReadIndex at the leader and at followers
//! (diss. §6.4), and by lease (diss. §6.4.1).
//!
//! A leader gives out a read index only if it has proof that it still led after the read arrived: the answers
//! of a quorum to a later heartbeat round, or a lease. Suppose that a leader is cut off, and the others elect
//! a new one, which commits a command. Without that proof, the old leader would answer a read from a state
//! that lacks the command.
//!
//! `Node::confirm_rounds` confirms reads. `pace.rs` decides how closely the heartbeat rounds for reads follow
//! each other.

mod pace;

use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::time::Duration;

use self::pace::{Pace, ROUNDS_PER_TRIP};
use crate::node::RoleState;
use crate::progress::{Progress, RoundKind};
use crate::random::Random;
use crate::stop::Stop;
use crate::{
    Effects, EntryId, Lease, LogIndex, Message, Node, NodeId, Read, ReadError, ReadId, ReadOutcome,
    ReadRefused, Term,
};

/// How many election timeouts a follower waits for its leader's answer to a read. The read takes up
/// to three round trips: one to the leader, one for the heartbeat round in progress, and one for the next
/// round. Each of them may take almost an election timeout, because the timeout only has to be longer than
/// one round trip.
const TIMEOUTS_OF_A_READ: u32 = 3;

/// With this many rounds unanswered, new reads wait for the answers or for the next periodic heartbeat.
const OVERLAPPING_ROUNDS_MAX: usize = 2 * ROUNDS_PER_TRIP as usize;

/// The reads that a leader has not confirmed yet.
///
/// In a heartbeat round, the leader sends one heartbeat to each peer. When a quorum has answered,
/// the round confirms the reads that arrived before the round *started*. Reads that arrive during a
/// round wait for the next round, which confirms all of them together. On a high-latency link, the next round
/// starts before the previous one is answered.
#[derive(Clone, Debug, Default)]
#[cfg_attr(feature = "model", derive(Hash))]
pub(crate) struct LeaderReads {
    /// Reads that wait for the next heartbeat round to start.
    waiting: Vec<Asker>,
    /// Reads that wait for the responses to a heartbeat round, oldest round first.
    confirming: VecDeque<Confirming>,
    /// The number of reads in `waiting` and `confirming`.
    len: usize,
    pace: Pace,
    /// From this time on, a round may start although earlier ones are in `confirming`.
    overlap_at: Option<Duration>,
    /// The latest round that a quorum has answered. It is up to date while `confirming` has rounds.
    answered: Option<u64>,
}

#[derive(Clone, Debug)]
#[cfg_attr(feature = "model", derive(Hash))]
struct Confirming {
    round: u64,
    started_at: Duration,
    /// The commit index when the round started, which becomes the read index.
    index: LogIndex,
    askers: Vec<Asker>,
}

/// The origin of a read: this node or a follower.
#[derive(Copy, Clone, Debug)]
#[cfg_attr(feature = "model", derive(Hash))]
enum Asker {
    Own(ReadId),
    Peer { id: NodeId, context: u64 },
}

impl LeaderReads {
    fn push(&mut self, asker: Asker) {
        self.waiting.push(asker);
        self.len += 1;
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Replaces the times by fixed values. An overlapping round may then start at the next tick, so the model
    /// checker, which controls the ticks, decides whether rounds overlap.
    #[cfg(feature = "model")]
    pub(crate) fn canonicalize(&mut self, now: Duration) {
        self.confirming.iter_mut().for_each(|confirming| confirming.started_at = now);
        self.overlap_at = self.confirming.front().map(|_| now + pace::GAP_MIN);
        self.pace = Pace::default();
        self.answered = None;
    }

    /// Whether the leader must start a heartbeat round for the waiting reads.
    pub(crate) fn want_a_round(&self, now: Duration) -> bool {
        !self.waiting.is_empty()
            && (self.confirming.is_empty() || self.overlap_at.is_some_and(|at| at <= now))
    }

    /// Returns when a round for the waiting reads will start if the earlier rounds are still unanswered.
    pub(crate) fn next_round_at(&self) -> Option<Duration> {
        if self.waiting.is_empty() { None } else { self.overlap_at }
    }

    /// Returns the kind of the latest heartbeat round, assuming that the round was started only for reads.
    pub(crate) fn round_kind(&self) -> RoundKind {
        match self.confirming.len() {
            0 | 1 => RoundKind::ForReads,
            _ => RoundKind::Overlapping { quorum_answered: self.answered },
        }
    }

    /// Records that `round` starts while the commit index is `index`. The round will confirm all
    /// waiting reads.
    pub(crate) fn round_left(&mut self, round: u64, index: LogIndex, now: Duration) {
        self.overlap_at = None;
        if !self.waiting.is_empty() {
            let askers = core::mem::take(&mut self.waiting);
            self.confirming.push_back(Confirming { round, started_at: now, index, askers });
        }
    }

    /// Removes and returns the reads that have waited longest, if `round` confirms them. Call this only after
    /// a quorum has answered `round`.
    fn confirmed(&mut self, round: u64, now: Duration) -> Option<Confirming> {
        let oldest = self.confirming.front()?;
        if oldest.round > round {
            return None;
        }
        let confirmed = self.confirming.pop_front()?;
        self.len -= confirmed.askers.len();
        self.pace.measure(now.saturating_sub(confirmed.started_at), now);
        Some(confirmed)
    }

    fn into_askers(self) -> impl Iterator<Item = Asker> {
        let confirming = self.confirming.into_iter().flat_map(|confirming| confirming.askers);
        confirming.chain(self.waiting)
    }
}

/// The lease of a leader. No other leader can be elected before it ends.
#[derive(Clone, Debug, Default)]
#[cfg_attr(feature = "model", derive(Hash))]
pub(crate) struct LeaseHeld {
    /// The heartbeat rounds that a quorum has not answered yet, each with its start time, oldest
    /// first. Empty if leases are off.
    rounds: VecDeque<(u64, Duration)>,
    until: Duration,
    /// Set once this leader has told another node to campaign. It then has no lease for the rest of its term.
    pub(crate) is_over: bool,
}

impl LeaseHeld {
    pub(crate) fn round_left(&mut self, round: u64, now: Duration) {
        /// The maximum number of unanswered rounds to remember. A late answer to an older round
        /// would hardly extend the lease. A lease that is not extended ends earlier, which is safe.
        const ROUNDS_MAX: usize = 64;
        if self.rounds.len() == ROUNDS_MAX {
            self.rounds.pop_front();
        }
        self.rounds.push_back((round, now));
    }

    /// Ends the lease, and forgets the unanswered rounds. The machine may have been suspended since
    /// they started, so only an answer to a later round can begin a new lease.
    pub(crate) fn give_up(&mut self) {
        self.rounds.clear();
        self.until = Duration::ZERO;
    }

    /// Extends the lease to `length` after the start of `round`. A quorum has answered this round,
    /// and has thereby promised to vote for no other node for an election timeout.
    fn confirmed(&mut self, round: u64, length: Duration) {
        let answered = self.rounds.partition_point(|(left, _)| *left <= round);
        if let Some((_, left)) = self.rounds.drain(..answered).next_back() {
            self.until = self.until.max(left.saturating_add(length));
        }
    }
}

/// The reads that this node asks its leader to confirm.
#[derive(Clone, Debug, Default)]
#[cfg_attr(feature = "model", derive(Hash))]
pub(crate) struct FollowerReads {
    /// The id of the next read. `None` before the first read, whose id is random.
    next: Option<u64>,
    /// The reads that have no outcome yet, oldest first.
    pending: VecDeque<FollowerRead>,
}

#[derive(Clone, Debug)]
#[cfg_attr(feature = "model", derive(Hash))]
struct FollowerRead {
    id: ReadId,
    /// The leader that is asked.
    leader: NodeId,
    /// The term of that leader.
    term: Term,
    deadline: Duration,
    is_sent: bool,
}

impl FollowerReads {
    /// Returns the id of a new read. The first id comes from `random`, so that a late response to a
    /// read from before a restart of this node confirms no read.
    fn next_id(&mut self, random: &mut Random) -> ReadId {
        let id = self.next.unwrap_or_else(|| random.next() >> 1);
        self.next = Some(id.wrapping_add(1));
        ReadId(id)
    }

    /// Returns when the oldest read times out.
    pub(crate) fn next_deadline(&self) -> Duration {
        self.pending.front().map_or(Duration::MAX, |read| read.deadline)
    }

    /// Refuses the reads that have passed their deadline.
    pub(crate) fn time_out(&mut self, now: Duration, done: &mut Vec<Read>) {
        while let Some(read) = self.pending.front().filter(|read| read.deadline <= now) {
            done.push(Read { id: read.id, index: Err(ReadRefused::TimedOut) });
            self.pending.pop_front();
        }
    }

    /// Refuses all reads, because no response will come.
    pub(crate) fn refuse_all(&mut self, done: &mut Vec<Read>) {
        let all = self.pending.drain(..);
        done.extend(all.map(|read| Read { id: read.id, index: Err(ReadRefused::LostLeader) }));
    }
}

impl Node {
    /// Starts a linearizable read: asks for a read index (diss. §6.4). [`Effects::reads`] later
    /// contains the outcome, with the id that this method returns.
    ///
    /// Once this node's state machine has applied the entry at the read index, it can answer the
    /// read. The answer then reflects everything that was committed before this call.
    ///
    /// A follower asks its leader, and gives up after three election timeouts. A leader waits until
    /// it has confirmed or lost its leadership. This wait has no limit if CheckQuorum is off, or as
    /// long as no entry of the leader's own term is committed. So the caller needs a deadline of
    /// its own.
    ///
    /// # Errors
    /// Returns an error if the read was not started. No outcome will follow.
    pub fn read_index(&mut self) -> Result<ReadId, ReadError> {
        let pending_max = self.options.limits.reads_pending_max;
        let timeout = self.options.election_timeout.saturating_mul(TIMEOUTS_OF_A_READ);
        let deadline = self.now().saturating_add(timeout);
        let term = self.term;
        match (&mut self.role, self.leader) {
            (RoleState::Leader(leader), _) => {
                if leader.reads.len >= pending_max {
                    return Err(ReadError::Busy);
                }
                let id = self.reads.next_id(&mut self.first_numbers);
                leader.reads.push(Asker::Own(id));
                self.has_news = true;
                Ok(id)
            }
            (_, Some(leader)) => {
                if self.reads.pending.len() >= pending_max {
                    return Err(ReadError::Busy);
                }
                let id = self.reads.next_id(&mut self.first_numbers);
                let read = FollowerRead { id, leader, term, deadline, is_sent: false };
                self.reads.pending.push_back(read);
                self.has_news = true;
                Ok(id)
            }
            (_, None) => Err(ReadError::NoLeader),
        }
    }

    /// Returns a read index at once, without a heartbeat round, if this leader held a lease at the last tick
    /// ([`crate::Options::lease`], diss. §6.4.1). Otherwise returns `None`; [`Node::read_index`] works
    /// without a lease.
    ///
    /// A driver that has not called [`Node::set_clock_counts_suspension`] hardly ever gets an
    /// index.
    #[must_use]
    pub fn read_by_lease(&self) -> Option<LogIndex> {
        let RoleState::Leader(leader) = &self.role else { return None };
        let holds = !leader.lease.is_over && self.now() < leader.lease.until;
        (holds && self.own_term_is_committed()).then_some(self.commit)
    }

    /// Handles a follower's request for a read index.
    #[inline(never)]
    pub(crate) fn receive_read_index(&mut self, from: NodeId, context: u64) {
        let pending_max = self.options.limits.reads_pending_max;
        match &mut self.role {
            RoleState::Leader(leader) if leader.reads.len < pending_max => {
                leader.reads.push(Asker::Peer { id: from, context });
            }
            RoleState::Leader(_) => self.refuse_read(from, context, ReadOutcome::Busy),
            RoleState::Follower | RoleState::PreCandidate(_) | RoleState::Candidate(_) => {
                self.refuse_read(from, context, ReadOutcome::LostLeader);
            }
        }
    }

    #[inline(never)]
    pub(crate) fn receive_read_index_response(
        &mut self,
        from: NodeId,
        context: u64,
        outcome: ReadOutcome,
    ) {
        let pending = &mut self.reads.pending;
        let id = ReadId(context);
        let term = self.term;
        let asked = |read: &FollowerRead| (read.id, read.leader, read.term) == (id, from, term);
        if let Some(read) = pending.iter().position(asked).and_then(|at| pending.remove(at)) {
            let index = match outcome {
                // The entry at a read index has the leader's term.
                ReadOutcome::Confirmed(index)
                    if self.contradicts_commit(EntryId { term, index }) =>
                {
                    return self.stop(Stop::Contradicted(index));
                }
                ReadOutcome::Confirmed(index) => Ok(index),
                ReadOutcome::LostLeader => Err(ReadRefused::LostLeader),
                ReadOutcome::Busy => Err(ReadRefused::Busy),
            };
            self.reads_done.push(Read { id: read.id, index });
        }
    }

    /// Confirms reads, and extends the lease, after a quorum has answered a heartbeat round. The
    /// responses show that this node was the leader when the round started.
    pub(crate) fn confirm_rounds(&mut self, effects: &mut Effects) {
        let RoleState::Leader(leader) = &self.role else { return };
        if !leader.reads.confirming.is_empty() || self.options.lease.is_some() {
            self.confirm_answered_round(effects);
        }
    }

    #[inline(never)]
    fn confirm_answered_round(&mut self, effects: &mut Effects) {
        let RoleState::Leader(leader) = &self.role else { return };
        let lease =
            self.options.lease.map(|lease| Lease::length(lease, self.options.election_timeout));
        let own = Some(leader.round);
        let now = self.now();
        let answered = self.quorum_of(leader, own, None, |peer| peer.answered).flatten();
        let Some(leader) = self.leader_state() else { return };
        leader.reads.answered = answered;
        let Some(round) = answered else { return };
        if let Some(length) = lease {
            leader.lease.confirmed(round, length);
        }
        while let Some(confirmed) = self.leader_state().and_then(|l| l.reads.confirmed(round, now))
        {
            for asker in confirmed.askers {
                let index = confirmed.index;
                match asker {
                    Asker::Own(id) => effects.reads.push(Read { id, index: Ok(index) }),
                    Asker::Peer { id, context } => {
                        let message = Message::ReadIndexResponse {
                            context,
                            outcome: ReadOutcome::Confirmed(index),
                        };
                        effects.messages.push(self.envelope(id, message));
                    }
                }
            }
        }
    }

    /// Decides whether and when a round may overlap the one that has just started. Further heartbeats must
    /// not delay entries, so rounds overlap only if the links to a quorum have room for more entries.
    #[inline(never)]
    pub(crate) fn plan_overlap(&mut self) {
        let RoleState::Leader(leader) = &self.role else { return };
        let reads = &leader.reads;
        let limits = &self.options.limits;
        let Some(gap) = reads.pace.gap() else { return };
        let keeps_pace = |peer: &Progress| peer.keeps_pace(reads.answered, limits);
        let may_overlap = (1..OVERLAPPING_ROUNDS_MAX).contains(&reads.confirming.len())
            && self.quorum_of(leader, true, false, keeps_pace) == Some(true);
        let at = self.now().saturating_add(gap);
        if let Some(leader) = self.leader_state() {
            leader.reads.overlap_at = may_overlap.then_some(at);
        }
    }

    /// Refuses the unconfirmed reads of a leader that has lost leadership.
    pub(crate) fn refuse_reads(&mut self, reads: LeaderReads) {
        for asker in reads.into_askers() {
            match asker {
                Asker::Own(id) => {
                    self.reads_done.push(Read { id, index: Err(ReadRefused::LostLeader) });
                }
                Asker::Peer { id, context } => {
                    self.refuse_read(id, context, ReadOutcome::LostLeader);
                }
            }
        }
    }

    fn refuse_read(&mut self, to: NodeId, context: u64, outcome: ReadOutcome) {
        let answer = self.envelope(to, Message::ReadIndexResponse { context, outcome });
        self.answers.push(answer);
    }

    /// Sends this follower's reads to its leader, and hands out the reads that have an outcome.
    /// Refuses reads that were meant for a former leader, whether they were sent or not.
    pub(crate) fn drain_reads(&mut self, effects: &mut Effects) {
        if !self.reads.pending.is_empty() || !self.reads_done.is_empty() {
            self.drain_pending_reads(effects);
        }
    }

    #[inline(never)]
    fn drain_pending_reads(&mut self, effects: &mut Effects) {
        let term = self.term;
        let leader = self.leader;
        let mut pending = core::mem::take(&mut self.reads.pending);
        pending.retain_mut(|read| {
            if (read.term, Some(read.leader)) != (term, leader) {
                self.reads_done.push(Read { id: read.id, index: Err(ReadRefused::LostLeader) });
                return false;
            }
            if !core::mem::replace(&mut read.is_sent, true) {
                let message = Message::ReadIndex { context: read.id.0 };
                effects.messages.push(self.envelope(read.leader, message));
            }
            true
        });
        self.reads.pending = pending;
        effects.reads.append(&mut self.reads_done);
    }
}
