//! The kinds of blocking work that a replica starts. Most I/O of its log has no kind.
//!
//! A user-defined runtime sees only the name of each kind. A host's runtime, which has a limited number of
//! threads, uses the kind to choose a pool, so that slow snapshots, for example, cannot occupy the threads
//! that commands need.

use futures::channel::oneshot;

use super::{Runtime, Unfinished, with_result};

/// A kind of blocking work. The type is `pub` because a hidden method of [`Runtime`] takes it. The type is
/// not exported, so users cannot override that method.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Job {
    Apply,
    /// An apply that will probably take less time than the wake-up of a thread.
    BriefApply,
    Query,
    BuildSnapshot,
    HashState,
    OpenSnapshot,
    ReadSnapshot,
    Backup,
    OpenStorage,
    OpenDatabase,
    DropMachine,
    FreeFile,
    Baseline,
    /// See [`crate::Storage::write_alone`].
    LoneWrite,
}

impl Job {
    /// Returns the name for [`Runtime::spawn_blocking`].
    pub(crate) fn name(self) -> &'static str {
        match self {
            Job::Apply | Job::BriefApply => "apply",
            Job::Query => "query",
            Job::BuildSnapshot => "snapshot",
            Job::HashState => "hash state",
            Job::OpenSnapshot => "open snapshot",
            Job::ReadSnapshot => "read snapshot",
            Job::Backup => "backup",
            Job::OpenStorage => "open storage",
            Job::OpenDatabase => "open database",
            Job::DropMachine => "drop machine",
            Job::FreeFile => "free file",
            Job::Baseline => "baseline",
            Job::LoneWrite => "write",
        }
    }

    /// Like [`super::blocking_with_cause`], for work of this kind.
    pub(crate) async fn run<T: Send + 'static>(
        self,
        runtime: &dyn Runtime,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Unfinished> {
        let (sender, receiver) = oneshot::channel();
        runtime.spawn_job(self, with_result(work, sender));
        receiver.await.unwrap_or(Err(Unfinished::Dropped))
    }
}
