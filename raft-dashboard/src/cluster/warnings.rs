//! Describes the problems of a cluster in words, each with its remedy.

use std::collections::BTreeMap;

use raft_rsm::{Divergence, NodeId, Status, TableStatus, Trouble};

use super::availability;
use super::peers::Report;
use crate::labels::{refused, stall_warnings, tls_warnings};

/// Returns the warnings about the cluster, apart from an [outage](availability::outage). `earlier`
/// is this node's status of some seconds ago, if the node has run that long.
pub(super) fn of_cluster(
    own: &Status,
    earlier: Option<&Status>,
    reports: &BTreeMap<NodeId, Report>,
) -> Vec<String> {
    let wait = own.waits_for.as_ref().map(|text| format!("This node waits for {text}."));
    let mut warnings =
        Vec::from_iter(wait.or_else(|| availability::warning(own, reports).map(str::to_owned)));
    for (id, report) in reports {
        if let Some(problem) = &report.problem {
            let what = if report.is_tls_refusal {
                "has no TLS connection with this node. Check its process and the certificates"
            } else if report.is_busy {
                "has no free connection for clients"
            } else {
                "does not answer. Check its process and the network"
            };
            warnings.push(format!("Node {id} {what} ({problem})."));
        } else if let Some(status) = &report.status {
            if availability::has_lost_vote(own, status) {
                warnings.push(format!(
                    "Node {id} has a new data directory, and is not a voter again yet. See docs/operations.md."
                ));
            }
            of_member(status, earlier, &mut |text| warnings.push(format!("Node {id} {text}")));
            warnings.extend(stall_warnings(status).map(|(id, text)| format!("Node {id} {text}.")));
        }
    }
    for ((reason, now), (_, before)) in
        refused(own).into_iter().zip(refused(earlier.unwrap_or(own)))
    {
        if now > before {
            warnings.push(format!(
                "This node is refusing work: its counter \"{reason}\" grows. See docs/metrics.md."
            ));
        }
    }
    for (name, table) in [("sessions", own.remembered.sessions), ("names", own.remembered.names)] {
        let TableStatus { count, count_max, bytes, bytes_max, .. } = table;
        if count as f64 > 0.8 * count_max as f64 || bytes as f64 > 0.8 * bytes_max as f64 {
            warnings.push(format!("The table of {name} is more than 80 % full. Raise its limit."));
        }
    }
    warnings
}

/// Reports the warnings about one member. Each text lacks its subject: the caller prefixes the text with
/// "Node" and the member's id.
fn of_member(status: &Status, earlier: Option<&Status>, warn: &mut dyn FnMut(&str)) {
    for text in tls_warnings(status) {
        warn(&format!("{text}."));
    }
    // Only these `Trouble` variants are shown with their `Display` text. The others get more detailed
    // warnings, here or in `availability.rs`.
    let is_plain = |it: &Trouble| {
        use Trouble::{CannotStore, DiskFull, MachineHangs, Repairing};
        matches!(it, CannotStore | DiskFull | MachineHangs | Repairing)
    };
    Trouble::all(status).filter(is_plain).for_each(|trouble| warn(&format!("{trouble}.")));
    if let Some(refusal) = &status.snapshot_refusal {
        warn(&format!("{}: {refusal}.", Trouble::RefusesSnapshots));
    }
    if let Some(Divergence { peer, index, .. }) = status.diverged {
        warn(&format!(
            "and node {peer} have different states at index {index}. See docs/troubleshooting.md."
        ));
    }
    for id in &status.forgetful {
        warn(&format!(
            "has noticed since its start that node {id} ran on an old copy of its disk. See docs/starting.md."
        ));
    }
    for id in &status.version_waits_for {
        let version = status.version_known;
        warn(&format!("cannot put version {version} in force. Upgrade or start node {id}."));
    }
    if status.refused.snapshots_too_long > 0 {
        warn("has refused a snapshot as too long. Raise its option snapshot_bytes_max.");
    }
    if earlier.is_some_and(|earlier| status.applied < earlier.commit) {
        warn("is several seconds behind. If it does not catch up, check its disk and its load.");
    }
}

#[cfg(test)]
mod tests {
    use raft_rsm::raft_core::Member;
    use raft_rsm::{Configuration, Incarnation};

    use super::*;
    use crate::testing::{snapshot_refusal, stalled_follower, status_of_leader};

