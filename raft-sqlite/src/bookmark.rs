//! The table `_raft_bookmark`, in which the node stores its bookmark: the last applied entry and the client
//! sessions. The bytes that one database commit appends to the bookmark are called a *frame*. Each frame has
//! its own row. Each save replaces all rows.
//!
//! The bookmark must change in the same transaction as the user's tables. Otherwise a crash could keep the
//! changes of a command without its bookmark, and the restarted node would apply the command again.

use std::hash::{BuildHasher, RandomState};

use rusqlite::{Connection, OptionalExtension, params};

use crate::SqlError;
use crate::guard::{prepare_own, run_own};

/// Identifies one commit of one database file. The page checksums are stored with this id, so that they are
/// never compared with the pages of another commit or another file.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) struct CommitId(pub(crate) u64);

impl CommitId {
    /// Combines the rowid of a bookmark row with the checksum of its frame. The rowid alone does not suffice,
    /// because every file that release 0.1.2 has stored numbers its rows from 1.
    fn of(rowid: i64, frame: &[u8]) -> CommitId {
        CommitId(rowid.cast_unsigned() ^ u64::from(crc32fast::hash(frame)) << 32)
    }

    /// Returns `None` if the bookmark has no row.
    pub(crate) fn read(connection: &Connection) -> Result<Option<CommitId>, SqlError> {
        let last = "SELECT rowid, frame FROM _raft_bookmark ORDER BY rowid DESC LIMIT 1";
        let id = |row: &rusqlite::Row<'_>| Ok(CommitId::of(row.get(0)?, frame_in(row, 1)?));
        Ok(connection.query_row(last, [], id).optional()?)
    }

    /// Returns the rowid for a save that follows this commit. A save deletes all rows, so only this rowid shows
    /// after a crash which commit came before it. The rowid looks random, and is below 2^62.
    pub(crate) fn row_of_next_save(self) -> i64 {
        (self.0.rotate_left(32).wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 2).cast_signed()
    }
}

/// Returns the number of commits after `commit`, or `None` if the bookmark does not show that commit.
pub(crate) fn commits_since(
    connection: &Connection,
    commit: CommitId,
) -> Result<Option<usize>, SqlError> {
    let mut select =
        connection.prepare("SELECT rowid, frame FROM _raft_bookmark ORDER BY rowid DESC")?;
    let mut rows = select.raw_query();
    let mut later = 0;
    while let Some(row) = rows.next()? {
        let rowid = row.get(0)?;
        if CommitId::of(rowid, frame_in(row, 1)?) == commit {
            return Ok(Some(later));
        }
        later += 1;
        if rowid == commit.row_of_next_save() {
            return Ok(Some(later));
        }
    }
    Ok(None)
}

/// Returns a random rowid for the first row of a new or restored file, so that commit ids do not repeat. It is below 2^62,
/// which leaves room for all later rows.
pub(crate) fn random_row() -> i64 {
    (RandomState::new().hash_one(()) >> 2).cast_signed()
}

pub(crate) fn read(connection: &Connection) -> Result<Vec<u8>, SqlError> {
    let mut frames = connection.prepare("SELECT frame FROM _raft_bookmark ORDER BY rowid")?;
    let mut rows = frames.raw_query();
    let mut bookmark = Vec::new();
    while let Some(row) = rows.next()? {
        bookmark.extend_from_slice(frame_in(row, 0)?);
    }
    Ok(bookmark)
}

/// Appends `frame` to the bookmark. With a `first_row`, the frame instead replaces the whole bookmark, and is
/// stored under that rowid.
pub(crate) fn write(
    connection: &Connection,
    frame: &[u8],
    first_row: Option<i64>,
) -> Result<CommitId, SqlError> {
    if first_row.is_some() {
        run_own(connection, "DELETE FROM _raft_bookmark")?;
    }
    let mut insert =
        prepare_own(connection, "INSERT INTO _raft_bookmark (rowid, frame) VALUES (?, ?)")?;
    Ok(CommitId::of(insert.insert(params![first_row, frame])?, frame))
}

/// Returns the frame in a column. A value that is neither a blob nor a text becomes an invalid frame, so that
/// the node reports a damaged bookmark.
fn frame_in<'r>(row: &'r rusqlite::Row<'_>, column: usize) -> rusqlite::Result<&'r [u8]> {
    Ok(row.get_ref(column)?.as_bytes().unwrap_or(b"?"))
}
