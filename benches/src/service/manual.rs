//! A service that is written and started as the manual teaches: a persistent map with `checked_snapshot_of`,
//! the system's allocator, the default options, TLS, and an HTTP port with the built-in routes for JSON.

use std::io;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use futures::future::try_join_all;
use imbl::OrdMap;
use raft_rsm::{Client, ConnectOptions, Context, NodeId, SnapshotView, StateMachine};
use tokio::runtime::Handle;
use tokio::sync::Mutex;

use super::contestant::{Connection, Database};
use super::http::{Http, OverHttp};
use super::kv::Kv;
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

/// Three processes of [`Map`], with native clients that have the default options.
pub(super) struct Native<'a>(pub(super) &'a Kv);

impl Database for Native<'_> {
    type Connection = Client<Map>;

    fn servers(&self) -> &Servers {
        self.0.servers()
    }

    async fn connect(&self) -> Result<Client<Map>> {
        let Kv { members, tls, .. } = self.0;
        Ok(ConnectOptions::new(members).tls(tls.clone()).tokio(Handle::current()).connect())
    }

    async fn copy_at(&self, node: usize, keys: &[String]) -> Result<Vec<Bytes>> {
        let client = self.connect().await?;
        let answers = keys.iter().map(|key| client.query_at(NodeId(id_of(node)), key));
        try_join_all(answers).await?.iter().map(|answer| found(answer.as_deref())).collect()
    }
}

impl Connection for Client<Map> {
    async fn put(self, key: String, value: Bytes) -> Result<()> {
        Ok(self.propose(&(key, as_letters(&value)?)).await?)
    }

    async fn get(self, key: String) -> Result<Bytes> {
        found(self.query(&key).await?.as_deref())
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
        Native(&self.0.kv).copy_at(node, keys).await
    }
}

impl Connection for JsonConnection {
    async fn put(self, key: String, value: Bytes) -> Result<()> {
        let command = serde_json::to_vec(&(key, as_letters(&value)?))?;
        self.0.lock().await.call("POST /v1/commands", "", &command).await.map(drop)
    }

    async fn get(self, key: String) -> Result<Bytes> {
        let query = serde_json::to_vec(&key)?;
        let answer = self.0.lock().await.call("POST /v1/queries", "", &query).await?;
        found(serde_json::from_slice(&answer)?)
    }
}

/// Returns a text of the same length, because JSON cannot carry arbitrary bytes.
fn as_letters(value: &[u8]) -> Result<String> {
    Ok(String::from_utf8(value.iter().map(|byte| b'a' + byte % 16).collect())?)
}

fn found(value: Option<&str>) -> Result<Bytes> {
    Ok(Bytes::copy_from_slice(value.context("a key is missing")?.as_bytes()))
}
