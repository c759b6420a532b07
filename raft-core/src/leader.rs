//! The leader: replication (§5.3), commitment (§5.4.2), heartbeats and CheckQuorum (diss. §6.2).
//!
//! `Node::advance_commit` commits entries. `Node::drain_leader` sends heartbeats and entries.

use alloc::boxed::Box;
use alloc::vec::Vec;
use core::time::Duration;

use crate::configuration::Sender;
use crate::log::Log;
use crate::loss::Trust;
use crate::membership::Change;
use crate::node::RoleState;
use crate::notice;
use crate::progress::{Answered, PeerFetch, Progress, ProgressState, RoundKind};
use crate::reads::{LeaderReads, LeaseHeld};
use crate::transfer::Transfer;
use crate::uncommitted::Uncommitted;
use crate::{
    AppendOutcome, ChangeFailed, Counters, Effects, Entries, EntryId, Envelope, Fetch, FetchId,
    Incarnation, Limits, LogIndex, Member, Message, Node, NodeId, Payload, SendSnapshot,
    SendWindow, Term,
};

/// The state that a leader keeps for its term (paper, Fig. 2: "volatile state on leaders").
#[derive(Clone, Debug)]
#[cfg_attr(feature = "model", derive(Hash))]
pub(crate) struct Leader {
    /// The other members, sorted by id. A removed member stays here for a while, so that it learns
    /// of its removal.
    pub(crate) peers: Vec<Progress>,
    /// The index of the empty entry with which the leader started its term.
    pub(crate) first: LogIndex,
    /// The number of the latest heartbeat round. The first number is random, so that a late response to a
    /// heartbeat of an earlier term confirms nothing. The leader cannot recognize such a response by its
    /// term: a node that is already in the current term puts that term into its refusal of the old heartbeat.
    pub(crate) round: u64,
    pub(crate) heartbeat_due: Duration,
    /// Whether the next call of `Node::drain` starts a heartbeat round.
    pub(crate) heartbeat_now: bool,
    /// The commit index at the latest heartbeat at which this leader was applying early.
    pub(crate) commit_at_heartbeat: LogIndex,
    pub(crate) uncommitted: Uncommitted,
    pub(crate) reads: LeaderReads,
    pub(crate) lease: LeaseHeld,
    pub(crate) change: Option<Box<Change>>,
    pub(crate) transfer: Option<Transfer>,
    /// See [`Node::prefer_successor`].
    pub(crate) preferred_successor: Option<NodeId>,
    /// Whether a transfer to `preferred_successor` has timed out during the present stall of this leader's disk.
    pub(crate) has_preferred_failed: bool,
    /// The number of heartbeat intervals that have ended since this leader's removal was committed. Unlike a
    /// deadline, this number does not make the node larger.
    pub(crate) heartbeats_since_removal: u32,
}

impl Leader {
    pub(crate) fn progress_mut(&mut self, id: NodeId) -> Option<&mut Progress> {
        self.peers.iter_mut().find(|peer| peer.id == id)
    }

    pub(crate) fn progress(&self, id: NodeId) -> Option<&Progress> {
        self.peers.iter().find(|peer| peer.id == id)
    }

    /// Returns the peer that has sent a response, or `None` if the response must be ignored: its sender is
    /// not a member, or is another incarnation of a member. If the member's incarnation is not known, the
    /// response must also pass `Progress::is_recent`.
    fn responding_peer(
        &mut self,
        from: Sender,
        may_be_member: bool,
        answered: Answered,
        counters: &mut Counters,
    ) -> Option<&mut Progress> {
        let Some(peer) = self.progress_mut(from.id) else {
            counters.misaddressed += 1;
            return None;
        };
        if peer.incarnation.is_none() && !peer.is_recent(answered) {
            return None;
        }
        if !peer.hears(from.incarnation, may_be_member) {
            counters.forgotten_incarnations += 1;
            return None;
        }
        Some(peer)
    }

