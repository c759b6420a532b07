//! The traits through which the scenarios drive an implementation, and the settings that all
//! implementations share.

use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use bytes::Bytes;

use super::process::Servers;
use crate::{COMPACT_ENTRIES, CoreCluster, Counter};

/// The size of a command in the scenarios that do not measure throughput.
pub(super) const SMALL_BYTES: usize = 16;

/// The number of connections that the clients of a `Database` share.
pub(super) const CONNECTIONS: usize = 32;

#[derive(Copy, Clone)]
pub(crate) struct Settings {
    pub(super) heartbeat_millis: u16,
    /// The shortest election timeout. The longest is twice as long.
    pub(super) election_millis: u16,
    /// The log length, in entries, at which the other libraries compact their logs. After a compaction, every
    /// contestant, including this library, keeps a quarter of this number.
    pub(super) log_entries_max: u64,
    /// Whether this library runs the state machine on the runtime's workers, as all other libraries
    /// do.
    pub(super) applies_inline: bool,
}

impl Settings {
    pub(super) const FAILOVER: Settings = Settings {
        heartbeat_millis: 50,
        election_millis: 150,
        log_entries_max: COMPACT_ENTRIES,
        applies_inline: true,
    };

    /// Returns settings with timeouts so long that the cluster keeps its leader even on a saturated
    /// machine.
    pub(super) fn steady(payload_bytes: usize) -> Settings {
        let log_entries_max = COMPACT_ENTRIES.min((16 << 20) / payload_bytes.max(1) as u64);
        Settings {
            heartbeat_millis: 200,
            election_millis: 2000,
            log_entries_max,
            applies_inline: false,
        }
    }
}

/// Three nodes in one thread, without a runtime.
pub(crate) trait Cores: Sized {
    /// Starts the nodes. Every call of `commit` will have `batch` commands.
    fn start(batch: usize) -> Result<Self>;
    /// Returns when all nodes have applied the commands.
    fn commit(&mut self, commands: impl Iterator<Item = Bytes>) -> Result<()>;
    fn counters(&self) -> Vec<Counter>;
}

impl Cores for CoreCluster {
    fn start(_: usize) -> Result<CoreCluster> {
        Ok(CoreCluster::elected()?)
    }

    fn commit(&mut self, commands: impl Iterator<Item = Bytes>) -> Result<()> {
        Ok(CoreCluster::commit(self, commands)?)
    }

    fn counters(&self) -> Vec<Counter> {
        CoreCluster::counters(self)
    }
}

/// Three nodes on the current tokio runtime, with their logs in memory.
pub(crate) trait Cluster: Sized + Send + Sync + 'static {
    async fn start(settings: Settings) -> Result<Self>;
    /// Prepares a log of committed commands, and starts one node on it. Returns the time that the node takes
    /// to start and apply all the commands. Also returns the node's state machine, a `Counter`.
    async fn restart(entries: u64) -> Result<(Duration, Counter)>;
    fn leads(&self, node: usize) -> bool;
    /// Returns when `node` has applied the command. Fails if `node` is not the leader.
    fn write(&self, node: usize, command: Bytes) -> impl Future<Output = Result<()>> + Send;
    /// Disconnects `node` without telling the other nodes.
    fn silence(&self, node: usize);
    async fn counter(&self, node: usize) -> Result<Counter>;

    async fn leader(&self) -> Result<usize> {
        eventually(async || (0..3).find(|node| self.leads(*node)).context("no node leads")).await
    }

    /// Waits until all `nodes` have the same state, after exactly `commands` commands.
    async fn check(&self, nodes: &[usize], commands: u64) -> Result<()> {
        eventually(async || {
            let counters = nodes.iter().map(|node| self.counter(*node));
            check_counters(&futures::future::try_join_all(counters).await?, commands)
        })
        .await
    }
}

/// A `Cluster` in which one caller can have many commands in flight, and they keep their order.
pub(crate) trait Pipelined: Cluster {
    /// Returns when the leader `node` has applied all commands.
    fn write_in_order(
        &self,
        node: usize,
        in_flight_max: usize,
        commands: impl Iterator<Item = Bytes> + Send,
    ) -> impl Future<Output = Result<()>> + Send;
}

/// Three processes of a key/value store on the loopback interface, with their logs on disk.
pub(crate) trait Database: Sized {
    type Connection: Connection;
    /// Whether a connection carries several requests at once. Otherwise each client needs its own.
    const SHARES_CONNECTIONS: bool = true;

    fn servers(&self) -> &Servers;
    async fn connect(&self) -> Result<Self::Connection>;
    /// Reads keys from the local state of `node`, without asking the leader.
    async fn copy_at(&self, node: usize, keys: &[String]) -> Result<Vec<Bytes>>;
}

/// A `Database` whose followers can be killed and restarted.
pub(crate) trait Restartable: Database {
    fn servers_mut(&mut self) -> &mut Servers;
    async fn leader_index(&self) -> Result<usize>;
    /// Makes sure that the leader would send its current state to a follower that is far behind.
    async fn compact(&self) -> Result<()>;
}

/// A client's connection to a `Database`. Clones share the socket.
pub(crate) trait Connection: Clone + Send + Sync + 'static {
    fn put(self, key: String, value: Bytes) -> impl Future<Output = Result<()>> + Send;
    /// Reads a key linearizably. A missing key is an error.
    fn get(self, key: String) -> impl Future<Output = Result<Bytes>> + Send;

    /// Puts the keys and values so that they take effect in their order, as fast as one caller can.
    async fn put_in_order(
        self,
        _in_flight_max: usize,
        _puts: impl Iterator<Item = (String, Bytes)>,
    ) -> Result<()> {
        bail!("this connection has no ordered puts")
    }
}

pub(super) fn check_counters(counters: &[Counter], commands: u64) -> Result<()> {
    ensure!(
        counters.iter().all(|counter| counter.commands == commands && *counter == counters[0]),
        "all nodes should have applied the same {commands} commands, but they have {counters:?}"
    );
    Ok(())
}

/// Repeats `attempt` every millisecond until it succeeds, for a limited time.
pub(super) async fn eventually<T>(mut attempt: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    let mut last_error = anyhow!("no answer");
    let attempts = async {
        loop {
            match attempt().await {
                Ok(value) => return value,
                Err(error) => last_error = error,
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    let result = tokio::time::timeout(Duration::from_secs(30), attempts).await;
    result.map_err(|_| last_error.context("gave up after 30 s"))
}
