//! Starts a replica with its storage, transport and runtime.
//!
//! `ServeOptions::serve` combines the public parts of this crate. Use [`Raft::start`] to combine
//! other parts.

use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{Either, select};
use futures::lock::Mutex;
use raft_core::NodeId;

use super::sockets::{RuntimeKind, Sockets, retry_while_held};
use crate::replica::raft::Starting;
#[cfg(feature = "tokio")]
use crate::runtime::TokioRuntime;
use crate::storage::fs::{FileSystem, StdFileSystem};
use crate::storage::{FileStorage, FileStorageOptions, IDENTITY, StorageError, is_unused};
use crate::transport::TcpLimits;
#[cfg(feature = "tls")]
use crate::transport::Tls;
use crate::transport::budget::{OPEN_FILES_MIN, open_files_max};
use crate::{
    Automatic, Begin, Cluster, Options, Ports, Raft, Runtime, ServeError, StartError, StateMachine,
    with_causes,
};

/// Starts a replica with options of your choice. [`serve`] is the short form, with the default
/// options.
///
/// ```no_run
/// # use std::time::Duration;
/// # use raft_rsm::{Begin, Cluster, NodeId, Raft, ServeError, ServeOptions, StateMachine};
/// # async fn start<M: StateMachine>(cluster: &Cluster, machine: M) -> Result<Raft<M>, ServeError> {
/// let raft = ServeOptions::new(cluster, NodeId(1), "/var/lib/counter", Begin::Again)
///     .election_timeout(Duration::from_secs(2))
///     .heartbeat_interval(Duration::from_millis(200))
///     .options(|options| options.snapshot_log_bytes = 64 * 1024 * 1024)
///     .limits(|limits| limits.connections_max = 2000)
///     .serve(machine)
///     .await?;
/// # Ok(raft)
/// # }
/// ```
#[derive(Clone)]
pub struct ServeOptions {
    /// `None` means an automatic start.
    begin: Option<Begin>,
    options: Options,
    storage: FileStorageOptions,
    sockets: Sockets,
    has_default_runtime: bool,
}

impl ServeOptions {
    /// Returns the default options for the replica `id`. The arguments are those of [`serve`].
    #[must_use]
    pub fn new(
        cluster: &Cluster,
        id: NodeId,
        dir: impl Into<PathBuf>,
        begin: Begin,
    ) -> ServeOptions {
        ServeOptions { begin: Some(begin), ..ServeOptions::auto(cluster, id, dir) }
    }

    /// Returns the default options for an automatic start of the replica `id`. A program can use the
    /// same call for all nodes and all starts. `dir` must exist.
    ///
    /// | state of `dir` | the replica |
    /// |---|---|
    /// | has data | restarts |
    /// | empty, as on all other nodes in `cluster` | founds a cluster with them, once all of them answer |
    /// | empty, and the leader has this id at this address | replaces its former incarnation |
    /// | empty, in any other case | waits, for example until it is added to the cluster |
    ///
    /// [`ServeOptions::serve`] returns as soon as the replica runs or begins to wait. While it waits,
    /// [`crate::Status::waits_for`] says why, and requests fail as on a node that knows no leader.
    /// If the start fails after that, [`Raft::stopped`] returns the reason.
    ///
    /// If all listed nodes lose their data, they found a new cluster. To prevent this, set
    /// [`FileStorageOptions::cluster`] through [`ServeOptions::storage`] once the cluster exists.
    ///
    /// ```no_run
    /// # use raft_rsm::{Cluster, NodeId, Raft, ServeError, ServeOptions, StateMachine};
    /// # async fn start<M: StateMachine>(id: NodeId, machine: M) -> Result<Raft<M>, Box<dyn std::error::Error>> {
    /// let cluster: Cluster = "1=node1:7101,2=node2:7101,3=node3:7101".parse()?;
    /// let raft = ServeOptions::auto(&cluster, id, "/var/lib/counter").serve(machine).await?;
    /// # Ok(raft)
    /// # }
    /// ```
    #[must_use]
    pub fn auto(cluster: &Cluster, id: NodeId, dir: impl Into<PathBuf>) -> ServeOptions {
        let sockets = Sockets::new(cluster, id);
        let storage = FileStorageOptions::new(dir, None, id);
        ServeOptions {
            begin: None,
            options: Options::new(id),
            storage,
            sockets,
            has_default_runtime: true,
        }
    }

