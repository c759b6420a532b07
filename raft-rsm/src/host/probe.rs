//! Lets the simulator watch the replicas of a host.

use std::sync::Arc;

use super::GroupId;
use crate::storage::fs::FileSystem;
use crate::{Incarnation, Status, StopReason, Storage};

/// Passes the status of a replica to a function, without a copy.
type ReadStatus = Box<dyn Fn(&mut dyn FnMut(&Status)) + Send + Sync>;

/// The host calls a probe at each start and stop of a replica. The host holds no lock during these calls.
#[doc(hidden)]
pub trait Probe: Send + Sync + 'static {
    /// Returns the storage that the replica uses in place of `storage`, which is open.
    fn storage(
        &self,
        group: GroupId,
        incarnation: Incarnation,
        storage: Arc<dyn Storage>,
    ) -> Arc<dyn Storage>;

    /// The replica is about to take its first step. `status` never wakes it.
    fn started(&self, group: GroupId, status: ReadStatus);

    /// The replica has stopped.
    fn stopped(&self, group: GroupId, reason: &StopReason);

    /// Returns the file system from which [`super::Host::restore`] reads.
    fn backups(&self) -> Arc<dyn FileSystem>;
}
