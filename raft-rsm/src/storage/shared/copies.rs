//! A backup of a group is an ordinary data directory. This file converts in both directions, and all its
//! functions block.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use raft_core::{Entries, Entry, HardState, LogIndex, Write, WriteId};

use super::super::backup::{IN_DATABASE, Source};
use super::super::data_dir::{
    DataDir, IDENTITY, LOCK, LOG, Owner, SNAPSHOTS, SYNC_MARKER, create_dirs,
};
use super::super::fs::empty_if_missing;
use super::super::inspection::{ATTEMPTS_MAX, changes_too_fast};
use super::super::log_state::LogState;
use super::super::snapshots::{self, ImageWriter};
use super::super::wal::Wal;
use super::super::{Env, FileStorageOptions, Inspection, SnapshotReader, StorageError};
use super::GroupStorage;
use super::index::{Log, base};
use super::record::{Change, Sections};
use crate::codec::image::STUB_BYTES;
use crate::sync::OnDrop;

/// Entries are copied in steps of about this size.
const STEP_BYTES: usize = 4 * 1024 * 1024;

/// The beginning of the name of a folder, beside those of the groups, in which a backup is prepared.
pub(crate) const EXPORT: &str = "backup-";

impl GroupStorage {
    /// Opens a copy of the replica. Its files vanish with the result.
    pub(crate) fn export(&self) -> Result<Source, StorageError> {
        let Env { fs, runtime, .. } = &self.log.env;
        let image_bytes = self.open_image()?.map_or(0, |image| image.len_bytes());
        let bytes = image_bytes.saturating_add(self.with(|group, _| group.log_bytes())?);
        let of_others = self.log.exporting_bytes.fetch_add(bytes, Ordering::Relaxed);
        let _reserved = OnDrop(|| _ = self.log.exporting_bytes.fetch_sub(bytes, Ordering::Relaxed));
        if bytes.saturating_add(of_others) >= self.log.usage().room_bytes {
            let problem = format!(
                "a backup needs room for {bytes} bytes on the disk of the host; free some space, or take \
                 fewer backups at a time"
            );
            return Err(StorageError::refused(&self.dir(), problem));
        }
        for _ in 0..ATTEMPTS_MAX {
            let dir = self.log.groups_dir().join(format!("{EXPORT}{:016x}", runtime.random()));
            create_dirs(&**fs, &dir)?;
            let mut opened = self
                .write_copy(&dir)
                .and_then(|is_whole| is_whole.then(|| Source::open(fs, &dir)).transpose());
            match &mut opened {
                // Windows may refuse to remove a folder with open files. After a crash, the next
                // start removes it.
                Ok(Some(source)) if cfg!(windows) => source.remove_on_drop(Arc::clone(fs)),
                Ok(_) | Err(_) => fs.remove_all(&dir).map_err(StorageError::io("remove", &dir))?,
            }
            if let Some(source) = opened? {
                return Ok(source);
            }
        }
        Err(changes_too_fast(&self.dir()))
    }

    /// Returns `false` if the replica has compacted or replaced entries in the meantime.
    pub(super) fn write_copy(&self, dir: &Path) -> Result<bool, StorageError> {
        let Env { fs, runtime, .. } = &self.log.env;
        // In this order, the snapshot reaches at least to the start of the log.
        let Log { identity, former, state, lost } = self.with(|_, log| log.clone())?;
        // A busy group on a large host compacts its short log faster than the files below are created.
        let first =
            self.read_now(state.start.last.index.next(), state.terms.last().index, STEP_BYTES)?;
        let image = self.open_image()?;
        if image.as_ref().is_some_and(|image| image.len_bytes() == STUB_BYTES) {
            return Err(StorageError::refused(&self.dir(), IN_DATABASE));
        }
        let (owner, mut is_whole) = (Owner { former, lost, ..Owner::of(identity) }, false);
        DataDir::write_files(&**fs, dir, &owner, |dir| {
            let mut empty = LogState::first_start(Default::default());
            empty.reset(&state.start);
            Wal::create(&**fs, &**runtime, &dir.join(LOG), &identity, &empty)?;
            let options = FileStorageOptions::new(dir, identity.cluster, identity.node);
            // The source keeps each file open.
            let options =
                FileStorageOptions { segment_bytes: u64::MAX, preallocate_bytes: 0, ..options };
            let env = Env::new(options, Arc::clone(fs), Arc::clone(runtime));
            is_whole = self.copy_entries(&state, first, &Wal::open(&env, dir, &owner, None)?)?;
            image.filter(|_| is_whole).map_or(Ok(()), |image| self.copy_image(image, dir))
        })?;
        Ok(is_whole)
    }

