//! Decides at each start of a node whether its state is in a database.
//!
//! The simulator provides the database, so any state machine can get one, depending on the seed. A state
//! machine that declares a database of its own gets one in every run. If it implements `raft_rsm::Database`,
//! the simulated database supports database commits too (see `Databases::commit`).

use std::io;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raft_rsm::{NodeId, Options, StateMachine};

use super::AnyCluster;
use super::start::DATA;
use crate::disk::Disk;
use crate::model::machine::create;
use crate::observed::{
    Database, FOLDER_FILE, Features, Folder, LateFile, ObservedMachine, Observer, RowLayout,
};
use crate::workload::Factory;

const WITHOUT: &str = "program without the database";

/// How long a node keeps a snapshot that an operator has requested. The node itself counts one minute from
/// the end of the write, on a clock that can drift, so this value adds a margin.
const REQUESTED_KEPT: Duration = Duration::from_secs(70);

/// The observed machine, the user's machine within it, and the file of its database.
type NewMachine<M> = (ObservedMachine<M>, Arc<Mutex<M>>, Option<Arc<LateFile>>);

/// The databases of a run.
#[derive(Copy, Clone, Debug)]
pub(super) struct Databases {
    /// Whether only the newest version of the state machine has a database.
    only_newest: bool,
    /// Whether the databases implement [`raft_rsm::Database`], and so have database commits. Otherwise they
    /// have only saves.
    pub(super) commit: bool,
}

impl Databases {
    /// Returns the name under which a report counts the run.
    pub(super) fn name(self) -> &'static str {
        if self.commit {
            "runs with databases that commit"
        } else {
            "runs with databases that only save"
        }
    }
}

impl AnyCluster {
    /// Gives the nodes databases in half of the runs. In two thirds of these runs, the databases support
    /// database commits as well as saves.
    pub(crate) fn draw_databases(&self) {
        let mut random = self.shared.random.fork("databases");
        let mut drawn = random
            .chance(0.5)
            .then(|| Databases { only_newest: random.chance(0.5), commit: random.index(3) > 0 });
        // A database file that is already on a disk comes from a restored backup, and may hold the only copy
        // of the backup's state. The run must then use databases, whatever was drawn.
        let has_file = |id| self.disk(id).read_file(FOLDER_FILE.as_ref()).is_some();
        if self.rows().is_some() || self.ids().into_iter().any(has_file) {
            drawn = Some(Databases { only_newest: false, commit: true });
        }
        if let Some(databases) = drawn {
            self.shared.databases.get_or_init(|| databases);
        }
    }

    pub(crate) fn has_databases(&self) -> bool {
        self.shared.databases.get().is_some()
    }

    /// Puts the states of the nodes into rows. Call it before [`AnyCluster::draw_databases`].
    pub(crate) fn use_rows(&self, layout: RowLayout) {
        self.shared.rows.get_or_init(|| layout);
    }

    pub(crate) fn rows(&self) -> Option<RowLayout> {
        self.shared.rows.get().copied()
    }

    /// Returns whether a panic in a query stops a node in this run. The result holds only for state machines
    /// that declare no database of their own.
    pub(crate) fn stops_at_panics_in_queries(&self) -> bool {
        self.shared.databases.get().is_some_and(|databases| !databases.commit)
    }

    pub(crate) fn has_database_commits(&self) -> bool {
        self.shared.databases.get().is_some_and(|databases| databases.commit)
    }

    fn databases(&self, machine: &mut impl StateMachine) -> Option<Databases> {
        let drawn = self.shared.databases.get().copied();
        let commit = machine.database().is_some();
        let own = Databases { only_newest: false, commit };
        match drawn {
            _ if commit => Some(Databases { commit, ..drawn.unwrap_or(own) }),
            Some(drawn) => Some(drawn),
            None => machine.saved_bookmark().map(|_| own),
        }
    }

    /// Returns a state machine that serves only to inspect the database on `disk`.
    pub(super) fn machine_for_folder<M: StateMachine>(
        &self,
        factory: &Factory<M>,
        node: NodeId,
        disk: &Disk,
    ) -> ObservedMachine<M> {
        let shared = &self.shared;
        let listener = Arc::clone(&shared.listener);
        let ledger = Arc::clone(&shared.ledger);
        let observer =
            Observer::new(node, shared.executor.clone(), listener, Arc::new(|| ()), ledger);
        let folder = Folder::new(disk.clone(), Arc::clone(factory), None, Features::default());
        ObservedMachine::new(Arc::new(Mutex::new(factory())), observer)
            .with_folder(folder, self.rows())
    }

    /// Decides at random whether the node runs an old program, which has no database. This is possible only
    /// if the node offers an old state machine version. Such a node simulates either the old program, or the
    /// new one with a low `version_max`.
    fn is_old_program(
        &self,
        databases: Databases,
        options: &Options,
        may_return: Option<bool>,
    ) -> bool {
        let shared = &self.shared;
        let id = options.core.id;
        databases.only_newest
            && options.version_max < shared.program.version()
            && shared.in_force.load(Ordering::Relaxed) < shared.program.version()
            && may_return != Some(false)
            && shared.random.fork(&format!("database {id} {}", self.lives(id))).chance(0.5)
    }

    /// Records that an operator has asked this node for a snapshot.
    pub(crate) fn snapshot_is_requested(&self, id: NodeId) {
        if self.disk(id).read_file(&Path::new(DATA).join("database")).is_some() {
            let until = self.now().saturating_add(REQUESTED_KEPT).as_secs();
            self.shared.snapshot_kept_until_seconds.fetch_max(until, Ordering::Relaxed);
        }
    }

    /// Waits until the nodes with a database have released their requested snapshots. Until then, the logs of
    /// these nodes can grow.
    pub(crate) async fn requested_snapshots_end(&self) {
        let until =
            || Duration::from_secs(self.shared.snapshot_kept_until_seconds.load(Ordering::Relaxed));
        // A backup over the network may request another snapshot during the sleep, which extends the wait.
        while let Some(left) = until().checked_sub(self.now()).filter(|left| !left.is_zero()) {
            self.sleep(left).await;
        }
    }

    /// Creates the machine of a starting node, and connects it to the database on `disk`, if the node's
    /// program has a database. The caller opens its file as soon as the data directory exists.
    pub(super) fn machine_to_start<M: StateMachine>(
        &self,
        factory: &Factory<M>,
        observer: Observer,
        options: &Options,
        disk: &Disk,
    ) -> io::Result<NewMachine<M>> {
        let id = options.core.id;
        let mut inner = create(&**factory);
        let databases = self.databases(&mut inner);
        let inner = Arc::new(Mutex::new(inner));
        let machine = ObservedMachine::new(Arc::clone(&inner), observer);
        let Some(databases) = databases else { return Ok((machine, inner, None)) };
        let is_held_back = options.version_max < M::version();
        let (database, file) =
            Database::read(disk, Path::new(DATA).join("database"), is_held_back)?;
        if !self.is_old_program(databases, options, file.may_return) {
            if !databases.commit {
                return Ok((machine.with_database(database)?, inner, Some(file)));
            }
            let features = Features::draw(0.8, &mut self.random_of(id, "reader"));
            let folder = Folder::new(disk.clone(), Arc::clone(factory), Some(database), features);
            return Ok((machine.with_folder(folder, self.rows()), inner, Some(file)));
        }
        let what = match file.may_return {
            Some(_) => format!("node {id} returns from a program with a database"),
            None => format!("node {id}"),
        };
        self.emit_fault(WITHOUT, what);
        Ok((machine, inner, Some(file)))
    }
}
