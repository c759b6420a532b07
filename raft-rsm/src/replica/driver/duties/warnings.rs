//! Logs that a member has started from an old copy of its disk, and that this node is readmitted.

use std::mem;
use std::time::Duration;

use raft_core::NodeId;

use super::NEVER;
use crate::replica::driver::state::State;

#[derive(Default)]
pub(super) struct Warnings {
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
