//! Asks the other members for their status. Each member has at most one call in flight, and a
//! member that hangs does not delay the samples.

use std::collections::BTreeMap;
use std::time::Duration;

use raft_rsm::{Client, ClientError, NodeId, Status};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

/// How long a sample waits for answers. A later answer counts for the next sample.
const WAIT_MAX: Duration = Duration::from_millis(150);

/// A member counts as unreachable while a call to it has been pending for longer than this.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(1);

/// The latest information about a member.
#[derive(Clone, Default)]
pub(super) struct Report {
    /// The last status that the member has sent.
    pub(super) status: Option<Status>,
    /// Why the member counts as unreachable.
    pub(super) problem: Option<String>,
    /// Whether `problem` is a TLS refusal. Such a refusal shows that the member is running.
    pub(super) is_tls_refusal: bool,
    /// Whether `problem` says that the member has reached its connection or request limit, which shows that
    /// the member is up.
    pub(super) is_busy: bool,
    /// When the call in flight was started.
    asked_at: Option<Instant>,
}

impl Report {
    /// Returns the status of a reachable member.
    pub(super) fn current(&self) -> Option<&Status> {
        self.status.as_ref().filter(|_| self.problem.is_none())
    }
}

pub(super) struct Peers {
    client: Client<()>,
    reports: BTreeMap<NodeId, Report>,
    calls: JoinSet<(NodeId, Result<Status, ClientError>)>,
}

impl Peers {
    pub(super) fn new(client: Client<()>) -> Peers {
        Peers { client, reports: BTreeMap::new(), calls: JoinSet::new() }
    }

    /// Drops all calls and answers, so that the next browser sees no outdated status.
    pub(super) fn forget(&mut self) {
        self.reports.clear();
        self.calls = JoinSet::new();
    }

    /// Returns a report about this node and about each member of its configuration.
    pub(super) async fn ask(&mut self, own: &Status) -> BTreeMap<NodeId, Report> {
        self.start_calls(own);
        let deadline = Instant::now() + WAIT_MAX;
        while let Ok(Some(Ok((id, answer)))) = timeout_at(deadline, self.calls.join_next()).await {
            let Some(report) = self.reports.get_mut(&id) else { continue };
            report.asked_at = None;
            report.is_tls_refusal = answer.as_ref().is_err_and(ClientError::is_tls_refusal);
            report.is_busy = answer.as_ref().is_err_and(ClientError::is_busy);
            match answer {
                Ok(status) => (report.status, report.problem) = (Some(status), None),
                Err(ClientError::Unavailable { reason }) => report.problem = Some(reason),
                Err(error) => report.problem = Some(error.to_string()),
            }
        }
        for report in self.reports.values_mut() {
            if report.asked_at.is_some_and(|at| at.elapsed() > UNREACHABLE_AFTER) {
                report
                    .problem
                    .get_or_insert_with(|| format!("no answer within {UNREACHABLE_AFTER:?}"));
            }
        }
        let mut reports = self.reports.clone();
        reports.insert(own.id, Report { status: Some(own.clone()), ..Report::default() });
        reports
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
