//! The commands `group backup` and `group restore`.

use std::cell::Cell;
use std::path::PathBuf;

use clap::Args;
use raft_dashboard::hosts::Group;
use raft_rsm::NodeId;
use raft_rsm::host::GroupId;
use serde_json::json;

use super::progress::reporting;
use super::{Common, NewGroup, group, host, joined};
use crate::command_line::named;
use crate::failure::Failure;
use crate::operator::backup::{bucket_at, conclude, download};
use crate::output::size;

#[derive(Debug, Args)]
#[command(after_help = named("\
The backup has the same form as that of a single node, and `inspect` checks it. It has all commands that were answered \
before it began, unless there is a warning. The backups of several groups show different moments.

Example:
  {program} group backup 7 --to /backups/monday/7"))]
pub(crate) struct BackupArgs {
    /// The id of the group
    #[arg(value_parser = group)]
    group: GroupId,
    /// The place for the backup, which must be empty or absent
    #[arg(long, value_name = "DIR|URL")]
    to: PathBuf,
    /// Copy the replica on this host [default: the leader, or else the replica with the newest log]
    #[arg(long, value_name = "ID", value_parser = host)]
    host: Option<NodeId>,
    #[command(flatten)]
    common: Common,
}

pub(super) async fn backup(args: BackupArgs) -> Result<(), Failure> {
    let BackupArgs { group: id, to, host, common } = args;
    let (bucket, (client, _)) = (bucket_at(&to)?, common.connect(host.as_slice()).await?);
    let group = Group::of(&client, id).await?;
    let running = group.replicas().filter(|(_, it)| it.problem.is_none());
    let newest = running.max_by_key(|(_, it)| it.last).map(|(host, _)| host);
    let source = host.or(group.leader).or(newest).ok_or_else(|| {
        Failure::environment(format!("no replica of group {id} runs; see `group show {id}`"))
    })?;
    let dir = bucket.as_ref().map_or(&*to, |(_, staged)| staged.path());
    let copy = download(&client.group(id), source, dir).await?;
    let warning = (group.leader != Some(source)).then(|| {
        format!("the backup may be outdated, because host {source} does not lead group {id}")
    });
    conclude(copy, &to, bucket, warning.as_slice(), common.json).await
}

#[derive(Debug, Args)]
#[command(after_help = named("\
The command verifies the backup, and sends it to the first host of --on, which needs room for three copies. It then adds \
the other hosts. It cannot check that --machine is the machine of the backup. The old group or cluster is not changed, so \
stop its writes before the backup.

Example:
  {program} group restore 1007 --from /backups/monday/7 --machine counter --on 1,2,3"))]
pub(crate) struct RestoreArgs {
    /// An id that no group has had
    #[arg(value_parser = group)]
    group: GroupId,
    /// The place to which `group backup` or `backup` has written
    #[arg(long, value_name = "DIR|URL")]
    from: PathBuf,
    #[command(flatten)]
    new: NewGroup,
    #[command(flatten)]
    common: Common,
}

pub(super) async fn restore(args: RestoreArgs) -> Result<(), Failure> {
    let RestoreArgs { group: id, from, new, common } = args;
    let (bucket, client) = (bucket_at(&from)?, new.connect(&common).await?);
    let first = *new.on.first().ok_or_else(|| Failure::environment("--on names no host"))?;
    let on = joined(&new.on);
    let advice = format!("complete it with `group place {id} --on {on}`");
    if Group::of(&client, id).await.is_ok() {
        return Err(Failure::refused(format!(
            "group {id} exists already; choose a new id, or if its restore was interrupted, {advice}"
        )));
    }
    let dir = match &bucket {
        Some((bucket, staged)) => bucket.download(staged.path()).await.map(|()| staged.path())?,
        None => &from,
    };
    let bytes = Cell::new(None);
    let restored =
        client.restore(id, &new.machine, first, dir, |sent, all| bytes.set(Some((sent, all))));
    let state = || match bytes.get() {
        None => "verifying the backup".to_owned(),
        Some((sent, all)) if sent < all => format!("sent {} of {}", size(sent), size(all)),
        Some(_) => format!("host {first} creates the group"),
    };
    reporting(restored, state).await?;
    let placed = reporting(client.place(id, &new.on), || "adding the other hosts".to_owned()).await;
    let done = format!("group {id} is restored only on host {first}; {advice}");
    placed.map_err(|error| Failure::from(error).after(&done))?;
    common.print(
        &format!("restored group {id} with the voters {on}"),
        &json!({ "group": id, "voters": new.on }),
    )
}
