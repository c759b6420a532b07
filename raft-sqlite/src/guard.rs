//! Keeps the statements of a user from breaking the replication.
//!
//! The user's SQL must change nothing but the replicated database, and must leave the writer's transaction
//! open. Suppose that a command ran `COMMIT`. Its changes would be stored without the bookmark, and after a
//! crash the node would apply the command again. Or suppose that it filled a temporary table. A restarted
//! node would lack that table, and answer later commands differently.
//!
//! The guard watches the user's code through SQLite's hooks. The authorizer refuses a statement when it is
//! prepared. The other hooks record in [`Seen`] what the running statements do, and the writer (`writer.rs`)
//! acts on this record when the user's code has returned.

mod actions;

use std::hash::{BuildHasher, RandomState};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, Mutex};
use std::time::{Duration, SystemTime};

use raft_rsm::{ReadScope, Rules};
use rusqlite::functions::FunctionFlags;
use rusqlite::hooks::{AuthAction, AuthContext, Authorization};
use rusqlite::trace::{TraceEvent, TraceEventCodes};
use rusqlite::{CachedStatement, Connection, InterruptHandle, StatementStatus, ffi};

pub(crate) use self::actions::{SHADOW_TRIGGER, TEMPORARY};
use self::actions::{has_no_effect_in_migration, is_pragma, refusal};
use crate::functions::{DateFunctions, has_unsteady_call};
use crate::schema::{Schema, has_deferred_key};
use crate::tokens::{Token, calls, tokens};
use crate::{SqlError, hidden_column, lock, shadows, shrink};

/// The tables and the savepoint of this crate begin with this prefix.
pub(crate) const PREFIX: &str = "_raft_";

/// Runs one of this crate's own statements. The user's code must not get such a statement from the statement
/// cache, because the authorizer does not check cached statements. So a random comment is added to the SQL,
/// which makes its text differ from that of any user statement.
pub(crate) fn run_own(connection: &Connection, sql: &str) -> rusqlite::Result<()> {
    prepare_own(connection, sql)?.execute([]).map(drop)
}

/// As [`run_own`], but only prepares the statement.
pub(crate) fn prepare_own<'c>(
    connection: &'c Connection,
    sql: &str,
) -> rusqlite::Result<CachedStatement<'c>> {
    static COMMENT: LazyLock<String> =
        LazyLock::new(|| format!("/*{:x}*/", RandomState::new().hash_one(())));
    connection.prepare_cached(&[&COMMENT, sql].concat())
}

/// The number of SQLite bytecode steps between two checks of whether a query's caller is still waiting.
const STEPS_PER_CHECK: i32 = 10_000;

pub(crate) const ROLLED_BACK: &str = "a statement has rolled the command back";
pub(crate) const LAST_ROWID: &str =
    "the rowid 9223372036854775807 is refused, because SQLite would pick later ones at random";
const SHADOW_TABLE: &str =
    "a shadow table has the data of a virtual table, so only a migration may change it";
const LATE_SHADOW_TABLE: &str = "an FTS3 table needs a further shadow table for this statement; run the statement once in a migration";
const ADDED_CHECK: &str = "SQLite would check the old rows with this node's own clock or random numbers; \
                           leave that function out of the added constraint";
const DATA_VERSION: &str = "this PRAGMA differs between nodes";
const EXPLAIN: &str = "EXPLAIN differs between nodes; use it in a query";
const HIDDEN_COLUMN: &str = "the column with the name of its FTS5 table differs between nodes; \
                             use it only with MATCH, or in a function such as bm25()";
const VACUUM: &str = "instead of VACUUM, use PRAGMA incremental_vacuum";

/// The times of an entry, and the version of its rules.
#[derive(Copy, Clone, Debug, Default)]
pub(crate) struct Clock {
    pub(crate) log_time: Duration,
    /// The date of the entry. It is `None` only in the replay of a stored log from before version 2 of the library.
    /// A replay must give the same rows and errors again, so the rules of that version apply only if there is a date.
    pub(crate) date: Option<SystemTime>,
    /// The version of the library that is in force.
    pub(crate) library: u32,
}

