//! The traits of a key/value engine.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;

use super::damaged;
use crate::panics::catch;

/// Keys and their new values. The value `None` deletes its key, which need not exist.
pub type Batch = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

/// Reads one ordered space of keys: that of an [`Engine`], or a snapshot of it.
///
/// Each key and each bound has 1 to 65,535 bytes, and no range is empty. A value may be empty, or have many megabytes.
///
/// # Errors
/// Any error of an engine stops its node, except that of a [write](Engine::write) to a full disk. Keep the kind of
/// an I/O error, and use [`io::ErrorKind::InvalidData`] for damage. A panic counts as damage too.
pub trait View: Send + Sync + 'static {
    /// Returns the value of `key`.
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>>;

    /// Passes each key in `keys` to `visit` with its value, in ascending order of the bytes. Stops as soon as `visit`
    /// returns `false`.
    fn scan(
        &self,
        keys: Range<&[u8]>,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> io::Result<()>;
}

/// An embedded key/value engine, in which a [`RowStore`](super::RowStore) keeps its rows. `testing::check_engine`
/// tests an implementation.
///
/// The library makes one write or sync at a time, but other threads may read meanwhile. Such a read may see any part
/// of the batch. Dropping the engine must release its files.
pub trait Engine: View {
    /// Applies `batch`, without a sync. After a crash, the engine must have all batches up to some point, and no part
    /// of a later one.
    ///
    /// # Errors
    /// The kind [`io::ErrorKind::StorageFull`] promises that nothing has changed. The node tries again later.
    fn write(&self, batch: &Batch) -> io::Result<()>;

    /// Makes all batches so far durable.
    ///
    /// # Errors
    /// The node stops.
    fn sync(&self) -> io::Result<()>;

    /// Returns a view that later batches do not change. It must be cheap, and may live for a whole transfer of the
    /// state.
    ///
    /// With the default `None`, the library makes such views itself. While a view lives, it then reads and keeps the old
    /// value of each row that changes, so commands are slower during a transfer.
    ///
    /// # Errors
    /// The node stops.
    fn snapshot(&self) -> io::Result<Option<Box<dyn View>>> {
        Ok(None)
    }
}

/// Calls an engine. Some engines trust their files, and so panic on a damaged one.
pub(super) fn call<T>(engine: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    catch("the engine", engine).map_err(damaged)?
}
