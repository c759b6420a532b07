//! This library in three processes: the program `kv-example` with its default options.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use kv_example::clerk::Clerk;
use kv_example::connect::{connect, free_ports, within};
use kv_example::store::{Answer, Command, Query, Response};
use raft_rsm::{Cluster, NodeId, Role, Status};

use super::contestant::{Connection, Database, eventually};
use super::network::id_of;
use super::process::Servers;

pub(super) struct Kv {
    pub(super) servers: Servers,
    members: Cluster,
    observer: Clerk,
}

/// Returns the path of `kv-example`. By default, it is in the directory of this program.
pub(super) fn program(given: Option<&Path>) -> Result<PathBuf> {
    let mut dir = std::env::current_exe()?;
    // Cargo keeps benchmarks one level below programs.
    while dir.pop() && dir.ends_with("deps") {}
    let path = std::path::absolute(given.unwrap_or(&dir.join("kv-example")))?;
    ensure!(
        path.is_file(),
        "there is no program {}; build it with `cargo build --release -p kv-example`",
        path.display()
    );
    Ok(path)
}

fn clerk(members: &Cluster) -> Result<Clerk> {
    let mut options = within(Duration::from_secs(10));
    // A slow answer should count as latency, and not as a failure.
    options.call_timeout = options.deadline;
    Ok(Clerk::new(connect(members, options)?))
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
    pub(super) async fn leader(&self) -> Result<Status> {
        leader(&self.observer).await
    }

    /// Returns clients that know only the leader, so that each of them opens a single connection.
    pub(super) async fn clerks_of_leader(&self, count: usize) -> Result<Vec<Clerk>> {
        let id = self.leader().await?.id;
        let address = self.members.address(id).context("the leader is not a member")?;
        let members = format!("{id}={address}").parse()?;
        (0..count).map(|_| clerk(&members)).collect()
    }
}

impl Database for Kv {
    type Connection = Clerk;

    async fn start(program: &Path) -> Result<Kv> {
        let members = free_ports(3)?;
        let mut servers = Servers::start(program, |command, node, data| {
            command.args(["node", "--init", "--id", &id_of(node).to_string()]);
            command.args(["--cluster", &members.to_string(), "--data"]).arg(data);
        })?;
        let observer = clerk(&members)?;
        servers.watch(leader(&observer)).await?;
        Ok(Kv { servers, members, observer })
    }

    async fn connect(&self) -> Result<Clerk> {
        clerk(&self.members)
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
