//! Lying disks: they report changes as durable although a crash can still undo them. Raft does not
//! tolerate such disks, so the checkers must notice the lost changes.

use std::collections::BTreeMap;
use std::path::PathBuf;

use super::State;
use super::directory::{Directory, Names, Node};
use super::inode::Inode;

/// With [`Lie::AcknowledgesBeforeDurable`], a change becomes durable after this many further syncs
/// of the same file.
const CACHED_SYNCS_MAX: usize = 64;

/// A way in which a disk breaks its promises.
///
/// With `AcknowledgesBeforeDurable` and `ForgetsSynced`, the node must still be able to start after a power
/// loss, so only the end of its log may be lost. To ensure this, syncs of directories and the first sync of
/// each file are honest. The first sync of a file also makes all falsely reported changes of the other files
/// durable. So when the log continues in a new file, the earlier files are complete.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Lie {
    /// The changes of a sync become durable only 64 syncs later. A power loss before that can undo
    /// them: for each file, it undoes a random number of the latest syncs.
    AcknowledgesBeforeDurable,
    /// A power loss undoes the last `syncs` syncs of each file.
    ForgetsSynced {
        /// The number of syncs that are undone.
        syncs: usize,
    },
    /// Whenever the process ends, the whole disk returns to the state that was durable at an
    /// earlier sync, at most `syncs` syncs ago.
    FallsBack {
        /// The maximum number of syncs that are undone.
        syncs: u32,
    },
}

/// The state of a lying disk.
#[derive(Debug)]
pub(super) struct LieState {
    pub(super) lie: Lie,
    syncs: u32,
    /// The state to which the disk returns when the process ends.
    pub(super) image: Option<Image>,
}

/// The content of a disk at one time.
#[derive(Clone, Debug)]
pub(crate) struct Image {
    inodes: BTreeMap<u64, Vec<u8>>,
    directories: BTreeMap<PathBuf, Names>,
}

impl LieState {
    pub(super) fn new(lie: Lie) -> LieState {
        LieState { lie, syncs: 0, image: None }
    }
}

impl State {
    /// Syncs a file. A lying disk reports all changes as durable, but its [`Lie`] can still undo
    /// some.
    pub(super) fn sync(&mut self, inode: u64) {
        let lie = self.telling.as_ref().map(|telling| telling.lie);
        let Some(file) = self.inodes.get_mut(&inode) else { return };
        let syncs_max = match lie {
            None => return file.sync(),
            Some(Lie::FallsBack { syncs }) => {
                file.sync();
                return self.renew_image(syncs);
            }
            Some(Lie::AcknowledgesBeforeDurable) => CACHED_SYNCS_MAX,
            Some(Lie::ForgetsSynced { syncs }) => syncs,
        };
        if file.was_synced {
            return file.acknowledge(syncs_max);
        }
        file.sync();
        self.inodes.values_mut().for_each(Inode::write_back);
    }

    fn renew_image(&mut self, every_syncs: u32) {
        let Some(telling) = &mut self.telling else { return };
        telling.syncs += 1;
        if telling.syncs < every_syncs {
            return;
        }
        telling.syncs = 0;
        telling.image = Some(Image {
            inodes: self.inodes.iter().map(|(id, inode)| (*id, inode.durable())).collect(),
            directories: self
                .directories
                .iter()
                .map(|(path, directory)| (path.clone(), directory.durable().clone()))
                .collect(),
        });
    }
}

impl Image {
    /// Returns the content that a process sees.
    pub(super) fn visible(state: &State) -> Image {
        let directories = state.directories.iter();
        Image {
            inodes: state.inodes.iter().map(|(id, inode)| (*id, inode.bytes().to_vec())).collect(),
            directories: directories
                .map(|(path, directory)| (path.clone(), directory.names().clone()))
                .collect(),
        }
    }

    /// Resets the disk to this state.
    pub(super) fn restore(self, state: &mut State) {
        state.counters.fallbacks += 1;
        state.inodes = self.inodes.into_iter().map(|(id, bytes)| (id, Inode::new(bytes))).collect();
        let is_named = |path: &PathBuf, directories: &BTreeMap<PathBuf, Names>| {
            let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else { return true };
            let names = directories.get(parent);
            names.and_then(|names| names.get(name.to_str()?)) == Some(&Node::Directory)
        };
        state.directories = self
            .directories
            .iter()
            .filter(|(path, _)| is_named(path, &self.directories))
            .map(|(path, names)| (path.clone(), Directory::new(names.clone())))
            .collect();
    }
}
