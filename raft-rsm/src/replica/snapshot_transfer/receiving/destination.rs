//! Passes an arriving image to the storage, to the machine's restorer, or to both. All methods block.

use std::io::{self, Write};
use std::sync::Arc;

use bytes::Bytes;
use raft_core::SnapshotMeta;

use super::staging::{Restoring, Staging};
use crate::Storage;
use crate::codec::image::ImageHeader;
use crate::error::{is_full, with_causes};
use crate::replica::applier::Staged;
use crate::storage::{SnapshotWriter, StorageError};

#[derive(Debug, thiserror::Error)]
pub(super) enum WriteError {
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("the disk has no room for the {0} bytes of the snapshot and the database")]
    NoRoomForCopy(u64),
}

impl WriteError {
    pub(super) fn is_full(&self) -> bool {
        match self {
            WriteError::Storage(error) => error.is_full(),
            WriteError::Io(error) => is_full(error),
            WriteError::NoRoomForCopy(_) => true,
        }
    }
}

/// A snapshot that begins to arrive.
pub(super) struct Arrival {
    pub(super) storage: Arc<dyn Storage>,
    pub(super) meta: SnapshotMeta,
    pub(super) image_bytes: u64,
    /// The bytes of the stored snapshot and of a database that is restored from it, if they do not fit on the disk.
    pub(super) lacks_room_for: Option<u64>,
}

impl Arrival {
    fn store(self, staging: Option<Arc<Staging>>) -> Result<Destination, WriteError> {
        if let Some(bytes) = self.lacks_room_for {
            return Err(WriteError::NoRoomForCopy(bytes));
        }
        let writer = self.storage.create_snapshot(self.meta.clone())?;
        Ok(Destination::Storage(
            writer,
            staging.and_then(|it| it.start(self.meta, self.image_bytes)),
        ))
    }
}

pub(super) enum Destination {
    /// A restorer may read along. If it fails, the applier restores the stored snapshot, and reports any error.
    Storage(Box<dyn SnapshotWriter>, Option<Restoring>),
    /// Only the restorer of a database gets the image: see `applier/install.rs`.
    Database(Restoring),
    /// The header of the image decides between the other two. Holds the part of it that has arrived.
    Undecided(Box<Arrival>, Arc<Staging>, Vec<u8>),
}

pub(super) enum Finished {
    /// The snapshot is durable.
    Stored(Option<Box<Staged>>),
    /// The state must now replace the database.
    Staged(Box<Staged>),
}

impl Destination {
    pub(super) fn create(
        arrival: Arrival,
        staging: Option<Arc<Staging>>,
        has_folder: bool,
    ) -> Result<Destination, WriteError> {
        match staging {
            Some(staging) if has_folder => {
                Ok(Destination::Undecided(Box::new(arrival), staging, Vec::new()))
            }
            staging => arrival.store(staging),
        }
    }

    pub(super) fn write(self, data: Bytes) -> Result<Destination, WriteError> {
        match self {
            Destination::Storage(mut writer, restoring) => {
                let restoring =
                    restoring.and_then(|it| it.write(data.clone()).inspect_err(log_declined).ok());
                writer.write_all(&data)?;
                Ok(Destination::Storage(writer, restoring))
            }
            Destination::Database(restoring) => Ok(Destination::Database(restoring.write(data)?)),
            Destination::Undecided(arrival, staging, mut bytes) => {
                bytes.extend_from_slice(&data);
                let restoring = match ImageHeader::read_from(&mut &bytes[..]) {
                    Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                        return Ok(Destination::Undecided(arrival, staging, bytes));
                    }
                    Ok(header) if staging.allows_stub(&header) => {
                        staging.start(arrival.meta.clone(), arrival.image_bytes)
                    }
                    Ok(_) | Err(_) => None,
                };
                match restoring {
                    Some(restoring) => Destination::Database(restoring).write(bytes.into()),
                    None => arrival.store(None)?.write(bytes.into()),
                }
            }
        }
    }

    pub(super) fn finish(self) -> Result<Finished, WriteError> {
        match self {
            Destination::Storage(writer, restoring) => {
                writer.finish()?;
                Ok(Finished::Stored(
                    restoring.and_then(|it| it.finish().inspect_err(log_declined).ok()),
                ))
            }
            Destination::Database(restoring) => Ok(Finished::Staged(restoring.finish()?)),
            Destination::Undecided(arrival, _, bytes) => {
                arrival.store(None)?.write(bytes.into())?.finish()
            }
        }
    }
}

/// This is no warning, because a restorer may decline on purpose.
fn log_declined(error: &io::Error) {
    tracing::info!(
        error = %with_causes(error),
        "the restorer has declined the snapshot, so `restore` reads it"
    );
}

#[cfg(test)]
mod tests;
