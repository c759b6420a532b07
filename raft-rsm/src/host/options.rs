//! Starts a host.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use futures::channel::oneshot;
use futures::future::join_all;
use raft_core::NodeId;

use super::catalog::{CATALOG, Catalog};
use super::connector::Hosts;
use super::groups::Groups;
use super::lanes::Lane;
use super::replica::{Factory, GroupOptions, Parts, factory, small_files};
use super::routes::Routes;
use super::server::Server;
use super::{GroupId, Host, NO_NAME, Probe, hash};
use crate::cluster::sockets::{RuntimeKind, Sockets, retry_while_held};
use crate::storage::fs::{FileSystem, StdFileSystem};
use crate::storage::{Env, FileStorageOptions, StorageError};
use crate::transport::TcpLimits;
use crate::transport::budget::open_files_max;
use crate::{Cluster, ClusterId, Options, Ports, Runtime, ServeError, StartError, StateMachine};

const GROUPS_MAX: usize = 1000;

/// A host takes at most one group for this many open files that the process may have. A replica keeps
/// about four files open, and more with a database or a snapshot. The connections need the rest.
const OPEN_FILES_PER_GROUP: usize = 16;

/// Starts a [`Host`]. The same call serves for the first start and for all later ones.
#[derive(Clone)]
#[must_use]
pub struct HostOptions {
    cluster: ClusterId,
    id: NodeId,
    dir: PathBuf,
    sockets: Sockets,
    machines: Vec<(Option<&'static str>, Factory)>,
    options: GroupOptions,
    groups_max: usize,
    probe: Option<Arc<dyn Probe>>,
}

impl HostOptions {
    /// Returns the default options for the host `id`, whose address is in `hosts`. The list need not
    /// have hosts that were added later. The directory `dir` must exist.
    ///
    /// All hosts that share groups need the same `cluster`, and refuse hosts with another one. Choose a
    /// random number for each installation.
    pub fn new(
        cluster: ClusterId,
        hosts: &Cluster,
        id: NodeId,
        dir: impl Into<PathBuf>,
    ) -> HostOptions {
        let mut sockets = Sockets::new(hosts, id);
        // All groups may send a few packets, or ask for a status, at the same time.
        sockets.limits.queue_packets_max = 64 * 1024;
        sockets.limits.requests_inflight_max = 8 * 1024;
        let options = Arc::new(move |group: GroupId| {
            // A rendezvous hash: each voter has the highest priority in an equal share of the groups.
            let priority = u32::try_from(hash([group.0, id.0]) >> 32).unwrap_or_default();
            Options { priority, divergence_check_entries: 64, ..Options::new(id) }
        });
        let (dir, machines) = (dir.into(), Vec::new());
        HostOptions {
            cluster,
            id,
            dir,
            sockets,
            machines,
            options,
            groups_max: GROUPS_MAX,
            probe: None,
        }
    }

    /// Lets the host run groups of the machine `M`. `make` returns the initial state, at each start of a
    /// replica. The host stores the [`StateMachine::service_name`] of each group, so each machine needs a
    /// name of its own that never changes.
    pub fn machine<M: StateMachine>(
        mut self,
        make: impl Fn(GroupId) -> M + Send + Sync + 'static,
    ) -> HostOptions {
        self.machines.push((M::service_name(), factory(Arc::new(make))));
        self
    }

    /// Changes the [`Options`] of each replica, except its id. Two defaults differ from those of a single
    /// node: [`Options::priority`] spreads the leaders over the hosts, and
    /// [`Options::divergence_check_entries`] is 64, because many groups get few commands.
    pub fn options(
        mut self,
        change: impl Fn(GroupId, &mut Options) + Send + Sync + 'static,
    ) -> HostOptions {
        let (before, id) = (self.options, self.id);
        self.options = Arc::new(move |group| {
            let mut options = before(group);
            change(group, &mut options);
            options.core.id = id;
            options
        });
        self
    }

    /// Sets the number of replicas at which the host refuses further ones. Default: 1,000. The host also
    /// takes at most one for each 16 files that the process may open.
    pub fn groups_max(self, groups_max: usize) -> HostOptions {
        HostOptions { groups_max, ..self }
    }

    /// Sets the address on which the host listens, `HOST:PORT`. Default: its address in the list.
    pub fn listen(mut self, address: impl Into<String>) -> HostOptions {
        self.sockets.listen = Some(address.into());
        self.sockets.advertise = self.sockets.cluster.address(self.id).map(str::to_owned);
        self
    }

    /// Changes the limits of the connections, which all groups share.
    pub fn limits(mut self, change: impl FnOnce(&mut TcpLimits)) -> HostOptions {
        change(&mut self.sockets.limits);
        self
    }

