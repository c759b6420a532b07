//! A trial restore: rebuilds the state from stored data, without a node and without writing a file.
//!
//! The entries pass through an ordinary [`Applier`], so sessions, versions and the log time have the same
//! effects as in a node. A machine with a database must get no entry and no image, because its database may
//! be the one that a node uses.

mod checksum;

use std::any::Any;
use std::collections::VecDeque;
use std::future::ready;
use std::sync::Arc;

use raft_core::{Applies, Configuration, Entry, LogIndex, NodeId};

use self::checksum::ImageChecksum;
use super::{Applier, Shared};
use crate::codec::image::STUB_BYTES;
use crate::panics::catch;
use crate::replica::bookmark::read_state;
use crate::replica::intake::Intake;
use crate::replica::machine::Machine;
use crate::replica::metrics::Call;
use crate::replica::program_check::{Acceptance, Expected, ProgramCheck};
use crate::replica::tasks::Tasks;
use crate::runtime::ThreadRuntime;
use crate::storage::export::{Original, STEP_BYTES};
use crate::storage::{Inspection, MemoryStorage, StorageError, TrialReport};
use crate::sync::lock;
use crate::user_types::shape;
use crate::{Options, Quoted, StateMachine, versions, with_causes};

const HAS_DATABASE: &str = "a trial restore needs a state in memory, but this state is in a database, so it \
                            gets no checksum; to test the backup, restore it into a spare directory, and start \
                            a node there";

const NO_RECORD: &str = "this log has no record of results, so the trial does not fail for a changed `apply`; before an \
                         upgrade, compare the checksums of both programs: see docs/backups.md#compare-two-programs";

/// A state machine of any type, in its initial state.
pub(crate) struct Trial {
    machine: Box<dyn Machine>,
}

/// A state machine with the state of the stored data.
pub(crate) struct Tried {
    machine: Box<dyn Any>,
    pub(crate) report: TrialReport,
}

impl Inspection {
    /// Tries to restore this backup or data directory into `machine`, which must be in its initial state.
    /// Returns the machine, so that you can query it. The call blocks, and writes no file.
    ///
    /// [`Inspection::of`] checks only the bytes. This method shows whether your program can read them: the
    /// machine restores the snapshot, and applies all later entries, as it would after a real restore. It
    /// then takes a snapshot in memory and restores that too, because a restored node soon depends on its
    /// own snapshots. So the call needs memory for the image and for up to two copies of the state.
    ///
    /// The call also compares your program with the one that has written the data, as the start of a node does: see
    /// [`Options::accept_change`]. If the log has no record of results, the call logs a warning through
    /// `tracing`. To notice a change in such data, use [`Inspection::trial`].
    ///
    /// ```no_run
    /// # use raft_rsm::{StateMachine, storage::{Inspection, StorageError}};
    /// # fn check<Counter: StateMachine + Default>() -> Result<(), StorageError> {
    /// let counter = Inspection::of("/backups/monday".as_ref())?.try_restore(Counter::default())?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// The data is damaged, or comes from another service. Or the machine cannot read a snapshot
    /// or a command, would misread one, gives other results than the log has recorded, skips a stored key
    /// inside [`SelfDescribing`](crate::SelfDescribing), or panics.
    /// A machine with a [database](StateMachine::database) is refused, and its
    /// database is neither opened nor changed.
    pub fn try_restore<M: StateMachine>(&self, machine: M) -> Result<M, StorageError> {
        self.trial(machine).map(|(machine, _)| machine)
    }

