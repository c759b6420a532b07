//! The command `group restore`.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use clap::Args;
use raft_dashboard::hosts::{Group, Survey, counted};
use raft_rsm::host::{GroupError, GroupId, GroupLabel, HostClient};
use raft_rsm::storage::Inspection;
use raft_rsm::{NodeId, with_causes};
use serde_json::json;
use tempfile::TempDir;

use super::changes::warn_of_reuse;
use super::progress::{Progress, reporting};
use super::{Common, NewGroup, host, joined, warn};
use crate::command_line::named;
use crate::failure::Failure;
use crate::operator::backup::{NO_GROUPS, fetch};
use crate::operator::backup_set::{BackupSet, NO_UNTIL};
use crate::operator::group_list::{GroupList, groups};
use crate::output::size;

#[derive(Debug, Args)]
#[command(after_help = named("\
The command verifies a backup, and sends it to one host, which needs room for three copies. It then adds the other hosts. \
The old group or cluster is not changed, so stop its writes before the backup.

A single id gives the group of one backup that id, which no group of these hosts may have had.

With --all, a range or a list, --from is a directory or URL with a folder for each group, and the groups keep their ids. This is \
for the loss of all hosts. Start empty hosts with a new --cluster-id, and give it to the clients too, so that old hosts that \
return stay outside. If the command is interrupted, run it again.

Exit code 0 means that the checksums of each backup match, that each group has committed the wanted hosts as its voters, and \
that these hosts answer. With --all, a range or a list, a group that an earlier restore has created keeps its data, with a \
warning.

Examples:
  {program} group restore --all --from /backups/monday
  {program} group restore 1007 --from /backups/monday/7 --on 1,2,3"))]
pub(crate) struct RestoreArgs {
    /// A single id is the new id of the restored group. A range or a list, such as 1-100,250, selects backups
    /// in --from, whose groups keep their ids
    #[arg(value_parser = groups, required_unless_present = "all")]
    groups: Option<GroupList>,
    /// Restore all groups in --from, and the ids of the destroyed groups
    #[arg(long, conflicts_with = "groups")]
    all: bool,
    /// The place to which `group backup` has written, or the backup of a single node
    #[arg(long, value_name = "DIR|URL")]
    from: PathBuf,
    /// The name of the state machine [default: the one that the backup names]
    #[arg(long, value_name = "NAME")]
    machine: Option<String>,
    /// The hosts of the replicas, such as 1,2,3. All of them must run [default: the voters in the backup]
    #[arg(long, value_name = "HOSTS", value_delimiter = ',', value_parser = host)]
    on: Vec<NodeId>,
    /// Exists only so that the refusal can give its reason
    #[arg(long, value_name = "INDEX", hide = true)]
    until: Option<u64>,
    #[command(flatten)]
    common: Common,
}

pub(super) async fn restore(args: RestoreArgs) -> Result<(), Failure> {
    if args.until.is_some() {
        return Err(Failure::environment(NO_UNTIL));
    }
    match args.groups.as_ref().and_then(|list| list.single) {
        Some(id) => one(id, &args).await,
        None => several(&args).await,
    }
}

impl RestoreArgs {
    /// Verifies the backup in `dir`. Returns the description of the new group (its hosts, and the name of its
    /// state machine), and the backup's label, if it has one.
    async fn plan(
        &self,
        dir: &Path,
        survey: &Survey,
    ) -> Result<(NewGroup, Option<GroupLabel>), Failure> {
        let path = dir.to_owned();
        let inspect = move || {
            let mut found = Inspection::of(&path)?;
            found.damage.take().map_or(Ok(found), Err)
        };
        let found = tokio::task::spawn_blocking(inspect).await.map_err(Failure::caused)?;
        let found = found.map_err(|error| {
            Failure::refused(format!("cannot read the backup: {}", with_causes(&error)))
        })?;
        let named = found.group.as_ref().map(|label| &label.machine);
        let machine = self.machine.as_ref().or(named).cloned().ok_or_else(|| {
            Failure::environment(format!("{} names no machine; add --machine", dir.display()))
        })?;
        let mut on = self.on.clone();
        if on.is_empty() {
            let voters = found.configuration().into_iter().flat_map(|members| members.voters());
            on.extend(voters.map(|voter| voter.id));
        }
        let new = NewGroup { machine, on };
        new.check(survey).map(|()| (new, found.group))
    }
}

