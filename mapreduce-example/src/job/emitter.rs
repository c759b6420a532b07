//! Collects the pairs that `map` emits. `Emitter` keeps them in a bounded amount of memory and
//! spills the rest to disk.

use std::borrow::Borrow;
use std::hash::{BuildHasher, Hash};
use std::mem;

use hashbrown::hash_table::Entry;
use hashbrown::{DefaultHashBuilder, HashTable};

use super::Job;
use crate::data::{COMBINED_BYTES_MAX, ENCODED_BYTES_MAX, encoded_bytes, long_key};
use crate::task::{Stop, TaskError};

/// A key and a value of a job.
pub(crate) type Pair<J> = (<J as Job>::Key, <J as Job>::Value);

/// Writes pairs to disk when the emitter has reached its memory limit.
pub(crate) type Spill<'a, J> = &'a mut dyn FnMut(&mut Vec<Pair<J>>) -> Result<(), TaskError>;

/// Receives the keys and values that [`Job::map`] emits. It keeps a bounded number of bytes in
/// memory, and writes its contents to disk when they exceed this limit.
pub struct Emitter<'a, J: Job> {
    job: &'a J,
    held: Held<J>,
    /// The estimated size of the pairs in memory, in bytes.
    bytes: usize,
    bytes_max: usize,
    spill: Spill<'a, J>,
    /// The first error. After an error the emitter drops all further pairs, since `map` cannot be
    /// interrupted.
    failed: Option<TaskError>,
    /// The emitter calls this watchdog's `is_stopped` for each pair, to show that the attempt makes progress.
    /// Otherwise the worker would report a long call of `map` as hung.
    watchdog: Option<&'a dyn Stop>,
}

enum Held<J: Job> {
    /// One value for each key, because the job has a combiner.
    Combined {
        table: HashTable<Pair<J>>,
        hasher: DefaultHashBuilder,
        /// Values that have reached the size limit of a combined value.
        full: Vec<Pair<J>>,
    },
    /// All pairs, because the job has no combiner.
    Pairs(Vec<Pair<J>>),
}

/// The memory that the allocator and the table need for an entry, in addition to the bytes of the
/// pair. The estimate errs on the high side.
const ENTRY_OVERHEAD_BYTES: usize = 24;

