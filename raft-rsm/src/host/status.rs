//! A host's summary statistics, and whether the host is ready.
//!
//! To compute the statistics, the host *scans* its replicas: it visits each one, and adds that replica's
//! status to the totals in a `Count`. A scan reads only the statuses that the replicas have published, and so
//! wakes none of them.

pub(super) mod details;
pub(super) mod health;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::sync::atomic::Ordering;
use std::time::Duration;

use raft_core::NodeId;
use serde::{Deserialize, Serialize};

use self::details::{Concern, Details};
use super::groups::Groups;
use super::healing::HealingStatus;
use super::{GroupId, GroupStatus};
use crate::sync::lock;
use crate::{ClusterId, Status, TlsStatus};

/// The maximum number of replicas in [`HostStatus::attention`].
const ATTENTION_MAX: usize = 32;

/// How many replicas a scan fetches each time it locks the table of groups.
const STEP: usize = 256;

/// A scan of many replicas is slow, so the host caches the result. The cache time is this duration multiplied
/// by the number of full batches of [`STEP`] replicas: for example, 50 ms for 2,560 replicas.
///
/// The longer a scan takes, the longer its result is thus reused. So the host spends a bounded share of its
/// time on scans, however many groups it has and however often clients ask.
const REUSE_PER_STEP: Duration = Duration::from_millis(5);

const WITHOUT_MAJORITY: &str = "; start the other hosts, or repeat an interrupted creation; if the majority is lost \
                                for ever, take a backup of each such group, restore it under a new id, and destroy \
                                the old one";

/// Summary statistics for a host. The size of this value does not grow with the number of groups.
///
/// On a host with 256 or more replicas, the replica statistics are cached, and can be out of date. With
/// 100,000 replicas, for example, they are up to 2 seconds old.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct HostStatus {
    /// The host's id.
    pub id: NodeId,
    /// The host's cluster id.
    pub cluster: ClusterId,
    /// The address at which other hosts reach this one.
    pub address: String,
    /// The names of the state machines that the host can run.
    pub machines: Vec<String>,
    /// The number of replicas on the host.
    pub replicas: usize,
    /// The upper limit for `replicas`: see [`super::HostOptions::groups_max`].
    pub replicas_max: usize,
    /// How many of the replicas are asleep.
    pub asleep: usize,
    /// For each host, the number of local replicas whose leader is on that host. A local leader is counted
    /// under this host's id. Replicas that know no leader are not counted.
    pub leaders: BTreeMap<NodeId, usize>,
    /// For each host, how many of the groups with a local leader have a voter on that host.
    pub voters: BTreeMap<NodeId, usize>,
    /// The hosts that have a voter in one of this host's groups, but are not exchanging beats with this host.
    pub without_contact: Vec<NodeId>,
    /// How many replicas have a [problem](GroupStatus::problem).
    pub problems: usize,
    /// How many of the replicas without a problem have a [warning](GroupStatus::warning).
    pub warnings: usize,
    /// Up to 32 replicas that have a problem or a warning. Those with a problem come first.
    pub attention: Vec<GroupStatus>,
    /// The error that has stopped the shared log, and with it all replicas. The host must then be restarted.
    pub failure: Option<String>,
    /// The total size of the shared log's files, in bytes.
    pub log_bytes: u64,
    /// The part of `log_bytes` that the replicas still need.
    pub log_live_bytes: u64,
    /// The number of disk syncs that writes have waited for since the host started.
    pub log_syncs: u64,
    /// How many more bytes of commands fit on the disk.
    pub room_bytes: u64,
    /// The state of the host's TLS, or `None` if it uses no TLS.
    pub tls: Option<TlsStatus>,
    /// Why the host is not ready and what to do about it, as human-readable text. `None` if the host is
    /// ready. Do not stop another host unless this one is ready.
    ///
    /// At startup, a host asks all other running hosts which of their groups expect it to have a voter. The
    /// host is ready once it is healthy, and all these voters exist and have caught up. A host without
    /// replicas is not ready while a listed host answers and refuses it.
    pub waits_for: Option<String>,
    /// How many voters this host should have but does not, for example because it has lost its disk.
    pub missing: usize,
    /// For each host, the number of local replicas whose configuration has a voter on that host.
    #[doc(hidden)]
    pub named_voters: BTreeMap<NodeId, usize>,
    /// The hosts that exchange beats with this one.
    pub(super) in_contact: Vec<NodeId>,
    /// Whether the host is stuck, because its disk hangs or a state machine blocks a lane.
    pub(super) hangs: bool,
    /// The evidence for the findings about this host.
    #[doc(hidden)]
    pub details: Details,
    /// The names of the state machines that are [coordinators](super::HostOptions::coordinator).
    #[serde(default, skip_serializing_if = "Vec::is_empty", deserialize_with = "unless_ended")]
    pub coordinators: Vec<String>,
}

