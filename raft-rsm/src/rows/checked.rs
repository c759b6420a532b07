//! Stores each row with a checksum, and keeps the sum of all checksums.
//!
//! Invariant: a read returns a value, or says that a row does not exist, only if the row and its checksum agree. They
//! have separate keys, far apart. A checksum within the row would vanish with the row, and a query would then get a
//! wrong answer. Only the loss of both together needs the sum.
//!
//! ```text
//! [2 * generation + 1][key] -> checksum of key and value: u64 LE
//! [2 * generation + 2][key] -> value
//! ```
//!
//! A restore fills the other *generation*, so the earlier rows stay until a save switches to the new ones.

use std::io;
use std::ops::Range;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex};

use serde::{Deserialize, Serialize};
use twox_hash::XxHash64;

use super::cache::{Cache, Summary};
use super::overlay::{ENTRY_BYTES, Overlay, Scan, after};
use super::{Batch, Row, View, damaged, image};
use crate::sync::lock;

/// The facts about all rows, which each change updates.
#[derive(Copy, Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Totals {
    generation: bool,
    /// The wrapping sum of the checksums.
    pub(super) sum: u64,
    /// The size of the rows in an image.
    pub(super) image_bytes: u64,
}

impl Totals {
    /// Returns the totals of the other generation, without rows.
    pub(super) fn of_other_generation(self) -> Totals {
        Totals { generation: !self.generation, ..Totals::default() }
    }

    pub(super) fn is_of_generation(self, other: Totals) -> bool {
        self.generation == other.generation
    }

    /// Returns the engine's keys that belong to this generation.
    pub(super) fn keys(self) -> Range<Vec<u8>> {
        vec![self.checksum_tag()]..vec![self.value_tag() + 1]
    }

    fn checksum_tag(self) -> u8 {
        2 * u8::from(self.generation) + 1
    }

    fn value_tag(self) -> u8 {
        self.checksum_tag() + 1
    }
}

/// The progress of a pass through all rows.
#[derive(Default)]
struct Pass {
    next_key: Vec<u8>,
    /// The sum of the rows before `next_key`. It follows their changes, so the pass needs no snapshot.
    sum: u64,
}

pub(super) struct Checked {
    pub(super) entries: Overlay,
    pub(super) totals: Totals,
    /// About how much memory the uncommitted changes take.
    pub(super) changed_bytes: usize,
    /// Counts the rows that the machine reads in scans.
    pub(super) scanned_rows: AtomicU64,
    pass: Pass,
    /// Frozen rows share the machine's cache, which is ahead of them.
    cache: Arc<Mutex<Cache>>,
    is_frozen: bool,
}

impl Checked {
    pub(super) fn new(
        base: Arc<dyn View>,
        changes: Batch,
        totals: Totals,
        cache: Arc<Mutex<Cache>>,
    ) -> Checked {
        let entries = Overlay::new(base, changes);
        Checked {
            entries,
            totals,
            changed_bytes: 0,
            scanned_rows: AtomicU64::new(0),
            pass: Pass::default(),
            cache,
            is_frozen: false,
        }
    }

    pub(super) fn frozen(self) -> Checked {
        Checked { is_frozen: true, ..self }
    }

