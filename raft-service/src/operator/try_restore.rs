//! The state machines for `inspect`, and the report of what a command has checked.

pub(super) mod warnings;

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};

use raft_dashboard::hosts::counted;
use raft_rsm::host::{GroupId, HostOptions};
use raft_rsm::raft_core::Entry;
use raft_rsm::storage::{Inspection, StorageError, TrialReport, entry_json};
use raft_rsm::{Cluster, ClusterId, NodeId, StateMachine, with_causes};
use serde_json::{Value, json};

use crate::failure::Failure;
use crate::stdio::tell;

pub(super) const NO_MACHINE: &str = "--try-restore needs the state machine, which this program does not give to `inspect`; \
    use the service's own program; if this is that program, let it call `Service::trial_machine` or \
    `OperatorCommand::trial_machine`";

const HAS_DATABASE: &str = "a trial restore needs a state in memory; to test the backup of a group with a \
                            database, restore it under a spare id";

type TryRestore = Box<dyn FnOnce(&Inspection) -> Result<TrialReport, StorageError> + Send>;

/// The state machines of a program.
pub(crate) enum Machines {
    OfNode {
        name: Option<&'static str>,
        decode: fn(&Entry) -> Option<String>,
        /// `None` if the program knows only the type of its machine.
        restore: Option<TryRestore>,
    },
    OfHost(Box<HostOptions>),
}

impl Machines {
    pub(crate) fn of_node<M: StateMachine>(make: impl FnOnce() -> M + Send + 'static) -> Machines {
        Machines::of_type::<M>(Some(Box::new(|found| {
            found.trial(make()).map(|(_, report)| report)
        })))
    }

    pub(crate) fn of_type<M: StateMachine>(restore: Option<TryRestore>) -> Machines {
        Machines::OfNode { name: M::service_name(), decode: entry_json::<M>, restore }
    }

    pub(crate) fn of_host(configure: impl FnOnce(HostOptions) -> HostOptions) -> Option<Machines> {
        // No host starts with these options, so the ids, the address and the directory are placeholders.
        let hosts = Cluster::new([(NodeId(1), "localhost:1")]).ok()?;
        let options = HostOptions::new(ClusterId(0), &hosts, NodeId(1), "");
        // `configure` may need a secret that only the hosts have. The entries can still be listed without it.
        let options = catch_unwind(AssertUnwindSafe(|| configure(options))).ok()?;
        Some(Machines::OfHost(Box::new(options)))
    }

    pub(super) fn can_restore(&self) -> bool {
        !matches!(self, Machines::OfNode { restore: None, .. })
    }

    /// `machine` is the name of the entry's machine, if the data comes from a host.
    pub(super) fn entry_json(&self, machine: Option<&str>, entry: &Entry) -> Option<String> {
        match self {
            Machines::OfNode { name, .. } if machine.is_some() && machine != *name => None,
            Machines::OfNode { decode, .. } => decode(entry),
            Machines::OfHost(host) => host.entry_json(machine?, entry),
        }
    }

    /// `named` is the group and its machine, if the command line has both.
    pub(super) fn try_restore(self, found: &Inspection, named: Option<(GroupId, &str)>) -> Checked {
        match self {
            Machines::OfNode { restore: None, .. } => Checked::Failed(NO_MACHINE.to_owned()),
            Machines::OfNode { restore: Some(restore), .. } => {
                Checked::after(restore(found).map(Some))
            }
            Machines::OfHost(host) => try_group(&host, found, named),
        }
    }

    pub(super) fn for_groups(&self) -> Result<&HostOptions, Failure> {
        match self {
            Machines::OfHost(host) => Ok(host),
            Machines::OfNode { .. } => Err(Failure::environment(
                "this program has only one state machine; use that of the hosts, or give the backup of one group to --data",
            )),
        }
    }
}

impl fmt::Debug for Machines {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Machines").finish_non_exhaustive()
    }
}

pub(super) fn try_group(
    host: &HostOptions,
    found: &Inspection,
    named: Option<(GroupId, &str)>,
) -> Checked {
    match named.or(found.group.as_ref().map(|label| (label.id, &*label.machine))) {
        Some((group, machine)) => Checked::after(host.trial(group, machine, found)),
        None => Checked::Failed(
            "the backup names no group; add --group ID and --machine NAME".to_owned(),
        ),
    }
}

/// The checks that a command has run, apart from the checksums.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Checked {
    /// Nothing else.
    Bytes,
    /// The state machine has read the database in a new backup.
    Database,
    /// A trial restore has succeeded.
    Restored(TrialReport),
    /// A trial restore has left the group out, because its machine has a database.
    Skipped,
    /// A trial restore has failed, or was refused.
    Failed(String),
}

