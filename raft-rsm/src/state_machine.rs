//! The trait that a replicated service implements.

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use std::{fmt, io};

use raft_core::{LogIndex, Term};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::{Database, Principal, versions};

/// A deterministic state machine that is replicated.
///
/// The same commands in the same order must lead to the same state and the same responses on every
/// node. So the machine must not read a clock, draw random numbers, or depend on the iteration
/// order of a `HashMap`.
///
/// Commands, responses, queries and answers are serialized by postcard, which is not
/// self-describing. A new version of the machine may add fields that are marked with
/// [`Since`](crate::Since), and enum variants at the end. It must not remove, reorder or retype
/// anything. The machine declares its version number in [`StateMachine::version`].
///
/// Only four methods are required. Each of the others has a default.
///
/// | Purpose | Methods |
/// |---|---|
/// | Required | [`apply`](StateMachine::apply), [`query`](StateMachine::query), [`snapshot`](StateMachine::snapshot), [`restore`](StateMachine::restore) |
/// | Time: let things expire | [`advance`](StateMachine::advance), [`due`](StateMachine::due), [`query_with_time`](StateMachine::query_with_time) |
/// | Access: refuse requests | [`service_name`](StateMachine::service_name), [`admission`](StateMachine::admission), [`authorization`](StateMachine::authorization) |
/// | Versions: change the machine in a later release | [`version`](StateMachine::version), [`since`](StateMachine::since), [`migrate`](StateMachine::migrate) |
/// | Databases: keep the state on disk | [`database`](StateMachine::database) |
/// | Let a query wait for a change | [`is_ready`](StateMachine::is_ready) |
/// | Save switches of threads | [`never_blocks`](StateMachine::never_blocks) |
/// | Notice that the states of nodes differ | [`digest`](StateMachine::digest) |
/// | Learn that a backup was restored or the cluster recovered | [`recovered`](StateMachine::recovered) |
///
/// # Limits of requests
///
/// A node refuses a command or a query that is nested more than 1,024 levels deep, or 256 within a
/// [`SelfDescribing`](crate::SelfDescribing). Each struct, enum, option and collection is one level. The decoded
/// form may be at most 32 MiB larger than the serialized one, and decoding may use 1 MiB of stack, which a debug
/// build reaches earlier. A process decodes only one value over 1 MiB at a time. Snapshots and entries in the log
/// have none of these limits. A client limits the nesting of a result in the same way, and its memory to 32 MiB
/// plus 64 times its serialized size.
///
/// # If your code panics
///
/// | A panic in | Effect |
/// |---|---|
/// | `admission`, `authorization`, `since`, or the serde code of a new command | the command is refused |
/// | `query`, `query_with_time`, `is_ready`, or the serde code of a query or an answer | the query fails |
/// | the `Serialize` of a response | the command is applied, and its caller learns that there is no response |
/// | a function that the node calls once at its start | the start fails, and a host retries after five seconds |
/// | any other method of the machine or of its [`Database`] | the node stops |
/// | the function for `Tls::roles` | the connection is refused |
/// | the `Drop` of a command, a query or a result | the node may stop |
///
/// The node logs a failed request, and counts it in `Metrics::failed_requests`. If the machine has a database, a
/// panic in a query stops the node, unless [`Database::marks_failures`] returns `true`.
pub trait StateMachine: Send + 'static {
    /// A command that changes the state.
    ///
    /// Commands are stored in the log, so every later version must be able to read them. A field
    /// that a new version adds must be marked with [`Since`](crate::Since). Otherwise the node
    /// cannot read its own log and stops with [`crate::StopReason::Unreadable`].
    type Command: Serialize + DeserializeOwned + Send + 'static;
    /// The command result: the value that [`StateMachine::apply`] returns.
    ///
    /// The nodes compare their responses ([`crate::Options::divergence_check_entries`]), and count as diverged if
    /// these differ. The order within a map or a set does not count, but that of a list does. Fields that are marked with
    /// [`Since`](crate::Since) are compared only after their version has come into force.
    #[doc(alias = "command result")]
    type Response: Serialize + DeserializeOwned + Send + 'static;
    /// A question about the state.
    type Query: Serialize + DeserializeOwned + Send + 'static;
    /// The query result: the value that [`StateMachine::query`] returns.
    #[doc(alias = "query result")]
    type Answer: Serialize + DeserializeOwned + Send + 'static;

    // Required methods

    /// Applies one committed command.
    ///
    /// Every node calls this for every command. After a restart, a node calls it again for the commands that
    /// are not in its snapshot. A panic stops the node, and every other node stops too when it reaches the
    /// same command. Return errors in the response instead.
    fn apply(&mut self, context: &Context, command: Self::Command) -> Self::Response;

    /// Answers a query from the current state.
    fn query(&self, query: Self::Query) -> Self::Answer;

    /// Returns a frozen view of the state.
    ///
    /// Commands wait until this method returns, so it must be cheap: use
    /// [persistent collections](crate::guide::state_machine#large-states), such as `imbl::OrdMap`.
    /// The node writes the view to disk while it applies further commands. [`crate::checked_snapshot_of`] and
    /// [`crate::restore_into`] do the work of this method and of [`StateMachine::restore`], if the state
    /// implements the `serde` traits. The node also calls this method between snapshots, to compare the states.
    fn snapshot(&self) -> Box<dyn SnapshotView>;

    /// Replaces the whole state with the state in the image of a snapshot. Nothing of the previous
    /// state may remain.
    ///
    /// The image may come from another version of the program: the node may have been upgraded since the
    /// snapshot, or the leader that sent the image may run another version. If you decode the image with
    /// `postcard` inside this method, fields that are marked with [`Since`](crate::Since) are decoded
    /// correctly, whichever version wrote them. For other changes, an image should begin with a version
    /// number.
    ///
    /// # Errors
    /// The image cannot be read or is invalid. The node stops.
    fn restore(&mut self, image: &mut dyn io::Read) -> io::Result<()>;

    /// Returns a [`Restorer`], which reads the leader's snapshot while that is still arriving. With the default
    /// `None`, a follower calls [`StateMachine::restore`] after the transfer, and so catches up later.
    ///
    /// The node calls this method once at its start, after [`Database::open`]. `raft-sim` uses the restorer on
    /// every second node.
    fn restorer(&self) -> Option<Restorer<Self>>
    where
        Self: Sized,
    {
        None
    }

    // Time

    /// Ends everything in the state that has expired, which means that its deadline is at or before
    /// [`Context::time`].
    ///
    /// The node calls this method before each command. It also calls the method when a deadline has
    /// passed ([`StateMachine::due`]) and no command arrives. The method must be as deterministic
    /// as [`StateMachine::apply`]. By default, nothing expires.
    fn advance(&mut self, context: &Context) {
        let _ = context;
    }

    /// Returns the earliest deadline in the state, in log time ([`Context::time`]).
    ///
    /// If no command arrives by then, the leader writes a tick entry, which holds only the time. While it
    /// waits for the deadline, the leader also writes a tick entry every 1 to 5 seconds. After a change of
    /// leader or the return of a follower, it writes up to ten per second. It writes fewer while its own
    /// machine lags behind the log, which then delays the deadline on all nodes. If `advance` leaves an overdue
    /// deadline in the state, the leader writes a tick entry every 100 ms.
    ///
    /// A deadline never passes early. Log time stands still while the cluster has no leader, so each such
    /// period delays the deadline. If all nodes restart, or the new leader was down or cut off, the time
    /// since the last entry is not counted either. Sessions and idempotency keys get no regular tick entries, so
    /// they can lose a whole idle period in this way.
    fn due(&self) -> Option<Duration> {
        None
    }

    /// Answers a query whose answer depends on the time, such as the time that remains until a
    /// deadline. The node calls this method for each query. By default, it calls
    /// [`StateMachine::query`].
    ///
    /// `time` is this node's estimate of the current log time. The estimate is at least the [`Context::time`]
    /// of the last entry, and advances between entries. It differs between nodes and can go back. So use
    /// `time` only to show times, and let [`StateMachine::advance`] remove expired items.
    ///
    /// A machine that wraps another one should pass this call on. `raft-sim` does not call this method.
    fn query_with_time(&self, query: Self::Query, time: Duration) -> Self::Answer {
        let _ = time;
        self.query(query)
    }

    // Access

    /// Returns the name of the service, such as `"inventory"`. Default: `None`.
    ///
    /// A client sends its service name with each command and query. A node with a different service name
    /// refuses these requests with [`crate::ClientError::Refused`]. The names are not compared if the client
    /// or the node has no name. The node then applies every command whose bytes it can decode. The requests
    /// of operators work with any service.
    ///
    /// A node also stores the name with its data and its backups, and refuses the data of another service. So a
    /// new name needs the steps in `docs/storage.md`, and the machine of a host's group must keep its name.
    #[must_use]
    fn service_name() -> Option<&'static str>
    where
        Self: Sized,
    {
        None
    }

    /// Returns a function that checks each command before the command enters the log. For example,
    /// it can check the size.
    ///
    /// The node that receives a command calls the function. A refused command is never applied. But for a
    /// command with a name or a session, only the leader's function counts, and a repetition still gets its first
    /// response.
    /// The function takes no part in [`StateMachine::apply`], so nodes may use different rules
    /// without diverging. The node calls this method once, when it starts. By default, every
    /// command is admitted.
    ///
    /// Keep the function short. It may share its thread with other connections and with the protocol loop. It may
    /// also run on several threads at once.
    fn admission(&self) -> Admission<Self::Command> {
        Arc::new(|_| Ok(()))
    }

    /// Returns a function that checks whether a client may send a command, before the command enters
    /// the log. The function gets `None` for an anonymous client: one without a certificate, whose
    /// connection did not come through [`Streams::accept_as`](crate::transport::Streams::accept_as).
    ///
    /// The node calls the function after it has checked the client's role, and before the function from
    /// [`StateMachine::admission`]. The rules documented for the admission function also apply to the
    /// authorization function. Commands from the node's own process ([`crate::Raft::propose`]) have no client
    /// and skip this check. If a node [forwards](crate::Forwarding::for_client) a command, the function gets
    /// the original client, both on the forwarding node and on the leader. By default, the function accepts
    /// every command, so only the role is checked.
    fn authorization(&self) -> Authorization<Self::Command> {
        Arc::new(|_, _| Ok(()))
    }

    // Versions

    /// Returns the version of this machine's commands. Default: 1.
    ///
    /// Increase it by one in each release that adds a variant or field to a command, or that
    /// applies commands differently. During a rolling upgrade, the nodes tell each other their
    /// versions. The cluster puts a new version *in force* as soon as all members have it:
    ///
    /// - Until then, nodes refuse commands that need the new version, and nodes can still return to
    ///   the old program.
    /// - From then on, a node with an older program stops with [`crate::StopReason::Unreadable`].
    ///
    /// [`crate::Status::version`] shows the version in force, and [`crate::Options::version_max`] keeps a
    /// newer version from coming into force.
    #[must_use]
    fn version() -> u32
    where
        Self: Sized,
    {
        versions::FIRST
    }

    /// Returns the version in which the variant of this command was added. Default: 1.
    ///
    /// Nodes refuse the command until this version is in force. Fields that are marked with
    /// [`Since`](crate::Since) need no attention here.
    #[must_use]
    fn since(command: &Self::Command) -> u32
    where
        Self: Sized,
    {
        let _ = command;
        versions::FIRST
    }

    /// Changes the state for a new version of the machine, for example the schema of its database.
    /// By default, it does nothing.
    ///
    /// Every node calls this method at the entry that puts the version in force, before
    /// [`StateMachine::advance`]. There is one call for each version from 2 on, in ascending order. During a
    /// call, [`Context::version()`] returns the version to migrate to. A new cluster begins with version 1 too,
    /// so it runs all migrations. The method must be as deterministic as [`StateMachine::apply`], and
    /// commands wait until it returns.
    fn migrate(&mut self, context: &Context) {
        let _ = context;
    }

    // Databases

    /// Returns the embedded database that holds the state: `Some(self)`, if the machine implements
    /// [`Database`]. The default is `None`. The result must not change.
    ///
    /// With a database, the node calls neither [`StateMachine::saved_bookmark`] nor
    /// [`StateMachine::save_with_bookmark`].
    fn database(&mut self) -> Option<&mut dyn Database<Self::Query, Self::Answer>> {
        None
    }

    /// Returns the bookmark (checkpoint) of the last [`StateMachine::save_with_bookmark`], or no bytes if
    /// the database is new. By default, the method returns `None`, which means that the state is only in
    /// memory.
    ///
    /// [`StateMachine::database`] supersedes this method and `save_with_bookmark`. They remain for a machine
    /// that manages a database of its own, located outside of the data directory. The node never asks such a
    /// machine for a database commit between two saves.
    ///
    /// A *bookmark* names the last entry that the saved state contains, and holds the sessions at
    /// that entry. The node calls this method once, when it starts. It then applies only the entries
    /// after the bookmark. `testing::check_database` tests the rules of both methods.
    #[doc(alias = "checkpoint")]
    fn saved_bookmark(&self) -> Option<Vec<u8>> {
        None
    }

    /// For a machine with a database of its own: makes the state durable, in one atomic step with
    /// `bookmark`. After a restart, the database must have exactly the state of the last save,
    /// without any later change. There is one exception: if [`StateMachine::restore`] was called after that
    /// save, the database is allowed to be new (empty) instead. [`StateMachine::database`] supersedes this
    /// method.
    ///
    /// The node calls this method instead of taking a snapshot
    /// ([`crate::Options::snapshot_log_bytes`]), and then compacts its log. It takes a snapshot only
    /// for a follower, for [`crate::Raft::snapshot`], or during the upgrade that adds the database.
    /// A snapshot always directly follows a save, so a read transaction of the database can serve as the
    /// [`SnapshotView`]. Further saves may happen while the node writes the view.
    ///
    /// # Errors
    /// The database has failed. The node stops. The default implementation always fails.
    fn save_with_bookmark(&mut self, bookmark: &[u8]) -> io::Result<()> {
        let _ = bookmark;
        Err(io::Error::other("`save_with_bookmark` is not implemented"))
    }

    // Other methods

    /// Returns whether there is an answer to `query` yet. [`crate::Raft::query_when_ready`] waits
    /// until this method returns `true`, and so does each item of a [`crate::Subscription`].
    ///
    /// The node calls this method after each batch of commands for each waiting query, so it must
    /// be cheap. The entries up to index `since` did not make the query ready, so only later
    /// changes matter. In the first call, `since` is zero. After the first item of a subscription,
    /// `since` is at least the index of the latest item. Treat [`StateMachine::recovered`] as a
    /// change, because a subscriber may have seen a state that the recovery has lost.
    ///
    /// If the query is meant for subscriptions, and is ready for a `since` of zero, it must also be ready
    /// whenever its answer has changed after `since`. Otherwise a waiting subscriber keeps an outdated answer.
    fn is_ready(&self, query: &Self::Query, since: LogIndex) -> bool {
        let (_, _) = (query, since);
        true
    }

    /// Returns whether each single command and query is short, and never waits for a disk, a channel, a
    /// future or a lock that is held for long. Default: `false`. The node calls this method once, when it
    /// starts.
    ///
    /// With `true`, the node applies commands and answers queries in its own task, which saves two
    /// switches of threads. Work that the node expects to take 1 ms or more still runs on another thread
    /// ([`crate::Options::apply_inline_max`]), and so does the work of taking a snapshot, restoring a
    /// snapshot, or saving a database.
    ///
    /// The node estimates how long the work will take from the duration of the previous batch. It cannot
    /// interrupt a call that turns out to block or to compute for long. Such a call occupies a thread of the
    /// runtime, and until it returns, the node sends no heartbeats and completes no requests. The nodes of a
    /// cluster may differ in this value.
    fn never_blocks(&self) -> bool {
        false
    }

    /// Returns a digest of the state or of a part of it, which the nodes compare
    /// ([`crate::Options::divergence_check_entries`]). With the default `None`, they compare a hash of the state if
    /// [`StateMachine::snapshot`] calls [`crate::checked_snapshot_of`], and otherwise only the responses.
    ///
    /// Commands wait until this method returns. So keep a running checksum, or digest only a part of the
    /// state, selected by [`Context::index`]. If you add or change a digest, use the new one only once a new
    /// [version](Context::version()) is in force. Otherwise a node refuses the new program.
    fn digest(&self, context: &Context) -> Option<u64> {
        let _ = context;
        None
    }

    /// Tells the machine that a new cluster begins here, from a backup or from one surviving node
    /// ([`crate::storage::Recovery`]). Clients may have seen changes that the recovered state lacks. So the
    /// machine should remember the [`Context::index`] of this call, and answer with an error if a client asks
    /// to resume from a lower index, for example to continue a watch.
    ///
    /// Every node calls this method at the same entry. The default does nothing.
    fn recovered(&mut self, context: &Context) {
        let _ = context;
    }
}

