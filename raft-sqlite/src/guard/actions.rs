//! Judges the actions that SQLite's authorizer reports while it prepares a statement.

use rusqlite::ffi;
use rusqlite::hooks::{AuthAction, AuthContext, TransactionOperation};

use super::PREFIX;
use crate::schema::Schema;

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

/// Returns whether a migration ignores this action. Migrations that were written for other tools often begin
/// a transaction, or turn foreign keys off. The writer already does both for each migration.
pub(super) fn has_no_effect_in_migration(action: AuthAction<'_>) -> bool {
    is_pragma(action, "foreign_keys")
        || is_pragma(action, "defer_foreign_keys")
        || matches!(action, AuthAction::Transaction { operation } if operation != TransactionOperation::Rollback)
}

pub(super) fn is_pragma(action: AuthAction<'_>, name: &str) -> bool {
    matches!(action, AuthAction::Pragma { pragma_name, .. } if pragma_name.eq_ignore_ascii_case(name))
}

pub(super) const RESERVED: &str = "names that begin with _raft_ belong to the replication";

pub(super) fn is_reserved(name: &str) -> bool {
    name.get(..PREFIX.len()).is_some_and(|start| start.eq_ignore_ascii_case(PREFIX))
}

pub(crate) const TEMPORARY: &str =
    "temporary objects are not replicated; use a normal one, or WITH";

#[expect(clippy::wildcard_enum_match_arm, reason = "all other actions are allowed")]
pub(super) fn refusal(context: &AuthContext<'_>) -> Option<&'static str> {
    use AuthAction::*;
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
        | Read { table_name: name, .. } => is_reserved(name).then_some(RESERVED),
        _ => None,
    }
}

/// Returns whether [`restart_refusal`] refuses this action for some schema.
pub(super) fn may_depend_on_restarts(action: AuthAction<'_>) -> bool {
    changed_table(action).is_some() || calls_optimize(action) || may_read_hidden_column(action)
}

/// Refuses an action of a command whose result would depend on when the node has restarted or committed.
pub(super) fn restart_refusal(
    context: &AuthContext<'_>,
    schema: &Schema,
    new_shadow_tables: &[String],
) -> Option<&'static str> {
    let has_fts3 =
        || schema.shadow_tables.iter().chain(new_shadow_tables).any(|it| it.ends_with("_segdir"));
    if calls_optimize(context.action) && has_fts3() {
        return Some(
            "optimize() differs between nodes; use INSERT INTO name (name) VALUES ('optimize')",
        );
    }
    let is_reader =
        |name: &str| schema.hidden_column_readers.iter().any(|it| it.eq_ignore_ascii_case(name));
    if may_read_hidden_column(context.action) && context.accessor.is_some_and(is_reader) {
        return Some(super::HIDDEN_COLUMN);
    }
    let table = changed_table(context.action)?;
    let is_among = |names: &[String]| names.iter().any(|it| it.eq_ignore_ascii_case(table));
    let is_in_trigger = context.accessor.is_some();
    if is_in_trigger && (is_among(&schema.shadow_tables) || is_among(new_shadow_tables)) {
        return Some(super::SHADOW_TABLE);
    }
    is_among(&schema.with_shadow_trigger).then_some(SHADOW_TRIGGER)
}

pub(crate) const SHADOW_TRIGGER: &str =
    "a trigger on a shadow table of this table differs between nodes; drop the trigger";

fn may_read_hidden_column(action: AuthAction<'_>) -> bool {
    matches!(action, AuthAction::Read { table_name, column_name } if table_name == column_name)
}

fn calls_optimize(action: AuthAction<'_>) -> bool {
    matches!(action, AuthAction::Function { function_name } if function_name.eq_ignore_ascii_case("optimize"))
}

fn changed_table(action: AuthAction<'_>) -> Option<&str> {
    use AuthAction::{Delete, Insert, Update};
    let (Insert { table_name } | Update { table_name, .. } | Delete { table_name }) = action else {
        return None;
    };
    Some(table_name)
}
