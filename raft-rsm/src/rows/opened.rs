//! An open engine with its rows: commits, saves, restores and work in the background.

use std::ops::Range;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use std::{io, mem};

use super::cache::Cache;
use super::checked::{Checked, Step, Totals};
use super::engine::call;
use super::head::{self, Head};
use super::overlay::{Overlay, after};
use super::table::is_group;
use super::{Batch, Engine, MemoryEngine, Row, Rows};
use crate::error::is_full;
use crate::sync::lock;

/// Changes of this size make a batch.
const BATCH_BYTES: usize = 4 * 1024 * 1024;

/// The pause after each [`Step`], which limits the work in the background to 10 MiB or 10,240 rows a second.
const STEP_PAUSE: Duration = Duration::from_millis(100);
/// The pause after a pass through all rows.
const PASS_PAUSE: Duration = Duration::from_secs(10);

pub(super) struct Opened {
    pub(super) rows: Rows,
    pub(super) committed: Arc<Mutex<Committed>>,
    /// The keys of the other generation that may still exist.
    garbage: Range<Vec<u8>>,
}

/// The content of the engine. Its lock keeps a new view from seeing half of a batch.
pub(super) struct Committed {
    engine: Arc<dyn Engine>,
    head: Head,
    cache: Arc<Mutex<Cache>>,
    /// The view that all queries share until the next batch.
    latest: Option<Arc<Rows>>,
    /// The views that read the engine itself, because it has no snapshots.
    unprotected: Vec<Weak<Rows>>,
}

impl Committed {
    pub(super) fn latest(&mut self) -> io::Result<Arc<Rows>> {
        let view = self.latest.take();
        let view = view.map_or_else(|| self.freeze(Batch::new(), self.head.totals), Ok)?;
        Ok(Arc::clone(self.latest.insert(view)))
    }

    fn freeze(&mut self, changes: Batch, totals: Totals) -> io::Result<Arc<Rows>> {
        let cache = Arc::clone(&self.cache);
        let view = |base| Arc::new(Rows { checked: Checked::new(base, changes, totals, cache) });
        if let Some(snapshot) = call(|| self.engine.snapshot())? {
            return Ok(view(snapshot.into()));
        }
        let view = view(self.engine.clone());
        self.unprotected.push(Arc::downgrade(&view));
        Ok(view)
    }

    /// Writes `batch` together with `head`.
    fn write(&mut self, batch: &mut Batch, mut head: Head) -> io::Result<()> {
        self.latest = None;
        self.unprotected.retain(|view| view.strong_count() > 0);
        for view in self.unprotected.iter().filter_map(Weak::upgrade) {
            let is_in_use = |_: &_| Arc::strong_count(&view) > 1;
            for (key, _) in batch.range(view.checked.totals.keys()).take_while(is_in_use) {
                view.checked.entries.preserve(key)?;
            }
        }
        head.seal(batch)?;
        call(|| self.engine.write(batch))?;
        self.head = head;
        Ok(())
    }
}

impl Opened {
    /// Also returns the bookmark.
    pub(super) fn new(
        engine: Arc<dyn Engine>,
        cached_rows_max: usize,
    ) -> io::Result<(Opened, Vec<u8>)> {
        let (head, bookmark) = Head::read(&Overlay::new(engine.clone(), Batch::new()))?;
        let mut opened = Opened::at(engine, head, cached_rows_max);
        // A small state is thus checked whole before the node uses it.
        opened.rows.checked.scrub(Step::FULL)?;
        Ok((opened, bookmark))
    }

    pub(super) fn in_memory() -> Opened {
        Opened::at(Arc::new(MemoryEngine::default()), Head::default(), 0)
    }

    fn at(engine: Arc<dyn Engine>, head: Head, cached_rows_max: usize) -> Opened {
        let cache = Arc::new(Mutex::new(Cache::new(cached_rows_max)));
        let checked = Checked::new(engine.clone(), Batch::new(), head.totals, Arc::clone(&cache));
        let rows = Rows { checked };
        let committed = Committed { engine, head, cache, latest: None, unprotected: Vec::new() };
        let garbage = head.totals.of_other_generation().keys();
        Opened { rows, committed: Arc::new(Mutex::new(committed)), garbage }
    }

    pub(super) fn has_full_batch(&self) -> bool {
        self.rows.checked.changed_bytes >= BATCH_BYTES
    }

    /// Returns the current rows, which later changes do not affect.
    pub(super) fn freeze(&self) -> io::Result<Arc<Rows>> {
        let changes = lock(&self.rows.checked.entries.changes).clone();
        lock(&self.committed).freeze(changes, self.rows.checked.totals)
    }

    pub(super) fn commit(&mut self, addition: &[u8]) -> io::Result<()> {
        self.write_changes(|head, batch| head.append_to_bookmark(batch, addition))
    }

