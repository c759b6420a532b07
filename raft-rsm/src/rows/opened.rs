//! An open engine with its rows: commits, saves, restores and work in the background.

use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{io, mem};

use super::cache::Cache;
use super::checked::{Checked, Step};
use super::committed::{BATCH_BYTES, Committed};
use super::engine::call;
use super::head::{self, Head};
use super::overlay::Overlay;
use super::table::is_group;
use super::{Batch, Engine, MemoryEngine, Row, Rows};
use crate::error::is_full;
use crate::sync::lock;

/// The pause after each [`Step`] of a pass through all rows, which limits the pass to 10 MiB or 10,240 rows a second.
const STEP_PAUSE: Duration = Duration::from_millis(100);
/// The pause after each step of a deletion. It is short, because the pass waits for the end of the deletion.
const DELETION_PAUSE: Duration = Duration::from_millis(10);
/// The pause after a pass through all rows.
const PASS_PAUSE: Duration = Duration::from_secs(10);

pub(super) struct Opened {
    pub(super) rows: Rows,
    pub(super) committed: Arc<Mutex<Committed>>,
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
        Opened { rows, committed: Arc::new(Mutex::new(Committed::new(engine, head, cache))) }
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
        let written = lock(&self.committed).write(&mut batch, |head, batch| {
            head.totals = checked.totals;
            bookmark(head, batch);
        });
        written.inspect_err(|_| head::keep_only_rows(&mut batch))?;
        batch.clear();
        checked.changed_bytes = 0;
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        let engine = Arc::clone(&lock(&self.committed).engine);
        call(|| engine.sync())
    }

    /// Replaces all rows, as an uncommitted change. Their keys must ascend.
    pub(super) fn restore(
        &mut self,
        rows: &mut dyn Iterator<Item = io::Result<Row>>,
    ) -> io::Result<()> {
        let totals = lock(&self.committed).head.totals.of_other_generation();
        tracing::info!("replacing all rows");
        lock(&self.committed).garbage.push(totals.keys());
        while lock(&self.committed).delete_garbage()? {}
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
                // The head keeps the earlier rows and their bookmark until the next save.
                let mut batch = mem::take(&mut *lock(&self.rows.checked.entries.changes));
                lock(&self.committed).write(&mut batch, |_, _| {})?;
                self.rows.checked.changed_bytes = 0;
                // Otherwise an engine may take batches faster than its disk does, and pile them up in memory.
                self.sync()?;
            }
        }
        tracing::info!(bytes = self.rows.checked.totals.image_bytes, "replaced all rows");
        Ok(())
    }

    pub(super) fn verify(&self) -> io::Result<()> {
        lock(&self.committed).verify_garbage()?;
        self.rows.checked.verify()
    }

    /// Does one step of the work in the background, and returns the pause until the next one.
    pub(super) fn scrub(&mut self) -> io::Result<Duration> {
        match lock(&self.committed).delete_garbage() {
            Ok(true) => return Ok(DELETION_PAUSE),
            Err(error) if !is_full(&error) => return Err(error),
            Ok(false) | Err(_) => {}
        }
        let has_ended = self.rows.checked.scrub(Step::FULL)?;
        Ok(if has_ended { PASS_PAUSE } else { STEP_PAUSE })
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
