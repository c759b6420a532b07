//! Logs two events that an operator must know: the cluster has removed this node, or a member has
//! started from an old copy of its disk.

use std::mem;
use std::time::Duration;

use raft_core::NodeId;

use super::NEVER;
use crate::replica::driver::state::State;
use crate::status::has_member;

#[derive(Default)]
pub(super) struct Warnings {
    /// Set when a configuration in this node's log contains the node. Cleared when the node's removal is
    /// logged.
    was_member: bool,
    /// Whether the node knows that its removal is committed, and has not been added again.
    pub(super) is_removed: bool,
    /// `None` until a member has been forgetful. That is rare, and a host has many replicas.
    forgetful: Option<Box<Forgetful>>,
}

/// The nodes that the core has named as forgetful.
#[derive(Default)]
struct Forgetful {
    latest: Vec<NodeId>,
    ever: Vec<NodeId>,
}

impl Warnings {
    /// Returns the value of [`crate::Status::forgetful`].
    pub(super) fn ever_forgetful(&self) -> &[NodeId] {
        self.forgetful.as_ref().map_or(&[], |forgetful| &forgetful.ever)
    }

    pub(super) fn run(&mut self, state: &State) -> Duration {
        let node = &state.node;
        let id = state.node.id();
        let is_member = has_member(node.configuration(), id, node.incarnation());
        if self.was_member && !is_member && node.configuration_is_committed() {
            tracing::warn!(node = %id, "the cluster has removed this node; stop it");
            self.was_member = false;
            self.is_removed = true;
        }
        self.is_removed &= !is_member;
        self.was_member |= is_member;

        if node.forgetful().eq(self.forgetful.iter().flat_map(|it| &it.latest).copied()) {
            return NEVER;
        }
        let Forgetful { latest, ever } = &mut **self.forgetful.get_or_insert_default();
        let before = mem::replace(latest, node.forgetful().collect());
        for member in latest.iter().filter(|member| !before.contains(member)) {
            tracing::error!(
                node = %id, %member,
                "a member has forgotten entries that it had acknowledged, probably because it runs \
                 on an old copy of its disk; it does not count or vote until the other voters have \
                 readmitted it"
            );
            ever.retain(|id| id != member && state.is_member(*id));
            ever.push(*member);
        }
        if before == [id] {
            tracing::info!(node = %id, "readmitted: the node has its entries again");
        }
        NEVER
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::driver::fixtures::*;

    #[test]
    fn removal_is_reported_once_it_is_committed() {
        let (mut state, mut others) = leader_with_followers();
        let mut warnings = Warnings::default();
        warnings.run(&state);
        let target = raft_core::Configuration::new([NodeId(2), NodeId(3)], []);
        state.node.change_membership(&target).unwrap();
        warnings.run(&state);
        assert!(warnings.was_member);
        exchange(&mut state, &mut others);
        warnings.run(&state);
        assert!(!warnings.was_member);
    }
}