    /// Runs the host on a tokio runtime. By default, it starts its own threads.
    #[cfg(feature = "tokio")]
    pub fn tokio(mut self, handle: tokio::runtime::Handle) -> HostOptions {
        self.sockets.runtime =
            RuntimeKind::Tokio(Arc::new(crate::runtime::TokioRuntime::new(handle)));
        self
    }

    /// Protects all connections with mutual TLS. The role of a client covers all groups.
    #[cfg(feature = "tls")]
    pub fn tls(mut self, tls: impl Into<Option<crate::transport::Tls>>) -> HostOptions {
        self.sockets.tls = crate::transport::Tls::erased(tls);
        self
    }

    /// Starts the host, and waits for up to 30 seconds while it starts its replicas. It keeps trying
    /// those that have failed, and [`Host::groups`] shows their problems.
    ///
    /// # Errors
    /// The options are invalid, the port is in use, or the directory is missing, in use, damaged, or not
    /// that of this host.
    pub async fn serve(mut self) -> Result<Host, ServeError> {
        if let Some(tls) = &self.sockets.tls {
            tls.check_for_peers().map_err(|problem| ServeError::Certificate { problem })?;
        }
        if matches!(self.sockets.runtime, RuntimeKind::Std(_)) {
            self.sockets.share_thread()?;
        }
        self.groups_max = self.groups_max.min(open_files_max() / OPEN_FILES_PER_GROUP);
        let sockets = self.sockets.clone();
        self.serve_on(Arc::new(StdFileSystem), &sockets, sockets.runtime()).await
    }

    /// Lets a simulator watch the replicas.
    #[doc(hidden)]
    pub fn probe(self, probe: Arc<dyn Probe>) -> HostOptions {
        HostOptions { probe: Some(probe), ..self }
    }

    /// Like [`HostOptions::serve`], on the parts of a simulator.
    #[doc(hidden)]
    pub async fn serve_on(
        self,
        fs: Arc<dyn FileSystem>,
        ports: &dyn Ports,
        runtime: Arc<dyn Runtime>,
    ) -> Result<Host, ServeError> {
        let HostOptions { cluster, id, dir, sockets, machines, options, groups_max, probe } = self;
        let Some(address) = sockets.cluster.address(id).map(str::to_owned) else {
            return Err(ServeError::NotAMember { id, cluster: sockets.cluster });
        };
        let machines = by_name(machines).map_err(StartError::Options)?;
        let storage = small_files(FileStorageOptions::new(dir.join(CATALOG), cluster, id));
        let env = Env::new(storage, Arc::clone(&fs), Arc::clone(&runtime));
        let is_locked = |error: &_| matches!(error, StorageError::InUse { .. });
        let open = || Catalog::open(&dir, env.clone());
        let (catalog, records) = retry_while_held(&*runtime, is_locked, open).await?;

        let identity = catalog.identity();
        let routes =
            Routes::new(id, ports.listen(identity).await?, &sockets.cluster, Arc::clone(&runtime));
        let (hosts, lanes) =
            (Hosts::new(ports.connector(Some(cluster))), Lane::start_all(&runtime));
        let parts =
            Parts { identity, address, dir, fs, lanes, routes, hosts, machines, options, probe };
        let groups = Arc::new(Groups::new(parts, catalog, groups_max));
        groups.resume(records).await;
        groups.parts.routes.start(Arc::new(Server::new(Arc::clone(&groups))));
        super::beats::start(&groups.parts, &runtime);
        // If the caller drops this future, it gets no handle with which it could stop the host.
        let (host, (started, is_started)) = (Host(Arc::clone(&groups)), oneshot::channel());
        let watched = host.clone();
        runtime.spawn(
            "start",
            Box::pin(async move {
                if is_started.await.is_err() {
                    watched.shutdown().await;
                }
            }),
        );
        join_all(host.groups().iter().map(|it| groups.tried(it.id))).await;
        let _ = started.send(());
        Ok(host)
    }
}

fn by_name(
    machines: Vec<(Option<&'static str>, Factory)>,
) -> Result<BTreeMap<&'static str, Factory>, &'static str> {
    let mut named = BTreeMap::new();
    for (name, factory) in machines {
        if named.insert(name.ok_or(NO_NAME)?, factory).is_some() {
            return Err("two state machines of the host have the same `service_name`");
        }
    }
    Ok(named)
}

impl fmt::Debug for HostOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HostOptions")
            .field("id", &self.id)
            .field("dir", &self.dir)
            .finish_non_exhaustive()
    }
}
