//! The glue between a node and fjall. It knows only keys and values, so any state machine can use it.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read, Write};
use std::path::Path;

use fjall::{Error, Keyspace, KeyspaceCreateOptions, LsmError, PersistMode, Readable};
use raft_rsm::{Database, SnapshotView};

#[derive(Default)]
pub(crate) struct Store {
    engine: Option<Engine>,
    /// The changes since the last commit. The value `None` deletes its key.
    pub(crate) pending: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    /// The number of pieces of the bookmark: one from the last save, and one from each later commit.
    pieces: u64,
}

struct Engine {
    database: fjall::Database,
    rows: Keyspace,
    /// The pieces under big-endian numbers, so that fjall returns them in order.
    bookmark: Keyspace,
}

impl Store {
    pub(crate) fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        match self.pending.get(key) {
            Some(change) => Ok(change.clone()),
            None => Ok(self.engine()?.rows.get(key).map_err(to_io)?.map(|value| value.to_vec())),
        }
    }

    /// The image has the keys and their values in turn. An empty key ends it.
    pub(crate) fn snapshot(&self) -> io::Result<Box<dyn SnapshotView>> {
        let view = self.engine()?.database.snapshot();
        let rows = self.engine()?.rows.clone();
        Ok(Box::new(move |image: &mut dyn Write| {
            for row in view.iter(&rows) {
                let (key, value) = row.into_inner().map_err(to_io)?;
                write_field(image, &key)?;
                write_field(image, &value)?;
            }
            write_field(image, &[])
        }))
    }

    /// The rows may not fit into one batch. So the bookmark stays empty until the node saves them.
    pub(crate) fn restore(&mut self, image: &mut dyn Read) -> io::Result<()> {
        self.pending.clear();
        self.write(0, &[], PersistMode::SyncAll)?;
        tracing::info!("replacing all rows");
        let rows = &self.engine()?.rows;
        delete_all(rows).map_err(to_io)?;
        // An ingestion writes straight to files. Insertions would pile up in memory.
        let mut ingestion = rows.start_ingestion().map_err(to_io)?;
        while let Some(key) = Some(read_field(image)?).filter(|key| !key.is_empty()) {
            ingestion.write(key, read_field(image)?).map_err(to_io)?;
        }
        ingestion.finish().map_err(to_io)
    }

    /// Writes the changes and the piece `number` in one atomic batch, which deletes all later pieces.
    fn write(&mut self, number: u64, piece: &[u8], mode: PersistMode) -> io::Result<()> {
        let pending = std::mem::take(&mut self.pending);
        let Engine { database, rows, bookmark } = self.engine()?;
        let mut batch = database.batch().durability(Some(mode));
        for (key, change) in pending {
            match change {
                Some(value) => batch.insert(rows, key, value),
                None => batch.remove(rows, key),
            }
        }
        batch.insert(bookmark, number.to_be_bytes(), piece);
        (number + 1..self.pieces).for_each(|old| batch.remove(bookmark, old.to_be_bytes()));
        self.pieces = number + 1;
        batch.commit().map_err(to_io)
    }

    fn engine(&self) -> io::Result<&Engine> {
        self.engine.as_ref().ok_or_else(|| io::Error::other("fjall needs a data directory"))
    }
}

impl<Query, Answer> Database<Query, Answer> for Store {
    fn open(&mut self, folder: Option<&Path>) -> io::Result<Vec<u8>> {
        *self = Store::default();
        let Some(folder) = folder else { return Ok(Vec::new()) };
        let builder = fjall::Database::builder(folder).max_journaling_size(64 << 20);
        let database = builder.open().map_err(to_io)?;
        let options = || KeyspaceCreateOptions::default().max_memtable_size(8 << 20);
        let rows = database.keyspace("raft-rows", options).map_err(to_io)?;
        let bookmark = database.keyspace("raft-bookmark", options).map_err(to_io)?;
        let mut bytes = Vec::new();
        for piece in bookmark.iter() {
            bytes.extend_from_slice(&piece.value().map_err(to_io)?);
            self.pieces += 1;
        }
        if self.pieces > 0 && bytes.is_empty() {
            tracing::warn!("deleting the rows of an interrupted restore");
            delete_all(&rows).map_err(to_io)?;
        }
        self.engine = Some(Engine { database, rows, bookmark });
        Ok(bytes)
    }

    fn commit(&mut self, addition: &[u8]) -> io::Result<()> {
        self.write(self.pieces, addition, PersistMode::Buffer)
    }

    fn save(&mut self, bookmark: &[u8]) -> io::Result<()> {
        self.write(0, bookmark, PersistMode::SyncAll)
    }
}

/// Seeks each key anew, because an open iterator would make fjall keep all deletions in memory.
fn delete_all(rows: &Keyspace) -> fjall::Result<()> {
    let mut last = Vec::new();
    while let Some(row) = rows.range(last.as_slice()..).next() {
        last = row.key()?.to_vec();
        rows.remove(last.as_slice())?;
    }
    Ok(())
}

fn write_field(image: &mut dyn Write, field: &[u8]) -> io::Result<()> {
    image.write_all(&u32::try_from(field.len()).map_err(io::Error::other)?.to_le_bytes())?;
    image.write_all(field)
}

fn read_field(image: &mut dyn Read) -> io::Result<Vec<u8>> {
    let mut length = [0; 4];
    image.read_exact(&mut length)?;
    let mut field = vec![0; u32::from_le_bytes(length) as usize];
    image.read_exact(&mut field).map(|()| field)
}

/// The kind is never `StorageFull`, because fjall accepts no further batch after a failed one.
fn to_io(error: Error) -> io::Error {
    use LsmError::{ChecksumMismatch, Unrecoverable};
    // A crash during the creation of the database leaves a journal without a valid version.
    let is_damage = matches!(&error, Error::Io(cause) if cause.kind() == ErrorKind::AlreadyExists)
        || matches!(error, Error::InvalidVersion(None) | Error::JournalRecovery(_))
        || matches!(error, Error::Storage(ChecksumMismatch { .. } | Unrecoverable));
    io::Error::new(if is_damage { ErrorKind::InvalidData } else { ErrorKind::Other }, error)
}
