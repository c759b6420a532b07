//! The bare log: a replicated log that does only the unavoidable work. It gives a lower bound on the cost of
//! a durable put.
//!
//! The leader sends a batch to both followers, writes it into a prefilled file, and syncs. It
//! answers the clients when one follower has synced the batch too. There are no elections,
//! checksums, sessions, snapshots or reads, and no state machine. The file is filled before the
//! measurement. It is a ring, so old entries are overwritten.
//!
//! Requests and batches have the same format: a four-byte length, followed by the data. An acknowledgement is
//! one byte.

mod node;

use std::path::Path;
use std::sync::Arc;

use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Mutex;

pub(super) use self::node::BareNode;
use super::contestant::{Connection, Database, eventually};
use super::process::{Servers, connect, free_addresses};

pub(super) struct BareLog {
    servers: Servers,
    leader_address: String,
}

impl BareLog {
    /// Starts three processes of `program`, which is `compare`.
    pub(super) async fn start(program: &Path) -> Result<BareLog> {
        let addresses = free_addresses(3)?;
        let mut servers = Servers::start(program, |command, node, data| {
            let followers = if node == 0 { &addresses[1..] } else { &[] };
            command.arg("bare-node").arg(data).arg(&addresses[node]).args(followers);
        })?;
        let leader_address = addresses[0].clone();
        servers.watch(eventually(async || connect(&leader_address).await)).await?;
        Ok(BareLog { servers, leader_address })
    }
}

impl Database for BareLog {
    type Connection = Arc<Mutex<TcpStream>>;
    const SHARES_CONNECTIONS: bool = false;

    fn servers(&self) -> &Servers {
        &self.servers
    }

    async fn connect(&self) -> Result<Self::Connection> {
        Ok(Arc::new(Mutex::new(connect(&self.leader_address).await?)))
    }

    /// The log cannot look up keys, so this returns the whole file.
    async fn copy_at(&self, node: usize, _: &[String]) -> Result<Vec<Bytes>> {
        let file = std::fs::read(self.servers.data(node))?;
        ensure!(file.iter().any(|byte| *byte != 0), "a node has written nothing");
        Ok(vec![file.into()])
    }
}

impl Connection for Arc<Mutex<TcpStream>> {
    async fn put(self, key: String, value: Bytes) -> Result<()> {
        let length = u32::try_from(key.len() + value.len())?.to_be_bytes();
        let mut stream = self.lock().await;
        stream.write_all(&[&length, key.as_bytes(), &value].concat()).await?;
        // The buffer is one byte longer than the acknowledgement. If a read filled the buffer, tokio would
        // assume that more data is waiting, and the next read would begin with a wasted system call.
        ensure!(stream.read(&mut [0; 2]).await? == 1, "the leader has closed the connection");
        Ok(())
    }

    async fn get(self, _: String) -> Result<Bytes> {
        bail!("the bare log has no gets")
    }
}
