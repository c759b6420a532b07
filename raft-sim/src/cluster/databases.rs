//! Decides at each start of a node whether its state is in a database.
//!
//! The simulator provides the database, so a seed can draw one for any state machine. A machine that
//! has a database of its own gets one in every run.

use std::io;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Duration;

use raft_rsm::{NodeId, Options, StateMachine};

use super::Cluster;
use super::start::DATA;
use crate::disk::Disk;
use crate::event::Event;
use crate::observed::{Database, ObservedMachine};

const WITHOUT: &str = "program without the database";

/// A node keeps a requested snapshot for a minute of its own clock, after it has written it.
const REQUESTED_KEPT: Duration = Duration::from_secs(70);

/// The programs of a run that have a database.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum Databases {
    All,
    /// The newest version of the state machine has brought the database.
    Newest,
}

impl<M: StateMachine> Cluster<M> {
    /// Gives the nodes databases in two of five runs.
    pub(crate) fn draw_databases(&self) {
        let choices = [None, None, None, Some(Databases::All), Some(Databases::Newest)];
        if let Some(databases) = *self.shared.random.fork("databases").choose(&choices) {
            self.shared.databases.get_or_init(|| databases);
        }
    }

    /// Records that an operator has asked this node for a snapshot.
    pub(crate) fn snapshot_is_requested(&self, id: NodeId) {
        if self.disk(id).read_file(&Path::new(DATA).join("database")).is_some() {
            let until = self.now().saturating_add(REQUESTED_KEPT).as_secs();
            self.shared.snapshot_kept_until_seconds.fetch_max(until, Ordering::Relaxed);
        }
    }

    /// Waits until no node with a database keeps a requested snapshot. Its log grows until then.
    pub(crate) async fn requested_snapshots_end(&self) {
        let until = self.shared.snapshot_kept_until_seconds.load(Ordering::Relaxed);
        if let Some(left) = Duration::from_secs(until).checked_sub(self.now()) {
            self.sleep(left).await;
        }
    }

    /// Connects the machine of a starting node to the database on `disk`, if its program has one.
    /// `has_log` tells whether the node starts with entries.
    pub(super) fn with_database(
        &self,
        machine: ObservedMachine<M>,
        options: &Options,
        disk: &Disk,
        has_log: bool,
    ) -> io::Result<ObservedMachine<M>> {
        let (shared, id) = (&self.shared, options.core.id);
        let own = machine.has_own_database().then_some(Databases::All);
        let Some(databases) = shared.databases.get().copied().or(own) else { return Ok(machine) };
        let mut database = Database::open(disk.open_database(Path::new(DATA))?)?;
        // A node that offers an old version runs the old program, or the new one with `version_max`.
        let offers_old = options.version_max < M::version();
        let is_old_program = databases == Databases::Newest
            && offers_old
            && shared.in_force.load(Ordering::Relaxed) < M::version()
            && database.may_return != Some(false)
            && shared.random.fork(&format!("database {id} {:?}", self.now())).chance(0.5);
        if !is_old_program {
            database.may_return.get_or_insert(has_log || offers_old);
            return machine.with_database(database);
        }
        let what = match database.may_return {
            Some(_) => format!("node {id} returns from a program with a database"),
            None => format!("node {id}"),
        };
        self.tell(Event::Fault { kind: WITHOUT, what });
        self.tell(Event::FaultEnded { kind: WITHOUT });
        Ok(machine)
    }
}
