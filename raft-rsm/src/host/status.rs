//! The totals of a host. The count reads the published status of each replica, and so wakes none.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use raft_core::NodeId;
use serde::{Deserialize, Serialize};

use super::groups::Groups;
use super::{GroupId, GroupStatus};
use crate::sync::lock;
use crate::{ClusterId, Status, TlsStatus};

/// The most replicas in [`HostStatus::attention`].
const ATTENTION_MAX: usize = 32;

/// A count locks the table of groups for this many replicas at a time.
const STEP: usize = 256;

/// A count is used again for this time for each full [`STEP`]. So the share of time that a host spends on
/// counts grows neither with its groups nor with the number of requests.
const REUSE_PER_STEP: Duration = Duration::from_millis(5);

/// The totals of a host. Its size does not grow with the number of groups.
///
/// From 256 replicas on, the figures about replicas may be old: by up to 2 seconds with 100,000 replicas.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct HostStatus {
    /// The host.
    pub id: NodeId,
    /// Its cluster.
    pub cluster: ClusterId,
    /// The address at which other hosts reach it.
    pub address: String,
    /// The names of the state machines that it can run.
    pub machines: Vec<String>,
    /// The number of its replicas.
    pub replicas: usize,
    /// The limit of `replicas`: see [`super::HostOptions::groups_max`].
    pub replicas_max: usize,
    /// How many of them sleep.
    pub asleep: usize,
    /// How many of them follow each host, or lead on this one. The others know no leader.
    pub leaders: BTreeMap<NodeId, usize>,
    /// How many voters each host has in the groups that this host leads.
    pub voters: BTreeMap<NodeId, usize>,
    /// The hosts that have a voter in a group of this host, but exchange no beats with it.
    pub without_contact: Vec<NodeId>,
    /// How many replicas have a [problem](GroupStatus::problem).
    pub problems: usize,
    /// How many of the others have a [warning](GroupStatus::warning).
    pub warnings: usize,
    /// Up to 32 replicas that have a problem or a warning. Those with a problem come first.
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
    /// The state of the host's TLS, or `None` if it uses no TLS.
    pub tls: Option<TlsStatus>,
}

/// The latest count. It is locked during a count, so concurrent callers share the result.
#[derive(Default)]
pub(super) struct LatestCount(Mutex<Count>);

#[derive(Clone, Default)]
struct Count {
    valid_until: Duration,
    replicas: usize,
    asleep: usize,
    leaders: BTreeMap<NodeId, usize>,
    /// Also has the voters of the groups that other hosts lead, with the number 0.
    voters: BTreeMap<NodeId, usize>,
    problems: usize,
    warnings: usize,
    attention: Vec<GroupStatus>,
}

impl HostStatus {
    /// This function blocks for a time that grows with the number of replicas.
    pub(super) fn of(groups: &Groups) -> HostStatus {
        let (parts, mut latest) = (&groups.parts, lock(&groups.latest_count.0));
        if parts.lane(GroupId(0)).now() >= latest.valid_until {
            *latest = Count::of(groups);
        }
        let (id, mut count, usage) = (parts.identity.node, latest.clone(), parts.log.usage());
        let is_cut_off =
            |it: &NodeId| *it != id && !parts.routes.host.contacts.session(*it).is_open;
        let without_contact = count.voters.keys().copied().filter(is_cut_off).collect();
        count.voters.retain(|_, voters| *voters > 0);
        HostStatus {
            id,
            cluster: parts.identity.cluster,
            address: parts.address.clone(),
            machines: parts.machines.keys().map(|name| (*name).to_owned()).collect(),
            replicas: count.replicas,
            replicas_max: groups.groups_max,
            asleep: count.asleep,
            leaders: count.leaders,
            voters: count.voters,
            without_contact,
            problems: count.problems,
            warnings: count.warnings,
            attention: count.attention,
            failure: parts.log.problem(),
            log_bytes: usage.bytes,
            log_live_bytes: usage.live_bytes,
            log_syncs: usage.syncs,
            room_bytes: usage.room_bytes,
            tls: parts.routes.transport.tls_status(),
        }
    }
}

impl Count {
    fn of(groups: &Groups) -> Count {
        let (mut count, mut warned) = (Count::default(), Vec::new());
        let (mut next, mut reuse) = (Some(0), Duration::ZERO);
        while let Some(from) = next {
            let replicas = groups.replicas(GroupId(from), STEP);
            for replica in &replicas {
                let (mut waits, mut has_warning) = (false, false);
                let runs = replica.look(&mut |status, is_asleep| {
                    count.add(status, is_asleep);
                    (waits, has_warning) = (status.waits_for.is_some(), warning(status).is_some());
                });
                let (number, list) = match (!runs || waits, has_warning) {
                    (true, _) => (&mut count.problems, &mut count.attention),
                    (false, true) => (&mut count.warnings, &mut warned),
                    (false, false) => continue,
                };
                *number += 1;
                if list.len() < ATTENTION_MAX {
                    list.push(replica.status());
                }
            }
            count.replicas += replicas.len();
            next = replicas.get(STEP - 1).and_then(|last| last.group.0.checked_add(1));
            reuse += next.map_or(Duration::ZERO, |_| REUSE_PER_STEP);
        }
        count.attention.append(&mut warned);
        // A replica may have recovered between the two reads of its status.
        count.attention.retain(|it| it.problem.is_some() || it.warning.is_some());
        count.attention.truncate(ATTENTION_MAX);
        Count { valid_until: groups.parts.lane(GroupId(0)).now().saturating_add(reuse), ..count }
    }

    fn add(&mut self, status: &Status, is_asleep: bool) {
        let leader = status.leader.filter(|_| status.running);
        self.asleep += usize::from(is_asleep);
        leader.into_iter().for_each(|id| *self.leaders.entry(id).or_default() += 1);
        for voter in status.configuration.voters() {
            *self.voters.entry(voter.id).or_default() += usize::from(leader == Some(status.id));
        }
    }
}

pub(super) fn is_voter(status: &Status) -> bool {
    status.configuration.is_voter_as(status.id, status.incarnation)
}

/// Returns the text of [`GroupStatus::warning`].
pub(super) fn warning(status: &Status) -> Option<&'static str> {
    let has_stalled_follower = status.catching_up.iter().any(|it| it.stalled.is_some());
    let warnings = [
        (status.diverged.is_some(), "its state differs from that of another replica; see the log"),
        (status.disk_full, "its disk is full"),
        (status.lost.is_some(), "it has lost entries, and waits for a leader to replace them"),
        (!is_voter(status), "it is no voter; unless the group is moving, `place` it again"),
        (status.leader.is_none(), "it knows no leader"),
        (has_stalled_follower, "one of its followers does not catch up; see the log"),
    ];
    warnings.into_iter().find(|(applies, _)| status.running && *applies).map(|(_, text)| text)
}