    /// Returns when the leader next needs a tick.
    pub(crate) fn next_tick(&self) -> Duration {
        let transfer = self.transfer.as_ref().map_or(Duration::MAX, |transfer| transfer.deadline);
        let due = self.heartbeat_due.min(transfer);
        self.reads.next_round_at().map_or(due, |at| due.min(at))
    }
}

impl Node {
    pub(crate) fn leader_state(&mut self) -> Option<&mut Leader> {
        match &mut self.role {
            RoleState::Leader(leader) => Some(leader),
            RoleState::Follower | RoleState::PreCandidate(_) | RoleState::Candidate(_) => None,
        }
    }

    /// Becomes leader after this node has won the election of the current term (§5.2).
    pub(crate) fn lead(&mut self) {
        let now = self.now();
        let id = self.options.id;
        // A leader can commit entries of earlier terms only together with an entry of its own term (§5.4.2,
        // §8). So it starts its term with an empty entry.
        let first = self.log.push(self.term, Payload::Empty).index;
        let members = self.configurations.latest().members();
        let peers = members.into_iter().filter(|member| member.id != id);
        let round = notice::first_round(&mut self.first_numbers);
        let window = SendWindow::new(self.options.election_timeout);
        self.role = RoleState::Leader(Leader {
            peers: peers.map(|member| Progress::new(member, first, round, now, window)).collect(),
            first,
            round,
            heartbeat_due: now.saturating_add(self.options.heartbeat_interval),
            // The leader learns an unknown incarnation from the answer to a heartbeat.
            heartbeat_now: !self.configuration().names_all_incarnations(),
            commit_at_heartbeat: LogIndex::ZERO,
            uncommitted: Uncommitted::new(first),
            reads: LeaderReads::default(),
            lease: LeaseHeld::default(),
            change: None,
            transfer: None,
            preferred_successor: None,
            has_preferred_failed: false,
            heartbeats_since_removal: 0,
        });
        self.leader = Some(id);
    }

    pub(crate) fn tick_leader(&mut self) {
        let now = self.now();
        let timeout = self.options.election_timeout;
        let interval = self.options.heartbeat_interval;
        let clock_may_stand_still = !self.clock_counts_suspension;
        let Some(leader) = self.leader_state() else { return };
        if clock_may_stand_still {
            leader.lease.give_up();
        }
        leader.end_late_transfer(now);
        if now < leader.heartbeat_due {
            return;
        }
        leader.heartbeat_due = now.saturating_add(interval);
        leader.heartbeat_now = true;
        leader.peers.retain(|peer| peer.leaving.is_none_or(|leaving| leaving.until > now));
        self.count_heartbeat_since_removal();
        self.readmit();
        if self.options.check_quorum
            && self.quorum_heard_at().saturating_add(timeout) <= now
            && !self.can_readmit_since(now.saturating_sub(timeout))
        {
            // No quorum has responded for an election timeout, so the other nodes may have elected
            // a new leader (diss. §6.2).
            self.stop_leading();
        } else if self.is_stalled() {
            // This leader's disk is blocked. As long as this node sends heartbeats, the other nodes
            // cannot elect a leader with a working disk.
            self.stop_leading();
        } else {
            self.transfer_if_disk_is_stalled();
        }
    }

    /// Whether the leader's own disk has been blocked for so long that another voter should lead.
    fn is_stalled(&self) -> bool {
        self.write_waits() >= self.options.write_stall_max && !self.is_sole_voter()
    }

    /// Returns the latest time `t` such that a quorum has responded at or after `t`.
    fn quorum_heard_at(&self) -> Duration {
        let RoleState::Leader(leader) = &self.role else { return self.now() };
        let heard_at = self.quorum_of(leader, self.now(), Duration::ZERO, |peer| peer.heard_at);
        heard_at.unwrap_or(self.now())
    }

