//! A state machine that keeps numbered blobs in a redb database.

use std::io::{self, ErrorKind, Read, Write};
use std::path::Path;
use std::sync::Arc;

use raft_rsm::{Context, Database, Reader, SnapshotView, StateMachine};
use redb::{Durability, Error, ReadableDatabase, ReadableTable, ReadableTableMetadata};

const BLOBS: redb::TableDefinition<'_, u64, &str> = redb::TableDefinition::new("blobs");
/// The bookmark consists of the bytes of the last save, and of those of the later commits.
const SAVED: redb::TableDefinition<'_, (), &[u8]> = redb::TableDefinition::new("bookmark");
const ADDED: redb::TableDefinition<'_, u64, &[u8]> = redb::TableDefinition::new("commits");

/// The changes since the last commit, and their database. `None` until the node opens it.
#[derive(Default)]
pub(crate) struct Blobs(Option<(redb::WriteTransaction, Arc<redb::Database>)>);

/// The count of all blobs, and the requested one.
type Answer = (u64, Option<String>);

impl StateMachine for Blobs {
    type Command = String;
    type Response = u64;
    type Query = u64;
    type Answer = Answer;

    fn apply(&mut self, _: &Context, blob: String) -> u64 {
        or_stop(|| {
            let mut blobs = self.changes()?.open_table(BLOBS)?;
            blobs.insert(blobs.len()?, &*blob)?;
            Ok(blobs.len()? - 1)
        })
    }

    fn query(&self, number: u64) -> Answer {
        or_stop(|| answer(&self.changes()?.open_table(BLOBS)?, number))
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        let view = or_stop(|| Ok(self.0.as_ref().ok_or(Error::PreviousIo)?.1.begin_read()?));
        Box::new(move |image: &mut dyn Write| {
            as_io(|| {
                image.write_all(&view.open_table(BLOBS)?.len()?.to_le_bytes())?;
                view.open_table(BLOBS)?.iter()?.try_for_each(|row| {
                    let (_, blob) = row?;
                    image.write_all(&(blob.value().len() as u64).to_le_bytes())?;
                    Ok(image.write_all(blob.value().as_bytes())?)
                })
            })
        })
    }

    fn restore(&mut self, image: &mut dyn Read) -> io::Result<()> {
        let mut bytes = [0; 8];
        let mut read_number =
            |image: &mut dyn Read| image.read_exact(&mut bytes).map(|()| u64::from_le_bytes(bytes));
        as_io(|| {
            self.changes()?.delete_table(BLOBS)?;
            let mut blobs = self.changes()?.open_table(BLOBS)?;
            (0..read_number(image)?).try_for_each(|number| {
                let length = read_number(image)?;
                Ok(blobs.insert(number, &*io::read_to_string(image.take(length))?).map(drop)?)
            })
        })
    }

    fn database(&mut self) -> Option<&mut dyn Database<u64, Answer>> {
        Some(self)
    }
}

impl Database<u64, Answer> for Blobs {
    fn open(&mut self, folder: Option<&Path>) -> io::Result<Vec<u8>> {
        self.0 = None;
        let mut builder = redb::Database::builder();
        // redb verifies no checksum when it reads a page, so it would serve a changed blob.
        builder.set_check_integrity_on_open(true);
        as_io(|| {
            let database = Arc::new(match folder {
                Some(dir) => builder.set_cache_size(32 << 20).create(dir.join("blobs.redb"))?,
                None => builder.create_with_backend(redb::backends::InMemoryBackend::new())?,
            });
            self.0 = Some((database.begin_write()?, database));
            self.changes()?.open_table(BLOBS)?;
            let saved = self.changes()?.open_table(SAVED)?.get(())?.map(|it| it.value().to_vec());
            let mut bookmark = saved.unwrap_or_default();
            for row in self.changes()?.open_table(ADDED)?.iter()? {
                bookmark.extend(row?.1.value());
            }
            self.end_changes(Durability::None).map(|()| bookmark)
        })
    }

    fn commit(&mut self, addition: &[u8]) -> io::Result<()> {
        as_io(|| {
            let count = self.changes()?.open_table(ADDED)?.len()?;
            self.changes()?.open_table(ADDED)?.insert(count, addition)?;
            self.end_changes(Durability::None)
        })
        .map_err(without_retry)
    }

    fn save(&mut self, bookmark: &[u8]) -> io::Result<()> {
        as_io(|| {
            self.changes()?.delete_table(ADDED)?;
            self.changes()?.open_table(SAVED)?.insert((), bookmark)?;
            self.end_changes(Durability::Immediate)
        })
        .map_err(without_retry)
    }

    fn marks_failures(&self) -> bool {
        true
    }

    fn reader(&self) -> Option<Reader<u64, Answer>> {
        let database = Arc::clone(&self.0.as_ref()?.1);
        let read = move |number| answer(&database.begin_read()?.open_table(BLOBS)?, number);
        Some(Arc::new(move |number, _| or_stop(|| read(number))))
    }
}

impl Blobs {
    fn changes(&self) -> Result<&redb::WriteTransaction, Error> {
        self.0.as_ref().map(|(changes, _)| changes).ok_or(Error::PreviousIo)
    }

    fn end_changes(&mut self, durability: Durability) -> Result<(), Error> {
        let (mut changes, database) = self.0.take().ok_or(Error::PreviousIo)?;
        // Otherwise redb would take a damaged save for an interrupted one, and silently roll it back.
        changes.set_two_phase_commit(matches!(durability, Durability::Immediate));
        changes.set_durability(durability)?;
        changes.commit()?;
        self.0 = Some((database.begin_write()?, database));
        Ok(())
    }
}

fn answer(blobs: &impl ReadableTable<u64, &'static str>, number: u64) -> Result<Answer, Error> {
    Ok((blobs.len()?, blobs.get(number)?.map(|blob| blob.value().to_owned())))
}

/// An error of this node's disk must not become a response. A panic with an `io::Error` stops only this node.
fn or_stop<T>(work: impl FnOnce() -> Result<T, Error>) -> T {
    as_io(work).unwrap_or_else(|error| std::panic::panic_any(error))
}

/// The kind of the error tells the node whether to rebuild the database.
#[expect(clippy::wildcard_enum_match_arm, reason = "the other errors share one kind")]
fn as_io<T>(work: impl FnOnce() -> Result<T, Error>) -> io::Result<T> {
    work().map_err(|error| {
        let kind = match error {
            Error::Io(error) => return error,
            Error::Corrupted(_) => ErrorKind::InvalidData,
            Error::DatabaseAlreadyOpen | Error::LockProtocolMismatch => ErrorKind::ResourceBusy,
            Error::UpgradeRequired(_) | Error::TableTypeMismatch(_) => ErrorKind::Unsupported,
            _ => ErrorKind::Other,
        };
        io::Error::new(kind, error)
    })
}

/// redb drops the changes when its disk is full, so the node must not try the commit again.
fn without_retry(error: io::Error) -> io::Error {
    let is_full = matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded);
    if is_full { io::Error::other(error) } else { error }
}
