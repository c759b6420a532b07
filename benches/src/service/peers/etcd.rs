//! Three processes of etcd with its default options. Clients use gRPC and connect to the leader, so that etcd
//! does not have to forward their requests.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use futures::future::try_join_all;
use prost::Message;
use tonic::client::Grpc;
use tonic::transport::{Channel, Endpoint};
use tonic_prost::ProstCodec;

use crate::service::contestant::{Connection, Database, Restartable, eventually};
use crate::service::delay::reachable;
use crate::service::process::{Servers, free_addresses};

pub(crate) struct Etcd {
    servers: Servers,
    /// One connection to each node.
    observers: Vec<Channel>,
    leader: usize,
    leader_url: String,
}

impl Etcd {
    /// By default, etcd 3.5 compacts its log only after 100,000 entries.
    pub(crate) const SHORT_LOG: &[&str] = &["--snapshot-count=10000"];
    pub(crate) const LONG_LOG: &[&str] = &["--snapshot-count=1000000000"];

    /// Starts the cluster, and waits until it has a leader. `round_trip` is an artificial delay that is added
    /// to each round trip between two nodes. Each node also gets `arguments`.
    pub(crate) async fn start(
        program: &Path,
        round_trip: Option<Duration>,
        arguments: &[&str],
    ) -> Result<Etcd> {
        let urls = |all: &[String]| Vec::from_iter(all.iter().map(|at| format!("http://{at}")));
        let addresses = free_addresses(6)?;
        let for_clients = &urls(&addresses[..3]);
        let for_peers = urls(&addresses[3..]);
        let advertised = urls(&reachable(&addresses[3..], round_trip)?);
        let members = [0, 1, 2].map(|node| format!("{node}={}", advertised[node])).join(",");
        let mut servers = Servers::start(program, |command, node, data| {
            command.args(["--name", &node.to_string(), "--initial-cluster", &members]);
            command.args(["--logger=zap", "--log-level=error", "--data-dir"]).arg(data);
            for flag in ["--listen-client-urls", "--advertise-client-urls"] {
                command.args([flag, &for_clients[node]]);
            }
            command.args(["--listen-peer-urls", &for_peers[node]]);
            command.args(["--initial-advertise-peer-urls", &advertised[node]]).args(arguments);
        })?;
        let elected = eventually(async || {
            let observers = try_join_all(for_clients.iter().map(|url| connect(url))).await?;
            for (node, channel) in observers.iter().cloned().enumerate() {
                let status: Status = call(channel, "/etcdserverpb.Maintenance/Status", ()).await?;
                if status.header.is_some_and(|header| header.member_id == status.leader) {
                    return Ok((observers, node));
                }
            }
            bail!("no node of etcd leads")
        });
        let (observers, leader) = servers.watch(elected).await?;
        Ok(Etcd { servers, observers, leader, leader_url: for_clients[leader].clone() })
    }
}

impl Database for Etcd {
    type Connection = Channel;

    fn servers(&self) -> &Servers {
        &self.servers
    }

    async fn connect(&self) -> Result<Channel> {
        connect(&self.leader_url).await
    }

    async fn copy_at(&self, node: usize, keys: &[String]) -> Result<Vec<Bytes>> {
        let read = |key| read(self.observers[node].clone(), Range { key, serializable: true });
        try_join_all(keys.iter().cloned().map(read)).await
    }
}

impl Restartable for Etcd {
    fn servers_mut(&mut self) -> &mut Servers {
        &mut self.servers
    }

    async fn leader_index(&self) -> Result<usize> {
        Ok(self.leader)
    }

    /// With [`Etcd::SHORT_LOG`], the log is compacted already. etcd always sends its current database.
    async fn compact(&self) -> Result<()> {
        Ok(())
    }
}

impl Connection for Channel {
    async fn put(self, key: String, value: Bytes) -> Result<()> {
        call(self, "/etcdserverpb.KV/Put", Put { key, value }).await
    }

    async fn get(self, key: String) -> Result<Bytes> {
        read(self, Range { key, serializable: false }).await
    }

    /// etcd orders only the puts of one transaction, so the caller waits for each transaction.
    async fn put_in_order(
        self,
        _: usize,
        puts: impl Iterator<Item = (String, Bytes)>,
    ) -> Result<()> {
        const TRANSACTION_PUTS_MAX: usize = 128;
        let mut puts =
            puts.map(|(key, value)| Operation { put: Some(Put { key, value }) }).peekable();
        while puts.peek().is_some() {
            let success = puts.by_ref().take(TRANSACTION_PUTS_MAX).collect();
            call::<()>(self.clone(), "/etcdserverpb.KV/Txn", Transaction { success }).await?;
        }
        Ok(())
    }
}

async fn connect(url: &str) -> Result<Channel> {
    Ok(url.parse::<Endpoint>()?.tcp_nodelay(true).connect().await?)
}

async fn read(channel: Channel, range: Range) -> Result<Bytes> {
    let mut found: RangeResponse = call(channel, "/etcdserverpb.KV/Range", range).await?;
    Ok(found.kvs.pop().context("a key is missing")?.value)
}

async fn call<R: Message + Default + 'static>(
    channel: Channel,
    method: &'static str,
    request: impl Message + 'static,
) -> Result<R> {
    let mut grpc = Grpc::new(channel);
    grpc.ready().await?;
    let response = grpc.unary(tonic::Request::new(request), method.parse()?, ProstCodec::default());
    Ok(response.await?.into_inner())
}

// The messages of etcd's API, reduced to the fields in use.

#[derive(Message)]
struct Put {
    #[prost(string, tag = 1)]
    key: String,
    #[prost(bytes = "bytes", tag = 2)]
    value: Bytes,
}

#[derive(Message)]
struct Transaction {
    #[prost(message, repeated, tag = 2)]
    success: Vec<Operation>,
}

#[derive(Message)]
struct Operation {
    #[prost(message, optional, tag = 2)]
    put: Option<Put>,
}

#[derive(Message)]
struct Range {
    #[prost(string, tag = 1)]
    key: String,
    #[prost(bool, tag = 7)]
    serializable: bool,
}

#[derive(Message)]
struct RangeResponse {
    #[prost(message, repeated, tag = 2)]
    kvs: Vec<KeyValue>,
}

#[derive(Message)]
struct KeyValue {
    #[prost(bytes = "bytes", tag = 5)]
    value: Bytes,
}

#[derive(Message)]
struct Status {
    #[prost(message, optional, tag = 1)]
    header: Option<Header>,
    #[prost(uint64, tag = 4)]
    leader: u64,
}

#[derive(Message)]
struct Header {
    #[prost(uint64, tag = 2)]
    member_id: u64,
}