/// The machine without a state. A `Client<()>` sends an operator's requests to any service.
impl StateMachine for () {
    type Command = ();
    type Response = ();
    type Query = ();
    type Answer = ();

    fn apply(&mut self, _: &Context, (): ()) {}

    fn query(&self, (): ()) {}

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        Box::new(|_: &mut dyn io::Write| Ok(()))
    }

    fn restore(&mut self, _: &mut dyn io::Read) -> io::Result<()> {
        Ok(())
    }
}

/// A function that checks a command. It returns the reason as an error if the command is not
/// allowed to enter the log. See [`StateMachine::admission`].
pub type Admission<C> = Arc<dyn Fn(&C) -> Result<(), String> + Send + Sync>;

/// A function that checks the sender of a command. It returns the reason as an error if the client
/// may not send the command. See [`StateMachine::authorization`].
pub type Authorization<C> = Arc<dyn Fn(Option<&Principal>, &C) -> Result<(), String> + Send + Sync>;

/// Does the work of [`StateMachine::restore`] in two steps, so that the first can run during a transfer.
///
/// The first step reads the image, and builds a new state beside the current one. It runs on a plain thread of
/// its own, outside any async runtime. It must not change the machine, because the transfer may fail. The second
/// step replaces the machine's state. The node drops it if it no longer needs the snapshot.
///
/// The transfer waits for a slow first step. If the transfer fails or the node stops, the step gets a read error,
/// and the node does not wait for its end. So two such steps can overlap, and must not use the same file.
///
/// Without a [`Database`], the first step may decline by returning an error, for example if two states would not
/// fit into memory. The node then calls `restore` after the transfer, as it does after a panic.
///
/// With a [`Database`] in the data directory, the first step cannot decline, because the node stores no copy of the
/// snapshot. After [`io::ErrorKind::StorageFull`], the leader sends the snapshot again later, and any other error
/// stops the node. A save follows the second step. During an upgrade, such a node uses only `restore`.
///
/// An error in the second step always stops the node.
///
/// ```
/// use imbl::OrdMap;
/// use raft_rsm::Restorer;
///
/// struct Prices(OrdMap<String, u64>);
///
/// let restorer = Restorer::new(|image| {
///     let mut new = OrdMap::new();
///     raft_rsm::restore_into(&mut new, image)?;
///     Ok(move |prices: &mut Prices| {
///         prices.0 = new;
///         Ok(())
///     })
/// });
/// ```
#[non_exhaustive]
pub struct Restorer<M: ?Sized>(Box<ReadImage<M>>);