impl Clock {
    /// Returns these times with the version of the library that applies on this thread.
    pub(crate) fn new(log_time: Duration, date: Option<SystemTime>) -> Clock {
        Clock { log_time, date, library: Rules::current().library }
    }

    /// Returns the clock for a check that belongs to no entry.
    pub(crate) fn of_check() -> Clock {
        Clock::new(Duration::ZERO, Some(SystemTime::UNIX_EPOCH))
    }

    /// Returns `false` only in the replay of a stored log, whose commands must keep their earlier results.
    pub(crate) fn has_version_3(self) -> bool {
        self.library >= 3
    }
}

/// The kind of the user's code that runs.
#[derive(Clone, Debug)]
pub(crate) enum Role {
    Query(Option<ReadScope>),
    /// A command or a digest, which must be deterministic. Holds the schema as it was before the call.
    Command(Arc<Schema>),
    /// Like `Command`, for a command that is known to change the schema.
    SchemaCommand(Arc<Schema>),
    Migration,
}

impl Role {
    /// Returns the shadow tables that existed before this command. Virtual tables keep their data in shadow
    /// tables, so the command must not change them directly. Returns `None` if that rule does not apply: for
    /// queries, for migrations, and for entries without a date.
    fn shadow_tables(&self, clock: Clock) -> Option<&Vec<String>> {
        match self {
            Role::Command(schema) | Role::SchemaCommand(schema) if clock.date.is_some() => {
                Some(&schema.shadow_tables)
            }
            Role::Command(_) | Role::SchemaCommand(_) | Role::Query(_) | Role::Migration => None,
        }
    }
}

/// The guard records here the effects of the statements of one call.
#[derive(Debug, Default)]
pub(crate) struct Seen {
    /// Whether a statement was prepared that creates or alters a table or a view.
    pub(crate) has_prepared_table: bool,
    /// Whether a statement was prepared that the authorizer might refuse in a command.
    pub(crate) has_prepared_local_read: bool,
    /// Whether a statement has run that changes the schema in any way.
    pub(crate) has_changed_schema: bool,
    /// Whether a change of the schema has declared a deferred foreign key, even if the command has dropped the
    /// key again.
    pub(crate) has_deferred_key: bool,
    /// The shadow tables that the statements of this call have created.
    new_shadow_tables: Vec<String>,
    /// Whether a statement has asked to shrink the database: see `shrink.rs`.
    pub(crate) asks_to_shrink: bool,
    /// Whether the latest statement that has begun to run is a `CREATE`.
    is_in_create: bool,
    /// Whether the authorizer's latest action was the drop of a virtual table.
    is_after_drop: bool,
    /// Whether a statement has rolled back the whole transaction.
    pub(crate) has_rolled_back: bool,
    /// Whether an SQL function has asked for the date of the entry.
    pub(crate) has_asked_date: bool,
    /// The date functions that were asked for the current time, as in `date('now')`, whether or not that was
    /// allowed.
    pub(crate) now_in: DateFunctions,
    /// Why the call must fail, even if the user's code has handled all errors and returns `Ok`.
    pub(crate) fault: Option<&'static str>,
    /// Why the latest statement was refused.
    refusal: Option<String>,
    /// A way out for a statement that SQLite itself refuses.
    advice: Option<&'static str>,
}

/// A call of the user's code.
struct Call {
    role: Role,
    clock: Clock,
    seen: Seen,
    /// If set, the rollback hook uses this handle to interrupt the connection: see [`Guard::until_rollback`].
    at_rollback: Option<InterruptHandle>,
}

/// The state that the hooks of one connection share.
#[derive(Default)]
pub(crate) struct Guard {
    call: Mutex<Option<Call>>,
    /// Whether user code that must be deterministic is running: a command, a digest or a migration.
    is_command: AtomicBool,
    /// Whether [`Guard::allow_attach`] is running.
    allows_attach: AtomicBool,
}

