//! The in-memory index of the shared log: each group's state, and where the group's data is stored. The
//! location of one piece in a segment is called an *extent*.
//!
//! A running host and a starting host both build the index with [`Index::apply`], from the same sections in
//! the same order. So a restart rebuilds the same state that the replicas saw before the restart.
//!
//! When the log frees a segment, it moves the live data to the end of the log (`moves.rs`). A group's base
//! (the section with its label and its log's state), its snapshot and its pieces of entries are moved
//! independently of each other. So a moved base can end up after some of its group's entries in the log. Once
//! the segment with the old base is removed, a starting host reads those entries before it has seen any base
//! for the group. The index keeps such entries, and the moved base later says which of them are still valid.
//! If the index rejected entries without a base, a restart after a move would lose them.

use std::collections::BTreeMap;
use std::sync::Weak;

use raft_core::{EntryId, HardState, LogIndex, SnapshotMeta};
use smallvec::SmallVec;

use super::GroupClaim;
use super::record::{Change, Piece, Section, StoredLog, Written, listed_bytes};
use crate::identity::{GroupMap, Identity};
use crate::storage::log_state::{LogState, StoredState};

/// An estimate of the bytes that one piece adds to a record's list. It covers both copies of the list.
const LISTED_PIECE_BYTES: u64 = 48;

#[derive(Default)]
pub(super) struct Index {
    pub(super) groups: GroupMap<Box<Group>>,
    /// An estimate of the size of all live data, including the sections that describe it in the records'
    /// lists.
    pub(super) live_bytes: u64,
    /// The number of groups that have a replica on this host.
    pub(super) replicas: u64,
    /// How many bytes the bases would grow by if they were moved now. A base can grow because a move writes
    /// the current state of a group's log, which may have more terms and configurations than the stored base.
    pub(super) grown_bytes: u64,
}

#[derive(Default)]
pub(super) struct Group {
    pub(super) base: Option<Base>,
    /// The extents that hold the group's entries, keyed by the index of their first entry. The first extent
    /// may begin with entries that have been compacted.
    pub(super) extents: BTreeMap<LogIndex, Extent>,
    /// The total length of the pieces in `extents`.
    entry_bytes: u64,
    pub(super) snapshot: Option<Box<Snapshot>>,
    /// The claim held by the replica that uses this data. `Weak::upgrade` returns `None` if there is no such
    /// replica.
    pub(super) claim: Weak<GroupClaim>,
}

pub(super) struct Base {
    /// The group label: the host's own data about the group, which the log does not interpret.
    pub(super) label: Box<[u8]>,
    /// The current state of the replica's log. `None` if the host has no replica of the group.
    pub(super) log: Option<Log>,
    /// The segment to which this base was most recently written.
    pub(super) segment: u64,
    /// The size of the base as it is stored in `segment`.
    written_bytes: u64,
    /// The size that the base would have if it were moved now.
    bytes: u64,
}

#[derive(Clone)]
pub(super) struct Log {
    pub(super) identity: Identity,
    /// The identities of the nodes that owned this data before it was restored from a backup.
    pub(super) former: Vec<Identity>,
    pub(super) state: LogState,
    /// The last entry that the log had before it was damaged. Reset to `None` once the log has caught up to
    /// that entry again.
    pub(super) lost: Option<EntryId>,
}

#[derive(Clone)]
pub(super) struct Snapshot {
    pub(super) meta: SnapshotMeta,
    /// The image's location in the shared log, or `None` if the image is in a separate file.
    pub(super) image: Option<Extent>,
    /// The segment that holds this snapshot's section.
    pub(super) segment: u64,
    /// The size of the snapshot's section, plus the size of the image if the image is in the shared log.
    bytes: u64,
}

/// The location of a piece in a segment. When the group truncates its log within a piece, only
/// `piece.entries` is lowered, and the bytes on the disk stay as they are. So the stored piece may end with
/// entries that are no longer in the log.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) struct Extent {
    pub(super) segment: u64,
    pub(super) offset: u32,
    pub(super) piece: Piece,
}

/// The pieces of one section.
type Extents = SmallVec<Extent, 1>;

impl Extent {
    /// Returns the index after the last entry of the piece. `first` is the index of its first entry.
    pub(super) fn end(&self, first: LogIndex) -> LogIndex {
        LogIndex(first.0.saturating_add(self.piece.entries.into()))
    }
}

