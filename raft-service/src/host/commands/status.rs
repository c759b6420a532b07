//! The commands `hosts` and `group show`.

use clap::Args;
use raft_dashboard::findings::Kind;
use raft_dashboard::hosts::{Group, Survey, counted, leads, need_attention, trouble, unlisted};
use raft_rsm::NodeId;
use raft_rsm::host::{GroupId, GroupStatus, HostStatus};

use super::{Common, cell, group, joined, warn};
use crate::command_line::program;
use crate::failure::Failure;
use crate::operator::view::log_end_cell;
use crate::output::{size, table};
use crate::stdio::one_line;

/// The most replicas that `hosts` prints as text, so that the totals stay on the screen.
const SHOWN_MAX: usize = 10;

#[derive(Debug, Args)]
#[command(after_help = "\
`leads` is the number of groups whose leader is on the host. An idle replica is `asleep`, and this command does not wake \
it. A replica needs `attention` if it does not run, knows no leader, or has another trouble. `log` is the size of the log \
that all groups share, and `room` the free space for it. The exit code is 2 if no host answers.

With --check, exit code 0 means that all hosts answer, accept each other and are ready, that --cluster has every host with \
replicas, and that no replica needs attention, except for a failed migration or an overload. You can then stop one host.")]
pub(crate) struct HostsArgs {
    /// Exit with code 1 after a warning, or if a replica needs attention
    #[arg(long)]
    check: bool,
    #[command(flatten)]
    common: Common,
}

pub(super) async fn hosts(HostsArgs { check, common }: HostsArgs) -> Result<(), Failure> {
    let (_, mut survey) = common.survey().await?;
    // A host that was drained and taken out of the list may still run, but it must show that it is empty.
    let down = Vec::from_iter(survey.statuses().flat_map(|it| it.without_contact.clone()));
    survey.0.retain(|id, it| {
        common.lists(*id) || it.as_ref().map_or(!down.contains(id), |it| it.replicas > 0)
    });
    let mut findings = survey.findings();
    findings
        .extend(survey.statuses().map(|it| it.id).filter(|id| !common.lists(*id)).map(unlisted));
    let heading = [
        "host",
        "address",
        "reachable",
        "replicas",
        "leads",
        "asleep",
        "attention",
        "log",
        "room",
        "cluster",
        "machines",
    ];
    let row = |(id, address)| host_row(id, address, survey.statuses().find(|it| it.id == id));
    let mut text = table(heading, &Vec::from_iter(common.cluster.addresses().map(row)));
    for host in survey.statuses().filter(|it| it.details.is_drained) {
        text += &format!(
            "host {} is drained, and gets replicas only if you name it, or as a last resort\n",
            host.id
        );
    }
    common.print(&format!("{text}\n{}", totals(&survey)), &survey.json(&findings))?;
    findings.iter().filter(|_| !common.json).for_each(|it| warn(&it.to_string()));
    // Only a rolling restart can resolve a failed migration, and that restart waits for this check.
    // An overload may need a faster program too, and does not make it unsafe to stop a host.
    let tolerated = [Kind::MigrationFails, Kind::Overloaded];
    match check && findings.iter().any(|it| !tolerated.contains(&it.kind)) {
        true => Err(Failure::refused("the hosts need attention")),
        false => Ok(()),
    }
}

fn host_row(id: NodeId, address: &str, status: Option<&HostStatus>) -> [String; 11] {
    [
        id.to_string(),
        address.to_owned(),
        yes_or_no(status.is_some()),
        cell(status.map(|it| it.replicas)),
        cell(status.map(leads)),
        cell(status.map(|it| it.asleep)),
        cell(status.map(need_attention)),
        cell(status.map(|it| size(it.log_bytes))),
        cell(status.map(|it| size(it.room_bytes))),
        cell(status.map(|it| it.cluster)),
        cell(status.map(|it| it.machines.join(","))),
    ]
}

fn totals(survey: &Survey) -> String {
    let replicas = survey.total(|it| it.replicas);
    let troubled = survey.total(need_attention);
    if replicas == 0 {
        return format!("the hosts that answer have no groups; see `{} group --help`", program());
    }
    let groups = counted(survey.total(leads), "group");
    let replicas = counted(replicas, "replica");
    let mut text = format!("{groups} with a leader, {replicas}, {troubled} in need of attention\n");
    let all = survey.statuses().flat_map(|host| host.attention.iter().map(|it| (host.id, it)));
    let mut all = Vec::from_iter(all);
    all.sort_by_key(|(_, it)| (it.problem.is_none(), it.id));
    let row = |(host, it): (NodeId, &GroupStatus)| {
        [it.id.to_string(), host.to_string(), one_line(&it.machine), cell(trouble(it))]
    };
    let rows = Vec::from_iter(all.into_iter().take(SHOWN_MAX).map(row));
    if !rows.is_empty() {
        text += &format!("\n{}", table(["group", "host", "machine", "attention"], &rows));
    }
    if troubled > rows.len() {
        let more = troubled - rows.len();
        text += &format!("and {more} more: see `{} group list --attention`", program());
    }
    text
}

#[derive(Debug, Args)]
#[command(after_help = "\
Each replica reports its own view, and is not woken. `last` is the last entry of its log. The exit code is 1 if the group \
does not exist.")]
pub(crate) struct ShowArgs {
    /// The id of the group
    #[arg(value_parser = group)]
    group: GroupId,
    #[command(flatten)]
    common: Common,
}

pub(super) async fn show(ShowArgs { group: id, common }: ShowArgs) -> Result<(), Failure> {
    let group = Group::of(&common.connect(&[]).await?.0, id).await?;
    let heading = ["host", "voter", "leader", "asleep", "term", "commit", "last", "attention"];
    let row = |(host, it): (NodeId, &GroupStatus)| {
        [
            host.to_string(),
            yes_or_no(it.is_voter),
            cell(it.leader),
            yes_or_no(it.asleep),
            it.term.to_string(),
            it.commit.to_string(),
            log_end_cell(it.last),
            cell(trouble(it)),
        ]
    };
    let text = format!(
        "group {id}: machine {}, voters {}, {}\n{}",
        one_line(&group.freshest.machine),
        joined(&group.voters()),
        group.leader.map_or("no leader".to_owned(), |host| format!("leader {host}")),
        table(heading, &Vec::from_iter(group.replicas().map(row)))
    );
    common.print(&text, &group.json())?;
    group.warnings().iter().filter(|_| !common.json).for_each(|text| warn(text));
    Ok(())
}

fn yes_or_no(is_so: bool) -> String {
    if is_so { "yes" } else { "no" }.to_owned()
}
