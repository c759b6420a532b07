//! Starts a node as its [`crate::ServeOptions`] describe: opens the storage and the connections, and launches
//! the replica.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{Either, select};
use futures::lock::Mutex;
use futures::{FutureExt, TryFutureExt};
use tracing::Instrument;

use super::auto::Automatic;
use super::restart::{MachineSlot, Opening};
use super::sockets::{Prepared, retry_while_held};
use crate::identity::node_span;
use crate::replica::driver::Parts;
use crate::replica::machine::Machine;
use crate::replica::raft::database::StartingMachine;
use crate::replica::raft::{AnyRaft, Starting};
use crate::replica::wait::{Wait, WaitKind};
use crate::storage::data_dir::is_unused_on;
use crate::storage::fs::FileSystem;
use crate::storage::own::{OWNER, OwnStorage};
use crate::storage::{
    Env, FileStorage, FileStorageOptions, IDENTITY, ReplicaFiles, StorageError, StorageFactory,
};
use crate::sync::lock;
use crate::transport::TransportFactory;
use crate::{Begin, Identity, Options, Raft, ServeError, StartError, Storage, with_causes};

/// An automatic start waits at least this long for an answer, even with a short election timeout.
const PATIENCE_MIN: Duration = Duration::from_secs(1);

/// The minimum pause before a start is retried after it has failed on a full disk.
const OPEN_AGAIN: Duration = Duration::from_millis(500);

/// Gets the open storage of a node, and returns the storage that the node uses.
pub(super) type WrapStorage = dyn Fn(Identity, Arc<dyn Storage>) -> Arc<dyn Storage> + Send + Sync;

pub(super) struct Start {
    /// `None` means an automatic start.
    pub(super) begin: Option<Begin>,
    pub(super) options: Options,
    pub(super) storage: FileStorageOptions,
    pub(super) own_storage: Option<Arc<dyn StorageFactory>>,
    pub(super) connections: Prepared,
    pub(super) fs: Arc<dyn FileSystem>,
    pub(super) wrap: Option<Arc<WrapStorage>>,
}

struct Opened {
    identity: Identity,
    storage: Arc<dyn Storage>,
    files: ReplicaFiles,
}

impl From<FileStorage> for Opened {
    fn from(storage: FileStorage) -> Opened {
        let files = ReplicaFiles::of(&storage);
        Opened { identity: storage.identity(), storage: Arc::new(storage), files }
    }
}

impl From<OwnStorage> for Opened {
    fn from(storage: OwnStorage) -> Opened {
        let storage = Arc::new(storage);
        let files = ReplicaFiles::Own(Arc::clone(&storage));
        Opened { identity: storage.identity(), storage, files }
    }
}

impl Start {
    /// Returns as soon as the replica is running. Returns earlier if the start has to wait for other nodes or
    /// for disk space.
    pub(super) async fn run(mut self, machine: Box<dyn Machine>) -> Result<AnyRaft, ServeError> {
        let runtime = Arc::clone(&self.connections.runtime);
        let mut starting = Starting::new(self.options.clone(), &*machine, &runtime)?;
        self.claim_directory(machine.service()).await?;
        let machine = if self.options.witness { Box::new(()) } else { machine };
        if self.begin.is_none() {
            let has_state = machine.saved_bookmark().is_some_and(|saved| !saved.is_empty());
            self.check_automatic(&starting, has_state)?;
        }
        self.check_connector().await?;
        starting.set_tls(self.connections.sockets.protection.tls.as_ref().map(|tls| tls.status()));
        let replica = starting.replica.clone();
        let node = self.storage.node;
        let start = async move {
            let started = self.launch(&mut starting, machine).await;
            started.inspect_err(|error| starting.fail(with_causes(error)))
        };
        match select(start.instrument(node_span(node)).boxed(), pin!(replica.raft.begins_to_wait()))
            .await
        {
            Either::Left((started, _)) => started?,
            // The start continues in the background. If it fails, the `Raft` handle reports the error.
            Either::Right(((), rest)) => {
                let rest = rest.inspect_err(move |error| {
                    tracing::error!(%node, error = %with_causes(error), "the start has failed");
                });
                runtime.spawn("start", rest.map(drop).boxed());
            }
        }
        Ok(replica)
    }

