//! The interface of a storage that shares its log with other groups. A single node has no such storage, so
//! you can skip this file unless you read about hosts.

use raft_core::NodeId;

use super::StateFolder;
use super::backup::OpenSource;
use super::room::Claim;

/// The storage of one group within a shared log. Only the simulator names this type, to pass it through a wrapper.
#[derive(Clone, Copy)]
pub struct GroupStorage<'s>(pub(crate) &'s dyn SharedStorage);

pub(crate) trait SharedStorage: Sync {
    /// Returns the node that owns the shared log.
    fn owner(&self) -> NodeId;

    /// Returns whether the group has files of its own, which an operator could remove.
    fn has_files(&self) -> bool;

    /// Returns a new claim on the free disk space, which all groups share.
    fn claim(&self) -> Claim;

    /// Returns the folder for the database of the group's machine.
    fn state_folder(&self) -> StateFolder;

    /// Returns a function that exports the group in the format of a single node's data directory.
    fn backup_source(&self) -> OpenSource;
}