    /// Sets the address on which the replica listens, `HOST:PORT`. Default: its address in the
    /// cluster. With this setting, the replica does not have to be in the cluster's list.
    #[must_use]
    pub fn listen(mut self, address: impl Into<String>) -> ServeOptions {
        self.sockets.listen = Some(address.into());
        self
    }

    /// Sets the address at which the other nodes reach the replica, `HOST:PORT`: see
    /// [`crate::transport::TcpOptions::advertise`]. Default: the address on which it listens.
    #[must_use]
    pub fn advertise(mut self, address: impl Into<String>) -> ServeOptions {
        self.sockets.advertise = Some(address.into());
        self
    }

    /// Changes the options of the replica's storage, except its node id. With
    /// [`FileStorageOptions::cluster`], the replica takes part in no other cluster.
    #[must_use]
    pub fn storage(mut self, change: impl FnOnce(&mut FileStorageOptions)) -> ServeOptions {
        change(&mut self.storage);
        self.storage.node = self.options.core.id;
        self
    }

    /// Sets [`raft_core::Options::election_timeout`]. Default: 500 ms. The options
    /// [`raft_core::Options::write_stall_max`] and [`TcpLimits::place_held`] must be at least as
    /// long, and [`TcpLimits::connect_timeout`] a fifth as long, so [`ServeOptions::serve`] raises
    /// them if necessary.
    #[must_use]
    pub fn election_timeout(mut self, timeout: Duration) -> ServeOptions {
        self.options.core.election_timeout = timeout;
        self
    }

    /// Sets [`raft_core::Options::heartbeat_interval`]. Default: 100 ms. It must be at most half of
    /// the election timeout.
    #[must_use]
    pub fn heartbeat_interval(mut self, interval: Duration) -> ServeOptions {
        self.options.core.heartbeat_interval = interval;
        self
    }

    /// Changes any of the [`Options`] of the replica, except its id.
    #[must_use]
    pub fn options(mut self, change: impl FnOnce(&mut Options)) -> ServeOptions {
        let id = self.options.core.id;
        change(&mut self.options);
        self.options.core.id = id;
        self
    }

    /// Changes the limits of the replica's connections.
    #[must_use]
    pub fn limits(mut self, change: impl FnOnce(&mut TcpLimits)) -> ServeOptions {
        change(&mut self.sockets.limits);
        self
    }

    /// Runs the replica on this runtime, with the sockets of the standard library.
    ///
    /// By default, the replica starts its own threads. On Linux, its protocol loop then shares a
    /// thread with its sockets, which saves switches of threads. It does not do so on a runtime that is
    /// given here, not even on a [`crate::runtime::ThreadRuntime`].
    #[must_use]
    pub fn runtime(mut self, runtime: Arc<dyn Runtime>) -> ServeOptions {
        self.sockets.runtime = RuntimeKind::Std(runtime);
        self.has_default_runtime = false;
        self
    }

    /// Runs the replica on a tokio runtime, with the sockets of tokio. Within tokio, the handle is
    /// `tokio::runtime::Handle::current()`.
    #[cfg(feature = "tokio")]
    #[must_use]
    pub fn tokio(mut self, handle: tokio::runtime::Handle) -> ServeOptions {
        self.sockets.runtime = RuntimeKind::Tokio(Arc::new(TokioRuntime::new(handle)));
        self.has_default_runtime = false;
        self
    }

    /// Protects all connections of the replica with mutual TLS. Default: `None`, which is plain TCP.
    #[cfg(feature = "tls")]
    #[must_use]
    pub fn tls(mut self, tls: impl Into<Option<Tls>>) -> ServeOptions {
        self.sockets.tls = Tls::erased(tls);
        self
    }

