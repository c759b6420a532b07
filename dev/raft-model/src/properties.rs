//! The properties that must hold in every state: the five of Figure 3 in the Raft paper, and six
//! more ([`Claim`]). `judge` checks them after each step.

use std::sync::Arc;

use raft_core::{
    AppendOutcome, Configuration, EntryId, Envelope, LogIndex, Member, Message, NodeId, Role, Term,
    Vote,
};

use crate::old_copy::{self, COPIED};
use crate::server::{Done, Server, contains};
use crate::state::State;

/// A property that must hold in every state.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Claim {
    /// A term has at most one leader (§5.2).
    ElectionSafety,
    /// A leader never overwrites or deletes entries of its log (§5.3).
    LeaderAppendOnly,
    /// If two logs contain the same entry, they are equal up to that entry (§5.3).
    LogMatching,
    /// An entry that is committed in a term is in the log of every leader of a later term (§5.4).
    LeaderCompleteness,
    /// No two servers apply different entries at the same index. Nor do they consider different entries
    /// committed at the same index (§5.4.3).
    StateMachineSafety,
    /// A committed entry is on the disks of a quorum (§5.3, §6).
    Quorum,
    /// Each vote in flight is stored on its sender's disk. For each acknowledgement in flight, the sender's
    /// disk holds the acknowledged entries.
    Promise,
    /// A write never reverts a term, a vote or a commit index, and never leaves a gap in the log. Only a
    /// leader may apply an entry that is not on its own disk yet, and a stored snapshot never includes such
    /// an entry.
    Disk,
    /// A node never panics, and can always restart from its disk.
    NoPanic,
    /// A read index covers all entries that were committed when the read began (diss. §6.4).
    Read,
    /// Once a readmitted node acknowledges entries, it is also willing to vote. Otherwise, losing the leader
    /// while this node catches up could stop the cluster.
    Readmission,
}

impl Claim {
    /// All properties.
    pub const ALL: [Claim; 11] = [
        Claim::ElectionSafety,
        Claim::LeaderAppendOnly,
        Claim::LogMatching,
        Claim::LeaderCompleteness,
        Claim::StateMachineSafety,
        Claim::Quorum,
        Claim::Promise,
        Claim::Disk,
        Claim::NoPanic,
        Claim::Read,
        Claim::Readmission,
    ];

    /// Returns the name under which the checker reports the property.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Claim::ElectionSafety => "election safety",
            Claim::LeaderAppendOnly => "leader append-only",
            Claim::LogMatching => "log matching",
            Claim::LeaderCompleteness => "leader completeness",
            Claim::StateMachineSafety => "state machine safety",
            Claim::Quorum => "a committed entry is on the disks of a quorum",
            Claim::Promise => "a vote or acknowledgement in flight is backed by the disk",
            Claim::Disk => "a disk never takes back what it holds",
            Claim::NoPanic => "a node never panics",
            Claim::Read => "a read sees all earlier commits",
            Claim::Readmission => "a readmitted node votes",
        }
    }

    const fn bit(self) -> u16 {
        1 << self as u16
    }
}

/// The properties that were violated in a state or on the way to it.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Broken(u16);

impl Broken {
    pub(crate) fn holds(self, claim: Claim) -> bool {
        self.0 & claim.bit() == 0
    }

    pub(crate) fn expect(&mut self, claim: Claim, holds: bool) {
        if !holds {
            self.0 |= claim.bit();
        }
    }
}