    /// Given one value for each voter, returns the greatest value that a quorum has reached. This node's
    /// value is `own`, and the function `of` computes a peer's value. `nothing` is the value of a voter that
    /// is excluded (`loss.rs`), or whose `Progress` belongs to another incarnation.
    pub(crate) fn quorum_of<T: Ord + Copy>(
        &self,
        leader: &Leader,
        own: T,
        nothing: T,
        of: impl Fn(&Progress) -> T,
    ) -> Option<T> {
        self.configuration().quorum_value(|voter: &Member| {
            if self.configurations.is_own(voter) {
                return own;
            }
            leader.progress(voter.id).filter(|p| p.counts_as(voter)).map_or(nothing, &of)
        })
    }

    #[inline(never)]
    pub(crate) fn receive_append_response(&mut self, from: Sender, outcome: AppendOutcome) {
        let may_be_member = self.may_be_member(from);
        let now = self.now();
        let last = self.log.last_sealed();
        let start = self.log.start();
        let RoleState::Leader(leader) = &mut self.role else { return };
        let round = leader.round;
        let answered = Answered::Entry(match outcome {
            AppendOutcome::Accepted { matched } => matched,
            AppendOutcome::Rejected { previous, hint: _ } => previous,
        });
        let peer = leader.responding_peer(from, may_be_member, answered, &mut self.counters);
        let Some(peer) = peer else { return };
        match outcome {
            AppendOutcome::Accepted { matched } if matched > last => {
                self.counters.acknowledged_unsent += 1;
            }
            AppendOutcome::Accepted { matched } => {
                peer.heard_at = now;
                peer.end_timing(matched, now);
                // If `matched` is not above the commit index, the response cannot commit anything
                // new.
                if peer.accepted(matched, start.index) && matched > self.commit {
                    self.advance_commit();
                }
            }
            AppendOutcome::Rejected { previous, hint } if hint.index >= previous => {
                // A peer rejects the first entries of the log if an earlier term has sent them.
                self.counters.malformed += u64::from(previous > LogIndex::ZERO);
            }
            AppendOutcome::Rejected { previous, hint } => {
                peer.heard_at = now;
                let current = match peer.state {
                    ProgressState::Probe { .. } => previous.next() == peer.next,
                    ProgressState::Replicate => previous > peer.matched,
                    ProgressState::Snapshot => false,
                };
                // A hint below `matched` can mean that the peer has forgotten entries, or only that the
                // rejection was delayed. So the leader excludes the peer from quorums (`loss.rs`) only if a
                // heartbeat response has also shown that the peer has restarted.
                let lacks_acknowledged = hint.index < peer.matched;
                if lacks_acknowledged && peer.trust == Trust::Restarted {
                    self.exclude(from.id, None);
                } else if current && !lacks_acknowledged {
                    peer.probe(next_after_rejection(&self.log, hint));
                } else if current {
                    // The peer lacks entries that it has acknowledged, so it will reject each further
                    // AppendEntries. To limit these useless messages, the leader sends only one for each
                    // heartbeat round that the peer answers.
                    peer.probe_later(peer.matched.next(), round);
                }
            }
        }
    }

    #[inline(never)]
    pub(crate) fn receive_heartbeat_response(
        &mut self,
        from: Sender,
        round: u64,
        received: LogIndex,
    ) {
        let may_be_member = self.may_be_member(from);
        let now = self.now();
        let last = self.log.last_sealed();
        let RoleState::Leader(leader) = &mut self.role else { return };
        let current = leader.round;
        let answered = Answered::Round { number: round, latest: current };
        let peer = leader.responding_peer(from, may_be_member, answered, &mut self.counters);
        let Some(peer) = peer else { return };
        if received > last || round > current {
            self.counters.acknowledged_unsent += 1;
            if round <= current {
                // The peer may have committed entries that this log lacks. Only an append shows it that.
                peer.heartbeat_answered(round, peer.matched, now);
            }
            return;
        }
        peer.heard_at = now;
        // A peer that reports fewer entries than it has acknowledged may also have forgotten a
        // later term. So its response confirms no read and no lease.
        if received >= peer.matched {
            peer.answered = peer.answered.max(Some(round));
        }
        peer.heartbeat_answered(round, received, now);
    }

