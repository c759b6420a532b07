//! The command `status`: shows the state of each node, and checks whether it is safe to stop one.

use std::time::{Duration, Instant};

use clap::Args;
use raft_dashboard::findings::{Finding, Kind, Severity};
use raft_dashboard::labels::is_witness;
use raft_rsm::raft_core::{LogIndex, NodeId};
use raft_rsm::{Cause, ClientError, ClusterId, Role, Status, TableStatus};
use serde_json::{Value, json};

use super::view::{
    Printout, Reachable, Survey, SurveyArgs, catch_up, freshest, is_refused, log_end_cell, reason,
    warning_line,
};
use crate::failure::Failure;
use crate::output::{self, print_line};
use crate::report::{add_findings, refused, role, status_json};

/// How long `--check` gives the voters to apply the entries that were committed at its first look.
const APPLY_WAIT: Duration = Duration::from_secs(2);

/// How long `--check` waits until the voters have compared their responses to these entries. They normally need up
/// to a second.
const COMPARE_WAIT: Duration = Duration::from_secs(5);

/// The pause between two looks of `--check`.
const LOOK_AGAIN: Duration = Duration::from_millis(100);

#[derive(Debug, Args)]
#[command(after_help = "\
Each node reports its own view. A node that was cut off may still regard itself, or a dead node, as the leader of an \
older term. The role `removed` marks a node that the cluster has removed: stop it. `last` is the last entry of the log. \
Of two logs, the one whose last entry has the higher term is newer, whatever the indexes. `log` is the size of the log on \
disk. `sessions` and `names` are the numbers of open sessions and of remembered idempotency keys, with their limits. `refused` is the number of messages that the \
node has refused since its start, plus the requests that it was too busy for; --json shows the count of each kind. Members are shown even if --cluster does not name \
them. `cluster` is the id for --cluster-id. \
A node that is reachable `without data` waits for the founding of its cluster, or for its place in it. \
`tls` is `optional` while a node also accepts plain connections.

Each problem of the cluster is a warning on stderr, or with --json an item of `findings`. Without --check, exit code 0 \
means only that a node has given its status. The exit code is 2 if none has.

With --check, exit code 0 means that it is safe to stop one node: there is one leader, no joint configuration is in \
force, and each voter exchanges packets with each other one, can serve, is not outvoted, and has applied all that was committed when the check began. \
Otherwise the exit code is 1. A voter is outvoted if its results differ from those of a majority, so the check also waits \
up to 5 s until the voters have compared them. One or two voters pass under the same conditions, although such a cluster takes no commands \
while a voter is stopped.")]
pub(super) struct StatusArgs {
    #[command(flatten)]
    nodes: SurveyArgs,
    /// Exit with code 1 while it is not safe to stop a node
    #[arg(long)]
    check: bool,
    /// Print a JSON array with one object per node
    #[arg(long)]
    json: bool,
}

struct Row<'a> {
    id: NodeId,
    address: &'a str,
    cluster: Option<ClusterId>,
    /// Whether the configuration names the node as a witness.
    is_witness: bool,
    status: &'a Result<Status, ClientError>,
}

pub(super) async fn status(args: StatusArgs) -> Result<(), Failure> {
    let StatusArgs { nodes, check, json } = args;
    let mut survey = look(&nodes).await?;
    if check {
        survey = look_until_applied(&nodes, survey).await?;
    }
    if survey.statuses.values().all(Result::is_err) {
        return fail_without_status(&nodes, &survey, json);
    }
    survey.test_links().await;
    printout(&survey, json).print()?;
    if !check {
        return Ok(());
    }
    let mut verdict = verdict(&survey)?.to_owned();
    if let Some(id) = without_comparison(&survey) {
        verdict += &format!(
            "; but this check cannot see whether responses differ, because node {id} does not compare them; see \
             docs/upgrade-checks.md"
        );
    }
    if json {
        crate::stdio::tell(&format!("note: {verdict}"));
        return Ok(());
    }
    print_line(&verdict)
}

async fn look(nodes: &SurveyArgs) -> Result<Survey, Failure> {
    let mut survey = Survey::of(nodes).await?;
    survey.ask_each_cluster().await;
    Ok(survey)
}

/// Looks again until each voter has applied what was committed at the first look, and has compared its responses to
/// these entries. Under load, one look cannot tell a healthy follower from one that is far behind. And a node that
/// has just restarted may not report that it lags.
async fn look_until_applied(nodes: &SurveyArgs, mut survey: Survey) -> Result<Survey, Failure> {
    let earlier = survey.statuses.values().flatten().max_by_key(|it| it.commit).cloned();
    let begun = Instant::now();
    while earlier.is_some() && needs_another_look(&survey, begun.elapsed()) {
        tokio::time::sleep(LOOK_AGAIN).await;
        survey = look(nodes).await?;
        survey.earlier.clone_from(&earlier);
    }
    Ok(survey)
}

