//! The findings that concern several nodes: majorities, leaders, and nodes that do not belong together.

use raft_rsm::raft_core::Member;
use raft_rsm::{Configuration, Identity, Impairment, NodeId, Role, Status, TableStatus};

use super::freshest::foundings;
use super::node::of_error;
use super::{Finding, Judge, Kind, Severity};

/// From this version of the library on, the nodes compare their results.
const LIBRARY_WITH_CHECKS: u32 = 5;

pub(super) fn findings(judge: &Judge<'_>) -> Vec<Finding> {
    let mut findings = of_addresses(judge);
    findings.extend(of_leaders(judge));
    let has_voters = |it: &&Status| !it.configuration.voters().is_empty();
    let Some(freshest) = judge.freshest.filter(has_voters).filter(|_| !judge.is_mixed()) else {
        return findings;
    };
    findings.extend(of_foundings(judge));
    findings.extend(of_availability(judge, &freshest.configuration));
    findings.extend(of_witnesses(judge, &freshest.configuration));
    if freshest.configuration.is_joint() {
        let problem = "a change of the voters is not complete";
        let remedy = "wait for its end, which needs a majority of the old and of the new voters";
        findings.push(Finding::new(Kind::JointConfiguration, Vec::new(), problem, remedy));
    }
    if (1..LIBRARY_WITH_CHECKS).contains(&freshest.library_version) {
        let problem = format!(
            "the nodes do not compare their results, because version {} of the library is in force",
            freshest.library_version
        );
        let remedy = "finish the upgrade of all members, and start them without a version_max";
        findings.push(Finding::new(Kind::NotCompared, Vec::new(), &problem, remedy));
    }
    // The bytes of sessions do not count, because idle sessions give them to active ones.
    let remembered = &freshest.remembered;
    let tables = [("sessions", remembered.sessions, false), ("names", remembered.names, true)];
    for (name, TableStatus { count, count_max, bytes, bytes_max, .. }, bytes_count) in tables {
        let lacks_bytes = bytes_count && bytes as f64 > 0.8 * bytes_max as f64;
        if count as f64 > 0.8 * count_max as f64 || lacks_bytes {
            let problem = format!("the table of {name} is more than 80 % full");
            let remedy = "raise its limit";
            findings.push(Finding::new(Kind::TableNearlyFull, Vec::new(), &problem, remedy));
        }
    }
    findings
}

/// Returns why no command can commit, or else whether failures have used up the spare voters.
fn of_availability(judge: &Judge<'_>, members: &Configuration) -> Option<Finding> {
    let is_full = |id: NodeId| judge.impairments(id).contains(&Impairment::DiskFull);
    let Some(spare) = spare_voters(members, |voter| has_failed(judge, voter)) else {
        let problem = "too few voters can be reached, and with no majority, no command can commit";
        let remedy = remedy_without_majority(judge, members);
        let mut finding = Finding::new(Kind::NoMajority, Vec::new(), problem, remedy);
        // A leader without a majority steps down within an election timeout. So if a node still leads, the
        // voters may be cut off only from the one who asks.
        if judge.leader().is_some() {
            finding.severity = Severity::Unsafe;
        }
        return Some(finding);
    };
    if !judge.has_leader() {
        return Some(no_leader(judge, members));
    }
    if let Some(witness) = judge.leader().filter(|leader| leader.is_witness()) {
        let problem = format!("node {} leads, but is a witness, and serves no clients", witness.id);
        let remedy = "if this lasts, start the full nodes, because the witness can send no snapshot; if their data is \
             lost, see docs/witness.md";
        return Some(Finding::new(Kind::NoLeader, vec![witness.id], &problem, remedy));
    }
    let lacks_room = judge.leader().is_some_and(|leader| is_full(leader.id))
        || spare_voters(members, |voter| has_failed(judge, voter) || is_full(voter.id)).is_none();
    if lacks_room {
        let problem = "the cluster refuses commands, because disks are full";
        let full =
            Vec::from_iter(members.members().iter().map(|it| it.id).filter(|id| is_full(*id)));
        return Some(Finding::new(
            Kind::NoRoom,
            Vec::new(),
            problem,
            judge.remedy_for_disks(&full),
        ));
    }
    // A cluster of one or two voters never has a spare voter, and is healthy nevertheless.
    let mut voters = members.voters().iter().chain(members.outgoing());
    (spare == 0 && voters.any(|voter| has_failed(judge, voter))).then(|| {
        let mut problem = "if one more voter fails, the cluster stops".to_owned();
        if let Some(witness) = judge.statuses().find(|it| it.is_witness() && it.leader.is_some()) {
            let mib = witness.log_bytes >> 20;
            problem += &format!(
                ", and the log of the witness, node {}, keeps growing ({mib} MiB)",
                witness.id
            );
        }
        let remedy = "bring the failed voters back, or replace them";
        Finding::new(Kind::LastSpareVoter, Vec::new(), &problem, remedy)
    })
}

