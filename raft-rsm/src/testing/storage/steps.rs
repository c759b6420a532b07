//! Draws the steps of a random sequence.
//!
//! Except for [`Step::WrongWrite`], a step must be one that a node could take, because a right storage may rely
//! on that. For example, no step replaces a committed entry, or compacts beyond the newest snapshot.

use std::fmt;
use std::ops::RangeInclusive;

use bytes::Bytes;
use raft_core::{
    Configuration, Entry, EntryId, HardState, Incarnation, LogIndex, Member, NodeId, Payload,
    SnapshotMeta, Term, Write,
};

use super::model::Model;
use super::{append, hard_state, nothing};
use crate::runtime::random::{Random, hash};

#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Term,
    Vote,
    Commit,
    Append,
    AppendWithHardState,
    Overwrite,
    Snapshot,
    OlderSnapshot,
    BeginSnapshot,
    Compact,
    CompactAndAppend,
    ReceivedSnapshot,
    Reset,
    WrongWrite,
}

/// All kinds, in an order in which each step makes the next one possible.
pub(super) const KINDS: [Kind; 18] = [
    Kind::Term,
    Kind::Vote,
    Kind::Append,
    Kind::Commit,
    Kind::Append,
    Kind::Overwrite,
    Kind::BeginSnapshot,
    Kind::Snapshot,
    Kind::Compact,
    Kind::AppendWithHardState,
    Kind::Snapshot,
    Kind::OlderSnapshot,
    Kind::CompactAndAppend,
    Kind::WrongWrite,
    Kind::Append,
    Kind::Overwrite,
    Kind::ReceivedSnapshot,
    Kind::Reset,
];

pub(super) enum Step {
    Write(Write),
    /// A write that the storage must refuse.
    WrongWrite(Write),
    Snapshot(SnapshotMeta, Bytes),
    /// Writes a snapshot, which a later step finishes or drops.
    BeginSnapshot(SnapshotMeta, Bytes),
}

pub(super) struct Draw(Random);

impl Draw {
    pub(super) fn new(seed: u64) -> Draw {
        Draw(Random(seed.into()))
    }

    pub(super) fn within(&self, range: RangeInclusive<u64>) -> u64 {
        range.start() + self.0.next() % (range.end() - range.start() + 1)
    }

    pub(super) fn below(&self, end: usize) -> usize {
        usize::try_from(self.0.next() % end as u64).unwrap_or(0)
    }

    pub(super) fn one_in(&self, cases: usize) -> bool {
        self.below(cases) == 0
    }

    pub(super) fn choose<T: Copy>(&self, values: &[T]) -> T {
        values[self.below(values.len())]
    }

    /// Draws a step of the `wanted` kind. If that is impossible now, draws a step that leads towards it.
    pub(super) fn step(&self, model: &Model, wanted: Kind) -> (Kind, Step) {
        let kind = possible(model, wanted);
        let stored = model.hard_state;
        let last = model.last().index.0;
        let id = |index| model.id(index).expect("the check itself is right");
        let only = |hard_state| Step::Write(Write { hard_state: Some(hard_state), ..nothing() });
        let uncompacted = model.start.last.index.0 + 1..=model.snapshot_index();
        let compaction = || {
            let index = self.choose(&[*uncompacted.end(), self.within(uncompacted.clone())]);
            Some(meta(id(index)))
        };
        let step = match kind {
            Kind::Term => only(HardState { vote: None, ..self.next_term(stored) }),
            Kind::Vote => {
                let term = stored.term.0 + u64::from(stored.vote.is_some());
                only(hard_state(term, Some(self.within(0..=3)), stored.commit.0))
            }
            Kind::Commit => only(HardState { commit: stored.commit.next(), ..stored }),
            Kind::Append => Step::Write(append(self.entries(last + 1, stored.term, stored.term))),
            Kind::AppendWithHardState => Step::Write(self.append(model, last + 1)),
            Kind::Overwrite => {
                Step::Write(self.append(model, self.within(committed(model) + 1..=last)))
            }
            Kind::Snapshot => {
                let index = self.within(model.snapshot_index() + 1..=last);
                Step::Snapshot(meta(id(index)), self.bytes())
            }
            Kind::OlderSnapshot => Step::Snapshot(meta(id(self.within(uncompacted))), self.bytes()),
            Kind::BeginSnapshot => Step::BeginSnapshot(meta(id(committed(model))), self.bytes()),
            Kind::Compact => Step::Write(Write { compact: compaction(), ..nothing() }),
            Kind::CompactAndAppend => {
                let first = self.within(committed(model) + 1..=last + 1);
                Step::Write(Write { compact: compaction(), ..self.append(model, first) })
            }
            Kind::ReceivedSnapshot => {
                let index = self.within(committed(model) + 1..=last + self.distance());
                let term = stored.term.max(model.last().term.next());
                Step::Snapshot(meta(EntryId::new(term, LogIndex(index))), self.bytes())
            }
            Kind::Reset => Step::Write(self.reset(model)),
            Kind::WrongWrite => Step::WrongWrite(self.wrong_write(model)),
        };
        (kind, step)
    }