    /// Starts the replica. It serves clients when this method returns, unless the start has to
    /// wait: for the other nodes of an [automatic](ServeOptions::auto) start, or for room on a full
    /// disk. [`crate::Status::waits_for`] then says why, and [`Raft::stopped`] reports a later failure.
    ///
    /// If another process holds the directory or the port, the start waits for up to a second,
    /// because a killed process needs some time to release them.
    ///
    /// # Errors
    /// The same as those of [`serve`].
    pub async fn serve<M: StateMachine>(mut self, machine: M) -> Result<Raft<M>, ServeError> {
        self.fit_to_election_timeout();
        if self.sockets.listen.is_none() {
            return Err(ServeError::NotAMember {
                id: self.storage.node,
                cluster: self.sockets.cluster,
            });
        }
        if let limit @ ..OPEN_FILES_MIN = open_files_max() {
            return Err(ServeError::OpenFiles { limit, needed: OPEN_FILES_MIN });
        }
        if let Some(tls) = &self.sockets.tls
            && self.sockets.cluster.addresses().any(|(id, _)| id != self.storage.node)
        {
            tls.check_for_peers().map_err(|problem| ServeError::Certificate { problem })?;
        }
        if self.has_default_runtime {
            self.sockets.share_thread()?;
        }
        let mut starting = Starting::new(self.options.clone(), &machine, &self.sockets.runtime())?;
        if self.begin.is_none() {
            starting.check_options(self.sockets.limits.frame_bytes_max)?;
            let has_state = machine.saved_bookmark().is_some_and(|saved| !saved.is_empty());
            if has_state && is_unused(&self.storage.dir) {
                let problem = "the database has a state, but the data directory is empty; check \
                    the path and the mount; if the directory is lost, move the database away";
                return Err(StartError::Database { problem: problem.to_owned() }.into());
            }
        }
        starting.set_tls(self.sockets.tls.as_ref().map(|tls| tls.status()));
        let (raft, runtime) = (starting.raft.clone(), self.sockets.runtime());
        let start = async move {
            let started = self.start(&mut starting, machine).await;
            started.inspect_err(|error| starting.fail(with_causes(error)))
        };
        match select(start.boxed(), pin!(raft.begins_to_wait())).await {
            Either::Left((started, _)) => started?,
            // The start continues in the background. If it fails, the `Raft` handle reports the error.
            Either::Right(((), rest)) => runtime.spawn("start", rest.map(drop).boxed()),
        }
        Ok(raft)
    }

    fn fit_to_election_timeout(&mut self) {
        let (core, limits) = (&mut self.options.core, &mut self.sockets.limits);
        core.write_stall_max = core.write_stall_max.max(core.election_timeout);
        limits.place_held = limits.place_held.max(core.election_timeout);
        // A new connection takes a round trip, and the election timeout should be ten round trips.
        limits.connect_timeout = limits.connect_timeout.max(core.election_timeout / 5);
    }

    async fn start<M: StateMachine>(
        self,
        starting: &mut Starting<M>,
        machine: M,
    ) -> Result<(), ServeError> {
        let (raft, runtime) = (starting.raft.clone(), self.sockets.runtime());
        let automatic = Automatic {
            cluster: self.sockets.cluster.clone(),
            address: self.sockets.own_address(self.storage.node),
            patience: self.options.core.election_timeout.saturating_mul(2).max(PATIENCE_MIN),
            ports: Arc::new(self.sockets.clone()),
            runtime: Arc::clone(&runtime),
        };
        let waits_for = |text| raft.set_waits_for(Some(text));
        let machine = Mutex::new(Some(machine));
        let opened = async {
            let storage = self.open_with_room(&machine, &automatic, &waits_for).await?;
            Ok::<_, ServeError>((self.sockets.bind(storage.identity()).await?, storage))
        };
        let Some(opened) = starting.refuse_during(opened).await else { return Ok(()) };
        let ((transport, address), storage) = opened?;
        let identity = storage.identity();
        tracing::info!(node = %identity.node, cluster = %identity.cluster, incarnation = %identity.incarnation, "starting");
        starting.listens_on(address, identity.cluster);
        let others = Some(self.sockets.connector(Some(identity.cluster)));
        let machine = machine.into_inner().ok_or(StorageError::Stopped)?;
        starting.launch(machine, Arc::new(storage), transport, runtime, others).await?;
        let has_waited_for_room =
            raft.status().waits_for.is_some_and(|text| text.starts_with(ROOM));
        if self.begin.is_some() || has_waited_for_room {
            raft.set_waits_for(None);
        }
        if self.begin.is_none() {
            automatic.keep_place(raft, identity);
        }
        Ok(())
    }

