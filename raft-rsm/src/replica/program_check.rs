//! Compares a starting program with its data. A node and a trial restore share this code.
//!
//! | check | evidence | where |
//! |---|---|---|
//! | the program reads the stored commands as they were written | the [`Baseline`] | [`ProgramCheck::begin`] |
//! | it reads the snapshot as it was written, and skips no stored field | the image's header | `applier/replay.rs` |
//! | it gives the same results again | the last check in the log | `applier/checks.rs` |
//!
//! Invariant: a refusal changes no stored data, so the previous program can start again.

pub(crate) mod commands;
mod expected;

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use raft_core::{EntryId, LogIndex, Restored};

pub(crate) use self::expected::Expected;
use crate::storage::baseline::{Accepted, Baseline, Recorded};
use crate::user_types::shape::{CommandShapes, DroppedFields};

/// The environment variable for [`crate::Options::accept_change`].
const VARIABLE: &str = "RAFT_ACCEPT_CHANGE";

/// A value expires, because a node that needed no restart for one change would still use it for the next one.
const VALID_HOURS: u64 = 24;

/// The first advice after a refusal or a difference.
pub(crate) const GO_BACK: &str = "if you are upgrading, start the previous program on each node that has the new \
                                  one, and see docs/upgrades.md";

/// The advice for a difference that no change of the program explains.
pub(crate) const UNREPEATABLE: &str = "if the program is unchanged, its results probably depend on a clock, or \
                                       list the items of a hash table, so start all nodes with \
                                       `--divergence-check-entries 0` (`Options::divergence_check_entries`) until \
                                       you have corrected that";

/// Judges the value of [`crate::Options::accept_change`]. The value is the hour of the refusal, because all nodes
/// know that number, however their logs and snapshots differ. Each value serves only once.
#[derive(Copy, Clone, Debug)]
pub(crate) struct Acceptance {
    given: Option<u64>,
    hours_since_1970: u64,
}

impl Acceptance {
    pub(crate) fn new(option: Option<u64>, date: SystemTime) -> Acceptance {
        let given = option.or_else(|| std::env::var(VARIABLE).ok()?.trim().parse().ok());
        let since_1970 = date.duration_since(UNIX_EPOCH).unwrap_or_default();
        Acceptance { given, hours_since_1970: since_1970.as_secs() / 3600 }
    }

    /// `used` is the latest value that has served, or 0.
    fn next_value(self, used: u64) -> u64 {
        self.hours_since_1970.max(used.saturating_add(1))
    }

    /// Returns the given value unless it has expired. It may have served already.
    fn fresh_value(self, used: u64) -> Option<u64> {
        self.given.filter(|given| given.abs_diff(self.next_value(used)) <= VALID_HOURS)
    }

    fn unused_value(self, used: u64) -> Option<u64> {
        self.fresh_value(used).filter(|given| *given > used)
    }

    /// Returns the date from which no node takes `value`, as the time since 1970.
    pub(crate) fn expiry_of(value: u64) -> Duration {
        Duration::from_secs(value.saturating_add(VALID_HOURS + 1).saturating_mul(3600))
    }

    /// Returns the advice that ends each refusal.
    pub(crate) fn advice(self, used: u64) -> String {
        format!(
            "only if both programs build the same state from the stored data, as with a reworded error, start all \
             nodes with the new program and {VARIABLE}={} (`Options::accept_change`)",
            self.next_value(used)
        )
    }
}

/// A program whose commands fit the baseline, and the checks that remain.
pub(crate) struct ProgramCheck {
    /// The baseline to store once this program has applied the log.
    pub(crate) baseline: Baseline,
    /// Whether the operator has accepted a change for this start.
    pub(crate) is_accepted: bool,
    /// The last checksum that all voters have confirmed before version 5 of the library, if the replay reaches it.
    pub(crate) confirmed: Option<Recorded>,
    /// A change of the commands that may explain a later error of decoding.
    pub(crate) command_change: Option<String>,
    /// The fields that the commands have lost, if any, and the last entry that may have values for them.
    pub(crate) dropped: Option<(DroppedFields, LogIndex)>,
}

impl ProgramCheck {
    /// The error says how this program would misread the stored commands.
    pub(crate) fn begin(
        found: Option<Baseline>,
        log: &Restored,
        commands: CommandShapes,
        acceptance: Acceptance,
    ) -> Result<ProgramCheck, String> {
        let mut found = found.unwrap_or_default();
        let used = found.accepted.map_or(0, |it| it.value);
        let value = acceptance.unused_value(used);
        if let Some(value) = value {
            tracing::warn!(value, "accepting a change of the program without a check");
            found = Baseline { accepted: Some(Accepted::new(value)), ..Baseline::default() };
        }
        let changes = commands.changes_since(&found.commands);
        if let Some(place) = changes.misread {
            let accept = acceptance.advice(used);
            return Err(format!(
                "this program has changed the type of its commands: {place}; {GO_BACK}; {accept}"
            ));
        }
        if let Some(place) = changes.grown {
            tracing::warn!(
                %place,
                "the commands have grown without a new `StateMachine::version`, so a new command would stop the \
                 nodes that run the previous program; send none until all nodes are upgraded, or see docs/upgrades.md"
            );
        }
        let snapshot = log.snapshot.as_ref().map_or_default(|meta| meta.last);
        // A later snapshot has come from a leader, and an operator has chosen a recovered state.
        if let Some((index, _, _, last, _)) = found.outvoted
            && snapshot.index <= last.index.max(index)
            && found.incarnation == Some(log.incarnation)
        {
            return Err(format!(
                "this node was outvoted at entry {index} under an earlier release of the library; run that release \
                 until `status --check` passes, or let this node join with an empty disk"
            ));
        }
        let confirmed = last_confirmed(&found, log, snapshot);
        Ok(ProgramCheck {
            is_accepted: value.is_some(),
            confirmed,
            baseline: Baseline {
                incarnation: Some(log.incarnation),
                accepted: found.accepted,
                commands,
                state: found.state.filter(|(last, _)| *last == snapshot),
                // No record in the log covers the responses before version 5.
                checksums: Vec::from_iter(confirmed),
                ..Baseline::default()
            },
            command_change: changes.other,
            dropped: Some((changes.dropped, log.terms.last().index))
                .filter(|(fields, _)| !fields.is_empty()),
        })
    }
}

/// A false refusal is an outage, so a checksum does not count if it may describe other entries than those in the log.
fn last_confirmed(found: &Baseline, log: &Restored, snapshot: EntryId) -> Option<Recorded> {
    // After a recovery, the lost cluster may have used the term of that recovery for other entries.
    let is_recovered = found.incarnation != Some(log.incarnation);
    let is_replayed = |id: EntryId| {
        id.index > snapshot.index
            && log.terms.contains(id)
            && (!is_recovered || id.term < log.terms.last().term)
    };
    // A snapshot from a leader replaces a log that lacks the snapshot's last entry (§7).
    let counts = found.differing.is_empty() && log.terms.contains(snapshot);
    found.checksums.iter().copied().rfind(|it| counts && it.is_confirmed && is_replayed(it.id))
}

#[cfg(test)]
mod tests;
