//! Keeps the statements of a user from breaking the replication.

use std::hash::{BuildHasher, RandomState};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;

use rusqlite::functions::FunctionFlags;
use rusqlite::hooks::{AuthAction, AuthContext, Authorization};
use rusqlite::{CachedStatement, Connection, ffi};

use crate::{SqlError, lock};

/// The tables and the savepoint of this crate begin with this prefix.
pub(crate) const PREFIX: &str = "_raft_";

/// The pragmas that change nothing. Virtual tables and `ALTER TABLE` use some of them.
const PRAGMAS: [&str; 10] = [
    "foreign_key_check",
    "foreign_key_list",
    "index_info",
    "index_list",
    "index_xinfo",
    "integrity_check",
    "quick_check",
    "table_info",
    "table_list",
    "table_xinfo",
];
/// The pragmas that change nothing if they have no argument.
const READABLE_PRAGMAS: [&str; 3] = ["data_version", "page_size", "user_version"];

/// Runs a statement of this crate. The guard does not see a statement that a user finds in the cache, so
/// the text gets a random comment.
pub(crate) fn run_own(connection: &Connection, sql: &str) -> rusqlite::Result<()> {
    prepare_own(connection, sql)?.execute([]).map(drop)
}

/// As [`run_own`], but only prepares the statement.
pub(crate) fn prepare_own<'c>(
    connection: &'c Connection,
    sql: &str,
) -> rusqlite::Result<CachedStatement<'c>> {
    static COMMENT: LazyLock<String> =
        LazyLock::new(|| format!("/* {} */", RandomState::new().hash_one(())));
    connection.prepare_cached(&[&COMMENT, sql].concat())
}

/// The state that the hooks of one connection share.
#[derive(Default)]
pub(crate) struct Guard {
    /// Whether code of the user runs.
    is_user: AtomicBool,
    /// Whether that code changes the database, and so must be deterministic.
    is_command: AtomicBool,
    log_time_millis: AtomicI64,
    /// Whether a statement has created or altered a table or a view.
    pub(crate) has_changed_schema: AtomicBool,
    /// Whether a row has got the greatest rowid. SQLite picks later rowids at random.
    pub(crate) has_used_last_rowid: AtomicBool,
    /// Why the latest statement was refused.
    refusal: Mutex<Option<&'static str>>,
}