    /// Runs some checks before an automatic start waits for its cluster, so that their errors are reported at
    /// once, and not only after the wait. `has_state` says whether the state machine has opened a database
    /// that already contains a state.
    fn check_automatic(&self, starting: &Starting, has_state: bool) -> Result<(), StartError> {
        let sockets = &self.connections.sockets;
        let has_frames = sockets.own_transport.is_none();
        starting.check_options(has_frames.then_some(sockets.limits.frame_bytes_max))?;
        if has_state && is_unused_on(&*self.fs, &self.storage.dir) {
            let problem = "the database has a state, but the data directory is empty; check the \
                path and the mount; if the directory is lost, move the database away";
            return Err(StartError::Database { problem: problem.to_owned() });
        }
        Ok(())
    }

    /// Fails if the user's connector cannot tell which node runs at an address. With such a connector, an
    /// automatic start, or a join without a cluster id, would never find its cluster.
    async fn check_connector(&self) -> Result<(), ServeError> {
        let (feature, instead) = match (self.begin, self.storage.cluster) {
            (None, _) => ("auto", "start the node with a `Begin`"),
            (Some(Begin::Join), None) => ("join", "set the id of the cluster"),
            _ => return Ok(()),
        };
        if !self.can_identify().await {
            let problem = format!("implement `Connector::identify`, or {instead}");
            return Err(ServeError::Unsupported { feature, problem });
        }
        Ok(())
    }

    async fn can_identify(&self) -> bool {
        let sockets = &self.connections.sockets;
        let (Some(factory), Some(address)) = (&sockets.own_transport, sockets.own_address()) else {
            return true;
        };
        let found = factory.connector(None).identify(&address, Duration::ZERO).await;
        !found.is_err_and(|error| error.is_not_implemented())
    }

    async fn launch(
        self,
        starting: &mut Starting,
        mut machine: Box<dyn Machine>,
    ) -> Result<(), ServeError> {
        let Prepared { sockets, runtime, .. } = &self.connections;
        let raft = starting.replica.raft.clone();
        let automatic = Automatic {
            cluster: sockets.cluster.clone(),
            address: sockets.own_address(),
            program: machine.program(),
            patience: self.options.core.election_timeout.saturating_mul(2).max(PATIENCE_MIN),
            ports: Arc::new(self.connections.clone()),
            runtime: Arc::clone(runtime),
        };
        let machine = Mutex::new(Some(StartingMachine::new(machine)));
        let opened = async {
            let mut opened = self.open_with_room(&machine, &automatic, &raft).await?;
            if let Some(wrap) = &self.wrap {
                opened.storage = wrap(opened.identity, opened.storage);
            }
            Ok::<_, ServeError>((self.connections.bind(opened.identity).await?, opened))
        };
        let Some(opened) = starting.refuse_during(opened).await else { return Ok(()) };
        let ((transport, address), Opened { identity, storage, files }) = opened?;
        tracing::info!(node = %identity.node, cluster = %identity.cluster, incarnation = %identity.incarnation, "starting");
        starting.listens_on(address, identity.cluster);
        let connector = Some(self.connections.connector(Some(identity.cluster)));
        let machine = machine.into_inner().ok_or(StorageError::Stopped)?;
        let parts = Parts { storage, files, transport, connector, runtime: Arc::clone(runtime) };
        starting.launch(machine, parts).await?;
        // After an automatic start, `waits_for` stays set until `keep_place` sees that the node is a member.
        // The exception is a wait for disk space, which is over now that the replica is running.
        let has_waited_for_room = raft.wait_kind() == Some(WaitKind::Room);
        if self.begin.is_some() || has_waited_for_room {
            raft.set_waits_for(None);
        }
        match self.begin {
            None => automatic.keep_place(raft, identity),
            Some(_) => automatic.watch_claims(raft, identity),
        }
        Ok(())
    }