fn needs_another_look(survey: &Survey, waited: Duration) -> bool {
    let obstacles = obstacles(survey);
    match obstacles.is_empty() {
        true => survey.earlier.is_none() || (awaits_comparison(survey) && waited < COMPARE_WAIT),
        false => obstacles.iter().all(|it| it.kind == Kind::Behind) && waited < APPLY_WAIT,
    }
}

/// Returns whether all voters compare their responses, but some voter has not reached the entries of the first look.
/// Until then, a voter with other responses would not be listed as outvoted.
fn awaits_comparison(survey: &Survey) -> bool {
    // `None` is the lowest value.
    let lowest = compared(survey).into_iter().map(|(_, index)| index).min().flatten();
    lowest.zip(survey.earlier.as_ref()).is_some_and(|(index, earlier)| index < earlier.commit)
}

fn without_comparison(survey: &Survey) -> Option<NodeId> {
    compared(survey).into_iter().find_map(|(id, index)| index.is_none().then_some(id))
}

/// Returns each full voter's `responses_compared`, unless there is only one.
fn compared(survey: &Survey) -> Vec<(NodeId, Option<LogIndex>)> {
    let Some(freshest) = freshest(&survey.statuses) else { return Vec::new() };
    let mut voters = Vec::from_iter(freshest.configuration.voters().iter().map(|voter| voter.id));
    voters.retain(|id| !freshest.witnesses().contains(id));
    let index_of = |id| survey.statuses.get(&id)?.as_ref().ok()?.responses_compared;
    voters.iter().filter(|_| voters.len() > 1).map(|id| (*id, index_of(*id))).collect()
}

/// Returns the findings because of which no node should be stopped.
fn obstacles(survey: &Survey) -> Vec<Finding> {
    let mut findings = survey.evidence().findings();
    findings.retain(|it| it.severity >= Severity::Unsafe);
    findings
}

/// Returns the result of `--check`.
pub(super) fn verdict(survey: &Survey) -> Result<&'static str, Failure> {
    let problems = Vec::from_iter(obstacles(survey).into_iter().map(|it| it.problem));
    let refusal = |why: &str| Failure::refused(format!("it is not safe to stop a node: {why}"));
    if !problems.is_empty() {
        return Err(refusal(&problems.join("; ")));
    }
    if let Some(([one, other], error)) = survey.links.failed.first() {
        let reason = reason(error);
        let why =
            format!("the link between node {one} and node {other} could not be tested: {reason}");
        return Err(refusal(&why));
    }
    if awaits_comparison(survey) {
        return Err(refusal(
            "the voters have not compared their latest responses; if this lasts, check that each voter can reach \
             each other one",
        ));
    }
    let leader = freshest(&survey.statuses).filter(|it| it.role == Role::Leader);
    let leader = leader.ok_or_else(|| refusal("no leader has given its status"))?;
    Ok(match leader.configuration.voters().len() {
        0..=2 => {
            "all voters are ready, but with fewer than three, the cluster pauses while one is stopped"
        }
        _ => "it is safe to stop one node",
    })
}

fn fail_without_status(nodes: &SurveyArgs, survey: &Survey, json: bool) -> Result<(), Failure> {
    let is_host =
        |row: &Row<'_>| row.status.as_ref().is_err_and(|it| it.cause() == Cause::ManyGroups);
    if let Some(Row { address, .. }) = rows(survey).into_iter().find(is_host) {
        return Err(Failure::environment(format!(
            "{address} is a host of many groups; use the commands `hosts`, `group` and `drain` of raftctl"
        )));
    }
    print_line(&printout(survey, json).result)?;
    let errors = survey.statuses.values().filter_map(|status| status.as_ref().err());
    let errors = Vec::from_iter(errors.chain(&survey.unknown));
    let is_any_refused = errors.iter().any(|error| Reachable::after(error) != Reachable::No);
    let failure = if is_any_refused { "has given its status" } else { "can be reached" };
    let problems = Vec::from_iter(errors.into_iter().map(reason)).join("; ");
    let cluster = &nodes.target.cluster;
    Err(Failure::environment(format!("no node of {cluster} {failure}: {problems}")))
}