fn warn_of_drained_hosts(survey: &Survey, is_used: impl Fn(NodeId) -> bool) {
    for host in survey.statuses().filter(|it| it.details.is_drained && is_used(it.id)) {
        warn_of_reuse(host.id);
    }
}

async fn one(id: GroupId, args: &RestoreArgs) -> Result<(), Failure> {
    let (client, survey) = args.common.connect(&args.on).await?;
    let advice = |on: &str| format!("complete it with `group place {id} --on {on}`");
    if Group::of(&client, id).await.is_ok() {
        let on = if args.on.is_empty() { "HOSTS".to_owned() } else { joined(&args.on) };
        return Err(Failure::refused(format!(
            "group {id} exists already; choose a new id, or if its restore was interrupted, {}",
            advice(&on)
        )));
    }
    let fetched = fetch(&args.from, NO_GROUPS).await?;
    let dir = fetched.as_ref().map_or(&*args.from, TempDir::path);
    let planned = reporting(args.plan(dir, &survey), || "verifying the backup".to_owned()).await;
    let (new, _) = planned.map_err(|failure| failure.naming(&args.from, dir))?;
    let first = *new.on.first().ok_or_else(|| Failure::environment("--on names no host"))?;
    warn_of_drained_hosts(&survey, |host| new.on.contains(&host));
    let bytes = Cell::new(None);
    let restored =
        client.restore(id, &new.machine, first, dir, |sent, all| bytes.set(Some((sent, all))));
    let state = || match bytes.get() {
        None => "verifying the backup".to_owned(),
        Some((sent, all)) if sent < all => format!("sent {} of {}", size(sent), size(all)),
        Some(_) => format!("host {first} creates the group"),
    };
    reporting(restored, state).await?;
    let on = joined(&new.on);
    let placed = reporting(client.place(id, &new.on), || "adding the other hosts".to_owned()).await;
    let done = format!("group {id} is restored only on host {first}; {}", advice(&on));
    placed.map_err(|error| Failure::from(error).after(&done))?;
    args.common.print(
        &format!("restored group {id} with the voters {on}"),
        &json!({ "group": id, "voters": new.on }),
    )
}

