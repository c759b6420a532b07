//! The state of a cluster as its nodes report it: the current configuration, and the progress of
//! each member.

pub(super) mod catch_up;
mod links;
pub(super) mod recheck;
mod survey;

use std::collections::BTreeMap;

use futures::future;
use raft_dashboard::findings::{Answers, Finding, Severity};
pub(super) use raft_dashboard::findings::{freshest, reason};
use raft_dashboard::labels::is_witness;
use raft_rsm::raft_core::{Configuration, EntryId, Member, NodeId, Role};
use raft_rsm::transport::IdentifyError;
use raft_rsm::{Cause, ClientError, Cluster, Status};
use serde_json::{Value, json};

pub(super) use self::survey::{Survey, SurveyArgs};
use super::Client;
use crate::failure::Failure;
use crate::output::print_line;
use crate::report::log_end_json;
use crate::stdio::tell;

/// The status of each node that was asked, or the error if it did not answer.
pub(crate) type Statuses = Answers;

/// The output of `status` or `members`.
pub(super) struct Printout {
    /// The text for stdout.
    pub(super) result: String,
    /// The lines for stderr.
    pub(super) warnings: Vec<String>,
}

impl Printout {
    pub(super) fn print(&self) -> Result<(), Failure> {
        print_line(&self.result)?;
        for warning in &self.warnings {
            tell(warning);
        }
        Ok(())
    }
}

/// Returns the line on stderr for a finding.
pub(super) fn warning_line(finding: &Finding) -> String {
    let mark = match finding.severity {
        Severity::Warning => "",
        Severity::Unsafe => " [stop no node]",
        Severity::Outage => " [outage]",
    };
    format!("warning: {finding}{mark}")
}

/// The state of a cluster.
pub(super) struct View {
    /// The configuration that the leader reports. If no leader answered, this is the configuration
    /// of the most up-to-date node.
    pub(super) configuration: Configuration,
    /// The leader of the newest term, or `None` if it did not answer.
    pub(super) leader: Option<NodeId>,
    pub(super) statuses: Statuses,
}

/// The state of one member.
pub(super) struct MemberRow<'v> {
    pub(super) member: &'v Member,
    pub(super) role: &'static str,
    pub(super) is_witness: bool,
    pub(super) reachable: Reachable,
    /// The last entry of the member's log.
    pub(super) last: Option<EntryId>,
    /// The index up to which the member's log is durable.
    pub(super) durable: Option<u64>,
    /// The number of entries that the leader has and the member lacks.
    pub(super) lag: Option<u64>,
}

/// Whether a node answers at the address of a member.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum Reachable {
    Yes,
    No,
    /// A node listens, but TLS refuses the connection.
    TlsRefusal,
    /// The node runs, but has no free connection.
    Busy,
    /// The node runs with `--auto`, and has no data yet, because it still waits to create or join a cluster.
    NoData,
    /// A node answers, but its incarnation (the id of its data directory) differs from the one in
    /// the configuration. The node has lost its disk, so its state is ignored.
    OtherIncarnation,
}

impl Reachable {
    /// Classifies a node that gave no status.
    pub(super) fn after(error: &ClientError) -> Reachable {
        if error.is_tls_refusal() {
            Reachable::TlsRefusal
        } else if error.is_busy() {
            Reachable::Busy
        } else if has_no_data(error.cause()) {
            Reachable::NoData
        } else {
            Reachable::No
        }
    }

    pub(super) fn cell(self) -> &'static str {
        match self {
            Reachable::Yes => "yes",
            Reachable::No => "no",
            Reachable::TlsRefusal => "TLS refusal",
            Reachable::Busy => "busy",
            Reachable::NoData => "without data",
            Reachable::OtherIncarnation => "as another incarnation",
        }
    }
}

impl View {
    /// Asks all reachable nodes for their status, and returns the resulting view.
    pub(super) async fn of(client: &Client) -> Result<View, Failure> {
        View::from_statuses(ask_all(client).await.map_err(|error| no_members([error]))?)
    }

    pub(super) fn from_statuses(statuses: Statuses) -> Result<View, Failure> {
        let Some(freshest) = freshest(&statuses) else {
            let errors = statuses.into_values().filter_map(Result::err);
            return Err(no_members(errors));
        };
        let configuration = freshest.configuration.clone();
        let leader = (freshest.role == Role::Leader).then_some(freshest.id);
        Ok(View { configuration, leader, statuses })
    }