fn remedy_without_majority(judge: &Judge<'_>, members: &Configuration) -> &'static str {
    let witnesses = judge.witnesses();
    let has_state = |it: &&Member| !witnesses.contains(&it.id) && !has_failed(judge, it);
    if witnesses.is_empty() {
        "start the missing voters, or repair the network; if their data is lost, see docs/backups.md"
    } else if members.members().iter().any(has_state) {
        "start the missing voters, or repair the network; if their data is lost, recover from a full node, and \
         not from the witness: see docs/backups.md"
    } else {
        "start a full node, or repair the network; the witness has no state, so if all full nodes have lost their \
         data, only a backup helps: see docs/backups.md#restore"
    }
}

/// A leader refuses a second witness, but a cluster can be founded with one.
fn of_witnesses(judge: &Judge<'_>, members: &Configuration) -> Option<Finding> {
    let mut witnesses = judge.witnesses();
    witnesses.retain(|id| members.is_voter(*id));
    (witnesses.len() > 1).then(|| {
        let problem = format!("{} are witnesses, but a cluster can have only one", in_words(&witnesses));
        let remedy = "empty the directories of all but one of them, one after the other, and let them join again \
                      as full nodes; if there is no full node, the cluster has no data, so found it again";
        Finding::new(Kind::SeveralWitnesses, witnesses, &problem, remedy)
    })
}

fn no_leader(judge: &Judge<'_>, members: &Configuration) -> Finding {
    let lacks_leader = |it: &&Status| it.running && it.leader.is_none() && members.contains(it.id);
    let nodes = Vec::from_iter(judge.statuses().filter(lacks_leader).map(|it| it.id));
    let problem = match nodes.len() {
        0 => "the cluster has no leader".to_owned(),
        1 => format!("{} knows no leader", in_words(&nodes)),
        _ => format!("{} know no leader", in_words(&nodes)),
    };
    let remedy =
        "no command can commit until an election succeeds, so check the network between the voters";
    Finding::new(Kind::NoLeader, nodes, &problem, remedy)
}

/// Returns whether the voter is known to count for no majority. A busy node is up.
fn has_failed(judge: &Judge<'_>, voter: &Member) -> bool {
    let is_down = match judge.evidence.answers.get(&voter.id) {
        None => false,
        Some(Err(error)) => !error.is_busy(),
        Some(Ok(status)) => !status.running || !voter.is(voter.id, status.incarnation),
    };
    is_down || judge.leader().is_some_and(|leader| leader.silent.contains(&voter.id))
}

/// Returns how many more voter failures the cluster can tolerate, or `None` if the remaining voters are
/// already too few for a majority. A joint configuration needs a majority of each set.
fn spare_voters(members: &Configuration, is_missing: impl Fn(&Member) -> bool) -> Option<usize> {
    let sets = [members.voters(), members.outgoing()];
    let spare = sets.into_iter().filter(|set| !set.is_empty()).map(|set| {
        let missing = set.iter().filter(|voter| is_missing(voter)).count();
        ((set.len() - 1) / 2).checked_sub(missing)
    });
    spare.min().flatten()
}

fn of_addresses(judge: &Judge<'_>) -> Vec<Finding> {
    let is_mixed = judge.is_mixed();
    let mut findings = Vec::new();
    for (id, address, Identity { node, cluster, .. }) in judge.evidence.found {
        let (kind, problem, remedy) = match judge.evidence.cluster {
            Some(chosen) if chosen != *cluster => (
                Kind::ForeignNode,
                format!(
                    "{address} is node {node} of another cluster, {cluster}, and not of cluster {chosen}"
                ),
                "after a restore, keep the cluster that `restore` has printed, and start the other nodes again \
                 with empty directories; otherwise correct --cluster, or stop that node",
            ),
            None if is_mixed => (
                Kind::MixedClusters,
                format!(
                    "the nodes belong to different clusters, and {address} is node {node} of cluster {cluster}"
                ),
                "correct --cluster, or choose a cluster with --cluster-id",
            ),
            Some(_) | None if node != id => (
                Kind::WrongId,
                format!("{address} is node {node}, but is listed as node {id}"),
                "correct --cluster",
            ),
            Some(_) | None => continue,
        };
        findings.push(Finding::new(kind, vec![*id], &problem, remedy));
    }
    for error in judge.evidence.unknown {
        let (kind, text, remedy) = of_error(error);
        let finding = Finding::new(kind, Vec::new(), &format!("a listed node {text}"), remedy);
        findings.push(Finding { severity: Severity::Warning, ..finding });
    }
    findings
}

fn of_foundings(judge: &Judge<'_>) -> Option<Finding> {
    let ids = |group: Vec<&Status>| Vec::from_iter(group.iter().map(|status| status.id));
    let groups = Vec::from_iter(foundings(judge.evidence.answers).into_iter().map(ids));
    (groups.len() > 1).then(|| {
        let problem = format!(
            "{} have the same cluster id, but know no incarnation of each other: they are different clusters, \
             probably after a second --init",
            Vec::from_iter(groups.iter().map(|group| in_words(group))).join(" and ")
        );
        let remedy = "stop the nodes with the wrong data";
        Finding::new(Kind::TwoFoundings, groups.concat(), &problem, remedy)
    })
}

fn of_leaders(judge: &Judge<'_>) -> Option<Finding> {
    let leaders = Vec::from_iter(judge.statuses().filter(|it| it.role == Role::Leader));
    (leaders.len() > 1).then(|| {
        let claims = leaders.iter().map(|it| format!("node {} in term {}", it.id, it.term));
        let problem = format!("several nodes say that they lead: {}", Vec::from_iter(claims).join(", "));
        let remedy = "if this lasts longer than an election timeout, they are different clusters, so stop the wrong one";
        let nodes = leaders.iter().map(|it| it.id).collect();
        Finding::new(Kind::SeveralLeaders, nodes, &problem, remedy)
    })
}

fn in_words(nodes: &[NodeId]) -> String {
    let ids = Vec::from_iter(nodes.iter().map(NodeId::to_string));
    format!("node{} {}", if ids.len() == 1 { "" } else { "s" }, ids.join(", "))
}
