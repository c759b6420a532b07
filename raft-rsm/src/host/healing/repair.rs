//! Restarts a replica whose data turns out to be damaged while the host runs. The start then repairs the data.
//!
//! A single node ends its process for this, and its supervisor starts it again. A host is the supervisor of its
//! replicas, because one bad sector must not interrupt all its groups.
//!
//! Invariant: the host stops a running replica only while another voter follows a leader, and has all
//! entries that the replica has committed. The state in memory may be the last intact copy, and a damaged
//! replica does not start without a source.

use std::time::Duration;

use futures::future::join;

use super::{Healer, Next};
use crate::host::groups::replica::{DamageSign, Replica};
use crate::host::{GroupError, GroupId};
use crate::sync::lock;
use crate::with_causes;

/// The pause between the first two restarts of a replica. It doubles with each further restart.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_mins(1);

/// How long the host remembers a restart.
const REMEMBERED_FOR: Duration = Duration::from_mins(10);

/// The latest restart of a replica.
#[derive(Copy, Clone)]
pub(super) struct Restart {
    at: Duration,
    /// The minimum time until the next restart.
    pause: Duration,
}

impl Healer {
    /// Asks for an examination of each group in whose data a read has met damage.
    pub(super) fn suspect_damaged(&self) {
        let now = self.runtime.now();
        lock(&self.healing().0).restarts.retain(|_, it| now.saturating_sub(it.at) < REMEMBERED_FOR);
        let damaged = self.groups.parts.log.take_damaged().into_iter();
        // A replica that is still starting verifies its data anyway.
        for replica in damaged.flat_map(|it| self.groups.replica(it)).filter(|it| it.has_started())
        {
            // New damage needs a new snapshot. But a snapshot that keeps failing must not fill the disk again and again.
            let is_endured = replica.with_notes(|it| it.damage) == Some(DamageSign::Endured);
            if is_endured && self.take_attempt(replica.group) {
                replica.with_notes(|it| it.damage = None);
            }
            replica.with_notes(|it| _ = it.damage.get_or_insert(DamageSign::Found));
            self.healing().suspect(replica.group);
        }
    }

    /// Takes the next step of a repair, or returns `None` if there is none. `has_source` tells whether another
    /// voter could send the replica's data again.
    pub(super) async fn repair(
        &self,
        replica: &Replica,
        has_source: bool,
    ) -> Result<Option<Next>, GroupError> {
        let Some(sign) = replica.with_notes(|it| it.damage) else { return Ok(None) };
        let group = replica.group;
        if replica.runs() && sign == DamageSign::Found {
            // The snapshot lets the next start do without the damaged data, even if the other voters are damaged too.
            // A failed read may stop the replica before the snapshot is complete, so a leader hands over meanwhile.
            let hand_over = async {
                if has_source {
                    replica.try_hand_over().await;
                }
            };
            join(hand_over, replica.try_snapshot()).await;
            replica.with_notes(|it| it.damage = Some(DamageSign::Prepared));
            // The source may have stopped in the meantime.
            return Ok(Some(Next::Examine));
        }
        if replica.runs() && !has_source {
            replica.with_notes(|it| it.damage = Some(DamageSign::Endured));
            return Ok(None);
        }
        if sign == DamageSign::Possible {
            let found = replica.has_damage(&self.groups.parts).await;
            let is_damaged =
                found.map_err(|error| self.groups.unavailable(&with_causes(&error)))?;
            replica.with_notes(|it| it.damage = is_damaged.then_some(DamageSign::Found));
            if !is_damaged {
                return Ok(None);
            }
        }
        if !self.take_attempt(group) {
            return Ok(None);
        }
        tracing::warn!(host = %self.host(), %group, "restarting a replica to repair its data; check the disk");
        self.groups.restart(replica).await.map(|()| Some(Next::Rest))
    }

    /// Returns whether the pause after the last attempt at a repair has ended, and if so records a new attempt.
    fn take_attempt(&self, group: GroupId) -> bool {
        let at = self.runtime.now();
        let restarts = &mut lock(&self.healing().0).restarts;
        let pause = match restarts.get(&group) {
            Some(latest) if at.saturating_sub(latest.at) < latest.pause => return false,
            Some(latest) => (latest.pause * 2).min(PAUSE_MAX),
            None => PAUSE_MIN,
        };
        restarts.insert(group, Restart { at, pause });
        true
    }
}
