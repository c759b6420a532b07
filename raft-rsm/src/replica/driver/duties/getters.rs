//! The results of the duties that the rest of the driver reads.

use raft_core::NodeId;

use super::Duties;
use super::succession::stays_leader;
use crate::replica::driver::StateLocation;
use crate::replica::driver::state::State;
use crate::status::{FollowerStatus, Status};

impl Duties {
    /// Returns whether the node knows that its removal is committed. The leader then sends this node no more
    /// entries, but still sends it heartbeats for some time.
    pub(crate) fn is_removed(&self) -> bool {
        self.removal.is_removed()
    }

    pub(crate) fn have_waiting_caller(&self) -> bool {
        self.succession.has_waiting_caller()
    }

    /// Returns whether the machine restores a snapshot or hangs, and so answers no query at all.
    pub(crate) fn is_machine_blocked(&self) -> bool {
        self.snapshots.is_restoring() || self.apply_stall.is_late()
    }

    pub(crate) fn is_trying_migration(&self, state: &State) -> bool {
        self.upgrade.is_trying(state)
    }

    pub(crate) fn awaits_first_versions(&self, state: &State) -> bool {
        self.upgrade.awaits_first_versions(state)
    }

    pub(crate) fn obstacle_to_version(&mut self, version: u32, state: &State) -> Option<String> {
        self.upgrade.obstacle_to(version, state)
    }

    pub(crate) fn shuts_down_without_successor(&self, state: &State) -> bool {
        self.shutdown.has_begun() && stays_leader(state)
    }

    pub(crate) fn full_disk_blocks_write(&self, state: &State) -> bool {
        self.disk_space.blocks_write(state)
    }

    pub(crate) fn holds_heartbeat(&self) -> bool {
        self.identity.as_ref().is_some_and(|it| it.holds_heartbeat())
    }

    pub(crate) fn state_location(&self) -> StateLocation {
        self.snapshots.location
    }

    pub(crate) fn silent_followers(&self) -> &[NodeId] {
        &self.followers.silent
    }

    pub(crate) fn follower_statuses(&mut self, state: &State) -> Vec<FollowerStatus> {
        self.followers.report(state)
    }

    /// Updates the fields of the status that the duties own.
    pub(crate) fn publish(&self, status: &mut Status, state: &State) {
        status.knows_removal = self.is_removed();
        let takes_part = state.compares_results() && !self.outline.is_accepting;
        status.responses_compared =
            takes_part.then(|| self.outline.compared.unwrap_or(state.applied));
        status.outvoted.clear();
        let shows_dispute = self.outline.has_dispute && state.options.divergence_check_entries > 0;
        match &self.checks {
            Some(checks) if shows_dispute => checks.publish_dispute(status, state),
            Some(_) | None => status.diverged = None,
        }
        status.machine_hangs = self.apply_stall.hangs();
        status.disk_full = self.disk_space.is_full();
        if *status.impaired != *self.health.shown {
            status.impaired = self.health.shown.to_vec();
        }
        self.upgrade.publish(status, state);
        self.warnings.ever_forgetful().clone_into(&mut status.forgetful);
        self.snapshots.publish(status);
        self.catch_ups.publish(status);
    }
}
