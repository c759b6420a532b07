//! The command `status`: shows the state of each node.

use clap::Args;
use raft_rsm::raft_core::NodeId;
use raft_rsm::{ClientError, ClusterId, Status, Symptom, TableStatus};
use serde_json::{Value, json};

use super::view::{
    Reachable, Survey, SurveyArgs, Warning, catch_up, freshest, is_refused, log_end_cell, reason,
};
use crate::failure::{Failure, with_hint};
use crate::output::{self, print_line};
use crate::report::{refused, role, status_json, warnings};
use crate::stdio::tell;

#[derive(Debug, Args)]
#[command(after_help = "\
Each node reports its own view. A node that was cut off may still regard itself, or a dead node, as the leader of an \
older term. The role `removed` marks a node that the cluster has removed: stop it. `last` is the last entry of the log. \
Of two logs, the one whose last entry has the higher term is newer, whatever the indexes. `log` is the size of the log on \
disk. `sessions` and `names` are the numbers of open sessions and of remembered idempotency keys, with their limits. `refused` is the number of messages that the \
node has refused since its start, plus the requests that found a full queue; --json shows the count of each kind. Members are shown even if --cluster does not name \
them. `cluster` is the id for --cluster-id. A warning names each disagreement between the nodes, such as two clusters or two leaders. \
A node that is reachable `without data` waits for the founding of its cluster, or for its place in it. \
`tls` is `optional` while a node also accepts plain connections. The exit code is 2 if no node can be reached.")]
pub(super) struct StatusArgs {
    #[command(flatten)]
    nodes: SurveyArgs,
    /// Print a JSON array with one object per node
    #[arg(long)]
    json: bool,
}

struct Row<'a> {
    id: NodeId,
    address: &'a str,
    cluster: Option<ClusterId>,
    status: &'a Result<Status, ClientError>,
}

pub(super) async fn status(args: StatusArgs) -> Result<(), Failure> {
    let StatusArgs { nodes, json } = args;
    let mut survey = Survey::of(&nodes).await?;
    survey.ask_each_cluster().await;
    let rows = rows(&survey);
    let disagreements = survey.warnings();
    let is_host =
        |row: &Row<'_>| row.status.as_ref().is_err_and(|it| Symptom::ManyGroups.is_in(&reason(it)));
    let has_no_status = rows.iter().all(|row| row.status.is_err());
    if has_no_status && let Some(Row { address, .. }) = rows.iter().find(|row| is_host(row)) {
        return Err(Failure::environment(format!("{address} is a {}", Symptom::MANY_GROUPS_TEXT)));
    }
    if json {
        let objects = rows.iter().map(|row| row_json(row, &disagreements));
        print_line(&Value::from_iter(objects).to_string())?;
    } else {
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
        print_line(output::table(heading, &cells).trim_end())?;
        catch_up::lines(&survey.statuses).iter().try_for_each(|line| print_line(line))?;
    }
    let problems = rows.iter().filter_map(|row| row.status.as_ref().err()).map(reason);
    let problems = problems.chain(survey.silent().map(reason));
    if has_no_status {
        let problems = problems.collect::<Vec<_>>().join("; ");
        let errors = rows.iter().filter_map(|row| row.status.as_ref().err());
        let is_any_refused =
            errors.chain(survey.silent()).any(|error| Reachable::after(error) != Reachable::No);
        let cluster = &nodes.target.cluster;
        let failure = if is_any_refused { "has given its status" } else { "can be reached" };
        return Err(Failure::environment(format!("no node of {cluster} {failure}: {problems}")));
    }
    if !json {
        let of_nodes = survey.statuses.values().flatten().flat_map(warnings);
        let disagreements = disagreements.into_iter().map(|warning| warning.text);
        for warning in problems.chain(of_nodes).chain(disagreements) {
            tell(&format!("warning: {}", with_hint(&warning)));
        }
    }
    Ok(())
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
        Row { id: *id, address, cluster: survey.cluster_of(*id), status }
    };
    survey.statuses.iter().map(row).collect()
}

fn row_json(row: &Row<'_>, disagreements: &[Warning]) -> Value {
    let Row { id, address, cluster, status } = row;
    let mut object = match status {
        Ok(status) => status_json(address, status),
        Err(error) => json!({
            "id": id.0,
            "address": address,
            "reachable": false,
            "busy": error.is_busy(),
            "tls_refusal": is_refused(status),
            "error": reason(error),
        }),
    };
    let own = disagreements.iter().filter(|warning| warning.nodes.contains(id));
    let own = own.map(|warning| warning.text.clone());
    object["warnings"] = status.iter().flat_map(warnings).chain(own).collect();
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
            return cells;
        }
    };
    [
        id,
        address,
        "yes".to_owned(),
        match status.lost {
            Some(_) => "repairing",
            None if status.is_removed() => "removed",
            None => role(status),
        }
        .to_owned(),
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
    let status = Err(ClientError::Unavailable { reason: "node 2 is busy: why".to_owned() });
    let row = Row { id: NodeId(2), address: "a:1", cluster: None, status: &status };
    assert_eq!(row_cells(&row)[2], "busy");
    assert_eq!(row_json(&row, &[])["busy"], true);
}
