//! The arguments that all parts of a [`super::FileStorage`] need.

use std::sync::Arc;

use raft_core::{Incarnation, LogIndex};

use super::background::LogTraffic;
use super::fs::FileSystem;
use super::{FileStorageOptions, StorageError};
use crate::runtime::{Job, Runtime, blocking_with_cause};
use crate::witness;

#[derive(Clone)]
pub(crate) struct Env {
    pub(crate) options: FileStorageOptions,
    pub(crate) fs: Arc<dyn FileSystem>,
    pub(crate) runtime: Arc<dyn Runtime>,
    /// The index of the last entry that the state machine's database contains. `None` if no database is known
    /// to be in the data directory.
    pub(crate) database: Option<LogIndex>,
    /// The value of [`crate::Options::witness`].
    pub(crate) is_witness: bool,
    pub(crate) log_traffic: LogTraffic,
}

impl Env {
    pub(crate) fn new(
        options: FileStorageOptions,
        fs: Arc<dyn FileSystem>,
        runtime: Arc<dyn Runtime>,
    ) -> Env {
        let log_traffic = LogTraffic::default();
        Env { options, fs, runtime, database: None, is_witness: false, log_traffic }
    }

    pub(crate) fn new_incarnation(&self) -> Incarnation {
        witness::new_incarnation(self.runtime.random(), self.is_witness)
    }

    /// Runs `work` on a thread that may block.
    pub(crate) async fn blocking<T: Send + 'static>(
        &self,
        name: &str,
        work: impl FnOnce(&Env) -> Result<T, StorageError> + Send + 'static,
    ) -> Result<T, StorageError> {
        let env = self.clone();
        blocking_with_cause(&*self.runtime, name, move || work(&env))
            .await
            .map_err(|why| StorageError::unfinished(&self.options.dir, why))?
    }

    /// Like [`Env::blocking`], but identifies the work by a [`Job`] instead of a name.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        job: Job,
        work: impl FnOnce(&Env) -> Result<T, StorageError> + Send + 'static,
    ) -> Result<T, StorageError> {
        let env = self.clone();
        job.run(&*self.runtime, move || work(&env))
            .await
            .map_err(|why| StorageError::unfinished(&self.options.dir, why))?
    }
}
