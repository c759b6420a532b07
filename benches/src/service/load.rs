//! Concurrent clients. Each client waits for the answer to one operation before it sends the next.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Error, Result, ensure};
use bytes::Bytes;
use tokio::task::JoinSet;

use super::contestant::{Cluster, Connection};

/// The size of a command or a value, unless a scenario has its own.
pub(super) const PAYLOAD_BYTES: usize = 256;
/// The number of keys that puts and gets cycle through.
pub(super) const KEYS: u64 = 10_000;
/// In a load with a fixed number of operations, a client stops after this many failures. Otherwise
/// a dead cluster would delay the end.
const FAILURES_MAX: u64 = 10;

/// Allocates a new buffer, as a server does for each request. The contents depend on `number`.
pub(super) fn payload(number: u64, bytes: usize) -> Bytes {
    // Avoid zeros: the allocator has a special path for zeroed memory.
    vec![number.to_le_bytes()[0].max(1); bytes].into()
}

pub(super) fn key(number: u64) -> String {
    format!("{number:08}")
}

#[derive(Copy, Clone)]
pub(super) struct Load {
    clients: usize,
    extent: Extent,
}

#[derive(Copy, Clone)]
enum Extent {
    Operations(u64),
    Window { begin: Instant, end: Instant },
}

#[derive(Default)]
pub(super) struct Tally {
    /// The number of successful operations, including the warm-up.
    pub(super) succeeded: u64,
    pub(super) failed: u64,
    /// The successful operations per second, within the measured window of a timed load.
    pub(super) per_second: f64,
    /// The error of one failed operation.
    pub(super) error: Option<Error>,
}

impl Tally {
    pub(super) fn without_failures(self) -> Result<Tally> {
        match self.error {
            Some(error) => Err(error.context(format!("{} operations failed", self.failed))),
            None => Ok(self),
        }
    }
}

impl Load {
    /// Creates a load in which the clients share the operations with the numbers `0..operations`.
    pub(super) fn counted(clients: usize, operations: u64) -> Load {
        Load { clients, extent: Extent::Operations(operations) }
    }

    /// Creates a load that warms up for a quarter of `window`, starting now, and is then measured
    /// for `window`.
    pub(super) fn timed(clients: usize, window: Duration) -> Load {
        let begin = Instant::now() + window / 4;
        Load { clients, extent: Extent::Window { begin, end: begin + window } }
    }

    /// Spawns a task for each client. Each task must call [`Load::repeat`].
    pub(super) async fn run<F>(self, task: impl FnMut(usize) -> F) -> Tally
    where
        F: Future<Output = Tally> + Send + 'static,
    {
        let tallies = (0..self.clients).map(task).collect::<JoinSet<_>>().join_all().await;
        tallies.into_iter().fold(Tally::default(), |sum, tally| Tally {
            succeeded: sum.succeeded + tally.succeeded,
            failed: sum.failed + tally.failed,
            per_second: sum.per_second + tally.per_second,
            error: sum.error.or(tally.error),
        })
    }

    /// Runs the operations of one client. Each operation of the load gets its own number.
    pub(super) async fn repeat<F>(self, client: usize, operation: impl Fn(u64) -> F) -> Tally
    where
        F: Future<Output = Result<()>>,
    {
        let mut tally = Tally::default();
        for number in (client as u64..).step_by(self.clients) {
            if let Extent::Operations(count) = self.extent
                && (number >= count || tally.failed >= FAILURES_MAX)
            {
                break;
            }
            let error = operation(number).await.err();
            let has_succeeded = error.is_none();
            if has_succeeded {
                tally.succeeded += 1;
            } else {
                (tally.failed, tally.error) = (tally.failed + 1, error);
                tokio::task::yield_now().await;
            }
            if let Extent::Window { begin, end } = self.extent {
                let now = Instant::now();
                if now >= end {
                    tally.per_second /= (end - begin).as_secs_f64();
                    break;
                }
                tally.per_second += f64::from(has_succeeded && now >= begin);
            }
        }
        tally
    }

    pub(super) async fn write(
        self,
        cluster: &Arc<impl Cluster>,
        leader: usize,
        bytes: usize,
    ) -> Result<Tally> {
        let task = |client| {
            let cluster = Arc::clone(cluster);
            async move {
                self.repeat(client, |number| cluster.write(leader, payload(number, bytes))).await
            }
        };
        self.run(task).await.without_failures()
    }

    /// Spreads the clients evenly over `connections`.
    pub(super) async fn over<C, F>(
        self,
        connections: &[C],
        operation: impl Fn(C, u64) -> F + Clone + Send + Sync + 'static,
    ) -> Tally
    where
        C: Connection,
        F: Future<Output = Result<()>> + Send,
    {
        let task = |client: usize| {
            let connection = connections[client % connections.len()].clone();
            let operation = operation.clone();
            async move { self.repeat(client, |number| operation(connection.clone(), number)).await }
        };
        self.run(task).await
    }
}

pub(super) async fn put(connection: impl Connection, number: u64) -> Result<()> {
    connection.put(key(number % KEYS), payload(number, PAYLOAD_BYTES)).await
}

pub(super) async fn get(connection: impl Connection, number: u64) -> Result<()> {
    let value = connection.get(key(number % KEYS)).await?;
    ensure!(value.len() == PAYLOAD_BYTES, "a get returned {} bytes", value.len());
    Ok(())
}
