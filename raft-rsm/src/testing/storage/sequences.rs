//! Runs random steps on a storage and on the model, with crashes and errors of the disk.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io::SeekFrom;
use std::sync::Arc;

use bytes::Bytes;
use futures::executor::block_on;
use raft_core::{Entry, SnapshotMeta, Write};

use super::faults::{Crash, Fault};
use super::model::{Mismatch, Model, failed, same};
use super::steps::{Draw, KINDS, Kind, Step, configuration};
use super::under_test::IDENTITY;
use super::{StorageUnderTest, factory, faults_of, load, nothing};
use crate::Storage;
use crate::runtime::random::hash;
use crate::storage::{SnapshotReader, SnapshotWriter, StorageError, check_write};
use crate::testing::rules::{broken, not_checked};

const CONTENTS: &str = "`Storage::load`, `read` and `open_snapshot`: return the stored state, as each \
                        `Write` and each finished snapshot has changed it.";
const READ: &str = "`Storage::read`: reads consecutive entries from `first` up to `last`, within \
                    `bytes_max`. Returns `None` if the log does not hold the entry at `first`.";
const READ_IS_DURABLE: &str = "`Storage::read`: sees the durable state, so it returns no entry that a \
                               crash can undo, even after a failed write.";
const READER: &str = "`Storage::open_snapshot`: each reader has its own position, and keeps working \
                      after a newer snapshot has replaced its snapshot.";
const WRITE_IS_DURABLE: &str = "`Storage::write`: returns when the change is durable.";
const WRITE_IS_ATOMIC: &str = "`Storage::write`: carries out one change atomically. After a crash, the \
                               disk must have either the whole change or nothing of it.";
const SNAPSHOT_IS_DURABLE: &str = "`SnapshotWriter::finish`: makes the snapshot durable.";
const SNAPSHOT_IS_ATOMIC: &str = "`SnapshotWriter::finish`: after a crash, the storage must have a \
                                  complete snapshot: either the previous one or the new one.";
const LOAD_IS_DURABLE: &str = "`Storage::load`: the returned state must be durable. A killed process \
                               can leave unsynced data, so sync the files and their folder when you \
                               open them.";
const REFUSAL: &str = "`Storage::write`: a write that breaks a rule of `check_write` is an error \
                       (`StorageError::Inconsistent`). Nothing of the write is stored.";
const STOP: &str = "`Storage::write`: after any error, every later write is refused \
                    (`StorageError::Stopped`).";
pub(super) const ERRORS: &str = "`Storage`: if the disk reports an error, a call must fail, or still give the right \
                      result. It must not treat data that it cannot read as missing.";

const NEEDS_DISK: &str = "write the storage on `FileSystem`, and test it with \
                          `raft_sim::disk::Disk::under_test`";

/// The number of steps in one sequence.
const STEPS: usize = 72;
/// The number of events that the message of a failure lists.
const SHOWN_EVENTS_MAX: usize = 12;

pub(super) fn random_changes_are_there_after_a_crash(under_test: &mut dyn StorageUnderTest) {
    if !run(under_test, 6, &[]) {
        let what =
            "whether the storage syncs its data, unless the test's `crash` loses unsynced data";
        not_checked(what, NEEDS_DISK);
    }
}

pub(super) fn a_crash_within_a_change_leaves_all_or_nothing(under_test: &mut dyn StorageUnderTest) {
    let faults = &[Crash::Kill, Crash::PowerFailure].map(Fault::Crash);
    if faults_of(under_test).is_none() || !run(under_test, 24, faults) {
        not_checked("a power failure or a kill inside a write, a snapshot or a start", NEEDS_DISK);
    }
}

pub(super) fn an_error_of_the_disk_is_not_hidden(under_test: &mut dyn StorageUnderTest) {
    let faults = &[Fault::WriteError, Fault::WriteError, Fault::ReadError];
    if faults_of(under_test).is_none() || !run(under_test, 18, faults) {
        not_checked("errors of the disk", NEEDS_DISK);
    } else if let Some(under_test) = under_test.as_factory() {
        factory::fail_each_read(under_test);
    }
}