impl<'a, J: Job> Emitter<'a, J> {
    pub(crate) fn new(job: &'a J, bytes_max: usize, spill: Spill<'a, J>) -> Emitter<'a, J> {
        let held = match job.combiner() {
            Some(_) => {
                let table = HashTable::new();
                let hasher = DefaultHashBuilder::default();
                Held::Combined { table, hasher, full: Vec::new() }
            }
            None => Held::Pairs(Vec::new()),
        };
        Emitter { job, held, bytes: 0, bytes_max, spill, failed: None, watchdog: None }
    }

    /// Makes the emitter call `stop.is_stopped` for each pair, to show that the attempt makes
    /// progress.
    pub(crate) fn with_watchdog(self, stop: &'a dyn Stop) -> Emitter<'a, J> {
        Emitter { watchdog: Some(stop), ..self }
    }

    /// Returns an emitter that never combines values, even if the job has a combiner.
    pub(crate) fn plain(job: &'a J, spill: Spill<'a, J>) -> Emitter<'a, J> {
        let held = Held::Pairs(Vec::new());
        let bytes_max = usize::MAX;
        let watchdog = None;
        Emitter { job, held, bytes: 0, bytes_max, spill, failed: None, watchdog }
    }

    /// Emits `value` for `key`. If the job has a combiner and the emitter already has the key, the
    /// key is not copied.
    #[inline]
    pub fn emit<Q>(&mut self, key: &Q, value: J::Value)
    where
        J::Key: Borrow<Q>,
        Q: Hash + Eq + ToOwned<Owned = J::Key> + ?Sized,
    {
        let Held::Combined { table, hasher, full: _ } = &mut self.held else {
            return self.push(key.to_owned(), value);
        };
        Self::report_progress(self.watchdog);
        let Some(combine) = self.job.combiner() else { return };
        let hash = hasher.hash_one(key);
        match table.find_mut(hash, |(held, _)| held.borrow() == key) {
            Some((_, held)) => {
                let before = self.job.heap_bytes(held);
                if before.saturating_add(self.job.heap_bytes(&value)) > COMBINED_BYTES_MAX {
                    return self.begin_anew(hash, key.to_owned(), value);
                }
                combine(held, value);
                self.bytes = (self.bytes + self.job.heap_bytes(held)).saturating_sub(before);
            }
            None => self.insert(hash, key.to_owned(), value),
        }
        if self.bytes > self.bytes_max {
            self.spill();
        }
    }

    /// Like `emit`, but takes ownership of `key`. If the job has no combiner, this avoids copying the key.
    pub fn emit_owned(&mut self, key: J::Key, value: J::Value) {
        match &self.held {
            Held::Combined { .. } => self.emit(&key, value),
            Held::Pairs(_) => self.push(key, value),
        }
    }

    /// Calls `is_stopped` to show that the attempt makes progress. The result is ignored, because
    /// the caller of `map` checks for a stop before each piece of the input.
    fn report_progress(watchdog: Option<&dyn Stop>) {
        if let Some(stop) = watchdog {
            stop.is_stopped();
        }
    }

    /// Returns the pairs that are still in memory.
    pub(crate) fn finish(self) -> Result<Vec<Pair<J>>, TaskError> {
        match (self.failed, self.held) {
            (Some(error), _) => Err(error),
            (None, Held::Combined { table, hasher: _, full }) => {
                Ok(full.into_iter().chain(table).collect())
            }
            (None, Held::Pairs(pairs)) => Ok(pairs),
        }
    }

    /// Returns the first error, if one occurred.
    pub(crate) fn outcome(&self) -> Result<(), TaskError> {
        self.failed.clone().map_or(Ok(()), Err)
    }

    fn push(&mut self, key: J::Key, value: J::Value) {
        Self::report_progress(self.watchdog);
        if !self.admit(&key, &value) {
            return;
        }
        if let Held::Pairs(pairs) = &mut self.held {
            pairs.push((key, value));
        }
        if self.bytes > self.bytes_max {
            self.spill();
        }
    }

    #[cold]
    fn insert(&mut self, hash: u64, key: J::Key, value: J::Value) {
        if !self.admit(&key, &value) {
            return;
        }
        if let Held::Combined { table, hasher, full: _ } = &mut self.held {
            let rehash = |(key, _): &Pair<J>| hasher.hash_one(key);
            match table.entry(hash, |_| false, rehash) {
                Entry::Vacant(entry) => entry.insert((key, value)),
                Entry::Occupied(entry) => entry,
            };
        }
    }

    /// Moves the key's combined value to `full`, because that value has reached its size limit. Begins a new
    /// combined value with `value`.
    #[cold]
    fn begin_anew(&mut self, hash: u64, key: J::Key, value: J::Value) {
        if !self.admit(&key, &value) {
            return;
        }
        if let Held::Combined { table, hasher: _, full } = &mut self.held
            && let Some((held_key, held)) = table.find_mut(hash, |(held, _)| *held == key)
        {
            full.push((mem::replace(held_key, key), mem::replace(held, value)));
        }
        if self.bytes > self.bytes_max {
            self.spill();
        }
    }

    /// Adds the size of a new pair to `bytes`. Returns false if the pair must be dropped because of
    /// an error.
    fn admit(&mut self, key: &J::Key, value: &J::Value) -> bool {
        if self.failed.is_some() {
            return false;
        }
        let key_bytes = match encoded_bytes(key) {
            Ok(bytes) if bytes <= ENCODED_BYTES_MAX => bytes,
            Ok(bytes) => {
                self.failed = Some(long_key(key, bytes));
                return false;
            }
            Err(error) => {
                self.failed = Some(error);
                return false;
            }
        };
        let pair = size_of::<Pair<J>>() + self.job.heap_bytes(value);
        self.bytes += pair + key_bytes + ENTRY_OVERHEAD_BYTES;
        true
    }

    #[cold]
    fn spill(&mut self) {
        if self.failed.is_some() {
            return;
        }
        let outcome = match &mut self.held {
            Held::Pairs(pairs) => {
                let outcome = (self.spill)(pairs);
                pairs.clear();
                outcome
            }
            Held::Combined { table, hasher: _, full } => {
                (self.spill)(&mut full.drain(..).chain(table.drain()).collect())
            }
        };
        self.bytes = 0;
        self.failed = outcome.err();
    }
}