    /// Returns the warnings of node 1. The members in `down` do not answer, and the others are
    /// reachable but have sent no status.
    fn warnings(own: &Status, earlier: Option<&Status>, down: &[u64]) -> String {
        let reports = own.configuration.members().into_iter().map(|member| {
            let mut report = Report::default();
            report.status = (member.id == own.id).then(|| own.clone());
            report.problem = down.contains(&member.id.0).then(|| "refused".to_owned());
            (member.id, report)
        });
        let reports = reports.collect();
        let outage = availability::outage(own, &reports).map(str::to_owned);
        Vec::from_iter(outage.into_iter().chain(of_cluster(own, earlier, &reports))).join("\n")
    }

    #[test]
    fn warnings_count_majority_in_each_set_of_voters() {
        let mut own = status_of_leader();
        own.incarnation = Incarnation(0);
        own.configuration = Configuration::new([1, 2, 3, 4, 5].map(NodeId), [NodeId(6)]);
        assert_eq!(warnings(&own, None, &[]), "");
        assert!(warnings(&own, None, &[5, 6]).starts_with("Node 5 does not answer"));
        assert!(warnings(&own, None, &[4, 5]).starts_with("If one more voter fails"));
        assert!(warnings(&own, None, &[3, 4, 5]).contains("no majority"));
        own.configuration = Configuration::joint([1, 2, 3].map(NodeId), [1, 4, 5].map(NodeId), []);
        assert!(warnings(&own, None, &[4, 5]).contains("no majority"));
    }

    #[test]
    fn voter_with_a_new_disk_counts_as_failed() {
        let member = |id, disk| Member::of_incarnation(NodeId(id), Incarnation(disk), "");
        let mut own = status_of_leader();
        let reports = [(1, 10), (2, 20), (3, 31)].map(|(id, disk)| {
            let mut report = Report::default();
            let status = report.status.insert(own.clone());
            status.id = NodeId(id);
            status.incarnation = Incarnation(disk);
            (NodeId(id), report)
        });
        let reports = BTreeMap::from(reports);
        own.incarnation = Incarnation(10);
        for learner in [None, Some(member(3, 31))] {
            let voters = [member(1, 10), member(2, 20), member(3, 30)];
            own.configuration = Configuration::of_members(voters, [], learner);
            let shown = of_cluster(&own, None, &reports).join("\n");
            assert!(shown.starts_with("If one more voter fails"), "{shown}");
            assert!(shown.contains("Node 3 has a new data directory"), "{shown}");
        }
        own.configuration = own.configuration.with_voter(member(3, 31));
        assert_eq!(of_cluster(&own, None, &reports), [""; 0]);
    }

    #[test]
    fn refusal_by_tls_is_not_reported_as_silence() {
        let mut report = Report::default();
        report.problem = Some("it is revoked".to_owned());
        report.is_tls_refusal = true;
        let all = of_cluster(&status_of_leader(), None, &[(NodeId(2), report)].into()).join("\n");
        assert!(all.contains("Node 2 has no TLS connection") && all.contains("revoked"), "{all}");
    }

    #[test]
    fn warnings_name_each_problem_of_a_node() {
        let healthy = status_of_leader();
        let warns = |text: &str, harm: fn(&mut Status)| {
            let mut own = healthy.clone();
            harm(&mut own);
            let shown = warnings(&own, Some(&healthy), &[]);
            assert!(shown.contains(text), "no {text:?} in {shown:?}");
        };
        warns("knows no leader", |own| own.leader = None);
        warns("This node waits for room.", |own| own.waits_for = Some("room".to_owned()));
        warns("Node 1 has a full disk", |own| own.disk_full = true);
        warns("Node 1 has a state machine that hangs", |own| own.machine_hangs = true);
        for text in ["Node 1 refuses its snapshots", "`Stock`", "wrap it", "3 MiB"] {
            warns(text, |own| own.snapshot_refusal = Some(Box::new(snapshot_refusal())));
        }
        warns("Node 1 has lost entries", |own| own.lost = Some(own.last));
        warns("node 2 ran on an old copy", |own| own.forgetful.push(NodeId(2)));
        warns("Upgrade or start node 2", |own| own.version_waits_for.push(NodeId(2)));
        warns("\"requests\" grows", |own| own.refused.requests += 1);
        warns("Node 2 does not catch up: why.", |own| own.catching_up.push(stalled_follower()));
        warns("table of names", |own| own.remembered.names.count = own.remembered.names.count_max);
    }
}
