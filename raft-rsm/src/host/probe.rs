//! Lets the simulator watch the replicas of a host.

use std::sync::Arc;

use super::GroupId;
use crate::storage::fs::FileSystem;
use crate::{Incarnation, Status, StopReason, Storage};

/// Calls the given function with a reference to the replica's status, which avoids a copy.
type ReadStatus = Box<dyn Fn(&mut dyn FnMut(&Status)) + Send + Sync>;

/// Hooks that the host calls whenever a replica starts or stops. The host holds no lock during these calls.
#[doc(hidden)]
pub trait Probe: Send + Sync + 'static {
    /// Lets the probe wrap the replica's `storage`, which is already open. The replica uses the returned
    /// storage instead.
    fn storage(
        &self,
        group: GroupId,
        incarnation: Incarnation,
        storage: Arc<dyn Storage>,
    ) -> Arc<dyn Storage>;

    /// Called just before the replica takes its first step. `status` reads the replica's status without
    /// waking it.
    fn started(&self, group: GroupId, status: ReadStatus);

    /// Called when the replica has stopped.
    fn stopped(&self, group: GroupId, reason: &StopReason);

    /// Returns the file system from which [`super::Host::restore`] reads.
    fn backups(&self) -> Arc<dyn FileSystem>;
}
