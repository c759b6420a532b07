//! [`FactoryUnderTest`] runs a factory in a folder that the suite controls.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::executor::block_on;
use raft_core::{Configuration, Incarnation, NodeId};

use super::StorageUnderTest;
use super::faults::{Crash, Faults, SimulatedDisk};
use crate::runtime::ThreadRuntime;
use crate::storage::fs::{FileSystem, StdFileSystem};
use crate::storage::{StorageError, StorageFactory};
use crate::{ClusterId, Identity, Runtime, Storage};

pub(super) const IDENTITY: Identity = Identity {
    cluster: ClusterId(0xc1c2_c3c4_c5c6_c7c8),
    node: NodeId(2),
    incarnation: Incarnation(0xa1a2_a3a4_a5a6_a7a8),
};

type NewFactory = dyn Fn(Arc<dyn FileSystem>) -> Arc<dyn StorageFactory>;
pub(super) type Opened = Option<(Identity, Arc<dyn Storage>)>;

/// Lets [`storage_conformance!`](crate::storage_conformance) test a [`StorageFactory`] and its storages.
///
/// If the storage is written on [`FileSystem`], get this value from `raft_sim::disk::Disk::under_test`. Only
/// then can the suite cut the power, and let operations of the disk fail. Otherwise use
/// [`FactoryUnderTest::new`].
#[non_exhaustive]
pub struct FactoryUnderTest {
    new_factory: Box<NewFactory>,
    /// `None` on the real disk.
    disk: Option<Arc<dyn SimulatedDisk>>,
    runtime: Arc<dyn Runtime>,
    has_check: bool,
    pub(super) process: Process,
    pub(super) folder: PathBuf,
    pub(super) seed: u64,
    /// Shortens the random checks in the library's own tests.
    pub(crate) sequences_max: Option<u64>,
}

/// The parts that a restart replaces.
pub(super) struct Process {
    factory: Arc<dyn StorageFactory>,
    pub(super) fs: Arc<dyn FileSystem>,
    pub(super) faults: Option<Arc<Faults>>,
}

impl FactoryUnderTest {
    /// Tests `factory` in a temporary folder on the real disk. A crash there only drops the storage and opens
    /// it again, so the suite cannot find a missing sync or a torn write, and says so.
    ///
    /// # Panics
    /// The folder cannot be created.
    #[must_use]
    pub fn new(factory: impl StorageFactory) -> FactoryUnderTest {
        let factory: Arc<dyn StorageFactory> = Arc::new(factory);
        FactoryUnderTest::start(None, 0, Box::new(move |_| Arc::clone(&factory)))
    }

    /// This function is exported only for the simulator.
    #[doc(hidden)]
    pub fn simulated<F: StorageFactory>(
        disk: impl SimulatedDisk,
        seed: u64,
        factory: impl Fn(Arc<dyn FileSystem>) -> F + 'static,
    ) -> FactoryUnderTest {
        FactoryUnderTest::start(
            Some(Arc::new(disk)),
            seed,
            Box::new(move |fs| Arc::new(factory(fs))),
        )
    }

    /// Declares that the storage implements [`Storage::check`]. The suite then removes the files of an open
    /// storage, and expects an error.
    #[must_use]
    pub fn with_check(mut self) -> FactoryUnderTest {
        self.has_check = true;
        self
    }

    fn start(
        disk: Option<Arc<dyn SimulatedDisk>>,
        seed: u64,
        new_factory: Box<NewFactory>,
    ) -> FactoryUnderTest {
        let runtime = Arc::new(ThreadRuntime::new());
        let process = Process::start(disk.as_ref(), &new_factory);
        let folder = match disk {
            Some(_) => PathBuf::from("/simulated"),
            None => std::env::temp_dir().join(format!("raft-storage-{:016x}", runtime.random())),
        };
        process.fs.create_dir(&folder).expect("the suite can create its folder");
        if disk.is_some() {
            process.fs.sync_dir(Path::new("/")).expect("the suite can create its folder");
        }
        FactoryUnderTest {
            new_factory,
            disk,
            runtime,
            has_check: false,
            process,
            folder,
            seed,
            sequences_max: None,
        }
    }

    /// Ends the process, and starts a new one. `open` holds the values that the old process has open.
    pub(super) fn restart<T>(&mut self, crash: Crash, open: T) {
        self.process.faults.iter().for_each(|faults| faults.end_process());
        drop(open);
        if crash == Crash::PowerFailure {
            self.disk.iter().for_each(|disk| disk.lose_power());
        }
        self.process = Process::start(self.disk.as_ref(), &self.new_factory);
    }

    pub(super) fn open(&self, node: NodeId) -> Result<Opened, StorageError> {
        block_on(self.process.factory.open(&self.folder, node, Arc::clone(&self.runtime)))
    }

    pub(super) fn create_as(
        &self,
        identity: Identity,
        configuration: Configuration,
    ) -> Result<Arc<dyn Storage>, StorageError> {
        let runtime = Arc::clone(&self.runtime);
        block_on(self.process.factory.create(&self.folder, identity, configuration, runtime))
    }

    /// Starts a new process with an empty folder.
    pub(super) fn wipe(&mut self) {
        self.restart(Crash::PowerFailure, ());
        let fs = &self.process.fs;
        for name in fs.list(&self.folder).expect("the folder still exists") {
            let path = self.folder.join(name);
            let removed =
                if fs.list(&path).is_ok() { fs.remove_all(&path) } else { fs.remove(&path) };
            removed.expect("the suite can empty its folder");
        }
        fs.sync_dir(&self.folder).expect("the suite can empty its folder");
    }

    /// Returns the files in the folder and in its subfolders.
    pub(super) fn files(&self) -> Vec<PathBuf> {
        let mut files = Vec::new();
        let mut paths = vec![self.folder.clone()];
        while let Some(path) = paths.pop() {
            match self.process.fs.list(&path) {
                Ok(names) => paths.extend(names.iter().map(|name| path.join(name))),
                Err(_) => files.push(path),
            }
        }
        files
    }
}

impl Process {
    fn start(disk: Option<&Arc<dyn SimulatedDisk>>, new_factory: &NewFactory) -> Process {
        let (faults, fs) = disk.map(Faults::mount).unzip();
        let fs = fs.unwrap_or_else(|| Arc::new(StdFileSystem));
        Process { factory: new_factory(Arc::clone(&fs)), fs, faults }
    }
}

impl StorageUnderTest for FactoryUnderTest {
    fn create(&mut self, configuration: Configuration) -> Arc<dyn Storage> {
        self.wipe();
        self.create_as(IDENTITY, configuration).expect("`StorageFactory::create` has failed")
    }

    fn crash(&mut self) -> Arc<dyn Storage> {
        self.restart(Crash::PowerFailure, ());
        let opened = self.open(IDENTITY.node).expect("`StorageFactory::open` fails after a crash");
        opened.expect("`StorageFactory::open` finds no storage after a crash").1
    }

    fn remove_data(&mut self) -> bool {
        // Windows may refuse to remove open files.
        self.has_check && self.files().iter().all(|path| self.process.fs.remove(path).is_ok())
    }

    fn as_factory(&mut self) -> Option<&mut FactoryUnderTest> {
        Some(self)
    }
}

impl Drop for FactoryUnderTest {
    fn drop(&mut self) {
        let _ = self.process.fs.remove_all(&self.folder);
    }
}

impl fmt::Debug for FactoryUnderTest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FactoryUnderTest").field("folder", &self.folder).finish_non_exhaustive()
    }
}
