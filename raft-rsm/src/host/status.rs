//! The totals of a host, and whether it is ready.
//!
//! A *count* goes through all replicas, and adds up their statuses. It reads the status that each replica has
//! published, and so wakes none of them.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::Ordering;
use std::time::Duration;

use raft_core::NodeId;
use serde::{Deserialize, Serialize};

use super::groups::Groups;
use super::healing::HealingStatus;
use super::{GroupId, GroupStatus};
use crate::sync::lock;
use crate::{ClusterId, Status, TlsStatus};

/// The most replicas in [`HostStatus::attention`].
const ATTENTION_MAX: usize = 32;

/// A count locks the table of groups for this many replicas at a time.
const STEP: usize = 256;

/// How long the host reuses the result of a count, for each full [`STEP`] of replicas. With more replicas, a
/// count takes longer, but is also reused for longer. So the host spends a bounded share of its time on
/// counts, however many groups it has and however often clients ask.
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
    /// For each host: how many of the replicas here know it as their leader. A replica that leads counts for
    /// this host, and one that knows no leader is not counted.
    pub leaders: BTreeMap<NodeId, usize>,
    /// How many voters each host has in the groups that this host leads.
    pub voters: BTreeMap<NodeId, usize>,
    /// The hosts that have a voter in a group of this host, but exchange no beats with it.
    pub without_contact: Vec<NodeId>,
    /// How many replicas have a [problem](GroupStatus::problem).
    pub problems: usize,
    /// How many of the replicas without a problem have a [warning](GroupStatus::warning).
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
    /// Why the host is not ready, with a remedy, as a text for people. Stop another host only while this one
    /// is ready. Hosts of release 0.1.2 give no reason.
    ///
    /// After its start, a host asks all other running hosts which of their groups have a voter on it. The
    /// host is ready when it works, when it has all these voters, and when they have caught up.
    #[serde(skip)]
    pub waits_for: Option<String>,
    /// How many groups have a voter on this host that the host lacks, for example after the loss of its disk.
    #[serde(skip)]
    pub missing: usize,
    /// For each host: how many of the replicas here name it as a voter.
    #[doc(hidden)]
    #[serde(skip)]
    pub named_voters: BTreeMap<NodeId, usize>,
    /// The hosts that exchange beats with this one.
    #[serde(skip)]
    pub(super) in_contact: Vec<NodeId>,
    /// Whether the host is stuck, because its disk hangs or a state machine blocks a lane.
    #[serde(skip)]
    pub(super) hangs: bool,
}

/// The fields of [`HostStatus`] that release 0.1.2 lacks, in their order.
type Additions = (Option<String>, usize, BTreeMap<NodeId, usize>, Vec<NodeId>, bool);

/// The latest count. It is locked during a count, so concurrent callers share the result.
#[derive(Default)]
pub(super) struct LatestCount(Mutex<Count>);

#[derive(Clone, Default)]
struct Count {
    /// Until this time, on the runtime's clock, the host reuses this count.
    valid_until: Duration,
    replicas: usize,
    asleep: usize,
    leaders: BTreeMap<NodeId, usize>,
    voters: BTreeMap<NodeId, usize>,
    named_voters: BTreeMap<NodeId, usize>,
    /// The state of the healing, read before the replicas were counted. Suppose that it were read afterwards,
    /// and that a lost replica returned in between. The count would not include the replica yet, and the
    /// healing would no longer list it as missing. The host would look ready although the replica has yet to
    /// catch up.
    healing: HealingStatus,
    /// The number of replicas that keep the host from being ready.
    unfit: usize,
    /// The group of the first such replica.
    first_unfit: Option<GroupId>,
    problems: usize,
    warnings: usize,
    attention: Vec<GroupStatus>,
}