impl Index {
    /// Applies a record's sections. The record is in `segment`, and its data begins at `offset`.
    ///
    /// # Errors
    /// Fails if a section is inconsistent with its group's state. The index must not be used afterwards,
    /// because the record has been partly applied.
    pub(super) fn apply(
        &mut self,
        sections: impl IntoIterator<Item = Section>,
        segment: u64,
        mut offset: u64,
    ) -> Result<(), String> {
        for Section { group: id, change, pieces } in sections {
            let place = |piece: Piece| {
                let extent = Extent { segment, offset: offset.try_into().unwrap_or(0), piece };
                offset += u64::from(piece.bytes);
                extent
            };
            let extents: Extents = pieces.into_iter().map(place).collect();
            let group = self.groups.entry(id).or_default();
            self.live_bytes -= group.live_bytes();
            self.replicas -= group.replica_count();
            self.grown_bytes -= group.grown_bytes();
            let applied = group.apply(change, segment, extents);
            self.grown_bytes += group.grown_bytes();
            self.replicas += group.replica_count();
            self.live_bytes += group.live_bytes();
            applied.map_err(|problem| format!("group {id}: {problem}"))?;
        }
        Ok(())
    }

    /// Forgets the data of all groups that have no base. When a host restores a backup, it writes the group's
    /// entries first and the base last, so a crash in between leaves such data.
    pub(super) fn remove_unfinished(&mut self) {
        self.groups.retain(|_, group| group.base.is_some());
        self.live_bytes = self.groups.values().map(|group| group.live_bytes()).sum();
    }
}

impl Group {
    pub(super) fn log(&self) -> Option<&Log> {
        self.base.as_ref()?.log.as_ref()
    }

    fn replica_count(&self) -> u64 {
        if self.log().is_some() { 1 } else { 0 }
    }

    fn grown_bytes(&self) -> u64 {
        self.base.as_ref().map_or(0, |base| base.bytes.saturating_sub(base.written_bytes))
    }

    fn live_bytes(&self) -> u64 {
        let base = self.base.as_ref().map_or(0, |base| base.bytes);
        let snapshot = self.snapshot.as_ref().map_or(0, |snapshot| snapshot.bytes);
        base + snapshot + self.entry_bytes + LISTED_PIECE_BYTES * self.extents.len() as u64
    }

    /// Computes the value that [`crate::Storage::log_bytes`] returns.
    pub(super) fn log_bytes(&self) -> u64 {
        let Some(log) = self.log() else { return 0 };
        let Some((first, extent)) = self.extents.first_key_value() else { return 0 };
        // The first piece may begin with compacted entries. Estimate their size by assuming that all entries
        // in the piece are equally long.
        let Piece { entries, bytes, .. } = extent.piece;
        let compacted = log.state.start.last.index.next().0.saturating_sub(first.0);
        let share = u64::from(bytes) * compacted.min(entries.into()) / u64::from(entries.max(1));
        self.entry_bytes - share
    }

    fn apply(&mut self, change: Change, segment: u64, extents: Extents) -> Result<(), String> {
        let is_deleted = self.base.as_ref().is_some_and(|base| base.log.is_none());
        match change {
            Change::Clear => self.clear(),
            Change::Base { label, log } => {
                let bytes = 2 * listed_bytes(&(&label, &log)) + LISTED_PIECE_BYTES;
                let log = log.map(|log| Log::of(*log).ok_or("its terms are those of no log"));
                let log = log.transpose()?;
                match &log {
                    Some(Log { state, .. }) => {
                        self.compact(state.start.last.index);
                        self.remove(state.terms.last().index.next(), LogIndex(u64::MAX));
                    }
                    None => self.clear(),
                }
                self.base =
                    Some(Base { label: label.into(), log, segment, written_bytes: bytes, bytes });
            }
            // A deleted replica's task may still finish a write or a snapshot. Such a change is ignored.
            Change::Write(_) | Change::Entries(_) | Change::Snapshot(_) if is_deleted => {}
            Change::Write(written) => self.write(&written, extents)?,
            Change::Entries(first) => self.insert(first, extents),
            Change::Snapshot(meta) => {
                if self.snapshot.as_ref().is_none_or(|old| old.meta.last.index <= meta.last.index) {
                    let image = extents.first().copied();
                    let image_bytes = image.map_or(0, |image| u64::from(image.piece.bytes));
                    let bytes = 2 * listed_bytes(&meta) + LISTED_PIECE_BYTES + image_bytes;
                    self.snapshot = Some(Box::new(Snapshot { meta, image, segment, bytes }));
                }
            }
            Change::NoSnapshot => self.snapshot = None,
        }
        Ok(())
    }

    fn clear(&mut self) {
        *self = Group { claim: std::mem::take(&mut self.claim), ..Group::default() };
    }

    fn write(&mut self, written: &Written, extents: Extents) -> Result<(), String> {
        if let Some(Base { label, log: Some(log), bytes, .. }) = &mut self.base {
            // Computing the size of the base requires encoding it, which takes time. So the size is updated
            // only if the `Write` has changed the start of the log, the last term, or the number of
            // configurations.
            let shape =
                |it: &LogState| (it.start.last, it.terms.last().term, it.configurations.len());
            let before = shape(&log.state);
            written.apply_to(&mut log.state)?;
            log.lost.take_if(|lost| *lost <= log.state.terms.last());
            if shape(&log.state) != before {
                *bytes = 2 * listed_bytes(&base(label, Some(log))) + LISTED_PIECE_BYTES;
            }
        }
        if written.reset.is_some() {
            self.extents = BTreeMap::new();
            self.entry_bytes = 0;
        }
        if let Some(snapshot) = &written.compact {
            self.compact(snapshot.last.index);
        }
        if !written.terms.is_empty() {
            self.remove(written.first, LogIndex(u64::MAX));
            self.insert(written.first, extents);
        }
        Ok(())
    }

