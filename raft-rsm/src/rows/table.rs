//! The rows as a machine sees them.
//!
//! An engine may limit the length of keys, and a key over that limit would stop every node. So rows whose keys begin
//! with the same [`STORED_KEY_BYTES_MAX`] bytes form a *group*. The group is stored as one row under these bytes, and
//! its value has the rows in the format of an image.

use std::collections::BTreeMap;
use std::ops::{Bound, RangeBounds};
use std::sync::atomic::Ordering;
use std::{fmt, io, iter};

use super::checked::Checked;
use super::opened::Opened;
use super::overlay::after;
use super::{Row, damaged, image};

/// An engine takes 65,535 bytes. The tag needs one of them, and a bound [`after`] a key needs another.
const STORED_KEY_BYTES_MAX: usize = 65_533;

/// The state of a [`RowMachine`](super::RowMachine): a map from bytes to bytes, in the order of the keys.
///
/// Numbers sort correctly as keys if you write them with `to_be_bytes`. Write structured values with
/// [`encode_row`](crate::encode_row). Keys and values may be empty, and each may have up to 1 GiB.
///
/// The methods return no errors, because the failure of one node's disk must not become a response. If the engine
/// fails or a row is damaged, they unwind instead, and the node stops. Do not catch that panic.
///
/// The default has no rows and lives in memory, for a test of `apply` and `query`.
pub struct Rows {
    pub(super) checked: Checked,
}

impl Rows {
    /// Returns the value of `key`.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Option<Vec<u8>> {
        or_stop(self.try_get(key.as_ref()))
    }

    /// Sets the value of `key`, and returns whether it had one.
    pub fn insert(&mut self, key: impl AsRef<[u8]>, value: impl Into<Vec<u8>>) -> bool {
        or_stop(self.set(key.as_ref(), Some(value.into())))
    }

    /// Deletes the row of `key`, and returns whether it existed.
    pub fn remove(&mut self, key: impl AsRef<[u8]>) -> bool {
        or_stop(self.set(key.as_ref(), None))
    }

    /// Returns the keys within `keys` and their values, in ascending order. The iterator reads them on demand.
    pub fn range<K: AsRef<[u8]>, R: RangeBounds<K>>(
        &self,
        keys: R,
    ) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> + use<'_, K, R> {
        let start = match keys.start_bound() {
            Bound::Included(key) => key.as_ref().to_vec(),
            Bound::Excluded(key) => after(key.as_ref()),
            Bound::Unbounded => Vec::new(),
        };
        let end = match keys.end_bound() {
            Bound::Included(key) => Some(after(key.as_ref())),
            Bound::Excluded(key) => Some(key.as_ref().to_vec()),
            Bound::Unbounded => None,
        };
        self.between(start, end)
    }

    /// Like [`Rows::range`], for the keys that begin with `prefix`. The empty prefix gives all rows.
    pub fn with_prefix<K: AsRef<[u8]>>(
        &self,
        prefix: K,
    ) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> + use<'_, K> {
        let prefix = prefix.as_ref();
        let last = prefix.iter().rposition(|byte| *byte < u8::MAX);
        self.between(prefix.to_vec(), last.map(|at| [&prefix[..at], &[prefix[at] + 1]].concat()))
    }

    fn between(&self, start: Vec<u8>, end: Option<Vec<u8>>) -> impl Iterator<Item = Row> {
        let stored_end =
            end.as_ref().map(|end| if is_group(end) { after(stored(end)) } else { end.clone() });
        let mut scan = self.checked.scan(stored(&start), stored_end.as_deref());
        let expand = |(key, value): Row| match is_group(&key) {
            true => or_stop(rows_of_group(&value)).into_iter().chain(None),
            false => BTreeMap::new().into_iter().chain(Some((key, value))),
        };
        let is_wanted =
            move |(key, _): &Row| *key >= start && end.as_ref().is_none_or(|end| key < end);
        let next = move || {
            self.checked.scanned_rows.fetch_add(1, Ordering::Relaxed);
            or_stop(scan.next())
        };
        iter::from_fn(next).flat_map(expand).filter(is_wanted)
    }

    fn try_get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        match self.checked.get(stored(key))? {
            Some(group) if is_group(key) => Ok(rows_of_group(&group)?.remove(key)),
            value => Ok(value),
        }
    }

    pub(super) fn set(&mut self, key: &[u8], new: Option<Vec<u8>>) -> io::Result<bool> {
        if !is_group(key) {
            return self.checked.set(key, new);
        }
        let mut rows = rows_of_group(&self.checked.get(stored(key))?.unwrap_or_default())?;
        let previous = match new {
            Some(value) => rows.insert(key.to_vec(), value),
            None => rows.remove(key),
        };
        let mut group = Vec::new();
        rows.iter().try_for_each(|(key, value)| image::write_row(&mut group, key, value))?;
        self.checked.set(stored(key), Some(group).filter(|it| !it.is_empty()))?;
        Ok(previous.is_some())
    }
}

impl Default for Rows {
    fn default() -> Rows {
        Opened::in_memory().rows
    }
}

impl fmt::Debug for Rows {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Rows").finish_non_exhaustive()
    }
}

pub(super) fn is_group(key: &[u8]) -> bool {
    key.len() >= STORED_KEY_BYTES_MAX
}

fn stored(key: &[u8]) -> &[u8] {
    &key[..key.len().min(STORED_KEY_BYTES_MAX)]
}

fn rows_of_group(mut group: &[u8]) -> io::Result<BTreeMap<Vec<u8>, Vec<u8>>> {
    let mut rows = BTreeMap::new();
    while !group.is_empty() {
        let (key, value) = image::read_row(&mut group)?.ok_or_else(|| damaged("a row is cut"))?;
        rows.insert(key, value);
    }
    Ok(rows)
}

/// Stops the node on an error: see [`crate::Database::marks_failures`].
pub(super) fn or_stop<T>(result: io::Result<T>) -> T {
    result.unwrap_or_else(|error| std::panic::resume_unwind(Box::new(error)))
}
