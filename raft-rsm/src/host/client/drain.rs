//! Moves all groups away from some hosts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

use futures::{StreamExt, stream};
use raft_core::NodeId;

use super::HostClient;
use crate::host::groups::ids;
use crate::host::{GroupError, GroupId, GroupStatus};
use crate::sync::lock;

/// The most groups that one call moves at the same time.
const MOVING_MAX: usize = 128;

/// The number of replicas on each host that can take more.
type Counts = BTreeMap<NodeId, usize>;

impl HostClient {
    /// Moves all groups away from these hosts, which need not run. Each replica goes to the other host with
    /// the fewest replicas. So name all hosts that must stay empty. Up to 128 groups move at the same
    /// time, and the deadline applies to each group.
    ///
    /// The call cannot find a group whose hosts are all down.
    ///
    /// # Errors
    /// The first error, after all groups were tried: one of the other hosts does not answer, a group has no
    /// leader, or too few hosts remain for its voters.
    pub async fn drain(&self, hosts: &[NodeId]) -> Result<(), GroupError> {
        self.drain_with(hosts, |_, _| ()).await
    }

    /// Like [`HostClient::drain`]. After each group, `progress` gets the result for this group, and the
    /// number of all groups that the call tries to move.
    ///
    /// # Errors
    /// Those of [`HostClient::drain`].
    pub async fn drain_with(
        &self,
        hosts: &[NodeId],
        mut progress: impl FnMut(&Result<(), GroupError>, usize),
    ) -> Result<(), GroupError> {
        let (mut counts, mut affected, mut result) = (Counts::new(), BTreeSet::new(), Ok(()));
        for host in self.sorted(&self.hosts.listed)? {
            let (is_drained, mut count) = (hosts.contains(&host), 0);
            let visit = |it: GroupStatus| {
                count += 1;
                if is_drained || hosts.iter().any(|host| it.configuration.contains(*host)) {
                    affected.insert(it.id);
                }
            };
            match self.visit_groups(host, !is_drained, visit).await {
                _ if is_drained => {}
                Ok(()) => _ = counts.insert(host, count),
                Err(error) => result = result.and(Err(error)),
            }
        }
        let (counts, all) = (Mutex::new(counts), affected.len());
        let moves = stream::iter(affected).map(|id| self.move_away(id, hosts, &counts));
        let mut moves = moves.buffer_unordered(MOVING_MAX);
        while let Some(moved) = moves.next().await {
            progress(&moved, all);
            result = result.and(moved);
        }
        result
    }

    async fn move_away(
        &self,
        id: GroupId,
        hosts: &[NodeId],
        counts: &Mutex<Counts>,
    ) -> Result<(), GroupError> {
        let (leader, replicas, _) = self.repeat(|| self.leader(id)).await?;
        let mut voters = ids(&replicas[&leader].configuration);
        while let Some(at) = voters.iter().position(|voter| hosts.contains(voter)) {
            let mut counts = lock(counts);
            let free = counts.iter_mut().filter(|(other, _)| !voters.contains(other));
            // An interrupted call may have started a replica already.
            let best = free.min_by_key(|(other, count)| (!replicas.contains_key(other), **count));
            let (other, count) = best.ok_or_else(|| {
                GroupError::Refused(format!("no other host can take group {id}; add a host"))
            })?;
            (voters[at], *count) = (*other, *count + 1);
        }
        self.place(id, &voters).await
    }
}
