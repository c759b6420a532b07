//! An [`ObservedMachine`] is a state machine that reports each command that it applies.

use std::convert::Infallible;
use std::io;
use std::panic::panic_any;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use raft_rsm::raft_core::{EntryId, LogIndex, Term};
use raft_rsm::{
    Admission, Authorization, Context, ReadScope, Reader, Restorer, Rules, SnapshotView,
    StateMachine,
};

use super::database::last_of;
use super::effort::{AFTER_LONG_WORK, Effort, STALL, is_inline, stated_cost};
use super::folder::image_of;
use super::refusals::unreadable_view;
use super::rows::{RowLayout, Store};
use super::{Database, Folder, Observer};
use crate::event::{Digest, Event};
use crate::model::machine::save;
use crate::random::Random;
use crate::sync::lock;

const RESTART: &str = "restart from a bookmark";

const STALL_PROBABILITY: f64 = 0.02;

/// A user's state machine that reports to the simulator what it applies and restores. The inner
/// machine is shared, so that the simulator can read its state between two steps.
pub struct ObservedMachine<M> {
    machine: Arc<Mutex<M>>,
    observer: Observer,
    /// If both `database` and `folder` are `None`, the node treats the state machine as one that keeps its
    /// state in memory.
    database: Option<Database>,
    folder: Option<Folder<M>>,
    /// If `false`, `never_blocks` returns false regardless of the inner machine.
    may_run_inline: bool,
    /// Chooses the commands that take the time [`STALL`].
    stalls: Option<Random>,
    effort: Effort,
    /// While this flag is set, the image of each snapshot is unreadable.
    refuses_snapshots: Arc<AtomicBool>,
    /// The `Rules` under which the inner machine runs. They are those that apply outside of a node, and so to the model
    /// that checks its answers.
    rules: Rules,
    /// Whether the program's migrations differ from those of the correct program, and fail their trial.
    has_faulty_migration: bool,
    /// The term of the latest successful trial of migrations, and whether a command has followed that trial.
    trial: Option<(Term, bool)>,
}

impl<M> std::fmt::Debug for ObservedMachine<M> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ObservedMachine").finish_non_exhaustive()
    }
}

impl<M> ObservedMachine<M> {
    /// Wraps `machine`.
    #[must_use]
    pub(crate) fn new(machine: Arc<Mutex<M>>, observer: Observer) -> ObservedMachine<M> {
        ObservedMachine {
            machine,
            observer,
            database: None,
            folder: None,
            may_run_inline: true,
            stalls: None,
            effort: Effort::default(),
            refuses_snapshots: Arc::default(),
            rules: Rules::current(),
            has_faulty_migration: false,
            trial: None,
        }
    }

    /// Decides at random whether this wrapper's `never_blocks` returns the inner machine's value, or always
    /// false. `is_quick` says whether commands take little virtual time. If they do not, `never_blocks`
    /// always returns false.
    pub(crate) fn draw_inline(self, is_quick: bool, mut random: Random) -> ObservedMachine<M> {
        let may_run_inline = is_quick && random.chance(0.5);
        ObservedMachine { may_run_inline, stalls: Some(random), ..self }
    }

    pub(crate) fn refusing_snapshots_while(self, flag: &Arc<AtomicBool>) -> ObservedMachine<M> {
        ObservedMachine { refuses_snapshots: Arc::clone(flag), ..self }
    }

    pub(crate) fn with_faulty_migration(self, has_faulty_migration: bool) -> ObservedMachine<M> {
        ObservedMachine { has_faulty_migration, ..self }
    }

    fn machine(&self) -> MutexGuard<'_, M> {
        // A panic in the state machine ends the run, so a poisoned lock does no harm.
        lock(&self.machine)
    }
}

impl<M: StateMachine> ObservedMachine<M> {
    /// `rows` suits only a machine whose state changes by commands alone.
    pub(crate) fn with_folder(
        self,
        mut folder: Folder<M>,
        rows: Option<RowLayout>,
    ) -> ObservedMachine<M> {
        rows.into_iter().for_each(|layout| folder.use_rows(layout, self.observer.clone()));
        ObservedMachine { folder: Some(folder), ..self }
    }

    fn rows(&self) -> Option<&Store> {
        self.folder.as_ref()?.rows.as_ref()
    }

