//! Decides whether the cluster can commit commands, and how many more voter failures it can tolerate.

use std::collections::BTreeMap;

use raft_rsm::raft_core::Member;
use raft_rsm::{NodeId, Status};

use super::peers::Report;

/// Returns why no command can succeed, as far as this node can tell.
pub(super) fn outage(own: &Status, reports: &BTreeMap<NodeId, Report>) -> Option<&'static str> {
    let is_full = |report: &Report| report.current().is_some_and(|status| status.disk_full);
    if !own.running {
        Some("This node has stopped. Its log says why.")
    } else if own.configuration.voters().is_empty() || own.is_removed() {
        None
    } else if spare_voters(own, reports, is_down).is_none() {
        Some(
            "This node cannot reach a majority of the voters. With no majority, no command can commit.",
        )
    } else if own.leader.is_none() {
        Some("This node knows no leader. No command can commit until an election succeeds.")
    } else if own.leader.and_then(|leader| reports.get(&leader)).is_some_and(is_full)
        || spare_voters(own, reports, |report| is_down(report) || is_full(report)).is_none()
    {
        Some("The cluster refuses commands, because disks are full.")
    } else {
        None
    }
}

/// Returns whether a majority of the voters have reported their status and are up.
pub(super) fn has_majority(own: &Status, reports: &BTreeMap<NodeId, Report>) -> bool {
    let is_missing = |report: &Report| report.status.is_none() || is_down(report);
    spare_voters(own, reports, is_missing).is_some()
}

/// Returns a warning about an availability problem that is less severe than an [`outage`].
pub(super) fn warning(own: &Status, reports: &BTreeMap<NodeId, Report>) -> Option<&'static str> {
    let voters = own.configuration.voters();
    let mut all_voters = voters.iter().chain(own.configuration.outgoing());
    if outage(own, reports).is_some() {
        None
    } else if voters.is_empty() {
        Some("This node is waiting to be added to a cluster.")
    } else if own.is_removed() {
        Some("The cluster has removed this node. Open the page of a member.")
    } else if spare_voters(own, reports, is_down) == Some(0)
        && all_voters.any(|voter| report_of(voter, reports).is_none_or(is_down))
    {
        Some("If one more voter fails, the cluster stops.")
    } else {
        None
    }
}

/// Returns whether the node with `status` has the id of a voter, but not that voter's data directory.
pub(super) fn has_lost_vote(own: &Status, status: &Status) -> bool {
    let members = &own.configuration;
    members.is_voter(status.id) && !members.is_voter_as(status.id, status.incarnation)
}

/// Returns the report of `voter`, unless it comes from another incarnation, which counts for no majority.
fn report_of<'r>(voter: &Member, reports: &'r BTreeMap<NodeId, Report>) -> Option<&'r Report> {
    let is_voter = |status: &Status| voter.is(voter.id, status.incarnation);
    reports.get(&voter.id).filter(|report| report.status.as_ref().is_none_or(is_voter))
}

fn is_down(report: &Report) -> bool {
    let has_stopped = report.status.as_ref().is_some_and(|status| !status.running);
    (report.problem.is_some() || has_stopped) && !report.is_busy
}

/// Returns how many more voter failures the cluster can tolerate, or `None` if the remaining voters are
/// already too few for a majority. A joint configuration needs a majority of each set.
fn spare_voters(
    own: &Status,
    reports: &BTreeMap<NodeId, Report>,
    has_failed: impl Fn(&Report) -> bool,
) -> Option<usize> {
    let sets = [own.configuration.voters(), own.configuration.outgoing()];
    let spare = sets.into_iter().filter(|set| !set.is_empty()).map(|set| {
        let failed = set.iter().filter(|voter| report_of(voter, reports).is_none_or(&has_failed));
        ((set.len() - 1) / 2).checked_sub(failed.count())
    });
    spare.min().flatten()
}

#[cfg(test)]
mod tests {
    use raft_rsm::Configuration;

    use super::*;
    use crate::testing::status_of_leader;

    /// Returns the reports of all members. The members in `down` do not answer.
    fn reports(own: &Status, down: &[u64]) -> BTreeMap<NodeId, Report> {
        let reports = own.configuration.members().into_iter().map(|member| {
            let mut report = Report::default();
            report.status = Some(own.clone());
            report.problem = down.contains(&member.id.0).then(|| "refused".to_owned());
            (member.id, report)
        });
        reports.collect()
    }

    #[test]
    fn joint_configuration_needs_majority_of_each_set() {
        let mut own = status_of_leader();
        own.configuration =
            Configuration::joint([1, 2, 3].map(NodeId), [1, 4, 5].map(NodeId), []).unnamed();
        assert!(has_majority(&own, &reports(&own, &[3, 5])));
        assert!(!has_majority(&own, &reports(&own, &[4, 5])));
    }

    #[test]
    fn busy_voters_are_no_outage() {
        let mut own = status_of_leader();
        own.configuration = Configuration::new([1, 2].map(NodeId), []).unnamed();
        let mut reports = reports(&own, &[]);
        let report = reports.get_mut(&NodeId(2)).unwrap();
        report.problem = Some("why".to_owned());
        report.is_busy = true;
        assert_eq!(outage(&own, &reports), None);
    }

    #[test]
    fn outage_is_reported_only_if_no_command_can_commit() {
        let mut own = status_of_leader();
        own.configuration = Configuration::new([1, 2, 3].map(NodeId), []).unnamed();
        let of = |down: &[u64], full: &[u64]| {
            let mut reports = reports(&own, down);
            for id in full {
                let status = &mut reports.get_mut(&NodeId(*id)).unwrap().status;
                status.insert(own.clone()).disk_full = true;
            }
            outage(&own, &reports).unwrap_or_default()
        };
        assert_eq!([of(&[], &[]), of(&[3], &[]), of(&[], &[3])], [""; 3]);
        assert!(of(&[2, 3], &[]).contains("no majority"));
        for text in [of(&[], &[1]), of(&[], &[2, 3]), of(&[2], &[3])] {
            assert!(text.contains("disks are full"), "{text}");
        }
    }
}
