//! The commands `recover` and `restore` start a new cluster: from the data of the last surviving
//! node, or from a backup.

use std::io::{self, BufRead, IsTerminal, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Args;
use raft_rsm::raft_core::{EntryId, LogIndex, Member, NodeId};
use raft_rsm::runtime::TokioRuntime;
use raft_rsm::storage::fs::StdFileSystem;
use raft_rsm::storage::{Inspection, Recovered, Recovery, Restore, StorageError};
use raft_rsm::{Cluster, PlainFiles};
use tempfile::TempDir;

use super::CheckBackup;
use super::backup::{DatabaseTools, NO_GROUPS, NO_PLAIN_FILES, bucket_at, convert, staging_beside};
use super::backup_set::{BackupSet, NO_UNTIL};
use super::view::in_words;
use crate::command_line::named;
use crate::failure::Failure;
use crate::output::print_line;
use crate::report::log_end_json;
use crate::stdio::{finish, tell};

#[derive(Debug, Args)]
#[command(after_help = named("\
Use this command only if a majority of the voters is lost for ever, so that the cluster can no longer commit anything. If \
their disks still exist, start these nodes instead, on other machines if necessary.

Stop all surviving nodes. Choose the full node whose last entry has the highest term, and among equal terms the highest index. A \
longer log whose last entry has an older term may lack committed entries. Without --yes, this command shows the last entry \
of a directory and asks for confirmation. While a node runs, `{program} status` shows its last entry. A witness has no \
state, so if it is the only survivor, use `{program} restore` with a backup instead.

Entries that the chosen node does not have are lost. It becomes the only voter of a new cluster. The other nodes do not \
belong to this cluster, even if they come back. Fencing numbers, session numbers and the indexes that the state machine sees skip ahead, so that no \
number is given out twice.

Then start the chosen node, start new nodes with empty directories and --join, and add them:

  {program} recover --data node3 --members 3=10.0.0.3:7101
  {program} node --id 3 --cluster 3=10.0.0.3:7101 --data node3
  {program} node --id 4 --cluster 3=10.0.0.3:7101 --data node4 --listen 10.0.0.4:7101 --join
  {program} add --cluster 3=10.0.0.3:7101 --id 4 --address 10.0.0.4:7101

Exit code 0 means that the directory was read back, is intact, and names this node as the only voter of the new cluster. \
If this command is interrupted, run it again."))]
pub(super) struct RecoverArgs {
    /// The data directory of the surviving node
    #[arg(long, value_name = "DIR")]
    data: PathBuf,
    /// The surviving node and its address, ID=HOST:PORT. Any other node in this list becomes a
    /// learner: start it with --join, then add it
    #[arg(long, value_name = "CLUSTER", value_parser = crate::addresses::members)]
    members: Cluster,
    /// Accept a damaged directory, and delete all entries from the first damaged one on, even
    /// acknowledged ones. Copy the directory first
    #[arg(long)]
    accept_loss: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    /// Print a JSON object with the id of the new cluster, the last entry, and the last entry known
    /// to be committed
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
#[command(after_help = named("\
The command verifies the bytes of the backup, and creates the data directory of one node, which may have any id. This node is the only \
voter of a new cluster. The backup is not changed. Stop all nodes of the old cluster first, and run this command on one \
machine only. Afterwards, empty the data directories of all other nodes, start these nodes with --auto or --join, and add \
them. If this command is interrupted, run it again. Until then, no node starts on the directory. To learn beforehand \
whether the state machine can read the backup, run `inspect --try-restore` with the service's own program.

--until undoes a mistaken command, and all commands after it. Find its index with `inspect --entries`, and give the index \
before it. The restore reaches back only to the backup's snapshot. docs/backups.md has the steps.

Exit code 0 means that the new directory was read back, is intact, and names this node as the only voter of the new cluster.

Example:
  {program} restore --from /backups/monday --data node2 --members 2=10.0.0.2:7101
  {program} node --id 2 --cluster 2=10.0.0.2:7101 --data node2"))]
pub(super) struct RestoreArgs {
    /// The place to which `backup` has written. A service on SQLite also takes an existing database file
    #[arg(long, value_name = "DIR|URL")]
    from: PathBuf,
    /// The new data directory, which must be empty or absent
    #[arg(long, value_name = "DIR")]
    data: PathBuf,
    /// The new node and its address, ID=HOST:PORT. Any other node in this list becomes a learner
    #[arg(long, value_name = "CLUSTER", value_parser = crate::addresses::members)]
    members: Cluster,
    /// The id of the new node [default: the only node in --members, or else the node of the backup]
    #[arg(long, value_name = "ID")]
    id: Option<u64>,
    /// Restore the state after this entry, and leave out all later ones. Not for databases and hosts
    /// [default: the last entry]
    #[arg(long, value_name = "INDEX")]
    until: Option<u64>,
    /// Print the same JSON object as `recover`
    #[arg(long)]
    json: bool,
}

pub(super) async fn restore(
    args: RestoreArgs,
    check_program: Option<CheckBackup>,
    tools: Option<DatabaseTools>,
) -> Result<(), Failure> {
    let RestoreArgs { from, data, members, id, until, json } = args;
    if until.is_some() && tools.is_some() {
        return Err(Failure::environment(
            "--until does not work for a database, which keeps no earlier state; restore an earlier backup as a whole",
        ));
    }
    let plain = tools.and_then(|tools| tools.plain);
    let bucket = bucket_at(&from)?;
    let imported = match from.is_file() {
        true => Some(import(&from, &data, plain).await?),
        false => None,
    };
    // A new directory gets the owner of the folder in which it is created.
    let existing = data.ancestors().find(|it| it.exists()).unwrap_or(Path::new(""));
    // Mark the data directory as incomplete first, so that no node can start on it during the download and
    // the check, which can take long.
    let restore = Restore::begin(&data).map_err(Failure::caused)?;
    let (dir, fetched) = match &bucket {
        Some((bucket, staged)) => (staged.path(), bucket.download(staged.path(), NO_GROUPS).await),
        None => (imported.as_ref().map_or(from.as_path(), TempDir::path), Ok(())),
    };
    let (backup, node) =
        match fetched.and_then(|()| check_backup(dir, check_program, until, id, &members)) {
            Ok(checked) => checked,
            Err(failure) => {
                restore.cancel();
                return Err(failure.naming(&from, dir));
            }
        };
    let recovery = if let Some(until) = until {
        let runtime = Arc::new(TokioRuntime::current().map_err(Failure::environment)?);
        let copied = restore.copy_until(dir, LogIndex(until), runtime);
        copied.map_err(|error| Failure::caused(error).after("--until"))?
    } else {
        restore.copy(dir).map_err(Failure::caused)?;
        open(&data, false).await?
    };
    let recovered = recovery.begin_cluster_as(node, &members).await;
    let recovered = recovered.map_err(Failure::caused)?;
    hand_over(&data, existing)?;
    read_back(&data, &recovered, &members)?;
    if let Some(until) = until {
        let first = backup.snapshot.as_ref().map_or(LogIndex(1), |file| file.last.index);
        tell(&format!(
            "note: restored the state after entry {until}; the backup reaches back to entry {first}, and ends with entry {}",
            backup.last().index
        ));
    } else if !backup.has_file_list {
        tell(&format!(
            "note: {} is a plain copy or an older backup, without a list of its files; check that its log is \
             expected to end with entry {}",
            from.display(),
            recovered.last.index
        ));
    }
    if !backup.is_member() {
        let old = backup.identity.node;
        tell(&format!(
            "warning: node {old} was not a member when it was copied, so its data may be outdated"
        ));
    }
    print(&recovered, json)?;
    let first_step = match until {
        Some(_) => {
            "to read only a few values, start this node alone at an unused address; to replace the cluster:\n  \
             1. Stop all other nodes, and move their data directories aside. Keep them, because they hold the later commands."
        }
        None => {
            "next steps:\n  \
             1. Stop all other nodes and empty their data directories, or the old cluster goes on serving."
        }
    };
    tell(first_step);
    tell(&named("  2. Start all nodes with --auto.\n  3. Run `{program} add --all`."));
    Ok(())
}

/// Converts the plain database `file` into a backup, and returns the temporary directory that holds it.
async fn import(file: &Path, data: &Path, plain: Option<PlainFiles>) -> Result<TempDir, Failure> {
    let refusal =
        || Failure::environment(format!("{} is a file, and {NO_PLAIN_FILES}", file.display()));
    let import = plain.ok_or_else(refusal)?.import;
    let staged = staging_beside(data)?;
    convert(import, file, staged.path()).await.map(|()| staged)
}

/// Verifies the backup in `dir`. Returns its contents, and the id of the new node.
fn check_backup(
    dir: &Path,
    check_program: Option<CheckBackup>,
    until: Option<u64>,
    id: Option<u64>,
    members: &Cluster,
) -> Result<(Inspection, NodeId), Failure> {
    if until.is_some() && BackupSet::find(dir).is_some() {
        return Err(Failure::environment(NO_UNTIL));
    }
    let mut backup = Inspection::of(dir).map_err(Failure::caused)?;
    check_program.map_or(Ok(()), |check| check(&backup)).map_err(Failure::caused)?;
    if let Some(damage) = backup.damage.take() {
        return Err(Failure::caused(damage));
    }
    let node = new_node(id, backup.identity.node, members)?;
    Ok((backup, node))
}

/// Returns the id of the node that gets the restored directory.
fn new_node(id: Option<u64>, of_backup: NodeId, members: &Cluster) -> Result<NodeId, Failure> {
    let listed: Vec<_> = members.addresses().map(|(id, _)| id).collect();
    let node = match (id, &listed[..]) {
        (Some(id), _) => NodeId(id),
        (None, [only]) => *only,
        (None, _) => of_backup,
    };
    if listed.contains(&node) {
        return Ok(node);
    }
    Err(Failure::environment(format!(
        "node {node} is not among --members {members}; choose one of them with --id"
    )))
}

async fn open(data: &Path, accept_loss: bool) -> Result<Recovery, Failure> {
    let runtime = Arc::new(TokioRuntime::current().map_err(Failure::environment)?);
    let fs = Arc::new(StdFileSystem);
    if accept_loss {
        return Recovery::open_accepting_loss(data, fs, runtime).await.map_err(Failure::caused);
    }
    match Recovery::open(data, fs, runtime).await {
        Err(damage) if is_removable_damage(&damage) => Err(Failure::environment(format!(
            "{}. Recover another full node, or use --accept-loss to keep only the data before the damage",
            Failure::caused(damage)
        ))),
        opened => opened.map_err(Failure::caused),
    }
}

/// Returns whether the error reports damage that `--accept-loss` can remove.
fn is_removable_damage(error: &StorageError) -> bool {
    matches!(error, StorageError::Damaged { path, .. } if !path.ends_with("identity"))
}

fn check_member(data: &Path, node: NodeId, members: &Cluster) -> Result<(), Failure> {
    match members.address(node) {
        Some(_) => Ok(()),
        None => Err(Failure::environment(format!(
            "{} is the directory of node {node}, which is not among --members {members}",
            data.display()
        ))),
    }
}

pub(super) async fn recover(args: RecoverArgs) -> Result<(), Failure> {
    let RecoverArgs { data, members, accept_loss, yes, json } = args;
    let recovery = open(&data, accept_loss).await?;
    let node = recovery.identity().node;
    check_member(&data, node, &members)?;
    let EntryId { index, term } = recovery.last();
    let commit = recovery.commit();
    tell(&format!(
        "{} is the directory of node {node} of cluster {}: in force are {}.\n\
         Its last entry is of term {term} and has index {index}. Choose the surviving full node whose last entry has the \
         highest term, and among equal terms the highest index.\n\
         The entries up to {commit} are known to be committed. Acknowledged entries after {commit} \
         may be lost, or replaced by what this log holds up to entry {index}.\n\
         This node will be the only voter of a new cluster. Do not start the other nodes with their old data.",
        data.display(),
        recovery.identity().cluster,
        in_words(recovery.configuration()),
    ));
    if !yes {
        confirm()?;
    }
    let recovered = recovery.begin_cluster(&members).await.map_err(Failure::caused)?;
    hand_over(&data, &data)?;
    read_back(&data, &recovered, &members)?;
    print(&recovered, json)
}

#[cfg_attr(
    not(unix),
    expect(unused_variables, reason = "a file inherits the rights of its folder")
)]
fn hand_over(data: &Path, existing: &Path) -> Result<(), Failure> {
    #[cfg(unix)]
    super::ownership::hand_over(data, existing).map_err(|error| {
        Failure::caused(error).after("the files were written, but belong to root; use `chown -R`")
    })?;
    Ok(())
}