/// Runs each sequence on a new storage. If the storage has no files on a simulated disk, runs only the first
/// sequence, and returns false.
fn run(under_test: &mut dyn StorageUnderTest, sequences: u64, faults: &[Fault]) -> bool {
    let seed = under_test.as_factory().map_or(0, |factory| factory.seed);
    let mut operations = BTreeMap::new();
    let sequences_max = under_test.as_factory().and_then(|factory| factory.sequences_max);
    for number in 0..sequences.min(sequences_max.unwrap_or(sequences)) {
        let storage = under_test.create(configuration(number));
        let sequence = Sequence {
            name: format!("seed {seed}, sequence {number}"),
            draw: Draw::new(hash([seed, number, faults.len() as u64])),
            model: Model::new(load(&*storage).incarnation, configuration(number)),
            open: Open { writer: None, reader: None, storage: Some(storage) },
            under_test,
            faults,
            operations: &mut operations,
            events: Vec::new(),
        };
        sequence.run(number == 0);
        let simulated = under_test.as_factory().filter(|factory| factory.process.faults.is_some());
        if simulated.is_none_or(|factory| factory.files().is_empty()) {
            return false;
        }
    }
    true
}

/// Work that a fault can interrupt.
#[derive(Copy, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Work {
    Step(Kind),
    Open,
    Compare,
}

struct Sequence<'t> {
    name: String,
    under_test: &'t mut dyn StorageUnderTest,
    faults: &'t [Fault],
    /// How many operations the fault could have hit when this work last ran to its end.
    operations: &'t mut BTreeMap<(Work, Fault), u64>,
    draw: Draw,
    model: Model,
    open: Open,
    events: Vec<String>,
}

/// The values that a crash drops. The writer and the reader stay open during other steps.
#[derive(Default)]
struct Open {
    writer: Option<(Box<dyn SnapshotWriter>, SnapshotMeta, Bytes)>,
    /// A reader, and the bytes after its position.
    reader: Option<(Box<dyn SnapshotReader>, Bytes)>,
    storage: Option<Arc<dyn Storage>>,
}

