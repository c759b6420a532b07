//! Reads the lists of all records when a host starts, and tells a torn record from damage.
//!
//! A record is known to have been synced if a later record, a later segment or the sync marker says so.
//! Such a record needs only one header and one list. Each replica verifies its own pieces when it starts.
//! Any other record is the last one. It counts only if it is whole.

use std::collections::BTreeMap;

use super::super::StorageError;
use super::super::fs::read_up_to;
use super::index::Index;
use super::record::{Header, List};
use super::segments::Segments;

#[derive(Default)]
pub(super) struct Replay {
    pub(super) index: Index,
    /// The length of each segment. That of the last one ends with its last record.
    pub(super) lengths: BTreeMap<u64, u64>,
    pub(super) next_sequence: u64,
    /// The oldest segment that the last record needs.
    oldest: u64,
    /// The offset and the bytes of the last record, if it may exist only in the cache of the system.
    pub(super) unsynced: Option<(u64, Vec<u8>)>,
}

impl Replay {
    /// `marked` is the record that the sync marker names.
    pub(super) fn read(segments: &Segments, marked: u64) -> Result<Replay, StorageError> {
        let (all, missing) = (segments.all(), |text| StorageError::damaged(&segments.dir, 0, text));
        let first = *all.first().ok_or_else(|| missing("it has no files"))?;
        // The first segment of a new log is 1.
        let mut replay = Replay { next_sequence: first, oldest: 1, ..Replay::default() };
        for (at, segment) in all.iter().enumerate() {
            let synced = all.get(at + 1).map_or(marked, |next| next - 1);
            replay.read_segment(segments, *segment, synced, at + 1 == all.len())?;
        }
        if replay.oldest < first {
            return Err(missing("its oldest file is missing"));
        }
        replay.index.remove_unfinished();
        Ok(replay)
    }

    /// Reads the records up to `synced`, and in the last segment all further ones.
    fn read_segment(
        &mut self,
        segments: &Segments,
        segment: u64,
        synced: u64,
        is_last: bool,
    ) -> Result<(), StorageError> {
        let (bytes, salt) = (contents(segments, segment)?, segments.salt(segment));
        let mut at = 0;
        while is_last || self.next_sequence <= synced {
            let sequence = self.next_sequence;
            let damaged =
                |text: &str| StorageError::damaged(&segments.path(segment), at as u64, text);
            // A failed write may have left headers of earlier records.
            let find = |from: usize, sequence_min: u64| {
                let mut headers = (from..bytes.len()).filter_map(|at| Header::at(&bytes, at, salt));
                headers.find(|header| header.sequence >= sequence_min)
            };
            let header =
                find(at, sequence).filter(|it| (it.sequence, it.offset as usize) == (sequence, at));
            let record = header.and_then(|header| Some((header, header.list(&bytes)?)));
            let is_synced = sequence <= synced || find(at, sequence + 1).is_some();
            let Some((header, List { oldest, sections })) =
                record.filter(|(header, list)| is_synced || header.is_whole(&bytes, salt, list))
            else {
                if is_synced {
                    return Err(damaged(&format!("both ends of record {sequence} are lost")));
                }
                break;
            };
            let applied = self.index.apply(sections, segment, header.data_offset());
            applied.map_err(|problem| damaged(&problem))?;
            let end = usize::try_from(header.end()).unwrap_or(usize::MAX);
            self.unsynced =
                bytes.get(at..end).filter(|_| !is_synced).map(|it| (at as u64, it.into()));
            (self.oldest, self.next_sequence, at) = (oldest, sequence + 1, end);
        }
        self.lengths.insert(segment, if is_last { at } else { bytes.len() } as u64);
        Ok(())
    }
}

fn contents(segments: &Segments, segment: u64) -> Result<Vec<u8>, StorageError> {
    let (file, path) =
        (segments.open(segment)?.ok_or(StorageError::Stopped)?, segments.path(segment));
    let len = file.len_bytes().map_err(StorageError::io("read", &path))?;
    let too_long = |_| StorageError::damaged(&path, 0, "it is longer than any file of a log");
    let mut bytes = vec![0; u32::try_from(len).map_err(too_long)? as usize];
    read_up_to(&*file, &mut bytes, 0).map_err(StorageError::io("read", &path))?;
    Ok(bytes)
}
