//! This library in three processes: the program `kv-example` with its default options.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use kv_example::clerk::Clerk;
use kv_example::connect::{free_ports, within};
use kv_example::store::{Answer, Command, Query, Response};
use raft_rsm::runtime::TokioRuntime;
use raft_rsm::transport::{TcpLimits, Tls, TokioConnector};
use raft_rsm::{Client, Cluster, NodeId, Role, Status};

use super::contestant::{Connection, Database, eventually};
use super::network::id_of;
use super::process::Servers;

pub(super) struct Kv {
    pub(super) servers: Servers,
    pub(super) members: Cluster,
    pub(super) tls: Option<Tls>,
    observer: Clerk,
}

/// Returns the path of `kv-example`. By default, it is in the directory of this program.
pub(super) fn program(given: Option<&Path>) -> Result<PathBuf> {
    let mut dir = std::env::current_exe()?;
    // Cargo puts benchmarks into `deps`, one level below the programs.
    while dir.pop() && dir.ends_with("deps") {}
    let path = std::path::absolute(given.unwrap_or(&dir.join("kv-example")))?;
    ensure!(
        path.is_file(),
        "there is no program {}; build it with `cargo build --release -p kv-example`",
        path.display()
    );
    Ok(path)
}

pub(super) fn clerk(members: &Cluster, tls: Option<Tls>) -> Result<Clerk> {
    let mut options = within(Duration::from_secs(10));
    // A slow answer should count as latency, and not as a failure.
    options.call_timeout = options.deadline;
    let runtime = Arc::new(TokioRuntime::current()?);
    let limits = TcpLimits { connect_timeout: options.deadline, ..TcpLimits::default() };
    let connector =
        TokioConnector::with_tls(members.clone(), None, limits, tls, Arc::clone(&runtime));
    Ok(Clerk::new(Client::new(connector, runtime, options)))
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

impl Kv {
    /// Starts the cluster. If `certs` names an empty folder for certificates, the cluster uses TLS.
    pub(super) async fn start_with(
        program: &Path,
        certs: Option<&Path>,
        options: &[&str],
    ) -> Result<Kv> {
        let members = free_ports(3)?;
        if let Some(certs) = certs {
            let made = std::process::Command::new(program)
                .args(["certs", "--cluster", &members.to_string(), "--out"])
                .arg(certs)
                .output()?;
            ensure!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
        }
        let mut servers = Servers::start(program, |command, node, data| {
            command.args(["node", "--init", "--id", &id_of(node).to_string()]).args(options);
            command.args(["--cluster", &members.to_string(), "--data"]).arg(data);
            let own = certs.map(|certs| certs.join(format!("node{}", id_of(node))));
            command.env(kv_example::tls::VARIABLE, own.unwrap_or_default());
        })?;
        let tls = certs.map(|certs| Tls::open(certs.join("write"))).transpose()?;
        let observer = clerk(&members, tls.clone())?;
        servers.watch(leader(&observer)).await?;
        Ok(Kv { servers, members, tls, observer })
    }

    pub(super) async fn leader(&self) -> Result<Status> {
        leader(&self.observer).await
    }

    /// Returns clients that know only the leader, so that each of them opens a single connection.
    pub(super) async fn clerks_of_leader(&self, count: usize) -> Result<Vec<Clerk>> {
        let id = self.leader().await?.id;
        let address = self.members.address(id).context("the leader is not a member")?;
        let members = format!("{id}={address}").parse()?;
        (0..count).map(|_| clerk(&members, self.tls.clone())).collect()
    }
}

impl Database for Kv {
    type Connection = Clerk;

    async fn start(program: &Path) -> Result<Kv> {
        Kv::start_with(program, None, &[]).await
    }

    async fn connect(&self) -> Result<Clerk> {
        clerk(&self.members, self.tls.clone())
    }

    async fn get_at(&self, node: usize, key: String) -> Result<Bytes> {
        let query = Query::Get { key };
        let answer = self.observer.client().query_at(NodeId(id_of(node)), &query).await?;
        let Answer::Value(Some(found)) = answer else { bail!("a key is missing") };
        Ok(found.value)
    }
}

impl Connection for Clerk {
    async fn put(self, key: String, value: Bytes) -> Result<()> {
        let command = Command::Set { key, value, version: None, lease: None };
        let response = self.client().propose(&command).await?;
        ensure!(matches!(response, Response::Written { .. }), "a put was refused: {response:?}");
        Ok(())
    }

    async fn get(self, key: String) -> Result<Bytes> {
        Ok(Clerk::get(&self, &key).await?.context("a key is missing")?.value)
    }
}
