//! The content of an engine: writes its batches, hands out frozen rows, and deletes the keys that are out of use.

use std::ops::Range;
use std::sync::{Arc, Mutex, Weak};
use std::{io, mem};

use super::cache::Cache;
use super::checked::{Checked, Step, Totals};
use super::engine::call;
use super::head::Head;
use super::overlay::{Overlay, SPILLED, Slot, after};
use super::{Batch, Engine, Rows};

/// Changes of this size make a batch.
pub(super) const BATCH_BYTES: usize = 4 * 1024 * 1024;

/// A lock around this type keeps a new view from seeing half of a batch.
pub(super) struct Committed {
    pub(super) engine: Arc<dyn Engine>,
    pub(super) head: Head,
    cache: Arc<Mutex<Cache>>,
    /// The view that all queries share until the next batch.
    latest: Option<Arc<Rows>>,
    /// The views that read the engine itself, because it has no snapshots.
    unprotected: Vec<(Weak<Rows>, Option<Slot>)>,
    /// The keys that are out of use, and may still exist.
    pub(super) garbage: Vec<Range<Vec<u8>>>,
}

impl Committed {
    pub(super) fn new(engine: Arc<dyn Engine>, head: Head, cache: Arc<Mutex<Cache>>) -> Committed {
        let spilled = vec![SPILLED.start]..vec![SPILLED.end];
        let garbage = vec![spilled, head.totals.of_other_generation().keys()];
        Committed { engine, head, cache, latest: None, unprotected: Vec::new(), garbage }
    }

    pub(super) fn latest(&mut self) -> io::Result<Arc<Rows>> {
        let view = self.latest.take();
        let view = view.map_or_else(|| self.freeze(Batch::new(), self.head.totals), Ok)?;
        Ok(Arc::clone(self.latest.insert(view)))
    }

    pub(super) fn freeze(&mut self, changes: Batch, totals: Totals) -> io::Result<Arc<Rows>> {
        let cache = Arc::clone(&self.cache);
        let view =
            |base| Arc::new(Rows { checked: Checked::new(base, changes, totals, cache).frozen() });
        if let Some(snapshot) = call(|| self.engine.snapshot())? {
            return Ok(view(snapshot.into()));
        }
        let view = view(self.engine.clone());
        self.unprotected.push((Arc::downgrade(&view), None));
        Ok(view)
    }

    /// Writes `batch` together with the head, after `change` has changed both.
    pub(super) fn write(
        &mut self,
        batch: &mut Batch,
        change: impl FnOnce(&mut Head, &mut Batch),
    ) -> io::Result<()> {
        self.latest = None;
        self.protect_views(batch)?;
        let mut head = self.head;
        change(&mut head, batch);
        self.seal_and_write(batch, head)
    }

    fn seal_and_write(&mut self, batch: &mut Batch, mut head: Head) -> io::Result<()> {
        head.seal(batch)?;
        call(|| self.engine.write(batch))?;
        if !head.totals.is_of_generation(self.head.totals) {
            self.garbage.push(self.head.totals.keys());
        }
        self.head = head;
        Ok(())
    }

    /// Gives each view the old values of the keys in `batch`.
    fn protect_views(&mut self, batch: &Batch) -> io::Result<()> {
        self.forget_ended_views();
        for at in 0..self.unprotected.len() {
            let Some(view) = self.unprotected[at].0.upgrade() else { continue };
            let entries = &view.checked.entries;
            let mut spilled = Batch::new();
            let mut spilled_bytes = 0;
            let is_in_use = |_: &_| Arc::strong_count(&view) > 1;
            for (key, _) in batch.range(view.checked.totals.keys()).take_while(is_in_use) {
                if entries.wants_slot()
                    && let Some(slot) = self.free_slot()
                {
                    self.unprotected[at].1 = Some(*entries.slot.get_or_init(|| slot));
                }
                spilled_bytes += entries.preserve(key, &mut spilled)?;
                // A short batch can delete many long rows.
                if spilled_bytes >= BATCH_BYTES {
                    self.seal_and_write(&mut mem::take(&mut spilled), self.head)?;
                    spilled_bytes = 0;
                }
            }
            if !spilled.is_empty() {
                self.seal_and_write(&mut spilled, self.head)?;
            }
        }
        Ok(())
    }

    fn forget_ended_views(&mut self) {
        let ended = self.unprotected.extract_if(.., |(view, _)| view.strong_count() == 0);
        self.garbage.extend(ended.filter_map(|(_, slot)| slot).map(Slot::keys));
    }

    fn free_slot(&self) -> Option<Slot> {
        Slot::all().find(|slot| {
            let keys = slot.keys();
            !self.garbage.iter().any(|it| it.start < keys.end && keys.start < it.end)
                && self.unprotected.iter().all(|(_, used)| *used != Some(*slot))
        })
    }

    /// Deletes one [`Step`] of the garbage. Returns `false` if there was none.
    pub(super) fn delete_garbage(&mut self) -> io::Result<bool> {
        self.forget_ended_views();
        let engine = Overlay::new(self.engine.clone(), Batch::new());
        while let Some(keys) = self.garbage.first() {
            let mut scan = engine.scan(keys.clone());
            let mut step = Step::FULL;
            let mut batch = Batch::new();
            while let Some(row) = scan.next()? {
                let is_last = step.ends_with(&row);
                batch.insert(row.0, None);
                if is_last {
                    break;
                }
            }
            if let Some(rest) = batch.last_key_value().map(|(key, _)| after(key)) {
                self.write(&mut batch, |_, _| {})?;
                self.garbage[0].start = rest;
                return Ok(true);
            }
            self.garbage.remove(0);
        }
        Ok(false)
    }

    /// Reads the garbage. If it is damaged, each restore would fail to delete it.
    pub(super) fn verify_garbage(&self) -> io::Result<()> {
        let engine = Overlay::new(self.engine.clone(), Batch::new());
        for keys in &self.garbage {
            let mut scan = engine.scan(keys.clone());
            while scan.next()?.is_some() {}
        }
        Ok(())
    }
}
