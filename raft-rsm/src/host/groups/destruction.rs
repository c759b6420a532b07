//! Destroys groups, and lists their tombstones.
//!
//! Invariant: only an operator's `destroy` deletes a replica whatever its origin. Suppose that an id was used
//! again while all hosts with its tombstone were gone, and that one of them returns. If the id alone counted,
//! that tombstone would delete the new group on every host.

use std::sync::Arc;

use super::record::{Record, Tombstone};
use super::{Groups, Slot};
use crate::host::protocol::{LISTED_MAX, Terms};
use crate::host::{GroupError, GroupId};
use crate::sync::lock;

impl Groups {
    pub(super) async fn destroy(
        self: &Arc<Self>,
        group: GroupId,
        terms: Terms,
    ) -> Result<(), GroupError> {
        // No group can have the reserved id, and its label belongs to `drained.rs`.
        if group == GroupId::HOST {
            return Ok(());
        }
        let own = self.replica(group).ok().map(|it| it.stored.origin);
        if terms.is_automatic && own.is_some_and(|origin| !terms.tombstone.covers(origin)) {
            return Err(GroupError::id_in_use(group, self.parts.identity.node));
        }
        let origin = own.or(terms.tombstone.origin).or_else(|| self.tombstone(group)?.origin);
        self.stop(group).await?;
        self.remove(group, Record::Destroyed(Tombstone { origin })).await
    }

    pub(crate) fn tombstone(&self, group: GroupId) -> Option<Tombstone> {
        self.slot(group)?.tombstone()
    }

    /// Answers `Request::Tombstones`.
    pub(crate) fn tombstones(&self, first: GroupId, last: GroupId) -> Vec<(GroupId, Tombstone)> {
        let slots = lock(&self.slots);
        let wanted = slots.range(first..).take_while(|(id, _)| **id <= last);
        wanted.filter_map(|(id, slot)| Some((*id, slot.tombstone()?))).take(LISTED_MAX).collect()
    }
}

impl Slot {
    fn tombstone(&self) -> Option<Tombstone> {
        match self {
            Slot::Destroyed(tombstone) => Some(*tombstone),
            Slot::Replica(_) | Slot::Moved => None,
        }
    }
}