    pub(super) fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        let value = self.entries.get(&tagged(self.totals.value_tag(), key))?;
        let found = value.as_ref().map(|value| summary(key, value));
        let cached = lock(&self.cache).get(key);
        if found.is_none() || cached != Some(found) {
            verify(found, self.entries.get(&tagged(self.totals.checksum_tag(), key))?)?;
        }
        // The sum may never show this, because a write to the row takes the old checksum from the cache.
        if !self.is_frozen && cached.is_some_and(|cached| cached != found) {
            return Err(damaged("a row is lost or outdated"));
        }
        Ok(value)
    }

    /// Returns whether `key` had a row.
    pub(super) fn set(&mut self, key: &[u8], value: Option<Vec<u8>>) -> io::Result<bool> {
        let cached = lock(&self.cache).get(key);
        let old = match cached {
            Some(old) => old,
            None => self.get(key)?.map(|value| summary(key, &value)),
        };
        if old.is_some() || value.is_some() {
            self.replace(key, old, value);
        }
        Ok(old.is_some())
    }

    pub(super) fn replace(&mut self, key: &[u8], old: Option<Summary>, value: Option<Vec<u8>>) {
        self.changed_bytes += 2 * (ENTRY_BYTES + key.len()) + value.as_ref().map_or(0, Vec::len);
        let new = value.as_ref().map(|value| summary(key, value));
        lock(&self.cache).set(key, new);
        let mut changes = lock(&self.entries.changes);
        changes.insert(tagged(self.totals.checksum_tag(), key), new.map(|it| it.checksum.to_vec()));
        changes.insert(tagged(self.totals.value_tag(), key), value);

        let [old, new] = [old, new].map(Option::unwrap_or_default);
        let growth = u64::from(new.image_bytes).wrapping_sub(old.image_bytes.into());
        self.totals.image_bytes = self.totals.image_bytes.wrapping_add(growth);
        let difference =
            u64::from_le_bytes(new.checksum).wrapping_sub(u64::from_le_bytes(old.checksum));
        self.totals.sum = self.totals.sum.wrapping_add(difference);
        if key < &self.pass.next_key[..] {
            self.pass.sum = self.pass.sum.wrapping_add(difference);
        }
    }

    /// Drops the changes, and continues with a generation that has no rows.
    pub(super) fn clear(&mut self, totals: Totals) {
        lock(&self.entries.changes).clear();
        lock(&self.cache).clear();
        self.totals = totals;
        self.changed_bytes = 0;
        self.pass = Pass::default();
    }

    /// Looks up each row, because a scan does not read all of an engine's indexes and filters.
    pub(super) fn verify(&self) -> io::Result<()> {
        let mut scan = self.scan(&[], None);
        while let Some((key, value)) = scan.next()? {
            verify(scan.last, self.entries.get(&tagged(self.totals.checksum_tag(), &key))?)?;
            if self.entries.get(&tagged(self.totals.value_tag(), &key))? != Some(value) {
                return Err(damaged("a lookup and a scan find different rows"));
            }
        }
        scan.check_sum(self.totals)
    }

    /// Scans the rows from the key `start` on, and below `end`.
    pub(super) fn scan(&self, start: &[u8], end: Option<&[u8]>) -> CheckedScan<'_> {
        let scan = |tag| {
            let end = end.map_or_else(|| vec![tag + 1], |end| tagged(tag, end));
            self.entries.scan(tagged(tag, start)..end)
        };
        let checksums = scan(self.totals.checksum_tag());
        CheckedScan { checksums, values: scan(self.totals.value_tag()), last: None, sum: 0 }
    }

    /// Continues the pass through all rows until `step` is used up. Returns whether the pass has ended.
    pub(super) fn scrub(&mut self, mut step: Step) -> io::Result<bool> {
        let mut scan = self.scan(&self.pass.next_key, None);
        scan.sum = self.pass.sum;
        while let Some(row) = scan.next()? {
            lock(&self.cache).passed(&row.0, scan.last.unwrap_or_default());
            if step.ends_with(&row) {
                self.pass = Pass { next_key: after(&row.0), sum: scan.sum };
                return Ok(false);
            }
        }
        scan.check_sum(self.totals)?;
        lock(&self.cache).end_pass();
        self.pass = Pass::default();
        Ok(true)
    }
}

/// The size of one step of work in the background.
pub(super) struct Step {
    bytes_left: usize,
}

impl Step {
    pub(super) const FULL: Step = Step { bytes_left: 1024 * 1024 };
    /// A shorter row takes about as long as one of this size.
    const ROW_BYTES_MIN: usize = 1024;

    pub(super) fn ends_with(&mut self, (key, value): &Row) -> bool {
        let bytes = Step::ROW_BYTES_MIN.max(key.len() + value.len());
        self.bytes_left = self.bytes_left.saturating_sub(bytes);
        self.bytes_left == 0
    }
}

pub(super) struct CheckedScan<'a> {
    checksums: Scan<'a>,
    values: Scan<'a>,
    /// The summary of the latest row.
    last: Option<Summary>,
    /// The sum of the rows so far.
    sum: u64,
}

impl CheckedScan<'_> {
    pub(super) fn next(&mut self) -> io::Result<Option<Row>> {
        let row = self.values.next()?.map(|(key, value)| (key[1..].to_vec(), value));
        let is_of_row = |(key, _): &Row| row.as_ref().is_none_or(|row| row.0 == key[1..]);
        let stored = self.checksums.next()?.filter(is_of_row).map(|(_, checksum)| checksum);
        self.last = row.as_ref().map(|(key, value)| summary(key, value));
        verify(self.last, stored)?;
        self.sum =
            self.sum.wrapping_add(u64::from_le_bytes(self.last.unwrap_or_default().checksum));
        Ok(row)
    }

    /// Fails if a scan of all rows has missed a row, or has found an outdated one.
    pub(super) fn check_sum(&self, totals: Totals) -> io::Result<()> {
        match self.sum == totals.sum {
            true => Ok(()),
            false => Err(damaged("rows are lost or outdated, because their sum differs")),
        }
    }
}

fn verify(found: Option<Summary>, stored: Option<Vec<u8>>) -> io::Result<()> {
    match (found, stored) {
        (None, None) => Ok(()),
        (Some(found), Some(stored)) if stored == found.checksum => Ok(()),
        (Some(_), _) => Err(damaged("a row does not match its checksum")),
        (None, Some(_)) => Err(damaged("a row is lost")),
    }
}

fn summary(key: &[u8], value: &[u8]) -> Summary {
    // A CRC would not do, because it is linear: the changes of two rows could cancel out in the sum.
    let checksum = XxHash64::oneshot(XxHash64::oneshot(0, key), value).to_le_bytes();
    Summary { checksum, image_bytes: image::bytes_of(key, value).try_into().unwrap_or(u32::MAX) }
}

fn tagged(tag: u8, key: &[u8]) -> Vec<u8> {
    [&[tag], key].concat()
}
