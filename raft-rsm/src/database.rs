//! The trait of a state machine whose state lives in an embedded database.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crate::Context;

/// The embedded database of a state machine, which [`StateMachine::database`] returns. The crate
/// `raft-sqlite` implements it for SQLite, and `testing::check_database` tests an implementation.
/// For a key/value engine such as RocksDB, fjall or sled, use [`crate::rows`] instead.
///
/// The machine keeps its changes in an open transaction or in memory, where later commands and
/// [`StateMachine::query`] see them. Once the applied entries are durable in the node's own log, the node ends the
/// transaction with a *commit*, which needs no sync, or with a *save*, which must be durable. The node sends the
/// responses to the commands without waiting for the commit or the save.
///
/// Both calls pass bytes for the *bookmark*, which names the cluster and the last applied entry,
/// and holds the sessions. The state and the bookmark must change in one atomic step. After a crash,
/// the database must be at its last save or at any later commit. So **do not write a batch for each command**:
/// after a crash, the node would apply these commands a second time.
///
/// The node calls [`StateMachine::snapshot`] only directly after a commit or a save, so a read transaction
/// can serve as the snapshot's view of the state. The view must keep that state while the machine goes on. The node
/// sometimes writes one view twice, and both images must then have the same length.
///
/// [`StateMachine::restore`] also drops the uncommitted changes. It is followed by a save, and a [`Reader`] must not
/// see any part of the restored state before that save. After a crash between these two calls, the database must
/// have its earlier state and bookmark, or be like a new one. So a restore may use several batches, if it first
/// deletes the bookmark, and if [`Database::open`] removes its remains.
///
/// # Failures
///
/// A failure is an error of these methods or of a snapshot's view, or a panic of the machine. It stops the node, and
/// the kind of the error decides what the next start does. An [`io::Error`] as the payload of a panic counts too.
///
/// | kind | the next start |
/// |---|---|
/// | `InvalidData` | rebuilds the database |
/// | `WouldBlock`, `ResourceBusy`, `PermissionDenied`, `ReadOnlyFilesystem`, `StorageFull`, `QuotaExceeded`, `OutOfMemory`, `Unsupported`, too many open files; also as a source of the error | uses the database |
/// | any other kind, a panic without a kind, an error of `restore` | calls [`Database::verify`], writes a view and saves, and rebuilds the database if that fails |
///
/// The state comes from the node's log or, with [`crate::ServeOptions`], from another node. The old files stay in the
/// folder under hidden names until the new database has caught up, if the disk has room. Without a source, the node
/// moves and deletes nothing. It then starts if it can read the whole database.
///
/// A panic without a kind is not recorded if the database [marks its failures](Database::marks_failures) and has a
/// [`Database::scrub`].
///
/// [`StateMachine::database`]: crate::StateMachine::database
/// [`StateMachine::query`]: crate::StateMachine::query
/// [`StateMachine::restore`]: crate::StateMachine::restore
/// [`StateMachine::snapshot`]: crate::StateMachine::snapshot
pub trait Database<Query, Answer> {
    /// Closes the current database, and opens or creates the one in `folder`. Returns its bookmark: the bytes
    /// of its last save, followed by those of each later commit. A new database has an empty bookmark, and
    /// holds the initial state.
    ///
    /// `folder` is the folder `state` in the locked data directory. Create only plain files and
    /// subfolders in it, whose names consist of ASCII letters, digits, `-`, `_` and `.`. The backup of a stopped
    /// node leaves out hidden files and empty subfolders.
    ///
    /// With `None`, close the files, and return an empty bookmark. A node with a data directory needs no more,
    /// because it opens a folder again before it uses the state. But `raft-sim`, `testing::TestCluster`,
    /// and [`crate::Raft::start`] on a storage without a [data directory](crate::Storage::data_dir) run the machine
    /// after this call. To support them, also create a new database in memory or in a temporary folder. The
    /// snapshots of such a node contain the whole state.
    ///
    /// # Errors
    /// An error or a panic makes the node [rebuild the database](Database#failures). Unless the kind is
    /// `InvalidData`, the node first makes sure that no file is locked, and that this method opens an empty folder.
    /// It also rebuilds the database after two starts in a row whose process has ended during this call, if these
    /// have not changed the size of the files.
    /// To refuse the start and keep the files, as for a newer format, use [`io::ErrorKind::Unsupported`].
    fn open(&mut self, folder: Option<&Path>) -> io::Result<Vec<u8>>;

    /// Commits the changes, and appends `addition` to the bookmark. A commit needs no sync, because
    /// the log is durable. The size of `addition` depends on the commands since the previous commit, and not
    /// on the number of sessions. The node also commits if no command has changed the state.
    ///
    /// This method may do nothing at all, if the database has no [`Database::reader`], and if the view of a
    /// snapshot includes the uncommitted changes. The changes then wait for the next save, and [`Database::open`]
    /// returns only the bytes of the last save.
    ///
    /// # Errors
    /// The kind [`io::ErrorKind::StorageFull`] promises that the changes are still there, uncommitted.
    /// The node then refuses commands, and tries again. After any other error, it stops.
    fn commit(&mut self, addition: &[u8]) -> io::Result<()>;

