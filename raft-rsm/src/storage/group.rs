//! The interface of a storage that shares its log with other groups. A single node has no such storage, so
//! you can skip this file unless you read about hosts.

use raft_core::NodeId;

use super::StateFolder;
use super::backup::OpenSource;
use super::room::Claim;

/// The storage of one group within a shared log. The type is public only so that the simulator's storage
/// wrapper can forward `Storage::on_host`.
#[derive(Clone, Copy)]
pub struct GroupStorage<'s>(pub(crate) &'s dyn SharedStorage);

pub(crate) trait SharedStorage: Sync {
    /// Returns the node that owns the shared log.
    fn owner(&self) -> NodeId;

    /// Returns whether the group has files of its own, which an operator could remove.
    fn has_files(&self) -> bool;

    /// Returns a new, empty `Claim`, through which the group reserves a part of the free disk space that all
    /// groups share (see `room.rs`).
    fn claim(&self) -> Claim;

    /// Returns the folder in which the group's state machine keeps its database.
    fn state_folder(&self) -> StateFolder;

    /// Reads all data of the group, and returns whether it is damaged. If so, asks the host for a repair. This
    /// function blocks.
    fn find_damage(&self) -> bool;

    /// Returns whether a read has met damage since the latest snapshot. That snapshot may itself be damaged, so it
    /// must be replaced even if the state has not changed.
    fn needs_new_snapshot(&self) -> bool;

    /// Returns a function that exports the group in the format of a single node's data directory.
    fn backup_source(&self) -> OpenSource;
}
