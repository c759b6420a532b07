//! This library in three processes: the store of `kv-example` with its default options.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use futures::future::try_join_all;
use futures::{FutureExt, stream};
use kv_example::clerk::Clerk;
use kv_example::connect::with_deadline;
use kv_example::store::{Answer, Command, Query, Response};
use raft_rsm::runtime::TokioRuntime;
use raft_rsm::transport::{TcpLimits, Tls, TokioConnector};
use raft_rsm::{Client, Cluster, NodeId, Role, StateMachine, Status};

use super::contestant::{CONNECTIONS, Connection, Database, Restartable, eventually};
use super::delay::reachable;
use super::load::{self, KEYS, Load, pipeline};
use super::network::id_of;
use super::process::{Servers, free_addresses};

pub(super) struct Kv {
    pub(super) servers: Servers,
    /// The addresses on which the nodes listen.
    pub(super) members: Cluster,
    /// The addresses on which the nodes serve HTTP if [`Setup::serves_http`] is set.
    pub(super) http_addresses: Vec<String>,
    pub(super) tls: Option<Tls>,
    observer: Clerk,
}

/// How a cluster differs from the default setup.
#[derive(Copy, Clone, Default)]
pub(super) struct Setup<'a> {
    /// An empty folder for certificates. With it, the cluster uses TLS.
    pub(super) certs: Option<&'a Path>,
    pub(super) serves_http: bool,
    /// Whether the nodes take no snapshots.
    pub(super) keeps_log: bool,
    pub(super) server: Server,
    /// The time that is added to a round trip between two nodes.
    pub(super) round_trip: Option<Duration>,
}

/// The subcommand that runs a node.
#[derive(Copy, Clone, Default, PartialEq, Eq)]
pub(super) enum Server {
    #[default]
    New,
    /// The same command line serves for the first start and for a restart.
    Automatic,
    Manual,
    /// The same with `large_command_bytes`.
    Overtaking,
}

impl Server {
    fn arguments(self) -> &'static [&'static str] {
        match self {
            Server::New => &["node", "--init"],
            Server::Automatic => &["node", "--auto"],
            Server::Manual => &["manual", "node", "--auto"],
            Server::Overtaking => &["overtaking", "node", "--auto"],
        }
    }
}

/// Returns the path of `kv-example`. By default, it is in the directory of this program.
pub(super) fn program(given: Option<&Path>) -> Result<PathBuf> {
    let beside = std::env::current_exe()?.with_file_name("kv-example");
    let path = std::path::absolute(given.unwrap_or(&beside))?;
    ensure!(
        path.is_file(),
        "there is no program {}; build it with `cargo build --release -p kv-example`",
        path.display()
    );
    Ok(path)
}

fn clerk(members: &Cluster, tls: Option<Tls>) -> Result<Clerk> {
    client(members, tls).map(Clerk::new)
}

pub(super) fn client<M: StateMachine>(members: &Cluster, tls: Option<Tls>) -> Result<Client<M>> {
    let mut options = with_deadline(Duration::from_secs(10));
    // A slow answer should count as latency, and not as a failure.
    options.call_timeout = options.deadline;
    let runtime = Arc::new(TokioRuntime::current()?);
    let limits = TcpLimits { connect_timeout: options.deadline, ..TcpLimits::default() };
    let connector =
        TokioConnector::with_tls(members.clone(), None, limits, tls, Arc::clone(&runtime));
    Ok(Client::new(connector, runtime, options))
}

async fn leader(observer: &Clerk) -> Result<Status> {
    let mut ids = (1..=3).cycle();
    eventually(async || {
        let status = observer.client().status(NodeId(ids.next().unwrap_or(1))).await?;
        ensure!(status.role == Role::Leader, "no node of kv-example leads");
        Ok(status)
    })
    .await
}

fn cluster(addresses: &[String]) -> Result<Cluster> {
    let members = addresses.iter().enumerate().map(|(node, at)| format!("{}={at}", id_of(node)));
    Ok(members.collect::<Vec<_>>().join(",").parse()?)
}

impl Kv {
    pub(super) async fn start(program: &Path) -> Result<Kv> {
        Kv::start_with(program, Setup::default()).await
    }