    /// Some terms and indexes need more than 32 bits.
    fn distance(&self) -> u64 {
        if self.one_in(24) { self.choose(&[300, 1 << 34]) } else { self.within(1..=2) }
    }

    fn next_term(&self, stored: HardState) -> HardState {
        let vote = self.one_in(2).then(|| self.within(1..=3));
        hard_state(stored.term.0 + self.distance(), vote, stored.commit.0)
    }

    /// Draws entries from `first` on, with the hard state that they need.
    fn append(&self, model: &Model, first: u64) -> Write {
        let stored = model.hard_state;
        let before = model.id(first - 1).expect("the check itself is right").term.max(Term(1));
        // An entry that replaces another one has a different term, which may be a lower one.
        let term = match model.id(first) {
            Some(replaced) if replaced.term == before || self.one_in(2) => model.last().term.next(),
            Some(_) | None => before,
        };
        let mut new =
            if term > stored.term || self.one_in(2) { self.next_term(stored) } else { stored };
        let entries = self.entries(first, term, new.term);
        if self.one_in(2) {
            new.commit = LogIndex(self.within(new.commit.0..=first - 1 + entries.len() as u64));
        }
        Write { hard_state: (new != stored).then_some(new), ..append(entries) }
    }

    fn reset(&self, model: &Model) -> Write {
        let last = model.snapshot.as_ref().expect("the check itself is right").last;
        let mut write = Write { reset: model.snapshot.clone(), ..nothing() };
        if last.term > model.hard_state.term || self.one_in(2) {
            write.hard_state =
                Some(HardState { commit: last.index, ..self.next_term(model.hard_state) });
        }
        if self.one_in(2) {
            write.entries = self.entries(last.index.0 + 1, last.term, last.term).into();
        }
        write
    }

    /// Draws a write with one wrong field. The storage must not store its other fields either.
    fn wrong_write(&self, model: &Model) -> Write {
        let last = model.last();
        let new = self.next_term(model.hard_state);
        let entries = |first| self.entries(first, new.term, new.term);
        let mut write = Write { hard_state: Some(new), ..append(entries(last.index.0 + 1)) };
        let end = LogIndex(last.index.0 + write.entries.len() as u64);
        match self.below(5) {
            0 => write.entries = entries(last.index.0 + 2).into(),
            1 => write.entries = entries(model.start.last.index.0).into(),
            2 => write.compact = Some(meta(EntryId::new(new.term, last.index))),
            3 => write.compact = Some(meta(EntryId::new(last.term, last.index.next()))),
            _ => write.hard_state = Some(HardState { commit: end.next(), ..new }),
        }
        write
    }

    /// Draws entries that begin in `term`, and may continue in `later_term`.
    fn entries(&self, first: u64, mut term: Term, later_term: Term) -> Vec<Entry> {
        let is_long = self.one_in(150);
        let count = if is_long { 260 } else { self.within(1..=5) };
        let entry = |index| {
            let id = EntryId::new(term, LogIndex(index));
            term = self.choose(&[term, term, later_term]);
            let payload = match self.below(8) {
                _ if is_long => Payload::Empty,
                0 => Payload::Empty,
                1 => Payload::Configuration(configuration(self.0.next())),
                _ => Payload::Command(self.bytes()),
            };
            Entry { id, payload }
        };
        (first..first + count).map(entry).collect()
    }