/// Checks the properties after server `id` has taken a step. `before` is the server before the
/// step, and `done` is what the server did.
pub(crate) fn judge(state: &mut State, id: NodeId, before: &Arc<Server>, done: &Done) {
    let Some(server) = state.server(id).cloned() else { return };
    let mut broken = state.broken;
    broken.expect(Claim::Disk, !done.overwrote && !done.follower_applied_early);
    broken.expect(Claim::Disk, server.disk.taken.iter().all(|meta| server.disk.holds(meta.last)));
    if server.leads_in(server.node.term()) {
        judge_leader(state, &server, before, &mut broken);
    }
    if server.terms() != before.terms() || server.disk.entries != before.disk.entries {
        broken.expect(Claim::LogMatching, logs_match(state, id, &server));
    }
    for (commit, configuration) in &done.commits {
        commit_to(state, &server, *commit, configuration, &mut broken);
    }
    let committed = state.past.committed.iter().map(|(entry, _)| *entry);
    let agrees = committed
        .take_while(|entry| entry.index <= server.node.commit())
        .all(|entry| server.has(entry));
    broken.expect(Claim::StateMachineSafety, agrees);
    broken.expect(Claim::StateMachineSafety, applies_are_sound(state, before, done));
    broken.expect(Claim::LeaderCompleteness, leaders_are_complete(state));
    let backed = state.network.iter().all(|envelope| is_backed(envelope, state));
    broken.expect(Claim::Promise, backed);
    judge_reads(state, id, done, &mut broken);
    if has_forgotten(state, id) {
        broken.expect(Claim::Readmission, old_copy::votes_if_it_counts(&server, done));
    }
    state.broken = broken;
}

/// Checks each read that server `id` has confirmed, and forgets the reads that have ended.
fn judge_reads(state: &mut State, id: NodeId, done: &Done, broken: &mut Broken) {
    let pending = &mut state.past.reads;
    for read in &done.reads {
        let place = pending.iter().position(|(at, begun, _)| (*at, *begun) == (id, read.id));
        let committed = place.map(|place| pending.remove(place).2);
        let is_fresh = |committed| read.index.ok().is_none_or(|index| index.0 >= committed);
        broken.expect(Claim::Read, committed.is_some_and(is_fresh));
    }
    pending.retain(|(at, ..)| *at != id || !done.restarted);
}

/// Returns whether server `id` has restarted from the old copy of its disk.
fn has_forgotten(state: &State, id: NodeId) -> bool {
    id == COPIED && state.past.forgotten.is_some()
}

fn judge_leader(state: &mut State, server: &Server, before: &Server, broken: &mut Broken) {
    let id = server.node.id();
    let term = server.node.term();
    let is_second = |(led, leader): &(Term, NodeId)| *led == term && *leader != id;
    broken.expect(Claim::ElectionSafety, !state.past.leaders.iter().any(is_second));
    if !state.past.leaders.contains(&(term, id)) {
        state.past.leaders.push((term, id));
        state.past.leaders.sort_unstable();
    }
    let grew = server.terms().starts_with(before.terms());
    broken.expect(Claim::LeaderAppendOnly, grew || !before.leads_in(term));
}

/// Records each entry that this server is the first to consider committed.
fn commit_to(
    state: &mut State,
    server: &Server,
    commit: LogIndex,
    configuration: &Configuration,
    broken: &mut Broken,
) {
    for index in state.past.committed.len() as u64 + 1..=commit.0 {
        let Some(term) = server.node.terms().term(LogIndex(index)) else { return };
        let entry = EntryId::new(term, LogIndex(index));
        broken.expect(Claim::Quorum, quorum_holds(state, configuration, entry));
        state.past.committed.push((entry, server.node.term()));
    }
}

/// Returns whether a server applies the committed entries in order and without a gap.
fn applies_are_sound(state: &State, before: &Server, done: &Done) -> bool {
    let first = match done.restarted {
        true => before.disk.taken_index().next(),
        false => before.node.handed_out().next(),
    };
    let committed = state.past.committed.iter().map(|(entry, _)| *entry);
    let expected = committed.skip_while(|entry| entry.index < first);
    let applied = done.applied.iter().map(|entry| entry.id);
    applied.clone().count() == 0 || expected.take(done.applied.len()).eq(applied)
}

/// Returns whether the logs of one server, in memory and on disk, match each other and the logs of
/// all other servers.
fn logs_match(state: &State, id: NodeId, server: &Server) -> bool {
    let memory = server.terms();
    let disk = server.disk.terms();
    let mut all = match_up(memory, &disk);
    for other in state.servers.iter().filter(|other| other.node.id() != id) {
        let theirs = other.terms();
        let stored = other.disk.terms();
        all &= match_up(memory, theirs) && match_up(memory, &stored);
        all &= match_up(&disk, theirs) && match_up(&disk, &stored);
        // Entries with the same id must have the same content.
        let mut both = server.disk.entries.iter().zip(&other.disk.entries);
        all &= both.all(|(own, other)| own.id != other.id || own == other);
    }
    all
}

