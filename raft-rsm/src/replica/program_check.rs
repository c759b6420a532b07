//! Compares a starting program with the [`Baseline`] of its data. A node and a trial restore share this code.
//!
//! | check | where |
//! |---|---|
//! | the program reads the stored commands as they were written | [`ProgramCheck::begin`] |
//! | it reads the snapshot as it was written, skips no stored field, and gives the same responses again | `applier/replay.rs` |
//! | a node that was outvoted agrees with the majority again | `driver/duties/divergence.rs` |
//!
//! `driver/duties/recording.rs` keeps the baseline current.
//!
//! Invariant: a refusal changes no stored data, so the previous program can start again. A false refusal is an
//! outage, so a record is dropped if it may describe other entries than those in the log.

pub(crate) mod commands;

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use raft_core::{LogIndex, Restored};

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
pub(crate) const UNREPEATABLE: &str = "if the program is unchanged, its responses probably depend on a clock, or \
                                       list the items of a hash table, so start all nodes with \
                                       `--divergence-check-entries 0` (`Options::divergence_check_entries`) until \
                                       you have corrected that";

/// Judges the value of [`crate::Options::accept_change`]. The value is the hour of the refusal, because all nodes
/// know that number, however their logs and snapshots differ. A node uses each value only once.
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

    fn next_value(self, used: Option<Accepted>) -> u64 {
        self.hours_since_1970.max(used.map_or(0, |it| it.value).saturating_add(1))
    }

    fn valid_value(self, used: Option<Accepted>) -> Option<u64> {
        let unused = self.given.filter(|given| *given > used.map_or(0, |it| it.value));
        unused.filter(|given| given.abs_diff(self.next_value(used)) <= VALID_HOURS)
    }

    /// Returns for how long other nodes can still use the value of `accepted`, so that its rollout may be under way.
    fn time_left(self, accepted: Option<Accepted>) -> Duration {
        let value = accepted.filter(|it| it.agreed_at.is_none()).map(|it| it.value);
        let end = value.map_or(0, |value| value.saturating_add(VALID_HOURS + 1));
        // The limit matters only if the clock was set back.
        let hours = end.saturating_sub(self.hours_since_1970).min(2 * VALID_HOURS + 1);
        Duration::from_secs(hours * 3600)
    }

    /// Returns the advice that ends each refusal.
    pub(crate) fn advice(self, used: Option<Accepted>) -> String {
        format!(
            "only if both programs build the same state from the stored data, as with a reworded error, start all \
             nodes with the new program and {VARIABLE}={} (`Options::accept_change`)",
            self.next_value(used)
        )
    }
}

/// A program whose commands fit the baseline, and the checks that remain.
pub(crate) struct ProgramCheck {
    /// The records that apply to the stored data.
    pub(crate) baseline: Baseline,
    /// Whether the data had a baseline. If not, nothing shows that the node was never outvoted.
    pub(crate) was_found: bool,
    /// Whether the operator has accepted a change for this start.
    pub(crate) is_accepted: bool,
    /// For this time after the start, the node exchanges no checksums, because it has accepted a change.
    pub(crate) accepted_for: Duration,
    /// The commands of this program.
    pub(crate) commands: CommandShapes,
    /// A change of the commands that may explain a later error of decoding.
    pub(crate) command_change: Option<String>,
    /// The fields that the commands have lost, if any, and the last entry that may have values for them.
    pub(crate) dropped: Option<(DroppedFields, LogIndex)>,
    /// The result of [`Acceptance::advice`].
    pub(crate) how_to_accept: String,
}

