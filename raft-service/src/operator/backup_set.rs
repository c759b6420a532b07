//! A directory with the backups of several groups. Each backup is in a folder named after its group's id.
//!
//! The file `groups` lists the ids, one in each line. That file is written last. Otherwise an interrupted
//! backup would look complete, and a restore could silently miss groups. The file `destroyed` lists the ids of the
//! destroyed groups in the same way, if there are any.
//!
//! A backup locks the directory. Otherwise two commands could each take the other's folders for those of an
//! interrupted run, and both would succeed with a mixture of their copies.

use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};

use raft_rsm::ClusterId;
use raft_rsm::host::GroupId;
use raft_rsm::storage::Inspection;
use raft_rsm::storage::fs::{FileSystem, Lock, StdFileSystem};

use crate::failure::Failure;

pub(crate) const NO_UNTIL: &str =
    "--until does not work for the groups of hosts; restore an earlier backup as a whole";

pub(super) const INDEX: &str = "groups";
const DESTROYED: &str = "destroyed";
/// The maximum size of a list of groups. It suffices for 50 million ids.
const LIST_BYTES_MAX: u64 = 1 << 30;
/// The backup of a single node locks a file of the same name, so it cannot run in the directory either.
pub(super) const LOCK: &str = "lock";

pub(crate) struct BackupSet {
    dir: PathBuf,
    /// Held while this process writes the set.
    _lock: Option<Box<dyn Lock>>,
}

impl BackupSet {
    pub(crate) fn at(dir: &Path) -> BackupSet {
        BackupSet { dir: dir.to_owned(), _lock: None }
    }

    /// Returns `None` unless `dir` holds a set, which may be incomplete.
    pub(super) fn find(dir: &Path) -> Option<BackupSet> {
        let set = BackupSet::at(dir);
        let is_begun = || {
            dir.join(LOCK).exists() && set.refuse_other_files().is_ok() && !set.folders().is_empty()
        };
        // A node's directory may have a file of the user with the same name as the index.
        let is_set = !dir.join("identity").exists() && (set.is_complete() || is_begun());
        is_set.then_some(set)
    }

    pub(super) fn is_complete(&self) -> bool {
        self.dir.join(INDEX).is_file()
    }

    /// Returns the groups that have a folder, in ascending order.
    pub(super) fn folders(&self) -> Vec<GroupId> {
        let entries = std::fs::read_dir(&self.dir).into_iter().flatten().flatten();
        let mut ids = Vec::from_iter(
            entries.filter_map(|it| it.file_name().to_str()?.parse().ok().map(GroupId)),
        );
        ids.sort_unstable();
        ids
    }

    /// Like [`BackupSet::at`], but for writing a backup. Fails unless the directory is absent, is empty, or
    /// holds an interrupted backup. Creates the directory, and locks it until the set is dropped.
    pub(crate) fn begin(dir: &Path) -> Result<BackupSet, Failure> {
        if dir.to_string_lossy().contains("://") {
            return Err(Failure::environment(format!(
                "{}: the backups of several groups need a local directory; copy it to the object store with \
                 the tools of that store",
                dir.display()
            )));
        }
        let set = BackupSet::at(dir);
        set.refuse_other_files()?;
        let lock = create_durably(dir).and_then(|()| StdFileSystem.lock(&dir.join(LOCK)));
        let Some(lock) = lock.map_err(|error| set.failed(&error))? else {
            return Err(Failure::environment(format!(
                "another program is writing to {}; choose a new directory",
                dir.display()
            )));
        };
        // Another backup may have ended between the first check and the lock.
        set.refuse_other_files()?;
        // The dot leads through a symbolic link. If the directory belongs to another user, this fails, and the
        // folders of the groups still protect the data.
        let _ = StdFileSystem.make_private(&dir.join("."));
        Ok(BackupSet { _lock: Some(lock), ..set })
    }