    /// Like [`Inspection::try_restore`], but also returns a checksum of the restored state. Before an upgrade, call
    /// this method on one backup in the old and in the new program, and compare the reports. The trial applies only
    /// the entries after the backup's snapshot, so check that [`TrialReport::commands`] is not 0.
    ///
    /// ```no_run
    /// # use raft_rsm::{StateMachine, storage::{Inspection, StorageError}};
    /// # fn check<Counter: StateMachine + Default>() -> Result<(), StorageError> {
    /// let backup = Inspection::of("/backups/monday".as_ref())?;
    /// let (_, report) = backup.trial(Counter::default())?;
    /// assert!(report.commands > 0, "the backup has no command to replay");
    /// println!("entry {}, checksum {:016x}", report.index, report.checksum);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Those of [`Inspection::try_restore`]. So a machine with a database gets no checksum.
    pub fn trial<M: StateMachine>(&self, machine: M) -> Result<(M, TrialReport), StorageError> {
        let tried = self.restore_any(M::service_name(), Trial::of(Box::new(machine)))?;
        let machine = tried.machine.downcast().map_err(|_| StorageError::Stopped)?;
        Ok((*machine, tried.report))
    }

    fn restore_any(&self, name: Option<&str>, trial: Trial) -> Result<Tried, StorageError> {
        if let Some((label, own)) = self.group.as_ref().zip(name)
            && label.machine != own
        {
            let theirs = Quoted(&label.machine);
            let problem = format!("it holds the machine {theirs}, not {}", Quoted(own));
            return Err(StorageError::refused(&self.place(), problem));
        }
        self.check_service(name)?;
        trial.run(self)?.ok_or_else(|| StorageError::refused(&self.place(), HAS_DATABASE))
    }
}

impl Trial {
    pub(crate) fn of(machine: Box<dyn Machine>) -> Trial {
        Trial { machine }
    }

    /// Returns the machine with the state of `data`, or `None` if the machine has a database.
    pub(crate) fn run(mut self, data: &dyn Original) -> Result<Option<Tried>, StorageError> {
        if self.machine.commits() || self.machine.saved_bookmark().is_some() {
            return Ok(None);
        }
        let refused = |problem: &str| StorageError::refused(&data.place(), problem);
        let mut applier = Applier::without_node(self.machine);
        let (restored, skipped) = shape::skipped_keys(|| applier.try_data(data));
        let (is_accepted, snapshot_index) = restored?;
        if let Some(keys) = skipped.filter(|_| !is_accepted) {
            return Err(refused(&format!(
                "this program would lose stored values: {keys}; give a renamed field its stored name with \
                 `#[serde(rename)]`; {}",
                applier.how_to_accept()
            )));
        }
        let checksum = applier.try_next_snapshot().map_err(|problem| {
            refused(&format!(
                "this program can read it, but cannot restore its own snapshot of that state: {problem}; \
                 correct the program before a snapshot replaces the log"
            ))
        })?;
        let index = applier.applied.index;
        let report = TrialReport {
            index,
            checksum,
            entries: index.0.saturating_sub(snapshot_index.0),
            commands: lock(&applier.shared.metrics).timed(Call::Apply).latencies.count(),
            is_repeatable: applier.image_checksum() == Some(checksum),
        };
        Ok(Some(Tried { machine: applier.machine, report }))
    }
}

fn try_reading(read: impl FnOnce() -> std::io::Result<()>) -> Result<(), String> {
    catch("`StateMachine::restore`", read)?.map_err(|error| with_causes(&error))
}

impl Applier {
    fn without_node(machine: Box<dyn Machine>) -> Applier {
        let options = Options::new(NodeId(1));
        let intake = Arc::new(Intake::of(Arc::default(), &options));
        let shared = Shared {
            metrics: Arc::default(),
            queue: Arc::default(),
            storage: Arc::new(MemoryStorage::new(Configuration::default())),
            tasks: Tasks::new(intake, Arc::new(ThreadRuntime::new())),
        };
        let version = machine.version();
        Applier::new(machine, version, options.divergence_check_entries, shared)
    }

