//! Logs that a voter has long had no leader, that a member has started from an old copy of its disk, and that this
//! node is readmitted.

use std::mem;
use std::time::Duration;

use raft_core::NodeId;

use super::NEVER;
use crate::grace::Grace;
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

/// For how long this node has been a voter without a leader.
#[derive(Default)]
pub(super) struct Leaderless(Grace);

impl Leaderless {
    pub(super) fn run(&mut self, state: &State) {
        let node = &state.node;
        let id = node.id();
        // A host warns once of an absent host, and not for each of its groups.
        let lacks_leader = node.leader().is_none()
            && node.configuration().is_voter(id)
            && !state.settings.is_on_host;
        if self.0.runs_out(lacks_leader, state.now) {
            tracing::warn!(node = %id, "no leader for a minute; check that most voters run and reach each other");
        }
    }
}