    /// Commits the changes, replaces the whole bookmark, and makes the database durable. The node
    /// saves before it compacts its log ([`crate::Options::snapshot_log_bytes`]). With many sessions, `bookmark`
    /// can have many megabytes.
    ///
    /// # Errors
    /// As for [`Database::commit`].
    fn save(&mut self, bookmark: &[u8]) -> io::Result<()>;

    /// Checks the parts of the open database that a snapshot does not read, such as indexes. A
    /// [backup](crate::storage::Inspection::back_up_with) calls this method on its copy, and a node calls it
    /// after a [failure](Database#failures). The default checks nothing.
    ///
    /// # Errors
    /// The database is damaged. The backup then fails.
    fn verify(&mut self) -> io::Result<()> {
        Ok(())
    }

    /// Checks the next part of the database, so that the node finds damage that no request meets. Returns the
    /// pause until the next call, or `None` if there is nothing to check, as by default. Commands wait during a
    /// call, so it should take about a millisecond. The first call comes a second after the start. A host makes at
    /// most 20 calls a second for all its groups together.
    ///
    /// # Errors
    /// The node stops, unless the kind names a [cause outside of the database](Database#failures).
    fn scrub(&mut self) -> io::Result<Option<Duration>> {
        Ok(None)
    }

    /// Returns whether the machine's queries report a database failure by panicking with an `io::Error`. The
    /// node can then distinguish such a failure from a bug. Default: `false`. The node calls this method
    /// once, after [`Database::open`].
    ///
    /// With `false`, each panic in a query stops the node, because the database may be damaged. With `true`,
    /// only a panic whose payload is an [`io::Error`] stops the node: see [`std::panic::panic_any`]. Other
    /// panics then end only their query, as in a machine without a database.
    fn marks_failures(&self) -> bool {
        false
    }

    /// Returns a function that answers queries on other threads, while the machine applies commands.
    /// The node calls this method once, after [`Database::open`]. By default there is no such function, so a
    /// query never runs at the same time as a command.
    ///
    /// Subscriptions and queries that wait for [`crate::StateMachine::is_ready`] run between the commands,
    /// and do not use the function, except in `raft-sqlite`. While a full or stuck disk keeps the node from
    /// committing the transaction, all other queries run between the commands too.
    fn reader(&self) -> Option<Reader<Query, Answer>> {
        None
    }

    /// Returns whether the next query goes to the [reader](Database::reader), as by default. Otherwise it runs between
    /// the commands, which saves a commit and two switches of threads.
    fn wants_reader(&self) -> bool {
        true
    }

    /// Returns a checksum of the migration to each [version](crate::StateMachine::version), beginning with the
    /// schema of version 1. A new node takes no part in its cluster while a member has run a migration with
    /// another checksum. The node may call this method before [`Database::open`]. By default, nothing is compared.
    fn migration_checksums(&self) -> Vec<u32> {
        Vec::new()
    }

    /// Returns whether the `Reader` may also answer subscriptions. This has two conditions. Each query must
    /// use its [`crate::ReadScope`] to record which database commit it reads, and
    /// [`crate::StateMachine::is_ready`] must always be true.
    #[doc(hidden)]
    fn uses_read_scopes(&self) -> bool {
        false
    }

    /// Returns whether the open transaction has become too costly to keep open. The node asks after each
    /// entry. If the answer is `true`, the node commits the transaction early, provided that its own log has
    /// the applied entries on disk.
    #[doc(hidden)]
    fn wants_commit(&self) -> bool {
        false
    }

    /// Returns a checksum of this program's migrations, if the leader must call [`Database::try_migrations`]
    /// before it raises the version. The version rises only while all members have the same checksum.
    #[doc(hidden)]
    fn dry_run_checksum(&self) -> Option<u32> {
        None
    }

    /// Runs the migrations up to [`Context::version()`] on the current state, and undoes them. `is_upgrade` is
    /// `false` in a new cluster, which has no version in force yet.
    ///
    /// # Errors
    /// Why a migration has failed, as a text for the operator.
    #[doc(hidden)]
    fn try_migrations(&mut self, context: &Context, is_upgrade: bool) -> Result<(), String> {
        let (_, _) = (context, is_upgrade);
        Ok(())
    }

    /// A host calls this method before [`Database::open`]. The call tells the database that thousands of
    /// other databases may share its process, so it should use few resources.
    #[doc(hidden)]
    fn share_process(&mut self) {}

    /// Returns the conversions that the `backup` and `restore` subcommands use, if the database engine has
    /// its own file format, as SQLite does.
    #[doc(hidden)]
    fn plain_files(&self) -> Option<PlainFiles> {
        None
    }
}

/// Converts between a backup and a file that other programs can use. Each function takes its source first.
#[derive(Copy, Clone, Debug)]
pub struct PlainFiles {
    /// Reads the state from a plain file, and writes it as a backup.
    pub import: fn(&Path, &Path) -> io::Result<()>,
    /// Reads the state from a backup, and writes it as a plain file.
    pub export: fn(&Path, &Path) -> io::Result<()>,
}

/// A function that answers a query from a read view (a read transaction) of a [`Database`]. The view
/// must show the latest commit or save at the time of the call. Up to eight calls run at once.
///
/// The arguments are those of [`crate::StateMachine::query_with_time`]. [`Database::marks_failures`]
/// describes what happens if the function panics.
#[doc(alias = "read view")]
pub type Reader<Query, Answer> = Arc<dyn Fn(Query, Duration) -> Answer + Send + Sync>;
