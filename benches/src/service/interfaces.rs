//! `compare interfaces`: the speed of each interface on each kind of state, with three durable nodes in one
//! process.

use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::{Parser, value_parser};
use futures::FutureExt;
use futures::future::{BoxFuture, join_all, try_join_all};
use raft_rsm::rows::{RedbEngine, RowMachine, RowStore, Rows};
use raft_rsm::{Begin, Client, Cluster, Context, NodeId, Raft, Role, StateMachine};
use raft_service::http::{self, Routes, Server};
use raft_service::stdio::table;
use raft_service::{NodeSettings, free_ports};
use raft_sqlite::rusqlite::{Connection, OptionalExtension};
use raft_sqlite::{SqlError, SqlMachine, Sqlite};
use tokio::sync::Mutex;

use super::contestant::eventually;
use super::http::Http;
use super::load::{KEYS, Load, key, payload};
use super::network::id_of;
use super::process::{allow_open_files, parse_seconds};
use super::{kv, manual};
use crate::statistics::median;

/// Each caller of the command line starts processes, so more callers would only compete for the cores.
const PROCESSES_MAX: usize = 8;

/// Times writes and linearizable reads through each interface, on a map of 10,000 keys: in memory, in
/// `raft_rsm::rows` with redb, and in SQLite.
///
/// Three nodes with the defaults of raft-service sync to TMPDIR. They share two tokio workers with
/// the callers. The callers share one handle, but each has its own HTTP connection. `Raft` and HTTP
/// call the leader, and `Forwarding` calls a follower. At most 8 callers use the command line.
#[derive(Parser)]
#[command(bin_name = "compare interfaces")]
pub(super) struct Interfaces {
    /// The size of a value
    #[arg(long, default_value_t = 700)]
    bytes: usize,
    /// The number of callers for the rate
    #[arg(long, default_value_t = 256, value_parser = value_parser!(u16).range(1..))]
    clients: u16,
    /// The length of each measurement
    #[arg(long, default_value = "0.5", value_parser = parse_seconds)]
    seconds: Duration,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
enum Interface {
    Raft,
    Forwarding,
    Client,
    OrderedSession,
    Http,
    CommandLine,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
enum Operation {
    Read,
    Write,
    /// A write with an idempotency key.
    WriteOnce,
}

enum Request {
    Read(String),
    Write((String, String)),
    WriteOnce(String, (String, String)),
}

impl Operation {
    fn request(self, number: u64, bytes: usize) -> Result<Request> {
        static NAMES: AtomicU64 = AtomicU64::new(0);
        let key = key(number % KEYS);
        let value = || String::from_utf8(payload(number, bytes).into());
        Ok(match self {
            Operation::Read => Request::Read(key),
            Operation::Write => Request::Write((key, value()?)),
            Operation::WriteOnce => {
                // The name is as long as a UUID.
                let name = format!("{:036}", NAMES.fetch_add(1, Ordering::Relaxed));
                Request::WriteOnce(name, (key, value()?))
            }
        })
    }
}

/// One caller's way to send a request.
type Caller = Arc<dyn Fn(Request) -> BoxFuture<'static, Result<()>> + Send + Sync>;

fn caller<H, F>(handle: H, send: fn(H, Request) -> F) -> Caller
where
    H: Clone + Send + Sync + 'static,
    F: Future<Output = Result<()>> + Send + 'static,
{
    Arc::new(move |request| send(handle.clone(), request).boxed())
}

impl Interfaces {
    pub(super) async fn run(&self) -> Result<()> {
        use Interface::*;
        allow_open_files()?;
        // Only the map in memory has a command line, `compare manual`.
        let all = [Raft, Forwarding, Client, OrderedSession, Http, CommandLine];
        let of_databases = &all[..all.len() - 1];
        let rows = [
            self.on("memory", manual::Map::default, &all).await?,
            self.on("rows", || RowStore::new(Texts, RedbEngine::open), of_databases).await?,
            self.on("SQLite", Sqlite::<Texts>::default, of_databases).await?,
        ];
        let heading = ["state", "operation", "interface", "µs for one caller", "per second"];
        Ok(writeln!(std::io::stdout(), "{}", table(heading, &rows.concat()))?)
    }

