//! The command `backup`: copies the data of a node, and fails if the copy is outdated.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Args;
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use raft_rsm::host::GroupId;
use raft_rsm::raft_core::{Member, Role};
use raft_rsm::storage::{Inspection, StorageError};
use raft_rsm::{
    Addresses, BackupError, Cause, ClientError, ConnectOptions, NodeId, PlainFiles, Status,
    with_causes,
};
use serde_json::json;
use tempfile::TempDir;

use super::Client;
use super::bucket::Bucket;
use super::currency::{ELECTION_WAIT, Reached, Remarks};
use super::group_list::{GroupList, groups};
use super::inspect::{summary_json, summary_text};
use super::members::pause;
use super::stopped_host;
use super::try_restore::Checked;
use super::view::{Statuses, addresses, ask_all, freshest, no_members, reason, tls_refusals};
use crate::addresses::list;
use crate::client::{Trust, for_each_node};
use crate::command_line::named;
use crate::failure::Failure;
use crate::stdio::tell;
use crate::units::seconds;

/// A backup over the network fails if no part of it arrives for this long.
const COPY_PAUSE_MAX: Duration = Duration::from_secs(30);

/// How long to wait for a running node to take a snapshot. A backup needs that snapshot if the node's state
/// is in a database.
const SNAPSHOT_WAIT: Duration = Duration::from_mins(10);

#[derive(Debug, Args)]
#[command(after_help = named("\
Without --data, the command copies the data of the leader over the network, which needs the role operator. With --data, \
it reads the directory of a node on this machine, which may be running or stopped. The backup has all entries that were on the node's disk when the command \
began. A running node with a database is asked for a snapshot, which needs the role operator too. The command first asks the members for their state. If they have committed entries that the backup lacks, or no leader answers, the exit code is 1, and \
the files are kept. A node that runs gets time to catch up. `{program} restore` starts a new cluster \
from the backup. The directory of a host can be read only while the host is stopped; its groups get one folder each in --to.

Exit code 0 means that --to holds a complete and current backup: the command has read its copy back, and verified the checksums. For an \
object store, it has verified the copy before the upload, and the store lists every file with the right size. With --plain, \
the file was converted from such a verified copy. Of two backups to one directory or URL, at most one succeeds.

An object store needs a program that was built with --features raft-service/cloud, and credentials in the variables that \
docs/backup-reference.md lists. The backup passes through the directory TMPDIR, which must have room for it. If the store fails or \
cannot be reached, the command warns, and repeats each request for up to 10 minutes.

Examples:
  {program} backup --cluster $CLUSTER --to /backups/monday
  {program} backup --data /var/lib/db --to /backups/monday
  {program} backup --data /var/lib/db --to s3://backups/db/monday
  {program} backup --cluster $CLUSTER --plain --to monday.db"))]
pub(super) struct BackupArgs {
    /// Copy this data directory or backup [default: copy over the network]
    #[arg(long, value_name = "DIR|URL", required_unless_present = "cluster")]
    data: Option<PathBuf>,
    /// Copy the data of this node over the network [default: the leader]
    #[arg(long, value_name = "ID", conflicts_with = "data")]
    id: Option<u64>,
    /// Copy only these groups, if --data is the directory of a stopped host: 7, or 1-100,250 [default: all]
    #[arg(long, value_name = "GROUPS", value_parser = groups, requires = "data")]
    pub(super) group: Option<GroupList>,
    /// Copy the intact part of one damaged group of a stopped host. The backup lacks the first damaged entry and
    /// all later ones
    #[arg(long, requires = "group")]
    pub(super) accept_loss: bool,
    /// The place for the backup, which must be empty or absent
    #[arg(long, value_name = "DIR|URL")]
    pub(super) to: PathBuf,
    /// Write a plain database file to --to, for other programs such as the sqlite3 shell. --data may then also be
    /// a backup
    #[arg(long)]
    plain: bool,
    /// Some or all of the nodes: HOST:PORT,... or ID=HOST:PORT,... With --data, they are only asked
    /// whether the backup is current [default: the members that the data directory names]
    #[arg(long, value_name = "CLUSTER", value_parser = list)]
    cluster: Option<Addresses>,
    #[command(flatten)]
    trust: Trust,
    /// Wait this long for the answer of a node
    #[arg(long, value_name = "SECONDS", default_value = "2", value_parser = seconds)]
    timeout: Duration,
    /// Describe the backup as a JSON object, like `inspect`, with the array `warnings`
    #[arg(long)]
    pub(super) json: bool,
}