    pub(super) fn status(&self, id: NodeId) -> Option<&Status> {
        self.statuses.get(&id)?.as_ref().ok()
    }

    pub(super) fn rows(&self) -> Vec<MemberRow<'_>> {
        self.configuration.members().into_iter().map(|member| self.row(member)).collect()
    }

    fn row<'v>(&'v self, member: &'v Member) -> MemberRow<'v> {
        let status = self.status(member.id);
        let reachable = match self.statuses.get(&member.id) {
            None => Reachable::No,
            Some(Err(error)) => Reachable::after(error),
            Some(Ok(status)) if member.is(member.id, status.incarnation) => Reachable::Yes,
            Some(Ok(_)) => Reachable::OtherIncarnation,
        };
        let leader_last =
            self.leader.and_then(|leader| self.status(leader)).map(|s| s.last.index.0);
        let last = status.map(|s| s.last);
        let durable = status.map(|s| s.durable.0);
        let lag = durable.zip(leader_last).map(|(durable, end)| end.saturating_sub(durable));
        let role = role(&self.configuration, member);
        MemberRow { member, role, is_witness: is_witness(member), reachable, last, durable, lag }
    }

    /// Returns a JSON object with the leader, whether a joint configuration is in force, and the
    /// members.
    pub(super) fn json(&self) -> Value {
        let rows = self.rows();
        let members = rows.iter().map(|row| {
            json!({
                "id": row.member.id.0,
                "address": row.member.address,
                "role": row.role,
                "witness": row.is_witness,
                "incarnation": row.member.incarnation.map(|incarnation| incarnation.to_string()),
                "reachable": matches!(row.reachable, Reachable::Yes | Reachable::OtherIncarnation),
                "busy": row.reachable == Reachable::Busy,
                "tls_refusal": row.reachable == Reachable::TlsRefusal,
                "other_incarnation": row.reachable == Reachable::OtherIncarnation,
                "last": row.last.map(log_end_json),
                "durable": row.durable,
                "lag": row.lag,
            })
        });
        json!({
            "leader": self.leader.map(|leader| leader.0),
            "joint": self.configuration.is_joint(),
            "members": Value::from_iter(members),
        })
    }
}

/// Returns the failure to report when no node has answered a request for the members. The message quotes one
/// of the `errors`, preferably a TLS refusal, because such an error tells the operator what to correct.
pub(super) fn no_members(errors: impl IntoIterator<Item = ClientError>) -> Failure {
    let problem = errors.into_iter().min_by_key(|error| !error.is_tls_refusal());
    let problem = problem.map_or_else(String::new, |error| format!(": {}", reason(&error)));
    Failure::environment(format!("no node has reported the members{problem}"))
}

/// Returns the ids and addresses of the members, or `None` if they do not form a valid list.
pub(super) fn addresses(members: &Configuration) -> Option<Cluster> {
    Cluster::new(members.members().into_iter().map(|member| (member.id, &member.address))).ok()
}

/// Formats the last entry of a log for a table. The term comes first, since logs are compared by
/// term before index.
pub(crate) fn log_end_cell(id: EntryId) -> String {
    format!("term {}, index {}", id.term, id.index)
}

/// Formats a configuration as one line, such as `voters 1, 2, 3 (witness); learner 4`.
pub(super) fn in_words(configuration: &Configuration) -> String {
    let list = |name: &str, members: &[Member]| {
        let mark = |member| if is_witness(member) { " (witness)" } else { "" };
        let ids: Vec<_> = members.iter().map(|it| format!("{}{}", it.id, mark(it))).collect();
        let plural = if ids.len() == 1 { "" } else { "s" };
        (!ids.is_empty()).then(|| format!("{name}{plural} {}", ids.join(", ")))
    };
    let sets = [
        list("voter", configuration.voters()),
        list("outgoing voter", configuration.outgoing()),
        list("learner", configuration.learners()),
    ];
    sets.into_iter().flatten().collect::<Vec<_>>().join("; ")
}