impl ProgramCheck {
    /// The error says how this program would misread the stored commands.
    pub(crate) fn begin(
        found: Option<Baseline>,
        log: &Restored,
        commands: CommandShapes,
        acceptance: Acceptance,
    ) -> Result<ProgramCheck, String> {
        let was_found = found.is_some();
        let mut baseline = found.unwrap_or_default();
        drop_outdated(&mut baseline, log);
        let value = acceptance.valid_value(baseline.accepted);
        if let Some(value) = value {
            tracing::warn!(
                value,
                "accepting a change of the program without a check; the node compares no responses for about a day"
            );
            let accepted = Some(Accepted { value, agreed_at: None });
            baseline = Baseline { accepted, ..Baseline::default() };
        }
        baseline.incarnation = Some(log.incarnation);
        let how_to_accept = acceptance.advice(baseline.accepted);
        let changes = commands.changes_since(&baseline.commands);
        if let Some(place) = changes.misread {
            return Err(format!(
                "this program has changed the type of its commands: {place}; {GO_BACK}; {how_to_accept}"
            ));
        }
        if let Some(place) = changes.grown {
            tracing::warn!(
                %place,
                "the commands have grown without a new `StateMachine::version`, so a new command would stop the \
                 nodes that run the previous program; send none until all nodes are upgraded, or see docs/upgrades.md"
            );
        }
        Ok(ProgramCheck {
            accepted_for: acceptance.time_left(baseline.accepted),
            baseline,
            was_found,
            is_accepted: value.is_some(),
            commands,
            command_change: changes.other,
            dropped: Some((changes.dropped, log.terms.last().index))
                .filter(|(fields, _)| !fields.is_empty()),
            how_to_accept,
        })
    }

    /// Drops the records that [`crate::Options::divergence_check_entries`] switches off.
    pub(crate) fn ignore_responses(&mut self) {
        self.baseline.checksums.clear();
        self.baseline.outvoted = None;
    }

    /// Returns the checksums that the replay should reproduce.
    pub(crate) fn expected(&self) -> impl Iterator<Item = Recorded> {
        let is_repeatable = self.baseline.differing.is_empty();
        let checksums = self.baseline.checksums.iter();
        checksums.map(move |it| Recorded { is_confirmed: it.is_confirmed && is_repeatable, ..*it })
    }

    /// Returns the last index at which the replay can be refused.
    pub(crate) fn last_confirmed(&self) -> LogIndex {
        let confirmed = self.expected().filter(|it| it.is_confirmed);
        confirmed.map(|it| it.id.index).max().unwrap_or_default()
    }

    /// Raises the commit index, so that the node gets its state back and checks it without a leader. The recorded
    /// entries were applied, so they are committed, but the stored commit index can lag behind them.
    pub(crate) fn raise_commit(&self, log: &mut Restored) {
        let outvoted_at = self.baseline.outvoted.filter(|it| it.is_committed).and_then(|it| {
            // The node may have stopped before it wrote the end of its log. An earlier entry of the same term
            // also shows that the logs match (§5.3).
            let written = it.last.index.min(log.terms.last().index);
            (log.terms.term(written) == Some(it.last.term)).then_some(it.index.min(written))
        });
        let outvoted_at = outvoted_at.unwrap_or_default();
        let applied = self.expected().map(|it| it.id.index).max().unwrap_or_default();
        log.hard_state.commit = log.hard_state.commit.max(applied).max(outvoted_at);
    }
}

fn drop_outdated(baseline: &mut Baseline, log: &Restored) {
    let snapshot = log.snapshot.as_ref().map_or_default(|meta| meta.last);
    // A snapshot from a leader replaces a log that lacks the snapshot's last entry (§7).
    let keeps_log = log.terms.contains(snapshot);
    baseline.state.take_if(|(last, _)| *last != snapshot);
    let is_replayed = |it: &Recorded| it.id.index > snapshot.index && log.terms.contains(it.id);
    baseline.checksums.retain(|it| keeps_log && is_replayed(it));
    baseline.outvoted.take_if(|it| snapshot.index > it.last.index.max(it.index));
    if baseline.incarnation != Some(log.incarnation) {
        // The data was recovered. The operator has chosen this state, and the lost cluster may have used the term
        // of the recovery for other entries.
        baseline.outvoted = None;
        baseline.checksums.retain(|it| it.id.term < log.terms.last().term);
    }
}

#[cfg(test)]
mod tests;
