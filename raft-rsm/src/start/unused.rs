//! Lets a program start on a directory that another service has created, but never used.
//!
//! Suppose that an operator starts the wrong program with [`Begin::Anew`] or [`Begin::Join`]. It creates the
//! directory before it hears of its peers, and then waits without entries. The operator must be able to repeat
//! the same command with the right program. The identity, the term and the vote stay, so this is a restart for Raft.

use std::sync::Arc;

use raft_core::Restored;

use super::launch::Start;
use crate::program::has_entries;
use crate::runtime::Job;
use crate::storage::baseline::Baseline;
use crate::storage::data_dir::take_lock;
use crate::storage::own::Found;
use crate::storage::{Env, Inspection, StorageError, service_name};
use crate::{Begin, Identity, Storage};

impl Start {
    /// Refuses the directory of another service, unless it is unused. [`Starting::launch`] does that too, but only
    /// after the storage was opened. By then, the node may have given misleading advice, or begun to repair a
    /// database that it cannot read.
    ///
    /// [`Starting::launch`]: crate::replica::raft::Starting::launch
    pub(super) async fn claim_directory(
        &mut self,
        own: Option<&'static str>,
    ) -> Result<(), StorageError> {
        let runtime = Arc::clone(&self.connections.runtime);
        let env = Env::new(self.storage.clone(), Arc::clone(&self.fs), runtime);
        let check = move |env: &Env| Ok(service_name::check(&*env.fs, &env.options.dir, own));
        let Err(refusal) = env.run(Job::Baseline, check).await? else { return Ok(()) };
        let Ok(Some(identity)) = self.release(&env).await else { return Err(refusal) };
        let is_of_list = identity.cluster.is_of(&self.connections.sockets.cluster);
        // With another list, `Anew` would have created another cluster, so it stays refused.
        if self.begin != Some(Begin::Anew)
            || is_of_list
            || self.storage.cluster == Some(identity.cluster)
        {
            self.begin = self.begin.map(|_| Begin::Again);
        }
        Ok(())
    }

    /// Returns `None`, and changes nothing, unless the directory is an unused one of this node.
    async fn release(&self, env: &Env) -> Result<Option<Identity>, StorageError> {
        let read = |env: &Env| Ok(Baseline::read(&*env.fs, &env.options.dir));
        // A node stores a baseline only once it has entries. This test saves opening the storage of another service,
        // which may write to it.
        if env.run(Job::Baseline, read).await?.is_some() {
            return Ok(None);
        }
        let Some(factory) = self.own_storage.clone() else {
            return env.run(Job::OpenStorage, release_files).await;
        };
        let Found::Data(storage) = Found::open(env, factory, false).await? else { return Ok(None) };
        let (log, lost) = storage.load_partial().await?;
        if lost.is_some() || !is_empty(&log) {
            return Ok(None);
        }
        // The job owns the storage, which keeps the directory locked.
        let release = move |env: &Env| {
            service_name::release(&*env.fs, &env.options.dir).map(|()| Some(storage.identity()))
        };
        env.run(Job::OpenStorage, release).await
    }
}

fn release_files(env: &Env) -> Result<Option<Identity>, StorageError> {
    let dir = &env.options.dir;
    let _lock = take_lock(&*env.fs, dir)?;
    let found = Inspection::within(&env.fs, dir)?;
    let is_whole = found.damage.is_none() && found.lost.is_none();
    let is_own = found.identity.node == env.options.node && !found.has_file_list;
    if !is_whole || !is_own || !found.state.as_ref().is_some_and(is_empty) {
        return Ok(None);
    }
    service_name::release(&*env.fs, dir).map(|()| Some(found.identity))
}

fn is_empty(log: &Restored) -> bool {
    !has_entries(log.terms.last().index) && log.snapshot.is_none()
}