/// Reads the last field of a message, which a host leaves out if it is empty.
fn unless_ended<'de, D: serde::Deserializer<'de>>(message: D) -> Result<Vec<String>, D::Error> {
    Ok(Vec::deserialize(message).unwrap_or_default())
}

/// The result of the latest scan. The mutex is held throughout a scan, so concurrent callers share the
/// result.
#[derive(Default)]
pub(super) struct LatestCount(Mutex<Count>);

#[derive(Clone, Default)]
struct Count {
    /// When these cached totals expire, on the runtime's clock.
    valid_until: Duration,
    replicas: usize,
    asleep: usize,
    leaders: BTreeMap<NodeId, usize>,
    voters: BTreeMap<NodeId, usize>,
    named_voters: BTreeMap<NodeId, usize>,
    /// The healing status, which must be read before the scan. Suppose that it were read afterwards, and that
    /// a lost replica returned in between. The scan would have missed the replica, and the healing status
    /// would no longer list it as missing. The host would look ready although the replica has yet to catch
    /// up.
    healing: HealingStatus,
    /// The number of replicas that keep the host from being ready.
    unfit: usize,
    /// The group of the first replica that is counted in `unfit`.
    first_unfit: Option<GroupId>,
    problems: usize,
    warnings: usize,
    concerns: BTreeMap<Concern, (usize, GroupId)>,
    attention: Vec<GroupStatus>,
}

impl HostStatus {
    /// Returns the host's status. If the cached totals have expired, the call blocks for a time that grows
    /// with the number of replicas.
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
            details: Details {
                is_drained: groups.is_drained(),
                refusals: count.healing.refusals,
                unheard: count.healing.unheard,
                addresses: parts.routes.addresses(),
                concerns: count.concerns,
            },
            coordinators: parts.coordinators.iter().map(|name| (*name).to_owned()).collect(),
        }
    }

    /// Returns the hosts that are in contact with this one, or have a voter in one of its groups.
    pub(super) fn other_hosts(&self) -> BTreeSet<NodeId> {
        let named = self.named_voters.keys().chain(self.voters.keys()).chain(self.leaders.keys());
        named
            .chain(&self.in_contact)
            .chain(&self.without_contact)
            .copied()
            .filter(|it| *it != self.id)
            .collect()
    }

    /// Returns whether the host is healthy, and has disk space for another replica.
    pub(super) fn takes_replicas(&self) -> bool {
        self.failure.is_none() && !self.hangs && self.room_bytes > 0
    }
}

impl Count {
    fn of(groups: &Groups) -> Count {
        let now = groups.parts.lane(GroupId(0)).now();
        let healing = groups.healing.status(&groups.parts.routes.host.contacts.open(), now);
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
                if let Some(concern) = health.concern() {
                    count.concerns.entry(concern).or_insert((0, replica.group)).0 += 1;
                }
                let (number, list) = match (health.problem.is_some(), health.warning.is_some()) {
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
        // Leave out replicas that have recovered during the scan. The loop selected each replica by calling
        // `look`, but read its status in a later call, by which time the problem or warning may have ended.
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
        let HealingStatus {
            unsurveyed,
            missing,
            without_majority,
            obstacle,
            refusals,
            tombstones,
            ..
        } = &self.healing;
        // A host with replicas has evidently belonged to this cluster. If a refusal made it unready, one mistyped
        // host would take all others out of service.
        if let Some((host, error)) = refusals.first_key_value().filter(|_| self.replicas == 0) {
            return Some(format!(
                "host {host}, which refuses it; compare the cluster ids, the lists of hosts and the certificates, \
                 and start with an empty directory after a wrong cluster id: {error}"
            ));
        }
        if *without_majority > 0 {
            let advice = if self.healing.has_lasting_outage { WITHOUT_MAJORITY } else { "" };
            return Some(format!(
                "its lost replicas, {missing} in all; groups without a leader and a majority hold up \
                 {without_majority} of them{advice}"
            ));
        }
        if *missing > 0 {
            let cause = obstacle.as_ref().map_or(String::new(), |text| format!("; {text}"));
            return Some(format!("its lost replicas to return, {missing} in all{cause}"));
        }
        if let Some(host) = unsurveyed {
            return Some(format!("the answer of host {host}, which may count on its replicas"));
        }
        if *tombstones > 0 {
            let cause = obstacle.as_ref().map_or(String::new(), |text| format!("; {text}"));
            return Some(format!("the ids of destroyed groups, {tombstones} in all{cause}"));
        }
        let count = self.unfit;
        let group = self.first_unfit?;
        Some(format!(
            "its replicas that other hosts count on, but that do not work or have not caught up; they are {count} in \
             all, and one belongs to group {group}"
        ))
    }
}
