//! The mark that keeps a drained host empty.
//!
//! Invariant: for as long as a host has the mark, every replica that a drain can make a voter there is already
//! in the host's list. Suppose that two operators drain two hosts at once. Without the mark, each drain would
//! choose the other host, because it has the fewest replicas, and both operators would then wipe a full host.
//!
//! The mark is the label of the reserved id [`GroupId::HOST`]. So it survives a restart, and ends when the
//! directory is emptied. A `Join` that is not automatic ends it too. `place` sends such a `Join`, and so does a
//! later drain that has no other target, under the rules in `client/drain.rs`.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use raft_core::EntryId;

use super::Groups;
use super::record::Record;
use super::replica::Replica;
use crate::host::log::SharedLog;
use crate::host::protocol::Terms;
use crate::host::{GroupError, GroupId};

/// The label begins like that of a moved group, so that every reader of labels can decode it.
fn label(is_drained: bool) -> Vec<u8> {
    [Record::Moved.encode(), vec![is_drained.into()]].concat()
}

pub(super) fn is_marked(log: &SharedLog) -> bool {
    log.label(GroupId::HOST).is_some_and(|it| *it == label(true))
}

impl Groups {
    pub(crate) fn is_drained(&self) -> bool {
        self.is_drained.load(Ordering::SeqCst)
    }

    pub(crate) async fn set_drained(&self, is_drained: bool) -> Result<(), GroupError> {
        let _guard = self.lock_group(GroupId::HOST).await?;
        if self.is_drained() != is_drained {
            let stored = self.parts.log.delete(GroupId::HOST, &label(is_drained)).await;
            stored.map_err(|error| self.failed(&error))?;
            self.is_drained.store(is_drained, Ordering::SeqCst);
        }
        Ok(())
    }

    /// Like [`Groups::join`], for a client. A request that is not automatic ends the mark.
    pub(super) async fn join_on(
        &self,
        terms: Terms,
        group: GroupId,
        machine: String,
        origin: u64,
    ) -> Result<Arc<Replica>, GroupError> {
        if terms.is_automatic {
            self.refuse_if_drained(group)?;
        }
        let replica = self.join(group, machine, origin, terms.known_voter).await?;
        if terms.is_automatic {
            // A drain may have marked the host, and found it empty, while the replica was being stored.
            self.refuse_if_drained(group)?;
        } else if self.is_drained() {
            self.set_drained(false).await?;
        }
        Ok(replica)
    }

    /// A replica with entries passes, because the drain of another host keeps the group's remaining voters.
    fn refuse_if_drained(&self, group: GroupId) -> Result<(), GroupError> {
        let has_entries =
            self.parts.log.end_of(group).is_some_and(|(last, _)| last > EntryId::ZERO);
        match self.is_drained() && !has_entries {
            true => Err(self.unavailable(
                "it is drained; repeat `drain`, or name it in `place` to use it again",
            )),
            false => Ok(()),
        }
    }
}
