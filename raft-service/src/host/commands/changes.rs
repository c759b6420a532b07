//! The commands that create, move, repair and destroy groups.

use std::time::{Duration, Instant};

use clap::Args;
use raft_dashboard::hosts::{Group, counted};
use raft_rsm::Cause;
use raft_rsm::NodeId;
use raft_rsm::host::{GroupError, GroupId, HostClient};

use super::list::summaries;
use super::progress::Progress;
use super::{Common, NewGroup, host, joined, warn};
use crate::command_line::named;
use crate::failure::Failure;
use crate::operator::group_list::{GROUPS_HELP, GroupList, groups};

const ASK_AGAIN: Duration = Duration::from_millis(200);

#[derive(Debug, Args)]
#[command(after_help = named("\
Choose ids that no group has had. The command waits until each group has a leader. A \
repeated command leaves its groups and their data as they are.

Example:
  {program} group create 1-100 --machine counter --on 1,2,3"))]
pub(crate) struct CreateArgs {
    #[arg(value_parser = groups, help = GROUPS_HELP)]
    groups: GroupList,
    #[command(flatten)]
    new: NewGroup,
    #[command(flatten)]
    common: Common,
}

pub(super) async fn create(CreateArgs { groups, new, common }: CreateArgs) -> Result<(), Failure> {
    let client = new.connect(&common).await?;
    let create = async |id| {
        client.create_named(id, &new.machine, &new.on).await?;
        // Wait until the new group has a leader. Only a limited number of groups are created at a time, so
        // this wait also limits the number of concurrent elections, which could overload the hosts.
        with_leader(&client, id, &common).await.map(drop)
    };
    Progress::new("created").each(&common, &groups.ids, create).await
}

/// Waits until a group has a leader. Fails after the time limit, or at once if none of its replicas is
/// running.
async fn with_leader(
    client: &HostClient,
    id: GroupId,
    common: &Common,
) -> Result<Group, GroupError> {
    let began = Instant::now();
    loop {
        let is_late = began.elapsed() >= common.timeout;
        match Group::of(client, id).await {
            Ok(group) if group.leader.is_some() => return Ok(group),
            Ok(group) if is_late || group.replicas().all(|(_, it)| it.problem.is_some()) => {
                let plain =
                    || format!("group {id} exists, but has no leader; see `group show {id}`");
                let lack = group.lack_of_majority().filter(|_| is_late);
                return Err(GroupError::Unavailable(lack.unwrap_or_else(plain), Cause::Other));
            }
            Err(error) if is_late || !matches!(error, GroupError::Unavailable(..)) => {
                return Err(error);
            }
            Ok(_) | Err(_) => tokio::time::sleep(ASK_AGAIN).await,
        }
    }
}

#[derive(Debug, Args)]
#[command(after_help = named("\
A group needs a leader, and serves during the move. The hosts that --on does not name delete their replicas.

Example, which moves a replica from host 1 to host 4:
  {program} group place 7 --on 2,3,4"))]
pub(crate) struct PlaceArgs {
    #[arg(value_parser = groups, help = GROUPS_HELP)]
    groups: GroupList,
    /// All hosts that have a replica afterwards, such as 2,3,4
    #[arg(long, value_name = "HOSTS", required = true, value_delimiter = ',', value_parser = host)]
    on: Vec<NodeId>,
    /// Allow a group to have fewer voters than before
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    common: Common,
}

pub(super) async fn place(
    PlaceArgs { groups, on, force, common }: PlaceArgs,
) -> Result<(), Failure> {
    let (client, _) = common.connect(&on).await?;
    let place = async |id| {
        let voters = Group::of(&client, id).await?.voters().len();
        if on.len() < voters && !force {
            return Err(GroupError::Refused(format!(
                "group {id} has {voters} voters, and would have only {}; name all its hosts in --on, or add --force",
                on.len()
            )));
        }
        client.place(id, &on).await
    };
    Progress::new("placed").each(&common, &groups.ids, place).await
}

pub(super) async fn repair(common: Common) -> Result<(), Failure> {
    let (client, survey) = common.connect(&[]).await?;
    let mut groups = summaries(&client, &survey).await?;
    groups.retain(|_, it| it.needs_repair(&survey));
    let repair = async |id| {
        // If the group has no leader, this step explains why.
        with_leader(&client, id, &common).await?;
        client.repair(id).await
    };
    Progress::new("repaired").each(&common, &Vec::from_iter(groups.into_keys()), repair).await
}

