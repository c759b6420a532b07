//! A directory with the backups of several groups. Each backup is in a folder named after its group's id.
//!
//! The file `groups` lists the ids, one in each line. That file is written last. Otherwise an interrupted
//! backup would look complete, and a restore could silently miss groups.

use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};

use raft_rsm::ClusterId;
use raft_rsm::host::GroupId;
use raft_rsm::storage::Inspection;
use raft_rsm::storage::fs::{FileSystem, StdFileSystem};

use crate::failure::Failure;

const INDEX: &str = "groups";

pub(crate) struct BackupSet(PathBuf);

impl BackupSet {
    pub(crate) fn at(dir: &Path) -> Result<BackupSet, Failure> {
        if dir.to_string_lossy().contains("://") {
            return Err(Failure::environment(format!(
                "{}: the backups of several groups need a local directory; copy it to or from the object store \
                 with the tools of that store",
                dir.display()
            )));
        }
        Ok(BackupSet(dir.to_owned()))
    }

    /// Returns `None` unless `dir` holds a complete set.
    pub(super) fn find(dir: &Path) -> Option<BackupSet> {
        // A node's directory may have a file of the user with the same name as the index.
        let is_set = dir.join(INDEX).is_file() && !dir.join("identity").exists();
        is_set.then(|| BackupSet(dir.to_owned()))
    }

    /// Like [`BackupSet::at`], but for writing a backup. Fails unless the directory is absent, is empty, or
    /// holds an interrupted backup.
    pub(crate) fn begin(dir: &Path) -> Result<BackupSet, Failure> {
        let set = BackupSet::at(dir)?;
        let names = match std::fs::read_dir(dir) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(set),
            listed => listed.map_err(|error| set.failed(&error))?,
        };
        for entry in names {
            let name = entry.map_err(|error| set.failed(&error))?.file_name();
            let name = name.to_string_lossy();
            if name.parse::<u64>().is_err() && !name.starts_with('.') && name != "lost+found" {
                let dir = dir.display();
                return Err(Failure::environment(format!(
                    "{dir} holds {name:?} already; choose a new directory"
                )));
            }
        }
        Ok(set)
    }

    pub(crate) fn folder(&self, id: GroupId) -> PathBuf {
        self.0.join(id.to_string())
    }

    /// Returns whether the directory already has an intact backup of this group, from an earlier run that
    /// was interrupted. This function blocks.
    pub(crate) fn has(&self, cluster: ClusterId, id: GroupId) -> bool {
        let found = Inspection::of(&self.folder(id)).ok().filter(|it| it.damage.is_none());
        found.and_then(|it| it.group).is_some_and(|it| it.cluster == cluster && it.id == id)
    }

    pub(crate) fn complete(&self, groups: &[GroupId]) -> Result<(), Failure> {
        let text = String::from_iter(groups.iter().map(|id| format!("{id}\n")));
        let write = || {
            std::fs::create_dir_all(&self.0)?;
            let mut file = tempfile::NamedTempFile::new_in(&self.0)?;
            file.write_all(text.as_bytes())?;
            file.as_file().sync_all()?;
            file.persist(self.0.join(INDEX))?;
            StdFileSystem.sync_dir(&self.0)
        };
        write().map_err(|error| self.failed(&error))
    }

    /// Returns the groups of a complete set.
    pub(crate) fn groups(&self) -> Result<Vec<GroupId>, Failure> {
        let path = self.0.join(INDEX);
        let text = std::fs::read_to_string(&path).map_err(|error| {
            Failure::environment(format!(
                "cannot read {}: {error}; check --from, and that its backup has succeeded; to restore a part, \
                 name the groups instead of --all",
                path.display()
            ))
        })?;
        let lines = text.trim_start_matches('\u{feff}').lines().map(str::trim);
        let parse = |line: &str| {
            let wrong = || format!("{} has {line:?}, which is no id of a group", path.display());
            line.parse().map(GroupId).map_err(|_| Failure::environment(wrong()))
        };
        lines.filter(|line| !line.is_empty()).map(parse).collect()
    }

    fn failed(&self, error: &io::Error) -> Failure {
        Failure::environment(format!("cannot write to {}: {error}", self.0.display()))
    }
}

#[test]
fn set_is_complete_only_with_its_index() {
    let dir = tempfile::tempdir().unwrap();
    let set = BackupSet::begin(dir.path()).unwrap();
    std::fs::create_dir(set.folder(GroupId(7))).unwrap();
    assert!(set.groups().is_err() && BackupSet::begin(dir.path()).is_ok());
    set.complete(&[7, 9].map(GroupId)).unwrap();
    assert!(BackupSet::begin(dir.path()).is_err());
    assert_eq!(set.groups().unwrap(), [7, 9].map(GroupId));
    std::fs::write(dir.path().join(INDEX), "\u{feff}7\r\n\r\n9").unwrap();
    assert_eq!(set.groups().unwrap(), [7, 9].map(GroupId));
}
