//! Stores the image of a snapshot in chunks. Each chunk gets a transaction of its own, so that log writes can
//! run in between. One transaction for the whole image would block the log writes, because redb runs only one
//! write transaction at a time.
//!
//! An image becomes the current snapshot only when the `Head` row refers to it. That row is updated after the
//! last chunk is stored. So a crash leaves the previous snapshot in force, and the next start removes the
//! chunks of the unfinished image.
//!
//! No transaction outlasts a call. redb reuses no page while an older read transaction is open, so each log
//! write would grow the file for as long as a leader sends a snapshot. A reader therefore reads each chunk in a
//! new transaction, and a replaced image stays in the database while it has readers.

use std::io::{self, Read, Seek, SeekFrom};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use raft_core::SnapshotMeta;
use redb::{
    Database, Error, KeyRange, ReadableDatabase, ReadableTable, TableDefinition, WriteTransaction,
};
use serde::{Deserialize, Serialize};

use super::{HEAD, Head, Shared, begin, damaged, failed, seal, unseal};
use crate::storage::snapshots::seek;
use crate::storage::{SnapshotReader, SnapshotWriter, StorageError};
use crate::sync::lock;

/// The chunks of all images, keyed by the image's number and the chunk's offset within the image.
const CHUNKS: TableDefinition<'_, (u64, u64), &[u8]> = TableDefinition::new("chunks");
/// The size of a chunk. It is just under 1 MiB, because redb rounds a row's size up to a power of two.
const CHUNK_BYTES: usize = 1023 * 1024;

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Image {
    pub(super) meta: SnapshotMeta,
    /// Identifies this image's chunks: it is the first half of their keys in [`CHUNKS`].
    number: u64,
    bytes: u64,
}

fn remove(transaction: &WriteTransaction, keys: impl KeyRange<(u64, u64)>) -> Result<(), Error> {
    let mut chunks = transaction.open_table(CHUNKS)?;
    let keys = chunks.range(keys)?.map(|row| row.map(|(key, _)| key.value()));
    for key in keys.collect::<Result<Vec<_>, _>>()? {
        chunks.remove(key)?;
    }
    Ok(())
}

impl Image {
    fn remove(&self, database: &Database) -> Result<(), Error> {
        let transaction = begin(database)?;
        remove(&transaction, (self.number, 0)..=(self.number, u64::MAX))?;
        Ok(transaction.commit()?)
    }
}

/// Tracks the images that must outlast their replacement.
#[derive(Default)]
pub(super) struct Retained {
    /// The image of each reader.
    read: Vec<Weak<Image>>,
    /// The images that the `Head` row no longer refers to, and whose chunks are still stored.
    replaced: Vec<Image>,
}

impl Retained {
    fn take_unused(&mut self) -> Vec<Image> {
        let read = Vec::from_iter(self.read.iter().filter_map(|it| Some(it.upgrade()?.number)));
        self.replaced.extract_if(.., |image| !read.contains(&image.number)).collect()
    }
}

/// Removes the replaced images that have no reader. Writers call this function before they need the space. A
/// reader does not, because it may be dropped on a thread that must not wait for the disk.
fn remove_unused(shared: &Shared) -> Result<(), Error> {
    let unused = lock(&shared.retained).take_unused();
    unused.iter().try_for_each(|image| image.remove(&shared.database))
}

/// Removes all images except `newest`. Returns the number for the next image.
pub(super) fn remove_unfinished(database: &Database, newest: Option<&Image>) -> Result<u64, Error> {
    let kept = newest.map_or(0, |image| image.number);
    let transaction = begin(database)?;
    remove(&transaction, ..(kept, 0))?;
    remove(&transaction, (kept, u64::MAX)..)?;
    transaction.commit()?;
    Ok(kept.saturating_add(1))
}

pub(super) struct Writer {
    shared: Arc<Shared>,
    /// Describes the part of the image that has been stored so far.
    image: Image,
    /// The bytes that are not in the database yet.
    chunk: Vec<u8>,
    /// Set once the `Head` row might refer to this image. Until then, dropping the writer removes the image's
    /// chunks.
    is_newest: bool,
}

impl Writer {
    pub(super) fn new(shared: Arc<Shared>, meta: SnapshotMeta) -> Writer {
        let image =
            Image { meta, number: shared.next_image.fetch_add(1, Ordering::Relaxed), bytes: 0 };
        Writer { shared, image, chunk: Vec::new(), is_newest: false }
    }