impl BackupArgs {
    /// Returns the options for asking `--cluster`, or else the `members`, whether a backup is current.
    pub(super) fn connect_options(
        &self,
        members: Option<Addresses>,
    ) -> Result<Option<ConnectOptions>, Failure> {
        let options = self.cluster.clone().or(members).map(|list| self.trust.options(list));
        Ok(options.transpose()?.map(|options| for_each_node(options, self.timeout)))
    }
}

/// Calls [`Inspection::back_up_with`] with the state machine of the program.
type VerifiedCopy = Box<dyn FnMut(&Path, &Path) -> Result<Inspection, StorageError> + Send>;

/// The backup and conversion functions that only a program whose state machine has a database can provide.
pub(crate) struct DatabaseTools {
    pub(crate) back_up: VerifiedCopy,
    pub(crate) plain: Option<PlainFiles>,
}

pub(super) const NO_PLAIN_FILES: &str = "this program cannot convert between a backup and a plain database file; \
                                         use that of a service on raft-sqlite, made with `Service::new`";

pub(crate) const NOT_VERIFIED: &str = "this program cannot verify the database in the backup; test the backup with a \
                            restore, or back up a running node";

pub(super) async fn backup(args: &BackupArgs, tools: Option<DatabaseTools>) -> Result<(), Failure> {
    let to = &args.to;
    let fetched = match &args.data {
        Some(data) => fetch(data, NO_GROUPS).await?,
        None => None,
    };
    let data = fetched.as_ref().map(TempDir::path).or(args.data.as_deref());
    let host = data.map(|data| stopped_host::open(data, args.group.is_some()));
    if let Some(host) = host.transpose()?.flatten() {
        if args.plain {
            return Err(Failure::environment(
                "--plain cannot read the directory of a host; back up a group, and give that backup to --data",
            ));
        }
        return stopped_host::backup(&host, args).await;
    }
    // If the target is a plain file or an object store, write the backup to a temporary directory first.
    let plain = args.plain.then(|| prepare_export(to, tools.as_ref())).transpose()?;
    let bucket = bucket_at(to)?;
    let for_bucket = bucket.as_ref().map(|(_, staged)| staged);
    let for_plain_file = plain.as_ref().map(|(_, staged)| staged);
    let dir = for_bucket.or(for_plain_file).map_or(&**to, TempDir::path);
    let is_verified = tools.is_some();
    let back_up =
        tools.map_or_else(|| Box::new(Inspection::back_up) as VerifiedCopy, |it| it.back_up);
    // `from_directory` and `over_network` ask the nodes for their status before they copy. If they asked
    // afterwards, the entries that were committed during the copy would make the backup look outdated.
    let (copy, Answers { statuses, tls_refusal, is_of_backup }) = match (data, &args.cluster) {
        (Some(data), _) => from_directory(args, data, dir, back_up)
            .await
            .map_err(|failure| failure.naming(args.data.as_deref().unwrap_or(data), data))?,
        (None, Some(list)) => over_network(args, list, dir).await?,
        (None, None) => return Err(Failure::environment("--data or --cluster is missing")),
    };
    let mut remarks = remarks(&copy, &statuses, tls_refusal);
    if is_of_backup {
        // The operator has asked for the state of that earlier time.
        remarks.warnings.extend(remarks.outdated.take());
    }
    if !is_verified && !copy.database.is_empty() {
        remarks.warnings.push(NOT_VERIFIED.to_owned());
    }
    let Some((plain, staged)) = plain else {
        let has_read_database = is_verified && args.data.is_some() && !copy.database.is_empty();
        let checked = if has_read_database { Checked::Database } else { Checked::Bytes };
        return conclude(copy, &checked, to, bucket, remarks, args.json).await;
    };
    convert(plain.export, staged.path(), to).await?;
    let last = copy.last().index.0;
    let text = format!("wrote {} with the state after entry {last}", to.display());
    remarks.print(&text, json!({ "file": to.to_string_lossy(), "last_index": last }), args.json)
}

