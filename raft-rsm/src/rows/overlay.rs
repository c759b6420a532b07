//! Reads an engine through a map of changes, which take precedence.
//!
//! For the machine, the map has the changes since the last commit. For a frozen view of an engine without snapshots, it
//! has the old values of the keys that later batches have changed. The writer adds an old value before it changes the
//! engine. So a reader must look at the old values *after* it has read the engine.
//!
//! Once such a map is large, further old values are *spilled*: they go into a [`Slot`] of the engine.

use std::collections::{BTreeMap, btree_map};
use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use super::engine::call;
use super::{Batch, Row, View, damaged};
use crate::sync::lock;

/// A scan reads the engine in chunks, because an open iterator can keep an engine from freeing memory. The first chunk
/// is short, since many callers want only one row.
const CHUNK_ROWS_MIN: usize = 2;
const CHUNK_ROWS_MAX: usize = 256;
const CHUNK_BYTES_MAX: usize = 256 * 1024;

/// The most memory for the old values of one view.
const PRESERVED_BYTES_MAX: usize = 8 * 1024 * 1024;
/// The memory of an entry of a map, without its key and value.
pub(super) const ENTRY_BYTES: usize = 100;

/// The first bytes of the keys of all slots. All other keys begin with a lower byte.
pub(super) const SPILLED: Range<u8> = 5..255;

/// The keys for the old values of one view. This number is added to the first byte of each key. A value has one more
/// byte at its end, so an empty one says that the key did not exist.
#[derive(Copy, Clone, PartialEq, Eq)]
pub(super) struct Slot(u8);

impl Slot {
    pub(super) fn all() -> impl Iterator<Item = Slot> {
        SPILLED.step_by(SPILLED.start.into()).map(Slot)
    }

    pub(super) fn keys(self) -> Range<Vec<u8>> {
        self.key(&[0])..self.key(&[SPILLED.start])
    }

    fn key(self, key: &[u8]) -> Vec<u8> {
        [&[key[0] + self.0], &key[1..]].concat()
    }

    fn old_value(mut stored: Vec<u8>) -> Option<Vec<u8>> {
        stored.pop().map(|_| stored)
    }
}

pub(super) struct Overlay {
    base: Arc<dyn View>,
    pub(super) changes: Mutex<Batch>,
    preserved_bytes: AtomicUsize,
    pub(super) slot: OnceLock<Slot>,
}

impl Overlay {
    pub(super) fn new(base: Arc<dyn View>, changes: Batch) -> Overlay {
        let changes = Mutex::new(changes);
        Overlay { base, changes, preserved_bytes: AtomicUsize::new(0), slot: OnceLock::new() }
    }

    pub(super) fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        let changed = || lock(&self.changes).get(key).cloned();
        if let Some(value) = changed() {
            return Ok(value);
        }
        let stored = call(|| self.base.get(key))?;
        Ok(changed().or(self.spilled(key)?).unwrap_or(stored))
    }

    fn spilled(&self, key: &[u8]) -> io::Result<Option<Option<Vec<u8>>>> {
        let Some(slot) = self.slot.get() else { return Ok(None) };
        Ok(call(|| self.base.get(&slot.key(key)))?.map(Slot::old_value))
    }

    pub(super) fn scan(&self, keys: Range<Vec<u8>>) -> Scan<'_> {
        Scan { overlay: self, keys, chunk: btree_map::IntoIter::default(), rows: CHUNK_ROWS_MIN }
    }

    pub(super) fn wants_slot(&self) -> bool {
        self.preserved_bytes.load(Ordering::Relaxed) > PRESERVED_BYTES_MAX
            && self.slot.get().is_none()
    }

    /// Keeps the current value of `key`, which a batch is about to change. Returns how many bytes it has added to
    /// `spilled`, which the caller must write first.
    pub(super) fn preserve(&self, key: &[u8], spilled: &mut Batch) -> io::Result<usize> {
        let is_in_memory = lock(&self.changes).contains_key(key);
        if is_in_memory || self.spilled(key)?.is_some() {
            return Ok(0);
        }
        let value = call(|| self.base.get(key))?;
        let bytes = ENTRY_BYTES + key.len() + value.as_ref().map_or(0, Vec::len);
        let Some(slot) = self.slot.get() else {
            self.preserved_bytes.fetch_add(bytes, Ordering::Relaxed);
            lock(&self.changes).insert(key.to_vec(), value);
            return Ok(0);
        };
        spilled.insert(
            slot.key(key),
            Some(value.map_or_else(Vec::new, |it| [&it[..], &[0]].concat())),
        );
        Ok(bytes)
    }
}

pub(super) struct Scan<'a> {
    overlay: &'a Overlay,
    /// The keys after `chunk`.
    keys: Range<Vec<u8>>,
    chunk: btree_map::IntoIter<Vec<u8>, Vec<u8>>,
    /// The most rows that the next chunk takes from the engine, and from the changes.
    rows: usize,
}

impl Scan<'_> {
    pub(super) fn next(&mut self) -> io::Result<Option<Row>> {
        while self.chunk.len() == 0 && !self.keys.is_empty() {
            let start = &self.keys.start;
            let (rows, mut end) = self.read_engine(&start[..]..&self.keys.end[..])?;
            let mut chunk = BTreeMap::from_iter(rows);
            let mut change = |key, value| match value {
                Some(value) => chunk.insert(key, value),
                None => chunk.remove(&key),
            };
            if let Some(slot) = self.overlay.slot.get() {
                let spilled;
                (spilled, end) = self.read_engine(&slot.key(start)[..]..&slot.key(&end)[..])?;
                end[0] -= slot.0;
                for (mut key, stored) in spilled {
                    key[0] -= slot.0;
                    change(key, Slot::old_value(stored));
                }
            }
            let changes = lock(&self.overlay.changes);
            let mut changes = changes.range(start.clone()..end.clone());
            for (key, value) in changes.by_ref().take(self.rows) {
                change(key.clone(), value.clone());
            }
            if let Some((key, _)) = changes.next() {
                end.clone_from(key);
            }
            chunk.split_off(&end);
            self.keys.start = end;
            self.chunk = chunk.into_iter();
            self.rows = CHUNK_ROWS_MAX.min(self.rows * 4);
        }
        Ok(self.chunk.next())
    }

    /// Returns the first rows of the engine within `keys`, and the end of the range that they cover.
    fn read_engine(&self, keys: Range<&[u8]>) -> io::Result<(Vec<Row>, Vec<u8>)> {
        let mut chunk = Vec::<Row>::new();
        let mut bytes = 0;
        let mut end = keys.end.to_vec();
        let mut visit = |key: &[u8], value: &[u8]| {
            chunk.push((key.to_vec(), value.to_vec()));
            bytes += key.len() + value.len();
            let is_full = chunk.len() >= self.rows || bytes >= CHUNK_BYTES_MAX;
            if is_full {
                end = after(key);
            }
            !is_full
        };
        call(|| self.overlay.base.scan(keys.clone(), &mut visit))?;
        // Such keys could keep the scan from ever ending.
        let is_in_range = chunk.iter().all(|(key, _)| keys.contains(&&key[..]));
        if !is_in_range || !chunk.is_sorted_by(|a, b| a.0 < b.0) {
            return Err(damaged("the engine returns keys out of order"));
        }
        Ok((chunk, end))
    }
}

/// Returns the lowest key above `key`.
pub(super) fn after(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}