    /// Commits the entries that are durable at a quorum (§5.3). The quorum does not have to include this
    /// node. But being durable at a quorum commits an entry only if the entry is of the leader's own term.
    /// All earlier entries are then committed too (§5.4.2).
    pub(crate) fn advance_commit(&mut self) {
        let RoleState::Leader(leader) = &self.role else { return };
        let durable = self.disk.durable();
        let matched = self.quorum_of(leader, durable, LogIndex::ZERO, |peer| peer.matched);
        let Some(quorum) = matched else { return };
        if quorum > self.commit && self.log.terms().term(quorum) == Some(self.term) {
            self.commit_to(quorum);
        }
    }

    /// Sends heartbeats. Also sends entries to each peer, in as few messages as possible, as far as
    /// the limits for unacknowledged messages allow.
    #[inline(never)]
    pub(crate) fn drain_leader(&mut self, effects: &mut Effects) {
        self.confirm_rounds(effects);
        let now = self.now();
        let may_read = self.own_term_is_committed();
        let is_meant = self.configurations.is_known();
        let RoleState::Leader(leader) = &mut self.role else { return };
        let for_reads = may_read && leader.reads.want_a_round(now);
        let is_due = core::mem::take(&mut leader.heartbeat_now);
        let heartbeat = is_due || for_reads;
        if heartbeat {
            leader.round = leader.round.wrapping_add(1);
            if self.options.lease.is_some() {
                leader.lease.round_left(leader.round, now);
            }
            if may_read {
                leader.reads.round_left(leader.round, self.commit, now);
            }
        }
        let round = leader.round;
        let mut replicator = Replicator {
            id: self.options.id,
            incarnation: self.incarnation,
            is_meant,
            term: self.term,
            commit: self.commit,
            round,
            now,
            log: &self.log,
            limits: &self.options.limits,
            next_fetch: &mut self.next_fetch,
            effects,
        };
        for peer in &mut leader.peers {
            if heartbeat || peer.lacks_round {
                let kind = if is_due { RoundKind::Due } else { leader.reads.round_kind() };
                if peer.takes_round(round, kind, replicator.limits, now) {
                    replicator.heartbeat_of_round(peer);
                }
            }
            if !peer.has_been_sent(replicator.log.last().index) {
                replicator.entries(peer);
            }
            if peer.commit_sent < peer.matched.min(self.commit) {
                // No AppendEntries has carried the new commit index, so a heartbeat carries it.
                replicator.heartbeat(peer, None);
            }
        }
        if heartbeat {
            // If the leader is the only voter, the new round needs no responses and is confirmed at
            // once.
            self.confirm_rounds(effects);
            self.plan_overlap();
        }
        if self.transferring().is_some() {
            self.drain_transfer(effects);
        }
        if !self.configurations.has_vote() {
            self.retire(effects);
        }
    }

    /// Whether an entry of this leader's own term is committed. As long as none is, the leader
    /// might not know which entries of earlier terms are committed (§5.4.2, diss. §6.4).
    pub(crate) fn own_term_is_committed(&self) -> bool {
        match &self.role {
            RoleState::Leader(leader) => self.commit >= leader.first,
            RoleState::Follower | RoleState::PreCandidate(_) | RoleState::Candidate(_) => false,
        }
    }

    /// Refuses the pending reads and the pending change of membership of a leader that has lost
    /// leadership.
    pub(crate) fn lead_lost(&mut self, leader: Leader) {
        self.refuse_reads(leader.reads);
        if leader.change.is_some() {
            let configuration = self.configuration().clone();
            self.change_done = Some(Err(ChangeFailed::LostLead { configuration }));
        }
    }