    /// Restores the snapshot, and applies the later entries. Returns whether a change is accepted, and the
    /// snapshot's last index.
    fn try_data(&mut self, data: &dyn Original) -> Result<(bool, LogIndex), StorageError> {
        let refused = |problem: &str| StorageError::refused(&data.place(), problem);
        let unreadable = |problem: String| {
            refused(&format!(
                "this program cannot restore it: {problem}; keep this data, and use a program that can read it"
            ))
        };
        let (owner, log) = data.log()?;
        if owner.identity.is_witness() {
            return Err(refused(crate::witness::HAS_NO_STATE));
        }
        if owner.lost.is_some() {
            return Err(refused("its repair is not complete; use the data of another node"));
        }
        let image = data.image()?;
        if image.as_ref().is_some_and(|it| it.len_bytes() == STUB_BYTES) {
            return Err(unreadable("its state is in a database, but the machine has none".into()));
        }
        let log =
            log.restored(owner.identity.incarnation, image.as_ref().map(|it| it.meta().clone()));
        let acceptance = Acceptance::new(None, self.shared.tasks.runtime.wall_time());
        let check =
            ProgramCheck::begin(data.baseline(), &log, self.machine.command_shapes(), acceptance)
                .map_err(|problem| refused(&problem))?;
        self.check_program(&check);
        let read = |first, last| ready(data.entries(first, last, STEP_BYTES));
        let expected =
            futures::FutureExt::now_or_never(Expected::of(&log, LogIndex::ZERO, acceptance, read))
                .ok_or(StorageError::Stopped)??;
        if expected.last_check.is_none() && check.confirmed.is_none() {
            tracing::warn!("{NO_RECORD}");
        }
        self.expect(None, expected);
        if let Some(image) = image {
            let last = image.meta().last;
            try_reading(|| self.read_image(image))
                .map_err(|problem| unreadable(format!("the snapshot up to {last}: {problem}")))?;
        }
        let snapshot_index = self.applied.index;
        // A snapshot from a leader replaces a log that lacks the snapshot's last entry (§7).
        let last = if log.terms.contains(self.applied) { log.terms.last() } else { self.applied };
        while self.applied.index < last.index {
            let entries = data.entries(self.applied.index.next(), last.index, STEP_BYTES)?;
            let entries = entries.filter(|entries| !entries.is_empty());
            let entries =
                entries.ok_or_else(|| refused("its log has changed; try a backup of it"))?;
            self.try_entries(entries).map_err(unreadable)?;
        }
        Ok((check.is_accepted, snapshot_index))
    }

    fn try_entries(&mut self, entries: Vec<Entry>) -> Result<(), String> {
        // No driver takes the reports, and they would keep all applied entries in memory.
        self.shared.queue = Arc::default();
        let applies =
            Applies { entries: entries.into(), configuration: self.configuration.clone() };
        match catch("the state machine", || self.apply(applies, VecDeque::new())) {
            Ok(applied) => applied.map(drop).map_err(|reason| reason.to_string()),
            Err(panic) => Err(format!("at entry {}, {panic}", self.applied.index.next())),
        }
    }

    /// Takes a snapshot in memory and restores it. Returns the checksum of the machine's part of the image.
    fn try_next_snapshot(&mut self) -> Result<u64, String> {
        self.replay = None;
        let mut image = Vec::new();
        let written =
            catch("`StateMachine::snapshot`", || self.freeze().write_to(&mut image, true))?;
        written.map_err(|error| with_causes(&error))?.map_err(|reason| reason.to_string())?;
        let (meta, _) = self.position();
        try_reading(|| self.read_state(meta, &mut image.as_slice()))?;
        // The head of the image depends on the responses, so the checksum leaves it out.
        let mut rest = image.as_slice();
        read_state(&mut rest, self.own_version).map_err(|error| with_causes(&error))?;
        let mut checksum = ImageChecksum::new();
        checksum.add(rest);
        Ok(checksum.0)
    }

    /// Returns the checksum of a new image of the machine, without keeping the image. `None` if the machine fails.
    fn image_checksum(&self) -> Option<u64> {
        let mut checksum = ImageChecksum::new();
        let write = || {
            let frozen = self.freeze();
            versions::write_in(frozen.header.version, || frozen.view.write_to(&mut checksum)).0
        };
        catch("`StateMachine::snapshot`", write).ok()?.ok()?;
        Some(checksum.0)
    }
}