    fn refuse_other_files(&self) -> Result<(), Failure> {
        let names = match std::fs::read_dir(&self.dir) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            listed => listed.map_err(|error| self.failed(&error))?,
        };
        for entry in names {
            let name = entry.map_err(|error| self.failed(&error))?.file_name();
            let name = name.to_string_lossy();
            let is_clutter = name.starts_with('.') || name == "lost+found" || name == LOCK;
            if name.parse::<u64>().is_err() && !is_clutter && name != DESTROYED {
                let dir = self.dir.display();
                return Err(Failure::environment(format!(
                    "{dir} holds {name:?} already; choose a new directory"
                )));
            }
        }
        Ok(())
    }

    pub(crate) fn folder(&self, id: GroupId) -> PathBuf {
        self.dir.join(id.to_string())
    }

    /// Returns the intact backup of this group that an interrupted run has left. This function blocks.
    pub(crate) fn copy_of(&self, cluster: ClusterId, id: GroupId) -> Option<Inspection> {
        let found = Inspection::of(&self.folder(id)).ok().filter(|it| it.damage.is_none());
        found.filter(|it| it.group.as_ref().is_some_and(|it| it.cluster == cluster && it.id == id))
    }

    /// Deletes the copies of `groups` that this run or an interrupted one has made.
    pub(crate) fn discard(&self, cluster: ClusterId, groups: &[GroupId]) -> Result<(), Failure> {
        let mut copies = groups.iter().copied().filter(|id| self.copy_of(cluster, *id).is_some());
        copies
            .try_for_each(|id| std::fs::remove_dir_all(self.folder(id)))
            .map_err(|error| self.failed(&error))
    }

    pub(crate) fn complete(
        &self,
        groups: &[GroupId],
        destroyed: &[GroupId],
    ) -> Result<(), Failure> {
        if !destroyed.is_empty() || self.dir.join(DESTROYED).exists() {
            self.write_ids(DESTROYED, destroyed)?;
        }
        self.write_ids(INDEX, groups)
    }

    fn write_ids(&self, name: &str, groups: &[GroupId]) -> Result<(), Failure> {
        let text = String::from_iter(groups.iter().map(|id| format!("{id}\n")));
        let write = || {
            let mut file = tempfile::NamedTempFile::new_in(&self.dir)?;
            file.write_all(text.as_bytes())?;
            file.as_file().sync_all()?;
            file.persist(self.dir.join(name))?;
            StdFileSystem.sync_dir(&self.dir)
        };
        write().map_err(|error| self.failed(&error))
    }

    /// Returns the groups of a complete set.
    pub(crate) fn groups(&self) -> Result<Vec<GroupId>, Failure> {
        self.read_ids(INDEX)
    }

    pub(crate) fn destroyed(&self) -> Result<Vec<GroupId>, Failure> {
        match self.dir.join(DESTROYED).try_exists() {
            Ok(false) => Ok(Vec::new()),
            Ok(true) | Err(_) => self.read_ids(DESTROYED),
        }
    }

    fn read_ids(&self, name: &str) -> Result<Vec<GroupId>, Failure> {
        let path = self.dir.join(name);
        let text = crate::text::read_file(&path, LIST_BYTES_MAX).map_err(|error| {
            Failure::environment(format!(
                "cannot read {}: {error}; check --from, and that its backup has succeeded; to restore a part, \
                 name the groups instead of --all",
                path.display()
            ))
        })?;
        let lines = text.lines().map(str::trim);
        let parse = |line: &str| {
            let wrong = || format!("{} has {line:?}, which is no id of a group", path.display());
            line.parse().map(GroupId).map_err(|_| Failure::environment(wrong()))
        };
        lines.filter(|line| !line.is_empty()).map(parse).collect()
    }

    fn failed(&self, error: &io::Error) -> Failure {
        Failure::environment(format!("cannot write to {}: {error}", self.dir.display()))
    }
}

/// Creates `dir` and its missing parents, which only their owner can read. Returns the new directories.
pub(super) fn create_private(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let dir = std::path::absolute(dir)?;
    let missing = Vec::from_iter(dir.ancestors().take_while(|it| !it.is_dir()).map(Path::to_owned));
    for new in missing.iter().rev() {
        // Another process may create the directory at the same time.
        StdFileSystem.create_dir(new).or_else(|error| new.is_dir().ok_or(error))?;
    }
    Ok(missing)
}

/// Like [`create_private`], but also makes the new directories durable.
fn create_durably(dir: &Path) -> io::Result<()> {
    for parent in create_private(dir)?.iter().filter_map(|new| new.parent()) {
        // This fails if the user may write to the parent but not read it, which must not prevent a backup.
        let _ = StdFileSystem.sync_dir(parent);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_backup_of_a_set_is_refused_while_the_first_runs() {
        let dir = tempfile::tempdir().unwrap();
        let to = dir.path().join("new/set");
        let _first = BackupSet::begin(&to).unwrap();
        let refusal = BackupSet::begin(&to).err().unwrap().to_string();
        assert!(refusal.contains("another program is writing"), "{refusal}");
    }

    #[test]
    fn set_is_complete_only_with_its_index() {
        let dir = tempfile::tempdir().unwrap();
        // An interrupted backup has left these.
        std::fs::create_dir(dir.path().join("7")).unwrap();
        std::fs::write(dir.path().join(LOCK), "").unwrap();
        let set = BackupSet::begin(dir.path()).unwrap();
        assert!(set.groups().is_err());
        set.complete(&[7, 9].map(GroupId), &[GroupId(8)]).unwrap();
        assert_eq!(set.destroyed().unwrap(), [GroupId(8)]);
        assert!(set.refuse_other_files().is_err());
        assert_eq!(set.groups().unwrap(), [7, 9].map(GroupId));
        for bytes in crate::text::with_marks("7\r\n\r\n9") {
            std::fs::write(dir.path().join(INDEX), bytes).unwrap();
            assert_eq!(set.groups().unwrap(), [7, 9].map(GroupId));
        }
    }
}
