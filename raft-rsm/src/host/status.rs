//! The totals of a host.

use std::collections::BTreeMap;

use raft_core::NodeId;
use serde::{Deserialize, Serialize};

use super::groups::Groups;
use super::{GroupId, GroupStatus};

/// The most replicas in [`HostStatus::attention`].
const ATTENTION_MAX: usize = 32;

/// The totals of a host. Its size does not grow with the number of groups.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct HostStatus {
    /// The host.
    pub id: NodeId,
    /// The number of its replicas.
    pub replicas: usize,
    /// How many of them sleep.
    pub asleep: usize,
    /// How many of them follow each host, or lead on this one. The others know no leader.
    pub leaders: BTreeMap<NodeId, usize>,
    /// How many of them have a [problem](GroupStatus::problem).
    pub problems: usize,
    /// Up to 32 replicas that have a problem or know no leader. Those with a problem come first.
    pub attention: Vec<GroupStatus>,
    /// Why the shared log has stopped, and with it all replicas. The host then needs a restart.
    pub failure: Option<String>,
    /// The length of the files of the shared log, in bytes.
    pub log_bytes: u64,
    /// The part of `log_bytes` that the replicas still need.
    pub log_live_bytes: u64,
    /// How many syncs the writes have waited for since the start.
    pub log_syncs: u64,
    /// How many more bytes of commands fit on the disk.
    pub room_bytes: u64,
}

impl HostStatus {
    pub(super) fn of(groups: &Groups) -> HostStatus {
        let (parts, replicas) = (&groups.parts, groups.replicas(GroupId(0), usize::MAX));
        let usage = parts.log.usage();
        let mut status = HostStatus {
            id: parts.identity.node,
            replicas: replicas.len(),
            asleep: 0,
            leaders: BTreeMap::new(),
            problems: 0,
            attention: Vec::new(),
            failure: parts.log.problem(),
            log_bytes: usage.bytes,
            log_live_bytes: usage.live_bytes,
            log_syncs: usage.syncs,
            room_bytes: usage.room_bytes,
        };
        let mut without_leader = Vec::new();
        for replica in replicas.iter().map(|replica| replica.status()) {
            status.asleep += usize::from(replica.asleep);
            status.problems += usize::from(replica.problem.is_some());
            replica.leader.iter().for_each(|id| *status.leaders.entry(*id).or_default() += 1);
            let list = match replica {
                GroupStatus { problem: Some(_), .. } => &mut status.attention,
                GroupStatus { leader: None, .. } => &mut without_leader,
                GroupStatus { .. } => continue,
            };
            if list.len() < ATTENTION_MAX {
                list.push(replica);
            }
        }
        status.attention.append(&mut without_leader);
        status.attention.truncate(ATTENTION_MAX);
        status
    }
}
