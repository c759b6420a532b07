//! Reads an engine through a map of changes, which take precedence.
//!
//! For the machine, the map has the changes since the last commit. For a frozen view of an engine without snapshots, it
//! has the old values of the keys that later batches have changed. The writer adds an old value before it changes the
//! engine. So a reader must look at the map *after* it has read the engine.

use std::collections::{BTreeMap, btree_map};
use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex};

use super::engine::call;
use super::{Batch, Row, View, damaged};
use crate::sync::lock;

/// A scan reads the engine in chunks, because an open iterator can keep an engine from freeing memory. The first chunk
/// is short, since many callers want only one row.
const CHUNK_ROWS_MIN: usize = 2;
const CHUNK_ROWS_MAX: usize = 256;
const CHUNK_BYTES_MAX: usize = 256 * 1024;

pub(super) struct Overlay {
    base: Arc<dyn View>,
    pub(super) changes: Mutex<Batch>,
}

impl Overlay {
    pub(super) fn new(base: Arc<dyn View>, changes: Batch) -> Overlay {
        Overlay { base, changes: Mutex::new(changes) }
    }

    pub(super) fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        let changed = || lock(&self.changes).get(key).cloned();
        if let Some(value) = changed() {
            return Ok(value);
        }
        let stored = call(|| self.base.get(key))?;
        Ok(changed().unwrap_or(stored))
    }

    pub(super) fn scan(&self, keys: Range<Vec<u8>>) -> Scan<'_> {
        Scan { overlay: self, keys, chunk: btree_map::IntoIter::default(), rows: CHUNK_ROWS_MIN }
    }

    /// Keeps the current value of `key`, which a batch is about to change.
    pub(super) fn preserve(&self, key: &[u8]) -> io::Result<()> {
        if !lock(&self.changes).contains_key(key) {
            let value = call(|| self.base.get(key))?;
            lock(&self.changes).insert(key.to_vec(), value);
        }
        Ok(())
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
            let (mut chunk, mut end) = self.read_engine()?;
            let changes = lock(&self.overlay.changes);
            let mut changes = changes.range(self.keys.start.clone()..end.clone());
            for (key, change) in changes.by_ref().take(self.rows) {
                match change {
                    Some(value) => chunk.insert(key.clone(), value.clone()),
                    None => chunk.remove(key),
                };
            }
            if let Some((key, _)) = changes.next() {
                chunk.split_off(key);
                end.clone_from(key);
            }
            self.keys.start = end;
            self.chunk = chunk.into_iter();
            self.rows = CHUNK_ROWS_MAX.min(self.rows * 4);
        }
        Ok(self.chunk.next())
    }

    /// Returns the next rows of the engine, and the end of the range that they cover.
    fn read_engine(&self) -> io::Result<(BTreeMap<Vec<u8>, Vec<u8>>, Vec<u8>)> {
        let keys = &self.keys.start[..]..&self.keys.end[..];
        let mut chunk = Vec::<Row>::new();
        let mut bytes = 0;
        let mut end = self.keys.end.clone();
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
        Ok((BTreeMap::from_iter(chunk), end))
    }
}

/// Returns the lowest key above `key`.
pub(super) fn after(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}