impl Sequence<'_> {
    /// The first sequence begins with a crash after each kind of step.
    fn run(mut self, is_first: bool) {
        let steps_per_crash = if is_first { 6 } else { self.draw.choose(&[2, 4, 16]) };
        for number in 0..STEPS {
            match KINDS.get(number).filter(|_| is_first) {
                Some(kind) => self.step(*kind, true),
                None => {
                    let crashes = self.draw.one_in(steps_per_crash) || number == STEPS - 1;
                    self.step(self.draw.choose(&KINDS), crashes);
                }
            }
        }
    }

    fn step(&mut self, wanted: Kind, crashes: bool) {
        let (kind, step) = self.draw.step(&self.model, wanted);
        self.events.push(step.to_string());
        let mut after = self.model.clone();
        let (durable, atomic) = match &step {
            Step::WrongWrite(write) => return self.expect_refusal(write),
            Step::Write(write) => {
                after.write(write);
                (WRITE_IS_DURABLE, WRITE_IS_ATOMIC)
            }
            Step::Snapshot(meta, image) => {
                after.finish_snapshot(meta, image);
                (SNAPSHOT_IS_DURABLE, SNAPSHOT_IS_ATOMIC)
            }
            Step::BeginSnapshot(..) => (SNAPSHOT_IS_ATOMIC, SNAPSHOT_IS_ATOMIC),
        };
        match self.with_fault(Work::Step(kind), 2, |sequence| sequence.carry_out(&step)) {
            (Err(error), None) => self.fail(CONTENTS, error),
            (Err(_), Some(fault)) => self.recover(&step, fault, after, atomic),
            (Ok(()), fault) => {
                self.model = after;
                if crashes || fault.is_some() {
                    self.restart(Crash::PowerFailure, None, durable);
                }
            }
        }
        // A storage must also work if nothing is read between two writes.
        if self.draw.one_in(2) {
            self.use_open_snapshots();
            self.compare();
        }
    }

    fn carry_out(&mut self, step: &Step) -> Result<(), Mismatch> {
        match step {
            Step::Write(write) | Step::WrongWrite(write) => {
                block_on(self.storage().write(write.clone())).map_err(failed("write"))
            }
            Step::Snapshot(meta, image) => {
                self.begin(meta, image)?.finish().map_err(failed("finish"))
            }
            Step::BeginSnapshot(meta, image) => {
                self.open.writer = Some((self.begin(meta, image)?, meta.clone(), image.clone()));
                Ok(())
            }
        }
    }

    fn begin(
        &self,
        meta: &SnapshotMeta,
        image: &[u8],
    ) -> Result<Box<dyn SnapshotWriter>, Mismatch> {
        let writer = self.storage().create_snapshot(meta.clone());
        let mut writer = writer.map_err(failed("create_snapshot"))?;
        let (front, back) = image.split_at(self.draw.below(image.len() + 1));
        for piece in [front, back] {
            writer.write_all(piece).map_err(failed("SnapshotWriter::write"))?;
            if self.draw.one_in(4) {
                writer.flush().map_err(failed("SnapshotWriter::flush"))?;
            }
        }
        Ok(writer)
    }

    /// Runs `run`, and plans a fault in one of `cases` calls. Returns the fault if it has happened.
    fn with_fault<T>(
        &mut self,
        work: Work,
        cases: usize,
        run: impl FnOnce(&mut Self) -> Result<T, Mismatch>,
    ) -> (Result<T, Mismatch>, Option<Fault>) {
        let Some(disk) = faults_of(self.under_test).filter(|_| !self.faults.is_empty()) else {
            return (run(self), None);
        };
        let fault = self.draw.choose(self.faults);
        let usual = self.operations.get(&(work, fault)).map_or(0, |count| count.saturating_sub(1));
        // Some calls need more operations than the previous one, for example to begin a new file.
        let after = self.draw.within(0..=usual + self.draw.choose(&[0, 0, 0, 6]));
        // The last operation is usually the sync on which everything depends.
        let after = if self.draw.one_in(4) { usual } else { after };
        disk.plan(self.draw.one_in(cases).then_some((fault, after)));
        let result = run(self);
        let outcome = disk.plan(None);
        let Some(operation) = outcome.hit else {
            let count = if fault == Fault::ReadError { outcome.reads } else { outcome.changes };
            self.operations.insert((work, fault), count);
            return (result, None);
        };
        let what =
            if matches!(fault, Fault::Crash(_)) { "the process ends" } else { "the disk fails" };
        let hidden = if result.is_ok() { ", but the storage reports success" } else { "" };
        self.events.push(format!("  {what} in {operation}{hidden}"));
        (result, Some(fault))
    }

    fn expect_refusal(&mut self, write: &Write) {
        let reason = check_write(&self.model.restored(), write).expect_err("the write is wrong");
        match block_on(self.storage().write(write.clone())) {
            Err(StorageError::Inconsistent { .. }) => self.expect_stop(),
            other => self.fail(REFUSAL, format!("`write` returns {other:?}, although {reason}")),
        }
        self.restart(Crash::Kill, None, REFUSAL);
    }

    fn expect_stop(&self) {
        let write = Write { hard_state: Some(self.model.hard_state), ..nothing() };
        for _ in 0..2 {
            match block_on(self.storage().write(write.clone())) {
                Err(StorageError::Stopped) => {}
                other => self.fail(STOP, format!("a later `write` returns {other:?}")),
            }
        }
    }

    /// Restarts after `step` has failed. `after` is the model with this step.
    fn recover(&mut self, step: &Step, fault: Fault, after: Model, rule: &str) {
        let mut visible = None;
        if let Step::Write(write) = step {
            visible = write.entries.first().filter(|entry| self.is_readable(entry));
            if !matches!(fault, Fault::Crash(_)) {
                self.expect_stop();
            }
        }
        // A kill never follows an error. After a failed sync, the disk shows data that never becomes durable,
        // and the next process cannot know that.
        if fault == Fault::Crash(Crash::Kill) {
            self.restart(Crash::Kill, Some(after), rule);
            if !self.draw.one_in(3) {
                self.restart(Crash::PowerFailure, None, LOAD_IS_DURABLE);
            }
        } else {
            self.restart(Crash::PowerFailure, Some(after), rule);
        }
        if let Some(entry) = visible.filter(|entry| !self.model.entries.contains(entry)) {
            let found = format!("`read` returned entry {} of the failed write", entry.id);
            self.fail(READ_IS_DURABLE, found);
        }
    }

    fn is_readable(&self, entry: &Entry) -> bool {
        let found = block_on(self.storage().read(entry.id.index, entry.id.index, usize::MAX));
        found.is_ok_and(|found| found.is_some_and(|found| found.contains(entry)))
    }

    /// Crashes, and opens the storage again. It must then equal the model, or else `alternative`.
    fn restart(&mut self, mut crash: Crash, alternative: Option<Model>, mut rule: &str) {
        loop {
            let open = std::mem::take(&mut self.open);
            let event = match (faults_of(self.under_test), crash) {
                (None, _) => "crash, and restart",
                (Some(_), Crash::Kill) => "kill, and restart",
                (Some(_), Crash::PowerFailure) => "power failure, and restart",
            };
            self.events.push(event.to_owned());
            match self.under_test.as_factory() {
                Some(factory) => factory.restart(crash, open),
                None => drop(open),
            }
            match self.with_fault(Work::Open, 4, |sequence| sequence.open(alternative.as_ref())) {
                (Ok(()), None) => break,
                (Err(found), None) => self.fail(rule, found),
                (_, Some(Fault::Crash(_))) => {}
                (Err(Mismatch::WrongResult(found)), Some(_)) => self.fail(ERRORS, found),
                (Ok(()) | Err(Mismatch::Error(_)), Some(_)) => rule = ERRORS,
            }
            crash = Crash::PowerFailure;
        }
        match self.either(alternative.as_ref(), |model| model.compare(self.storage())) {
            Ok(model) => self.model = model.clone(),
            Err(found) => self.fail(rule, found),
        }
    }

    fn open(&mut self, alternative: Option<&Model>) -> Result<(), Mismatch> {
        self.open.storage = match self.under_test.as_factory() {
            Some(factory) => {
                let opened = factory.open(IDENTITY.node).map_err(failed("StorageFactory::open"))?;
                let (identity, storage) = opened.unzip();
                same("the result of `StorageFactory::open`", &identity, &Some(IDENTITY))?;
                storage
            }
            None => Some(self.under_test.crash()),
        };
        let loaded = block_on(self.storage().load()).map_err(failed("load"))?;
        self.either(alternative, |model| model.compare_loaded(&loaded)).map(drop)
    }

    /// Returns the model or its alternative, whichever `compare` accepts.
    fn either<'m>(
        &'m self,
        alternative: Option<&'m Model>,
        compare: impl Fn(&Model) -> Result<(), Mismatch>,
    ) -> Result<&'m Model, Mismatch> {
        let Err(without) = compare(&self.model) else { return Ok(&self.model) };
        let Some(alternative) = alternative else { return Err(without) };
        compare(alternative).map(|()| alternative).map_err(|with| {
            Mismatch::WrongResult(format!(
                "neither the state before the interrupted change ({without}), nor the state after it ({with})"
            ))
        })
    }

    fn compare(&mut self) {
        let Model { start, entries, .. } = &self.model;
        let end = self.model.last().index.0 + 1;
        let inside = self.draw.within(start.last.index.0..=end);
        for first in [inside, self.draw.choose(&[start.last.index.0, end])] {
            let wanted = entries.iter().skip_while(|entry| entry.id.index.0 < first);
            let bytes: usize = wanted.take(self.draw.below(4)).map(Entry::cost_bytes).sum();
            let bytes_max = self.draw.choose(&[bytes.saturating_sub(1), bytes, usize::MAX]);
            let last = first + self.draw.within(0..=6);
            if let Err(found) = self.model.compare_read(self.storage(), first, last, bytes_max) {
                self.fail(READ, found);
            }
        }
        match self.with_fault(Work::Compare, 2, |it| it.model.compare(it.storage())) {
            (Ok(()), None) => {}
            (Err(found), None) => self.fail(CONTENTS, found),
            (Err(Mismatch::WrongResult(found)), Some(_)) => self.fail(ERRORS, found),
            (Ok(()) | Err(Mismatch::Error(_)), Some(_)) => {
                self.restart(Crash::PowerFailure, None, ERRORS)
            }
        }
    }

    fn use_open_snapshots(&mut self) {
        if let Some((writer, meta, image)) = self.open.writer.take_if(|_| self.draw.one_in(3)) {
            self.events.push(format!("`finish` of the snapshot at {}", meta.last));
            if let Err(found) = writer.finish().map_err(failed("finish")) {
                self.fail(SNAPSHOT_IS_DURABLE, found);
            }
            self.model.finish_snapshot(&meta, &image);
        }
        if self.draw.one_in(2)
            && let Err(found) = self.replace_reader()
        {
            self.fail(READER, found);
        }
    }

    /// Reads the rest of the open snapshot. Then opens the newest one at a random position.
    fn replace_reader(&mut self) -> Result<(), Mismatch> {
        if let Some((mut reader, expected)) = self.open.reader.take() {
            let mut rest = Vec::new();
            reader.read_to_end(&mut rest).map_err(failed("SnapshotReader::read"))?;
            if rest != expected {
                let found =
                    format!("the reader of snapshot {} returns other bytes", reader.meta().last);
                return Err(Mismatch::WrongResult(found));
            }
        }
        if let Some(mut reader) = self.storage().open_snapshot().map_err(failed("open_snapshot"))? {
            let position = self.draw.below(self.model.image.len() + 1);
            reader.seek(SeekFrom::Start(position as u64)).map_err(failed("seek"))?;
            self.open.reader = Some((reader, self.model.image.slice(position..)));
        }
        Ok(())
    }

    fn storage(&self) -> &dyn Storage {
        self.open.storage.as_deref().expect("the storage is open")
    }

    fn fail(&self, rule: &str, found: impl Display) -> ! {
        let events = self.events[self.events.len().saturating_sub(SHOWN_EVENTS_MAX)..].join("\n  ");
        broken(rule, format!("{found}\nthe last steps of {}:\n  {events}", self.name))
    }
}
