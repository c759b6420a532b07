//! Single-row inserts into SQLite on three processes: with `raft-sqlite`, and with hiqlite.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use raft_rsm::{Client, Cluster, ConnectOptions, Context, NodeId};
use raft_service::{Node, Service};
use raft_sqlite::rusqlite::Connection as SqlConnection;
use raft_sqlite::{SqlError, SqlMachine, Sqlite};

use super::contestant::{CONNECTIONS, Connection, eventually};
use super::load::Load;
use super::process::{Servers, free_addresses};

/// The time limit of a request. It is long, so that a slow answer counts as latency and not as a failure.
const WAIT: Duration = Duration::from_mins(1);

/// A table of texts. `benches/hiqlite` has the same one.
struct Rows;

impl SqlMachine for Rows {
    /// A text, and how many rows with this text to insert.
    type Command = (String, u32);
    type Response = ();
    /// For how many milliseconds to scan the table again and again.
    type Query = u64;
    /// The greatest id.
    type Answer = i64;

    const MIGRATIONS: &[&str] =
        &["CREATE TABLE texts (id INTEGER PRIMARY KEY, text TEXT NOT NULL)"];

    fn apply(db: &SqlConnection, _: &Context, (text, rows): (String, u32)) -> Result<(), SqlError> {
        let mut insert = db.prepare_cached("INSERT INTO texts (text) VALUES (?)")?;
        Ok((0..rows).try_for_each(|_| insert.execute([&text]).map(drop))?)
    }

    fn query(db: &SqlConnection, millis: u64) -> Result<i64, SqlError> {
        let began = Instant::now();
        while began.elapsed() < Duration::from_millis(millis) {
            db.query_one("SELECT sum(length(text)) FROM texts", [], |_| Ok(()))?;
        }
        Ok(db.query_one("SELECT coalesce(max(id), 0) FROM texts", [], |row| row.get(0))?)
    }
}

/// The program `compare sql`.
pub(super) fn service() -> Service {
    let node = Node::new(Sqlite::<Rows>::default());
    Service::new(node.options(|options| options.request_timeout = WAIT))
}

type RowsClient = Client<Sqlite<Rows>>;

impl Connection for RowsClient {
    async fn put(self, _: String, value: Bytes) -> Result<()> {
        Ok(self.propose(&(String::from_utf8(value.into())?, 1)).await??)
    }

    async fn get(self, _: String) -> Result<Bytes> {
        Ok(self.query(&0).await??.to_string().into())
    }
}

/// Three processes of `compare sql node`.
pub(super) struct Sql {
    _servers: Servers,
    clients: Vec<RowsClient>,
    text: Bytes,
}

impl Sql {
    pub(super) async fn start(program: &Path, text_bytes: usize) -> Result<Sql> {
        let members = (1..).zip(free_addresses(3)?).map(|(id, address)| format!("{id}={address}"));
        let members = members.collect::<Vec<_>>().join(",");
        let mut servers = Servers::start(program, |command, node, data| {
            command.args(["sql", "node", "--init", "--id", &(node + 1).to_string()]);
            command.args(["--cluster", &members, "--data"]).arg(data);
        })?;
        let cluster: Cluster = members.parse()?;
        let connect = |_| {
            ConnectOptions::new(&cluster)
                .tokio(tokio::runtime::Handle::current())
                .options(|options| (options.call_timeout, options.deadline) = (WAIT, WAIT))
                .connect()
        };
        let clients: Vec<RowsClient> = (0..CONNECTIONS).map(connect).collect();
        for client in &clients {
            servers.watch(eventually(async || client.clone().get(String::new()).await)).await?;
        }
        Ok(Sql { _servers: servers, clients, text: vec![b'x'; text_bytes].into() })
    }

    /// Returns the inserts per second.
    pub(super) async fn inserts(&self, clients: usize, window: Duration) -> Result<f64> {
        let text = self.text.clone();
        let insert = move |client: RowsClient, _| client.put(String::new(), text.clone());
        let tally =
            Load::timed(clients, window).over(&self.clients, insert).await.without_failures()?;
        for node in 1..=3 {
            eventually(async || {
                let rows = self.clients[0].query_at(NodeId(node), &0).await??;
                ensure!(u64::try_from(rows) == Ok(tally.succeeded), "node {node} has {rows} rows");
                Ok(())
            })
            .await?;
        }
        tally.rate()
    }
}

/// Starts three nodes of the program in `benches/hiqlite`, and a fourth process of it for the clients.
/// Returns the inserts per second.
pub(super) async fn hiqlite(
    program: &Path,
    clients: usize,
    text_bytes: usize,
    window: Duration,
) -> Result<f64> {
    let addresses = free_addresses(6)?.join(",");
    let mut servers = Servers::start(program, |command, node, data| {
        command.args(["node", &addresses, &(node + 1).to_string()]).arg(data);
    })?;
    let mut load = tokio::process::Command::new(program);
    load.args(["load", &addresses]).kill_on_drop(true);
    load.args([CONNECTIONS, clients, text_bytes].map(|it| it.to_string()))
        .arg(window.as_secs_f64().to_string());
    let output = servers.watch(async { Ok(load.output().await?) }).await?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout)?.trim().parse().context("the load has printed no rate")
}
