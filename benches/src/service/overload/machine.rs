//! State machines that sleep instead of working, so that their capacity is known and needs no CPU.

use std::cell::Cell;
use std::io;
use std::time::{Duration, Instant};

use raft_rsm::{Context, SnapshotView, StateMachine};
use raft_sqlite::rusqlite::functions::FunctionFlags;
use raft_sqlite::rusqlite::{self, Connection};
use raft_sqlite::{SqlError, SqlMachine, Sqlite};

/// The most time that later sleeps make up for.
const OVERSLEPT_MAX: Duration = Duration::from_millis(20);

/// A machine whose commands and queries are their own cost in milliseconds.
pub(super) trait SlowMachine: StateMachine<Command = u32, Query = u32> + Default {
    fn check(_response: Self::Response) -> Result<(), SqlError> {
        Ok(())
    }
}

#[derive(Default)]
pub(super) struct Sleeper {
    /// Each sleep ends a little late. The next one is shorter by this time, so the mean cost is exact.
    overslept: Cell<Duration>,
}

impl Sleeper {
    fn sleep(&self, millis: u32) {
        let cost = Duration::from_millis(millis.into());
        let began = Instant::now();
        std::thread::sleep(cost.saturating_sub(self.overslept.get()));
        self.overslept.update(|it| (it + began.elapsed()).saturating_sub(cost).min(OVERSLEPT_MAX));
    }
}

impl SlowMachine for Sleeper {}

impl StateMachine for Sleeper {
    type Command = u32;
    type Response = ();
    type Query = u32;
    type Answer = ();

    fn service_name() -> Option<&'static str> {
        Some("sleeper")
    }

    fn apply(&mut self, _: &Context, millis: u32) {
        self.sleep(millis);
    }

    fn query(&self, millis: u32) {
        self.sleep(millis);
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        Box::new(|_: &mut dyn io::Write| Ok(()))
    }

    fn restore(&mut self, _: &mut dyn io::Read) -> io::Result<()> {
        Ok(())
    }
}

pub(super) struct SlowInserts;

impl SlowMachine for Sqlite<SlowInserts> {
    fn check(response: Self::Response) -> Result<(), SqlError> {
        response
    }
}

impl SqlMachine for SlowInserts {
    type Command = u32;
    type Response = ();
    type Query = u32;
    type Answer = ();

    const MIGRATIONS: &[&str] = &["CREATE TABLE costs (id INTEGER PRIMARY KEY, millis INTEGER)"];

    fn add_functions(db: &Connection) -> rusqlite::Result<()> {
        let sleeper = Sleeper::default();
        db.create_scalar_function("sleep", 1, FunctionFlags::SQLITE_DETERMINISTIC, move |call| {
            call.get::<u32>(0).inspect(|millis| sleeper.sleep(*millis))
        })
    }

    fn apply(db: &Connection, _: &Context, millis: u32) -> Result<(), SqlError> {
        db.prepare_cached("INSERT INTO costs (millis) VALUES (sleep(?))")?.execute([millis])?;
        Ok(())
    }

    fn query(db: &Connection, millis: u32) -> Result<(), SqlError> {
        Ok(db.query_one("SELECT sleep(?)", [millis], |_| Ok(()))?)
    }
}
