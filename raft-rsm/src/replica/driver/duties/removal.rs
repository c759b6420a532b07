//! Notices that the cluster has removed this node. The leader sends a removed node no more entries, so the
//! node must send its queries elsewhere.

use crate::grace::Grace;
use crate::replica::driver::callers::Callers;
use crate::replica::driver::state::State;
use crate::status::has_member;

#[derive(Default)]
pub(super) struct Removal {
    /// Set when a configuration in this node's log contains the node. Cleared when the node's removal is
    /// logged.
    was_member: bool,
    is_removed: bool,
    grace: Grace,
}

impl Removal {
    /// Returns whether the node knows that its removal is committed, and has not been added again.
    pub(super) fn is_removed(&self) -> bool {
        self.is_removed
    }

    pub(super) fn run(&mut self, state: &State, callers: &mut Callers) {
        let node = &state.node;
        let id = node.id();
        let is_member = has_member(node.configuration(), id, node.incarnation());
        if self.was_member && !is_member && node.configuration_is_committed() {
            tracing::info!(node = %id, "the cluster has removed this node; stop it");
            self.was_member = false;
            self.is_removed = true;
            callers.queries.send_elsewhere();
        }
        self.is_removed &= !is_member;
        self.was_member |= is_member;
        if self.grace.runs_out(self.is_removed, state.now) {
            tracing::warn!(node = %id, "this node still runs a minute after its removal; stop it");
        }
    }
}

#[cfg(test)]
mod tests {
    use raft_core::NodeId;

    use super::*;
    use crate::replica::driver::fixtures::*;

    #[test]
    fn removal_is_reported_once_it_is_committed() {
        let (mut state, mut others) = leader_with_followers();
        let mut removal = Removal::default();
        removal.run(&state, &mut Callers::default());
        let target = raft_core::Configuration::new([NodeId(2), NodeId(3)], []);
        state.node.change_membership(&target).unwrap();
        removal.run(&state, &mut Callers::default());
        assert!(!removal.is_removed());
        exchange(&mut state, &mut others);
        removal.run(&state, &mut Callers::default());
        assert!(removal.is_removed());
    }
}
