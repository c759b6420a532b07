//! Decides at each start of a node whether the node uses a user-defined storage (an "own storage"), as with
//! `ServeOptions::own_storage`. `minimal_storage.rs` implements that storage.

use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use raft_rsm::NodeId;

use super::AnyCluster;
use super::rot::is_under_repair;
use super::start::DATA;
use crate::disk::Disk;

/// The share of the runs in which nodes may have their own storage.
const SHARE: f64 = 0.25;

/// The file that records which node a user-defined storage belongs to.
pub(super) const OWNER: &str = "own-storage";

/// The name under which a report counts the runs with a user-defined storage.
pub(super) const COUNTED_AS: &str = "runs with storages of the user";

#[derive(Copy, Clone)]
enum Since {
    Never,
    FirstStart,
    /// At some restart, the node moves its data from the library's files into its own storage. If a crash
    /// interrupts the move, the node might go back to the library's files at its next start.
    SomeRestart,
}

pub(super) fn is_own(disk: &Disk) -> bool {
    disk.read_file(&Path::new(DATA).join(OWNER)).is_some()
}

/// Returns the folder that has the log and the snapshots.
pub(super) fn storage_folder(disk: &Disk) -> PathBuf {
    if is_own(disk) { Path::new(DATA).join("storage") } else { DATA.into() }
}

impl AnyCluster {
    pub(crate) fn draw_own_storages(&self) {
        let is_drawn = self.shared.random.fork("own storages").chance(SHARE);
        self.shared.has_own_storages.store(is_drawn, Ordering::Relaxed);
    }

    pub(crate) fn draws_own_storages(&self) -> bool {
        self.shared.has_own_storages.load(Ordering::Relaxed)
    }

    /// Returns whether the data of the node is in its own storage.
    pub(crate) fn has_own_storage(&self, id: NodeId) -> bool {
        is_own(&self.disk(id))
    }

    pub(super) fn starts_with_own_storage(&self, id: NodeId, has_data: bool) -> bool {
        if self.has_own_storage(id) {
            return true;
        }
        // A node under repair keeps the built-in storage, because the library refuses to import such a log
        // into a storage of the user.
        if !self.draws_own_storages() || is_under_repair(&self.disk(id)) {
            return false;
        }
        let choices = [Since::Never, Since::FirstStart, Since::FirstStart, Since::SomeRestart];
        match self.shared.random.fork(&format!("own storage {id}")).choose(&choices) {
            Since::Never => false,
            Since::FirstStart => true,
            Since::SomeRestart => has_data && self.random_of(id, "import").chance(0.5),
        }
    }
}
