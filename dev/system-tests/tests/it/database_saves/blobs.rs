//! A state machine that opens a redb database by itself, and only saves.
//!
//! All commands between two saves share one write transaction. A crash aborts this transaction, so
//! the database always has the state of its bookmark.

use std::io::{self, Read, Write};
use std::path::Path;

use raft_rsm::{Context, SnapshotView, StateMachine};
use redb::{
    Database, Error, ReadTransaction, ReadableDatabase, ReadableTable, ReadableTableMetadata,
    Table, TableDefinition, WriteTransaction,
};

const BLOBS: TableDefinition<'_, u64, &str> = TableDefinition::new("blobs");
const BOOKMARK: TableDefinition<'_, (), &[u8]> = TableDefinition::new("bookmark");
/// redb writes the changes of a larger transaction to the file before the commit.
const CACHE_BYTES: usize = 32 * 1024 * 1024;

pub(crate) struct Blobs {
    /// The changes since the last save. `None` after a failed save.
    changes: Option<WriteTransaction>,
    database: Database,
    bookmark_at_start: Vec<u8>,
}

impl Blobs {
    pub(crate) fn open(path: &Path) -> Result<Blobs, Error> {
        let database = Database::builder().set_cache_size(CACHE_BYTES).create(path)?;
        // The name of a new file is durable only after a sync of its directory.
        #[cfg(unix)]
        std::fs::File::open(path.with_file_name("."))?.sync_all()?;
        let changes = database.begin_write()?;
        changes.open_table(BLOBS)?;
        let saved = changes.open_table(BOOKMARK)?.get(())?.map(|saved| saved.value().to_vec());
        Ok(Blobs { changes: Some(changes), database, bookmark_at_start: saved.unwrap_or_default() })
    }

    fn changes(&self) -> Result<&WriteTransaction, Error> {
        self.changes.as_ref().ok_or(Error::PreviousIo)
    }

    /// An error of this node's disk must not become a response, because the other nodes would give
    /// another one. The panic stops only this node.
    fn with_blobs<T>(
        &self,
        work: impl FnOnce(Table<'_, u64, &'static str>) -> Result<T, Error>,
    ) -> T {
        let done = self.changes().and_then(|changes| work(changes.open_table(BLOBS)?));
        done.unwrap_or_else(|error| panic!("the database has failed: {error}"))
    }

    fn save(&mut self, bookmark: &[u8]) -> Result<(), Error> {
        let mut changes = self.changes.take().ok_or(Error::PreviousIo)?;
        changes.open_table(BOOKMARK)?.insert((), bookmark)?;
        // Without this setting, redb reads the whole file after a crash.
        changes.set_quick_repair(true);
        changes.commit()?;
        self.changes = Some(self.database.begin_write()?);
        Ok(())
    }

    fn read_image(&self, image: &mut dyn Read) -> Result<(), Error> {
        self.changes()?.delete_table(BLOBS)?;
        let mut blobs = self.changes()?.open_table(BLOBS)?;
        for number in 0..read_number(image)? {
            let length = read_number(image)?;
            let blob = io::read_to_string(image.take(length))?;
            if blob.len() as u64 != length {
                return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
            }
            blobs.insert(number, &*blob)?;
        }
        Ok(())
    }
}

impl StateMachine for Blobs {
    /// A new blob.
    type Command = String;
    /// The number of the new blob.
    type Response = u64;
    /// The number of a blob.
    type Query = u64;
    /// The count of all blobs, and the requested one.
    type Answer = (u64, Option<String>);

    fn apply(&mut self, _: &Context, blob: String) -> u64 {
        self.with_blobs(|mut blobs| {
            let number = blobs.len()?;
            blobs.insert(number, &*blob)?;
            Ok(number)
        })
    }

    fn query(&self, number: u64) -> (u64, Option<String>) {
        self.with_blobs(|blobs| {
            Ok((blobs.len()?, blobs.get(number)?.map(|blob| blob.value().to_owned())))
        })
    }

    fn saved_bookmark(&self) -> Option<Vec<u8>> {
        Some(self.bookmark_at_start.clone())
    }

    fn save_with_bookmark(&mut self, bookmark: &[u8]) -> io::Result<()> {
        self.save(bookmark).map_err(io::Error::other)
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        // The node has just saved the state, so a read transaction sees all of it.
        let frozen = self.database.begin_read();
        Box::new(move |image: &mut dyn Write| match &frozen {
            Ok(frozen) => write_image(frozen, image).map_err(io::Error::other),
            Err(error) => Err(io::Error::other(error.to_string())),
        })
    }

    fn restore(&mut self, image: &mut dyn Read) -> io::Result<()> {
        self.read_image(image).map_err(io::Error::other)
    }
}

fn write_image(frozen: &ReadTransaction, image: &mut dyn Write) -> Result<(), Error> {
    let blobs = frozen.open_table(BLOBS)?;
    image.write_all(&blobs.len()?.to_le_bytes())?;
    for row in blobs.iter()? {
        let (_, blob) = row?;
        let blob = blob.value().as_bytes();
        image.write_all(&(blob.len() as u64).to_le_bytes())?;
        image.write_all(blob)?;
    }
    Ok(())
}

fn read_number(image: &mut dyn Read) -> io::Result<u64> {
    let mut bytes = [0; 8];
    image.read_exact(&mut bytes)?;
    Ok(u64::from_le_bytes(bytes))
}
