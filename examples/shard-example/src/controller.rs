//! Assigns the shards to groups. The controller plans the next assignment only after all moves of the
//! previous one are complete.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::io;

use raft_rsm::host::GroupId;
use raft_rsm::{Context, SnapshotView, StateMachine};
use serde::{Deserialize, Serialize};

use crate::shards::SHARDS;

pub(crate) const CONTROLLER: GroupId = GroupId(0);

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Controller {
    pub(crate) current: Assignment,
    /// The assignment to which the shards are moving.
    pub(crate) next: Option<Assignment>,
    pub(crate) groups: BTreeSet<GroupId>,
    /// The groups that have left. They may be destroyed already, so a late `Join` must not give them shards.
    left: BTreeSet<GroupId>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Assignment {
    pub(crate) number: u64,
    /// The group of each shard. Empty until a group has joined.
    pub(crate) owners: Vec<GroupId>,
}

/// A repeated command has no further effect.
#[derive(Serialize, Deserialize)]
pub(crate) enum Change {
    Join(GroupId),
    Leave(GroupId),
    /// All shards have reached their groups in the assignment with this number.
    Publish(u64),
    /// The group `new` was restored from a backup of `old`, and takes its place.
    Replace {
        old: GroupId,
        new: GroupId,
    },
}

impl Controller {
    fn replace(&mut self, old: GroupId, new: GroupId) {
        let assignments = self.next.iter_mut().chain([&mut self.current]);
        let owners = assignments.flat_map(|assignment| &mut assignment.owners);
        owners.filter(|owner| **owner == old).for_each(|owner| *owner = new);
        if self.groups.remove(&old) {
            self.groups.insert(new);
        }
        self.left.insert(old);
    }

    /// Returns an even distribution that moves as few shards as possible.
    fn balanced(&self) -> Vec<GroupId> {
        let owners = &self.current.owners;
        let mut groups = Vec::from_iter(self.groups.iter().copied());
        groups.sort_by_key(|group| Reverse(owners.iter().filter(|it| *it == group).count()));
        let mut places: Vec<_> = groups.into_iter().cycle().take(SHARDS).collect();
        let mut keep = |shard| {
            let place = places.iter().position(|it| Some(it) == owners.get(shard))?;
            Some(places.swap_remove(place))
        };
        let kept: Vec<_> = (0..SHARDS).map(&mut keep).collect();
        kept.into_iter().filter_map(|owner| owner.or_else(|| places.pop())).collect()
    }
}

impl StateMachine for Controller {
    type Command = Change;
    type Response = Result<(), String>;
    type Query = ();
    type Answer = Controller;

    fn service_name() -> Option<&'static str> {
        Some("shard controller")
    }

    fn version() -> u32 {
        2
    }

    fn since(change: &Change) -> u32 {
        if matches!(change, Change::Replace { .. }) { 2 } else { 1 }
    }

    fn apply(&mut self, _: &Context, change: Change) -> Result<(), String> {
        match change {
            Change::Join(group) if self.left.contains(&group) => {
                return Err(format!("group {group} has left; choose a new id"));
            }
            Change::Join(group) => _ = self.groups.insert(group),
            Change::Leave(group) if self.groups.iter().eq([&group]) => {
                return Err(format!("group {group} is the last one; let another group join first"));
            }
            Change::Leave(group) if self.groups.remove(&group) => _ = self.left.insert(group),
            Change::Leave(group) if self.left.contains(&group) => {}
            Change::Leave(group) => return Err(format!("group {group} has not joined")),
            Change::Publish(number) => {
                if let Some(next) = self.next.take_if(|next| next.number == number) {
                    self.current = next;
                }
            }
            Change::Replace { old, new } => self.replace(old, new),
        }
        let owners = self.balanced();
        if self.next.is_none() && owners != self.current.owners {
            self.next = Some(Assignment { number: self.current.number + 1, owners });
        }
        Ok(())
    }

    fn query(&self, (): ()) -> Controller {
        self.clone()
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        raft_rsm::checked_snapshot_of(self)
    }

    fn restore(&mut self, image: &mut dyn io::Read) -> io::Result<()> {
        raft_rsm::restore_into(self, image)
    }
}
