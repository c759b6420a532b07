//! Simulates an operator who deletes or replaces files while a process has them open.

use super::directory::{Directory, Node};
use super::inode::Inode;
use super::{Disk, Operation};

impl Disk {
    /// Makes all lookups of paths fail, as if the data directory was deleted or moved. Open files
    /// still work. The paths work again when the process ends.
    pub(crate) fn hide_names(&self) {
        self.lock().faults.names_are_hidden = true;
    }

    /// Replaces each file by a copy with the same name. Open handles still refer to the originals.
    pub(crate) fn replace_files_by_copies(&self) {
        let mut guard = self.lock();
        let state = &mut *guard;
        for directory in state.directories.values_mut() {
            let mut names = directory.names().clone();
            for node in names.values_mut() {
                let Node::File(inode) = node else { continue };
                let Some(original) = state.inodes.get_mut(inode) else { continue };
                original.is_removed = true;
                let copy = Inode::new(original.bytes().to_vec());
                state.last_inode += 1;
                state.inodes.insert(state.last_inode, copy);
                *inode = state.last_inode;
            }
            *directory = Directory::new(names);
        }
        state.faults.files_are_replaced = true;
        state.drop_unreachable();
    }

    /// Returns whether copies have replaced the files of the running process.
    pub(crate) fn files_are_replaced(&self) -> bool {
        self.lock().faults.files_are_replaced
    }
}

impl Operation {
    /// Whether the operation finds its file or directory by a path.
    pub(super) fn needs_path(self) -> bool {
        match self {
            Operation::Create
            | Operation::Open
            | Operation::Rename
            | Operation::Remove
            | Operation::List
            | Operation::CreateDirectory
            | Operation::SyncDirectory
            | Operation::Lock => true,
            Operation::Read | Operation::Write | Operation::Sync | Operation::SetLength => false,
        }
    }
}
