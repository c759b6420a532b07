//! The commands `inspect` and `backup` for the directory of a host that does not run.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::path::Path;
use std::time::{Duration, Instant};

use raft_dashboard::hosts::counted;
use raft_rsm::host::{GroupId, GroupLabel, GroupStatus, HostDirectory, HostOptions, StoredReplica};
use raft_rsm::raft_core::{Configuration, EntryId};
use raft_rsm::storage::Inspection;
use raft_rsm::{Cluster, with_causes};
use serde_json::{Value, json};

use super::backup::{BackupArgs, NOT_VERIFIED, bucket_at, conclude, staging_beside};
use super::backup_set::BackupSet;
use super::currency::{Reached, Remarks, no_leader};
use super::entries::{Lines, print_entries};
use super::group_list::GroupList;
use super::inspect::{log_json, log_range, members, print_groups};
use super::try_restore::{Checked, outcome_of_groups, warnings};
use crate::failure::Failure;
use crate::output::{print_line, table};
use crate::report::log_end_json;
use crate::stdio::{one_line, tell};

const REPORT_EACH: Duration = Duration::from_secs(3);

const OUTDATED: &str =
    "other hosts may have later entries and further groups, because this host does not run";

/// Opens a host's directory. Returns `None` if `dir` does not belong to a host. That case is an error instead
/// if the user has given `--group`, as `names_groups` indicates.
pub(super) fn open(dir: &Path, names_groups: bool) -> Result<Option<HostDirectory>, Failure> {
    // Without locks, only a warning says that the host may be running.
    let (host, warnings) = warnings::collect(|| HostDirectory::open(dir));
    warnings.iter().for_each(|warning| tell(&format!("warning: {warning}")));
    let host = host.map_err(Failure::caused)?;
    if host.is_none() && names_groups {
        let dir = dir.display();
        return Err(Failure::environment(format!(
            "{dir} is not the directory of a host; check --data, or leave --group out"
        )));
    }
    Ok(host)
}

fn select<'h>(
    host: &'h HostDirectory,
    wanted: Option<&GroupList>,
) -> Result<Vec<&'h GroupLabel>, Failure> {
    let Some(wanted) = wanted else { return Ok(host.groups.iter().collect()) };
    let find = |id: &GroupId| match host.groups.binary_search_by_key(id, |label| label.id) {
        Ok(at) => Ok(&host.groups[at]),
        Err(_) => Err(Failure::refused(format!(
            "host {} has no replica of group {id}; `inspect` without --group lists its groups",
            host.identity.node
        ))),
    };
    wanted.ids.iter().map(find).collect()
}

