//! A service that is written and started as the manual teaches: a persistent map with `checked_snapshot_of`,
//! the system's allocator, the default options, TLS, and an HTTP port with the built-in routes for JSON.

use std::io;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use futures::future::try_join_all;
use futures::stream;
use imbl::OrdMap;
use raft_rsm::{Client, Context, NodeId, SnapshotView, StateMachine};
use tokio::sync::Mutex;

use super::contestant::{Connection, Database, Restartable};
use super::http::{Http, OverHttp};
use super::kv::{self, Kv};
use super::load::pipeline;
use super::network::id_of;
use super::process::Servers;

#[derive(Default)]
pub(super) struct Map(OrdMap<Arc<str>, Arc<str>>);

impl StateMachine for Map {
    /// A key and its new value.
    type Command = (String, String);
    type Response = ();
    type Query = String;
    type Answer = Option<Arc<str>>;

    /// [`Kv`] finds the leader with a client of `kv-example`.
    fn service_name() -> Option<&'static str> {
        kv_example::store::Store::service_name()
    }

    fn never_blocks(&self) -> bool {
        true
    }

    fn apply(&mut self, _: &Context, (key, value): (String, String)) {
        self.0.insert(key.into(), value.into());
    }

    fn query(&self, key: String) -> Option<Arc<str>> {
        self.0.get(key.as_str()).cloned()
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        raft_rsm::checked_snapshot_of(&self.0)
    }

    fn restore(&mut self, image: &mut dyn io::Read) -> io::Result<()> {
        raft_rsm::restore_into(&mut self.0, image)
    }
}

/// Three processes of [`Map`], with native clients.
pub(super) struct Native {
    kv: Kv,
    observer: Client<Map>,
}

impl Native {
    pub(super) fn new(kv: Kv) -> Result<Native> {
        Ok(Native { observer: client(&kv)?, kv })
    }
}

fn client(kv: &Kv) -> Result<Client<Map>> {
    kv::client(&kv.members, kv.tls.clone())
}

async fn copy_at(observer: &Client<Map>, node: usize, keys: &[String]) -> Result<Vec<Bytes>> {
    let answers = keys.iter().map(|key| observer.query_at(NodeId(id_of(node)), key));
    try_join_all(answers).await?.iter().map(|answer| found(answer.as_deref())).collect()
}

impl Database for Native {
    type Connection = Client<Map>;

    fn servers(&self) -> &Servers {
        self.kv.servers()
    }

    async fn connect(&self) -> Result<Client<Map>> {
        client(&self.kv)
    }

    async fn copy_at(&self, node: usize, keys: &[String]) -> Result<Vec<Bytes>> {
        copy_at(&self.observer, node, keys).await
    }
}

impl Restartable for Native {
    fn servers_mut(&mut self) -> &mut Servers {
        self.kv.servers_mut()
    }

    async fn leader_index(&self) -> Result<usize> {
        self.kv.leader_index().await
    }

    async fn compact(&self) -> Result<()> {
        self.kv.compact().await
    }
}

impl Connection for Client<Map> {
    async fn put(self, key: String, value: Bytes) -> Result<()> {
        Ok(self.propose(&(key, text(value)?)).await?)
    }

    async fn get(self, key: String) -> Result<Bytes> {
        found(self.query(&key).await?.as_deref())
    }

    async fn put_in_order(
        self,
        in_flight_max: usize,
        puts: impl Iterator<Item = (String, Bytes)>,
    ) -> Result<()> {
        let session = self.session().ordered();
        let calls = puts.map(|(key, value)| Ok(session.propose(&(key, text(value)?))));
        pipeline(in_flight_max, stream::iter(calls)).await
    }
}

/// The same processes, with clients that send JSON over HTTP.
pub(super) struct Json(pub(super) OverHttp);

#[derive(Clone)]
pub(super) struct JsonConnection(Arc<Mutex<Http>>);

impl Database for Json {
    type Connection = JsonConnection;
    const SHARES_CONNECTIONS: bool = false;

    fn servers(&self) -> &Servers {
        self.0.servers()
    }

    async fn connect(&self) -> Result<JsonConnection> {
        self.0.connect().await.map(JsonConnection)
    }

    async fn copy_at(&self, node: usize, keys: &[String]) -> Result<Vec<Bytes>> {
        copy_at(&client(&self.0.kv)?, node, keys).await
    }
}

impl Connection for JsonConnection {
    async fn put(self, key: String, value: Bytes) -> Result<()> {
        let command = serde_json::to_vec(&(key, text(value)?))?;
        self.0.lock().await.call("POST /v1/commands", "", &command).await.map(drop)
    }

    async fn get(self, key: String) -> Result<Bytes> {
        let query = serde_json::to_vec(&key)?;
        let answer = self.0.lock().await.call("POST /v1/queries", "", &query).await?;
        found(serde_json::from_slice(&answer)?)
    }
}

/// Reuses the buffer of `value`, without a copy.
fn text(value: Bytes) -> Result<String> {
    Ok(String::from_utf8(value.into())?)
}

fn found(value: Option<&str>) -> Result<Bytes> {
    Ok(Bytes::copy_from_slice(value.context("a key is missing")?.as_bytes()))
}