    fn rows_mut(&mut self) -> Option<&mut Store> {
        self.folder.as_mut()?.rows.as_mut()
    }

    /// Returns the inner machine, with the state that the rows have now.
    fn loaded(&self) -> MutexGuard<'_, M> {
        if let Some(image) = self.rows().and_then(Store::image) {
            self.machine().restore(&mut &*image).unwrap_or_else(|error| panic_any(error));
        }
        self.machine()
    }

    fn read_state(&mut self, image: &mut dyn io::Read) -> io::Result<()> {
        let Some(rows) = self.rows_mut() else { return self.machine().restore(image) };
        rows.inner.restore(image).map(|()| drop(self.loaded()))
    }

    /// Loads the state from `database`, and saves all later states there.
    pub(crate) fn with_database(self, mut database: Database) -> io::Result<ObservedMachine<M>> {
        database.load(&mut *self.machine())?;
        Ok(ObservedMachine { database: Some(database), ..self })
    }

    /// Saves the inner machine if this wrapper offers the node no database. The node then requests no saves,
    /// but an inner machine with its own database still expects them.
    fn save_without_node(&self) -> io::Result<()> {
        let is_saved = self.database.is_some() || self.folder.is_some();
        if is_saved { Ok(()) } else { save(&mut *self.machine()) }
    }

    fn restored(&self) -> io::Result<()> {
        self.save_without_node()?;
        let last = *lock(&self.observer.opened);
        self.observer.emit(Event::Restored { node: self.observer.node, last });
        Ok(())
    }

    /// The second step of this wrapper's restorer. It uses the inner machine's restorer, if that takes the image.
    fn replace_state(&mut self, image: &[u8], inner: Option<&Restorer<M>>) -> io::Result<()> {
        self.observer.ledger.count("states from restorers");
        let may_decline = self.machine().database().is_none();
        match inner.map(|restorer| restorer.read(&mut &*image)) {
            Some(Ok(replace)) => replace(&mut self.machine())?,
            Some(Err(error)) if !may_decline => return Err(error),
            Some(Err(_)) | None => self.read_state(&mut &*image)?,
        }
        let Some(folder) = &mut self.folder else { return self.restored() };
        folder.is_installing = true;
        Ok(())
    }

    fn report_long_work(&self) {
        if self.effort.take_long_work() {
            self.observer.emit_fault(AFTER_LONG_WORK, format!("node {}", self.observer.node));
        }
    }

    fn report_restart(&self, last: Option<EntryId>) {
        let node = self.observer.node;
        if let Some(last) = last {
            self.observer.emit_fault(RESTART, format!("node {node}, {last}"));
            self.observer.emit(Event::Restored { node, last });
        }
    }

    fn write_folder(&mut self, frame: &[u8], is_save: bool) -> io::Result<()> {
        let machine = &mut *lock(&self.machine);
        let folder = self.folder.as_mut().ok_or(io::ErrorKind::Unsupported)?;
        folder.write(machine, &self.observer, frame, is_save)
    }
}

impl<M: StateMachine> raft_rsm::Database<M::Query, M::Answer> for ObservedMachine<M> {
    fn open(&mut self, path: Option<&Path>) -> io::Result<Vec<u8>> {
        let folder = self.folder.as_mut().ok_or(io::ErrorKind::Unsupported)?;
        let opened = folder.open(&mut lock(&self.machine), path);
        opened.inspect_err(|_| self.observer.ledger.count("damaged databases"))
    }

    fn commit(&mut self, addition: &[u8]) -> io::Result<()> {
        self.write_folder(addition, false)
    }

    fn save(&mut self, bookmark: &[u8]) -> io::Result<()> {
        self.write_folder(bookmark, true)
    }

    fn verify(&mut self) -> io::Result<()> {
        match self.rows_mut() {
            Some(rows) => rows.inner.verify(),
            None => self.machine().database().map_or(Ok(()), |own| own.verify()),
        }
    }

    fn scrub(&mut self) -> io::Result<Option<Duration>> {
        let Some(rows) = self.rows_mut() else {
            return self.machine().database().map_or(Ok(None), |own| own.scrub());
        };
        rows.inner.scrub().inspect_err(|_| self.observer.ledger.count("failed scans of rows"))
    }

    fn marks_failures(&self) -> bool {
        self.machine().database().is_none_or(|own| own.marks_failures())
    }

