//! The file `birth-time`, by which a node or a host notices that its files are a copy.
//!
//! On Linux, no tool can copy the time at which a file was created. A move within a file system, a remount and a snapshot of
//! the whole disk keep it. So if the stored time differs, the data may be old, and the replicas are *suspect*: they
//! start with [`crate::Options::verify_start`]. The file stores its own time, and that of `synced`, which changes
//! with each write, so that even `rsync` replaces it.
//!
//! Invariant: the file lists each suspect group after the times, or has no times. So a restart does not skip the
//! verification. A replica that has forgotten entries is suspect too. The file is overwritten in place, so a crash can
//! leave it unreadable, which counts as a copy, but never missing.
//!
//! A missing or empty file raises no suspicion, because old data lacks it. Deleting it is the operator's way out.
//!
//! ```text
//! 51a7e0c39d246b18 1767225600123456789 1767225600012345678
//! checksum 0123abcd
//! ```

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::UNIX_EPOCH;

use raft_core::Incarnation;

use super::StorageError;
use super::data_dir::SYNC_MARKER;
use super::fs::{FileSystem, empty_if_missing, open_or_create, read_file};
use super::service_name::{parse, render};
use crate::identity::GroupId;
use crate::sync::lock;
use crate::with_causes;

pub(super) const BIRTH_TIME: &str = "birth-time";

/// Stands in the place of the times if all replicas are suspect.
const SUSPECT: &str = "suspect";

/// Stands in the place of a time if the file system has none.
const UNKNOWN: &str = "unknown";

/// Beyond this number, all groups of a host count as suspect at its next start.
const LISTED_MAX: usize = 16;

const FILE_BYTES_MAX: u64 = 512;

/// The meaning of the file's contents. A file of another incarnation counts as missing.
#[derive(Debug, Default, PartialEq, Eq)]
enum Found {
    #[default]
    Nothing,
    Suspects(Vec<GroupId>),
    /// A time differs, the file is unreadable, or there were too many suspects.
    Copy,
}

#[derive(Debug)]
pub(crate) struct BirthTime {
    fs: Arc<dyn FileSystem>,
    dir: PathBuf,
    incarnation: Incarnation,
    /// The groups of the suspect replicas. A single node counts as group 0.
    suspects: Mutex<BTreeSet<GroupId>>,
    /// The contents at the last read or write. [`BirthTime::store`] holds this lock while it writes.
    stored: Mutex<Found>,
    /// Whether this start is suspect as a whole, so that even a group may be missing.
    pub(crate) is_copy: bool,
}

impl BirthTime {
    /// Reads the file in the locked directory `dir`, and creates it if necessary. The call blocks.
    pub(crate) fn open(
        fs: Arc<dyn FileSystem>,
        dir: PathBuf,
        incarnation: Incarnation,
        groups: Vec<GroupId>,
    ) -> Arc<BirthTime> {
        let (suspects, stored) = Default::default();
        let mut file = BirthTime { fs, dir, incarnation, suspects, stored, is_copy: false };
        let found = file.read();
        match &found {
            Found::Nothing => {}
            Found::Suspects(listed) => {
                lock(&file.suspects).extend(listed.iter().filter(|it| groups.contains(it)));
            }
            Found::Copy => {
                tracing::warn!(dir = %file.dir.display(), "the files seem to be a copy, so all members must verify this start");
                file.is_copy = true;
                lock(&file.suspects).extend(groups);
            }
        }
        *lock(&file.stored) = found;
        file.store();
        Arc::new(file)
    }

    pub(crate) fn path(&self) -> PathBuf {
        self.dir.join(BIRTH_TIME)
    }

    pub(crate) fn suspects(&self, group: GroupId) -> bool {
        lock(&self.suspects).contains(&group)
    }

    /// Returns whether [`BirthTime::store`] must follow.
    pub(crate) fn set_suspect(&self, group: GroupId, is_suspect: bool) -> bool {
        let mut suspects = lock(&self.suspects);
        let has_changed = if is_suspect { suspects.insert(group) } else { suspects.remove(&group) };
        has_changed && suspects.len() <= LISTED_MAX + 1
    }

    /// Brings the file up to date. The call blocks. A failure is only logged, because a node must run on a full disk.
    pub(crate) fn store(&self) {
        let mut stored = lock(&self.stored);
        let listed = Vec::from_iter(lock(&self.suspects).iter().copied().take(LISTED_MAX + 1));
        let wanted = if listed.len() > LISTED_MAX { Found::Copy } else { Found::Suspects(listed) };
        if std::mem::replace(&mut *stored, wanted) != *stored
            && let Err(error) = self.write(&stored)
        {
            *stored = Found::Nothing;
            let error = with_causes(&StorageError::io("write", &self.path())(error));
            tracing::warn!(%error, "a start on an old copy of the files may go unnoticed");
        }
    }

    fn times(&self) -> [String; 2] {
        [BIRTH_TIME, SYNC_MARKER].map(|name| {
            let time = self.fs.birth_time(&self.dir.join(name));
            let time = time.and_then(|it| it.duration_since(UNIX_EPOCH).ok());
            time.map_or_else(|| UNKNOWN.to_owned(), |it| it.as_nanos().to_string())
        })
    }

    fn read(&self) -> Found {
        let text = match empty_if_missing(read_file(&*self.fs, &self.path(), FILE_BYTES_MAX)) {
            Ok(bytes) if bytes.is_empty() => return Found::Nothing,
            read => read.ok().and_then(|bytes| parse(&bytes)).unwrap_or_default(),
        };
        let fits = |(old, new): (&&str, String)| *old == new || *old == UNKNOWN || new == UNKNOWN;
        match &Vec::from_iter(text.split(' '))[..] {
            [owner, _, ..] if *owner != self.incarnation.to_string() => Found::Nothing,
            [_, own, marker, groups @ ..]
                if [own, marker].into_iter().zip(self.times()).all(fits) =>
            {
                Found::Suspects(groups.iter().flat_map(|it| it.parse()).map(GroupId).collect())
            }
            [..] => Found::Copy,
        }
    }

    fn write(&self, wanted: &Found) -> std::io::Result<()> {
        let file = open_or_create(&*self.fs, &self.path())?;
        let facts = match wanted {
            Found::Suspects(groups) => {
                groups.iter().fold(self.times().join(" "), |text, it| format!("{text} {it}"))
            }
            Found::Nothing | Found::Copy => SUSPECT.to_owned(),
        };
        let text = render(&format!("{} {facts}", self.incarnation));
        file.write_at(text.as_bytes(), 0)?;
        file.set_len(text.len() as u64)?;
        file.sync()?;
        self.fs.sync_dir(&self.dir)
    }
}