    /// Opens or creates the data directory, and keeps retrying while the disk is full.
    async fn open_with_room(
        &self,
        machine: &Mutex<MachineSlot>,
        automatic: &Automatic,
        raft: &Raft<()>,
    ) -> Result<Opened, ServeError> {
        let runtime = &*self.connections.runtime;
        let grace = std::sync::Mutex::default();
        // A wait for other nodes is no part of an attempt's work, and may take hours.
        let works_since = std::sync::Mutex::new(runtime.now());
        let waits_for = |text: String| {
            *lock(&works_since) = runtime.now();
            raft.set_usual_wait(text, &mut lock(&grace), runtime.now());
        };
        let mut begin = self.begin;
        let is_locked =
            |error: &_| matches!(error, ServeError::Storage(StorageError::InUse { .. }));
        loop {
            *lock(&works_since) = runtime.now();
            let open = || self.open(begin, machine, automatic, &waits_for);
            match retry_while_held(runtime, is_locked, open).await {
                Err(ServeError::Storage(error)) if error.is_full() => {
                    // The remedy in the error is meant for a start that has failed, but this one only waits.
                    let problem = with_causes(&error.without_remedy());
                    let text = format!("room on the disk ({problem}); free some space");
                    raft.set_waits_for(Some(Wait { kind: WaitKind::Room, text }));
                }
                opened => return opened,
            }
            // A first start may have completed the data directory before it found the disk full. The next
            // attempt must then be a restart, because `Anew` and `Join` refuse a directory with data.
            if [IDENTITY, OWNER]
                .iter()
                .any(|name| self.fs.len_bytes(&self.storage.dir.join(name)).is_ok())
            {
                begin = begin.map(|_| Begin::Again);
            }
            // Each attempt reads all data, which can be slow. So pause at least as long as the attempt took.
            let took = runtime.now().saturating_sub(*lock(&works_since));
            runtime.sleep(OPEN_AGAIN.max(took)).await;
        }
    }

    async fn open(
        &self,
        begin: Option<Begin>,
        machine: &Mutex<MachineSlot>,
        automatic: &Automatic,
        waits_for: &(dyn Fn(String) + Sync),
    ) -> Result<Opened, ServeError> {
        match begin {
            None => self.connections.wait_for_own_name(waits_for).await,
            Some(Begin::Again) => {}
            // The port is checked before the data directory is created. If the node created the directory and
            // then failed to listen, the operator would have to change to `Begin::Again` for the next attempt.
            Some(Begin::Anew | Begin::Join) => self.connections.check_port().await?,
        }
        let runtime = Arc::clone(&self.connections.runtime);
        let env = Env::new(self.storage.clone(), Arc::clone(&self.fs), runtime);
        let opening = Opening {
            env: Env { is_witness: self.options.witness, ..env },
            cluster: &automatic.cluster,
            others: &*self.connections.connector(None),
            waits_for: (begin == Some(Begin::Anew) && self.can_identify().await)
                .then_some(waits_for),
        };
        let machine = &mut *machine.lock().await;
        match (self.own_storage.clone(), begin) {
            (Some(factory), Some(begin)) => {
                Ok(opening.own_storage(factory, begin, machine).await?.into())
            }
            (Some(factory), None) => {
                let opened =
                    opening.own_storage_automatically(factory, automatic, machine, waits_for);
                Ok(opened.await?.into())
            }
            (None, Some(begin)) => {
                let opened = begin.open(&opening, machine).await;
                Ok(opened.map_err(|error| begin.explain(&*self.fs, error))?.into())
            }
            (None, None) => match automatic.create(opening.env.clone(), waits_for).await? {
                Some(created) => Ok(created.into()),
                None => Ok(Begin::Again.open(&opening, machine).await?.into()),
            },
        }
    }
}