/// Prepares `backup --plain`. Returns the program's conversion functions, and a temporary directory for the
/// backup that is then converted into the plain database file `to`.
fn prepare_export(
    to: &Path,
    tools: Option<&DatabaseTools>,
) -> Result<(PlainFiles, TempDir), Failure> {
    let plain =
        tools.and_then(|it| it.plain).ok_or_else(|| Failure::environment(NO_PLAIN_FILES))?;
    if to.exists() || to.to_string_lossy().contains("://") {
        return Err(Failure::environment(format!(
            "--plain needs a new local file, and cannot write {}",
            to.display()
        )));
    }
    Ok((plain, staging_beside(to)?))
}

/// Creates a private temporary directory next to `path`, so that both are on the same disk. If that fails,
/// creates it in the system's temporary directory.
pub(super) fn staging_beside(path: &Path) -> Result<TempDir, Failure> {
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    staging_in(parent.unwrap_or(Path::new("."))).or_else(|_| staging_in(&std::env::temp_dir()))
}

fn staging_in(parent: &Path) -> Result<TempDir, Failure> {
    let mut builder = tempfile::Builder::new();
    #[cfg(unix)]
    builder.permissions(std::os::unix::fs::PermissionsExt::from_mode(0o700));
    builder.prefix("raft-backup-").tempdir_in(parent).map_err(Failure::caused)
}

/// Runs one of the functions of [`PlainFiles`].
pub(super) async fn convert(
    function: fn(&Path, &Path) -> std::io::Result<()>,
    from: &Path,
    to: &Path,
) -> Result<(), Failure> {
    tell("converting the database");
    let from = from.to_owned();
    let to = to.to_owned();
    let converted = tokio::task::spawn_blocking(move || function(&from, &to)).await;
    converted.map_err(Failure::caused)?.map_err(Failure::caused)
}

/// Uploads a backup if `to` is an object store, and prints the result of the command.
pub(crate) async fn conclude(
    mut copy: Inspection,
    checked: &Checked,
    to: &Path,
    bucket: Option<(Bucket, TempDir)>,
    remarks: Remarks,
    as_json: bool,
) -> Result<(), Failure> {
    if let Some((bucket, staged)) = &bucket {
        bucket.upload(staged.path()).await?;
        name_by_url(&mut copy, staged.path(), to);
    }
    remarks.print(&summary_text(&copy, checked), summary_json(&copy, checked), as_json)
}

/// Replaces the temporary directory `staged` by `url` in the paths that a command prints.
pub(super) fn name_by_url(found: &mut Inspection, staged: &Path, url: &Path) {
    let own = found.segments.iter_mut().chain(&mut found.snapshot).map(|file| &mut file.path);
    let mut paths = Vec::from_iter(own.chain(found.database.iter_mut().map(|(path, _)| path)));
    if let Some(
        StorageError::Damaged { path, .. }
        | StorageError::Refused { path, .. }
        | StorageError::Unsuitable { path, .. },
    ) = &mut found.damage
    {
        paths.push(path);
    }
    for path in paths {
        *path = url.join(path.strip_prefix(staged).unwrap_or(path));
    }
}

/// The answers of the cluster, which show whether a backup is current.
#[derive(Default)]
struct Answers {
    /// The status of each node that has answered.
    statuses: Vec<Status>,
    /// The error text, if the connection to any node has failed because of TLS.
    tls_refusal: Option<String>,
    /// Whether the source is a backup itself.
    is_of_backup: bool,
}

impl Answers {
    /// Gives the source time to catch up, if it runs and is still a member.
    async fn await_source(&self, client: &Client, is_source: impl Fn(&Status) -> bool) {
        let source =
            self.statuses.iter().find(|it| is_source(it) && !it.is_removed() && !it.is_witness());
        if let Some(source) = source.filter(|_| !self.is_of_backup) {
            let reached = self.statuses.iter().map(Reached::by_node);
            reached.fold(Reached::default(), Reached::furthest).await_at(client, source.id).await;
        }
    }
}