    /// Opens or creates the data directory, and waits while the disk has no room for that.
    async fn open_with_room<M: StateMachine>(
        &self,
        machine: &Mutex<Option<M>>,
        automatic: &Automatic,
        waits_for: &(dyn Fn(String) + Sync),
    ) -> Result<FileStorage, ServeError> {
        let (runtime, mut begin) = (self.sockets.runtime(), self.begin);
        let is_locked =
            |error: &_| matches!(error, ServeError::Storage(StorageError::InUse { .. }));
        loop {
            let began_at = runtime.now();
            let open = || self.open(begin, machine, automatic, waits_for);
            match retry_while_held(&*runtime, is_locked, open).await {
                Err(ServeError::Storage(error)) if error.is_full() => {
                    // The remedy after the semicolon is for a start that has failed.
                    let text = with_causes(&error);
                    let problem = text.split("; ").next().unwrap_or(&text);
                    waits_for(format!("{ROOM} ({problem}); free some space"));
                }
                opened => return opened,
            }
            // A first start may have completed the directory before it found the disk full.
            if self.storage.dir.join(IDENTITY).exists() {
                begin = begin.map(|_| Begin::Again);
            }
            // An attempt reads all data, so a long attempt is followed by a long pause.
            runtime.sleep(OPEN_AGAIN.max(runtime.now().saturating_sub(began_at))).await;
        }
    }

    async fn open<M: StateMachine>(
        &self,
        begin: Option<Begin>,
        machine: &Mutex<Option<M>>,
        automatic: &Automatic,
        waits_for: &(dyn Fn(String) + Sync),
    ) -> Result<FileStorage, ServeError> {
        let fs: Arc<dyn FileSystem> = Arc::new(StdFileSystem);
        let begin = match begin {
            None => {
                self.sockets.wait_for_own_name(waits_for).await;
                match automatic.create(self.storage.clone(), Arc::clone(&fs), waits_for).await? {
                    Some(storage) => return Ok(storage),
                    None => Begin::Again,
                }
            }
            Some(Begin::Again) => Begin::Again,
            Some(begin @ (Begin::Anew | Begin::Join)) => {
                // If the node created its data directory and then failed to listen, the next
                // attempt would need another `Begin`.
                self.sockets.check_port()?;
                begin
            }
        };
        let (sockets, options) = (&self.sockets, self.storage.clone());
        let others = sockets.connector(None);
        let (machine, runtime) = (&mut *machine.lock().await, sockets.runtime());
        let opened = begin.storage_for(machine, &sockets.cluster, options, &*others, fs, runtime);
        opened.await.map_err(|error| begin.explain(error))
    }
}

/// An automatic start waits at least this long for an answer, even with a short election timeout.
const PATIENCE_MIN: Duration = Duration::from_secs(1);

/// The shortest pause before a start tries again on a full disk.
const OPEN_AGAIN: Duration = Duration::from_millis(500);

/// Begins [`crate::Status::waits_for`] while the disk is too full for a start.
const ROOM: &str = "room on the disk";

impl std::fmt::Debug for ServeOptions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let ServeOptions { begin, options, storage, sockets, .. } = self;
        f.debug_struct("ServeOptions")
            .field("cluster", &sockets.cluster)
            .field("listen", &sockets.listen)
            .field("advertise", &sockets.advertise)
            .field("begin", begin)
            .field("options", options)
            .field("storage", storage)
            .field("limits", &sockets.limits)
            .field("tls", &sockets.tls.is_some())
            .finish_non_exhaustive()
    }
}

/// Starts the replica `id` of `machine` on its own threads, with the default options. Its data is
/// in `dir`, and it listens on its address in `cluster`. [`ServeOptions`] starts a replica with
/// other options, or on tokio.
///
/// At the first start, all nodes in `cluster` become voters. Later, the replica reads the members
/// from its log, and `cluster` only gives the address to listen on and addresses of other nodes. A
/// replica that [joins](Begin::Join) asks the other nodes in `cluster` for the id of their cluster.
///
/// # Errors
/// After an error, no part of the replica is running. For [`Begin::Anew`] and [`Begin::Join`], the
/// failed call may have created the data directory. If this directory is complete, the next start
/// needs [`Begin::Again`], and the error of a start with another variant says so.
pub async fn serve<M: StateMachine>(
    cluster: &Cluster,
    id: NodeId,
    dir: impl Into<PathBuf>,
    begin: Begin,
    machine: M,
) -> Result<Raft<M>, ServeError> {
    ServeOptions::new(cluster, id, dir, begin).serve(machine).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_may_take_two_round_trips_of_slow_network() {
        let limits = |mut options: ServeOptions| {
            options.fit_to_election_timeout();
            options.sockets.limits
        };
        let options = ServeOptions::auto(&"1=h:1".parse().unwrap(), NodeId(1), "data");
        assert_eq!(limits(options.clone()), TcpLimits::default());
        let round_trip = Duration::from_millis(1200);
        assert_eq!(
            limits(options.election_timeout(10 * round_trip)).connect_timeout,
            2 * round_trip
        );
    }
}
