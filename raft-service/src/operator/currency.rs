//! Decides whether a backup is current: it must have the entries that were committed when the command began.
//!
//! A backup that no leader confirms fails the command, because a script would otherwise go on, and delete better backups. The
//! files stay, because they may be all that is left. A follower always lags a little, so the command first waits
//! for a source that runs.

use std::time::{Duration, Instant};

use raft_rsm::host::{GroupId, GroupStatus};
use raft_rsm::raft_core::{EntryId, Term};
use raft_rsm::{LogIndex, NodeId, Status};
use serde_json::{Value, json};

use super::Client;
use crate::failure::Failure;
use crate::output::print_line;
use crate::stdio::tell;

/// The command stops waiting for a source that makes no progress for this long.
const STALL_MAX: Duration = Duration::from_secs(10);
const WAIT_MAX: Duration = Duration::from_mins(10);
const ASK_AGAIN: Duration = Duration::from_millis(20);

/// How far a replica has come.
#[derive(Copy, Clone, Debug, Default)]
pub(crate) struct Reached {
    commit: LogIndex,
    /// The term of the last entry. Even a long log is outdated if its last term is older, because a later leader
    /// may have replaced its last entries.
    term: Term,
}

impl Reached {
    pub(crate) fn by_node(status: &Status) -> Reached {
        Reached { commit: status.commit, term: status.last.term }
    }

    pub(crate) fn by_replica(status: &GroupStatus) -> Reached {
        Reached { commit: status.commit.min(status.last.index), term: status.last.term }
    }

    pub(crate) fn furthest(self, other: Reached) -> Reached {
        Reached { commit: self.commit.max(other.commit), term: self.term.max(other.term) }
    }

    pub(crate) fn is_beyond(self, last: EntryId) -> bool {
        self.commit > last.index || self.term > last.term
    }

    /// Describes a backup that ends at `last`, if `who` has come further.
    pub(crate) fn lack(self, last: EntryId, who: &str) -> Option<String> {
        let Reached { commit, term } = self;
        self.is_beyond(last).then(|| {
            format!(
                "the backup is outdated: it ends with entry {} of term {}, but {who} has reached entry {commit} in term {term}",
                last.index, last.term
            )
        })
    }

    /// Waits until the disk of `node` has come this far, or until the node no longer makes progress.
    pub(crate) async fn await_at(self, client: &Client, node: NodeId) {
        let began_at = Instant::now();
        let mut moved_at = began_at;
        let mut progress = None;
        // The end of the node's log, once that has come far enough.
        let mut goal = None;
        while moved_at.elapsed() < STALL_MAX && began_at.elapsed() < WAIT_MAX {
            let Ok(Ok(status)) = tokio::time::timeout(STALL_MAX, client.status(node)).await else {
                return;
            };
            let last = status.last.index;
            goal = (!self.is_beyond(status.last)).then(|| goal.map_or(last, |it| last.min(it)));
            if !status.running || goal.is_some_and(|it| it <= status.durable) {
                return;
            }
            let own = status.catching_up.iter().find(|it| it.id == node);
            let latest = Some((status.durable, own.and_then(|it| it.snapshot_received_bytes)));
            if std::mem::replace(&mut progress, latest) != latest {
                moved_at = Instant::now();
            }
            tokio::time::sleep(ASK_AGAIN).await;
        }
    }
}

/// Only a leader can confirm a backup. So if a majority answers, a backup waits this long for the end of an election.
pub(crate) const ELECTION_WAIT: Duration = Duration::from_secs(10);

pub(crate) fn no_leader(group: GroupId) -> String {
    format!("the backup may be outdated, because no leader of group {group} answers")
}

/// The warnings and the error about a complete backup.
#[derive(Default)]
pub(crate) struct Remarks {
    pub(crate) warnings: Vec<String>,
    /// Why the backup is outdated or may be, and what to do.
    pub(crate) outdated: Option<String>,
}

impl Remarks {
    /// Prints the result as `text` or as `summary`, and fails if the backup is outdated.
    pub(crate) fn print(
        self,
        text: &str,
        mut summary: Value,
        as_json: bool,
    ) -> Result<(), Failure> {
        let Remarks { mut warnings, outdated } = self;
        warnings.iter().for_each(|warning| tell(&format!("warning: {warning}")));
        let failure =
            outdated.as_ref().map(|it| Failure::refused(format!("{it}; the files are kept")));
        if let (Value::Object(all), Some(Value::Object(error))) =
            (&mut summary, failure.as_ref().map(Failure::to_json))
        {
            all.extend(error);
        }
        warnings.extend(outdated);
        summary["warnings"] = json!(warnings);
        print_line(&if as_json { summary.to_string() } else { text.to_owned() })?;
        failure.map_or(Ok(()), Err)
    }
}
