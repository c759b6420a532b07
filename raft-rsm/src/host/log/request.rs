//! A change to one group's data, waiting to be written to the shared log.

use std::sync::Arc;

use futures::channel::oneshot;

use super::GroupClaim;
use super::index::Index;
use super::record::{Change, Section, Sections};
use crate::storage::StorageError;

/// The log's policy for a change that does not fit on the disk.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum IfFull {
    /// The change stays in the queue until the disk has room.
    Wait,
    /// The caller gets an error, and no part of the change is stored.
    Fail,
}

pub(super) struct Request {
    pub(super) sections: Sections,
    /// Keeps the host from restarting the group's replica while this change can still take effect.
    pub(super) claim: Option<Arc<GroupClaim>>,
    pub(super) if_full: IfFull,
    pub(super) reply: oneshot::Sender<Result<(), StorageError>>,
}

impl Request {
    pub(super) fn answer(self, result: Result<(), StorageError>) {
        // The claim is released first, because the caller might restart the replica as soon as it has the
        // answer, and that start would fail if the claim were still held.
        drop(self.claim);
        let _ = self.reply.send(result);
    }

    /// Returns whether the change comes from a replica that has stopped without waiting for the answer.
    pub(super) fn is_abandoned(&self) -> bool {
        self.claim.is_some() && self.reply.is_canceled()
    }

    /// Fails if the change is inconsistent with its group's state. Otherwise returns whether the sync marker
    /// must be durable before the change is answered.
    ///
    /// The marker must be durable for a new term or vote, and for a change that replaces a group's state,
    /// such as a creation, a deletion or a repair. Entries and snapshots do not wait for the marker, because
    /// a second sync would double the latency of each write.
    pub(super) fn check(&self, index: &Index) -> Result<bool, String> {
        let Some(Section { group, change, .. }) = self.sections.list.first() else {
            return Ok(false);
        };
        let Change::Write(written) = change else {
            return Ok(!matches!(change, Change::Snapshot(_) | Change::Entries(_)));
        };
        let log = index.groups.get(group).and_then(|group| group.log());
        let before = &log.ok_or("the replica is deleted")?.state;
        if written.only_extends(before) {
            return Ok(false);
        }
        let mut after = before.clone();
        written.apply_to(&mut after)?;
        let changes_term = after.hard_state.term != before.hard_state.term;
        let changes_vote = after.hard_state.vote != before.hard_state.vote;
        Ok(changes_term || changes_vote)
    }
}
