//! Moves the data of a [`FileStorage`] into a user-defined storage. Restoring a backup always creates a
//! `FileStorage` directory, so a node with any other storage needs this import to start from a backup.

use std::io;
use std::sync::Arc;

use raft_core::{EntryId, Restored, Write};

use super::super::data_dir::{IDENTITY, rename_durably};
use super::super::export::STEP_BYTES;
use super::super::{Env, FileStorage, Storage, StorageError};
use super::dir::{begin_import, no_change, replace};
use super::{OWNER, StorageFactory};

/// Copies the snapshot, the log and the hard state. The last step renames the file `identity` to `own-storage`.
/// Until then, the files of the `FileStorage` remain the node's data, so the next start repeats an interrupted
/// import.
pub(super) async fn import(env: &Env, factory: &dyn StorageFactory) -> Result<(), StorageError> {
    let Env { options, fs, runtime, .. } = env.clone();
    let files = Arc::new(FileStorage::open(options, fs, runtime).await?);
    let (Restored { hard_state, start, terms, .. }, None) = files.load_partial().await? else {
        let problem = "its repair is not complete; run the node without `own_storage` until it is";
        return Err(StorageError::refused(&env.options.dir, problem));
    };
    begin_import(env, factory, files.identity()).await?;
    tracing::info!(path = %env.options.dir.display(), "moving the log and the snapshot into the node's own storage");
    let own = replace(env, factory, files.identity(), start.configuration.clone()).await?;

    let from = Arc::clone(&files);
    let to = Arc::clone(&own);
    env.blocking("import snapshot", move |env| copy_snapshot(env, &*from, &*to)).await?;
    let mut next = start.last.index.next();
    if start.last != EntryId::ZERO {
        own.write(Write { reset: Some(start), ..no_change() }).await?;
    }
    while next <= terms.last().index {
        let entries = files.read(next, terms.last().index, STEP_BYTES).await?.unwrap_or_default();
        next = entries.last().ok_or(StorageError::Stopped)?.id.index.next();
        own.write(Write { entries: entries.into(), ..no_change() }).await?;
    }
    own.write(Write { hard_state: Some(hard_state), ..no_change() }).await?;

    let commit = |env: &Env| rename_durably(&*env.fs, &env.options.dir, IDENTITY, OWNER);
    env.blocking("import", commit).await
}

fn copy_snapshot(env: &Env, from: &dyn Storage, to: &dyn Storage) -> Result<(), StorageError> {
    let Some(mut image) = from.open_snapshot()? else { return Ok(()) };
    let mut copy = to.create_snapshot(image.meta().clone())?;
    let copied = io::copy(&mut image, &mut copy);
    copied.map_err(StorageError::io("copy the snapshot of", &env.options.dir))?;
    copy.finish()
}
