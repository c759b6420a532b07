//! Finds restored groups. A group that has lost its majority is restored from a backup under a new id.
//!
//! The store uses a restored group only after its original is destroyed. Otherwise both could serve the same
//! keys.

use std::collections::BTreeSet;

use raft_rsm::StateMachine;
use raft_rsm::host::{GroupError, GroupId};

use super::Store;
use crate::Error;
use crate::controller::Controller;
use crate::shards::{Query, Reply, shard_of};

impl Store {
    pub(super) async fn is_destroyed(&self, group: GroupId) -> bool {
        matches!(self.hosts.locate(group).await, Err(GroupError::Destroyed(_)))
    }

    /// Asks each host for the groups that run the controller's state machine. Returns such a group if exactly
    /// one is found. Hosts that do not answer are skipped.
    pub(super) async fn find_controller(&self) -> Option<GroupId> {
        let mut found = BTreeSet::new();
        for host in self.hosts.hosts() {
            let groups = self.hosts.groups(host).await.unwrap_or_default().into_iter();
            let controllers = groups.filter(|it| Some(&*it.machine) == Controller::service_name());
            found.extend(controllers.map(|it| it.id));
        }
        found.pop_first().filter(|_| found.is_empty())
    }

    /// Returns the group from whose backup `new` was restored, or `None` if `new` serves no shard that is
    /// assigned to another group.
    pub(super) async fn original_of(
        &self,
        new: GroupId,
        Controller { current, next, groups, .. }: &Controller,
    ) -> Result<Option<GroupId>, Error> {
        if groups.contains(&new) {
            return Ok(None);
        }
        let mut served = Vec::new();
        for (shard, owner) in current.owners.iter().enumerate() {
            let stays = next.as_ref().is_none_or(|next| next.owners.get(shard) == Some(owner));
            if stays && *owner != new {
                served.push((*owner, self.serves(new, shard).await?));
            }
        }
        let Some(&(old, _)) = served.iter().find(|(_, is_served)| *is_served) else {
            return Ok(None);
        };
        if !self.is_destroyed(old).await {
            return Err(Error::Refused(format!(
                "group {new} has shards of group {old}; if it replaces that group, run `group destroy {old}` first"
            )));
        }
        if served.contains(&(old, false)) {
            return Err(Error::Refused(format!(
                "group {new} lacks some shards of group {old}; restore a backup from after the last move"
            )));
        }
        Ok(Some(old))
    }

    async fn serves(&self, group: GroupId, shard: usize) -> Result<bool, Error> {
        let key = (0_u32..).map(|it| it.to_string()).find(|key| shard_of(key) == shard);
        let reply = self.group(group).query(&Query::Get(key.unwrap_or_default())).await?;
        Ok(!matches!(reply, Reply::WrongGroup))
    }
}
