//! This library in one process: `raft-rsm` on tokio, with in-memory storage.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use async_trait::async_trait;
use bytes::Bytes;
use futures::stream;
use raft_core::{Configuration, Envelope, Member, Message, NodeId, Role, Term};
use raft_rsm::runtime::TokioRuntime;
use raft_rsm::storage::MemoryStorage;
use raft_rsm::transport::{Inbox, Packet, Service};
use raft_rsm::{Consistency, Options, Raft, Transport};

use super::contestant::{Cluster, Pipelined, SMALL_BYTES, Settings, eventually};
use super::load::{Load, pipeline};
use super::network::{Network, id_of, node_of};
use crate::Counter;
use crate::machine::Machine;

pub(super) struct Replicas {
    pub(super) nodes: Vec<Raft<Machine>>,
    network: Arc<Network<Arc<dyn Inbox>>>,
}

/// Returns the empty storages of a new cluster.
pub(super) fn storages(nodes: u64) -> Vec<Arc<MemoryStorage>> {
    let members = Configuration::new((1..=nodes).map(NodeId), []);
    (0..nodes).map(|_| Arc::new(MemoryStorage::new(members.clone()))).collect()
}

pub(super) fn options(settings: Settings) -> Result<Options> {
    let mut options = Options::new(NodeId(1));
    options.core.heartbeat_interval = Duration::from_millis(settings.heartbeat_millis.into());
    options.core.election_timeout = Duration::from_millis(settings.election_millis.into());
    options.core.limits.kept_entries_max = (settings.log_entries_max / 4).try_into()?;
    options.core.limits.kept_bytes_max = usize::MAX;
    options.request_timeout = Duration::from_secs(30);
    Ok(options)
}

impl Replicas {
    pub(super) async fn on(storages: &[Arc<MemoryStorage>], options: Options) -> Result<Replicas> {
        Replicas::with(Machine::default(), storages, options).await
    }

    async fn with(
        machine: Machine,
        storages: &[Arc<MemoryStorage>],
        options: Options,
    ) -> Result<Replicas> {
        let runtime = Arc::new(TokioRuntime::current()?);
        let mut replicas = Replicas { nodes: Vec::new(), network: Arc::new(Network::new()) };
        for (node, storage) in storages.iter().cloned().enumerate() {
            let mut options = options.clone();
            options.core.id = NodeId(id_of(node));
            let port = Arc::new(Port { network: Arc::clone(&replicas.network), node });
            let raft = Raft::start(options, machine, storage, port, runtime.clone());
            replicas.nodes.push(raft.await?);
        }
        replicas.campaign();
        Ok(replicas)
    }

    pub(super) async fn without_compaction(storages: &[Arc<MemoryStorage>]) -> Result<Replicas> {
        let mut options = options(Settings::steady(SMALL_BYTES))?;
        options.snapshot_log_bytes = 1 << 50;
        Replicas::on(storages, options).await
    }

    /// Makes node 1 campaign at once, by sending it the message of a leadership transfer. This
    /// saves the first election timeout.
    fn campaign(&self) {
        if let (Some(sender), Some(inbox)) = (self.nodes.get(1), self.network.route(1, 0)) {
            inbox.deliver(Packet::Raft(Envelope {
                from: NodeId(2),
                incarnation: sender.status().incarnation,
                is_meant: true,
                to: NodeId(1),
                term: Term(1),
                message: Message::TimeoutNow,
            }));
        }
    }

    /// Cuts `node` off and closes its connections, as the kernel does for a killed process.
    pub(super) fn kill(&self, node: usize) {
        self.silence(node);
        for survivor in (0..3).filter_map(|other| self.network.route(other, other)) {
            survivor.disconnected(NodeId(id_of(node)));
        }
    }

    pub(super) async fn shutdown(&self) {
        futures::future::join_all(self.nodes.iter().map(Raft::shutdown)).await;
    }
}

impl Cluster for Replicas {
    async fn start(settings: Settings) -> Result<Replicas> {
        let machine = Machine::new(settings.applies_inline, false);
        Replicas::with(machine, &storages(3), options(settings)?).await
    }

    /// The entry format is private, so this function cannot build the log directly. Instead, it runs a
    /// cluster with a single voter to write the log.
    async fn restart(entries: u64) -> Result<(Duration, Counter)> {
        let storages = storages(1);
        let writer = Arc::new(Replicas::without_compaction(&storages).await?);
        Load::counted(256, entries).write(&writer, writer.leader().await?, SMALL_BYTES).await?;
        writer.shutdown().await;
        let reopened = [Arc::new(storages[0].reopen())];

        let began = Instant::now();
        let reader = Replicas::without_compaction(&reopened).await?;
        let (commands, check) = eventually(async || Ok(reader.nodes[0].query(()).await?)).await?;
        Ok((began.elapsed(), Counter { commands, check }))
    }

    fn leads(&self, node: usize) -> bool {
        self.nodes.get(node).is_some_and(|raft| raft.status().role == Role::Leader)
    }

    async fn write(&self, node: usize, command: Bytes) -> Result<()> {
        self.nodes[node].propose(command).await?;
        Ok(())
    }

    fn silence(&self, node: usize) {
        self.network.isolate(node);
    }

    async fn counter(&self, node: usize) -> Result<Counter> {
        let (commands, check) = self.nodes[node].query_with((), Consistency::Stale).await?;
        Ok(Counter { commands, check })
    }
}

impl Pipelined for Replicas {
    async fn write_in_order(
        &self,
        node: usize,
        in_flight_max: usize,
        commands: impl Iterator<Item = Bytes> + Send,
    ) -> Result<()> {
        let session = self.nodes[node].forwarding().session().ordered();
        let calls = commands.map(|command| Ok(session.propose(&command)));
        pipeline(in_flight_max, stream::iter(calls)).await
    }
}

struct Port {
    network: Arc<Network<Arc<dyn Inbox>>>,
    node: usize,
}

#[async_trait]
impl Transport for Port {
    fn start(&self, inbox: Arc<dyn Inbox>, _: Arc<dyn Service>) {
        self.network.attach(self.node, inbox);
    }

    fn set_peers(&self, _: &[Member]) {}

    fn send(&self, packet: Packet) {
        if let Some(inbox) = self.network.route(self.node, node_of(packet.to().0)) {
            inbox.deliver(packet);
        }
    }

    async fn shutdown(&self) {}
}
