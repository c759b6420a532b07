//! The runtime and the ports of the nodes whose work is counted.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime};

use anyhow::Result;
use async_trait::async_trait;
use futures::future::BoxFuture;
use raft_rsm::runtime::TokioRuntime;
use raft_rsm::transport::{
    BindError, Connector, TcpLimits, TcpOptions, TokioConnector, TokioTransport, TransportFactory,
};
use raft_rsm::{Cluster, ClusterId, Identity, NodeId, Runtime, Transport};
use tokio::time::Instant;

/// A runtime that runs even blocking work as a tokio task, so that all work has the same order in every run.
pub(super) struct OneThread {
    node: NodeId,
    origin: Instant,
    date_at_origin: SystemTime,
    draws: AtomicU64,
}

impl OneThread {
    pub(super) fn new(node: NodeId) -> Arc<OneThread> {
        Arc::new(OneThread {
            node,
            origin: Instant::now(),
            date_at_origin: SystemTime::now(),
            draws: AtomicU64::new(0),
        })
    }
}

impl Runtime for OneThread {
    fn spawn(&self, _: &str, task: BoxFuture<'static, ()>) {
        tokio::spawn(task);
    }

    fn spawn_blocking(&self, _: &str, work: Box<dyn FnOnce() + Send>) {
        tokio::spawn(async { work() });
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        Box::pin(tokio::time::sleep(duration))
    }

    fn now(&self) -> Duration {
        self.origin.elapsed()
    }

    fn wall_time(&self) -> SystemTime {
        self.date_at_origin + self.now()
    }

    fn random(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        (self.node.0, self.draws.fetch_add(1, Ordering::Relaxed)).hash(&mut hasher);
        hasher.finish()
    }
}

/// TCP on tokio, for all three nodes.
#[derive(Clone)]
pub(super) struct Ports {
    pub(super) cluster: Cluster,
    runtime: Arc<TokioRuntime>,
    transports: Arc<Mutex<Vec<Arc<TokioTransport>>>>,
}

impl Ports {
    pub(super) fn new(cluster: Cluster) -> Result<Ports> {
        let runtime = Arc::new(TokioRuntime::current()?);
        Ok(Ports { cluster, runtime, transports: Arc::default() })
    }

    /// Returns the number of frames that all nodes have sent.
    pub(super) fn frames(&self) -> u64 {
        let transports = self.transports.lock().unwrap_or_else(PoisonError::into_inner);
        transports.iter().map(|transport| transport.counters().frames_out).sum()
    }
}

#[async_trait]
impl TransportFactory for Ports {
    fn connector(&self, id: Option<ClusterId>) -> Arc<dyn Connector> {
        let runtime = Arc::clone(&self.runtime);
        TokioConnector::new(self.cluster.clone(), id, TcpLimits::default(), runtime)
    }

    async fn listen(&self, identity: Identity) -> Result<Arc<dyn Transport>, BindError> {
        let options = TcpOptions {
            identity,
            listen: self.cluster.address(identity.node).unwrap_or_default().to_owned(),
            advertise: None,
            peers: self.cluster.clone(),
            limits: TcpLimits::default(),
        };
        let transport = TokioTransport::bind(options, Arc::clone(&self.runtime))?;
        let mut transports = self.transports.lock().unwrap_or_else(PoisonError::into_inner);
        transports.push(Arc::clone(&transport));
        Ok(transport)
    }
}
