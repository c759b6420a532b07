//! Tests the links between the members, and reports those that are cut.
//!
//! A cut link between any two voters is unsafe, even if the others seem to have a majority without it. Suppose that the
//! leader of five voters stops, and that only one of the others reaches all the rest. That node may have the shortest
//! log, and then gets no vote. If no link is cut, the voter with the newest log can always win, and a witness can hand
//! over to any full node. So this one rule also covers a joint configuration.

use std::time::Duration;

use raft_rsm::{Client, ClientError, NodeId, Status};

use super::{Answers, Finding, Judge, Kind, Severity, freshest};

/// Two members, the lower id first.
pub type Link = [NodeId; 2];

/// Returns the links that matter and can be tested. A node that takes no part has a finding of its own, and two learners
/// never need each other.
#[must_use]
pub fn testable(answers: &Answers) -> Vec<Link> {
    let Some(members) = freshest(answers).map(|it| &it.configuration) else { return Vec::new() };
    let takes_part = |it: &&Status| {
        let is_member =
            members.member(it.id).is_some_and(|member| member.is(it.id, it.incarnation));
        is_member && it.running && it.waits_for.is_none()
    };
    let nodes = Vec::from_iter(answers.values().flatten().filter(takes_part));
    let pairs = nodes.iter().flat_map(|one| nodes.iter().map(move |other| (*one, *other)));
    let links = pairs.filter(|(one, other)| {
        one.id < other.id
            && (members.is_voter(one.id) || members.is_voter(other.id))
            && one.configuration.contains(other.id)
            && other.configuration.contains(one.id)
    });
    links.map(|(one, other)| [one.id, other.id]).collect()
}

/// Returns whether the link works.
///
/// # Errors
/// Neither node has given a result.
pub async fn test(
    client: &Client<()>,
    [one, other]: Link,
    wait: Duration,
) -> Result<bool, ClientError> {
    match client.test_link(one, other, wait).await {
        Ok(works) => Ok(works),
        Err(_) => client.test_link(other, one, wait).await,
    }
}

pub(super) fn findings(judge: &Judge<'_>) -> Vec<Finding> {
    let is_voter = |id: &NodeId| judge.freshest.is_some_and(|it| it.configuration.is_voter(*id));
    let finding = |link @ [one, other]: &Link| {
        let problem = format!("the link between node {one} and node {other} is cut");
        let remedy = "check the network and the firewalls in both directions, and see the logs of both nodes";
        let mut finding = Finding::new(Kind::CutLink, link.to_vec(), &problem, remedy);
        if !link.iter().all(is_voter) {
            finding.severity = Severity::Warning;
        }
        finding
    };
    judge.evidence.cut.iter().map(finding).collect()
}