impl Checked {
    /// `trial` holds `None` if the machine has a database.
    pub(super) fn after(trial: Result<Option<TrialReport>, StorageError>) -> Checked {
        match trial {
            Ok(Some(report)) => Checked::Restored(report),
            Ok(None) => Checked::Skipped,
            Err(error) => Checked::Failed(with_causes(&error)),
        }
    }

    pub(super) fn text(&self) -> &'static str {
        match self {
            Checked::Bytes => "only the bytes",
            Checked::Database => "the bytes, and the state machine has read the database",
            Checked::Restored(_) => "the bytes, and a trial restore has succeeded",
            Checked::Skipped => "only the bytes, because the machine has a database",
            Checked::Failed(_) => "only the bytes, because the trial restore has FAILED",
        }
    }

    /// Describes the state that a trial has reached. Users compare this text between two programs, so it must
    /// depend only on the data and on the machine.
    pub(super) fn state_text(&self) -> Option<String> {
        match self {
            Checked::Bytes | Checked::Database => None,
            Checked::Restored(report) => Some(report_text(report)),
            Checked::Skipped => Some("no checksum, because the machine has a database".to_owned()),
            Checked::Failed(_) => Some("no checksum, because the trial has FAILED".to_owned()),
        }
    }

    /// Adds the fields `checked`, `restore_error` and `state` to a JSON object.
    pub(super) fn add_to(&self, mut object: Value) -> Value {
        object["checked"] = match self {
            Checked::Bytes | Checked::Skipped | Checked::Failed(_) => json!(["bytes"]),
            Checked::Database => json!(["bytes", "database"]),
            Checked::Restored(_) => json!(["bytes", "restore"]),
        };
        object["restore_error"] = json!(self.error());
        object["state"] = match self {
            Checked::Bytes | Checked::Database | Checked::Skipped | Checked::Failed(_) => {
                Value::Null
            }
            Checked::Restored(report) => report_json(report),
        };
        object
    }

    fn error(&self) -> Option<&str> {
        match self {
            Checked::Bytes | Checked::Database | Checked::Restored(_) => None,
            Checked::Skipped => Some(HAS_DATABASE),
            Checked::Failed(problem) => Some(problem),
        }
    }

    pub(super) fn outcome(&self) -> Result<(), Failure> {
        self.error().map_or(Ok(()), |problem| Err(Failure::environment(problem)))
    }
}

fn report_text(report: &TrialReport) -> String {
    let TrialReport { index, checksum, entries, commands, is_repeatable, .. } = *report;
    let mut text = format!(
        "entry {index}, checksum {checksum:016x}, entries applied {entries}, commands applied {commands}"
    );
    if commands == 0 {
        text += "; `apply` is NOT TESTED";
    }
    if !is_repeatable {
        text += "; the image is NOT REPEATABLE, as with a `HashMap`";
    }
    text
}

fn report_json(report: &TrialReport) -> Value {
    json!({
        "index": report.index.0,
        // JavaScript's numbers cannot hold 64 bits.
        "checksum": format!("{:016x}", report.checksum),
        "entries": report.entries,
        "commands": report.commands,
        "is_repeatable": report.is_repeatable,
    })
}

/// Fails if the trial of any group has failed, or if all groups were left out.
pub(super) fn outcome_of_groups(groups: &[(GroupId, Checked)]) -> Result<(), Failure> {
    let mut failed = groups.iter().filter(|(_, it)| matches!(it, Checked::Failed(_)));
    if let Some((id, first)) = failed.next() {
        let count = counted(1 + failed.count(), "group");
        let summary = format!("the trial restore of {count} has failed; group {id}");
        return first.outcome().map_err(|failure| failure.after(&summary));
    }
    match groups.iter().filter(|(_, it)| *it == Checked::Skipped).count() {
        0 => {}
        all if all == groups.len() => return Checked::Skipped.outcome(),
        some => tell(&format!("warning: left out {}: {HAS_DATABASE}", counted(some, "group"))),
    }
    Ok(())
}

#[test]
fn trial_of_groups_fails_if_one_fails_or_none_is_tried() {
    let outcome = |first, second| outcome_of_groups(&[(GroupId(1), first), (GroupId(2), second)]);
    assert!(outcome(Checked::Skipped, Checked::Bytes).is_ok());
    assert!(outcome(Checked::Skipped, Checked::Skipped).is_err());
    assert!(outcome(Checked::Bytes, Checked::Failed(String::new())).is_err());
}