    /// Returns when the cluster has a leader. `program` is `kv-example` or `compare`.
    pub(super) async fn start_with(program: &Path, setup: Setup<'_>) -> Result<Kv> {
        let Setup { certs, serves_http, keeps_log, server, round_trip } = setup;
        let mut listen = free_addresses(6)?;
        let http_addresses = listen.split_off(3);
        let advertised = reachable(&listen, round_trip)?;
        let members = cluster(&listen)?;
        let peers = cluster(&advertised)?.to_string();
        if let Some(certs) = certs {
            let made = std::process::Command::new(program)
                .args(["certs", "--cluster", &peers, "--out"])
                .arg(certs)
                .output()?;
            ensure!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
        }
        let mut servers = Servers::start(program, |command, node, data| {
            // An automatic start needs the directory, and reports if it is missing.
            let _ = std::fs::create_dir(data);
            command.args(server.arguments());
            command.args(["--id", &id_of(node).to_string(), "--cluster", &peers]);
            command.args(["--listen", &listen[node], "--advertise", &advertised[node]]);
            command.arg("--data").arg(data);
            if serves_http {
                command.args(["--http", &http_addresses[node]]);
            }
            if keeps_log {
                command.args(["--snapshot-log-bytes", &(1_u64 << 40).to_string()]);
            }
            let own = certs.map(|certs| certs.join(format!("node{}", id_of(node))));
            command.env(raft_service::tls::VARIABLE, own.unwrap_or_default());
        })?;
        let tls = certs.map(|certs| Tls::open(certs.join("write"))).transpose()?;
        let operator = certs.map(|certs| Tls::open(certs.join("operator"))).transpose()?;
        let observer = clerk(&members, operator)?;
        servers.watch(leader(&observer)).await?;
        Ok(Kv { servers, members, http_addresses, tls, observer })
    }

    /// Opens `CONNECTIONS` connections, and writes all keys through them.
    pub(super) async fn connect_and_fill(&self) -> Result<Vec<Clerk>> {
        let connections = try_join_all((0..CONNECTIONS).map(|_| self.connect())).await?;
        Load::counted(512, KEYS).over(&connections, load::put).await.without_failures()?;
        Ok(connections)
    }

    pub(super) async fn leader(&self) -> Result<Status> {
        leader(&self.observer).await
    }
}

impl Database for Kv {
    type Connection = Clerk;

    fn servers(&self) -> &Servers {
        &self.servers
    }

    async fn connect(&self) -> Result<Clerk> {
        clerk(&self.members, self.tls.clone())
    }

    async fn copy_at(&self, node: usize, keys: &[String]) -> Result<Vec<Bytes>> {
        let read = async |key| {
            let query = Query::Get { key };
            let answer = self.observer.client().query_at(NodeId(id_of(node)), &query).await?;
            let Answer::Value(Some(found)) = answer else { bail!("a key is missing") };
            Ok(found.value)
        };
        try_join_all(keys.iter().cloned().map(read)).await
    }
}

impl Restartable for Kv {
    fn servers_mut(&mut self) -> &mut Servers {
        &mut self.servers
    }

    async fn leader_index(&self) -> Result<usize> {
        let NodeId(id) = self.leader().await?.id;
        (0..3).find(|node| id_of(*node) == id).context("the leader is not a member")
    }

    async fn compact(&self) -> Result<()> {
        let leader = self.leader().await?.id;
        self.observer.client().snapshot(leader, Duration::from_mins(1)).await?;
        Ok(())
    }
}

impl Connection for Clerk {
    async fn put(self, key: String, value: Bytes) -> Result<()> {
        check_written(&self.client().propose(&set(key, value)).await?)
    }

    async fn get(self, key: String) -> Result<Bytes> {
        Ok(Clerk::get(&self, &key).await?.context("a key is missing")?.value)
    }

    async fn put_in_order(
        self,
        in_flight_max: usize,
        puts: impl Iterator<Item = (String, Bytes)>,
    ) -> Result<()> {
        let session = self.client().session().ordered();
        let put = |(key, value)| {
            Ok(session.propose(&set(key, value)).map(|response| check_written(&response?)))
        };
        pipeline(in_flight_max, stream::iter(puts.map(put))).await
    }
}

fn set(key: String, value: Bytes) -> Command {
    Command::Set { key, value, version: None, lease: None }
}

fn check_written(response: &Response) -> Result<()> {
    ensure!(matches!(response, Response::Written { .. }), "a put was refused: {response:?}");
    Ok(())
}
