//! Implements the traits of `raft-rsm` for a [`SqlMachine`].

use std::cell::OnceCell;
use std::marker::PhantomData;
use std::panic::resume_unwind;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use raft_rsm::testing::while_in_force;
use raft_rsm::{Admission, Authorization, Context, Database, Reader, SnapshotView, StateMachine};
use rusqlite::Connection;

use crate::checkpoints::Checkpoints;
use crate::error::to_io;
use crate::files::Folder;
use crate::guard::prepare_own;
use crate::writer::Writer;
use crate::{SqlError, SqlMachine, image};

/// The state machine of `M`. Create it with `Sqlite::<M>::default()`.
///
/// A node keeps the database in the file `state/state.db` of its data directory, which the `sqlite3` shell
/// can read at any time. Without a data directory, as in a test, the database is in memory.
pub struct Sqlite<M> {
    /// The connections close in the order of these fields, and the last one removes the WAL.
    files: Option<Files>,
    /// Empty until the database is used.
    writer: OnceCell<Writer>,
    machine: PhantomData<fn() -> M>,
}

struct Files {
    folder: Arc<Folder>,
    /// `None` between a restore and its save.
    checkpoints: Option<Checkpoints>,
}

impl Drop for Files {
    fn drop(&mut self) {
        self.folder.close_views();
    }
}

impl<M: SqlMachine> Sqlite<M> {
    fn writer(&self) -> &Writer {
        self.writer.get_or_init(|| or_stop(None, in_memory::<M>()))
    }

    fn with_writer<T>(
        &mut self,
        work: impl FnOnce(&mut Writer) -> Result<T, SqlError>,
    ) -> Result<T, SqlError> {
        self.writer();
        self.writer.get_mut().map_or_else(|| Err(SqlError::new("the database is closed")), work)
    }

    fn folder(&self) -> Option<&Arc<Folder>> {
        self.files.as_ref().map(|files| &files.folder)
    }

    fn write(&mut self, frame: &[u8], is_save: bool) -> io::Result<()> {
        let committed = self.with_writer(|writer| writer.commit(frame, is_save));
        let (Some(files), Some(writer)) = (&mut self.files, self.writer.get()) else {
            return committed.map_err(SqlError::into_io);
        };
        committed.map_err(|error| files.folder.remember(error.into_io()))?;
        // The changes are committed, so no later error may have the kind of a full disk.
        let Some(checkpoints) = &mut files.checkpoints else {
            self.writer.take();
            let opened = files.folder.save_restore().and_then(|()| files.folder.open());
            let (writer, checkpoints) = opened.map_err(io::Error::other)?;
            (self.writer, files.checkpoints) = (writer.into(), Some(checkpoints));
            return Ok(());
        };
        checkpoints.committed(&writer.connection, is_save).map_err(io::Error::other)
    }
}

impl<M: SqlMachine> StateMachine for Sqlite<M> {
    type Command = M::Command;
    type Response = Result<M::Response, SqlError>;
    type Query = M::Query;
    type Answer = Result<M::Answer, SqlError>;

    fn service_name() -> Option<&'static str> {
        M::service_name()
    }

    fn version() -> u32 {
        u32::try_from(M::MIGRATIONS.len()).unwrap_or(u32::MAX).max(1)
    }

    fn since(command: &M::Command) -> u32 {
        M::since(command)
    }

    fn admission(&self) -> Admission<M::Command> {
        Arc::new(M::admit)
    }

    fn authorization(&self) -> Authorization<M::Command> {
        Arc::new(M::authorize)
    }

    fn apply(&mut self, context: &Context, command: M::Command) -> Self::Response {
        let (context, version) = (*context, context.version());
        let not_serializable = |error: postcard::Error| SqlError::new(error.to_string());
        let bytes = postcard::to_allocvec(&command).map_err(not_serializable)?;
        let again = Box::new(move |transaction: &Connection| {
            let command = postcard::from_bytes(&bytes).map_err(not_serializable)?;
            while_in_force(version, || M::apply(transaction, &context, command).map(drop))
        });
        let apply = |transaction: &Connection| M::apply(transaction, &context, command);
        let result = self.with_writer(|writer| writer.change(context.time, apply, again));
        or_stop(self.folder(), result)
    }

    fn migrate(&mut self, context: &Context) {
        let result =
            self.with_writer(|writer| migrate::<M>(writer, context.time, context.version()));
        or_stop(self.folder(), result);
    }

    fn query(&self, query: M::Query) -> Self::Answer {
        self.query_with_time(query, Duration::ZERO)
    }

    fn query_with_time(&self, query: M::Query, time: Duration) -> Self::Answer {
        unless_local(self.folder(), self.writer().query(time, false, |view| M::query(view, query)))
    }

    fn digest(&self, context: &Context) -> Option<u64> {
        let sql = M::digest_sql(context)?;
        let mut rows = Vec::new();
        let written = self.writer().query(context.time, true, |view| {
            let written = image::write_rows(view, &sql, &mut rows);
            written.map_err(|error| {
                error.downcast().unwrap_or_else(|it| SqlError::new(it.to_string()))
            })
        });
        // A wrong statement fails on all nodes, and should not stop them.
        unless_local(self.folder(), written)
            .inspect_err(|error| tracing::error!(%error, "the statement of digest_sql has failed"))
            .map(|()| crc32fast::hash(&rows).into())
            .ok()
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        let Some(folder) = self.folder().cloned() else {
            // A database in memory has no read views.
            let mut bytes = Vec::new();
            let written = image::write(&self.writer().connection, &mut bytes);
            or_stop(None, written.map_err(|error| SqlError::new(error.to_string())));
            return Box::new(move |image: &mut dyn io::Write| image.write_all(&bytes));
        };
        let view = or_stop(Some(&folder), folder.view());
        Box::new(move |image: &mut dyn io::Write| {
            image::write(&view.connection, image).map_err(|error| folder.remember(error))
        })
    }

    fn restore(&mut self, image: &mut dyn io::Read) -> io::Result<()> {
        let connection = match self.folder() {
            Some(folder) => folder.begin_restore()?,
            None => Connection::open_in_memory().map_err(to_io)?,
        };
        let writer = Writer::new(connection).map_err(SqlError::into_io)?;
        image::read(&writer.connection, image)?;
        writer.set_up().map_err(SqlError::into_io)?;
        if let Some(files) = &mut self.files {
            files.checkpoints = None;
        }
        self.writer = writer.into();
        Ok(())
    }

    fn database(&mut self) -> Option<&mut dyn Database<M::Query, Self::Answer>> {
        Some(self)
    }
}