impl Guard {
    /// Adds the hooks that each connection needs.
    pub(crate) fn install(connection: &mut Connection) -> rusqlite::Result<Arc<Guard>> {
        let guard = Arc::<Guard>::default();
        let [for_actions, for_steps, for_time] = [(); 3].map(|()| Arc::clone(&guard));
        connection
            .authorizer(Some(move |action: AuthContext<'_>| for_actions.authorize(&action)))?;
        connection.progress_handler(STEPS_PER_CHECK, Some(move || for_steps.is_abandoned()))?;
        let flags = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_INNOCUOUS;
        connection.create_scalar_function("log_time", 0, flags, move |_| {
            let time = for_time.in_call(|call| call.clock.log_time).unwrap_or_default();
            Ok(i64::try_from(time.as_millis()).unwrap_or(i64::MAX))
        })?;
        Ok(guard)
    }

    /// Adds the hooks for a connection that writes. Call [`Guard::release`] before the connection closes.
    pub(crate) fn watch_writes(
        self: &Arc<Guard>,
        connection: &mut Connection,
    ) -> rusqlite::Result<()> {
        let [for_commits, for_rollbacks, for_rows, for_statements] =
            [(); 4].map(|()| Arc::clone(self));
        // Refuses each commit during a command. After `OR ROLLBACK` has ended the transaction, a further
        // statement of the command would commit by itself.
        connection.commit_hook(Some(move || for_commits.is_command()))?;
        connection.rollback_hook(Some(move || {
            for_rollbacks.in_call(|call| {
                call.seen.has_rolled_back = true;
                call.at_rollback.iter().for_each(InterruptHandle::interrupt);
            });
        }))?;
        connection.update_hook(Some(move |_, _: &str, _: &str, rowid| {
            if rowid == i64::MAX {
                for_rows.in_call(|call| call.seen.fault = Some(LAST_ROWID));
            }
        }))?;
        let trace = move |event: TraceEvent<'_>| {
            if !for_statements.is_command() {
                return;
            }
            if let TraceEvent::Stmt(statement, sql) = event {
                let is_nested = sql.starts_with("--") && statement.sql() != sql;
                for_statements.in_call(|call| call.begins(sql, is_nested));
            } else if let TraceEvent::Profile(statement, _) = event
                // SQLite reports only the end of an `EXPLAIN`, which runs no bytecode.
                && statement.get_status(StatementStatus::VmStep) == 0
                && tokens(&statement.sql()).next().is_some_and(|it| it.is_keyword("EXPLAIN"))
            {
                for_statements.in_call(|call| call.fail_from_version_3(EXPLAIN));
            }
        };
        let events = TraceEventCodes::SQLITE_TRACE_STMT | TraceEventCodes::SQLITE_TRACE_PROFILE;
        connection.trace_v2(events, Some(trace))
    }

    /// Removes the hooks that a rollback can call. When a connection closes, rusqlite 0.44 frees the hooks
    /// before SQLite rolls the open transaction back, so SQLite would call a freed hook.
    pub(crate) fn release(connection: &mut Connection) {
        let _ = connection.rollback_hook(None::<fn()>);
        let _ = connection.trace_v2(TraceEventCodes::empty(), None::<fn(TraceEvent<'_>)>);
    }

    /// Runs code of the user under the rules of `role`. Returns its result, and what its statements have
    /// done.
    pub(crate) fn run<T>(
        &self,
        role: Role,
        clock: Clock,
        work: impl FnOnce() -> Result<T, SqlError>,
    ) -> (Result<T, SqlError>, Seen) {
        let is_migration = matches!(role, Role::Migration);
        self.is_command.store(!matches!(role, Role::Query(_)), Ordering::Relaxed);
        *lock(&self.call) = Some(Call { role, clock, seen: Seen::default(), at_rollback: None });
        let result = catch_unwind(AssertUnwindSafe(work));
        self.is_command.store(false, Ordering::Relaxed);
        let call = lock(&self.call).take();
        let runs_again = call.as_ref().is_some_and(Call::has_seen_old_state);
        let seen = call.map_or_default(|call| call.seen);
        let result = result.unwrap_or_else(|panic| match runs_again {
            true => Err(SqlError::new(ROLLED_BACK)),
            false => resume_unwind(panic),
        });
        let explain = |error: SqlError| match seen
            .refusal
            .clone()
            .filter(|_| error.primary_code() == ffi::SQLITE_AUTH)
        {
            // The error of a migration names its statement.
            Some(reason) if is_migration => {
                SqlError { message: format!("{error}: {reason}"), ..error }
            }
            Some(reason) => SqlError { message: reason, ..error },
            None => match seen.advice {
                Some(advice) => SqlError { message: format!("{error}; {advice}"), ..error },
                None => error,
            },
        };
        (result.map_err(explain), seen)
    }

    /// Runs `work`. If `work` rolls the transaction back, each further statement fails before it reads the
    /// database. Such a statement would otherwise see this node's latest database commit, which differs
    /// between nodes. Call this within [`Guard::run`].
    pub(crate) fn until_rollback<T>(
        &self,
        connection: &Connection,
        work: impl FnOnce() -> Result<T, SqlError>,
    ) -> Result<T, SqlError> {
        // Turns the statement cache off, so that a statement fails in the same way on all nodes. After the
        // rollback, a cached statement would fail when it runs, whereas an uncached one fails when it is
        // prepared. The command could notice this difference, and the nodes have different statements in
        // their caches.
        connection.set_prepared_statement_cache_capacity(0);
        // The rollback interrupts the connection, which makes the further statements fail. But SQLite forgets
        // an interrupt once no statement runs. So this dummy statement stays open until `work` returns.
        let mut statement = connection.prepare("SELECT 1")?;
        let mut running = statement.raw_query();
        running.next()?;
        self.in_call(|call| call.at_rollback = Some(connection.get_interrupt_handle()));
        work().map_err(|error| match error.code == ffi::SQLITE_INTERRUPT {
            true => SqlError::new(ROLLED_BACK),
            false => error,
        })
    }

    /// Runs a statement of this crate that attaches another database, as `VACUUM INTO` does.
    pub(crate) fn allow_attach<T>(&self, work: impl FnOnce() -> T) -> T {
        self.allows_attach.store(true, Ordering::Relaxed);
        let result = work();
        self.allows_attach.store(false, Ordering::Relaxed);
        result
    }

    pub(crate) fn is_command(&self) -> bool {
        self.is_command.load(Ordering::Relaxed)
    }

    pub(crate) fn date(&self) -> Option<SystemTime> {
        self.in_call(|call| {
            call.seen.has_asked_date = true;
            call.clock.date
        })?
    }

    /// Returns whether the running call is allowed to pass `'now'` to `function`.
    pub(crate) fn allows_now_in(&self, function: DateFunctions) -> bool {
        let allows = self.in_call(|call| {
            call.seen.now_in = call.seen.now_in.with(function);
            // An index or a generated column must not depend on the clock, so a command must not pass `'now'`
            // to a date function that occurs in any index or generated column. A command that changes the
            // schema is exempt, because `Writer::check_stored_dates` checks the result afterwards.
            !matches!(&call.role, Role::Command(schema) if schema.stored_dates.overlaps(function))
        });
        allows == Some(true)
    }

    fn in_call<T>(&self, look: impl FnOnce(&mut Call) -> T) -> Option<T> {
        lock(&self.call).as_mut().map(look)
    }

    fn is_abandoned(&self) -> bool {
        self.in_call(|call| call.is_abandoned()) == Some(true)
    }

    fn authorize(&self, context: &AuthContext<'_>) -> Authorization {
        // Outside of the user's code, everything but `ATTACH` is allowed. `ATTACH` stays forbidden because a
        // restore runs the statements of an image, which must not open other files.
        let attaches = matches!(context.action, AuthAction::Attach { .. });
        let outside_call = match attaches && !self.allows_attach.load(Ordering::Relaxed) {
            true => Authorization::Deny,
            false => Authorization::Allow,
        };
        self.in_call(|call| call.authorize(context)).unwrap_or(outside_call)
    }
}

impl Call {
    /// Returns whether a command may have read the database after it has rolled the transaction back. Such a
    /// read sees this node's latest commit, which differs between nodes. So the command's outcome, even a
    /// panic, may be unique to this node, and the writer runs the command again.
    fn has_seen_old_state(&self) -> bool {
        let is_command = matches!(self.role, Role::Command(_) | Role::SchemaCommand(_));
        is_command
            && self.seen.has_rolled_back
            && self.clock.date.is_some()
            && self.at_rollback.is_none()
    }

    fn is_abandoned(&self) -> bool {
        matches!(&self.role, Role::Query(Some(scope)) if scope.is_abandoned())
    }

    /// Returns the schema before this call, if the call is a command under version 3 of the library.
    fn schema_from_version_3(&self) -> Option<&Schema> {
        match &self.role {
            Role::Command(schema) | Role::SchemaCommand(schema) => {
                self.clock.has_version_3().then_some(schema)
            }
            Role::Query(_) | Role::Migration => None,
        }
    }

    fn fail_from_version_3(&mut self, fault: &'static str) {
        if self.schema_from_version_3().is_some() {
            self.seen.fault = Some(fault);
        }
    }

    /// Records that a statement begins to run. Unlike the authorizer, this also sees cached statements.
    fn begins(&mut self, sql: &str, is_nested: bool) {
        // Nested statements, which run within triggers and virtual tables, are ignored. SQLite reports such a
        // statement with `--` in front. That comments out only its first line, so any further lines would be
        // mistaken for a statement of the user.
        if is_nested {
            return;
        }
        let Some(first) = tokens(sql).next() else { return };
        let changes_schema = ["ALTER", "CREATE", "DROP"].iter().any(|word| first.is_keyword(word));
        self.seen.is_in_create = first.is_keyword("CREATE");
        if first.is_keyword("PRAGMA") {
            self.begins_pragma(sql);
        }
        if first.is_keyword("VACUUM") {
            self.seen.advice = self.schema_from_version_3().map(|_| VACUUM);
        }
        let shadow_tables = self.role.shadow_tables(self.clock);
        let has_shadows = shadow_tables
            .is_some_and(|old| !old.is_empty() || !self.seen.new_shadow_tables.is_empty());
        if !changes_schema && !has_shadows {
            return;
        }
        let tokens = Vec::from_iter(tokens(sql));
        let changes = |tables: &[String]| shadows::is_changed_by(&tokens, tables);
        if shadow_tables.is_some_and(|old| changes(old) || changes(&self.seen.new_shadow_tables)) {
            self.seen.fault = Some(SHADOW_TABLE);
        }
        let shadows = shadow_tables.into_iter().flatten().chain(&self.seen.new_shadow_tables);
        if hidden_column::is_read_by(&tokens, shadows) {
            self.fail_from_version_3(HIDDEN_COLUMN);
        }
        // The authorizer does not learn the new name of a table.
        if let [.., rename, _, name] = tokens[..]
            && first.is_keyword("ALTER")
            && rename.is_keyword("RENAME")
            && name.name().is_some_and(actions::is_reserved)
        {
            self.fail_from_version_3(actions::RESERVED);
        }
        self.seen.has_changed_schema |= changes_schema;
        self.seen.has_deferred_key |= changes_schema && has_deferred_key(&tokens);
        self.seen.new_shadow_tables.extend(shadows::created_by(&tokens));
        // When `ALTER TABLE` adds a constraint, SQLite checks the existing rows with its built-in functions,
        // and not with the replacements in `functions.rs`. So the constraint must not call a function whose
        // result differs between nodes.
        let adds_constraint = first.is_keyword("ALTER")
            && tokens.windows(2).any(|it| {
                it[0].is_keyword("ADD")
                    && (it[1].is_keyword("CHECK") || it[1].is_keyword("CONSTRAINT"))
            });
        let is_unsteady = || {
            calls(&tokens).any(|(word, inner)| word.is_keyword("CHECK") && has_unsteady_call(inner))
        };
        if adds_constraint && self.clock.date.is_some() && is_unsteady() {
            self.seen.fault = Some(ADDED_CHECK);
        }
    }

    fn begins_pragma(&mut self, sql: &str) {
        let ([_, _, Token::Mark('.'), name, ..] | [_, name, ..]) = Vec::from_iter(tokens(sql))[..]
        else {
            return;
        };
        self.seen.asks_to_shrink |= name.is_named(shrink::PRAGMA);
        // The authorizer cannot tell `main.data_version` from the same pragma of a full-text table.
        if name.is_named("data_version") {
            self.fail_from_version_3(DATA_VERSION);
        }
    }

    /// Returns whether a command makes an FTS3 table create its shadow table `stat`, which happens at the
    /// table's first `merge`. If the command were then undone, the next commit would fail.
    fn creates_shadow_table_late(&self, action: AuthAction<'_>) -> bool {
        let AuthAction::CreateTable { table_name } = action else { return false };
        let Some(old) = self.role.shadow_tables(self.clock) else { return false };
        let mut shadows = old.iter().chain(&self.seen.new_shadow_tables);
        !self.seen.is_in_create
            && table_name.ends_with("_stat")
            && shadows.any(|it| it.eq_ignore_ascii_case(table_name))
    }

    fn authorize(&mut self, context: &AuthContext<'_>) -> Authorization {
        use AuthAction::{AlterTable, CreateTable, CreateView, CreateVtable, Pragma};
        let action = context.action;
        // Stops a query whose caller is no longer waiting. The progress handler cannot stop a series of short
        // statements, because SQLite counts the steps of each statement separately.
        if self.is_abandoned() {
            return Authorization::Deny;
        }
        let is_migration = matches!(self.role, Role::Migration);
        if is_migration && has_no_effect_in_migration(action) {
            return Authorization::Ignore;
        }
        if is_migration && is_pragma(action, "legacy_alter_table") {
            return Authorization::Allow;
        }
        if is_pragma(action, shrink::PRAGMA)
            && (is_migration || self.schema_from_version_3().is_some())
        {
            return Authorization::Allow;
        }
        // Detects the user's own `PRAGMA data_version` by its lack of a database name. Full-text tables run
        // this pragma internally too, but always with a name, as in `PRAGMA main.data_version`.
        let reads_data_version =
            context.database_name.is_none() && is_pragma(action, "data_version");
        self.seen.has_prepared_local_read |=
            reads_data_version || actions::may_depend_on_restarts(action);
        // SQLite reports each drop as a deletion too. But a drop runs no trigger.
        let is_drop = matches!(action, AuthAction::DropVtable { .. });
        let is_part_of_drop = std::mem::replace(&mut self.seen.is_after_drop, is_drop);
        let refusal = match refusal(context) {
            None if is_part_of_drop && matches!(action, AuthAction::Delete { .. }) => None,
            Some(TEMPORARY) if is_migration => None,
            None if reads_data_version && self.clock.date.is_some() => Some(DATA_VERSION),
            None if self.creates_shadow_table_late(action) => {
                self.seen.fault = Some(LATE_SHADOW_TABLE);
                Some(LATE_SHADOW_TABLE)
            }
            None => self.schema_from_version_3().and_then(|schema| {
                actions::restart_refusal(context, schema, &self.seen.new_shadow_tables)
            }),
            refusal => refusal,
        };
        if let Some(reason) = refusal {
            // The pragma's name is added to the message only in a migration. A command's error is its
            // response, so a replay of a stored log needs the same text.
            self.seen.refusal = Some(match (action, is_migration) {
                (Pragma { pragma_name, .. }, true) => format!("{reason}: {pragma_name}"),
                _ => reason.to_owned(),
            });
            // SQLite reports a refused function with an ordinary error code, which would hide the reason.
            if let AuthAction::Function { .. } = action {
                self.seen.fault = Some(reason);
            }
            return Authorization::Deny;
        }
        self.seen.has_prepared_table |= matches!(
            action,
            CreateTable { .. } | AlterTable { .. } | CreateView { .. } | CreateVtable { .. }
        );
        Authorization::Allow
    }
}
