//! The events and results of the duties that only a host uses, through `driver/hosting/pass.rs`.

use std::time::Duration;

use raft_core::NodeId;

use super::{Duties, NEVER};
use crate::replica::driver::state::State;

impl Duties {
    /// Records that the host of `peer` has sent a beat at the time `at`. In a sleeping group, this counts as
    /// an answer to a heartbeat.
    pub(crate) fn heard_beat(&mut self, peer: NodeId, at: Duration) {
        self.tick_entries.heard_beat(peer, at);
        self.followers.heard(peer, at);
    }

    pub(crate) fn contacts_changed(&mut self, state: &State) {
        self.upgrade.ask_again(state.now);
        self.request_review();
    }

    pub(crate) fn forget_version_of(&mut self, peer: NodeId) {
        self.upgrade.forget(peer);
    }

    pub(crate) fn heard_of_full_disk(&mut self, host: NodeId, state: &State) {
        self.disk_space.heard_of_disk(host, state.is_member(host), state);
    }

    pub(crate) fn is_impaired(&self) -> bool {
        self.health.own().is_some()
    }

    pub(crate) fn may_be_behind(&self, state: &State) -> bool {
        self.identity.as_ref().is_some_and(|it| it.may_be_behind(state))
    }

    pub(crate) fn may_offer_at(&self) -> Duration {
        self.priorities.silent_until()
    }

    /// Like [`Duties::next_deadline`], for a replica that sleeps. `reaches` tells whether the host of a
    /// member is in contact.
    pub(crate) fn next_deadline_asleep(
        &self,
        state: &State,
        reaches: impl Fn(NodeId) -> bool,
    ) -> Duration {
        let asks = self.upgrade_at != NEVER && !self.upgrade.is_blocked(state, reaches);
        let upgrade_at = if asks { self.upgrade_at } else { NEVER };
        self.deadline_asleep.min(upgrade_at).min(self.apply_stall.next_deadline())
    }
}
