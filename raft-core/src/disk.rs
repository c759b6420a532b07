//! The node's knowledge of its disk: what is durable, and which write is outstanding.
//!
//! The node never queues a message that depends on a write. Instead, it asks this module whether
//! the term, vote or entries that the message reports are durable, and creates the message only
//! then.
//!
//! Suppose that a node sent its vote before the write was durable, and then crashed. After the restart it
//! could vote for another candidate, and the term could have two leaders.

use core::time::Duration;

use crate::node::RoleState;
use crate::{
    Effects, Entries, EntryId, HardState, LogIndex, Node, SnapshotMeta, Term, Vote, Write, WriteId,
};

/// The durable state, and the content of the next write.
#[derive(Clone, Debug)]
#[cfg_attr(feature = "model", derive(Hash))]
pub(crate) struct Disk {
    /// The term and vote that are durable.
    durable_vote: (Term, Option<Vote>),
    /// The index up to which the current log is durable. When a received snapshot replaces the log,
    /// this is zero until the new start of the log is durable.
    durable: LogIndex,
    /// The index up to which the entries of the current log are durable or part of the outstanding
    /// write.
    written: LogIndex,
    /// The hard state after the latest write, which might not be durable yet.
    written_state: HardState,
    /// If set, the next write replaces the log by an empty one that starts after this snapshot.
    pub(crate) reset: Option<SnapshotMeta>,
    /// If set, the next write removes the entries up to [`SnapshotMeta::last`] from the log on
    /// disk, and stores the configuration in force at that entry.
    pub(crate) compact: Option<SnapshotMeta>,
    out: Option<Out>,
    next_id: WriteId,
}

/// The outstanding write: handed out to the driver, and not known to be durable yet.
#[derive(Clone, Debug)]
#[cfg_attr(feature = "model", derive(Hash))]
struct Out {
    id: WriteId,
    /// When the write was handed out.
    since: Duration,
    vote: (Term, Option<Vote>),
    /// Once this write is durable, the current log is durable up to this index. When entries are
    /// removed from the end of the log, the index is lowered. Otherwise the entries that replace
    /// them would count as durable too early.
    covers: LogIndex,
    /// If set, the write replaces the log by an empty one that starts after this snapshot.
    reset: Option<SnapshotMeta>,
}

impl Disk {
    /// Creates the state of a disk that contains `state` and all entries up to `last`.
    pub(crate) fn new(state: HardState, last: LogIndex) -> Disk {
        Disk {
            durable_vote: (state.term, state.vote),
            durable: last,
            written: last,
            written_state: state,
            reset: None,
            compact: None,
            out: None,
            next_id: WriteId(1),
        }
    }

    /// Returns the index up to which the current log is durable.
    pub(crate) fn durable(&self) -> LogIndex {
        self.durable
    }

    /// Returns the index up to which the current log is durable or part of the outstanding write.
    pub(crate) fn written(&self) -> LogIndex {
        self.written
    }

    /// Whether the durable term is `term`.
    pub(crate) fn holds_term(&self, term: Term) -> bool {
        self.durable_vote.0 == term
    }

    /// Whether the durable term is greater than 0, which shows that the node ran before.
    pub(crate) fn has_held_a_term(&self) -> bool {
        self.durable_vote.0 > Term(0)
    }

    pub(crate) fn holds_vote(&self, term: Term, vote: Vote) -> bool {
        self.durable_vote == (term, Some(vote))
    }

    /// Whether a write is outstanding. The next write must wait for it.
    pub(crate) fn is_busy(&self) -> bool {
        self.out.is_some()
    }

    /// Returns when the outstanding write was handed out.
    pub(crate) fn busy_since(&self) -> Option<Duration> {
        self.out.as_ref().map(|out| out.since)
    }

    /// Whether there is a reason to write. A new commit index alone is no reason.
    pub(crate) fn wants_write(&self, state: HardState, last: LogIndex) -> bool {
        self.reset.is_some()
            || self.compact.is_some()
            || self.written < last
            || (self.written_state.term, self.written_state.vote) != (state.term, state.vote)
    }

    /// Records that a write is handed out at time `now`. The write contains `state` and the entries
    /// up to `last`. Returns the id of the write, and the hard state if it has changed since the
    /// last write.
    pub(crate) fn write_left(
        &mut self,
        now: Duration,
        state: HardState,
        last: LogIndex,
        reset: Option<SnapshotMeta>,
    ) -> (WriteId, Option<HardState>) {
        let id = self.next_id;
        self.next_id = WriteId(id.0 + 1);
        self.written = last;
        let changed = (self.written_state != state).then_some(state);
        self.written_state = state;
        self.out =
            Some(Out { id, since: now, vote: (state.term, state.vote), covers: last, reset });
        (id, changed)
    }

