//! Runs generated programs on three machines and on plain SQLite, and compares the results.
//!
//! One machine runs on. One commits and restarts at random, and one is replaced by its own snapshots. Queries
//! and digests come in between. `SQL_SEEDS=0..50000` sets the programs.

mod generator;
mod plain;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;
use std::{fs, thread};

use raft_rsm::{Context, Database, LogIndex, StateMachine};
use raft_sim::Random;
use raft_sqlite::rusqlite::Connection;
use raft_sqlite::{SqlError, SqlMachine, Sqlite};
use tempfile::TempDir;
use test_support::short_or_long;

use self::generator::Generator;
use self::plain::Plain;
use crate::images::stored_images;
use crate::rows;

const COMMANDS: u64 = 40;

thread_local! {
    /// The generated part of the migration that runs.
    static GENERATED: RefCell<String> = const { RefCell::new(String::new()) };
}

/// A machine whose commands and queries are lists of [`Step`]s.
struct Programs;

/// A statement, and what its command does with it.
#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
enum Step {
    /// The command fails if the statement does.
    Run(String),
    /// The command notes an error, and goes on.
    Try(String),
    /// The command only notes whether the statement can be prepared, and the number of its columns.
    Prepare(String),
    /// A query interrupts the statement after its first row.
    Interrupt(String),
    /// The command fails with all that it has noted.
    Refuse,
}

fn run(connection: &Connection, steps: &[Step]) -> Result<Vec<String>, SqlError> {
    let mut notes = Vec::new();
    for step in steps {
        notes.push(match step {
            Step::Run(sql) => rows(connection, sql)?,
            Step::Try(sql) => rows(connection, sql).unwrap_or_else(|error| error.message),
            Step::Prepare(sql) => match connection.prepare_cached(sql) {
                Ok(statement) => statement.column_count().to_string(),
                Err(error) => SqlError::from(error).message,
            },
            Step::Interrupt(sql) => {
                let mut statement = connection.prepare_cached(sql)?;
                let mut rows = statement.raw_query();
                while rows.next()?.is_some() {
                    connection.get_interrupt_handle().interrupt();
                }
                String::new()
            }
            Step::Refuse => return Err(SqlError::new(notes.join("\n"))),
        });
    }
    Ok(notes)
}

impl SqlMachine for Programs {
    type Command = Vec<Step>;
    type Response = Vec<String>;
    type Query = Vec<Step>;
    type Answer = Vec<String>;

    const MIGRATIONS: &[&str] = &generator::MIGRATIONS;

    fn migration(version: u32) -> String {
        // A database in memory runs the first migration only when it is used.
        let generated =
            if version > 1 { GENERATED.with_borrow(Clone::clone) } else { String::new() };
        format!("{}; {generated}", Self::MIGRATIONS[version as usize - 1])
    }

    fn apply(db: &Connection, _: &Context, steps: Vec<Step>) -> Result<Vec<String>, SqlError> {
        run(db, &steps)
    }

    fn query(db: &Connection, steps: Vec<Step>) -> Result<Vec<String>, SqlError> {
        run(db, &steps)
    }

    fn digest_sql(_: &Context) -> Option<String> {
        Some("SELECT count(*), (SELECT count(*) FROM search ('red')) FROM fixed".to_owned())
    }
}

#[derive(Copy, Clone, Debug, PartialEq)]
enum Life {
    RunsOn,
    Restarts,
    IsRestored,
}

struct Replica {
    life: Life,
    machine: Sqlite<Programs>,
    dir: TempDir,
}

impl Replica {
    fn new(life: Life, is_on_disk: bool) -> Replica {
        // In memory, the syncs of all these databases take no time.
        let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        let mut machine = Sqlite::default();
        machine.open(is_on_disk.then(|| dir.path())).unwrap();
        Replica { life, machine, dir }
    }

    /// Does what a node may do between two entries.
    fn pause(&mut self, random: &mut Random, query: &[Step], context: &Context) {
        if self.life == Life::RunsOn {
            return;
        }
        if random.chance(0.3) {
            let _ = self.machine.query(query.to_vec());
        }
        if random.chance(0.1) {
            self.machine.digest(context);
        }
        if random.chance(0.6) {
            return;
        }
        self.machine.commit(b"frame").unwrap();
        if let Some(reader) = self.machine.reader().filter(|_| random.chance(0.3)) {
            let _ = reader(query.to_vec(), Duration::ZERO);
        }
        match self.life {
            Life::Restarts if random.chance(0.4) => {
                drop(self.machine.open(Some(self.dir.path())).unwrap())
            }
            Life::IsRestored if random.chance(0.2) => {
                let mut image = Vec::new();
                self.machine.snapshot().write_to(&mut image).unwrap();
                *self = Replica::new(Life::IsRestored, random.chance(0.5));
                self.machine.restore(&mut &image[..]).unwrap();
                self.machine.save(b"restored").unwrap();
            }
            Life::RunsOn | Life::Restarts | Life::IsRestored => {}
        }
    }
}

