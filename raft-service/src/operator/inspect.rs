//! The command `inspect` reads a data directory, also while its node runs.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use clap::Args;
use raft_dashboard::hosts::counted;
use raft_rsm::host::{GroupId, GroupLabel, HostOptions};
use raft_rsm::raft_core::{Configuration, EntryId, Restored};
use raft_rsm::storage::{DataFile, Inspection};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::backup::{fetch, name_by_url};
use super::backup_set::BackupSet;
use super::entries::{Lines, print_entries};
use super::group_list::{GroupList, groups};
use super::stopped_host;
use super::try_restore::{Checked, Machines, NO_MACHINE, outcome_of_groups, try_group, warnings};
use super::view::in_words;
use crate::command_line::named;
use crate::failure::Failure;
use crate::output::{self, print_line};
use crate::report::log_end_json;
use crate::stdio::{one_line, tell};

/// The advice after a check of only the bytes.
const CHECK_MORE: &str =
    "to test a state in memory, run `inspect --try-restore` with the service's own program";
const CHECK_DATABASE: &str = "to test the database, restore a backup, and start a node on it";

#[derive(Debug, Args)]
#[command(after_help = named("\
The command verifies the checksums of the log and of the snapshot, and compares a backup with its list of files. It changes nothing. The node may be running. If a file \
is damaged, the command prints the intact part, and ends with exit code 2. So exit code 0 means that these files are \
intact, and with --entries that each requested entry that the log holds was printed.

\"intact\" means only that the bytes are as they were written. --try-restore also shows whether the state machine can read \
them, and ends with exit code 2 if it cannot. It needs the service's own program, and a state that is in memory. On the data \
directory of a node, but not on a backup, it also compares this program with the previous one, as a start would. Warnings do not \
change the exit code. See docs/upgrade-checks.md.

A trial also prints the line \"state\", for a host one for each group. It has the last entry, a checksum of the state, and the \
numbers of entries and commands that were applied after the snapshot. Before an upgrade, run the old and the new program on one \
backup, and compare these lines with the script in docs/backups.md. A state in a database gets no checksum.

--entries prints the index, the term, the kind, the content and the date of each entry. The service's own program adds \
the command as JSON, or the reason why it cannot read the command. To undo a command, see docs/backups.md.

The directory of a host can be read only while the host is stopped. The command then prints a line for each replica. For an \
incomplete backup of several groups, it checks the groups that are there, and ends with exit code 2 unless --group names them.

Examples:
  {program} inspect --data /backups/monday --try-restore
  {program} inspect --data /var/lib/db
  {program} inspect --data /var/lib/db --entries 100..120"))]
pub(super) struct InspectArgs {
    /// The data directory of a node or of a stopped host, a backup, or the backups of several groups. A
    /// backup in an object store is first downloaded to TMPDIR
    #[arg(long, value_name = "DIR|URL")]
    data: PathBuf,
    /// Read only these groups, if --data holds several: 7, or 1-100,250 [default: all]
    #[arg(long, value_name = "GROUPS", value_parser = groups)]
    group: Option<GroupList>,
    /// Print the entries from FIRST up to and including LAST, one per line. Either index can be left
    /// out
    #[arg(long, value_name = "FIRST..LAST", value_parser = indexes)]
    entries: Option<RangeInclusive<u64>>,
    /// Also restore the data into this program's state machine, in memory, and print a checksum of the state
    #[arg(long, conflicts_with = "entries")]
    try_restore: bool,
    /// The machine of a host for --try-restore, if the backup names none. --group then gives the id of its group
    #[arg(long, value_name = "NAME", requires_all = ["try_restore", "group"])]
    machine: Option<String>,
    /// Print a JSON object; with --entries, one for each entry
    #[arg(long)]
    json: bool,
}

impl InspectArgs {
    pub(super) fn uses_machines(&self) -> bool {
        self.try_restore || self.entries.is_some()
    }
}

fn indexes(text: &str) -> Result<RangeInclusive<u64>, &'static str> {
    let index =
        |text: &str, default| if text.is_empty() { Some(default) } else { text.parse().ok() };
    let (first, last) = text.split_once("..").unwrap_or((text, text));
    let range = index(first, 0).zip(index(last, u64::MAX)).map(|(first, last)| first..=last);
    range
        .filter(|range| !range.is_empty())
        .ok_or("expected two ascending indexes, such as 100..120")
}

pub(super) async fn inspect(args: InspectArgs, machines: Option<Machines>) -> Result<(), Failure> {
    if args.try_restore && !machines.as_ref().is_some_and(Machines::can_restore) {
        return Err(Failure::environment(NO_MACHINE));
    }
    let fetched = fetch(&args.data, args.group.as_ref().map(|list| &list.ids[..])).await?;
    let run = move || {
        let dir = fetched.as_ref().map_or(&*args.data, TempDir::path);
        inspect_with(&args, dir, machines).map_err(|failure| failure.naming(&args.data, dir))
    };
    // A state machine may block on a future, which panics on a thread that runs async tasks.
    tokio::task::spawn_blocking(run).await.map_err(Failure::caused)?
}

