//! Notices data that moves between groups during their backup.
//!
//! An application sends its coordinator a command between the steps of a move. Suppose that no such command enters the
//! log while the groups are copied. Each move has then changed at most one group, so the copies fit together in
//! whichever order they were taken.

use std::collections::BTreeMap;

use raft_dashboard::hosts::Survey;
use raft_rsm::NodeId;
use raft_rsm::host::{GroupError, GroupId, GroupStatus, HostClient};
use raft_rsm::raft_core::EntryId;

/// The state of all coordinators before the first copy. A coordinator outside the backup can move its groups' data too.
pub(super) struct Coordinators {
    /// The names of the coordinating machines of each host that has any.
    machines: BTreeMap<NodeId, Vec<String>>,
    log_ends: BTreeMap<GroupId, EntryId>,
}

impl Coordinators {
    pub(super) async fn find(
        client: &HostClient,
        survey: &Survey,
    ) -> Result<Coordinators, GroupError> {
        let hosts = survey.statuses().filter(|host| !host.coordinators.is_empty());
        let machines = hosts.map(|host| (host.id, host.coordinators.clone())).collect();
        let mut found = Coordinators { machines, log_ends: BTreeMap::new() };
        found.log_ends = found.log_ends_now(client).await?;
        Ok(found)
    }

    pub(super) fn are_involved(&self) -> bool {
        !self.log_ends.is_empty()
    }

    /// Returns a coordinator whose log has changed.
    pub(super) async fn changed(&self, client: &HostClient) -> Result<Option<GroupId>, GroupError> {
        let now = self.log_ends_now(client).await?;
        let mut ids = now.keys().chain(self.log_ends.keys());
        Ok(ids.find(|id| now.get(id) != self.log_ends.get(id)).copied())
    }

    async fn log_ends_now(
        &self,
        client: &HostClient,
    ) -> Result<BTreeMap<GroupId, EntryId>, GroupError> {
        let mut ends = BTreeMap::new();
        for (host, machines) in &self.machines {
            let note = |it: GroupStatus| {
                if machines.contains(&it.machine) {
                    let end = ends.entry(it.id).or_insert(it.last);
                    *end = it.last.max(*end);
                }
            };
            match client.visit_groups(*host, true, note).await {
                // The other replicas have each answered command too.
                Err(GroupError::Unavailable(..)) => {}
                listed => listed?,
            }
        }
        Ok(ends)
    }
}