async fn over_network(
    args: &BackupArgs,
    list: &Addresses,
    dir: &Path,
) -> Result<(Inspection, Answers), Failure> {
    let options = for_each_node(args.trust.options(list.clone())?, args.timeout);
    let client: Client = options.deadline(args.timeout.max(COPY_PAUSE_MAX)).connect();
    let answers = after_election(&client).await.map_err(|error| no_members([error]))?;
    let Some(freshest) = freshest(&answers) else {
        return Err(no_members(answers.into_values().filter_map(Result::err)));
    };
    // If the witness is ahead of all full nodes, the backup is outdated.
    let is_member = |it: &Status| {
        freshest.configuration.member(it.id).is_some_and(|member| member.is(it.id, it.incarnation))
    };
    let full = answers
        .values()
        .flatten()
        .filter(|it| freshest.is_witness() && !it.is_witness() && is_member(it));
    let node = args.id.map_or(full.max_by_key(|it| it.last).unwrap_or(freshest).id, NodeId);
    let tls_refusal = tls_refusals(&answers).pop();
    let statuses = answers.into_values().flatten().collect();
    let answers = Answers { statuses, tls_refusal, is_of_backup: false };
    answers.await_source(&client, |it| it.id == node).await;
    Ok((download(&client, node, dir).await?, answers))
}

async fn after_election(client: &Client) -> Result<Statuses, ClientError> {
    let ends_at = Instant::now() + ELECTION_WAIT;
    loop {
        let answers = ask_all(client).await?;
        let running = answers.values().flatten().filter(|it| it.running).count();
        let is_electing =
            |it: &Status| it.role != Role::Leader && running * 2 > it.configuration.voters().len();
        if !freshest(&answers).is_some_and(is_electing) || !pause(ends_at).await {
            return Ok(answers);
        }
    }
}

/// Copies the data of `node` into `dir`, with a progress bar.
pub(crate) async fn download(
    client: &Client,
    node: NodeId,
    dir: &Path,
) -> Result<Inspection, Failure> {
    let bar = ProgressBar::new(0).with_finish(ProgressFinish::AndClear);
    if let Ok(style) = ProgressStyle::with_template("{wide_bar} {bytes}/{total_bytes}, {eta} left")
    {
        bar.set_style(style);
    }
    let progress = |done, all| {
        bar.set_length(all);
        bar.set_position(done);
    };
    client.back_up(node, dir, progress).await.or_else(even_if_outdated).map_err(|error| {
        let is_refused =
            matches!(error, BackupError::Node { source: ClientError::NotAdmitted { .. }, .. });
        match is_refused {
            true => Failure::refused(with_causes(&error)),
            false => Failure::caused(error),
        }
    })
}

/// The commands judge the age of a backup themselves, after they have stored it.
pub(crate) fn even_if_outdated(error: BackupError) -> Result<Inspection, BackupError> {
    let (BackupError::Outdated { backup, .. } | BackupError::Unconfirmed(backup)) = error else {
        return Err(error);
    };
    Ok(*backup)
}

/// If `place` is a URL, returns its object store and a private temporary directory. The backup is
/// stored in that directory during the transfer.
pub(crate) fn bucket_at(place: &Path) -> Result<Option<(Bucket, TempDir)>, Failure> {
    let Some(url) = place.to_str().filter(|place| place.contains("://")) else { return Ok(None) };
    let staged = staging_in(&std::env::temp_dir())?;
    Bucket::open(url).map(|bucket| Some((bucket, staged)))
}

/// For a command that reads a single backup, and so has no use for the backups of several groups.
pub(crate) const NO_GROUPS: Option<&[GroupId]> = Some(&[]);

/// If `place` is a URL, downloads its backup into a private temporary directory. If the place holds
/// several groups, `wanted` selects some of them, in ascending order.
pub(crate) async fn fetch(
    place: &Path,
    wanted: Option<&[GroupId]>,
) -> Result<Option<TempDir>, Failure> {
    let Some((bucket, staged)) = bucket_at(place)? else { return Ok(None) };
    bucket.download(staged.path(), wanted).await?;
    Ok(Some(staged))
}