    /// Removes the pieces that have no entry after `last`.
    fn compact(&mut self, last: LogIndex) {
        while let Some(first) = self.extents.first_entry()
            && first.get().end(*first.key()) <= last.next()
        {
            self.entry_bytes -= u64::from(first.remove().piece.bytes);
        }
    }

    /// Removes the pieces that begin in `first..end`, and truncates the preceding piece so that it ends
    /// before `first`.
    fn remove(&mut self, first: LogIndex, end: LogIndex) {
        let is_after_all =
            |(key, last): (&LogIndex, &Extent)| *key < first && last.end(*key) <= first;
        if self.extents.last_key_value().is_none_or(is_after_all) {
            return;
        }
        while let Some((&key, extent)) = self.extents.range_mut(..end).next_back() {
            if key < first {
                let kept = u32::try_from(first.0 - key.0).unwrap_or(u32::MAX);
                extent.piece.entries = extent.piece.entries.min(kept);
                return;
            }
            self.entry_bytes -= u64::from(extent.piece.bytes);
            self.extents.remove(&key);
        }
    }

    fn insert(&mut self, mut first: LogIndex, extents: Extents) {
        for extent in extents {
            let end = extent.end(first);
            if first < end {
                self.remove(first, end);
                self.entry_bytes += u64::from(extent.piece.bytes);
                self.extents.insert(first, extent);
            }
            first = end;
        }
    }

    /// Returns the piece that holds the entry `first`, and the following pieces up to the first gap. Each
    /// piece comes with the index of its first entry.
    pub(super) fn extents_from(&self, first: LogIndex) -> impl Iterator<Item = (LogIndex, Extent)> {
        let start = self.extents.range(..=first).next_back().map_or(first, |(key, _)| *key);
        let mut next = first;
        self.extents.range(start..).map_while(move |(&key, &extent)| {
            let follows = key <= next && next < extent.end(key);
            next = extent.end(key);
            follows.then_some((key, extent))
        })
    }
}

impl Log {
    fn of(StoredLog { identity, former, state, lost }: StoredLog) -> Option<Log> {
        Some(Log { identity, former, state: state.into_state()?, lost })
    }
}

pub(super) fn base(label: &[u8], log: Option<&Log>) -> Change {
    let stored = |Log { identity, former, state, lost }: &Log| {
        let former = former.clone();
        let state = StoredState::of(state);
        Box::new(StoredLog { identity: *identity, former, state, lost: *lost })
    };
    Change::Base { label: label.to_vec(), log: log.map(stored) }
}

impl Written {
    /// Returns whether the write does no more than append entries in the term of the log's last entry, and
    /// set a commit index within the log. Such a write cannot make [`Written::apply_to`] fail, and changes
    /// neither the term nor the vote. So `Request::check` can skip its usual test, which applies the write to
    /// a copy of the state.
    pub(super) fn only_extends(&self, state: &LogState) -> bool {
        let last = state.terms.last();
        let added = match self.terms[..] {
            [] => 0,
            [(term, count)]
                if EntryId::new(term, self.first) == EntryId::new(last.term, last.index.next()) =>
            {
                count
            }
            _ => return false,
        };
        let old = state.hard_state;
        let keeps_vote = |new: HardState| (new.term, new.vote) == (old.term, old.vote);
        let end = last.index.0.saturating_add(added.into());
        self.reset.is_none()
            && self.compact.is_none()
            && last.index > LogIndex::ZERO
            && self.hard_state.is_none_or(|new| keeps_vote(new) && new.commit.0 <= end)
    }

    /// Like [`LogState::apply`].
    pub(super) fn apply_to(&self, state: &mut LogState) -> Result<(), String> {
        if let Some(snapshot) = &self.reset {
            state.reset(snapshot);
        }
        if let Some(snapshot) = &self.compact {
            state.compact(snapshot)?;
        }
        let mut index = self.first;
        if let Some((term, _)) = self.terms.first() {
            state.truncate(EntryId::new(*term, index))?;
        }
        for (term, count) in &self.terms {
            state.append(EntryId::new(*term, index))?;
            // This cannot fail, because `append` has just accepted an entry of the same term.
            let _ = state.terms.extend(*term, count.saturating_sub(1).into());
            index = state.terms.last().index.next();
        }
        state.configurations.extend(self.configurations.iter().cloned());
        self.hard_state.map_or(Ok(()), |hard_state| state.set_hard_state(hard_state))
    }
}