    fn reader(&self) -> Option<Reader<M::Query, M::Answer>> {
        // The restart is reported here because the node calls this method exactly once, when the bookmark for
        // the start is settled. Normally that is after the node has accepted the database's bookmark. After a
        // recovery, it is after the node has moved the bookmark.
        self.report_restart(self.folder.as_ref()?.last());
        let reader = self.folder.as_ref()?.reader(&mut self.machine())?;
        let ledger = Arc::clone(&self.observer.ledger);
        let executor = self.observer.executor.clone();
        // The reader gets zero instead of the node's estimate of the log time, because the model that checks
        // the answers cannot know that estimate.
        Some(Arc::new(move |query, _| {
            executor.charge(|costs| costs.query);
            ledger.count("queries from read views");
            // `begin` has nothing to do: no database commit can run during this call, so the reader sees the
            // state at the index that `pin` records.
            let begin = || Ok::<(), Infallible>(());
            let Ok(()) = ReadScope::current().map_or(Ok(()), |scope| {
                ledger.count("queries in read scopes");
                scope.pin(begin)
            });
            reader(query, Duration::ZERO)
        }))
    }

    fn uses_read_scopes(&self) -> bool {
        let is_drawn = self.folder.as_ref().is_some_and(|folder| folder.features.uses_read_scopes);
        self.machine().database().map_or(is_drawn, |own| own.uses_read_scopes())
    }

    fn dry_run_checksum(&self) -> Option<u32> {
        Some(1 + u32::from(self.has_faulty_migration))
    }

    fn try_migrations(&mut self, context: &Context, is_upgrade: bool) -> Result<(), String> {
        self.observer.ledger.count("trials of migrations");
        if self.has_faulty_migration {
            self.observer.ledger.count("failed trials of migrations");
            return Err("the simulator has planted a faulty migration".to_owned());
        }
        self.trial = Some((context.term, false));
        let mut machine = self.machine();
        let Some(database) = machine.database() else { return Ok(()) };
        self.rules.apply_to(|| database.try_migrations(context, is_upgrade))
    }

    fn wants_commit(&self) -> bool {
        let is_long = |folder: &Folder<M>| {
            folder.features.uncommitted_max.is_some_and(|max| folder.uncommitted >= max)
        };
        let is_drawn = self.folder.as_ref().is_some_and(is_long);
        let wants_commit = self.machine().database().map_or(is_drawn, |own| own.wants_commit());
        if wants_commit {
            self.observer.ledger.count("commits that a database asks for");
        }
        wants_commit
    }
}

#[warn(clippy::missing_trait_methods, reason = "a default would hide the inner machine's method")]
impl<M: StateMachine> StateMachine for ObservedMachine<M> {
    type Command = M::Command;
    type Response = M::Response;
    type Query = M::Query;
    type Answer = M::Answer;