    fn copy_entries(
        &self,
        state: &LogState,
        mut read: Option<Vec<Entry>>,
        wal: &Wal,
    ) -> Result<bool, StorageError> {
        let write = |entries: Entries, hard_state: Option<HardState>| {
            wal.write(&Write { id: WriteId(0), reset: None, compact: None, entries, hard_state })
        };
        while wal.last_index() < state.terms.last().index {
            match read.filter(|entries| entries.iter().all(|it| state.terms.contains(it.id))) {
                Some(entries) => write(entries.into(), None)?,
                None => return Ok(false),
            }
            read = self.read_now(wal.last_index().next(), state.terms.last().index, STEP_BYTES)?;
        }
        write(Entries::new(), Some(state.hard_state)).map(|()| true)
    }

    fn copy_image(
        &self,
        mut image: Box<dyn SnapshotReader>,
        dir: &Path,
    ) -> Result<(), StorageError> {
        let path = dir.join(SNAPSHOTS).join(snapshots::name(image.meta().last));
        let file = self.log.env.fs.create(&path).map_err(StorageError::io("create", &path))?;
        let mut copy = ImageWriter::new(file, false);
        io::copy(&mut image, &mut copy).map_err(StorageError::io("write", &path))?;
        copy.finish(&path, image.meta())
    }

    /// Makes the data directory in the folder of the group its replica. The snapshot and the database
    /// stay in their files. The last change is the base, so a crash leaves a whole replica or none.
    pub(crate) fn import(&self, label: &[u8]) -> Result<(), StorageError> {
        let clear = || Sections::default().with(self.lease.group, Change::Clear);
        self.log.write_now(clear(), &self.lease)?;
        // Otherwise the entries that have filled the disk would count as live until the next start.
        self.write_imported(label).inspect_err(|_| drop(self.log.submit(clear(), None, true)))
    }

    fn write_imported(&self, label: &[u8]) -> Result<(), StorageError> {
        let (fs, group, dir) = (&self.log.env.fs, self.lease.group, self.dir());
        let mut found = Inspection::within(fs, &dir)?;
        found.damage.take().map_or(Ok(()), Err)?;
        let restored = found.state.take().ok_or(StorageError::Stopped)?;
        let (state, snapshot) = LogState::of(restored);
        let mut next = state.start.last.index.next();
        while let Some(entries) = found.entries(next, LogIndex(u64::MAX), STEP_BYTES)? {
            let sections =
                Sections::default().with_entries(group, Change::Entries(next), &entries)?;
            self.log.write_now(sections, &self.lease)?;
            next = LogIndex(next.0.saturating_add(entries.len() as u64));
        }
        let former = std::mem::take(&mut found.owner.former);
        let log = Log { identity: found.identity, former, state, lost: None };
        let mut sections = Sections::default().with(group, base(label, Some(&log)));
        if let Some(meta) = snapshot {
            sections = sections.with(group, Change::Snapshot(meta));
        }
        self.log.write_now(sections, &self.lease)?;
        // On Windows, a folder with an open file may be impossible to remove.
        drop(found);
        // The replica exists now, so a failure only leaves unused files.
        let remove = |name| empty_if_missing(fs.remove(&dir.join(name)));
        let removed = [IDENTITY, SYNC_MARKER, LOCK].into_iter().try_for_each(remove);
        if let Err(error) = removed.and_then(|()| fs.remove_all(&dir.join(LOG))) {
            tracing::warn!(%group, %error, "cannot remove the log of a restored backup");
        }
        Ok(())
    }
}