    async fn on<M: Map>(
        &self,
        state: &str,
        machine: fn() -> M,
        interfaces: &[Interface],
    ) -> Result<Vec<[String; 5]>> {
        let folder = tempfile::tempdir()?;
        let cluster = free_ports(3)?;
        let start = |node| {
            let data = folder.path().join(format!("{node}"));
            let mut settings = NodeSettings::new(NodeId(id_of(node)), cluster.clone(), data);
            settings.begin = Begin::Anew;
            async move { settings.start(machine()).await }
        };
        let rafts = try_join_all((0..3).map(start)).await?;
        let nodes = Nodes { rafts, client: kv::client(&cluster, None)?, cluster };
        let mut servings = Vec::new();
        let mut http_addresses = Vec::new();
        for raft in &nodes.rafts {
            let server = Server::bind(http::Options::new("127.0.0.1:0")).await?;
            http_addresses.push(server.address().to_string());
            servings.push(server.serve(raft.clone(), nodes.client.clone(), Routes::new()));
        }
        let clients = usize::from(self.clients);
        let callers = nodes.callers(Interface::Client, 1, &http_addresses).await?;
        let fill = self.send(Operation::Write);
        Load::counted(clients, KEYS).over(&callers, fill).await.without_failures()?;

        let mut rows = Vec::new();
        // The writes with keys come last, because the nodes keep the keys, which slows their snapshots.
        for operation in [Operation::Read, Operation::Write, Operation::WriteOnce] {
            for &interface in interfaces {
                if (interface, operation) == (Interface::OrderedSession, Operation::WriteOnce) {
                    continue;
                }
                eprintln!("{state}: {operation:?}, {interface:?}");
                let callers = nodes.callers(interface, clients, &http_addresses).await?;
                let [lone, rate] =
                    self.measure(&callers, operation).await.unwrap_or_else(|error| {
                        eprintln!("failed: {error:#}");
                        ["failed".into(), "failed".into()]
                    });
                rows.push([
                    state.into(),
                    format!("{operation:?}"),
                    format!("{interface:?}"),
                    lone,
                    rate,
                ]);
            }
        }
        join_all(nodes.rafts.iter().map(Raft::shutdown)).await;
        Ok(rows)
    }

    fn send(
        &self,
        operation: Operation,
    ) -> impl Fn(Caller, u64) -> BoxFuture<'static, Result<()>> + Clone + Send + Sync + use<> {
        let bytes = self.bytes;
        move |caller, number| match operation.request(number, bytes) {
            Ok(request) => caller(request),
            Err(error) => std::future::ready(Err(error)).boxed(),
        }
    }