async fn from_directory(
    args: &BackupArgs,
    data: &Path,
    dir: &Path,
    mut back_up: impl FnMut(&Path, &Path) -> Result<Inspection, StorageError>,
) -> Result<(Inspection, Answers), Failure> {
    let source = Inspection::of(data).map_err(Failure::caused)?;
    let is_of_backup = source.has_file_list;
    // If the directory has no configuration, or the command knows no addresses, no node can be asked.
    let members = || source.configuration().and_then(addresses).map(Addresses::from);
    let Some(cluster) = source.configuration().and(args.cluster.clone()).or_else(members) else {
        let answers = Answers { is_of_backup, ..Answers::default() };
        return Ok((back_up(data, dir).map_err(Failure::caused)?, answers));
    };
    let client = for_each_node(args.trust.options(cluster)?, args.timeout).connect();
    let answers = Answers { is_of_backup, ..ask_the_cluster(&client, &source).await };
    let raft_rsm::Identity { node, incarnation, .. } = source.identity;
    answers.await_source(&client, |it| it.incarnation == incarnation).await;
    let mut copy = back_up(data, dir);
    let needs_snapshot =
        matches!(&copy, Err(StorageError::Unsuitable { cause: Cause::InDatabase, .. }));
    let is_running = answers.statuses.iter().any(|status| status.incarnation == incarnation);
    if needs_snapshot && is_running {
        tell(&format!("node {node} takes a snapshot of its database"));
        client.snapshot(node, SNAPSHOT_WAIT).await.map_err(Failure::caused)?;
        copy = back_up(data, dir);
    }
    Ok((copy.map_err(Failure::caused)?, answers))
}

/// Asks the nodes for their status. Keeps only the statuses of nodes in the same cluster as the data
/// directory `source`.
async fn ask_the_cluster(client: &Client, source: &Inspection) -> Answers {
    let members = source.configuration().map_or_default(|it| it.members());
    let answers = match after_election(client).await {
        Ok(answers) => answers,
        Err(error) => {
            let tls_refusal = error.is_tls_refusal().then(|| reason(&error));
            return Answers { tls_refusal, ..Answers::default() };
        }
    };
    // Another cluster may listen at these addresses, so use only the nodes whose configuration shares an
    // incarnation with the data directory. Incarnations are random, so another cluster shares none.
    let is_related = |status: &Status| {
        let theirs = status.configuration.members();
        let is_shared = |own: &&Member| {
            own.incarnation.is_some()
                && theirs.iter().any(|other| other.incarnation == own.incarnation)
        };
        status.incarnation == source.identity.incarnation || members.iter().any(is_shared)
    };
    let tls_refusal = tls_refusals(&answers).pop();
    let statuses = answers.into_values().flatten().filter(is_related).collect();
    Answers { statuses, tls_refusal, is_of_backup: false }
}

fn remarks(copy: &Inspection, statuses: &[Status], refusal: Option<String>) -> Remarks {
    let node = copy.identity.node;
    let last = copy.last();
    let term = statuses.iter().map(|status| status.term).max();
    let leader = statuses.iter().find(|s| s.role == Role::Leader && Some(s.term) == term);
    let is_listed = |leader: &Status| {
        leader.configuration.member(node).is_some_and(|own| own.is(node, copy.identity.incarnation))
    };
    let mut warnings = Vec::new();
    let is_member = leader.map_or_else(|| copy.is_member(), is_listed);
    if !is_member {
        warnings.push(format!(
            "node {node} is not a member: it was removed, or is not added yet; back up the leader instead"
        ));
    }
    let is_ahead = |other: &&Status| Reached::by_node(other).is_beyond(last);
    // The error advises backing up a node that is ahead. Prefer a node other than the one just copied. The
    // copied node can be ahead of its own directory if it leads and has a slow disk, and a second backup of
    // it could then be outdated too.
    let rank = |other: &&Status| {
        (!other.is_witness(), other.id != node, other.commit, other.role == Role::Leader)
    };
    if let Some(ahead) = statuses.iter().filter(is_ahead).max_by_key(rank) {
        let remedy = match ahead.is_witness() {
            true => "that node is a witness, so back up a full node once it has caught up",
            false => "back up that node instead",
        };
        let lack = Reached::by_node(ahead).lack(last, &format!("node {}", ahead.id));
        return Remarks { warnings, outdated: lack.map(|lack| format!("{lack}; {remedy}")) };
    }
    let doubt = match refusal {
        Some(refusal) => format!("cannot check whether the backup is current: {refusal}"),
        None => format!(
            "the backup may be outdated: no leader of its cluster answers, so node {node} may be stopped or cut off; \
             if the cluster runs, check --cluster and --tls, or back up the leader"
        ),
    };
    Remarks { warnings, outdated: (leader.is_none() && !copy.is_sole_voter()).then_some(doubt) }
}
