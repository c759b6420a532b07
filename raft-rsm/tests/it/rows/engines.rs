//! `check_engine` accepts redb, and names the rule that each planted mistake breaks.

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::thread::{self, ThreadId};
use std::time::Duration;

use raft_rsm::rows::{Batch, Engine, RedbEngine, View};
use raft_rsm::testing::check_engine;

/// How an engine differs from [`RedbEngine`].
#[derive(Copy, Clone, PartialEq)]
enum Variant {
    LateUnlock,
    // The remaining variants are mistakes.
    SignedOrder,
    ExclusiveStart,
    InclusiveEnd,
    EndlessScan,
    LimitedScan,
    EmptyDeletes,
    DeletionNeedsKey,
    ShortKeys,
    ShortValues,
    SplitBatch,
    NoSync,
    OneFolder,
    OneThread,
    LiveSnapshot,
    KeepsFiles,
}

use Variant::*;

#[derive(Clone)]
struct Planted {
    redb: Arc<RedbEngine>,
    variant: Variant,
    opener: ThreadId,
}

impl View for Planted {
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        self.redb.get(key)
    }

    fn scan(
        &self,
        keys: Range<&[u8]>,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> io::Result<()> {
        let bound =
            |key: &[u8], mistake| [key, &[0][..usize::from(self.variant == mistake)]].concat();
        let mut rows = Vec::new();
        let keys = &bound(keys.start, ExclusiveStart)[..]..&bound(keys.end, InclusiveEnd)[..];
        self.redb.scan(keys, &mut |key, value| {
            rows.push((key.to_vec(), value.to_vec()));
            self.variant != LimitedScan || rows.len() < 1000
        })?;
        if self.variant == SignedOrder {
            rows.sort_by_key(|(key, _)| key[0].cast_signed());
        }
        rows.iter().all(|(key, value)| visit(key, value) || self.variant == EndlessScan);
        Ok(())
    }
}

impl Engine for Planted {
    fn write(&self, batch: &Batch) -> io::Result<()> {
        let mut changes = Batch::new();
        for (key, mut change) in batch.clone() {
            let is_refused = (self.variant == ShortKeys && key.len() == 65_535)
                || (self.variant == DeletionNeedsKey
                    && change.is_none()
                    && self.get(&key)?.is_none());
            if is_refused {
                return Err(io::ErrorKind::InvalidInput.into());
            }
            change.take_if(|value| self.variant == EmptyDeletes && value.is_empty());
            if let Some(value) = change.as_mut().filter(|_| self.variant == ShortValues) {
                value.truncate(8 << 20);
            }
            changes.insert(key, change);
            if self.variant == SplitBatch && changes.len() == 10_000 {
                self.redb.write(&std::mem::take(&mut changes)).and_then(|()| self.sync())?;
            }
        }
        let is_lost = self.variant == OneThread && thread::current().id() != self.opener;
        if is_lost { Ok(()) } else { self.redb.write(&changes) }
    }

    fn sync(&self) -> io::Result<()> {
        if self.variant == NoSync { Ok(()) } else { self.redb.sync() }
    }

    fn snapshot(&self) -> io::Result<Option<Box<dyn View>>> {
        Ok((self.variant == LiveSnapshot).then(|| Box::new(self.clone()) as _))
    }
}

impl Drop for Planted {
    fn drop(&mut self) {
        let redb = Arc::clone(&self.redb);
        if self.variant == KeepsFiles {
            std::mem::forget(redb);
        } else if self.variant == LateUnlock {
            thread::spawn(move || (thread::sleep(Duration::from_millis(5)), drop(redb)));
        }
    }
}

fn check(variant: Variant) {
    let dir = tempfile::tempdir().unwrap();
    let redb = Arc::new(RedbEngine::open(dir.path()).unwrap());
    check_engine(&dir.path().join("check"), move |folder: &Path| {
        let is_shared = variant == OneFolder;
        let redb = if is_shared { Arc::clone(&redb) } else { Arc::new(RedbEngine::open(folder)?) };
        Ok(Planted { redb, variant, opener: thread::current().id() })
    });
}

macro_rules! cases {
    ($($test:ident: $variant:ident $(=> $message:literal)?;)*) => {$(
        #[test]
        $(#[should_panic(expected = $message)])?
        fn $test() {
            check($variant);
        }
    )*};
}

cases! {
    check_accepts_a_late_unlock_and_no_snapshots: LateUnlock;
    check_finds_a_signed_order: SignedOrder => "unsigned bytes";
    check_finds_an_exclusive_start: ExclusiveStart => "include its start";
    check_finds_an_inclusive_end: InclusiveEnd => "exclude its end";
    check_finds_a_scan_that_does_not_stop: EndlessScan => "leave the loop";
    check_finds_a_scan_with_a_limit: LimitedScan => "set no limit";
    check_finds_an_empty_value_that_deletes: EmptyDeletes => "only `None` deletes";
    check_finds_a_deletion_that_needs_its_key: DeletionNeedsKey => "need not exist";
    check_finds_a_limit_on_keys: ShortKeys => "65,535 bytes";
    check_finds_a_limit_on_values: ShortValues => "many megabytes";
    check_finds_a_split_batch: SplitBatch => "however large it is";
    check_finds_a_sync_that_does_nothing: NoSync => "make all batches durable";
    check_finds_an_ignored_folder: OneFolder => "two folders must be separate";
    check_finds_a_write_that_other_threads_miss: OneThread => "other threads must read";
    check_finds_a_snapshot_that_sees_later_batches: LiveSnapshot => "ignore later batches";
    check_finds_files_that_stay_open: KeepsFiles => "must release its files";
}

#[test]
fn check_accepts_redb() {
    check_engine(tempfile::tempdir().unwrap().path(), RedbEngine::open);
}