/// `dir` is `--data`, or its local copy if that is a URL.
fn inspect_with(args: &InspectArgs, dir: &Path, machines: Option<Machines>) -> Result<(), Failure> {
    let (machines, for_entries) =
        if args.try_restore { (machines, None) } else { (None, machines) };
    let lines =
        Lines { json: args.json, machines: for_entries.as_ref(), machine: None, date: &|_| None };
    let for_groups = || machines.as_ref().map(Machines::for_groups).transpose();
    if let Some(set) = BackupSet::find(dir) {
        return inspect_set(&set, args, for_groups()?);
    }
    let wanted = args.group.as_ref();
    let named = wanted.and_then(|list| list.single).zip(args.machine.as_deref());
    if let Some(host) = stopped_host::open(dir, wanted.is_some() && named.is_none())? {
        return stopped_host::inspect(
            &host,
            wanted,
            args.entries.as_ref().map(|range| (range, lines)),
            for_groups()?,
            args.json,
        );
    }
    let mut found = Inspection::of(dir).map_err(Failure::caused)?;
    let machines = machines.filter(|_| found.damage.is_none());
    let tried = machines.map(|it| warnings::collect(|| it.try_restore(&found, named)));
    let (checked, warnings) = tried.unwrap_or((Checked::Bytes, Vec::new()));
    // The entries are still to be read from the downloaded files.
    if dir != args.data && args.entries.is_none() {
        name_by_url(&mut found, dir, &args.data);
    }
    let read = |first, last, bytes_max| found.entries(first, last, bytes_max);
    let printed = match &args.entries {
        Some(wanted) => {
            let machine = found.group.as_ref().map(|label| &*label.machine);
            let lines = Lines { machine, date: &found.dates(), ..lines };
            found.state.iter().try_for_each(|state| print_entries(state, read, wanted, &lines))
        }
        None if args.json => {
            let mut summary = summary_json(&found, &checked);
            summary["warnings"] = json!(warnings);
            print_line(&summary.to_string())
        }
        None => print_line(&summary_text(&found, &checked)),
    };
    for warning in warnings {
        tell(&format!("warning: {warning}"));
    }
    found.damage.map_or(checked.outcome().and(printed), |damage| Err(Failure::caused(damage)))
}

/// Checks the backups of several groups. A damaged backup does not end the check of the others.
fn inspect_set(
    set: &BackupSet,
    args: &InspectArgs,
    machines: Option<&HostOptions>,
) -> Result<(), Failure> {
    if args.entries.is_some() {
        return Err(Failure::environment("--entries needs one group; give its folder to --data"));
    }
    let mut checks = Vec::new();
    let mut damaged = BTreeMap::new();
    let may_lack_groups = args.group.is_none() && !set.is_complete();
    let ids = match &args.group {
        Some(list) => list.ids.clone(),
        None if may_lack_groups => set.folders(),
        None => set.groups()?,
    };
    for id in ids {
        let found = Inspection::of(&set.folder(id));
        let checked = match found.and_then(|mut it| it.damage.take().map_or(Ok(it), Err)) {
            Ok(found) => machines.map(|host| try_group(host, &found, None)),
            Err(damage) => {
                damaged.insert(id, raft_rsm::with_causes(&damage));
                None
            }
        };
        checks.push((id, checked.unwrap_or(Checked::Bytes)));
    }
    if args.json {
        let object = |(id, checked): &(GroupId, Checked)| {
            checked.add_to(json!({ "group": id, "damage": damaged.get(id) }))
        };
        let groups = Value::from_iter(checks.iter().map(object));
        print_line(&json!({ "groups": groups, "complete": set.is_complete() }).to_string())?;
    } else {
        let row = |(id, checked): &(GroupId, Checked)| {
            let check = if damaged.contains_key(id) { "damaged" } else { "intact" };
            [id.to_string(), check.to_owned(), checked.text().to_owned()]
        };
        let rows = Vec::from_iter(checks.iter().map(row));
        let table = output::table(["group", "check", "checked"], &rows);
        print_groups(&table, &checks, machines.is_some())?;
    }
    let incomplete = may_lack_groups.then(|| format!(
        "the backup in {} is not complete, so it may lack groups; run its command again, or restore a part by naming the groups instead of --all",
        args.data.display()
    ));
    let count = counted(damaged.len(), "damaged backup");
    let outcome = match damaged.first_key_value() {
        Some((id, damage)) => {
            Err(Failure::environment(format!("found {count}; group {id}: {damage}")))
        }
        None => outcome_of_groups(&checks),
    };
    let Some(incomplete) = incomplete else { return outcome };
    outcome.inspect_err(|_| tell(&format!("warning: {incomplete}")))?;
    Err(Failure::environment(incomplete))
}

