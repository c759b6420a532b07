//! Carries the log time from an export to an import, because rows may hold deadlines in that time.
//!
//! The time is stored as a view. A view survives `.dump` and `VACUUM`, and is not among the application's tables.

use std::time::Duration;

use rusqlite::Connection;

use crate::SqlError;

const VIEW: &str = "_raft_log_time";

/// Two centuries. The log stores its time in 64 bits of nanoseconds, which last for almost six.
const MILLIS_MAX: i64 = 200 * 365 * 24 * 3600 * 1000;

pub(crate) fn put(file: &Connection, time: Duration) -> rusqlite::Result<()> {
    // A stored database may have the view already.
    let millis = time.as_nanos().div_ceil(1_000_000);
    file.execute_batch(&format!(
        "DROP VIEW IF EXISTS {VIEW}; CREATE VIEW {VIEW} AS SELECT {millis} AS millis"
    ))
}

/// Removes the time from a file, and returns it. A file that was never exported begins at 0.
pub(crate) fn take(file: &Connection) -> Result<Duration, SqlError> {
    if !file.prepare("SELECT 1 FROM sqlite_schema WHERE name = ?")?.exists([VIEW])? {
        return Ok(Duration::ZERO);
    }
    let millis = file.query_one(&format!("SELECT * FROM {VIEW}"), [], |row| row.get(0));
    let Ok(millis @ 0..=MILLIS_MAX) = millis else {
        return Err(SqlError::new(format!(
            "the view {VIEW} must have one row with the log time in milliseconds, at most {MILLIS_MAX}"
        )));
    };
    file.execute_batch(&format!("DROP VIEW {VIEW}"))?;
    Ok(Duration::from_millis(millis.cast_unsigned()))
}
