//! A change that waits for its record.

use std::sync::Arc;

use futures::channel::oneshot;

use super::Lease;
use super::index::Index;
use super::record::{Change, Section, Sections};
use crate::storage::StorageError;

/// The fate of a change that does not fit on the disk.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum IfFull {
    Wait,
    Fail,
}

pub(super) struct Request {
    pub(super) sections: Sections,
    /// Keeps the group from starting again while this change may still take effect.
    pub(super) lease: Option<Arc<Lease>>,
    pub(super) if_full: IfFull,
    pub(super) reply: oneshot::Sender<Result<(), StorageError>>,
}

impl Request {
    pub(super) fn answer(self, result: Result<(), StorageError>) {
        drop(self.lease);
        let _ = self.reply.send(result);
    }

    /// Returns whether the change comes from a replica that has stopped without waiting for it.
    pub(super) fn is_abandoned(&self) -> bool {
        self.lease.is_some() && self.reply.is_canceled()
    }

    /// Fails unless the change follows from the state of its group. Returns whether its answer must wait for
    /// a sync of the marker, as all answers do except those for entries and snapshots.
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
        let [before, after] = [before, &after].map(|it| (it.hard_state.term, it.hard_state.vote));
        Ok(before != after)
    }
}