impl HostStatus {
    /// Returns the totals. If a new count is due, it blocks for a time that grows with the number of replicas.
    pub(super) fn of(groups: &Groups) -> HostStatus {
        let parts = &groups.parts;
        let mut latest = lock(&groups.latest_count.0);
        if parts.lane(GroupId(0)).now() >= latest.valid_until {
            *latest = Count::of(groups);
        }
        let id = parts.identity.node;
        let count = latest.clone();
        let usage = parts.log.usage();
        let is_cut_off =
            |it: &NodeId| *it != id && !parts.routes.host.contacts.session(*it).is_open;
        let without_contact = count.named_voters.keys().copied().filter(is_cut_off).collect();
        let hangs = parts.routes.host.contacts.is_stuck();
        let waits_for = match hangs {
            true if parts.routes.disk_hangs.load(Ordering::Relaxed) => {
                Some("its disk, which hangs; check the disk, or `drain` the host".to_owned())
            }
            true => Some("a state machine that hangs; restart the host".to_owned()),
            false => count.waits_for(),
        };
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
            waits_for,
            missing: count.healing.missing,
            named_voters: count.named_voters,
            in_contact: parts.routes.host.contacts.open(),
            hangs,
        }
    }

    /// Encodes the [`Additions`], which follow the status in an answer.
    pub(super) fn additions(&self) -> Vec<u8> {
        let fields =
            (&self.waits_for, self.missing, &self.named_voters, &self.in_contact, self.hangs);
        // The serialization cannot fail for these types.
        postcard::to_allocvec(&fields).unwrap_or_default()
    }

    /// Fills in the fields that [`HostStatus::additions`] has encoded. They stay empty if the host has sent
    /// none.
    pub(super) fn with_additions(self, bytes: &[u8]) -> HostStatus {
        let fields: Additions = postcard::from_bytes(bytes).unwrap_or_default();
        let (waits_for, missing, named_voters, in_contact, hangs) = fields;
        HostStatus { waits_for, missing, named_voters, in_contact, hangs, ..self }
    }

    /// Returns whether the host works, and has room for a further replica on its disk.
    pub(super) fn takes_replicas(&self) -> bool {
        self.failure.is_none() && !self.hangs && self.room_bytes > 0
    }
}

impl Count {
    fn of(groups: &Groups) -> Count {
        let healing = groups.healing.status(&groups.parts.routes.host.contacts.open());
        let mut count = Count { healing, ..Count::default() };
        let mut warned = Vec::new();
        let mut next = Some(0);
        let mut reuse = Duration::ZERO;
        while let Some(from) = next {
            let replicas = groups.replicas(GroupId(from), STEP);
            for replica in &replicas {
                let health = replica.look(&mut |status, is_asleep| count.add(status, is_asleep));
                if health.delays_readiness {
                    count.unfit += 1;
                    count.first_unfit.get_or_insert(replica.group);
                }
                let (number, list) = match (health.has_problem, health.warning.is_some()) {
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
        // The loop has read each of these replicas twice, by `look` and by `status`. Leave out a replica that
        // has recovered in between.
        count.attention.retain(|it| it.problem.is_some() || it.warning.is_some());
        count.attention.truncate(ATTENTION_MAX);
        Count { valid_until: groups.parts.lane(GroupId(0)).now().saturating_add(reuse), ..count }
    }

    fn add(&mut self, status: &Status, is_asleep: bool) {
        let leader = status.leader.filter(|_| status.running);
        if is_asleep {
            self.asleep += 1;
        }
        if let Some(id) = leader {
            *self.leaders.entry(id).or_default() += 1;
        }
        for voter in status.configuration.voters() {
            *self.named_voters.entry(voter.id).or_default() += 1;
            if leader == Some(status.id) {
                *self.voters.entry(voter.id).or_default() += 1;
            }
        }
    }

    /// Returns the text of [`HostStatus::waits_for`].
    fn waits_for(&self) -> Option<String> {
        let HealingStatus { unsurveyed, missing, without_majority, obstacle } = &self.healing;
        if *without_majority > 0 {
            return Some(format!(
                "its lost replicas, {missing} in all; groups without a leader and a majority hold up \
                 {without_majority} of them; start the other hosts, or repeat an interrupted \
                 creation; if the majority is lost for ever, take a backup of each such group, restore it under \
                 a new id, and destroy the old one"
            ));
        }
        if *missing > 0 {
            let cause = obstacle.as_ref().map_or(String::new(), |text| format!("; {text}"));
            return Some(format!("its lost replicas to return, {missing} in all{cause}"));
        }
        if let Some(host) = unsurveyed {
            return Some(format!("the answer of host {host}, which may count on its replicas"));
        }
        let count = self.unfit;
        let group = self.first_unfit?;
        Some(format!(
            "its replicas that other hosts count on, but that do not work or have not caught up; they are {count} in \
             all, and one belongs to group {group}"
        ))
    }
}