    /// Returns the index of the first entry that fetch `id` reads for a peer. `None` if no peer
    /// waits for this fetch.
    pub(crate) fn asked_for_peer(&self, id: FetchId) -> Option<LogIndex> {
        let RoleState::Leader(leader) = &self.role else { return None };
        leader.peers.iter().find(|peer| peer.fetch.is_asked(id)).map(|peer| peer.next)
    }

    /// Stores the entries that were read for a peer. `found` is `None` if the entries are compacted.
    pub(crate) fn fetched_for_peer(&mut self, id: FetchId, found: Option<Entries>) {
        let Some(leader) = self.leader_state() else { return };
        let Some(peer) = leader.peers.iter_mut().find(|peer| peer.fetch.is_asked(id)) else {
            return;
        };
        peer.fetch = found.map_or(PeerFetch::Compacted, PeerFetch::Found);
    }
}

/// Returns the index of the entry to send next after a follower has rejected an AppendEntries.
/// `hint` is the last entry of the follower's log that may match the leader's log (§5.3).
fn next_after_rejection(log: &Log, hint: EntryId) -> LogIndex {
    let start = log.start();
    if hint.index < start.index {
        return hint.index.next();
    }
    let candidate = log.terms().last_at_most(hint.index, hint.term);
    if candidate == start && start.term > hint.term {
        // The follower's log also differs at the last compacted entry, so the follower needs a snapshot.
        // Returning the index of a compacted entry makes the leader send one.
        return start.index;
    }
    candidate.index.next()
}

/// The parts of the node that are needed to send messages to peers, borrowed for one call of
/// `Node::drain`.
struct Replicator<'a> {
    id: NodeId,
    incarnation: Incarnation,
    is_meant: bool,
    term: Term,
    commit: LogIndex,
    round: u64,
    now: Duration,
    log: &'a Log,
    limits: &'a Limits,
    next_fetch: &'a mut u64,
    effects: &'a mut Effects,
}

