//! Finds the last term and entry that a damaged log had, and truncates the log at the damage. These are the
//! steps of `storage/repair.rs` that depend on the log's format.
//!
//! The term and the last entry must be proven, and never guessed. If the term were too low, the repaired node
//! could vote twice in one term. If the last entry were too early, the node could vote for a candidate that
//! lacks a committed entry.

use std::path::{Path, PathBuf};

use raft_core::{Configuration, EntryId, Term};

use super::super::StorageError;
use super::super::data_dir::{Owner, create_dirs};
use super::super::fs::FileSystem;
use super::super::log_state::{LogEnd, LogState};
use super::record::{Meta, Record, decode_record};
use super::segment::{self, RECORDS_OFFSET};
use super::sync_marker::{MarkerFile, SyncMarker};
use super::window::Window;
use super::{Replay, Wal};
use crate::runtime::Runtime;

/// The node's term and last entry just after record number `sequence` was written. `term` or `last` is `None`
/// if an unreadable record may have changed that value.
#[derive(Default)]
struct Evidence {
    sequence: u64,
    term: Option<Term>,
    last: Option<EntryId>,
}

impl Evidence {
    /// Skips the unreadable records up to and including the record `sequence`. They may have changed the term
    /// and the last entry, so both become unknown. But if the sync marker points to exactly the record
    /// `sequence`, both values are taken from the marker.
    fn skip_to(&mut self, sequence: u64, marker: Option<SyncMarker>) {
        if let Some(SyncMarker { end, .. }) = marker.filter(|marker| marker.sequence == sequence) {
            *self = Evidence { sequence, term: Some(end.term), last: Some(end.last) };
        } else if sequence != self.sequence {
            *self = Evidence { sequence, term: None, last: None };
        }
    }

    fn add(&mut self, record: Record) {
        let (hard_state, last) = match record.meta {
            Meta::State(state) => (Some(state.hard_state), Some(state.terms.last())),
            Meta::Write { reset, compact: _, hard_state } => {
                (hard_state, record.entries.last().copied().or(reset.map(|meta| meta.last)))
            }
        };
        self.sequence += 1;
        self.term = hard_state.map(|state| state.term).or(self.term);
        self.last = last.or(self.last);
    }
}

impl Replay {
    /// Returns the term and the last entry that the log had before it was damaged. Returns `None` if
    /// the remaining records and the sync marker do not prove them.
    ///
    /// Only the last segment is read, because its first record holds the state after all earlier segments.
    pub(in super::super) fn end_before_damage(
        &self,
        fs: &dyn FileSystem,
        dir: &Path,
        owner: &Owner,
    ) -> Result<Option<LogEnd>, StorageError> {
        let Some(&number) = self.numbers.last() else { return Ok(None) };
        let path = segment::path(dir, number);
        let file = fs.open(&path).map_err(StorageError::io("open", &path))?;
        let segment = match segment::read_header_fields(file.as_ref(), &path, owner, number) {
            Err(StorageError::Damaged { .. }) => return Ok(None),
            read => read?,
        };
        let file_bytes = file.len_bytes().map_err(StorageError::io("read", &path))?;
        let mut window = Window::new(file.as_ref(), &path, file_bytes);
        let mut evidence = Evidence::default();
        // The sequence number of the last record that is known to have been synced.
        let mut synced =
            segment.first_sequence.max(self.marker.map_or(0, |marker| marker.sequence));
        let mut offset = RECORDS_OFFSET;
        while let Some((start, header)) = window.find_header(offset, segment.salt)? {
            if header.sequence < segment.first_sequence {
                // This is an old record in a reused file, whose salt happens to be the same.
                offset = start + 1;
                continue;
            }
            offset = start + header.record_bytes();
            let previous = header.sequence.saturating_sub(1);
            let bytes = window.read(start, offset.min(file_bytes) - start)?;
            if let Ok(mut record) = decode_record(&header, bytes) {
                window.old_blocks.append(&mut record.old_blocks);
                evidence.skip_to(previous, self.marker);
                evidence.add(record);
            } else if window.is_unwritten_from(offset)? {
                // Nothing was written after this bad record, so the record may be torn. Its header proves only that
                // the previous record was synced.
                synced = synced.max(previous);
                break;
            }
            synced = synced.max(header.sequence);
        }
        if synced.saturating_sub(evidence.sequence) > 1 {
            // Several records at the end of the log are destroyed, so the true end is unknown. The same
            // damage may have destroyed even later records. The sync marker cannot rule that out, because the
            // marker may lag behind the log.
            return Ok(None);
        }
        evidence.skip_to(synced, self.marker);
        Ok(evidence.term.zip(evidence.last).map(|(term, last)| LogEnd { term, last }))
    }

    /// Returns the files that [`Replay::cut`] removes or shortens.
    pub(in super::super) fn files_to_cut(&self, dir: &Path) -> Vec<PathBuf> {
        let kept = self.state.as_ref().and(self.tail.as_ref());
        let first = kept.map_or(0, |tail| tail.last.segment);
        self.numbers
            .iter()
            .filter(|number| **number >= first)
            .map(|number| segment::path(dir, *number))
            .collect()
    }

    /// Removes all records from the first damage on. If [`Replay::state`] is `None`, replaces the log with an
    /// empty one whose configuration has no members. If a crash interrupts this call, the caller must read
    /// the log and cut it again.
    pub(in super::super) fn cut(
        &mut self,
        fs: &dyn FileSystem,
        runtime: &dyn Runtime,
        dir: &Path,
        owner: &Owner,
    ) -> Result<(), StorageError> {
        MarkerFile::open(fs, dir, owner.identity.incarnation, SyncMarker::of(0))?;
        if self.numbers.is_empty() {
            // There are no segments, so the log's folder itself may be missing.
            create_dirs(fs, dir)?;
        }
        segment::remove_unfinished(fs, dir)?;
        // If the whole log is replaced, the tail's file must be closed before it is removed. On Windows, a
        // removed file can keep its name while it is open, and the new log's first segment might need that
        // name. `filter` closes the file by dropping the tail.
        self.padded.clear();
        let kept = self.tail.take().filter(|_| self.state.is_some());
        let is_cut = |number: &&u64| kept.as_ref().is_none_or(|tail| **number > tail.last.segment);
        for number in self.numbers.iter().rev().filter(is_cut) {
            segment::remove(fs, dir, *number)?;
        }
        let Some(mut tail) = kept else {
            let empty = LogState::first_start(Configuration::default());
            return Wal::create(fs, runtime, dir, &owner.identity, &empty);
        };
        tail.cut(fs)
    }
}
