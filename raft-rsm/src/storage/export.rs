//! Backs up a replica whose data is in a host's shared log or in a user-defined storage. A backup is always
//! an ordinary data directory, so the data is converted to that format. All functions here block.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use raft_core::{Entries, Entry, HardState, LogIndex, Write, WriteId};

use super::backup::Source;
use super::baseline::Baseline;
use super::data_dir::{DataDir, LOG, Owner, create_dirs};
use super::inspection::{ATTEMPTS_MAX, changes_too_fast};
use super::log_state::LogState;
use super::wal::Wal;
use super::{Env, FileStorageOptions, SnapshotReader, StateFolder, StorageError, snapshots};
use crate::codec::image::STUB_BYTES;

/// Entries are copied in batches of about this many bytes.
pub(crate) const STEP_BYTES: usize = 4 * 1024 * 1024;

/// The name prefix of the temporary folders in which backups are prepared.
pub(crate) const EXPORT: &str = "backup-";

/// Returns whether [`export`] creates folders with this name.
pub(super) fn is_export(name: &str) -> bool {
    let number = name.strip_prefix(EXPORT);
    number.is_some_and(|it| it.len() == 16 && it.bytes().all(|digit| digit.is_ascii_hexdigit()))
}

/// Read access to a replica, for an export or a trial restore. Its data may change between any two calls.
pub(crate) trait Original {
    /// Returns the path to show in error messages.
    fn place(&self) -> PathBuf;

    fn log(&self) -> Result<(Owner, LogState), StorageError>;

    /// Reads like [`super::Storage::read`].
    fn entries(
        &self,
        first: LogIndex,
        last: LogIndex,
        bytes_max: usize,
    ) -> Result<Option<Vec<Entry>>, StorageError>;

    fn image(&self) -> Result<Option<Box<dyn SnapshotReader>>, StorageError>;

    /// Returns the baseline that describes this data, if there is one.
    fn baseline(&self) -> Option<Baseline> {
        None
    }
}

/// Writes a temporary copy of the replica into a new folder within `parent`, and opens the copy as the source
/// of a backup. The copy is deleted no later than when the returned `Source` is dropped. `database` is the
/// folder that holds the replica's database. Pass `database` only if no state machine has that database open.
pub(crate) fn export(
    original: &dyn Original,
    database: Option<&StateFolder>,
    env: &Env,
    parent: &Path,
) -> Result<Source, StorageError> {
    let Env { fs, runtime, .. } = env;
    for _ in 0..ATTEMPTS_MAX {
        let dir = parent.join(format!("{EXPORT}{:016x}", runtime.random()));
        create_dirs(&**fs, &dir)?;
        let mut opened = write_copy(original, database, env, &dir)
            .and_then(|is_whole| is_whole.then(|| Source::open(fs, &dir)).transpose());
        match &mut opened {
            // On Unix the folder is removed at once, because its open files stay readable. Windows may refuse
            // to remove open files, so there the folder is removed when the `Source` is dropped. If the
            // process crashes before that, the next start removes the folder.
            Ok(Some(source)) if cfg!(windows) => source.remove_on_drop(Arc::clone(fs)),
            Ok(_) => fs.remove_all(&dir).map_err(StorageError::io("remove", &dir))?,
            // A failed removal must not hide the first error.
            Err(_) => drop(fs.remove_all(&dir)),
        }
        if let Some(mut source) = opened? {
            source.manifest.shapes = original.baseline().and_then(|it| {
                let of = it.incarnation?;
                it.into_shapes(of)
            });
            return Ok(source);
        }
    }
    Err(changes_too_fast(&original.place()))
}

/// Writes the replica as a data directory into `dir`. Returns `false` if the copy is incomplete, because
/// the replica has compacted or replaced entries in the meantime.
pub(crate) fn write_copy(
    original: &dyn Original,
    database: Option<&StateFolder>,
    env: &Env,
    dir: &Path,
) -> Result<bool, StorageError> {
    let Env { fs, runtime, .. } = env;
    // The log's state is read before the snapshot. In the other order, the replica could compact its log
    // between the two reads, and the copy would have a gap between the snapshot's last entry and the log's
    // first.
    let (owner, state) = original.log()?;
    // The first batch of entries is read before any file of the copy is created. On a large host, creating
    // the files can take longer than the time between two compactions of a busy group. If the batch were read
    // afterwards, its entries would be compacted already, and every attempt would fail.
    let first =
        original.entries(state.start.last.index.next(), state.terms.last().index, STEP_BYTES)?;
    let image = original.image()?;
    if image.as_ref().is_some_and(|image| image.len_bytes() == STUB_BYTES) {
        let in_database = || super::backup::in_database(&original.place());
        database.ok_or_else(in_database)?.copy_to(&StateFolder::new(Arc::clone(fs), dir))?;
    }
    let identity = owner.identity;
    let mut is_whole = false;
    DataDir::write_files(&**fs, dir, &owner, |dir| {
        let mut empty = LogState::first_start(Default::default());
        empty.reset(&state.start);
        Wal::create(&**fs, &**runtime, &dir.join(LOG), &identity, &empty)?;
        let options = FileStorageOptions::new(dir, identity.cluster, identity.node);
        // The copy gets only one segment. A `Source` keeps all its files open, so each further segment would
        // cost a file descriptor.
        let options =
            FileStorageOptions { segment_bytes: u64::MAX, preallocate_bytes: 0, ..options };
        let env = Env::new(options, Arc::clone(fs), Arc::clone(runtime));
        is_whole = copy_entries(original, &state, first, &Wal::open(&env, dir, &owner, None)?)?;
        let Some(image) = image.filter(|_| is_whole) else { return Ok(()) };
        let meta = image.meta().clone();
        snapshots::write_to_backup(&*env.fs, dir, &meta, image, &env.log_traffic).map(drop)
    })?;
    Ok(is_whole)
}

fn copy_entries(
    original: &dyn Original,
    state: &LogState,
    mut read: Option<Vec<Entry>>,
    wal: &Wal,
) -> Result<bool, StorageError> {
    let write = |entries: Entries, hard_state: Option<HardState>| {
        wal.write(&Write { id: WriteId(0), reset: None, compact: None, entries, hard_state })
    };
    let is_unchanged = |entries: &Vec<Entry>| {
        !entries.is_empty() && entries.iter().all(|entry| state.terms.contains(entry.id))
    };
    while wal.last_index() < state.terms.last().index {
        match read.filter(is_unchanged) {
            Some(entries) => write(entries.into(), None)?,
            None => return Ok(false),
        }
        read = original.entries(wal.last_index().next(), state.terms.last().index, STEP_BYTES)?;
    }
    write(Entries::new(), Some(state.hard_state)).map(|()| true)
}