    pub(super) fn save(&mut self, bookmark: &[u8]) -> io::Result<()> {
        self.write_changes(|head, batch| {
            head.clear_bookmark(batch);
            head.append_to_bookmark(batch, bookmark);
        })?;
        // The changes are committed already, so the error must not have the kind `StorageFull`.
        self.sync().map_err(|error| if is_full(&error) { io::Error::other(error) } else { error })
    }

    fn write_changes(&mut self, bookmark: impl FnOnce(&mut Head, &mut Batch)) -> io::Result<()> {
        let checked = &mut self.rows.checked;
        let mut batch = lock(&checked.entries.changes);
        let mut committed = lock(&self.committed);
        let mut head = committed.head;
        let earlier = mem::replace(&mut head.totals, checked.totals);
        bookmark(&mut head, &mut batch);
        committed.write(&mut batch, head).inspect_err(|_| head::keep_only_rows(&mut batch))?;
        batch.clear();
        checked.changed_bytes = 0;
        if !earlier.is_of_generation(head.totals) {
            self.garbage = earlier.keys();
        }
        Ok(())
    }

    /// Writes a batch to the other generation. The committed rows and the bookmark stay as they are.
    fn write_beside(&self, mut batch: Batch) -> io::Result<()> {
        let mut committed = lock(&self.committed);
        let head = committed.head;
        committed.write(&mut batch, head)
    }

    fn sync(&self) -> io::Result<()> {
        let engine = Arc::clone(&lock(&self.committed).engine);
        call(|| engine.sync())
    }

    fn engine(&self) -> Overlay {
        Overlay::new(lock(&self.committed).engine.clone(), Batch::new())
    }

    /// Replaces all rows, as an uncommitted change. Their keys must ascend.
    pub(super) fn restore(
        &mut self,
        rows: &mut dyn Iterator<Item = io::Result<Row>>,
    ) -> io::Result<()> {
        let totals = lock(&self.committed).head.totals.of_other_generation();
        tracing::info!("replacing all rows");
        self.garbage = totals.keys();
        while !self.garbage.is_empty() {
            self.delete_garbage()?;
        }
        self.rows.checked.clear(totals);
        let mut previous = None;
        for row in rows {
            let (key, value) = row?;
            if previous.is_some_and(|previous| previous >= key) {
                return Err(io::Error::other("the keys of its rows do not ascend"));
            }
            match is_group(&key) {
                true => drop(self.rows.set(&key, Some(value))?),
                false => self.rows.checked.replace(&key, None, Some(value)),
            }
            previous = Some(key);
            if self.has_full_batch() {
                self.write_beside(mem::take(&mut lock(&self.rows.checked.entries.changes)))?;
                self.rows.checked.changed_bytes = 0;
                // Otherwise an engine may take batches faster than its disk does, and pile them up in memory.
                self.sync()?;
            }
        }
        tracing::info!(bytes = self.rows.checked.totals.image_bytes, "replaced all rows");
        Ok(())
    }

    /// Does one step of the work in the background, and returns the pause until the next one.
    pub(super) fn scrub(&mut self) -> io::Result<Duration> {
        if !self.garbage.is_empty() {
            match self.delete_garbage() {
                Err(error) if is_full(&error) => {}
                deleted => return deleted.map(|()| STEP_PAUSE),
            }
        }
        let has_ended = self.rows.checked.scrub(Step::FULL)?;
        Ok(if has_ended { PASS_PAUSE } else { STEP_PAUSE })
    }

    fn delete_garbage(&mut self) -> io::Result<()> {
        let engine = self.engine();
        let mut scan = engine.scan(self.garbage.clone());
        let mut step = Step::FULL;
        let mut batch = Batch::new();
        let rest = loop {
            let Some(row) = scan.next()? else { break self.garbage.end.clone() };
            batch.insert(row.0.clone(), None);
            if step.ends_with(&row) {
                break after(&row.0);
            }
        };
        if !batch.is_empty() {
            self.write_beside(batch)?;
        }
        self.garbage.start = rest;
        Ok(())
    }
}

/// Converts the database of a program that has implemented [`Database`](crate::Database) itself. Durably replaces the
/// content of `engine` with `rows`, whose keys must ascend, and with that database's `bookmark`.
///
/// Call it where you open the engine, and delete the earlier data afterwards. After a crash, call it again.
/// [The guide](crate::guide::databases#move-a-state-into-rows) has the other steps.
///
/// # Errors
/// The engine has failed, or `rows` has an error or is out of order.
pub fn adopt(
    engine: impl Engine,
    mut rows: impl Iterator<Item = io::Result<(Vec<u8>, Vec<u8>)>>,
    bookmark: &[u8],
) -> io::Result<()> {
    let (mut opened, _) = Opened::new(Arc::new(engine), 0)?;
    opened.restore(&mut rows)?;
    opened.save(bookmark)
}
