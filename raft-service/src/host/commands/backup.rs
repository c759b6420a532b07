//! The command `group backup`.

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Args;
use raft_dashboard::hosts::{Group, counted};
use raft_rsm::host::{GroupError, GroupId, HostClient};
use raft_rsm::{BackupError, NodeId, with_causes};

use super::list::summaries;
use super::progress::Progress;
use super::{Common, host, warn};
use crate::command_line::named;
use crate::failure::Failure;
use crate::operator::backup::{NOT_VERIFIED, bucket_at, conclude, download};
use crate::operator::backup_set::BackupSet;
use crate::operator::group_list::{GROUPS_HELP, GroupList, groups};
use crate::operator::trial::Checked;

#[derive(Debug, Args)]
#[command(after_help = named("\
A backup has the same form as that of a single node, and also names its group and its machine. `inspect` checks its bytes, \
and with --try-restore its state. It has \
all commands that were answered before it began, unless there is a warning. A replica that has stopped can be copied too.

With --all, a range or a list, each group gets a folder in --to, with its id as the name. The groups are not copied at one \
instant. If the command is interrupted, run it again: it keeps the folders that are complete.

Exit code 0 means that --to holds a complete backup of each group: the command has read the copies back, and verified their \
checksums. For an object store, it has verified the copy before the upload, and the store lists every file with the right \
size. Of two backups to one place, at most one succeeds.

Examples:
  {program} group backup --all --to /backups/monday
  {program} group backup 7 --to /backups/tuesday/7"))]
pub(crate) struct BackupArgs {
    #[arg(value_parser = groups, help = GROUPS_HELP, required_unless_present = "all")]
    groups: Option<GroupList>,
    /// Copy all groups that the hosts have. Take a host that is down out of --cluster first
    #[arg(long, conflicts_with = "groups")]
    all: bool,
    /// The place for the backup, which must be empty or absent. Only a single group can go to a URL
    #[arg(long, value_name = "DIR|URL")]
    to: PathBuf,
    /// Copy the replica on this host [default: the leader, or else the replica with the newest log]
    #[arg(long, value_name = "ID", value_parser = host)]
    host: Option<NodeId>,
    #[command(flatten)]
    common: Common,
}

pub(super) async fn backup(args: BackupArgs) -> Result<(), Failure> {
    match args.groups.as_ref().and_then(|list| list.single) {
        Some(id) => one(id, &args).await,
        None => several(&args).await,
    }
}

/// Returns the host whose replica is copied, and whether that replica leads.
async fn source(
    client: &HostClient,
    id: GroupId,
    wanted: Option<NodeId>,
) -> Result<(NodeId, bool), GroupError> {
    let group = Group::of(client, id).await?;
    let newest = group.replicas().max_by_key(|(_, it)| (it.last, it.problem.is_none()));
    let host = wanted.or(group.leader).or(newest.map(|(host, _)| host));
    let host = host.ok_or(GroupError::Unknown(id))?;
    Ok((host, group.leader == Some(host)))
}

async fn one(id: GroupId, BackupArgs { to, host, common, .. }: &BackupArgs) -> Result<(), Failure> {
    let bucket = bucket_at(to)?;
    let (client, _) = common.connect(host.as_slice()).await?;
    let (source, leads) = source(&client, id, *host).await?;
    let dir = bucket.as_ref().map_or(&**to, |(_, staged)| staged.path());
    let copy = download(&client.group(id), source, dir).await?;
    let outdated =
        format!("the backup may be outdated, because host {source} does not lead group {id}");
    let mut warnings = Vec::from_iter((!leads).then_some(outdated));
    warnings.extend((!copy.database.is_empty()).then(|| NOT_VERIFIED.to_owned()));
    conclude(copy, &Checked::Bytes, to, bucket, &warnings, common.json).await
}

async fn several(BackupArgs { groups, to, host, common, .. }: &BackupArgs) -> Result<(), Failure> {
    let set = Arc::new(BackupSet::begin(to)?);
    // A backup of all groups needs an answer from every host. A host that does not answer may have the only
    // replica of a group, and the backup would then lack that group.
    let needed = match groups {
        Some(_) => Vec::from_iter(*host),
        None => common.cluster.addresses().map(|(id, _)| id).collect(),
    };
    let (client, survey) = common.connect(&needed).await?;
    let groups = match groups {
        Some(list) => list.ids.clone(),
        None => summaries(&client, &survey).await?.into_keys().collect(),
    };
    let cluster = survey.statuses().map(|status| status.cluster).next();
    let kept = Cell::new(0);
    let outdated = Cell::new(0);
    let copy = async |id| {
        let earlier = Arc::clone(&set);
        let has = move || cluster.is_some_and(|cluster| earlier.has(cluster, id));
        if tokio::task::spawn_blocking(has).await.unwrap_or(false) {
            kept.update(|count| count + 1);
            return Ok(());
        }
        let (source, leads) = source(&client, id, *host).await?;
        outdated.update(|count| count + usize::from(!leads));
        copy_to(&client, id, source, &set.folder(id)).await
    };
    let progress = Progress::of_copies("backed up");
    let copy_all = async {
        progress.change_all(&groups, copy).await?;
        set.complete(&groups).map_err(|failure| GroupError::Refused(failure.to_string()))
    };
    let result = progress.watch(common, copy_all).await;
    if kept.get() > 0 {
        warn(&format!("an earlier command has copied {} of them", counted(kept.get(), "group")));
    }
    if outdated.get() > 0 {
        let groups = counted(outdated.get(), "group");
        warn(&format!("the backups of {groups} may be outdated, because they come from no leader"));
    }
    result
}

async fn copy_to(
    client: &HostClient,
    id: GroupId,
    host: NodeId,
    dir: &Path,
) -> Result<(), GroupError> {
    client.group::<()>(id).back_up(host, dir, |_, _| ()).await.map(drop).map_err(|error| {
        let text = format!("group {id}: {}", with_causes(&error));
        match matches!(error, BackupError::Node { .. }) {
            true => GroupError::Unavailable(text),
            false => GroupError::Refused(text),
        }
    })
}
