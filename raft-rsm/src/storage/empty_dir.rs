//! The directory of a node that starts automatically and has no data yet.
//!
//! The node stores its incarnation in a hidden file before it announces the incarnation to the other nodes,
//! so that the incarnation survives a crash. A cluster's first configuration records the incarnation that
//! each node has announced. A node with another incarnation does not count as that voter. Suppose that a node
//! generated a new incarnation after each crash. If two of three nodes crashed during the founding, the
//! cluster would be left without a majority.

use std::io;
use std::path::Path;

use raft_core::{Configuration, Incarnation};

use super::consent::INIT;
use super::data_dir::{has_node_files, refuse_foreign, take_lock};
use super::fs::{FileSystem, Lock, empty_if_missing, read_up_to, write_atomically};
use super::{Env, FileStorage, StorageError};
use crate::runtime::Job;
use crate::witness;

/// The name of the file that stores the incarnation. The file holds the incarnation twice, so that an
/// incomplete write can be detected. It also holds the node id, so that a different node that starts on a
/// copy of the directory ignores the file, and generates its own incarnation.
const INCARNATION: &str = ".incarnation";

/// A locked directory without data.
pub(crate) struct EmptyDir {
    pub(crate) incarnation: Incarnation,
    lock: Box<dyn Lock>,
}

impl EmptyDir {
    /// Opens a directory, which must exist. Returns `None` if it holds data.
    pub(crate) async fn open(env: &Env) -> Result<Option<EmptyDir>, StorageError> {
        let work = |env: &Env| {
            let fs = &*env.fs;
            let dir = &env.options.dir;
            match refuse_foreign(fs, dir) {
                Ok(()) => {}
                Err(StorageError::Refused { .. } | StorageError::Unsuitable { .. })
                    if fs.list(dir).is_ok_and(|names| has_node_files(&names)) =>
                {
                    return forget(fs, dir).map(|()| None);
                }
                Err(StorageError::Io { source, .. })
                    if source.kind() == io::ErrorKind::NotFound =>
                {
                    let problem = "the directory does not exist; check the path, or create it. An \
                        automatic start creates none, so that a mistyped path cannot replace a node";
                    return Err(StorageError::refused(dir, problem));
                }
                Err(error) => return Err(error),
            }
            let lock = take_lock(fs, dir)?;
            Ok(Some(EmptyDir { incarnation: keep_incarnation(env)?, lock }))
        };
        env.run(Job::OpenStorage, work).await
    }

    /// Creates the data directory with the stored incarnation: see [`FileStorage::create`].
    pub(crate) async fn create(
        self,
        env: &Env,
        configuration: Configuration,
    ) -> Result<FileStorage, StorageError> {
        drop(self.lock);
        let storage = FileStorage::create_as(env, Some(self.incarnation), configuration).await?;
        env.run(Job::OpenStorage, |env| forget(&*env.fs, &env.options.dir)).await?;
        Ok(storage)
    }
}

/// Returns the incarnation that is stored in the directory, which must be locked. If there is none, generates
/// a random one and stores it.
pub(super) fn keep_incarnation(env: &Env) -> Result<Incarnation, StorageError> {
    let Env { fs, options, .. } = env;
    let path = options.dir.join(INCARNATION);
    let drawn = env.new_incarnation();
    let text_of = |it: Incarnation| format!("{it} {it} {}\n", options.node);
    let mut text = text_of(drawn).into_bytes();
    let read = fs.open(&path).and_then(|file| read_up_to(&*file, &mut text, 0));
    let len = empty_if_missing(read).map_err(StorageError::io("read", &path))?;
    let digits = text.get(..16).and_then(|digits| str::from_utf8(digits).ok());
    let stored = digits.and_then(|digits| u64::from_str_radix(digits, 16).ok()).map(Incarnation);
    let stored = stored.filter(|stored| text.get(..len) == Some(text_of(*stored).as_bytes()));
    // The operator may have corrected the node's role since.
    let has_role = |it: &Incarnation| witness::is_witness_incarnation(*it) == env.is_witness;
    let incarnation = stored.filter(has_role).unwrap_or(drawn);
    // Even a stored incarnation is written again, because the earlier process may have failed to sync it.
    write_atomically(&**fs, &options.dir, INCARNATION, text_of(incarnation).as_bytes())?;
    Ok(incarnation)
}

/// Removes the hidden files once the directory has data. Suppose that they stayed, and an operator
/// emptied the directory with `rm -r DIR/*`, which skips hidden files. The node would then return with its
/// old incarnation, but without its votes.
pub(crate) fn forget(fs: &dyn FileSystem, dir: &Path) -> Result<(), StorageError> {
    let names = empty_if_missing(fs.list(dir)).map_err(StorageError::io("list", dir))?;
    for name in names.iter().filter(|name| [INCARNATION, INIT].contains(&name.as_str())) {
        let path = dir.join(name);
        fs.remove(&path).map_err(StorageError::io("remove", &path))?;
        fs.sync_dir(dir).map_err(StorageError::io("sync", dir))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use raft_core::{EntryId, LogIndex, Member, NodeId, Term};

    use super::*;
    use crate::runtime::ThreadRuntime;
    use crate::storage::FileStorageOptions;
    use crate::storage::fs::StdFileSystem;
    use crate::{ClusterId, Storage, block_on};

    fn env(options: &FileStorageOptions) -> Env {
        let fs = Arc::new(StdFileSystem);
        let runtime = Arc::new(ThreadRuntime::new());
        Env::new(options.clone(), fs, runtime)
    }

    fn open(options: &FileStorageOptions) -> EmptyDir {
        block_on(EmptyDir::open(&env(options))).unwrap().unwrap()
    }

    #[test]
    fn incarnation_survives_a_restart_of_the_same_node_only() {
        let dir = tempfile::tempdir().unwrap();
        let incarnation =
            |id| open(&FileStorageOptions::new(dir.path(), None, NodeId(id))).incarnation;
        let first = incarnation(1);
        assert_eq!(incarnation(1), first);
        assert_ne!(incarnation(2), first);
    }

    #[test]
    fn missing_directory_and_stray_file_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("node.log"), "").unwrap();
        for (name, words) in [("absent", "does not exist"), ("", "it holds \"node.log\"")] {
            let options = FileStorageOptions::new(dir.path().join(name), None, NodeId(1));
            let error = block_on(EmptyDir::open(&env(&options))).err().unwrap();
            assert!(error.to_string().contains(words), "{error}");
        }
    }

    #[test]
    fn first_configuration_is_also_the_first_entry() {
        let dir = tempfile::tempdir().unwrap();
        let options = FileStorageOptions::new(dir.path(), ClusterId(7), NodeId(1));
        let empty = open(&options);
        let own = Member::of_incarnation(NodeId(1), empty.incarnation, "h:1");
        let first = Configuration::of_members([own], [], []);
        let storage = block_on(empty.create(&env(&options), first.clone())).unwrap();
        let restored = block_on(storage.load()).unwrap();
        assert_eq!(restored.terms.last(), EntryId::new(Term(1), LogIndex(1)));
        assert_eq!(restored.hard_state.term, Term(1));
        assert_eq!(restored.configurations, [(LogIndex(1), first)]);
    }
}