fn match_up(a: &[Term], b: &[Term]) -> bool {
    let agreed = a.iter().zip(b).rposition(|(a, b)| a == b);
    agreed.is_none_or(|last| a[..last] == b[..last])
}

/// Returns whether a quorum has this entry on its disks. A joint configuration needs a majority of
/// both sets of voters.
fn quorum_holds(state: &State, configuration: &Configuration, entry: EntryId) -> bool {
    // The rolled-back server is treated as if it still held the entries that it has lost, because an
    // acknowledgement that it sent before the rollback can still reach the leader.
    let was_held = state.past.forgotten.as_ref().is_some_and(|terms| contains(terms, entry));
    let holds = |voter: &&Member| {
        state.server(voter.id).is_some_and(|server| server.disk.holds(entry))
            || (voter.id == COPIED && was_held)
    };
    let majority = |voters: &[Member]| {
        voters.is_empty() || voters.iter().filter(holds).count() > voters.len() / 2
    };
    majority(configuration.voters()) && majority(configuration.outgoing())
}

/// Returns whether each leader has all entries that were committed in terms before its own. Entries that were
/// committed in later terms are not required, because a candidate can still win the election of an old term
/// after a later term has committed entries.
fn leaders_are_complete(state: &State) -> bool {
    let mut leaders = state.servers.iter().filter(|server| server.node.role() == Role::Leader);
    leaders.all(|leader| {
        let earlier = |&&(_, term): &&(_, Term)| term < leader.node.term();
        let mut committed = state.past.committed.iter().filter(earlier);
        committed.all(|(entry, _)| leader.has(*entry))
    })
}

/// Returns whether the sender's disk holds the vote or the entries that the message promises. This is no
/// longer required once the disk has reached a later term than the message. A server that has restarted from
/// an old copy of its disk may break its promises.
fn is_backed(envelope: &Envelope, state: &State) -> bool {
    let Some(from) = state.server(envelope.from) else { return false };
    let term = envelope.term;
    let disk = &from.disk;
    let is_over = disk.term() > term || has_forgotten(state, envelope.from);
    let voted = |candidate, incarnation| {
        let vote = Vote { candidate, incarnation };
        is_over || (disk.term(), disk.hard_state.vote) == (term, Some(vote))
    };
    match &envelope.message {
        Message::VoteResponse { candidate, granted: true } => voted(envelope.to, *candidate),
        // The sender is a candidate or a leader, so its disk must hold its vote for itself. If a
        // request is certain to be refused, `Network::canonicalize` has set its term to 0. Such a
        // request passes this check, because the disk is in a later term.
        Message::RequestVote { .. } | Message::AppendEntries { .. } | Message::TimeoutNow => {
            voted(envelope.from, envelope.incarnation)
        }
        Message::AppendResponse(AppendOutcome::Accepted { matched }) => {
            is_over || (disk.term() == term && holds_leaders_log(state, from, term, *matched))
        }
        Message::PreVote { .. }
        | Message::PreVoteResponse { .. }
        | Message::VoteResponse { candidate: _, granted: false }
        | Message::AppendResponse(AppendOutcome::Rejected { .. })
        | Message::Heartbeat { .. }
        | Message::HeartbeatResponse { .. }
        | Message::ReadIndex { .. }
        | Message::ReadIndexResponse { .. } => true,
    }
}

/// Returns whether a disk holds the log of the leader of `term` up to `matched`. If no server leads
/// that term any more, only the length of the log is checked.
fn holds_leaders_log(state: &State, server: &Server, term: Term, matched: LogIndex) -> bool {
    let held = usize::try_from(matched.0).unwrap_or(usize::MAX);
    let stored = server.disk.terms();
    let leader = state.servers.iter().find(|other| other.leads_in(term));
    stored.len() >= held
        && leader.is_none_or(|leader| leader.terms().get(..held) == Some(&stored[..held]))
}