    /// Many values have the same length, so that a new record ends where an old one did. Others span several
    /// sectors, so that a power failure leaves holes in them, or look like unused space.
    fn bytes(&self) -> Bytes {
        let len = match self.below(200) {
            0 => 66_000,
            1..10 => 0,
            10..70 => self.below(2_500),
            70..120 => self.below(130),
            _ => 16,
        };
        if self.one_in(8) {
            return vec![self.choose(&[0, 0xff]); len].into();
        }
        let mut bytes = Vec::with_capacity(len + 8);
        while bytes.len() < len {
            bytes.extend_from_slice(&self.0.next().to_le_bytes());
        }
        Bytes::from(bytes).slice(..len)
    }
}

/// The stored commit index may lag behind the snapshot.
fn committed(model: &Model) -> u64 {
    model.hard_state.commit.0.max(model.snapshot_index())
}

fn possible(model: &Model, wanted: Kind) -> Kind {
    let snapshot = model.snapshot.as_ref().map(|meta| meta.last);
    if snapshot.is_some_and(|last| model.id(last.index.0) != Some(last)) {
        return Kind::Reset;
    }
    let last = model.last().index.0;
    let (is_possible, instead) = match wanted {
        Kind::Term | Kind::AppendWithHardState | Kind::ReceivedSnapshot | Kind::WrongWrite => {
            return wanted;
        }
        Kind::Vote | Kind::Append => (model.hard_state.term > Term(0), Kind::Term),
        Kind::Commit | Kind::Overwrite => (committed(model) < last, Kind::Append),
        Kind::Snapshot => (model.snapshot_index() < last, Kind::Append),
        Kind::BeginSnapshot => (committed(model) > 0, Kind::Commit),
        Kind::OlderSnapshot | Kind::Compact | Kind::CompactAndAppend => {
            (model.start.last.index.0 < model.snapshot_index(), Kind::Snapshot)
        }
        Kind::Reset => (false, Kind::Compact),
    };
    if is_possible { wanted } else { possible(model, instead) }
}

fn meta(last: EntryId) -> SnapshotMeta {
    SnapshotMeta::new(last, configuration(hash([last.term.0, last.index.0])))
}

/// Returns a configuration that depends on `seed`. A member has the same incarnation in all of them.
pub(super) fn configuration(seed: u64) -> Configuration {
    let draw = Draw::new(seed);
    let member = |id: u64| Member {
        id: NodeId(id << 31),
        incarnation: draw.one_in(2).then(|| Incarnation(hash([id]))),
        address: format!("node-{id}:{}", draw.below(10_000)),
    };
    let voters: Vec<_> = (1..=draw.within(1..=3)).map(member).collect();
    let outgoing = draw.one_in(3).then(|| member(4));
    Configuration::of_members(voters, outgoing, draw.one_in(3).then(|| member(5)))
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let write = match self {
            Step::Write(write) | Step::WrongWrite(write) => write,
            Step::Snapshot(meta, image) => {
                return write!(f, "snapshot at {}, of {} bytes", meta.last, image.len());
            }
            Step::BeginSnapshot(meta, _) => {
                return write!(f, "unfinished snapshot at {}", meta.last);
            }
        };
        let ends = write.entries.first().zip(write.entries.last());
        let fields = [
            write.reset.as_ref().map(|meta| format!("reset to {}", meta.last)),
            write.compact.as_ref().map(|meta| format!("compact up to {}", meta.last)),
            ends.map(|(first, last)| format!("entries {} to {}", first.id, last.id)),
            write.hard_state.map(|HardState { term, vote, commit }| {
                format!("term {term}, vote {:?}, commit {commit}", vote.map(|it| it.candidate.0))
            }),
        ];
        write!(f, "write: {}", fields.into_iter().flatten().collect::<Vec<_>>().join(", "))
    }
}