impl<M: SqlMachine> Database<M::Query, Result<M::Answer, SqlError>> for Sqlite<M> {
    fn open(&mut self, folder: Option<&Path>) -> io::Result<Vec<u8>> {
        (self.files, self.writer) = (None, OnceCell::new());
        let Some(folder) = folder.map(Folder::new).map(Arc::new) else { return Ok(Vec::new()) };
        // A mistake must show now, and not when it would stop all nodes at once.
        let mut trial = in_memory::<M>().map_err(io::Error::other)?;
        let tried =
            (2..=Self::version()).try_for_each(|to| migrate::<M>(&mut trial, Duration::ZERO, to));
        tried.map_err(io::Error::other)?;
        let (mut writer, checkpoints) = folder.open()?;
        let bookmark = initialize::<M>(&mut writer).and_then(|()| writer.bookmark());
        (self.files, self.writer) =
            (Some(Files { folder, checkpoints: Some(checkpoints) }), writer.into());
        bookmark.map_err(SqlError::into_io)
    }

    fn commit(&mut self, addition: &[u8]) -> io::Result<()> {
        self.write(addition, false)
    }

    fn save(&mut self, bookmark: &[u8]) -> io::Result<()> {
        self.write(bookmark, true)
    }

    fn verify(&mut self) -> io::Result<()> {
        let found = self.with_writer(|writer| {
            // A constraint may use the log's time, so it need not hold any more.
            writer.connection.execute_batch("PRAGMA ignore_check_constraints = ON")?;
            let found = prepare_own(&writer.connection, "PRAGMA integrity_check(1)")
                .and_then(|mut check| check.query_row([], |row| row.get::<_, String>(0)));
            writer.connection.execute_batch("PRAGMA ignore_check_constraints = OFF")?;
            Ok(found?)
        });
        match found.map_err(SqlError::into_io)?.replace('\n', " ") {
            found if found == "ok" => Ok(()),
            problem => Err(io::Error::new(io::ErrorKind::InvalidData, problem)),
        }
    }

    fn marks_failures(&self) -> bool {
        true
    }

    fn reader(&self) -> Option<Reader<M::Query, Result<M::Answer, SqlError>>> {
        let folder = Arc::clone(self.folder()?);
        Some(Arc::new(move |query, time| {
            unless_local(Some(&folder), folder.query(time, |view| M::query(view, query)))
        }))
    }
}

impl<M> Default for Sqlite<M> {
    fn default() -> Sqlite<M> {
        Sqlite { files: None, writer: OnceCell::new(), machine: PhantomData }
    }
}

impl<M> fmt::Debug for Sqlite<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path = self.writer.get().and_then(|writer| writer.connection.path());
        f.debug_struct("Sqlite").field("path", &path).finish_non_exhaustive()
    }
}

fn in_memory<M: SqlMachine>() -> Result<Writer, SqlError> {
    let mut writer = Writer::new(Connection::open_in_memory()?)?;
    writer.set_up()?;
    initialize::<M>(&mut writer).map(|()| writer)
}

/// Gives a new database the schema of version 1.
fn initialize<M: SqlMachine>(writer: &mut Writer) -> Result<(), SqlError> {
    if writer.version()? == 0 {
        migrate::<M>(writer, Duration::ZERO, 1)?;
        writer.commit(&[], false)?;
    }
    Ok(())
}

fn migrate<M: SqlMachine>(
    writer: &mut Writer,
    time: Duration,
    version: u32,
) -> Result<(), SqlError> {
    let sql = (1..).zip(M::MIGRATIONS).find(|(to, _)| *to == version).map_or("", |(_, sql)| sql);
    writer.migrate(time, version, sql)
}

/// Stops the node if `answer` is an error of its own disk.
fn unless_local<T>(
    folder: Option<&Arc<Folder>>,
    answer: Result<T, SqlError>,
) -> Result<T, SqlError> {
    match answer {
        // A query that sorts may fill the disk with temporary files. That harms no state.
        Err(error) if error.is_local() && !error.is_full() => or_stop(folder, Err(error)),
        answer => answer,
    }
}

fn or_stop<T>(folder: Option<&Arc<Folder>>, result: Result<T, SqlError>) -> T {
    match (result.map_err(SqlError::into_io), folder) {
        (Ok(value), _) => value,
        (Err(error), Some(folder)) => stop(&folder.remember(error)),
        (Err(error), None) => stop(&error),
    }
}

/// The type of the payload tells the node that this panic is no bug in a query. The node reports the text.
fn stop(error: &io::Error) -> ! {
    resume_unwind(Box::new(io::Error::new(error.kind(), format!("SQLite: {error}"))))
}