type ReadImage<M> = dyn Fn(&mut dyn io::Read) -> io::Result<Replace<M>> + Send + Sync;

/// The second step of a [`Restorer`].
pub(crate) type Replace<M> = Box<dyn FnOnce(&mut M) -> io::Result<()> + Send>;

impl<M: ?Sized + 'static> Restorer<M> {
    /// `read` is the first step, and returns the second one.
    pub fn new<R>(read: impl Fn(&mut dyn io::Read) -> io::Result<R> + Send + Sync + 'static) -> Self
    where
        R: FnOnce(&mut M) -> io::Result<()> + Send + 'static,
    {
        Restorer(Box::new(move |image| Ok(Box::new(read(image)?))))
    }

    /// Runs the first step, and returns the second one. This is for tests, and for a machine that wraps another.
    ///
    /// # Errors
    /// The error of the first step.
    pub fn read(&self, image: &mut dyn io::Read) -> io::Result<Replace<M>> {
        (self.0)(image)
    }
}

impl<M: ?Sized> fmt::Debug for Restorer<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Restorer").finish_non_exhaustive()
    }
}

/// A frozen view of the state, from which the node writes a snapshot.
pub trait SnapshotView: Any + Send {
    /// Writes the image (the snapshot data). The image should not be much larger than the state, and
    /// the method should need little memory.
    ///
    /// # Errors
    /// Writing to `image` failed. If the disk is full, the node tries again later. Otherwise it
    /// stops.
    #[doc(alias = "snapshot data")]
    fn write_to(&self, image: &mut dyn io::Write) -> io::Result<()>;

