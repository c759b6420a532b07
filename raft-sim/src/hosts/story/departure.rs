//! Lets the leader of a group give up its leadership in a planned way, after all faults have ended. The run
//! fails if a command that is proposed meanwhile ends with an unknown outcome, or if a replica that stays fails a
//! read or a subscription.

use std::fmt::Display;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::StreamExt;
use futures::future::{join_all, join4, select};
use raft_rsm::host::GroupId;
use raft_rsm::{ClientError, Consistency, NodeId, TransferError};

use super::{Machine, Story};
use crate::hosts::chain::State;

/// An offset that makes the writers' commands differ from all earlier commands of the run. A writer is a task
/// that proposes commands during a departure. Each of its commands contains the writer's number plus this
/// offset.
const FIRST_WRITER: u64 = 100;

/// How a leader departs.
#[derive(Copy, Clone, Debug)]
enum Kind {
    Transfer,
    Shutdown,
    Removal,
    Drain,
}

impl Story<'_> {
    /// Lets the leader of a group with at least three voters depart while writers propose commands. One
    /// writer uses a client of the hosts. Each of the others proposes through one of the followers.
    pub(super) async fn departure(&self, groups: &[GroupId]) {
        let world = self.world;
        let random = &mut world.random("departure");
        let mut groups = groups.to_vec();
        random.shuffle(&mut groups);
        let id = groups.into_iter().find(|id| self.hosts_of(*id, "last").len() > 2);
        let Some(id) = id else { return };
        // The callers wake the group. So it departs in its sleep only if they begin later.
        let is_asleep = world.random("departure in sleep").chance(0.3);
        if is_asleep {
            world.settle(&[id], &[]).await;
            world.count("departures of sleeping leaders");
        }
        // Waits for a leader. The group can be without one for a moment, while the leadership passes to a
        // voter with a higher priority.
        let has_leader = || world.leader(id).map(drop).ok_or(format!("group {id} has no leader"));
        world.until(Duration::from_secs(10), has_leader).await;
        let leader = world.leader(id).unwrap().id;
        let mut others = self.hosts_of(id, "last");
        others.retain(|host| *host != leader);

        let has_departed = &AtomicBool::new(false);
        let group = &self.client.group::<Machine>(id);
        let through_client = self.write(id, 0, has_departed, |command| async move {
            group.propose(&command).await.map_err(|error| (error.may_take_effect(), error))
        });
        let through_replicas = join_all(others.iter().map(|host| {
            self.write(id, host.0, has_departed, move |command| async move {
                let raft = world.host(*host).unwrap().group::<Machine>(id).unwrap();
                let result = raft.forwarding().propose(command).await;
                result.map_err(|error| (error.may_take_effect(), error))
            })
        }));
        let readers = join_all(others.iter().map(|host| self.read(id, *host, has_departed)));
        let departure = async {
            let kind =
                *random.choose(&[Kind::Transfer, Kind::Shutdown, Kind::Removal, Kind::Drain]);
            if !is_asleep {
                world.pause(random, 50).await;
            }
            self.depart(id, leader, &others, kind).await;
            has_departed.store(true, Ordering::Relaxed);
        };
        join4(through_client, through_replicas, readers, departure).await;
    }

    async fn depart(&self, id: GroupId, leader: NodeId, others: &[NodeId], kind: Kind) {
        let Story { world, client, .. } = self;
        world.trace(format_args!("departure of host {leader} from group {id}: {kind:?}"));
        match kind {
            Kind::Transfer => {
                match client.group::<Machine>(id).transfer_leadership(None).await {
                    // This error is harmless: the leader is already transferring its leadership to a voter
                    // with a higher priority.
                    Err(ClientError::Transfer(TransferError::InProgress { .. })) => {}
                    transferred => _ = transferred.unwrap(),
                }
            }
            Kind::Shutdown => {
                world.shut_down(leader);
                let has_successor = || match world.leader(id) {
                    Some(status) if status.id != leader => Ok(()),
                    Some(_) | None => Err(format!("no successor leads{}", world.describe(id))),
                };
                world.until(Duration::from_secs(10), has_successor).await;
            }
            Kind::Removal => client.place(id, others).await.unwrap(),
            Kind::Drain => {
                let is_full = |id| world.host(id).is_some_and(|it| it.status().room_bytes == 0);
                if world.ids.iter().copied().any(is_full) {
                    world.count("drains just after a full disk");
                }
                // An error is tolerated here, because a drain cannot move a group that has a voter on every
                // host.
                let drained = client.drain(&[leader]).await;
                world.trace(format_args!("drain of host {leader}: {drained:?}"));
                if others.len() + 1 == world.ids.len() {
                    return;
                }
                assert!(!world.replicas(id).contains_key(&leader), "{drained:?}");
            }
        }
        world.count("departures");
    }

    /// Reads and subscribes in the process of `host` until the leader has departed.
    async fn read(&self, id: GroupId, host: NodeId, has_departed: &AtomicBool) {
        let Story { world, checks, .. } = self;
        let random = &mut world.random(&format!("reader {host}"));
        world.pause(random, 10).await;
        let raft = world.host(host).unwrap().group::<Machine>(id).unwrap();
        let least = checks.acknowledged(id);
        let subscription = raft.subscribe(&()).for_each(|update| async move {
            let update =
                update.unwrap_or_else(|it| panic!("a departure fails a subscription: {it}"));
            checks.read(id, least, update.answer);
        });
        let reads = async {
            for number in (0..).take_while(|_| !has_departed.load(Ordering::Relaxed)) {
                let consistency = *random.choose(&[Consistency::Linearizable, Consistency::Lease]);
                let before = checks.acknowledged(id);
                match raft.query_with((), consistency).await {
                    Ok(state) => {
                        checks.read(id, before, state);
                        world.count("answered reads beside departures");
                    }
                    Err(error) => {
                        panic!("a departure fails a read of group {id} on host {host}: {error}")
                    }
                }
                world.pause(random, 5 + number).await;
            }
        };
        select(pin!(reads), pin!(subscription)).await;
    }

    /// Proposes commands until the leader has departed. The flag in an error of `propose` tells whether the
    /// command may take effect.
    async fn write<E: Display, F: Future<Output = Result<State, (bool, E)>>>(
        &self,
        id: GroupId,
        writer: u64,
        has_departed: &AtomicBool,
        propose: impl Fn(u64) -> F,
    ) {
        let Story { world, checks, .. } = self;
        let random = &mut world.random(&format!("writer {writer}"));
        for number in (0..).take_while(|_| !has_departed.load(Ordering::Relaxed)) {
            // The pauses grow, so that the writer proposes only a few commands even if a drain takes long.
            world.pause(random, 10 + number).await;
            let command = ((FIRST_WRITER + writer) << 32) + number;
            let before = checks.acknowledged(id);
            let result = propose(command).await.map_err(|(is_in_doubt, error)| {
                assert!(!is_in_doubt, "a departure leaves a command in doubt: {error}");
                false
            });
            if result.is_ok() {
                world.count("answered commands beside departures");
            }
            checks.proposed(id, before, command, result);
        }
    }
}
