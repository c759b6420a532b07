//! Concurrent clients. In a `Load`, each client waits for the answer to one operation before it
//! sends the next. In an open loop, the operations start at a fixed rate. In a pipeline, one caller keeps
//! many operations in flight.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use anyhow::{Error, Result, ensure};
use bytes::Bytes;
use futures::{Stream, TryStreamExt};
use tokio::task::JoinSet;

use super::contestant::{Cluster, Connection};

/// The size of a command or a value, unless a scenario has its own.
pub(super) const PAYLOAD_BYTES: usize = 256;
/// The number of keys that puts and gets cycle through.
pub(super) const KEYS: u64 = 10_000;
/// In a load with a fixed number of operations, a client stops after this many failures. Otherwise, if the
/// cluster were down, the client would wait for each remaining operation to fail.
const FAILURES_MAX: u64 = 10;

/// Allocates a new buffer, as a server does for each request. It holds letters that depend on `number`, so that
/// it is a valid text too.
pub(super) fn payload(number: u64, bytes: usize) -> Bytes {
    vec![b'a' + number.to_le_bytes()[0] % 26; bytes].into()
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

    /// Returns the operations per second of a timed load.
    pub(super) fn rate(&self) -> Result<f64> {
        ensure!(
            self.per_second > 0.0,
            "no operation ended during the measurement; raise --seconds"
        );
        Ok(self.per_second)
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
                tally.failed += 1;
                tally.error = error;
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
        C: Clone + Send + Sync + 'static,
        F: Future<Output = Result<()>> + Send,
    {
        let task = |client: usize| {
            let connection = connections[client % connections.len()].clone();
            let operation = operation.clone();
            async move { self.repeat(client, |number| operation(connection.clone(), number)).await }
        };
        self.run(task).await
    }

    /// Does the same as [`Load::over`], and also returns the latency of every operation, in
    /// milliseconds.
    pub(super) async fn with_latencies<C, F>(
        self,
        connections: &[C],
        operation: impl Fn(C, u64) -> F + Clone + Send + Sync + 'static,
    ) -> (Tally, Vec<f64>)
    where
        C: Clone + Send + Sync + 'static,
        F: Future<Output = Result<()>> + Send,
    {
        let (sender, latencies) = mpsc::channel();
        let timed = move |connection, number| {
            let sender = sender.clone();
            let began = Instant::now();
            let operation = operation(connection, number);
            async move {
                let result = operation.await;
                sender.send(began.elapsed().as_secs_f64() * 1e3)?;
                result
            }
        };
        (self.over(connections, timed).await, latencies.try_iter().collect())
    }
}

/// Starts `rate` operations per second, and returns the latencies of the successful ones in milliseconds. The
/// load warms up for a quarter of `window`, and is then measured for `window`.
///
/// Each latency is measured from the operation's planned start, not from its actual start. So a stall of the
/// servers or of this process counts for every operation that it delays.
pub(super) async fn open_loop<C, F>(
    rate: usize,
    window: Duration,
    connections: &[C],
    operation: impl Fn(C, u64) -> F + Send + 'static,
) -> Result<(Tally, Vec<f64>)>
where
    C: Connection,
    F: Future<Output = Result<()>> + Send + 'static,
{
    // At a high rate, several operations start together, because each wake-up takes CPU time from the servers.
    const BURSTS_PER_SECOND_MAX: u64 = 4000;
    let burst = (rate as u64).div_ceil(BURSTS_PER_SECOND_MAX);
    let connections = connections.to_vec();
    // A blocking thread starts the operations on schedule, because tokio's timers are up to a millisecond
    // late.
    let pace = move || {
        let began = Instant::now();
        let (sender, results) = mpsc::channel();
        for (number, connection) in (0_u64..).zip(connections.iter().cycle()) {
            let planned = Duration::from_secs_f64((number / burst * burst) as f64 / rate as f64);
            if planned > window + window / 4 {
                break;
            }
            std::thread::sleep(planned.saturating_sub(began.elapsed()));
            let operation = operation(connection.clone(), number);
            let sender = sender.clone();
            tokio::spawn(async move {
                let result = operation.await;
                let millis = began.elapsed().saturating_sub(planned).as_secs_f64() * 1e3;
                let _ = sender.send(result.map(|()| (planned >= window / 4).then_some(millis)));
            });
        }
        drop(sender);
        Vec::from_iter(results)
    };
    let mut tally = Tally::default();
    let mut millis = Vec::new();
    for result in tokio::task::spawn_blocking(pace).await? {
        match result {
            Ok(measured) => millis.extend(measured),
            Err(error) => {
                tally.failed += 1;
                tally.error = Some(error);
            }
        }
    }
    Ok((tally, millis))
}

/// Numbers the operations of a pipeline. It ends after a warm-up of a quarter of its window, and the window.
pub(super) struct Sequence {
    begin: Instant,
    window: Duration,
    /// The number of operations that have started, including the warm-up.
    pub(super) started: u64,
    measured: u64,
}

impl Sequence {
    pub(super) fn new(window: Duration) -> Sequence {
        Sequence { begin: Instant::now() + window / 4, window, started: 0, measured: 0 }
    }

    /// Returns the operations that have started per second. A full pipeline starts one for each that ends.
    pub(super) fn rate(&self) -> f64 {
        self.measured as f64 / self.window.as_secs_f64()
    }
}

impl Iterator for Sequence {
    type Item = u64;

    fn next(&mut self) -> Option<u64> {
        const OPERATIONS_PER_CLOCK_READ: u64 = 64;
        if self.started.is_multiple_of(OPERATIONS_PER_CLOCK_READ) {
            match Instant::now().checked_duration_since(self.begin) {
                Some(elapsed) if elapsed >= self.window => return None,
                Some(_) => self.measured += OPERATIONS_PER_CLOCK_READ,
                None => {}
            }
        }
        self.started += 1;
        Some(self.started - 1)
    }
}

/// Keeps up to `in_flight_max` of `calls` in flight, and waits for their results in order. The stream must have
/// submitted a call when it yields the call's future.
pub(super) async fn pipeline<T, E: Into<Error>>(
    in_flight_max: usize,
    calls: impl Stream<Item = Result<impl Future<Output = Result<T, E>>>>,
) -> Result<()> {
    let mut calls = pin!(calls);
    let mut in_flight = VecDeque::new();
    while let Some(call) = calls.try_next().await? {
        in_flight.push_back(call);
        if in_flight.len() >= in_flight_max
            && let Some(oldest) = in_flight.pop_front()
        {
            oldest.await.map_err(E::into)?;
        }
    }
    for call in in_flight {
        call.await.map_err(E::into)?;
    }
    Ok(())
}

/// The number of keys that a load cycles through, and the size of their values.
#[derive(Copy, Clone)]
pub(super) struct Values {
    pub(super) keys: u64,
    pub(super) bytes: usize,
}

impl Values {
    pub(super) async fn put(self, connection: impl Connection, number: u64) -> Result<()> {
        connection.put(key(number % self.keys), payload(number, self.bytes)).await
    }

    pub(super) async fn get(self, connection: impl Connection, number: u64) -> Result<()> {
        let value = connection.get(key(number % self.keys)).await?;
        ensure!(value.len() == self.bytes, "a get returned {} bytes", value.len());
        Ok(())
    }
}

pub(super) async fn put(connection: impl Connection, number: u64) -> Result<()> {
    Values { keys: KEYS, bytes: PAYLOAD_BYTES }.put(connection, number).await
}