/// Returns the schema, and the rows of all tables apart from those in which virtual tables keep their data.
fn dump(query: impl Fn(&str) -> String) -> Vec<String> {
    let own = r"name NOT LIKE '\_raft\_%' ESCAPE '\'";
    // The restore of an image of format 1 lets each module create its tables anew, and a renamed one has other quotes.
    let is_shadow = "name IN (SELECT name FROM pragma_table_list WHERE type = 'shadow')";
    let sql = format!(r#"iif({is_shadow}, replace(replace(sql, '"', ''), char(39), ''), sql)"#);
    let mut dump =
        vec![query(&format!("SELECT name, {sql} FROM sqlite_schema WHERE {own} ORDER BY name"))];
    let names = query(&format!(
        "SELECT hex(name) FROM pragma_table_list WHERE schema = 'main' AND type IN ('table', 'virtual') \
         AND name <> 'sqlite_schema' AND {own} ORDER BY name"
    ));
    for name in names.split_whitespace() {
        let name =
            query(&format!("SELECT printf('%w', CAST(x'{name}' AS TEXT))")).replace("\\\"", "\"");
        dump.push(format!("{name}: {}", query(&format!("SELECT * FROM \"{name}\""))));
        dump.push(query(&format!("SELECT rowid FROM \"{name}\" ORDER BY 1")));
    }
    dump
}

#[derive(Debug, Default)]
struct Counts {
    commands: u64,
    succeeded: u64,
    statements: u64,
    trials: u64,
    failed_trials: u64,
    /// The number of refused statements, by their reason.
    refused: BTreeMap<&'static str, u64>,
}

impl Counts {
    fn add(&mut self, other: Counts) {
        self.commands += other.commands;
        self.succeeded += other.succeeded;
        self.statements += other.statements;
        self.trials += other.trials;
        self.failed_trials += other.failed_trials;
        for (reason, count) in other.refused {
            *self.refused.entry(reason).or_default() += count;
        }
    }
}

/// Returns the counts of all seeds, and the seeds that have failed.
fn check_seeds(seeds: impl Iterator<Item = u64>) -> (Counts, Vec<u64>) {
    let mut counts = Counts::default();
    let mut failed = Vec::new();
    for seed in seeds {
        if failure_of(seed, &[], &mut counts).is_some() {
            println!("seed {seed} has failed");
            if failed.is_empty() {
                println!("{}", shortest_failure(seed));
            }
            failed.push(seed);
        }
    }
    (counts, failed)
}

/// `skipped` are the indexes of the commands that are left out.
fn check_program(seed: u64, skipped: &[u64], counts: &mut Counts, history: &mut Vec<String>) {
    // A failed program may have left its migration.
    GENERATED.take();
    let mut generator = Generator::new(Random::new(seed));
    let mut random = Random::new(seed).fork("lives");
    let mut replicas = [Life::RunsOn, Life::Restarts, Life::IsRestored]
        .map(|life| Replica::new(life, life == Life::Restarts || random.chance(0.5)));
    let mut plain = Plain::new();
    let mut version = 1;
    for index in 1..=COMMANDS {
        let context =
            Context { index: LogIndex(index), ..crate::context_at(Duration::from_secs(index)) };
        if random.chance(0.08) && version < Sqlite::<Programs>::version() {
            let next = version + 1;
            let mut generated = plain.sound_part(next, generator.migration());
            if random.chance(0.6) {
                generated.insert_str(0, &(generator.risky_migration() + "; "));
            }
            history.push(format!("the migration to version {next}: {generated}"));
            GENERATED.set(generated.clone());
            let leader = &mut replicas[random.index(3)].machine;
            let trial = leader.try_migrations(&Context { version: next, ..context }, false);
            let is_refused =
                trial.as_ref().is_err_and(|it| it.contains("a trigger on a shadow table"));
            assert_eq!(
                trial.is_ok(),
                plain.can_migrate(next, &generated) && !is_refused,
                "{trial:?}"
            );
            counts.trials += 1;
            counts.failed_trials += u64::from(trial.is_err());
            if trial.is_ok() {
                version = next;
                plain.migrate(next, &generated);
                replicas
                    .iter_mut()
                    .for_each(|it| it.machine.migrate(&Context { version: next, ..context }));
            }
            GENERATED.take();
        }
        let generated = generator.command();
        let command = (!skipped.contains(&index)).then_some(generated);
        history.extend(command.iter().map(|steps| format!("{index}: {steps:?}")));
        let command = command.unwrap_or_default();
        let [first, others @ ..] =
            replicas.each_mut().map(|it| it.machine.apply(&context, command.clone()));
        others.iter().for_each(|other| assert_eq!(*other, first));
        counts.commands += 1;
        counts.succeeded += u64::from(first.is_ok());
        counts.statements += command.iter().filter(|it| !matches!(it, Step::Refuse)).count() as u64;
        for reason in plain.compare(&command, &first) {
            *counts.refused.entry(reason).or_default() += 1;
        }
        let query = generator.query();
        replicas.iter_mut().for_each(|it| it.pause(&mut random, &query, &context));
    }
    let expected = dump(|sql| plain.query(sql));
    for Replica { life, machine, .. } in &mut replicas {
        let query = |sql: &str| machine.query(vec![Step::Try(sql.to_owned())]).unwrap().concat();
        let found = dump(query);
        assert_eq!(found.len(), expected.len(), "{life:?}");
        found
            .iter()
            .zip(&expected)
            .for_each(|(found, expected)| assert_eq!(found, expected, "{life:?}"));
        machine.commit(b"frame").unwrap();
        machine.verify().unwrap();
    }
}

/// Returns the commands up to a failure, and the reason if a machine has stopped.
fn failure_of(seed: u64, skipped: &[u64], counts: &mut Counts) -> Option<String> {
    let mut history = Vec::new();
    let check = || check_program(seed, skipped, counts, &mut history);
    let panic = catch_unwind(AssertUnwindSafe(check)).err()?;
    history.extend(panic.downcast_ref::<std::io::Error>().map(ToString::to_string));
    Some(history.join("\n"))
}

/// Leaves out each command without which the program still fails.
fn shortest_failure(seed: u64) -> String {
    let mut skipped = Vec::new();
    for index in (1..=COMMANDS).rev() {
        skipped.push(index);
        if failure_of(seed, &skipped, &mut Counts::default()).is_none() {
            skipped.pop();
        }
    }
    failure_of(seed, &skipped, &mut Counts::default()).unwrap_or_default()
}

#[test]
fn interrupted_query_of_a_changed_rtree_stops_no_machine() {
    let mut machine = Sqlite::<Programs>::default();
    let context = crate::context();
    let changes = [
        "CREATE VIRTUAL TABLE w USING rtree (a, b, c)",
        "INSERT INTO w VALUES (1, 2, 3), (4, 5, 6)",
    ];
    for sql in changes {
        machine.apply(&context, vec![Step::Run(sql.to_owned())]).unwrap();
    }
    machine.query(vec![Step::Interrupt("SELECT * FROM w".to_owned())]).unwrap_err();
    assert_eq!(machine.query(vec![Step::Run("SELECT count(*) FROM w".to_owned())]).unwrap(), ["2"]);
}

#[test]
fn command_does_not_find_the_local_read_of_a_query() {
    let mut machine = Sqlite::<Programs>::default();
    let context = crate::context();
    let prepare = || vec![Step::Prepare("PRAGMA data_version".to_owned())];
    let before = machine.apply(&context, prepare());
    machine.query(prepare()).unwrap();
    assert_eq!(machine.apply(&context, prepare()), before);
}

/// Each image has the last state of a generated program. The file beside it has the dump of plain SQLite.
#[test]
fn stored_images_of_format_1_restore_generated_states() {
    let dir = stored_images();
    for seed in 0..30 {
        let read =
            |ending| fs::read(dir.path().join(format!("generated-{seed}.{ending}"))).unwrap();
        let Replica { machine, .. } = &mut Replica::new(Life::IsRestored, seed % 2 == 0);
        machine.restore(&mut &read("image")[..]).unwrap();
        machine.save(b"restored").unwrap();
        let found = dump(|sql| machine.query(vec![Step::Try(sql.to_owned())]).unwrap().concat());
        assert_eq!(found, serde_json::from_slice::<Vec<String>>(&read("json")).unwrap(), "{seed}");
        machine.verify().unwrap();
    }
}

#[test]
fn generated_programs_show_no_difference() {
    let count = short_or_long(test_support::quick_or_full(10, 30), 3000);
    let seeds = std::env::var("SQL_SEEDS").unwrap_or_else(|_| format!("0..{count}"));
    let (first, end) = seeds.split_once("..").unwrap();
    let seeds = first.parse::<u64>().unwrap()..end.parse().unwrap();
    // The long form runs for minutes after all other tests have ended, so it uses two threads.
    let ((mut counts, mut failed), (other_counts, other_failed)) = thread::scope(|scope| {
        let other = scope.spawn(|| check_seeds(seeds.clone().skip(1).step_by(2)));
        (check_seeds(seeds.clone().step_by(2)), other.join().unwrap())
    });
    counts.add(other_counts);
    failed.extend(other_failed);
    println!("{counts:#?}");
    assert_eq!(failed, [0; 0]);
    assert!(counts.succeeded * 3 > counts.commands, "too few commands have an effect");
    assert!((1..counts.trials).contains(&counts.failed_trials));
}
