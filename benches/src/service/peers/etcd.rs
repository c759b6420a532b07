//! Three processes of etcd with its default options. Clients use gRPC and connect to the leader,
//! which saves etcd from forwarding their requests.

use std::path::Path;

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use futures::future::try_join_all;
use kv_example::connect::free_ports;
use prost::Message;
use tonic::client::Grpc;
use tonic::transport::{Channel, Endpoint};
use tonic_prost::ProstCodec;

use crate::service::contestant::{Connection, Database, eventually};
use crate::service::process::Servers;

pub(crate) struct Etcd {
    _servers: Servers,
    /// One connection to each node.
    observers: Vec<Channel>,
    leader_url: String,
}

impl Database for Etcd {
    type Connection = Channel;

    async fn start(program: &Path) -> Result<Etcd> {
        let urls: Vec<_> =
            free_ports(6)?.addresses().map(|(_, at)| format!("http://{at}")).collect();
        let (for_clients, for_peers) = urls.split_at(3);
        let members = [0, 1, 2].map(|node| format!("{node}={}", for_peers[node])).join(",");
        let mut servers = Servers::start(program, |command, node, data| {
            command.args(["--name", &node.to_string(), "--initial-cluster", &members]);
            command.args(["--logger=zap", "--log-level=error", "--data-dir"]).arg(data);
            for flag in ["--listen-client-urls", "--advertise-client-urls"] {
                command.args([flag, &for_clients[node]]);
            }
            for flag in ["--listen-peer-urls", "--initial-advertise-peer-urls"] {
                command.args([flag, &for_peers[node]]);
            }
        })?;
        let elected = eventually(async || {
            let observers = try_join_all(for_clients.iter().map(|url| connect(url))).await?;
            for (channel, url) in observers.iter().cloned().zip(for_clients) {
                let status: Status = call(channel, "/etcdserverpb.Maintenance/Status", ()).await?;
                if status.header.is_some_and(|header| header.member_id == status.leader) {
                    return Ok((observers, url.clone()));
                }
            }
            bail!("no node of etcd leads")
        });
        let (observers, leader_url) = servers.watch(elected).await?;
        Ok(Etcd { _servers: servers, observers, leader_url })
    }

    async fn connect(&self) -> Result<Channel> {
        connect(&self.leader_url).await
    }

    async fn get_at(&self, node: usize, key: String) -> Result<Bytes> {
        read(self.observers[node].clone(), Range { key, serializable: true }).await
    }
}

impl Connection for Channel {
    async fn put(self, key: String, value: Bytes) -> Result<()> {
        call(self, "/etcdserverpb.KV/Put", Put { key, value }).await
    }

    async fn get(self, key: String) -> Result<Bytes> {
        read(self, Range { key, serializable: false }).await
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