pub(super) fn print_groups(
    table: &str,
    checks: &[(GroupId, Checked)],
    is_trial: bool,
) -> Result<(), Failure> {
    print_line(table.trim_end())?;
    let line = |(id, checked): &(GroupId, Checked)| {
        Some(format!("\nstate    group {id}: {}", checked.state_text()?))
    };
    let states = String::from_iter(checks.iter().filter_map(line));
    if !states.is_empty() {
        print_line(&states)?;
    }
    if !is_trial {
        tell(&format!("note: {CHECK_MORE}"));
    }
    Ok(())
}

pub(super) fn members(state: &Restored) -> &Configuration {
    state.configurations.last().map_or(&state.start.configuration, |(_, latest)| latest)
}

pub(super) fn log_range(state: &Restored) -> String {
    match (state.start.last.index.next(), state.terms.last().index) {
        (first, last) if first <= last => format!("entries {first} to {last}"),
        (_, last) => format!("no entries after {last}"),
    }
}

pub(super) fn summary_text(found: &Inspection, checked: &Checked) -> String {
    let raft_rsm::Identity { cluster, node, incarnation } = found.identity;
    let mut lines =
        vec![format!("node     {node} of cluster {cluster}, incarnation {incarnation}")];
    if found.identity.is_witness() {
        lines.push("role     witness, without a state".to_owned());
    }
    if let Some(GroupLabel { cluster, id, machine, .. }) = &found.group {
        lines.push(format!("group    {id} of cluster {cluster}, machine {}", one_line(machine)));
    }
    if let Some(state) = &found.state {
        let hard = state.hard_state;
        let vote = hard.vote.map(|vote| format!("voted for node {}", vote.candidate));
        lines.push(format!("term     {}, {}", hard.term, vote.as_deref().unwrap_or("no vote")));
        lines.push(format!(
            "log      {}, committed at least up to {}",
            log_range(state),
            hard.commit
        ));
        lines.push(format!("members  {}", in_words(members(state))));
    }
    if let Some(EntryId { term, index }) = found.lost {
        lines.push(format!("repair   waits for entry {index} of term {term}"));
    }
    if !found.database.is_empty() && !found.has_file_list {
        lines.push("database not checked; use the tools of its engine".to_owned());
    }
    if found.has_file_list {
        lines.push(
            "backup   with a list of its files; use `restore` to start a cluster from it"
                .to_owned(),
        );
    }
    lines.push(format!("check    {}", if found.damage.is_some() { "damaged" } else { "intact" }));
    let advice = if found.database.is_empty() { CHECK_MORE } else { CHECK_DATABASE };
    lines.push(match *checked == Checked::Bytes && found.damage.is_none() {
        true => format!("checked  {}; {advice}", checked.text()),
        false => format!("checked  {}", checked.text()),
    });
    lines.extend(checked.state_text().map(|state| format!("state    {state}")));
    lines.push(String::new());
    let row = |DataFile { path, bytes, last, .. }: &DataFile| {
        [
            path.display().to_string(),
            output::size(*bytes),
            last.index.to_string(),
            last.term.to_string(),
        ]
    };
    let mut rows: Vec<_> = found.snapshot.iter().chain(&found.segments).map(row).collect();
    let unknown = || "-".to_owned();
    rows.extend(found.database.iter().map(|(path, bytes)| {
        [path.display().to_string(), output::size(*bytes), unknown(), unknown()]
    }));
    lines.push(
        output::table(["file", "intact", "up to entry", "term"], &rows).trim_end().to_owned(),
    );
    lines.join("\n")
}

pub(super) fn summary_json(found: &Inspection, checked: &Checked) -> Value {
    let file = |DataFile { path, bytes, last, .. }: &DataFile| json!({ "path": path.to_string_lossy(), "bytes": bytes, "last": log_end_json(*last) });
    checked.add_to(json!({
        "cluster": found.identity.cluster.to_string(),
        "node": found.identity.node.0,
        "incarnation": found.identity.incarnation.to_string(),
        "witness": found.identity.is_witness(),
        "group": found.group.as_ref().map(|GroupLabel { cluster, id, machine, .. }| {
            json!({ "id": id, "machine": machine, "cluster": cluster.to_string() })
        }),
        "log": found.state.as_ref().map(log_json),
        "segments": found.segments.iter().map(file).collect::<Vec<_>>(),
        "snapshot": found.snapshot.as_ref().map(file),
        "database": found.database.iter().map(|(path, bytes)| json!({ "path": path.to_string_lossy(), "bytes": bytes })).collect::<Vec<_>>(),
        "lost": found.lost.map(log_end_json),
        "has_file_list": found.has_file_list,
        "damage": found.damage.as_ref().map(ToString::to_string),
    }))
}

pub(super) fn log_json(state: &Restored) -> Value {
    json!({
        "term": state.hard_state.term.0,
        "vote": state.hard_state.vote.map(|vote| vote.candidate.0),
        "commit": state.hard_state.commit.0,
        "start": log_end_json(state.start.last),
        "last": log_end_json(state.terms.last()),
    })
}