    /// Returns the median latency of one caller, and the rate of all.
    async fn measure(&self, callers: &[Caller], operation: Operation) -> Result<[String; 2]> {
        let send = self.send(operation);
        let (lone, millis) =
            Load::timed(1, self.seconds).with_latencies(callers, send.clone()).await;
        lone.without_failures()?;
        let many = Load::timed(callers.len(), self.seconds).over(callers, send).await;
        let figures = [median(&millis) * 1e3, many.without_failures()?.per_second];
        Ok(figures.map(|figure| format!("{figure:.0}")))
    }
}

struct Nodes<M: Map> {
    rafts: Vec<Raft<M>>,
    cluster: Cluster,
    client: Client<M>,
}

impl<M: Map> Nodes<M> {
    async fn callers(
        &self,
        interface: Interface,
        count: usize,
        http_addresses: &[String],
    ) -> Result<Vec<Caller>> {
        let leads = |raft: &Raft<M>| raft.status().role == Role::Leader;
        let leader =
            eventually(async || self.rafts.iter().position(leads).context("no node leads")).await?;
        let follower = &self.rafts[(leader + 1) % 3];
        let shared = match interface {
            Interface::Raft => caller(self.rafts[leader].clone(), |raft, request| async move {
                match request {
                    Request::Read(key) => raft.query(key).await?.check(),
                    Request::Write(put) => raft.propose(put).await?.check(),
                    Request::WriteOnce(name, put) => {
                        raft.propose_once(name.as_bytes(), put).await?.check()
                    }
                }
            }),
            // A follower answers a linearizable query itself.
            Interface::Forwarding => {
                let handles = Arc::new((follower.clone(), follower.forwarding()));
                caller(handles, |handles, request| async move {
                    let (raft, node) = &*handles;
                    match request {
                        Request::Read(key) => raft.query(key).await?.check(),
                        Request::Write(put) => node.propose(put).await?.check(),
                        Request::WriteOnce(name, put) => {
                            node.propose_once(name.as_bytes(), put).await?.check()
                        }
                    }
                })
            }
            Interface::Client => caller(self.client.clone(), |client, request| async move {
                match request {
                    Request::Read(key) => client.query(&key).await?.check(),
                    Request::Write(put) => client.propose(&put).await?.check(),
                    Request::WriteOnce(name, put) => {
                        client.propose_once(name.as_bytes(), &put).await?.check()
                    }
                }
            }),
            Interface::OrderedSession => {
                caller(self.client.session().ordered(), |session, request| async move {
                    match request {
                        Request::Read(key) => session.query(&key).await?.check(),
                        Request::Write(put) | Request::WriteOnce(_, put) => {
                            session.propose(&put).await?.check()
                        }
                    }
                })
            }
            Interface::Http => {
                let mut callers = Vec::new();
                for _ in 0..count {
                    let connection = Http::connect(&http_addresses[leader], None).await?;
                    callers.push(caller(connection, over_http));
                }
                return Ok(callers);
            }
            Interface::CommandLine => {
                let caller = caller(self.cluster.to_string(), on_command_line);
                return Ok(vec![caller; count.min(PROCESSES_MAX)]);
            }
        };
        Ok(vec![shared; count])
    }
}

async fn over_http(connection: Arc<Mutex<Http>>, request: Request) -> Result<()> {
    let (route, name, body) = match request {
        Request::Read(key) => ("POST /v1/queries", None, serde_json::to_vec(&key)?),
        Request::Write(put) => ("POST /v1/commands", None, serde_json::to_vec(&put)?),
        Request::WriteOnce(name, put) => {
            ("POST /v1/commands", Some(name), serde_json::to_vec(&put)?)
        }
    };
    connection.lock().await.call_once(route, "", name.as_deref(), &body).await.map(drop)
}

async fn on_command_line(cluster: String, request: Request) -> Result<()> {
    let mut command = tokio::process::Command::new(std::env::current_exe()?);
    match request {
        Request::Read(key) => command.args(["manual", "query", &serde_json::to_string(&key)?]),
        Request::Write(put) => command.args(["manual", "propose", &serde_json::to_string(&put)?]),
        Request::WriteOnce(name, put) => command
            .args(["manual", "propose", &serde_json::to_string(&put)?])
            .args(["--idempotency-key", &name]),
    };
    command.args(["--cluster", &cluster]).env_remove(raft_service::tls::VARIABLE);
    let output = command.kill_on_drop(true).output().await?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

/// A state machine that maps texts to texts.
trait Map:
    StateMachine<Command = (String, String), Response: Outcome, Query = String, Answer: Outcome>
{
}

impl Map for manual::Map {}
impl Map for RowStore<Texts> {}
impl Map for Sqlite<Texts> {}

/// A response or an answer, which may report a failure.
trait Outcome {
    fn check(self) -> Result<()>;
}

impl Outcome for () {
    fn check(self) -> Result<()> {
        Ok(())
    }
}

impl<T> Outcome for Option<T> {
    fn check(self) -> Result<()> {
        self.map(drop).context("a key is missing")
    }
}

impl<T: Outcome> Outcome for Result<T, SqlError> {
    fn check(self) -> Result<()> {
        self?.check()
    }
}

struct Texts;

impl RowMachine for Texts {
    type Command = (String, String);
    type Response = ();
    type Query = String;
    type Answer = Option<String>;

    fn apply(&self, rows: &mut Rows, _: &Context, (key, value): (String, String)) {
        rows.insert(key, value);
    }

    fn query(&self, rows: &Rows, key: String) -> Option<String> {
        String::from_utf8(rows.get(key)?).ok()
    }
}

impl SqlMachine for Texts {
    type Command = (String, String);
    type Response = ();
    type Query = String;
    type Answer = Option<String>;

    const MIGRATIONS: &[&str] =
        &["CREATE TABLE texts (name TEXT PRIMARY KEY NOT NULL, text TEXT NOT NULL)"];

    fn apply(db: &Connection, _: &Context, put: (String, String)) -> Result<(), SqlError> {
        let sql = "INSERT INTO texts (name, text) VALUES (?1, ?2) ON CONFLICT (name) DO UPDATE SET text = ?2";
        Ok(db.prepare_cached(sql)?.execute(put).map(drop)?)
    }

    fn query(db: &Connection, key: String) -> Result<Option<String>, SqlError> {
        let mut select = db.prepare_cached("SELECT text FROM texts WHERE name = ?")?;
        Ok(select.query_one([key], |row| row.get(0)).optional()?)
    }
}