async fn several(args: &RestoreArgs) -> Result<(), Failure> {
    let (client, survey) = args.common.connect(&args.on).await?;
    let fetched = fetch(&args.from, args.groups.as_ref().map(|list| &list.ids[..])).await?;
    let dir = fetched.as_ref().map_or(&*args.from, TempDir::path);
    let by_url = |failure: Failure| failure.naming(&args.from, dir);
    let set = BackupSet::at(dir);
    let groups = args.groups.as_ref().map_or_else(|| set.groups(), |list| Ok(list.ids.clone()));
    let mut groups = groups.map_err(by_url)?;
    let destroyed = if args.all { set.destroyed().map_err(by_url)? } else { Vec::new() };
    let is_destroyed = BTreeSet::from_iter(&destroyed);
    let disputed = Vec::from_iter(groups.extract_if(.., |id| is_destroyed.contains(&*id)));
    // Verify all backups first, so that a wrong backup or option is reported before any group is created.
    let verified = Cell::new(0);
    let plan_all = async {
        let mut plans = BTreeMap::new();
        for id in &groups {
            let (new, label) = args.plan(&set.folder(*id), &survey).await?;
            label.iter().try_for_each(|label| check_label(label, *id, &survey))?;
            plans.insert(*id, new);
            verified.set(plans.len());
        }
        Ok::<_, Failure>(plans)
    };
    let state = || format!("verified {} of {} backups", verified.get(), groups.len());
    let plans = reporting(plan_all, state).await.map_err(by_url)?;
    warn_of_drained_hosts(&survey, |host| plans.values().any(|new| new.on.contains(&host)));
    if args.all {
        // The tombstones come first, so that no program finds the restored groups without them.
        let hosts = Vec::from_iter(survey.statuses().map(|it| it.id));
        let restore = async |id| restore_tombstone(&client, id, &hosts).await;
        let state = || "restoring the ids of the destroyed groups".to_owned();
        reporting(Progress::new("restored").change_all(&destroyed, restore), state).await?;
    }
    let kept = Cell::new(0);
    let restore =
        async |id| continue_restore(&client, id, &plans[&id], &set.folder(id), &kept).await;
    let result = Progress::of_copies("restored").each(&args.common, &groups, restore).await;
    if kept.get() > 0 {
        warn(&format!(
            "the hosts already had {}, whose data was kept; unless this command continues an interrupted \
             restore of the same backups, empty the hosts and run it again",
            counted(kept.get(), "group")
        ));
    }
    result?;
    let Some(first) = disputed.first() else { return Ok(()) };
    let ids = Vec::from_iter(disputed.iter().map(ToString::to_string)).join(", ");
    Err(Failure::refused(format!(
        "all groups are restored except {ids}, which a host knew as destroyed; if you need such a group, run \
         `group restore NEW_ID --from {}`",
        BackupSet::at(&args.from).folder(*first).display()
    )))
}

/// A group that these hosts have created with the same id does not hinder the restore of the other groups.
async fn restore_tombstone(
    client: &HostClient,
    id: GroupId,
    hosts: &[NodeId],
) -> Result<(), GroupError> {
    let result = client.restore_tombstone(id, hosts).await;
    if matches!(result, Err(GroupError::Refused(_))) && Group::of(client, id).await.is_ok() {
        warn(&format!("group {id} is kept, although the backup lists its id as destroyed"));
        return Ok(());
    }
    result
}

fn check_label(label: &GroupLabel, id: GroupId, survey: &Survey) -> Result<(), Failure> {
    if label.id != id {
        return Err(Failure::refused(format!(
            "the folder {id} has the backup of group {}",
            label.id
        )));
    }
    // The cluster id of the new hosts must differ from the one in the backups. With the same id, a surviving
    // host of the old cluster could join the new hosts, and its old groups would serve requests beside the
    // restored groups.
    if survey.statuses().any(|status| status.cluster == label.cluster) {
        return Err(Failure::refused(format!(
            "the backups come from cluster {}, and these hosts have the same id; start empty hosts with a new \
             --cluster-id, or restore single groups under new ids",
            label.cluster
        )));
    }
    Ok(())
}

/// Restores a group, or completes its interrupted restore. `kept` counts the groups that exist already.
async fn continue_restore(
    client: &HostClient,
    id: GroupId,
    NewGroup { machine, on }: &NewGroup,
    backup: &Path,
    kept: &Cell<usize>,
) -> Result<(), GroupError> {
    // Use the group id to choose which host receives the backup. This spreads the groups over the hosts, and
    // a repeated command chooses the same host again.
    let first = on.iter().cycle().nth(usize::from(id.0.to_le_bytes()[0]));
    let first = *first.ok_or_else(|| GroupError::Refused("--on names no host".to_owned()))?;
    match Group::of(client, id).await {
        Ok(group) if group.replicas().any(|(_, it)| it.is_founder()) => {
            return Err(GroupError::Refused(format!(
                "group {id} was created on these hosts before the restore; empty the hosts, and stop the programs \
                 that create groups"
            )));
        }
        Ok(_) => kept.update(|count| count + 1),
        Err(GroupError::Unknown(_)) => {
            client.restore(id, machine, first, backup, |_, _| ()).await?
        }
        Err(error) => return Err(error),
    }
    client.place(id, on).await
}