/// Asks all nodes that the client knows for their status. Their answers may name members that the client does
/// not know yet. The function then asks these members too, and repeats this for at most three passes in
/// total.
///
/// Fails only if the client's address list has no node ids, and the client cannot learn the ids from the
/// nodes.
pub(super) async fn ask_all(client: &Client) -> Result<Statuses, ClientError> {
    const ATTEMPTS_MAX: usize = 3;
    if client.nodes().is_empty() {
        client.discover().await?;
    }
    let mut statuses = BTreeMap::new();
    let mut learned = Vec::new();
    for _ in 0..ATTEMPTS_MAX {
        let nodes = client.nodes();
        let is_unknown = |id: &NodeId| !matches!(statuses.get(id), Some(Ok(_)));
        let unknown: Vec<_> = nodes.into_iter().filter(is_unknown).collect();
        statuses.extend(ask(client, &unknown).await);
        let Some(freshest) = freshest(&statuses) else { break };
        let members = freshest.configuration.members();
        let is_known = |id| matches!(statuses.get(&id), Some(Ok(_)));
        let addresses: Vec<_> = members.iter().map(|m| (m.id, m.address.clone())).collect();
        if members.iter().all(|member| is_known(member.id)) || learned == addresses {
            break;
        }
        client.connector().learn(&addresses);
        learned = addresses;
    }
    Ok(statuses)
}

/// Returns whether a node gave no status because TLS refuses the connection.
pub(super) fn is_refused(status: &Result<Status, ClientError>) -> bool {
    status.as_ref().is_err_and(ClientError::is_tls_refusal)
}

/// Returns whether a node has refused a connection because it has no data yet.
pub(super) fn has_no_data(cause: Cause) -> bool {
    matches!(cause, Cause::NoData | Cause::OtherProgram)
}

pub(super) fn is_tls_refusal(error: &IdentifyError) -> bool {
    error.cause() == Cause::TlsRefusal
}

/// Returns an error line for each node that could not be reached because the TLS handshake was refused.
pub(super) fn tls_refusals(statuses: &Statuses) -> Vec<String> {
    let errors = statuses.values().filter_map(|status| status.as_ref().err());
    errors.filter(|error| error.is_tls_refusal()).map(reason).collect()
}

async fn ask(client: &Client, nodes: &[NodeId]) -> Statuses {
    let asked = nodes.iter().map(|id| async move { (*id, client.status(*id).await) });
    future::join_all(asked).await.into_iter().collect()
}

/// Returns the role of this incarnation of a member. After a node has lost its disk, its new incarnation is a
/// learner, while the lost incarnation is still a voter with the same id.
fn role(configuration: &Configuration, member: &Member) -> &'static str {
    let is_same = |it: &Member| it.id == member.id && it.incarnation == member.incarnation;
    let is_in = |set: &[Member]| set.iter().any(is_same);
    if is_in(configuration.voters()) {
        "voter"
    } else if is_in(configuration.outgoing()) {
        "outgoing"
    } else {
        "learner"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(ids: &[u64]) -> Vec<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    #[test]
    fn configuration_is_formatted_as_text() {
        let plain = Configuration::new(ids(&[1, 2, 3]), ids(&[4]));
        assert_eq!(in_words(&plain), "voters 1, 2, 3; learner 4");
        let joint = Configuration::joint(ids(&[2]), ids(&[1, 2]), []);
        assert_eq!(in_words(&joint), "voter 2; outgoing voters 1, 2");
        let disk = raft_rsm::Incarnation(u64::from_be_bytes(*b"witness!"));
        let witness = Member::of_incarnation(NodeId(5), disk, "");
        assert_eq!(in_words(&plain.with_voter(witness)), "voters 1, 2, 3, 5 (witness); learner 4");
    }

    #[test]
    fn member_of_new_voter_set_has_role_voter() {
        let joint = Configuration::joint(ids(&[2, 3]), ids(&[1, 2]), ids(&[4]));
        let roles = [1, 2, 3, 4].map(|id| role(&joint, joint.member(NodeId(id)).unwrap()));
        assert_eq!(roles, ["outgoing", "voter", "voter", "learner"]);
    }

    #[test]
    fn new_disk_of_a_voter_has_role_learner_at_first() {
        let member = |disk| Member::of_incarnation(NodeId(3), raft_rsm::Incarnation(disk), "");
        let learning = Configuration::of_members([member(30)], [], [member(31)]);
        assert_eq!(role(&learning, &member(31)), "learner");
        assert_eq!(role(&learning.with_voter(member(31)), &member(31)), "voter");
    }
}