pub(super) fn inspect(
    host: &HostDirectory,
    wanted: Option<&GroupList>,
    entries: Option<(&RangeInclusive<u64>, Lines<'_>)>,
    machines: Option<&HostOptions>,
    as_json: bool,
) -> Result<(), Failure> {
    let verify = |label: &GroupLabel| host.verify(label.id).map_err(Failure::caused);
    let labels = select(host, wanted)?;
    let replicas = labels.iter().map(|label| verify(label)).collect::<Result<Vec<_>, _>>()?;
    let all = || labels.iter().copied().zip(&replicas);
    let try_restore = |(label, replica): (&GroupLabel, &StoredReplica)| {
        let machines = machines.filter(|_| replica.damage.is_none());
        let trial = machines.map(|it| it.trial(label.id, &label.machine, host));
        (label.id, trial.map_or(Checked::Bytes, Checked::after))
    };
    let checks = Vec::from_iter(all().map(try_restore));
    let checked = all().zip(checks.iter().map(|(_, checked)| checked));
    let raft_rsm::Identity { cluster, node, .. } = host.identity;
    match (entries, &labels[..]) {
        (Some((range, lines)), [label]) => {
            let read = |first, last, bytes_max| host.entries(label.id, first, last, bytes_max);
            print_entries(
                &replicas[0].state,
                read,
                range,
                &Lines { machine: Some(&label.machine), ..lines },
            )?;
        }
        (Some(_), _) => {
            return Err(Failure::environment("--entries needs one group; add --group ID"));
        }
        (None, _) if as_json => {
            let groups = Value::from_iter(
                checked.map(|((label, it), checked)| checked.add_to(replica_json(label, it))),
            );
            let json = json!({ "cluster": cluster.to_string(), "host": node, "groups": groups });
            print_line(&json.to_string())?;
        }
        (None, _) => {
            let heading =
                ["group", "machine", "voters", "term", "commit", "log", "check", "checked"];
            let rows =
                Vec::from_iter(checked.map(|((label, it), checked)| row(label, it, checked)));
            let count = counted(host.groups.len(), "replica");
            let text =
                format!("host {node} of cluster {cluster}, {count}\n\n{}", table(heading, &rows));
            print_groups(&text, &checks, machines.is_some())?;
        }
    }
    let mut damaged = all().filter_map(|(label, it)| Some((label.id, it.damage.as_ref()?)));
    let Some((id, damage)) = damaged.next() else { return outcome_of_groups(&checks) };
    Err(Failure::environment(format!(
        "the host has {}; at its start, it repairs them from the other hosts; group {id}: {}",
        counted(1 + damaged.count(), "damaged replica"),
        with_causes(damage)
    )))
}

fn voters(replica: &StoredReplica) -> Vec<u64> {
    members(&replica.state).voters().iter().map(|voter| voter.id.0).collect()
}

fn row(label: &GroupLabel, replica: &StoredReplica, checked: &Checked) -> [String; 8] {
    let check = match (&replica.damage, replica.lost) {
        (Some(_), _) => "damaged",
        (None, Some(_)) => "under repair",
        (None, None) => "intact",
    };
    [
        label.id.to_string(),
        one_line(&label.machine),
        Vec::from_iter(voters(replica).iter().map(u64::to_string)).join(","),
        replica.state.hard_state.term.to_string(),
        replica.state.hard_state.commit.to_string(),
        log_range(&replica.state),
        check.to_owned(),
        checked.text().to_owned(),
    ]
}

fn replica_json(label: &GroupLabel, replica: &StoredReplica) -> Value {
    json!({
        "group": label.id,
        "machine": label.machine,
        "voters": voters(replica),
        "log": log_json(&replica.state),
        "snapshot": replica.state.snapshot.as_ref().map(|meta| log_end_json(meta.last)),
        "lost": replica.lost.map(log_end_json),
        "damage": replica.damage.as_ref().map(ToString::to_string),
    })
}

pub(super) async fn backup(host: &HostDirectory, args: &BackupArgs) -> Result<(), Failure> {
    let BackupArgs { ref to, accept_loss: accepts_loss, json: as_json, .. } = *args;
    let wanted = args.group.as_ref();
    let labels = select(host, wanted)?;
    let ([label], Some(_)) = (&labels[..], wanted.and_then(|list| list.single)) else {
        if accepts_loss {
            return Err(Failure::environment("--accept-loss takes one group; use --group ID"));
        }
        let destroyed = if wanted.is_none() { &host.destroyed[..] } else { &[] };
        return back_up_several(host, &labels, destroyed, args).await;
    };
    let bucket = bucket_at(to)?;
    let dir = bucket.as_ref().map_or(&**to, |(_, staged)| staged.path());
    let back_up =
        if accepts_loss { HostDirectory::back_up_intact_part } else { HostDirectory::back_up };
    let copy = back_up(host, label, dir, staging_beside(dir)?.path()).map_err(Failure::caused)?;
    let mut warnings = vec![OUTDATED.to_owned()];
    if accepts_loss {
        let stored = host.verify(label.id).map_err(Failure::caused)?;
        let last = stored.lost.unwrap_or(stored.state.terms.last()).index;
        let first = copy.last().index.next();
        warnings.extend(
            (first <= last).then(|| format!("the backup lacks the entries {first} to {last}")),
        );
    }
    warnings.extend((!copy.database.is_empty()).then(|| NOT_VERIFIED.to_owned()));
    let copies = Copies::from([(label.id, Copied::of(&copy))]);
    let outdated = if accepts_loss { None } else { find_outdated(&copies, args).await? };
    conclude(copy, &Checked::Bytes, to, bucket, Remarks { warnings, outdated }, as_json).await
}

/// The end of a group's backup.
struct Copied {
    last: EntryId,
    members: Configuration,
    is_sole_voter: bool,
}

type Copies = BTreeMap<GroupId, Copied>;

impl Copied {
    fn of(copy: &Inspection) -> Copied {
        let members = copy.configuration().cloned().unwrap_or_default();
        Copied { last: copy.last(), members, is_sole_voter: copy.is_sole_voter() }
    }

    /// Another cluster may listen at the same addresses, but it shares no incarnation.
    fn is_related(&self, status: &GroupStatus) -> bool {
        let theirs = status.configuration.members();
        let mut own = self.members.members().into_iter().filter(|it| it.incarnation.is_some());
        own.any(|own| theirs.iter().any(|other| other.incarnation == own.incarnation))
    }
}

/// Asks the other hosts. Describes the first backup whose group has gone on without this host, or has no leader that
/// could tell.
async fn find_outdated(copies: &Copies, args: &BackupArgs) -> Result<Option<String>, Failure> {
    let members = copies.values().flat_map(|it| it.members.members());
    let addresses = BTreeMap::from_iter(members.map(|it| (it.id, &it.address)));
    let mut doubtful = BTreeSet::from_iter(copies.keys().filter(|id| !copies[id].is_sole_voter));
    let mut lack = None;
    if let Some(options) = args.connect_options(Cluster::new(addresses).ok().map(Into::into))? {
        let client = options.connect_hosts();
        for (host, _) in client.discover().await.into_iter().filter(|(_, it)| it.is_ok()) {
            let compare = |status: GroupStatus| {
                let Some(copy) = copies.get(&status.id).filter(|it| it.is_related(&status)) else {
                    return;
                };
                let who = format!("group {} on host {host}", status.id);
                lack = lack.take().or_else(|| Reached::by_replica(&status).lack(copy.last, &who));
                if status.leader == Some(host) {
                    doubtful.remove(&status.id);
                }
            };
            // A host that does not answer confirms nothing.
            let _ = client.visit_groups(host, false, compare).await;
        }
    }
    Ok(lack
        .map(|it| format!("{it}; use `group backup` instead"))
        .or(doubtful.first().map(|id| no_leader(**id))))
}

/// Backs up several groups. If one group fails, continues with the rest, because this directory might hold
/// the only copy of the remaining groups.
async fn back_up_several(
    host: &HostDirectory,
    labels: &[&GroupLabel],
    destroyed: &[GroupId],
    args: &BackupArgs,
) -> Result<(), Failure> {
    let to = &args.to;
    let set = BackupSet::begin(to)?;
    let staging = staging_beside(to)?;
    let mut done = Copies::new();
    let mut reported_at = Instant::now();
    for label in labels {
        let folder = set.folder(label.id);
        let mut earlier = set.copy_of(label.cluster, label.id);
        // The host may have run since an interrupted backup.
        let is_outdated = |copy: &mut Inspection| {
            host.verify(label.id)
                .is_ok_and(|it| it.damage.is_none() && it.state.terms.last() > copy.last())
        };
        if earlier.take_if(is_outdated).is_some() {
            set.discard(label.cluster, &[label.id])?;
        }
        match earlier.map_or_else(|| host.back_up(label, &folder, staging.path()), Ok) {
            Ok(copy) => _ = done.insert(label.id, Copied::of(&copy)),
            Err(error) => tell(&format!("warning: group {}: {}", label.id, with_causes(&error))),
        }
        if reported_at.elapsed() >= REPORT_EACH {
            reported_at = Instant::now();
            tell(&format!("backed up {} of {} groups", done.len(), labels.len()));
        }
    }
    if done.len() < labels.len() {
        return Err(Failure::environment(format!(
            "backed up {} of {} groups; copy the others from another host, and name the groups in `group restore`",
            done.len(),
            labels.len()
        )));
    }
    set.complete(&Vec::from_iter(done.keys().copied()), destroyed)?;
    let outdated = find_outdated(&done, args).await?;
    let text = format!("backed up {}", counted(done.len(), "group"));
    let remarks = Remarks { warnings: vec![OUTDATED.to_owned()], outdated };
    remarks.print(&text, json!({ "backed_up": done.len() }), args.json)
}
