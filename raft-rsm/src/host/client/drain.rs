//! Moves all groups away from some hosts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures::{StreamExt, stream};
use raft_core::NodeId;

use super::HostClient;
use crate::host::groups::ids;
use crate::host::{GroupError, GroupId, GroupStatus, HostStatus, hash};
use crate::sync::lock;

/// The most groups that one call moves at the same time.
const MOVING_MAX: usize = 128;

/// After this many errors, a call begins with no further group, because they probably share a cause.
const ERRORS_MAX: usize = 1000;

/// The hosts that are not drained. Their numbers of replicas include the planned moves.
type Targets = BTreeMap<NodeId, HostStatus>;

impl HostClient {
    /// Moves all groups away from these hosts, which need not run. Each replica goes to the other host with
    /// the fewest replicas, among those that have its machine and are below their limit. So name all hosts that
    /// must stay empty. Up to 128 groups move at the same time, and the deadline applies to each group.
    ///
    /// The call cannot find a group whose hosts are all down.
    ///
    /// # Errors
    /// The first error, after all groups were tried or 1,000 have failed: one of the other hosts does not
    /// answer, a group has no leader, or too few hosts remain for its voters.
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
        let (mut targets, mut affected, mut result) = (Targets::new(), BTreeSet::new(), Ok(()));
        for host in self.sorted(&self.hosts.listed)? {
            let (is_drained, mut count) = (hosts.contains(&host), 0);
            let visit = |it: GroupStatus| {
                count += 1;
                if is_drained || hosts.iter().any(|host| it.configuration.contains(*host)) {
                    affected.insert(it.id);
                }
            };
            match self.visit_groups(host, !is_drained, visit).await {
                Ok(()) if is_drained => {}
                Err(_) if is_drained && count == 0 => {}
                Ok(()) => match self.repeat(|| self.status(host)).await {
                    Ok(status) => {
                        _ = targets.insert(host, HostStatus { replicas: count, ..status })
                    }
                    Err(error) => result = result.and(Err(error)),
                },
                Err(error) => result = result.and(Err(error)),
            }
        }
        let (targets, all) = (Mutex::new(targets), affected.len());
        let errors = AtomicUsize::new(0);
        // A repeated call must not stop at the same groups.
        let mut affected = Vec::from_iter(affected);
        let salt = self.runtime.random();
        affected.sort_by_cached_key(|id| hash([salt, id.0]));
        let begun = std::iter::from_fn(|| {
            affected.pop().filter(|_| errors.load(Ordering::Relaxed) < ERRORS_MAX)
        });
        let moves = stream::iter(begun).map(|id| self.move_away(id, hosts, &targets));
        let mut moves = moves.buffer_unordered(MOVING_MAX);
        while let Some(moved) = moves.next().await {
            progress(&moved, all);
            errors.fetch_add(moved.is_err().into(), Ordering::Relaxed);
            result = result.and(moved);
        }
        result
    }

    async fn move_away(
        &self,
        id: GroupId,
        hosts: &[NodeId],
        targets: &Mutex<Targets>,
    ) -> Result<(), GroupError> {
        let (leader, replicas, _) = self.repeat(|| self.leader(id)).await?;
        let mut voters = ids(&replicas[&leader].configuration);
        while let Some(at) = voters.iter().position(|voter| hosts.contains(voter)) {
            let mut targets = lock(targets);
            // An interrupted call may have started a replica already.
            let has_replica = |it: &HostStatus| replicas.contains_key(&it.id);
            let free = targets.values_mut().filter(|it| {
                !voters.contains(&it.id)
                    && it.machines.contains(&replicas[&leader].machine)
                    && (it.replicas < it.replicas_max || has_replica(it))
            });
            let best = free.min_by_key(|it| (!has_replica(it), it.replicas));
            let target = best.ok_or_else(|| {
                GroupError::Refused(format!("no other host can take group {id}; add a host"))
            })?;
            target.replicas += usize::from(!has_replica(target));
            voters[at] = target.id;
        }
        self.place(id, &voters).await
    }
}