#[derive(Debug, Args)]
#[command(after_help = "\
All hosts in --cluster must run. They remember the ids for ever, and refuse new groups with them. If a host of a group is \
lost, `drain` it first, and take it out of --cluster.")]
pub(crate) struct DestroyArgs {
    #[arg(value_parser = groups, help = GROUPS_HELP)]
    groups: GroupList,
    /// Confirm that the data is deleted for ever
    #[arg(long)]
    yes: bool,
    /// Also destroy a group that has a voter on a host outside of --cluster
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    common: Common,
}

pub(super) async fn destroy(args: DestroyArgs) -> Result<(), Failure> {
    let DestroyArgs { groups, yes, force, common } = args;
    if !yes {
        let groups = counted(groups.ids.len(), "group");
        return Err(Failure::environment(format!(
            "this deletes all data of {groups} for ever; add --yes to confirm"
        )));
    }
    let listed = Vec::from_iter(common.cluster.addresses().map(|(id, _)| id));
    let (client, _) = common.connect(&listed).await?;
    let destroy = async |id| {
        // Refuse to destroy an unknown group. The hosts never accept a destroyed id again, so a typing
        // error would otherwise make an unused id unusable forever.
        let voters = match Group::of(&client, id).await {
            Err(GroupError::Destroyed(_)) => Vec::new(),
            group => group?.voters(),
        };
        match voters.iter().find(|host| !force && !listed.contains(host)) {
            Some(host) => Err(GroupError::Refused(format!(
                "group {id} has a voter on host {host}; add this host to --cluster, or add --force if it is lost"
            ))),
            None => client.destroy(id).await,
        }
    };
    Progress::new("destroyed").each(&common, &groups.ids, destroy).await
}

#[derive(Debug, Args)]
#[command(after_help = named("\
Each replica goes to the other host with the fewest replicas, among those that work and have room. A host that was drained \
earlier is used only as a last resort, for a minority of a group's voters, and with a warning. So name all hosts that must \
stay empty. The groups keep the number of their replicas, and serve during the move. \
If the command is interrupted, run it again. A restart needs no drain.

Exit code 0 means that the command has seen each host without a replica that a group needs, so you can empty it. The \
exception is a host that has been silent for 10 seconds, and that no other host reaches. The command takes it for down, and \
warns, because it cannot find a group that only this host has.

Example, which replaces host 1 after host 4 was started:
  {program} drain 1 --cluster $RAFT_CLUSTER,4=10.0.0.4:7101"))]
pub(crate) struct DrainArgs {
    /// The ids of the hosts, such as 1 or 1,2. They need not run, but all others must
    #[arg(required = true, value_delimiter = ',', value_parser = host)]
    hosts: Vec<NodeId>,
    #[command(flatten)]
    common: Common,
}

pub(super) async fn drain(DrainArgs { hosts, common }: DrainArgs) -> Result<(), Failure> {
    let others = common.cluster.addresses().map(|(id, _)| id).filter(|id| !hosts.contains(id));
    let (client, survey) = common.connect(&[]).await?;
    for other in others {
        if let Some(Err(error)) = survey.0.get(&other) {
            let all = joined(&[&hosts[..], &[other]].concat());
            return Err(Failure::environment(format!(
                "host {other} must run for this command; start it, or drain it too with `drain {all}`: {error}"
            )));
        }
    }
    let progress = Progress::new("moved");
    let drained = client.drain_with(&hosts, |result, all| progress.count(result, all));
    let result = progress.watch(&common, drained).await;
    // Ask again, because a host may have failed during the drain.
    let answers = client.discover().await;
    for host in survey.statuses().filter(|it| it.details.is_drained).map(|it| it.id) {
        if matches!(answers.get(&host), Some(Ok(now)) if !now.details.is_drained && now.replicas > 0)
        {
            warn_of_reuse(host);
        }
    }
    result?;
    for host in &hosts {
        let state = match answers.get(host) {
            Some(Ok(status))
                if status.replicas == 0
                    && (status.details.is_drained || status.waits_for.is_none()) =>
            {
                continue;
            }
            Some(Ok(_)) => {
                warn(&format!(
                    "host {host} is not ready, or still has replicas; if it can recover, drain it again before you empty it"
                ));
                continue;
            }
            Some(Err(_)) => "does not answer",
            None => "is not in --cluster",
        };
        warn(&format!(
            "host {host} {state}, so groups without a replica on another host cannot be found or moved"
        ));
    }
    Ok(())
}

pub(super) fn warn_of_reuse(host: NodeId) {
    warn(&format!(
        "host {host} was drained, but is used again; drain it once more before you empty it"
    ));
}
