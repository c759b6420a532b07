//! Converts the database of release 0.1.6, which has its rows and its bookmark in two keyspaces of their own.

use std::io;
use std::ops::Bound;

use raft_rsm::rows::adopt;

use crate::engine::{Fjall, to_io};

const ROWS: &str = "raft-rows";
const BOOKMARK: &str = "raft-bookmark";

pub(crate) fn convert(engine: Fjall) -> io::Result<Fjall> {
    let database = &engine.database;
    match (database.keyspace_exists(ROWS), database.keyspace_exists(BOOKMARK)) {
        (false, false) => return Ok(engine),
        (false, true) => {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "its rows are lost"));
        }
        (true, _) => {}
    }
    let rows = database.keyspace(ROWS, Default::default).map_err(to_io)?;
    let pieces = database.keyspace(BOOKMARK, Default::default).map_err(to_io)?;
    let mut bookmark = Vec::new();
    for piece in pieces.iter() {
        bookmark.extend_from_slice(&piece.value().map_err(to_io)?);
    }
    if !bookmark.is_empty() {
        tracing::info!("converting the database of an earlier release");
        // An open iterator would make fjall keep all new rows in memory, so each row is sought anew.
        let mut last = None::<fjall::Slice>;
        let next = || {
            let start = last.take().map_or(Bound::Unbounded, Bound::Excluded);
            let row = rows.range((start, Bound::Unbounded)).next()?.into_inner();
            last = row.as_ref().ok().map(|(key, _)| key.clone());
            Some(row.map(|(key, value)| (key.to_vec(), value.to_vec())).map_err(to_io))
        };
        adopt(engine.clone(), std::iter::from_fn(next), &bookmark)?;
    }
    // After a crash between these two steps, the rows have no bookmark, and are not converted again.
    database.delete_keyspace(pieces).map_err(to_io)?;
    database.persist(fjall::PersistMode::SyncAll).map_err(to_io)?;
    database.delete_keyspace(rows).map_err(to_io)?;
    Ok(engine)
}
