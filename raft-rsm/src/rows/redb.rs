//! An engine in redb.

use std::io::{self, ErrorKind};
use std::ops::Range;
use std::path::Path;

use redb::{Durability, Error, ReadOnlyTable, ReadableDatabase, ReadableTable, TableDefinition};

use super::{Batch, Engine, View};

const TABLE: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("rows");

/// The operating system caches the file too, so a small cache is enough.
const CACHE_BYTES: usize = 32 * 1024 * 1024;

/// An [`Engine`] in [redb](https://docs.rs/redb), which starts no threads and needs no C compiler.
#[derive(Debug)]
pub struct RedbEngine(redb::Database);

impl RedbEngine {
    /// Opens or creates the file `rows.redb` in `folder`. Pass this function to [`RowStore::new`](super::RowStore::new).
    ///
    /// # Errors
    /// The file is in use or damaged, has another format, or cannot be read.
    pub fn open(folder: &Path) -> io::Result<RedbEngine> {
        let mut builder = redb::Database::builder();
        builder.set_cache_size(CACHE_BYTES);
        let engine = RedbEngine(as_io(|| Ok(builder.create(folder.join("rows.redb"))?))?);
        // This creates the table.
        engine.write(&Batch::new())?;
        Ok(engine)
    }

    fn table(&self) -> io::Result<Snapshot> {
        as_io(|| Ok(Snapshot(self.0.begin_read()?.open_table(TABLE)?)))
    }
}

impl View for RedbEngine {
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        self.table()?.get(key)
    }

    fn scan(
        &self,
        keys: Range<&[u8]>,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> io::Result<()> {
        self.table()?.scan(keys, visit)
    }
}

impl Engine for RedbEngine {
    fn write(&self, batch: &Batch) -> io::Result<()> {
        as_io(|| {
            let mut transaction = self.0.begin_write()?;
            transaction.set_durability(Durability::None)?;
            let mut table = transaction.open_table(TABLE)?;
            for (key, change) in batch {
                match change {
                    Some(value) => table.insert(&key[..], &value[..])?,
                    None => table.remove(&key[..])?,
                };
            }
            drop(table);
            Ok(transaction.commit()?)
        })
    }

    fn sync(&self) -> io::Result<()> {
        as_io(|| {
            let mut transaction = self.0.begin_write()?;
            // Without this setting, redb reads the whole file after a crash.
            transaction.set_quick_repair(true);
            Ok(transaction.commit()?)
        })
    }

    fn snapshot(&self) -> io::Result<Option<Box<dyn View>>> {
        Ok(Some(Box::new(self.table()?)))
    }
}

struct Snapshot(ReadOnlyTable<&'static [u8], &'static [u8]>);

impl View for Snapshot {
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        as_io(|| Ok(self.0.get(key)?.map(|value| value.value().to_vec())))
    }

    fn scan(
        &self,
        keys: Range<&[u8]>,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> io::Result<()> {
        as_io(|| {
            for entry in self.0.range(keys)? {
                let (key, value) = entry?;
                if !visit(key.value(), value.value()) {
                    break;
                }
            }
            Ok(())
        })
    }
}

#[expect(clippy::wildcard_enum_match_arm, reason = "redb may add errors")]
fn as_io<T>(work: impl FnOnce() -> Result<T, Error>) -> io::Result<T> {
    work().map_err(|error| match error {
        Error::Io(error) => error,
        Error::Corrupted(_) => io::Error::new(ErrorKind::InvalidData, error),
        Error::DatabaseAlreadyOpen | Error::LockProtocolMismatch => {
            io::Error::new(ErrorKind::ResourceBusy, error)
        }
        _ => io::Error::other(error),
    })
}
