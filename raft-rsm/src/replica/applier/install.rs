//! Replaces a database by the state that a [`crate::Restorer`] has built during a transfer. The node stores only a
//! stub of such a snapshot, so the state is written to the disk once.
//!
//! Invariant: a stub is never ahead of the database, because a node that starts on such a stub has lost its
//! state. So the steps have this order:
//!
//! 1. The applier saves the new state. A mark in the bookmark says that the state may be ahead of the log.
//! 2. The receiver stores the stub, and tells the core, which replaces the log.
//! 3. The applier saves the bookmark without the mark.
//!
//! After a crash between the first two steps, the next start stores the stub (`raft/database.rs`). Until the log is
//! replaced, the state is ahead of it. That is safe, because a snapshot has only committed entries. The applier
//! skips the entries that the state contains, as it does after a repair of the log.

use std::any::Any;
use std::fmt;

use futures::channel::oneshot;
use raft_core::SnapshotMeta;

use super::Applier;
use crate::codec::image::ImageHeader;
use crate::error::StopReason;
use crate::replica::sessions::Sessions;
use crate::state_machine::Replace;
use crate::versions;

/// The state of a snapshot, ready to replace the current state.
pub(crate) struct Staged {
    pub(crate) meta: SnapshotMeta,
    pub(crate) header: ImageHeader,
    pub(crate) sessions: Sessions,
    pub(crate) replace: Replace<dyn Any>,
}

impl fmt::Debug for Staged {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Staged").field("meta", &self.meta).finish_non_exhaustive()
    }
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Installed {
    /// The database durably has all entries of the snapshot, so the stub may follow.
    Saved,
    /// The node has meanwhile found these entries in its own log.
    Needless,
}

impl Applier {
    pub(super) fn replace_state(&mut self, staged: Staged) -> Result<(), StopReason> {
        let Staged { meta, header, sessions, replace } = staged;
        versions::read_in(header.version, || replace(&mut *self.machine))
            .map_err(|error| self.unreadable(meta.last, &error))?;
        self.set_state(meta, header, sessions);
        Ok(())
    }

    /// The snapshot must end after all entries that the applier has got, and after those that the database had
    /// when the node started. Only another snapshot can then have taken the state this far, and that state is saved.
    pub(super) fn install(
        &mut self,
        staged: Staged,
        done: oneshot::Sender<Installed>,
    ) -> Result<(), StopReason> {
        if self.applied.index >= staged.meta.last.index {
            let _ = done.send(Installed::Saved);
            return Ok(());
        }
        self.replace_state(staged)?;
        self.save_installed(done)
    }

    /// Removes the mark if the log on disk, which has just been replaced, has reached the state. While the mark
    /// stays, a start cannot notice that the log comes from an old copy.
    pub(super) fn end_installation(&mut self) -> Result<(), StopReason> {
        if let Some(commits) = &mut self.commits
            && commits.installed.take_if(|index| *index == self.handed_out).is_some()
            && self.applied.index == self.handed_out
        {
            self.save_if_room()?;
        }
        Ok(())
    }
}