    fn service_name() -> Option<&'static str> {
        M::service_name()
    }

    fn version() -> u32 {
        M::version()
    }

    fn since(command: &M::Command) -> u32 {
        M::since(command)
    }

    fn never_blocks(&self) -> bool {
        self.may_run_inline && self.machine().never_blocks()
    }

    fn apply(&mut self, context: &Context, command: M::Command) -> M::Response {
        let is_replay = context.index <= lock(&self.observer.replay).last;
        self.effort.charge(&self.observer.executor, |costs| match stated_cost(&command) {
            Some(cost) => cost.min(costs.stated_max),
            None => costs.replay.filter(|_| is_replay).unwrap_or(costs.command),
        });
        let digest = self.rules.apply_to(|| Digest::of_value(&command));
        let ledger = &self.observer.ledger;
        if is_inline(&self.observer.executor) {
            let stalls = self.stalls.as_mut().is_some_and(|it| it.chance(STALL_PROBABILITY));
            ledger.count("commands applied inline");
            if stalls {
                ledger.count("slow inline commands");
                self.observer.executor.stall(STALL);
            }
        }
        let needs_command = ledger.needs_command(context);
        let encoded = needs_command.then(|| postcard::to_allocvec(&command).ok()).flatten();
        let response = self.rules.apply_to(|| self.loaded().apply(context, command));
        if let Some(rows) = self.folder.as_mut().and_then(|folder| folder.rows.as_mut()) {
            let image = image_of(&*lock(&self.machine)).unwrap_or_else(|error| panic_any(error));
            self.rules.apply_to(|| rows.write(context, &image));
        }
        if let Some(folder) = &mut self.folder {
            folder.uncommitted = folder.uncommitted.saturating_add(1);
        }
        self.trial = self.trial.map(|(term, _)| (term, true));
        let answered = self.rules.apply_to(|| Digest::of_value(&response));
        if let Some(encoded) = encoded {
            ledger.applied(context, encoded, answered);
        }
        self.observer.emit(Event::Applied {
            node: self.observer.node,
            id: EntryId::new(context.term, context.index),
            command: digest,
            response: answered,
        });
        response
    }

    fn advance(&mut self, context: &Context) {
        self.observer.ledger.advanced(context, self.observer.executor.now());
        self.rules.apply_to(|| self.machine().advance(context));
    }

    fn recovered(&mut self, context: &Context) {
        self.rules.apply_to(|| self.machine().recovered(context));
    }

    fn migrate(&mut self, context: &Context) {
        assert_ne!(
            self.trial,
            Some((context.term, true)),
            "a command has come between a trial and its migration"
        );
        self.rules.apply_to(|| self.machine().migrate(context));
    }

    fn digest(&self, context: &Context) -> Option<u64> {
        self.rules.apply_to(|| match self.rows() {
            Some(rows) => rows.inner.digest(context),
            None => self.machine().digest(context),
        })
    }

    fn due(&self) -> Option<Duration> {
        self.machine().due()
    }

    fn is_ready(&self, query: &M::Query, since: LogIndex) -> bool {
        self.machine().is_ready(query, since)
    }

    fn admission(&self) -> Admission<M::Command> {
        self.machine().admission()
    }

    // Simulated clients have no identity, so a machine that demands one would refuse all commands.
    fn authorization(&self) -> Authorization<M::Command> {
        Arc::new(|_, _| Ok(()))
    }

    fn query(&self, query: M::Query) -> M::Answer {
        self.effort.charge(&self.observer.executor, |costs| costs.query);
        self.observer.answered();
        self.loaded().query(query)
    }

    // The inner machine does not get the node's estimate of the log time, because the model that checks the
    // answers cannot know that estimate.
    fn query_with_time(&self, query: M::Query, _: Duration) -> M::Answer {
        self.query(query)
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        self.report_long_work();
        if let Err(error) = self.save_without_node() {
            return Box::new(move |_: &mut dyn io::Write| Err(io::Error::other(error.to_string())));
        }
        if self.refuses_snapshots.load(Ordering::Relaxed) {
            self.observer.ledger.count("unreadable images");
            return unreadable_view();
        }
        self.rules
            .apply_to(|| self.rows().map_or_else(|| self.machine().snapshot(), Store::snapshot))
    }

    fn restore(&mut self, image: &mut dyn io::Read) -> io::Result<()> {
        self.read_state(image)?;
        self.restored()
    }

    // Every second node has a restorer, so that each cluster uses both ways to restore. The first step only collects
    // the image, because it runs on a thread that the simulator does not control.
    fn restorer(&self) -> Option<Restorer<Self>> {
        let inner = self.machine().restorer().map(Arc::new);
        let restorer = Restorer::new(move |image| {
            let inner = inner.clone();
            let mut bytes = Vec::new();
            image.read_to_end(&mut bytes)?;
            Ok(move |machine: &mut Self| machine.replace_state(&bytes, inner.as_deref()))
        });
        (self.observer.node.0 % 2 == 1).then_some(restorer)
    }

    fn database(&mut self) -> Option<&mut dyn raft_rsm::Database<M::Query, M::Answer>> {
        self.folder.is_some().then_some(self)
    }

    fn saved_bookmark(&self) -> Option<Vec<u8>> {
        let database = self.database.as_ref()?;
        // An automatic start also asks before the node has opened its storage.
        self.report_restart(database.last().filter(|_| database.is_open()));
        Some(database.bookmark.clone())
    }

    fn save_with_bookmark(&mut self, bookmark: &[u8]) -> io::Result<()> {
        let database = self.database.as_ref().ok_or(io::ErrorKind::Unsupported)?;
        if let Some(last) = last_of(bookmark) {
            self.observer.emit(Event::StateSaving { node: self.observer.node, last });
        }
        self.report_long_work();
        database.save(&mut *self.machine(), bookmark)
    }
}
