//! The state of hosts and of their groups. The page `hosts.html`, the routes and the commands of
//! `raft-service` all use this module. None of its requests wakes a sleeping group.

mod group;
mod samples;

use std::collections::{BTreeMap, BTreeSet};

use futures::future::join_all;
use raft_rsm::NodeId;
use raft_rsm::host::{GroupError, Host, HostClient, HostStatus};
use serde_json::{Value, json};

pub use self::group::{Group, replica_json, trouble};
use crate::labels::warnings_of_tls;

/// A host gets a warning if the room on its disk falls below this number of bytes.
const ROOM_WARNING_BYTES: u64 = 64 * 1024 * 1024;

/// Calls [`Host::status`] on a thread that may block.
pub async fn own_status(host: &Host) -> HostStatus {
    let moved = host.clone();
    // The task fails only while the runtime shuts down.
    tokio::task::spawn_blocking(move || moved.status()).await.unwrap_or_else(|_| host.status())
}

/// Returns the number of groups that the host leads.
#[must_use]
pub fn leads(status: &HostStatus) -> usize {
    status.leaders.get(&status.id).copied().unwrap_or(0)
}

/// Returns the number of the host's replicas that know no leader.
#[must_use]
pub fn without_leader(status: &HostStatus) -> usize {
    status.replicas.saturating_sub(sum(status.leaders.values().copied()))
}

/// Returns the number of the host's replicas that have a problem or a warning.
#[must_use]
pub fn need_attention(status: &HostStatus) -> usize {
    sum([status.problems, status.warnings])
}

/// Returns why a host is not ready: an error code for its readiness probe, and a text to put after the host's
/// name, such as "knows no leader for most of its replicas".
#[must_use]
pub fn unready(status: &HostStatus) -> Option<(&'static str, String)> {
    if let Some(failure) = &status.failure {
        return Some((
            "stopped",
            format!("has stopped; check its disk, and restart it: {failure}"),
        ));
    }
    // A host is unready only if most of its replicas know no leader. If one such replica were enough, one
    // broken group would take all its hosts out of service.
    if without_leader(status) > status.replicas / 2 && status.missing == 0 {
        return Some(("no-leader", "knows no leader for most of its replicas".to_owned()));
    }
    status.waits_for.as_ref().map(|text| ("waiting", format!("waits for {text}")))
}

/// Adds with saturation, because the numbers come from other processes, and their sum could overflow.
fn sum(numbers: impl IntoIterator<Item = usize>) -> usize {
    numbers.into_iter().fold(0, usize::saturating_add)
}

