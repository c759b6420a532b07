//! fjall as an engine for rows. It knows only keys and values, so any state machine can use it.

use std::io::{self, ErrorKind};
use std::ops::Range;
use std::path::Path;

use fjall::{Database, Error, Keyspace, KeyspaceCreateOptions, LsmError, PersistMode};
use raft_rsm::rows::{Batch, Engine, View};

#[derive(Clone)]
pub(crate) struct Fjall {
    keyspace: Keyspace,
    pub(crate) database: Database,
}

impl Fjall {
    pub(crate) fn open(folder: &Path) -> io::Result<Fjall> {
        let builder = Database::builder(folder).max_journaling_size(64 << 20);
        let database = builder.open().map_err(to_io)?;
        let options = || KeyspaceCreateOptions::default().max_memtable_size(8 << 20);
        Ok(Fjall { keyspace: database.keyspace("raft", options).map_err(to_io)?, database })
    }
}

impl View for Fjall {
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        Ok(self.keyspace.get(key).map_err(to_io)?.map(|value| value.to_vec()))
    }

    fn scan(
        &self,
        keys: Range<&[u8]>,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> io::Result<()> {
        for entry in self.keyspace.range(keys) {
            let (key, value) = entry.into_inner().map_err(to_io)?;
            if !visit(&key, &value) {
                break;
            }
        }
        Ok(())
    }
}

// There is no `snapshot`, because fjall keeps all new writes in memory while one of its snapshots lives.
impl Engine for Fjall {
    fn write(&self, changes: &Batch) -> io::Result<()> {
        let mut batch = self.database.batch();
        for (key, change) in changes {
            match change {
                Some(value) => batch.insert(&self.keyspace, &key[..], &value[..]),
                None => batch.remove(&self.keyspace, &key[..]),
            }
        }
        batch.commit().map_err(to_io)
    }

    fn sync(&self) -> io::Result<()> {
        self.database.persist(PersistMode::SyncAll).map_err(to_io)
    }
}

pub(crate) fn to_io(error: Error) -> io::Error {
    if matches!(error, Error::Storage(LsmError::ChecksumMismatch { .. })) {
        return io::Error::new(ErrorKind::InvalidData, error);
    }
    let is_locked = matches!(error, Error::Locked);
    io::Error::new(if is_locked { ErrorKind::ResourceBusy } else { ErrorKind::Other }, error)
}