impl Replicator<'_> {
    fn send(&mut self, to: NodeId, message: Message) {
        let Replicator { id: from, incarnation, is_meant, term, .. } = *self;
        self.effects.messages.push(Envelope { from, incarnation, is_meant, to, term, message });
    }

    fn heartbeat(&mut self, peer: &mut Progress, round: Option<u64>) {
        let commit = self.commit.min(peer.matched);
        peer.commit_sent = peer.commit_sent.max(commit);
        self.send(peer.id, Message::Heartbeat { commit, round });
    }

    fn heartbeat_of_round(&mut self, peer: &mut Progress) {
        peer.has_heartbeat = true;
        peer.lacks_round = false;
        let incarnation = peer.incarnation.unwrap_or_default();
        self.heartbeat(peer, Some(notice::round_for(self.round, incarnation)));
    }

    /// Sends a heartbeat ahead of a snapshot or a large entry, unless the current connection has already
    /// carried a heartbeat. On a slow link, later heartbeats wait behind such data. To keep the peer from
    /// starting an election meanwhile, the peer's transport replays the last heartbeat that it has received.
    /// The replay works only if a heartbeat has arrived before the data.
    fn heartbeat_before_bulk_data(&mut self, peer: &mut Progress) {
        if !peer.has_heartbeat {
            self.heartbeat_of_round(peer);
        }
    }

    /// Sends entries to the peer, as far as the limits for unacknowledged messages allow.
    fn entries(&mut self, peer: &mut Progress) {
        let asked = peer.ask.take();
        let start = self.log.start().index;
        if asked.is_some_and(|index| index < start) {
            // The leader needs an acknowledgement for an entry that has since been compacted. It
            // sends the first entries of the log instead. If the peer rejects them, the peer needs
            // a snapshot.
            peer.probe(peer.next.min(start.next()));
        }
        let mut sent = false;
        while peer.may_send(self.limits) {
            if peer.next <= start || peer.fetch.is_compacted() {
                // A forgetful peer gets no snapshot before its readmission (`loss.rs`). It answers no entries
                // until then, so it could not continue after the snapshot.
                if !peer.is_excluded() {
                    self.heartbeat_before_bulk_data(peer);
                    peer.await_snapshot();
                    self.effects.snapshots.push(SendSnapshot { to: peer.id });
                }
                return;
            }
            let Some((mut entries, mut bytes)) = self.next_entries(peer) else { break };
            if bytes > peer.window.message_bytes() {
                // This large entry may occupy a slow link for a long time. That time is wasted if the peer
                // rejects the entry. So while a rejection is possible, the leader sends an empty
                // AppendEntries instead.
                if peer.may_reject() {
                    entries = Entries::new();
                    bytes = 0;
                } else {
                    self.heartbeat_before_bulk_data(peer);
                }
            }
            let end = entries.last().map_or(peer.next.previous(), |entry| entry.id.index);
            if !self.append(peer, peer.next.previous(), entries) {
                break;
            }
            peer.sent(self.round, end, bytes);
            sent = true;
            if end == self.log.last().index {
                break;
            }
        }
        peer.time_latest(self.now);
        // The peer must acknowledge the entries up to `asked` again. If entries were just sent, the response
        // to them is that acknowledgement. Otherwise an empty AppendEntries asks for one.
        if let Some(index) = asked
            && !sent
        {
            self.append(peer, index, Entries::new());
        }
    }

    /// Returns the entries for the next message to the peer, and their cost in bytes. `None` if
    /// there is nothing to send, or if the entries must be read from disk first.
    fn next_entries(&mut self, peer: &mut Progress) -> Option<(Entries, usize)> {
        let last = self.log.last().index;
        let last = peer.leaving.map_or(last, |leaving| leaving.removed_at);
        if peer.next > last {
            // There is no entry to send. A probe (an empty message) asks whether the peer has all
            // earlier entries, unless the peer has confirmed them.
            return peer.may_reject().then(|| (Entries::new(), 0));
        }
        let bytes_max = self.limits.message_bytes_max.min(peer.window.message_bytes());
        if peer.next < self.log.tail_first() {
            let entries = self.fetched(peer, last, bytes_max)?;
            let bytes = entries.cost_bytes();
            return Some((entries, bytes));
        }
        Some(self.log.entries(peer.next, last, self.limits.message_entries_max, bytes_max))
    }

    /// Sends one AppendEntries. Returns `false` if the entry at `previous` is compacted.
    #[inline(always)]
    fn append(&mut self, peer: &mut Progress, previous: LogIndex, entries: Entries) -> bool {
        let Some(term) = self.log.terms().term(previous) else { return false };
        let end = entries.last().map_or(previous, |entry| entry.id.index);
        peer.commit_sent = peer.commit_sent.max(self.commit.min(end));
        let previous = EntryId::new(term, previous);
        self.send(peer.id, Message::AppendEntries { previous, entries, commit: self.commit });
        true
    }

    /// Returns the entries from `peer.next` up to at most `last` if the driver has read them from
    /// disk. Otherwise asks the driver to read them, and returns `None`.
    #[cold]
    fn fetched(
        &mut self,
        peer: &mut Progress,
        last: LogIndex,
        bytes_max: usize,
    ) -> Option<Entries> {
        match core::mem::replace(&mut peer.fetch, PeerFetch::None) {
            PeerFetch::Found(entries) => return Some(entries),
            PeerFetch::Asked(id) => {
                peer.fetch = PeerFetch::Asked(id);
                return None;
            }
            PeerFetch::None | PeerFetch::Compacted => {}
        }
        let id = FetchId(*self.next_fetch);
        *self.next_fetch += 1;
        peer.fetch = PeerFetch::Asked(id);
        let count = self.limits.message_entries_max as u64;
        let last = last.min(LogIndex(peer.next.0.saturating_add(count.saturating_sub(1))));
        self.effects.fetches.push(Fetch {
            id,
            first: peer.next,
            last: last.min(self.log.tail_first().previous()),
            bytes_max,
        });
        None
    }
}
