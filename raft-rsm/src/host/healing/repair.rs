//! Restarts a replica whose data turns out to be damaged while the host runs. The start then repairs the data.
//!
//! A single node ends its process for this, and its supervisor starts it again. A host is the supervisor of its
//! replicas, because one bad sector must not interrupt all its groups.
//!
//! Invariant: the host stops a running replica only while another voter runs under a leader. The state in
//! memory may be the last intact copy, and a damaged replica does not start without a source.

use std::time::Duration;

use super::Healer;
use crate::host::groups::replica::{DamageSign, Replica};
use crate::host::{GroupError, GroupId};
use crate::sync::lock;
use crate::with_causes;

/// The pause between the first two restarts of a replica. It doubles with each further restart.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// How long the host remembers a restart.
const REMEMBERED_FOR: Duration = Duration::from_secs(10 * 60);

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
            replica.with_notes(|it| _ = it.damage.get_or_insert(DamageSign::Found));
            self.healing().suspect(replica.group);
        }
    }

    /// Returns whether it has restarted the replica. `has_source` tells whether another voter could repair it.
    pub(super) async fn repair(
        &self,
        replica: &Replica,
        has_source: bool,
    ) -> Result<bool, GroupError> {
        let Some(sign) = replica.with_notes(|it| it.damage) else { return Ok(false) };
        let group = replica.group;
        if replica.runs() && !has_source {
            if sign != DamageSign::Endured {
                // A snapshot of the state in memory lets the next start do without the damaged entries.
                replica.try_snapshot().await;
                replica.with_notes(|it| it.damage = Some(DamageSign::Endured));
            }
            return Ok(false);
        }
        if sign == DamageSign::Possible {
            let found = replica.has_damage(&self.groups.parts).await;
            let is_damaged =
                found.map_err(|error| self.groups.unavailable(&with_causes(&error)))?;
            replica.with_notes(|it| it.damage = is_damaged.then_some(DamageSign::Found));
            if !is_damaged {
                return Ok(false);
            }
        }
        if !self.take_restart(group) {
            return Ok(false);
        }
        if replica.runs() {
            // The other voters may be damaged too, and restart at the same moment. Then only this snapshot helps.
            replica.try_snapshot().await;
        }
        tracing::warn!(host = %self.host(), %group, "restarting a replica to repair its data; check the disk");
        self.groups.restart(replica).await.map(|()| true)
    }

    /// Returns whether the replica may restart now, and records the restart.
    fn take_restart(&self, group: GroupId) -> bool {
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
