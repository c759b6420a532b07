//! The leader tries the migrations of a database on its own data, before it puts their version in force.
//!
//! Invariant: each member runs the migrations that have passed the trial, on the data of the trial. Otherwise a
//! migration could still fail, which stops all nodes. So the leader adds no command to its log between the trial
//! and the entry that activates the version. It also waits until all members have its own migrations. Suppose
//! that an operator rolls out a corrected migration, and the first corrected node becomes the leader. Its trial
//! would pass, although the other nodes still have the faulty migration.
//!
//! After a failed trial, the node offers no new version until it restarts. So no later leader repeats the trial.

use raft_core::Term;

use super::peer_message::SupportedVersions;
use super::state::{Action, State};
use crate::deduplication::nanos;
use crate::replica::applier::Work;
use crate::status::{MigrationTrial, Status};
use crate::versions::{FIRST, Rules};

pub(super) struct Trial {
    /// The term in which this node has begun the trial.
    term: Term,
    /// The versions that are to come into force.
    target: SupportedVersions,
    stage: Stage,
}

#[derive(PartialEq)]
enum Stage {
    /// The machine has yet to apply the commands in the log.
    Waiting,
    Running,
    Passed,
    Failed(String),
}

impl State {
    /// Returns whether this leader holds its commands for a trial.
    pub(super) fn tries_migrations(&self) -> bool {
        self.trial.as_ref().is_some_and(|it| !matches!(it.stage, Stage::Failed(_))) && self.leads()
    }

    pub(super) fn trial_failure(&self) -> Option<&str> {
        match &self.trial.as_ref()?.stage {
            Stage::Failed(problem) => Some(problem),
            Stage::Waiting | Stage::Running | Stage::Passed => None,
        }
    }

    /// Returns whether this node offers no new version. That includes a former leader whose trial still runs, because
    /// an endless migration would otherwise block the machine of one leader after the other.
    pub(super) fn trial_withholds_versions(&self) -> bool {
        self.trial.as_ref().is_some_and(|trial| match trial.stage {
            Stage::Waiting | Stage::Passed => false,
            Stage::Running => !self.leads(),
            Stage::Failed(_) => true,
        })
    }

    fn needs_trial(&self, version: u32) -> bool {
        self.migrations.is_some() && version > self.active_version.max(FIRST)
    }

    /// Returns the part of a member's offer for which a trial at this node is evidence.
    pub(super) fn covered_by_trial(&self, offer: SupportedVersions) -> SupportedVersions {
        let differs = offer.migrations.is_some() && offer.migrations != self.migrations;
        match differs && self.needs_trial(offer.machine.min(self.own_version)) {
            true => offer.held_at(self.active_version),
            false => offer,
        }
    }

    /// Begins or continues the trial for `target`. Returns whether these versions may come into force.
    pub(super) fn passes_trial(&mut self, target: SupportedVersions) -> bool {
        if !self.needs_trial(target.machine) {
            return true;
        }
        let term = self.node.term();
        let time = self.log_time();
        let begin = || Box::new(Trial { term, target, stage: Stage::Waiting });
        let trial = self.trial.get_or_insert_with(begin);
        if trial.stage == Stage::Waiting && self.applied >= self.node.last().index {
            trial.stage = Stage::Running;
            let version = target.machine;
            let rules = Rules {
                library: self.library_version.max(target.offered_library()),
                date_offset: nanos(self.date.latest().unwrap_or_default())
                    .wrapping_sub(nanos(time)),
            };
            tracing::info!(node = %self.node.id(), version, "trying the migration; requests wait meanwhile");
            self.actions.push(Action::Queue(Box::new(Work::TryMigrations {
                version,
                time,
                rules,
            })));
        }
        trial.stage == Stage::Passed
    }

    pub(super) fn end_trial(&mut self, result: Result<(), String>) {
        let Some(trial) = &mut self.trial else { return };
        if let Err(problem) = &result {
            tracing::error!(
                node = %self.node.id(), version = trial.target.machine, problem,
                "the trial of a migration has failed, so its version does not come into force; roll out a \
                 corrected program, or mend the data and restart this node"
            );
        }
        trial.stage = result.map_or_else(Stage::Failed, |()| Stage::Passed);
    }

    /// Forgets a trial that no longer matters. `target` holds the versions that this leader wants to activate.
    pub(super) fn forget_other_trial(&mut self, target: Option<SupportedVersions>) {
        self.trial.take_if(|trial| match trial.stage {
            Stage::Waiting | Stage::Passed => {
                trial.term != self.node.term() || Some(trial.target) != target
            }
            // The applier's report must not count for a later trial.
            Stage::Running => false,
            Stage::Failed(_) => trial.target.machine <= self.active_version,
        });
    }

    pub(super) fn publish_trial(&self, status: &mut Status) {
        let own = self.trial.as_ref().map(|trial| (trial.target.machine, self.trial_failure()));
        if own != status.migration_trial.as_ref().map(|it| (it.version, it.failure.as_deref())) {
            status.migration_trial = own.map(|(version, failure)| {
                Box::new(MigrationTrial { version, failure: failure.map(str::to_owned) })
            });
        }
    }
}
