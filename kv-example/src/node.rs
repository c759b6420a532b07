//! One node of the store. [`raft_service`] opens its disk and its ports.

use std::any::TypeId;
use std::path::PathBuf;
use std::sync::Arc;

use raft_rsm::raft_core::{Lease, NodeId};
use raft_rsm::transport::TcpLimits;
use raft_rsm::{Begin, Cluster, Raft, StateMachine};
use raft_service::{NodeProcess, NodeSettings};

use crate::failure::Failure;
use crate::http;
use crate::limits::Limits;
use crate::store::{About, Quota, Store};

/// The default of [`Options::snapshot_log_bytes`].
pub const SNAPSHOT_LOG_BYTES: u64 = 16 * 1024 * 1024;

/// The settings of a node.
#[derive(Clone, Debug)]
pub struct Options {
    /// The id of the node in the cluster.
    pub id: NodeId,
    /// The nodes and their addresses. At the first start, these must be all members. At later
    /// starts, they are addresses at which the node may find other members.
    pub cluster: Cluster,
    /// The address on which the node listens, as `HOST:PORT`. `None` means its address in
    /// `cluster`.
    pub listen: Option<String>,
    /// The address at which the other nodes reach the node, as `HOST:PORT`. `None` means the
    /// address on which it listens.
    pub advertise: Option<String>,
    /// The data directory of the node.
    pub data: PathBuf,
    /// How the node starts: it bootstraps a new cluster, joins a cluster, or restarts with its
    /// data.
    pub begin: Begin,
    /// The node takes a snapshot each time the log has grown by this many bytes.
    pub snapshot_log_bytes: u64,
    /// The maximum drift of the nodes' clocks, in parts per million. Reads with the consistency
    /// `lease` rely on this limit. `None` disables these reads.
    pub lease_drift_ppm: Option<u32>,
    /// The limits on the size of keys, values and the history.
    pub limits: Limits,
    /// The settings of the HTTP server. `None` means no HTTP.
    pub http: Option<http::Options>,
}

impl Options {
    /// Returns the default settings of a node with the data directory `data`.
    #[must_use]
    pub fn new(id: NodeId, cluster: Cluster, data: PathBuf) -> Options {
        Options {
            id,
            cluster,
            listen: None,
            advertise: None,
            data,
            begin: Begin::Again,
            snapshot_log_bytes: SNAPSHOT_LOG_BYTES,
            lease_drift_ppm: None,
            limits: Limits::default(),
            http: None,
        }
    }

    fn settings<M: StateMachine>(&self) -> NodeSettings {
        let mut settings = NodeSettings::new(self.id, self.cluster.clone(), self.data.clone());
        settings.listen.clone_from(&self.listen);
        settings.advertise.clone_from(&self.advertise);
        settings.begin = self.begin;
        settings.tls = raft_service::tls::current();
        settings.http = self.http.as_ref().map(Into::into);
        settings.options.snapshot_log_bytes = self.snapshot_log_bytes;
        settings.options.core.lease =
            self.lease_drift_ppm.map(|clock_drift_ppm| Lease { clock_drift_ppm });
        tune::<M>(&mut settings.options, self.limits);
        settings
    }
}

/// Fits the options of a replica to the state machine `M` and to the limits of the store.
pub(crate) fn tune<M: StateMachine>(options: &mut raft_rsm::Options, limits: Limits) {
    // The state machine checks the sizes of keys and values. As a second check, the core limits the total
    // size of every command.
    options.core.limits.command_bytes_max = limits.command_bytes_max();
    if TypeId::of::<M>() == TypeId::of::<Store>() {
        // Let short commands overtake large ones. This is safe because the store promises no order among
        // concurrent writes.
        options.large_command_bytes = Some(128 * 1024);
    }
}

/// Runs a node until SIGTERM or SIGINT stops it, or until it stops by itself.
///
/// # Errors
/// Returns an error if the node cannot start or stops by itself.
pub async fn run(options: Options) -> Result<(), Failure> {
    serve(options.settings::<Store>(), options.limits, None).await
}

pub(crate) async fn serve(
    settings: NodeSettings,
    limits: Limits,
    quota_bytes: Option<u64>,
) -> Result<(), Failure> {
    let Some(process) = NodeProcess::prepare(settings).await? else { return Ok(()) };
    let own_http = process.http_advertised();
    let client = process.client();
    let store = Store::new(limits).on_node(About { http: own_http.clone(), ..About::default() });
    let quota = Arc::new(Quota::new(quota_bytes));
    let store = store.with_quota(Arc::clone(&quota));
    let routes = http::routes(limits, Some(store.repeats()), client.clone(), own_http);
    let routes = http::with_quota_metrics(routes, Arc::clone(&quota));
    process.run(store, client, routes, |raft| quota.attach(raft)).await
}

/// Opens the disk and the port of a node, and starts the node on the tokio runtime of the caller. The node
/// serves clients when this function returns.
///
/// # Errors
/// Returns an error if an address of the node is unknown, if the data directory does not match the
/// options, or if the port is not available. The node does not run then, but its data directory may
/// have been created.
pub async fn start<M: StateMachine>(options: &Options, machine: M) -> Result<Raft<M>, Failure> {
    let mut settings = options.settings::<M>();
    // Unlike `run`, this function does not raise the limit on open files. So allow only the library's default
    // number of connections, which is smaller than the number that `run` allows.
    settings.connections_max = TcpLimits::default().connections_max;
    settings.start(machine).await
}
