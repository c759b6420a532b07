//! The leader tries the migrations of a database on its own data, before it puts their version in force.
//!
//! Invariant: each member runs the migrations that have passed the trial, on the data of the trial. Otherwise a
//! migration could still fail, which stops all nodes. So the leader adds no command to its log between the trial
//! and the entry that activates the version.

use raft_core::Term;

use crate::codec::peer_message::SupportedVersions;
use crate::deduplication::nanos;
use crate::quoted::escaped;
use crate::replica::applier::Work;
use crate::replica::driver::state::{Action, State};
use crate::status::{MigrationTrial, Status};
use crate::versions::Rules;

/// The trial that is under way at this node, or that has failed here. Usually there is none.
#[derive(Default)]
pub(super) struct Trial(Option<Box<Begun>>);

struct Begun {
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

impl Trial {
    fn stage(&self) -> Option<&Stage> {
        self.0.as_ref().map(|trial| &trial.stage)
    }

    /// Returns whether a trial has begun, and has neither failed nor led to an entry yet.
    pub(super) fn is_under_way(&self) -> bool {
        self.0.is_some() && !self.has_failed()
    }

    /// Returns whether the applier is running the migrations.
    pub(super) fn is_running(&self) -> bool {
        matches!(self.stage(), Some(Stage::Running))
    }

    pub(super) fn has_failed(&self) -> bool {
        self.failure().is_some()
    }

    fn failure(&self) -> Option<&str> {
        match self.stage()? {
            Stage::Failed(problem) => Some(problem),
            Stage::Waiting | Stage::Running | Stage::Passed => None,
        }
    }

    /// Begins or continues the trial for `target`. Returns whether these versions may come into force.
    pub(super) fn passes(&mut self, target: SupportedVersions, state: &mut State) -> bool {
        let term = state.node.term();
        let time = state.log_time();
        let begin = || Box::new(Begun { term, target, stage: Stage::Waiting });
        let trial = self.0.get_or_insert_with(begin);
        if trial.stage == Stage::Waiting && state.applied >= state.node.last().index {
            trial.stage = Stage::Running;
            let version = target.machine;
            let rules = Rules {
                library: state.in_force.library.max(target.offered_library()),
                date_offset: nanos(state.date.latest().unwrap_or_default())
                    .wrapping_sub(nanos(time)),
            };
            tracing::info!(node = %state.node.id(), version, "trying the migration; requests wait meanwhile");
            state.actions.push(Action::Queue(Box::new(Work::TryMigrations {
                version,
                time,
                rules,
            })));
        }
        trial.stage == Stage::Passed
    }

    pub(super) fn end(&mut self, result: Result<(), String>, state: &State) {
        let Some(trial) = &mut self.0 else { return };
        let result = result.map_err(|problem| escaped(&problem));
        if let Err(problem) = &result {
            tracing::error!(
                node = %state.node.id(), version = trial.target.machine, %problem,
                "the trial of a migration has failed, so its version does not come into force; roll out a \
                 corrected program, or mend the data and restart this node"
            );
        }
        trial.stage = result.map_or_else(Stage::Failed, |()| Stage::Passed);
    }

    /// Forgets a trial that no longer matters. `target` holds the versions that this leader wants to activate.
    pub(super) fn keep_only_for(&mut self, target: Option<SupportedVersions>, state: &State) {
        self.0.take_if(|trial| match trial.stage {
            Stage::Waiting | Stage::Passed => {
                trial.term != state.node.term() || Some(trial.target) != target
            }
            // The applier's report must not count for a later trial.
            Stage::Running => false,
            Stage::Failed(_) => trial.target.machine <= state.in_force.machine,
        });
    }

    pub(super) fn publish(&self, status: &mut Status) {
        let own = self.0.as_ref().map(|trial| (trial.target.machine, self.failure()));
        if own != status.migration_trial.as_ref().map(|it| (it.version, it.failure.as_deref())) {
            status.migration_trial = own.map(|(version, failure)| {
                Box::new(MigrationTrial { version, failure: failure.map(str::to_owned) })
            });
        }
    }
}