    /// Returns the length of the image, if it is known without writing the image. Such an image must not
    /// contain [`Since`](crate::Since) fields.
    #[doc(hidden)]
    fn known_image_bytes(&self) -> Option<u64> {
        None
    }
}

/// A closure can serve as a view, if it owns the data that it writes.
impl<F> SnapshotView for F
where
    F: Fn(&mut dyn io::Write) -> io::Result<()> + Send + 'static,
{
    fn write_to(&self, image: &mut dyn io::Write) -> io::Result<()> {
        self(image)
    }
}

/// The position, time and version of a command in the log. Each value is the same on every node. A test that calls a
/// state machine without a node sets the fields itself.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct Context {
    /// The index of the command's entry. It increases with each entry, so it can serve as a
    /// revision or a fencing token.
    ///
    /// When a cluster is restored from a backup or recovered ([`crate::storage::Recovery`]), the index skips
    /// ahead, because the lost nodes may have used the next numbers. From then on, this field is greater than
    /// the entry's real log index, which [`crate::Status`] reports.
    pub index: LogIndex,
    /// The term of the entry.
    pub term: Term,
    /// The log time: how long the cluster has had a leader so far, measured by the clocks of the
    /// nodes. It never goes back. It does not depend on wall clocks: for dates, see [`Context::date()`].
    /// After a leader has failed, it runs on for at most one heartbeat interval.
    pub time: Duration,
    /// See [`Context::version()`].
    pub version: u32,
    /// See [`Context::date()`].
    pub date: Option<SystemTime>,
}

impl Context {
    /// Returns the active version of the state machine: the version that is in force at this command
    /// ([`StateMachine::version`]). It is the same on every node.
    ///
    /// A machine that applies an existing command in a new way must do so only from the new version
    /// on. Otherwise old and new nodes diverge during an upgrade.
    #[must_use]
    #[doc(alias = "active version")]
    pub fn version(&self) -> u32 {
        self.version
    }

    /// Returns the date of this entry, by the wall clock of the leader. It is the same on every node.
    ///
    /// The date can go back, because each new leader takes it from its own clock. A wrong clock therefore
    /// affects the date only while its node leads. The example `local_events` expires values by their date.
    /// The date stays within 50 ms of the leader's clock. But a leader that still replays its log after a restart
    /// may give a command the date of an earlier entry.
    ///
    /// The result is `None` only for an entry of an old log, from before version 2 of the library
    /// ([`crate::Status::library_version`]).
    #[must_use]
    #[doc(alias = "wall clock", alias = "now")]
    pub fn date(&self) -> Option<SystemTime> {
        self.date
    }
}