pub(super) fn printout(survey: &Survey, json: bool) -> Printout {
    let rows = rows(survey);
    let findings = survey.evidence().findings();
    if json {
        let objects = rows.iter().map(|row| row_json(row, &findings));
        return Printout { result: Value::from_iter(objects).to_string(), warnings: Vec::new() };
    }
    let heading = [
        "node",
        "address",
        "reachable",
        "role",
        "term",
        "leader",
        "commit",
        "applied",
        "last",
        "log",
        "snapshot",
        "sessions",
        "names",
        "cluster",
        "tls",
        "refused",
    ];
    let cells: Vec<_> = rows.iter().map(row_cells).collect();
    let mut lines = vec![output::table(heading, &cells).trim_end().to_owned()];
    lines.extend(catch_up::lines(&survey.statuses));
    Printout { result: lines.join("\n"), warnings: findings.iter().map(warning_line).collect() }
}

/// Returns a row for each listed node, and for each member that is not listed.
fn rows<'a>(survey: &'a Survey) -> Vec<Row<'a>> {
    let members = freshest(&survey.statuses).map(|status| &status.configuration);
    let row = |(id, status): (&NodeId, &'a Result<Status, ClientError>)| {
        let member = || Some(&*members?.member(*id)?.address);
        // Show the address from `--cluster`, unless a different node answers there. In that case
        // the status came from the member's address in the configuration.
        let listed = survey.listed(*id).filter(|_| status.is_err() || !survey.is_displaced(*id));
        let address = listed.or_else(member).unwrap_or("-");
        let is_witness = members.and_then(|it| it.member(*id)).is_some_and(is_witness);
        Row { id: *id, address, cluster: survey.cluster_of(*id), is_witness, status }
    };
    survey.statuses.iter().map(row).collect()
}

fn row_json(row: &Row<'_>, findings: &[Finding]) -> Value {
    let Row { id, address, cluster, is_witness, status } = row;
    let mut object = match status {
        Ok(status) => status_json(address, status),
        Err(error) => json!({
            "id": id.0,
            "address": address,
            "reachable": false,
            "witness": is_witness,
            "busy": error.is_busy(),
            "tls_refusal": is_refused(status),
            "error": reason(error),
        }),
    };
    // The output has no object for the cluster, so each node gets the findings about the whole cluster.
    let own = findings.iter().filter(|it| it.nodes.is_empty() || it.nodes.contains(id));
    add_findings(&mut object, &Vec::from_iter(own.cloned()));
    object["cluster"] = json!(cluster.map(|cluster| cluster.to_string()));
    object
}

fn row_cells(row: &Row<'_>) -> [String; 16] {
    let none = || "-".to_owned();
    let fill = |table: TableStatus| format!("{}/{}", table.count, table.count_max);
    let id = row.id.to_string();
    let address = row.address.to_owned();
    let cluster = row.cluster.map_or_else(none, |cluster| cluster.to_string());
    let status = match row.status {
        Ok(status) => status,
        Err(error) => {
            let mut cells = std::array::from_fn(|_| none());
            let reachable = Reachable::after(error).cell().to_owned();
            // These are the columns `node`, `address`, `reachable` and `cluster`.
            [cells[0], cells[1], cells[2], cells[13]] = [id, address, reachable, cluster];
            if row.is_witness {
                "witness".clone_into(&mut cells[3]);
            }
            return cells;
        }
    };
    let role = match status.lost {
        Some(_) => "repairing",
        None if status.is_removed() => "removed",
        None => role(status),
    };
    [
        id,
        address,
        "yes".to_owned(),
        if status.is_witness() { format!("{role}, witness") } else { role.to_owned() },
        status.term.to_string(),
        status.leader.map_or_else(none, |leader| leader.to_string()),
        status.commit.to_string(),
        status.applied.to_string(),
        log_end_cell(status.last),
        output::size(status.log_bytes),
        status.snapshot.map_or_else(none, |last| {
            format!("up to {}, {}", last.index, output::size(status.snapshot_bytes))
        }),
        fill(status.remembered.sessions),
        fill(status.remembered.names),
        cluster,
        match &status.tls {
            None => "off",
            Some(tls) if tls.accepts_plain => "optional",
            Some(_) => "required",
        }
        .to_owned(),
        refused(status).iter().map(|(_, count)| count).sum::<u64>().to_string(),
    ]
}

#[test]
fn busy_node_is_not_shown_as_down() {
    let status = Err(ClientError::Unavailable { reason: "why".to_owned(), cause: Cause::Busy });
    let row =
        Row { id: NodeId(2), address: "a:1", cluster: None, is_witness: false, status: &status };
    assert_eq!(row_cells(&row)[2], "busy");
    assert_eq!(row_json(&row, &[])["busy"], true);
}
