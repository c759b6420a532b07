//! The state of hosts and of their groups. The page `hosts.html`, the routes and the commands of
//! `raft-service` all use this module. None of its requests wakes a sleeping group.

mod findings;
mod group;
mod samples;

use std::collections::BTreeMap;

use futures::future::join_all;
use raft_rsm::NodeId;
use raft_rsm::host::{GroupError, Host, HostClient, HostStatus};
use serde_json::{Value, json};

pub use self::findings::{own_findings, unlisted};
pub use self::group::{Group, replica_json, trouble};
use crate::findings::Finding;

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
        // The wait may be the cause: for example, a host whose disk hangs loses contact with its leaders.
        let wait =
            status.waits_for.as_ref().map_or(String::new(), |it| format!(", and waits for {it}"));
        return Some(("no-leader", format!("knows no leader for most of its replicas{wait}")));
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
        "drained": status.details.is_drained,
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

    /// Returns the hosts and their totals, with these findings.
    #[must_use]
    pub fn json(&self, findings: &[Finding]) -> Value {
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
            "warnings": Value::from_iter(findings.iter().map(Finding::to_string)),
            "findings": Value::from_iter(findings.iter().map(Finding::json)),
        })
    }
}