impl Guard {
    pub(crate) fn install(connection: &mut Connection) -> rusqlite::Result<Arc<Guard>> {
        let guard = Arc::<Guard>::default();
        let [for_actions, for_commits, for_rows, for_time] = [(); 4].map(|()| Arc::clone(&guard));
        connection
            .authorizer(Some(move |action: AuthContext<'_>| for_actions.authorize(&action)))?;
        // After `OR ROLLBACK` has ended the transaction, a further statement would commit by itself.
        connection.commit_hook(Some(move || for_commits.is_command()))?;
        connection.update_hook(Some(move |_, _: &str, _: &str, rowid| {
            for_rows.has_used_last_rowid.fetch_or(rowid == i64::MAX, Ordering::Relaxed);
        }))?;
        let flags = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_INNOCUOUS;
        connection.create_scalar_function("log_time", 0, flags, move |_| {
            Ok(for_time.log_time_millis.load(Ordering::Relaxed))
        })?;
        Ok(guard)
    }

    /// Runs code of the user at this log time.
    pub(crate) fn run<T>(
        &self,
        time: Duration,
        is_command: bool,
        work: impl FnOnce() -> Result<T, SqlError>,
    ) -> Result<T, SqlError> {
        let millis = i64::try_from(time.as_millis()).unwrap_or(i64::MAX);
        self.log_time_millis.store(millis, Ordering::Relaxed);
        self.is_command.store(is_command, Ordering::Relaxed);
        self.is_user.store(true, Ordering::Relaxed);
        let result = catch_unwind(AssertUnwindSafe(work));
        self.is_user.store(false, Ordering::Relaxed);
        self.is_command.store(false, Ordering::Relaxed);
        let refusal = lock(&self.refusal).take();
        let result = result.unwrap_or_else(|panic| resume_unwind(panic));
        result.map_err(|error| match refusal.filter(|_| error.primary_code() == ffi::SQLITE_AUTH) {
            Some(reason) => SqlError { message: reason.to_owned(), ..error },
            None => error,
        })
    }

    /// Runs a statement of this crate within [`Guard::run`].
    pub(crate) fn exempt<T>(&self, work: impl FnOnce() -> T) -> T {
        self.is_user.store(false, Ordering::Relaxed);
        let result = work();
        self.is_user.store(true, Ordering::Relaxed);
        result
    }

    pub(crate) fn is_command(&self) -> bool {
        self.is_command.load(Ordering::Relaxed)
    }

    fn authorize(&self, context: &AuthContext<'_>) -> Authorization {
        let is_user = self.is_user.load(Ordering::Relaxed);
        // The statements in the image of a snapshot must not reach other files either.
        let is_checked = is_user || matches!(context.action, AuthAction::Attach { .. });
        if let Some(reason) = refusal(context).filter(|_| is_checked) {
            *lock(&self.refusal) = Some(reason);
            return Authorization::Deny;
        }
        if is_user
            && matches!(
                context.action,
                AuthAction::CreateTable { .. }
                    | AuthAction::AlterTable { .. }
                    | AuthAction::CreateView { .. }
                    | AuthAction::CreateVtable { .. }
            )
        {
            self.has_changed_schema.store(true, Ordering::Relaxed);
        }
        Authorization::Allow
    }
}

#[expect(clippy::wildcard_enum_match_arm, reason = "all other actions are allowed")]
fn refusal(context: &AuthContext<'_>) -> Option<&'static str> {
    use AuthAction::*;
    const TEMPORARY: &str = "temporary objects are not replicated; use a normal one, or WITH";
    let is_temporary = context.database_name == Some("temp");
    let is_among =
        |name: &str, names: &[&str]| names.iter().any(|it| it.eq_ignore_ascii_case(name));
    match context.action {
        Transaction { .. } => {
            Some("each command and query is a transaction already; use SAVEPOINT")
        }
        Attach { .. } | Detach { .. } | Unknown { code: ffi::SQLITE_ATTACH, .. } => {
            Some("other databases are not replicated, so they cannot be attached")
        }
        Analyze { .. } => Some("ANALYZE could change the order of rows on only some nodes"),
        Pragma { pragma_name, pragma_value } => {
            let reads = is_among(pragma_name, &PRAGMAS)
                || (pragma_value.is_none() && is_among(pragma_name, &READABLE_PRAGMAS));
            (!reads).then_some("this PRAGMA is not replicated")
        }
        CreateTempIndex { .. }
        | CreateTempTable { .. }
        | CreateTempTrigger { .. }
        | CreateTempView { .. } => Some(TEMPORARY),
        // `CREATE … temp.name` inserts into the schema table of that database.
        Insert { .. } if is_temporary => Some(TEMPORARY),
        Read { table_name: name, .. } | CreateVtable { module_name: name, .. }
            if is_among(name, &["dbstat"]) =>
        {
            Some("dbstat describes the file of this node; read it with the sqlite3 shell")
        }
        Savepoint { savepoint_name: name, .. }
        | CreateView { view_name: name }
        | CreateTable { table_name: name }
        | CreateVtable { table_name: name, .. }
        | CreateIndex { table_name: name, .. }
        | CreateTrigger { table_name: name, .. }
        | AlterTable { table_name: name, .. }
        | DropTable { table_name: name }
        | DropTempTable { table_name: name }
        | Insert { table_name: name }
        | Update { table_name: name, .. }
        | Delete { table_name: name }
        | Read { table_name: name, .. } => name
            .get(..PREFIX.len())
            .is_some_and(|start| start.eq_ignore_ascii_case(PREFIX))
            .then_some("names that begin with _raft_ belong to the replication"),
        _ => None,
    }
}
