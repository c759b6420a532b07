//! Lets the conformance suite for storages use a [`Disk`].

use std::io;
use std::sync::Arc;

use raft_rsm::storage::StorageFactory;
use raft_rsm::storage::fs::FileSystem;
use raft_rsm::testing::storage::{FactoryUnderTest, SimulatedDisk};

use super::{Disk, Operation};
use crate::event::Crash;
use crate::random::Random;

impl Disk {
    /// Returns the argument of [`raft_rsm::storage_conformance!`] for a storage that is written on
    /// [`FileSystem`]. The suite runs the storage on a new simulated disk. It cuts the power between calls and
    /// inside them, kills the process, and lets single operations fail.
    ///
    /// `seed` chooses the random writes and faults. `factory` is called after each crash, with the file system
    /// of the new process. The storage must access all its files through that file system.
    ///
    /// ```ignore
    /// raft_rsm::storage_conformance!(Disk::under_test(1, |fs| YourFactory { fs }));
    /// ```
    #[must_use]
    pub fn under_test<F: StorageFactory>(
        seed: u64,
        factory: impl Fn(Arc<dyn FileSystem>) -> F + 'static,
    ) -> FactoryUnderTest {
        FactoryUnderTest::simulated(Disk::new(Random::new(seed)), seed, factory)
    }
}

#[doc(hidden)]
impl SimulatedDisk for Disk {
    fn start_process(&self) -> Arc<dyn FileSystem> {
        self.mount()
    }

    fn lose_power(&self) {
        self.end_life(Crash::PowerLost);
    }

    fn fail_next_sync(&self) {
        self.fail_next(Operation::Sync, 1, io::ErrorKind::Other);
    }
}
