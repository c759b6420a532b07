//! Helpers for tests that deliver each message themselves. A `Replica` is one node with its disk
//! and the messages that it has sent. A `Cluster` is a group of replicas. This file builds entries,
//! messages and configurations.

mod cluster;
mod disk;
mod replica;

use std::time::Duration;

use raft_core::{
    AppendOutcome, Configuration, Entry, EntryId, Envelope, Incarnation, Limits, LogIndex, Member,
    Message, NodeId, Options, Payload, SnapshotMeta, Term, Vote, testing,
};

pub(crate) use self::cluster::Cluster;
pub(crate) use self::disk::{Disk, MachineState};
pub(crate) use self::replica::Replica;

// The servers, named as in the figures of the paper.
pub(crate) const S1: NodeId = NodeId(1);
pub(crate) const S2: NodeId = NodeId(2);
pub(crate) const S3: NodeId = NodeId(3);
pub(crate) const S4: NodeId = NodeId(4);
pub(crate) const S5: NodeId = NodeId(5);

/// A cluster of `count` voters that have all applied the first entry of their leader, node 1.
pub(crate) fn led_by_s1(count: u64) -> testing::Cluster {
    let mut cluster = testing::Cluster::new(count);
    assert!(cluster.elect(S1));
    cluster.deliver(|_| true);
    cluster
}

/// The options of node 1, with changed limits.
pub(crate) fn with_limits(change: impl Fn(&mut Limits)) -> Options {
    let mut options = Options::new(S1);
    change(&mut options.limits);
    options
}

/// The options of node 1, which campaigns without asking first.
pub(crate) fn no_pre_vote() -> Options {
    Options { pre_vote: false, ..Options::new(S1) }
}

pub(crate) fn ms(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds)
}

/// The id of the entry of `term` at `index`.
pub(crate) fn id(term: u64, index: u64) -> EntryId {
    EntryId::new(Term(term), LogIndex(index))
}

pub(crate) fn entry(term: u64, index: u64) -> Entry {
    Entry::command(id(term, index), format!("{index}.{term}"))
}

/// The entries that follow index `before`, one for each term in `terms`.
pub(crate) fn entries(before: u64, terms: &[u64]) -> Vec<Entry> {
    (before + 1..).zip(terms).map(|(index, term)| entry(*term, index)).collect()
}

pub(crate) fn voters(count: u64) -> Configuration {
    Configuration::new((1..=count).map(NodeId), [])
}

pub(crate) fn append(previous: EntryId, entries: Vec<Entry>, commit: u64) -> Message {
    Message::AppendEntries { previous, entries: entries.into(), commit: LogIndex(commit) }
}

pub(crate) fn accepted(matched: u64) -> Message {
    Message::AppendResponse(AppendOutcome::Accepted { matched: LogIndex(matched) })
}

pub(crate) fn rejected(previous: u64, hint: EntryId) -> Message {
    Message::AppendResponse(AppendOutcome::Rejected { previous: LogIndex(previous), hint })
}

pub(crate) fn heartbeat(commit: u64, round: u64) -> Message {
    Message::Heartbeat { commit: LogIndex(commit), round: Some(round) }
}

/// A vote for `candidate`, which still has its first data directory (incarnation 0).
pub(crate) fn voted(candidate: u64) -> Vote {
    Vote { candidate: NodeId(candidate), incarnation: Incarnation(0) }
}

/// The answer to a candidate that still has its first data directory (incarnation 0).
pub(crate) const fn vote_response(granted: bool) -> Message {
    Message::VoteResponse { candidate: Incarnation(0), granted }
}

pub(crate) const GRANTED: Message = vote_response(true);
pub(crate) const DENIED: Message = vote_response(false);

pub(crate) fn snapshot(last: EntryId, configuration: &Configuration) -> SnapshotMeta {
    SnapshotMeta::new(last, configuration.clone())
}

/// A message whose sender still has its first data directory (incarnation 0). Its votes count,
/// because [`Envelope::is_meant`] is `true`.
pub(crate) fn envelope(from: NodeId, to: NodeId, term: Term, message: Message) -> Envelope {
    Envelope { from, incarnation: Incarnation(0), is_meant: true, to, term, message }
}

/// The configurations among `entries`, each with its index.
pub(crate) fn configurations(entries: &[Entry]) -> Vec<(LogIndex, Configuration)> {
    let found = entries.iter().filter_map(|entry| match &entry.payload {
        Payload::Configuration(configuration) => Some((entry.id.index, configuration.clone())),
        Payload::Empty | Payload::Command(_) => None,
    });
    found.collect()
}

/// A configuration as text, for example `1 2 <1 <3 +4`: the voters, then the old voters of a joint
/// configuration with `<`, then the learners with `+`.
pub(crate) fn members(configuration: &Configuration) -> String {
    let ids = |mark: &str, set: &[Member]| {
        set.iter().map(|member| format!("{mark}{}", member.id)).collect::<Vec<_>>()
    };
    let sets = [
        ids("", configuration.voters()),
        ids("<", configuration.outgoing()),
        ids("+", configuration.learners()),
    ];
    sets.concat().join(" ")
}

/// The payloads of `entries` as text, with `-` for an empty entry.
pub(crate) fn text(entries: &[Entry]) -> String {
    let words = entries.iter().map(|entry| match &entry.payload {
        Payload::Empty => "-".to_owned(),
        Payload::Command(command) => String::from_utf8_lossy(command).into_owned(),
        Payload::Configuration(configuration) => members(configuration),
    });
    words.collect::<Vec<_>>().join(" ")
}
