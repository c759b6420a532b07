//! Asks the other members for their status, and tests their links. Each member has at most one call in flight, and a
//! member that hangs does not delay the samples.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::FutureExt;
use raft_rsm::Cause;
use raft_rsm::{Client, ClientError, NodeId, Status};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, timeout_at};

use crate::findings::Answers;
use crate::findings::links::{self, Link};

/// How long a sample waits for answers. A later answer counts for the next sample.
const WAIT_MAX: Duration = Duration::from_millis(150);

/// A member counts as unreachable while a call to it has been pending for longer than this, and for more than
/// twice the time of its previous answer.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(1);

/// A link counts as cut if no packet returns within this time.
const LINK_WAIT: Duration = Duration::from_secs(3);

/// The test of a link that is under way, and the latest result.
struct LinkTest {
    /// Returns whether the link works, if the test can tell.
    running: JoinHandle<Option<bool>>,
    works: Option<bool>,
}

/// The latest information about a member.
#[derive(Default)]
struct Report {
    /// The member's latest status, or why the member counts as unreachable.
    answer: Option<Result<Status, ClientError>>,
    /// When the call in flight was started.
    asked_at: Option<Instant>,
    /// How long the latest status took to arrive.
    took: Duration,
}

pub(super) struct Peers {
    client: Client<()>,
    reports: BTreeMap<NodeId, Report>,
    calls: JoinSet<(NodeId, Result<Status, ClientError>)>,
    links: BTreeMap<Link, LinkTest>,
}

impl Peers {
    pub(super) fn new(client: Client<()>) -> Peers {
        Peers { client, reports: BTreeMap::new(), calls: JoinSet::new(), links: BTreeMap::new() }
    }

    /// Drops all calls and answers, so that the next browser sees no outdated status.
    pub(super) fn forget(&mut self) {
        self.reports.clear();
        self.links.clear();
        self.calls = JoinSet::new();
    }

    /// Returns this node's status, and the answers of the members of its configuration. A member is missing
    /// while the first call to it is young.
    pub(super) async fn ask(&mut self, own: &Status) -> Answers {
        self.start_calls(own);
        let deadline = Instant::now() + WAIT_MAX;
        while let Ok(Some(Ok((id, answer)))) = timeout_at(deadline, self.calls.join_next()).await {
            let Some(report) = self.reports.get_mut(&id) else { continue };
            let took = report.asked_at.filter(|_| answer.is_ok()).map(|at| at.elapsed());
            *report =
                Report { answer: Some(answer), asked_at: None, took: took.unwrap_or_default() };
        }
        let mut answers = Answers::from([(own.id, Ok(own.clone()))]);
        for (id, report) in &mut self.reports {
            let limit = UNREACHABLE_AFTER.max(2 * report.took);
            let is_late = report.asked_at.is_some_and(|at| at.elapsed() > limit);
            if is_late && report.answer.as_ref().is_none_or(Result::is_ok) {
                let reason = format!("no answer within {limit:.0?}");
                report.answer =
                    Some(Err(ClientError::Unavailable { reason, cause: Cause::Unreachable }));
            }
            answers.extend(report.answer.clone().map(|answer| (*id, answer)));
        }
        answers
    }

    /// Keeps one test of each link under way, and returns the links that have failed their latest one. The results of a
    /// node that has stopped answering are dropped, so that they cannot outlast its restart.
    pub(super) fn cut_links(&mut self, answers: &Answers) -> Vec<Link> {
        let mut earlier = std::mem::take(&mut self.links);
        for link in links::testable(answers) {
            let start = |works| {
                let client = self.client.clone();
                let test = async move { links::test(&client, link, LINK_WAIT).await.ok() };
                LinkTest { running: tokio::spawn(test), works }
            };
            let test = match earlier.remove(&link) {
                Some(mut test) => match (&mut test.running).now_or_never() {
                    Some(works) => start(works.ok().flatten().or(test.works)),
                    None => test,
                },
                None => start(None),
            };
            self.links.insert(link, test);
        }
        let cut = self.links.iter().filter(|(_, test)| test.works == Some(false));
        cut.map(|(link, _)| *link).collect()
    }

    pub(super) fn has_untested_links(&self) -> bool {
        self.links.values().any(|test| test.works.is_none())
    }

    /// Restricts the calls to the node's own cluster, if it is known.
    pub(super) fn stay_in(&self, cluster: Option<raft_rsm::ClusterId>) {
        if let Some(cluster) = cluster {
            self.client.connector().stay_in(cluster);
        }
    }

    fn start_calls(&mut self, own: &Status) {
        let members = own.configuration.members().into_iter();
        let addresses: Vec<_> = members.map(|member| (member.id, member.address.clone())).collect();
        self.client.connector().learn(&addresses);
        self.reports.retain(|id, _| own.configuration.contains(*id));
        for (id, _) in addresses.into_iter().filter(|(id, _)| *id != own.id) {
            let report = self.reports.entry(id).or_default();
            if report.asked_at.is_none() {
                report.asked_at = Some(Instant::now());
                let client = self.client.clone();
                self.calls.spawn(async move { (id, client.status(id).await) });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use raft_rsm::testing::{Counter, TestCluster};

    use super::*;

    #[test]
    fn link_is_shown_as_cut_until_it_heals() {
        let cluster = TestCluster::start(3, Counter::default);
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let mut peers = Peers::new(cluster.client().erased());
        let mut cut_links = || {
            runtime.block_on(async {
                let answers = peers.ask(&cluster.node(NodeId(1)).status()).await;
                (peers.cut_links(&answers), peers.has_untested_links())
            })
        };
        cluster.network().cut(NodeId(3), NodeId(2));
        test_support::wait_until("the cut", || cut_links().0 == [[NodeId(2), NodeId(3)]]);
        cluster.network().heal();
        test_support::wait_until("no cut", || cut_links() == (vec![], false));
    }
}