/// Checks that `data` is intact, and that its node is the only voter of the new cluster.
fn read_back(data: &Path, recovered: &Recovered, members: &Cluster) -> Result<(), Failure> {
    let written = format!("{} was written, but does not pass its check", data.display());
    let found = Inspection::of(data).and_then(|mut it| it.damage.take().map_or(Ok(it), Err));
    let found = found.map_err(|error| Failure::caused(error).after(&written))?;
    let raft_rsm::Identity { node, incarnation, .. } = recovered.identity;
    let voter =
        Member::of_incarnation(node, incarnation, members.address(node).unwrap_or_default());
    let votes_alone = found.configuration().is_some_and(|it| it.voters() == [voter]);
    if found.identity == recovered.identity && votes_alone {
        return Ok(());
    }
    Err(Failure::environment(format!(
        "{written}: node {node} is not the only voter of the new cluster; check the disk, and that no other command uses the directory"
    )))
}

fn print(recovered: &Recovered, json: bool) -> Result<(), Failure> {
    if json {
        let object = serde_json::json!({
            "cluster": recovered.identity.cluster.to_string(),
            "node": recovered.identity.node.0,
            "incarnation": recovered.identity.incarnation.to_string(),
            "last": log_end_json(recovered.last),
            "commit": recovered.commit.0,
        });
        return print_line(&object.to_string());
    }
    print_line(&recovered.to_string())
}

fn confirm() -> Result<(), Failure> {
    const ANSWER_BYTES_MAX: u64 = 4096;
    let not_confirmed = |problem| Failure::environment(format!("nothing was changed: {problem}"));
    if !io::stdin().is_terminal() {
        return Err(not_confirmed(
            "stdin is not a terminal, so you cannot be asked for confirmation; use --yes to confirm",
        ));
    }
    finish();
    let _ = write!(io::stderr(), "Type `yes` to continue: ");
    let mut answer = String::new();
    match io::stdin().lock().take(ANSWER_BYTES_MAX).read_line(&mut answer) {
        Ok(_) if answer.trim() == "yes" => Ok(()),
        Ok(_) | Err(_) => Err(not_confirmed("the answer was not `yes`")),
    }
}
