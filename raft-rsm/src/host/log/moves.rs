//! Frees the oldest segment, by copying its live data into the next records. Without these moves, one idle
//! group that never compacts its log would keep the segment, and the shared log would grow forever.
//!
//! A move must write the data as it is at the time of the move. Suppose that a group replaces an entry after
//! the log has begun to free the segment. If the old entry were copied later, it would overwrite the new one.
//! So [`Moves`] remembers only which items to move. Each *step*, which is the set of moves in one record,
//! looks its items up in the index again.

use std::collections::VecDeque;

use raft_core::LogIndex;

use super::index::{Extent, Index, base};
use super::record::{Change, Section, Sections, listed_bytes};
use super::segments::Segments;
use crate::identity::GroupId;
use crate::storage::StorageError;

/// The data that was live in a segment when the log began to free it.
pub(super) struct Moves {
    pub(super) segment: u64,
    items: VecDeque<(GroupId, Item)>,
}

#[derive(Copy, Clone)]
enum Item {
    Base,
    Snapshot,
    Entries(LogIndex),
}

/// The moves that go into one record.
#[derive(Default)]
pub(super) struct Step {
    pub(super) sections: Sections,
    /// An estimate of the space that the moves take in the record.
    pub(super) bytes: u64,
    /// Whether this step moves the last live data out of the segment, which can then be removed.
    pub(super) is_last: bool,
    /// The pieces' old locations, from which [`Step::read`] reads their data.
    extents: Vec<Extent>,
    /// The number of items at the front of [`Moves`] that this step has moved or skipped.
    items: usize,
}

impl Moves {
    pub(super) fn out_of(segment: u64, index: &Index) -> Moves {
        let mut items = VecDeque::new();
        for (id, group) in &index.groups {
            let base = group.base.as_ref().map(|it| (it.segment, Item::Base));
            let snapshot = group.snapshot.as_ref().map(|it| (it.segment, Item::Snapshot));
            let entries =
                group.extents.iter().map(|(first, it)| (it.segment, Item::Entries(*first)));
            let all = base.into_iter().chain(snapshot).chain(entries);
            items.extend(all.filter(|(at, _)| *at == segment).map(|(_, item)| (*id, item)));
        }
        Moves { segment, items }
    }

    /// Plans the next moves, up to a total size of about `bytes_max`. Skips items that have been replaced or
    /// removed in the meantime.
    pub(super) fn plan(&self, index: &Index, bytes_max: u64) -> Step {
        let mut step = Step::default();
        // To keep the record's list short, consecutive pieces of one group share a section. If the last
        // section of `step` holds entries, `next` is its group and the index after its last entry, and a
        // piece that begins there joins the section. Otherwise `next` is `None`.
        let mut next = None;
        for (id, item) in &self.items {
            if step.bytes >= bytes_max {
                return step;
            }
            step.items += 1;
            let Some(group) = index.groups.get(id) else { continue };
            let moved = match item {
                Item::Base => (group.base.as_ref())
                    .map(|it| (it.segment, base(&it.label, it.log.as_ref()), None)),
                Item::Snapshot => (group.snapshot.as_ref())
                    .map(|it| (it.segment, Change::Snapshot(it.meta.clone()), it.image)),
                Item::Entries(first) => (group.extents.get(first))
                    .map(|it| (it.segment, Change::Entries(*first), Some(*it))),
            };
            let Some((_, change, extent)) = moved.filter(|(at, ..)| *at == self.segment) else {
                continue;
            };
            let first = if let Item::Entries(first) = item { Some(*first) } else { None };
            let continues_section = next.is_some() && next == first.map(|first| (*id, first));
            if !continues_section {
                step.bytes += 2 * listed_bytes(&(id, &change));
                step.sections.list.push(Section { group: *id, change, pieces: Default::default() });
            }
            next = first.zip(extent).map(|(first, extent)| (*id, extent.end(first)));
            if let Some((extent, section)) = extent.zip(step.sections.list.last_mut()) {
                step.bytes += 2 * listed_bytes(&extent.piece) + u64::from(extent.piece.bytes);
                section.pieces.push(extent.piece);
                step.extents.push(extent);
            }
        }
        Step { is_last: true, ..step }
    }

    /// Records that `step` is durable.
    pub(super) fn advance(&mut self, step: &Step) {
        self.items.drain(..step.items);
    }
}

impl Step {
    /// Reads the data of the pieces, without verifying it. Each piece keeps its old checksum instead of
    /// getting a new one, so a piece that was damaged before the move is still recognized as damaged
    /// afterwards.
    pub(super) fn read(mut self, segments: &Segments) -> Result<Step, StorageError> {
        // Pieces that have been moved before lie side by side, and there may be very many small ones.
        let are_adjacent = |one: &Extent, next: &Extent| {
            one.offset.checked_add(one.piece.bytes) == Some(next.offset)
        };
        for run in self.extents.chunk_by(are_adjacent) {
            if run.len() > 1 && segments.read_adjacent(run, &mut self.sections.data) {
                continue;
            }
            for extent in run {
                if !segments.salvage(extent, &mut self.sections.data)? {
                    return Err(StorageError::Stopped);
                }
            }
        }
        Ok(self)
    }
}
