//! The disk of a host stays full. When groups leave this host, the host must free the space that those groups
//! used.

use std::time::Duration;

use futures::future::join_all;
use raft_rsm::NodeId;
use raft_rsm::host::GroupId;

use super::Story;
use crate::Random;
use crate::hosts::ballast::Ballast;
use crate::hosts::faults::any_crash;
use crate::hosts::lock;

/// The id of the first group that fills the disk.
const FIRST_FILLER: u64 = 2000;

const FREES_WITHIN: Duration = Duration::from_secs(30);

impl Story<'_> {
    pub(super) async fn fill_disk(&self, groups: &[GroupId], random: &mut Random) {
        let Story { world, client, .. } = self;
        let mut hosts = world.ids.clone();
        random.shuffle(&mut hosts);
        let voters = &hosts[..3];
        let host = hosts[0];
        let count = *random.choose(&[8, 16, 32]);
        let fillers = Vec::from_iter((FIRST_FILLER..).take(count).map(GroupId));
        let created =
            join_all(fillers.iter().map(|id| client.create::<Ballast>(*id, voters))).await;
        created.into_iter().for_each(Result::unwrap);
        self.write_ballast(&fillers, 1).await;

        world.report("disk that stays full", host);
        let capacity = world.disks[&host].used_bytes() + random.choose(&[0, 0, 3000]);
        lock(&world.capacities).insert(host, capacity);
        world.heal();
        self.write_ballast(&fillers, random.within(1..4)).await;
        if random.chance(0.3) {
            world.restart(host, any_crash(random));
        }

        let leaving = &fillers[count / 8..];
        if random.chance(0.5) {
            let destroyed = join_all(leaving.iter().map(|id| client.destroy(*id))).await;
            destroyed.into_iter().for_each(Result::unwrap);
        } else {
            let moved = join_all(leaving.iter().map(|id| client.place(*id, &voters[1..]))).await;
            moved.into_iter().for_each(Result::unwrap);
        }
        world.until(FREES_WITHIN, || self.has_freed_its_log(host)).await;
        if world.host(host).is_some_and(|host| host.status().room_bytes > 0) {
            world.count("full hosts that get room again");
        }
        lock(&world.capacities).clear();
        world.heal();
        self.append_to_all(groups, 0).await;
    }

    /// Proposes `commands` commands to each group. The proposals succeed even if one disk is full, because
    /// the other two voters have room.
    async fn write_ballast(&self, groups: &[GroupId], commands: u64) {
        let command = &"x".repeat(150);
        let write = |id| async move {
            let session = self.client.group::<Ballast>(id).session();
            for _ in 0..commands {
                session
                    .propose(command)
                    .await
                    .unwrap_or_else(|error| panic!("group {id}: {error}"));
            }
        };
        join_all(groups.iter().copied().map(write)).await;
    }

    /// Checks that the host has room again, or else that its shared log has little obsolete data left to
    /// free.
    fn has_freed_its_log(&self, host: NodeId) -> Result<(), String> {
        let status = self.world.host(host).ok_or(format!("the full host {host} does not start"))?;
        let status = status.status();
        let all = status.log_bytes;
        let live = status.log_live_bytes;
        let slack = (self.world.setup.segment_bytes / 16).max(64 * 1024);
        match status.room_bytes > 0 || all <= live + live / 2 + slack {
            true => Ok(()),
            false => {
                Err(format!("the log of host {host} stays full, with {live} of {all} bytes live"))
            }
        }
    }
}