    fn store_chunk(&mut self) -> Result<(), Error> {
        remove_unused(&self.shared)?;
        let transaction = begin(&self.shared.database)?;
        let key = (self.image.number, self.image.bytes);
        transaction.open_table(CHUNKS)?.insert(key, seal(&mut self.chunk.clone()))?;
        transaction.commit()?;
        self.image.bytes += self.chunk.len() as u64;
        self.chunk.clear();
        Ok(())
    }

    fn publish(&mut self) -> Result<(), Error> {
        self.store_chunk()?;
        let transaction = begin(&self.shared.database)?;
        let mut head = Head::read(&transaction.open_table(HEAD)?)?;
        let previous = head.snapshot.replace(self.image.clone());
        if previous.as_ref().is_some_and(|it| it.meta.last.index > self.image.meta.last.index) {
            return Ok(());
        }
        // Set the flag before committing the transaction. Even a commit that returns an error may have taken
        // effect. `Head` then refers to the chunks, so `drop` must not remove them.
        self.is_newest = true;
        head.commit(transaction)?;
        // Only after the commit is it certain that the previous image gets no further reader.
        lock(&self.shared.retained).replaced.extend(previous);
        remove_unused(&self.shared)
    }
}

impl io::Write for Writer {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        if self.chunk.len() == CHUNK_BYTES {
            self.store_chunk().map_err(io::Error::other)?;
        }
        self.chunk.write(&data[..data.len().min(CHUNK_BYTES - self.chunk.len())])
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl SnapshotWriter for Writer {
    fn finish(mut self: Box<Self>) -> Result<(), StorageError> {
        self.publish().map_err(failed("write", &self.shared.path))
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        if !self.is_newest {
            // If this removal fails, the next start removes the chunks.
            let _ = self.image.remove(&self.shared.database);
        }
    }
}

pub(super) fn open(shared: &Arc<Shared>) -> Result<Option<Box<dyn SnapshotReader>>, Error> {
    // The lock keeps a writer from removing the image before its reader is registered.
    let mut retained = lock(&shared.retained);
    let transaction = shared.database.begin_read()?;
    let Some(image) = Head::read(&transaction.open_table(HEAD)?)?.snapshot else { return Ok(None) };
    let image = Arc::new(image);
    retained.read.retain(|image| image.strong_count() > 0);
    retained.read.push(Arc::downgrade(&image));
    let reader = Reader { shared: Arc::clone(shared), image, position: 0, chunk: None };
    Ok(Some(Box::new(reader)))
}

struct Reader {
    shared: Arc<Shared>,
    /// Keeps the chunks in the database: see [`Retained`].
    image: Arc<Image>,
    position: u64,
    /// The chunk that was read last, with its offset.
    chunk: Option<(u64, Vec<u8>)>,
}

impl Reader {
    fn load(&self, offset: u64) -> Result<Vec<u8>, Error> {
        let chunks = self.shared.database.begin_read()?.open_table(CHUNKS)?;
        let value = chunks.get((self.image.number, offset))?;
        value
            .and_then(|value| Some(unseal(value.value())?.to_vec()))
            .ok_or_else(|| damaged("the snapshot"))
    }
}

impl Read for Reader {
    fn read(&mut self, data: &mut [u8]) -> io::Result<usize> {
        if self.position >= self.image.bytes {
            return Ok(0);
        }
        let within = self.position % CHUNK_BYTES as u64;
        let offset = self.position - within;
        let chunk = match self.chunk.take() {
            Some((same, chunk)) if same == offset => chunk,
            Some(_) | None => self.load(offset).map_err(io::Error::other)?,
        };
        let (_, chunk) = self.chunk.insert((offset, chunk));
        let mut rest = io::Cursor::new(chunk.as_slice());
        rest.set_position(within);
        let read = rest.read(data)?;
        self.position += read as u64;
        Ok(read)
    }
}

impl Seek for Reader {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        seek(&mut self.position, self.image.bytes, to)
    }
}

impl SnapshotReader for Reader {
    fn meta(&self) -> &SnapshotMeta {
        &self.image.meta
    }

    fn len_bytes(&self) -> u64 {
        self.image.bytes
    }
}
