//! The names in a directory: the visible ones and the durable ones.

use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Debug, Default)]
pub(super) struct Directory {
    names: Names,
    durable: Names,
    pending: Vec<NameChange>,
}

/// The files and directories in a directory, by name.
pub(super) type Names = BTreeMap<String, Node>;

/// A file, with its inode, or a directory.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum Node {
    File(u64),
    Directory,
}

/// A change of the names in a directory. Renames and removals identify the file by its inode, not by its old
/// name. A power loss can keep a change but undo an earlier rename, and the file then has a different old
/// name. With the inode, the surviving change still finds the file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum NameChange {
    Create(String, Node),
    Rename(u64, String),
    Remove(u64),
}

impl Directory {
    /// Creates a directory with these names, which are durable.
    pub(super) fn new(names: Names) -> Directory {
        Directory { durable: names.clone(), names, pending: Vec::new() }
    }

    /// Returns the visible names.
    pub(super) fn names(&self) -> &Names {
        &self.names
    }

    /// Returns the durable names.
    pub(super) fn durable(&self) -> &Names {
        &self.durable
    }

    pub(super) fn change(&mut self, change: NameChange) {
        change.apply(&mut self.names);
        self.pending.push(change);
    }

    pub(super) fn sync(&mut self) {
        self.sync_some(self.pending.len());
    }

    /// Returns the number of changes that are not durable.
    pub(super) fn pending(&self) -> usize {
        self.pending.len()
    }

    /// Makes only the oldest `changes` changes durable. This simulates a failed sync: a file system
    /// writes its journal in order, so the changes that reach the disk are the oldest ones.
    pub(super) fn sync_some(&mut self, changes: usize) {
        for change in self.pending.drain(..changes) {
            change.apply(&mut self.durable);
        }
    }

    /// Resets the directory to its durable names, and then applies those unsynced changes again for
    /// which `survives` returns true. `survives` is called once for each unsynced change, the
    /// oldest first.
    pub(super) fn lose(&mut self, mut survives: impl FnMut(&NameChange) -> bool) {
        for change in std::mem::take(&mut self.pending) {
            if survives(&change) {
                change.apply(&mut self.durable);
            }
        }
        self.names = self.durable.clone();
    }

    /// Adds to `inodes` all files that have a name in this directory, or can get one back when a
    /// power loss undoes a change.
    pub(super) fn name_inodes(&self, inodes: &mut BTreeSet<u64>) {
        let created = self.pending.iter().filter_map(|change| match change {
            NameChange::Create(_, node) => Some(*node),
            NameChange::Rename(inode, _) => Some(Node::File(*inode)),
            NameChange::Remove(_) => None,
        });
        for node in self.names.values().chain(self.durable.values()).copied().chain(created) {
            if let Node::File(inode) = node {
                inodes.insert(inode);
            }
        }
    }
}

impl NameChange {
    fn apply(&self, names: &mut Names) {
        match self {
            NameChange::Create(name, node) => {
                names.insert(name.clone(), *node);
            }
            NameChange::Rename(inode, name) => {
                names.retain(|_, node| *node != Node::File(*inode));
                names.insert(name.clone(), Node::File(*inode));
            }
            NameChange::Remove(inode) => names.retain(|_, node| *node != Node::File(*inode)),
        }
    }
}