    /// Records that the write `id` is durable. Returns `None` if this write is not outstanding,
    /// `Some(Some(snapshot))` if it replaced the log by one that starts after `snapshot`, and
    /// `Some(None)` otherwise.
    pub(crate) fn persisted(&mut self, id: WriteId) -> Option<Option<SnapshotMeta>> {
        let out = self.out.take_if(|out| out.id == id)?;
        self.durable_vote = out.vote;
        self.durable = self.durable.max(out.covers);
        Some(out.reset)
    }

    /// Records that the entry at `first` and all after it were removed from the log.
    pub(crate) fn truncated(&mut self, first: LogIndex) {
        let kept = first.previous();
        self.durable = self.durable.min(kept);
        self.written = self.written.min(kept);
        if let Some(out) = &mut self.out {
            out.covers = out.covers.min(kept);
        }
    }

    /// Replaces the id and the time of the outstanding write by fixed values, since they make no difference
    /// in the model checker.
    #[cfg(feature = "model")]
    pub(crate) fn canonicalize(&mut self, now: Duration) {
        self.next_id = WriteId(1);
        if let Some(out) = &mut self.out {
            out.id = WriteId(0);
            out.since = now;
        }
    }

    /// Records that the log was replaced by an empty one after `snapshot`. Nothing in the new log
    /// is durable until the next write is durable.
    pub(crate) fn replaced(&mut self, snapshot: SnapshotMeta) {
        self.durable = LogIndex::ZERO;
        self.written = snapshot.last.index;
        self.reset = Some(snapshot);
        self.compact = None;
        if let Some(out) = &mut self.out {
            out.covers = LogIndex::ZERO;
            out.reset = None;
        }
    }
}

impl Node {
    /// Starts a write if something has changed and no write is outstanding. The write contains all
    /// changes since the last write, but no more entries than [`crate::Limits::write_bytes_max`]
    /// allows.
    pub(crate) fn drain_write(&mut self, effects: &mut Effects) {
        if !self.disk.is_busy() && self.wants_write() {
            self.begin_write(effects);
        }
    }

    #[inline(always)]
    fn wants_write(&self) -> bool {
        self.disk.wants_write(self.hard_state(), self.log.last().index)
    }

    #[inline(never)]
    fn begin_write(&mut self, effects: &mut Effects) {
        let mut state = self.hard_state();
        let first = self.disk.written().next();
        let last = self.log.last().index;
        let mut entries = Entries::new();
        if first <= last {
            let bytes_max = self.options.limits.write_bytes_max;
            (entries, _) = self.log.entries(first, last, usize::MAX, bytes_max);
        }
        let written = entries.last().map_or(self.disk.written(), |entry| entry.id.index);
        state.commit = state.commit.min(written);
        let reset = self.disk.reset.take();
        let compact = self.disk.compact.take();
        let (id, hard_state) = self.disk.write_left(self.now(), state, written, reset.clone());
        effects.write = Some(Write { id, reset, compact, entries, hard_state });
    }

    /// Evicts the entries that the state machine and all followers have, so that the allocator reuses their memory
    /// at once. The newest ones stay, because a follower may lack them after an election.
    fn evict_unneeded(&mut self) {
        let bytes_max = self.options.limits.kept_bytes_max;
        if self.log.tail_bytes() <= bytes_max {
            return;
        }
        let mut unneeded = self.disk.durable().min(self.applying.handed_out);
        if let RoleState::Leader(leader) = &self.role {
            unneeded = leader.peers.iter().map(|peer| peer.matched).fold(unneeded, LogIndex::min);
        }
        self.log.evict(unneeded, bytes_max);
    }

    pub(crate) fn persisted(&mut self, write: WriteId) {
        let Some(reset) = self.disk.persisted(write) else {
            self.counters.malformed += 1;
            return;
        };
        if let Some(snapshot) = reset {
            self.snapshot_installed(snapshot);
        }
        if self.lost().is_none() && self.disk.durable() == self.log.last().index {
            self.last_before_damage = EntryId::ZERO;
        }
        self.log.evict(self.disk.durable(), self.options.limits.tail_bytes_max);
        self.evict_unneeded();
        match self.role {
            RoleState::Candidate(_) => self.own_vote_may_count(),
            RoleState::Leader(_) if self.disk.durable() > self.commit => self.advance_commit(),
            RoleState::Leader(_) | RoleState::Follower | RoleState::PreCandidate(_) => {}
        }
        self.has_news = self.has_news
            || self.applying.handed_out < self.commit
            || self.applying.restore.is_some()
            || self.wants_write()
            || self.changes_members();
    }
}