/// Returns a text such as `1 group` or `2 groups`.
#[must_use]
pub fn counted(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Returns the totals of a host that has answered.
#[must_use]
pub fn host_json(status: &HostStatus) -> Value {
    json!({
        "id": status.id,
        "reachable": true,
        "address": status.address,
        "cluster": status.cluster.to_string(),
        "machines": status.machines,
        "replicas": status.replicas,
        "replicas_max": status.replicas_max,
        "leads": leads(status),
        "asleep": status.asleep,
        "without_leader": without_leader(status),
        "without_contact": status.without_contact,
        "need_attention": need_attention(status),
        "attention": Value::from_iter(status.attention.iter().map(|it| replica_json(status.id, it))),
        "failure": status.failure,
        "ready": unready(status).is_none(),
        "waits_for": status.waits_for,
        "missing": status.missing,
        "log_bytes": status.log_bytes,
        "log_live_bytes": status.log_live_bytes,
        "log_syncs": status.log_syncs,
        "room_bytes": status.room_bytes,
        "tls": status.tls,
    })
}

/// Each host's answer to a status request.
#[derive(Debug)]
pub struct Survey(pub BTreeMap<NodeId, Result<HostStatus, GroupError>>);

impl Survey {
    /// Asks all hosts that the client knows.
    pub async fn of(client: &HostClient) -> Survey {
        let ask = |host| async move { (host, client.status(host).await) };
        Survey(join_all(client.hosts().into_iter().map(ask)).await.into_iter().collect())
    }

    /// Returns the hosts that have answered.
    pub fn statuses(&self) -> impl Iterator<Item = &HostStatus> {
        self.0.values().flatten()
    }

    /// Adds up a figure of the hosts that have answered.
    pub fn total(&self, figure: impl Fn(&HostStatus) -> usize) -> usize {
        sum(self.statuses().map(figure))
    }

    /// Returns a warning if the hosts belong to several clusters.
    #[must_use]
    pub fn mixed_clusters(&self) -> Option<String> {
        let first = self.statuses().next()?;
        let other = self.statuses().find(|it| it.cluster != first.cluster)?;
        Some(format!(
            "host {} belongs to cluster {}, but host {} to cluster {}; correct --cluster, or the \
             --cluster-id of that host",
            first.id, first.cluster, other.id, other.cluster
        ))
    }

    /// Returns the warnings that concern a whole host rather than a single group.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::from_iter(self.mixed_clusters());
        let named = self.statuses().flat_map(|it| it.voters.keys().chain(it.leaders.keys()));
        for id in BTreeSet::from_iter(named.chain(self.0.keys())) {
            let voters = self.voters_on(*id);
            let texts = match self.0.get(id) {
                Some(Ok(status)) => self.warnings_of(status),
                Some(Err(error)) if voters == 0 => vec![format!("gives no status: {error}")],
                Some(Err(error)) => vec![format!(
                    "gives no status, and is a voter of {}; {}: {error}",
                    counted(voters, "group"),
                    self.remedy_for_silence()
                )],
                None => vec!["has replicas, but is not listed; add it to --cluster".to_owned()],
            };
            warnings.extend(texts.iter().map(|text| format!("host {id} {text}")));
        }
        warnings
    }

    /// Returns whether some groups probably lack a majority. That is the case if a replica knows no leader
    /// while a host does not answer, or while several hosts have lost replicas.
    #[must_use]
    pub fn has_outage(&self) -> bool {
        // A single host that has lost its replicas is not an outage. Its rebuilt replicas know no leader at
        // first, but their groups keep working on the other hosts.
        let wiped = self.statuses().filter(|status| status.missing > 0).count();
        let lacks_voters = wiped > 1 || self.0.values().any(Result::is_err);
        lacks_voters && self.total(without_leader) > 0
    }

    /// Returns the number of groups with a voter on `host`, in the view of their leaders.
    fn led_voters_on(&self, host: NodeId) -> usize {
        self.total(|it| it.voters.get(&host).copied().unwrap_or(0))
    }

    /// Like [`Survey::led_voters_on`], but also counts groups without a leader. Each host reports how many of
    /// its own groups have a voter on `host`. A sum of these reports would count shared groups several times,
    /// so only the largest report is used. The result can therefore be too low.
    fn voters_on(&self, host: NodeId) -> usize {
        let named = self.statuses().filter_map(|it| it.named_voters.get(&host).copied());
        named.fold(self.led_voters_on(host), usize::max)
    }

    /// Returns the advice for a host that does not answer. A drain needs the groups' leaders, so it is not
    /// advised during an outage. A drain also needs an answer from every host that is not being drained, so
    /// the suggested command drains all silent hosts together.
    fn remedy_for_silence(&self) -> String {
        if self.has_outage() {
            return "start it, because groups have no majority; if it is lost for ever, start it with an empty \
                    directory, and see `group show` for each group that still has no leader"
                .to_owned();
        }
        let silent = self.0.iter().filter(|(_, answer)| answer.is_err());
        let silent = Vec::from_iter(silent.map(|(host, _)| host.to_string()));
        format!("start it, or run `drain {}`", silent.join(","))
    }

    fn warnings_of(&self, status: &HostStatus) -> Vec<String> {
        let mut texts = Vec::from_iter(unready(status).map(|(_, text)| text));
        // A host of release 0.1.2 does not know that it lacks replicas, so `missing` is always 0 there. Such
        // a host lacks replicas if the leaders count more voters on the host than the host has replicas.
        let voters = self.led_voters_on(status.id);
        if voters > status.replicas && status.missing == 0 {
            texts.push(format!(
                "is a voter of {}, but has {}; if this lasts, run `group repair`",
                counted(voters, "group"),
                counted(status.replicas, "replica")
            ));
        }
        let runs = |other: &&NodeId| matches!(self.0.get(other), Some(Ok(_)));
        for other in status.without_contact.iter().filter(runs) {
            texts.push(format!(
                "has no contact with host {other}; check the network and their logs"
            ));
        }
        if status.room_bytes < ROOM_WARNING_BYTES {
            texts.push(
                "has a full or nearly full disk; free some space, or move or destroy groups"
                    .to_owned(),
            );
        }
        texts.extend(warnings_of_tls(status.tls.as_ref()));
        texts
    }

    /// Returns the hosts, their totals and the warnings.
    #[must_use]
    pub fn json(&self) -> Value {
        let hosts = self.0.iter().map(|(id, answer)| match answer {
            Ok(status) => host_json(status),
            Err(error) => json!({ "id": id, "reachable": false, "error": error.to_string() }),
        });
        json!({
            "hosts": Value::from_iter(hosts),
            "groups_with_leader": self.total(leads),
            "replicas": self.total(|it| it.replicas),
            "asleep": self.total(|it| it.asleep),
            "without_leader": self.total(without_leader),
            "need_attention": self.total(need_attention),
            "outage": self.has_outage(),
            "warnings": self.warnings(),
        })
    }
}
