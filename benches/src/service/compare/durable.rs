//! The scenarios with three processes that sync to disk. The code is the same for all contestants.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use futures::future::{join, try_join_all};

use super::case::{Case, Contestant, ROUND_TRIP, Scenario};
use super::catch_up;
use crate::service::bare_log::BareLog;
use crate::service::contestant::{CONNECTIONS, Connection, Database, eventually};
use crate::service::hosts::{Hosts, Kind};
use crate::service::http::OverHttp;
use crate::service::kv::{Kv, Server, Setup};
use crate::service::load::{KEYS, Load, Sequence, Tally, Values, key, open_loop, payload};
#[cfg(feature = "peers")]
use crate::service::peers::Etcd;
use crate::service::process::{allow_open_files, device_written_bytes};
use crate::service::sql::{Sql, hiqlite};
use crate::service::{manual, system_calls};
use crate::statistics::{median, percentile};

/// With large values, a scenario uses fewer keys, so that all values together have at most this size.
const STATE_BYTES_MAX: u64 = 16 << 20;

/// The keys of `durable` and `steady-puts`. Their snapshot is large enough to cost a share of the throughput.
const DURABLE_KEYS: u64 = 200_000;
const DURABLE_STATE_BYTES_MAX: u64 = 64 << 20;

/// Returns the number of puts that are in flight while a scenario fills the store.
pub(super) fn fill_clients(value_bytes: usize) -> usize {
    ((2 << 20) / value_bytes).clamp(1, 512)
}

fn setup(scenario: Scenario, contestant: Contestant, certs: &Path) -> Setup<'_> {
    let server = if contestant == Contestant::ThisOvertaking {
        Server::Overtaking
    } else if contestant.follows_manual() {
        Server::Manual
    } else if scenario.is_catch_up() {
        Server::Automatic
    } else {
        Server::New
    };
    let serves_https = contestant == Contestant::ThisHttps || contestant.follows_manual();
    Setup {
        certs: (serves_https || contestant == Contestant::ThisTls).then_some(certs),
        serves_http: serves_https || contestant == Contestant::ThisHttp,
        keeps_log: contestant == Contestant::NoSnapshots || scenario.is_catch_up_by_log(),
        server,
        round_trip: scenario.has_long_link().then_some(ROUND_TRIP),
    }
}

/// Starts the servers of `contestant` from `program`, and returns the figures of one measurement.
pub(super) async fn measure(
    case: Case,
    contestant: Contestant,
    program: &Path,
    window: Duration,
) -> Result<Vec<f64>> {
    allow_open_files()?;
    let certs = tempfile::tempdir()?;
    let setup = setup(case.scenario, contestant, certs.path());
    let Case { concurrency: groups, payload_bytes: bytes, .. } = case;
    let has_groups = case.scenario == Scenario::Groups;
    let on =
        async |kind| Hosts::start(program, kind).await?.writes(groups, bytes, 2 * window).await;
    match contestant {
        Contestant::ThisHost if has_groups => on(Kind::Host).await,
        Contestant::ThisHostBlocking if has_groups => on(Kind::BlockingHost).await,
        Contestant::This if case.scenario.is_catch_up() => {
            catch_up::rate(Kv::start_with(program, setup).await?, case).await
        }
        Contestant::ThisManual if case.scenario.is_catch_up() => {
            catch_up::rate(manual::Native::new(Kv::start_with(program, setup).await?)?, case).await
        }
        Contestant::This
        | Contestant::ThisTls
        | Contestant::NoSnapshots
        | Contestant::ThisService => {
            run(&Kv::start_with(program, setup).await?, case, window).await
        }
        Contestant::ThisHttp | Contestant::ThisHttps => {
            let kv = Kv::start_with(program, setup).await?;
            run(&OverHttp::new(kv, setup.certs).await?, case, window).await
        }
        Contestant::ThisManual | Contestant::ThisOvertaking => {
            run(&manual::Native::new(Kv::start_with(program, setup).await?)?, case, window).await
        }
        Contestant::ThisManualHttps => {
            let kv = Kv::start_with(program, setup).await?;
            run(&manual::Json(OverHttp::new(kv, setup.certs).await?), case, window).await
        }
        Contestant::ThisSqlite if case.scenario == Scenario::SqlInserts => {
            let sql = Sql::start(program, case.payload_bytes).await?;
            Ok(vec![sql.inserts(case.concurrency, 2 * window).await?])
        }
        Contestant::Hiqlite if case.scenario == Scenario::SqlInserts => {
            Ok(vec![hiqlite(program, case.concurrency, case.payload_bytes, 2 * window).await?])
        }
        Contestant::BareLog => run(&BareLog::start(program).await?, case, window).await,
        #[cfg(feature = "peers")]
        Contestant::Etcd if case.scenario.is_catch_up() => {
            let arguments = if setup.keeps_log { Etcd::LONG_LOG } else { Etcd::SHORT_LOG };
            catch_up::rate(Etcd::start(program, setup.round_trip, arguments).await?, case).await
        }
        #[cfg(feature = "peers")]
        Contestant::Etcd => {
            run(&Etcd::start(program, setup.round_trip, &[]).await?, case, window).await
        }
        #[cfg(not(feature = "peers"))]
        Contestant::Etcd => case.unsupported(contestant),
        Contestant::ThisBlocking
        | Contestant::ThisHost
        | Contestant::ThisHostBlocking
        | Contestant::ThisSqlite
        | Contestant::Hiqlite
        | Contestant::RaftRs
        | Contestant::Omnipaxos
        | Contestant::Openraft09
        | Contestant::Openraft010 => case.unsupported(contestant),
    }
}

async fn run<D: Database>(database: &D, case: Case, window: Duration) -> Result<Vec<f64>> {
    let Case { scenario, concurrency, payload_bytes: bytes } = case;
    let has_own_connections = !D::SHARES_CONNECTIONS && !scenario.has_fixed_rate();
    let mut connections = Vec::new();
    // The clients connect one by one, so that the kernel's listen queue does not overflow.
    for _ in 0..if has_own_connections { concurrency.max(CONNECTIONS) } else { CONNECTIONS } {
        connections.push(database.connect().await?);
    }
    // The latency scenarios use fewer keys, so that filling the store takes less time.
    let has_one_client =
        matches!(scenario, Scenario::LonePut | Scenario::LoneGet | Scenario::SystemCalls);
    let keys = if matches!(scenario, Scenario::Durable | Scenario::SteadyPuts) {
        DURABLE_KEYS.min(DURABLE_STATE_BYTES_MAX.div_ceil(bytes as u64))
    } else {
        let keys = if scenario.has_fixed_rate() || has_one_client { 1000 } else { KEYS };
        keys.min(STATE_BYTES_MAX.div_ceil(bytes as u64))
    };
    let values = Values { keys, bytes };
    let mut run = Run { database, connections, values, concurrency, window: 2 * window };
    if scenario != Scenario::DiskBytes {
        run.puts(Load::counted(fill_clients(bytes), keys)).await?;
    }
    let put = move |connection, number| values.put(connection, number);
    let get = move |connection, number| values.get(connection, number);
    let servers = database.servers();
    let figures = match scenario {
        Scenario::Durable => servers.with_peaks(run.puts_and_gets()).await?,
        Scenario::LonePut => run.lone(put).await?,
        Scenario::LoneGet => run.lone(get).await?,
        Scenario::Ordered | Scenario::FarOrdered => run.ordered_puts().await?,
        Scenario::SteadyPuts => servers.with_peaks(run.steady_puts()).await?,
        Scenario::MixedSizes => run.mixed_sizes().await?,
        Scenario::SystemCalls => run.system_calls().await?,
        Scenario::Snapshots => run.slowest_puts().await?,
        Scenario::LargeValues => {
            let rate_and_cpu = async { Ok(run.rate_and_cpu(run.puts(run.load())).await?.into()) };
            servers.with_peaks(rate_and_cpu).await?
        }
        Scenario::DiskBytes => vec![run.disk_bytes().await?],
        Scenario::LongLink => vec![median(&run.at_rate(get).await?) / millis(ROUND_TRIP)],
        Scenario::OpenLoop => [run.at_rate(put).await?, run.at_rate(get).await?]
            .iter()
            .flat_map(|millis| [50.0, 99.0, 99.9].map(|percent| percentile(millis, percent)))
            .collect(),
        Scenario::SqlInserts => bail!("this scenario needs SQL"),
        Scenario::CatchUp
        | Scenario::FarCatchUp
        | Scenario::LogCatchUp
        | Scenario::FarLogCatchUp => bail!("this scenario needs servers that can restart"),
        Scenario::Groups => bail!("this scenario needs hosts"),
        Scenario::Core
        | Scenario::Instructions
        | Scenario::Runtime
        | Scenario::OrderedRuntime
        | Scenario::Restart
        | Scenario::Election
        | Scenario::ElectionClosed => bail!("this scenario needs no servers"),
    };
    run.check().await?;
    Ok(figures)
}

fn millis(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

struct Run<'a, D: Database> {
    database: &'a D,
    connections: Vec<D::Connection>,
    values: Values,
    /// The number of clients, or of operations per second.
    concurrency: usize,
    window: Duration,
}

impl<D: Database> Run<'_, D> {
    fn load(&self) -> Load {
        Load::timed(self.concurrency, self.window)
    }

    async fn puts(&self, load: Load) -> Result<Tally> {
        let values = self.values;
        let put = move |connection, number| values.put(connection, number);
        load.over(&self.connections, put).await.without_failures()
    }

    async fn gets(&self, load: Load) -> Result<Tally> {
        let values = self.values;
        let get = move |connection, number| values.get(connection, number);
        load.over(&self.connections, get).await.without_failures()
    }

    /// Returns the latencies of an open loop, in which no operation may fail.
    async fn at_rate<F>(
        &self,
        operation: impl Fn(D::Connection, u64) -> F + Send + 'static,
    ) -> Result<Vec<f64>>
    where
        F: Future<Output = Result<()>> + Send + 'static,
    {
        let (tally, millis) =
            open_loop(self.concurrency, self.window, &self.connections, operation).await?;
        tally.without_failures()?;
        ensure!(!millis.is_empty(), "no operation began during the measurement; raise --seconds");
        Ok(millis)
    }

    async fn steady_puts(&self) -> Result<Vec<f64>> {
        let values = self.values;
        let put = move |connection, number| values.put(connection, number);
        let (tally, millis) =
            open_loop(self.concurrency, self.window, &self.connections, put).await?;
        let latencies = [50.0, 99.0, 100.0].map(|percent| percentile(&millis, percent));
        Ok([&latencies[..], &[tally.failed as f64]].concat())
    }

    /// The large puts have connections of their own, so that no small put waits behind them in a socket.
    async fn mixed_sizes(&self) -> Result<Vec<f64>> {
        const LARGE_CLIENTS: usize = 4;
        let mut connections = Vec::new();
        for _ in 0..LARGE_CLIENTS {
            connections.push(self.database.connect().await?);
        }
        let put_large = |connection: D::Connection, number| {
            connection.put(format!("large{}", number % 16), payload(number, 1 << 20))
        };
        let large = Load::timed(LARGE_CLIENTS, self.window).over(&connections, put_large);
        let values = self.values;
        let small = self.at_rate(move |connection, number| values.put(connection, number));
        let (large, millis) = join(large, small).await;
        let millis = millis?;
        Ok(vec![median(&millis), percentile(&millis, 99.0), large.without_failures()?.rate()?])
    }

    async fn ordered_puts(&self) -> Result<Vec<f64>> {
        let Values { keys, bytes } = self.values;
        let mut numbers = Sequence::new(self.window);
        let puts = numbers.by_ref().map(|number| (key(number % keys), payload(number, bytes)));
        self.connections[0].clone().put_in_order(self.concurrency, puts).await?;
        let independent = self.puts(Load::timed(256, self.window)).await?.rate()?;
        Ok(vec![numbers.rate(), independent, numbers.rate() / independent])
    }

    /// Returns the operations per second, and the servers' total CPU time per operation, in microseconds. The
    /// CPU time is NaN if the operating system does not report it.
    async fn rate_and_cpu(&self, load: impl Future<Output = Result<Tally>>) -> Result<[f64; 2]> {
        let cpu_seconds = || self.database.servers().cpu_seconds().unwrap_or(f64::NAN);
        let before = cpu_seconds();
        let tally = load.await?;
        let micros = (cpu_seconds() - before) * 1e6 / tally.succeeded as f64;
        Ok([tally.rate()?, micros])
    }

    async fn puts_and_gets(&self) -> Result<Vec<f64>> {
        // Check that the measured puts take effect. Give the first key of each client (up to 64 clients) a
        // value that is one byte too long. The client's first put should replace that value. If it does not,
        // the client's first get returns a value of the wrong length, and fails.
        let longer = Values { bytes: self.values.bytes + 1, ..self.values };
        let marked = (0..self.concurrency.min(64)).zip(0..).map(|(client, number)| {
            longer.put(self.connections[client % self.connections.len()].clone(), number)
        });
        try_join_all(marked).await?;
        let [puts, put_micros] = self.rate_and_cpu(self.puts(self.load())).await?;
        let [gets, get_micros] = self.rate_and_cpu(self.gets(self.load())).await?;
        Ok(vec![puts, gets, put_micros, get_micros])
    }

    async fn lone<F>(
        &self,
        operation: impl Fn(D::Connection, u64) -> F + Clone + Send + Sync + 'static,
    ) -> Result<Vec<f64>>
    where
        F: Future<Output = Result<()>> + Send,
    {
        let mut millis = Vec::new();
        let load = async {
            let tally;
            (tally, millis) = self.load().with_latencies(&self.connections, operation).await;
            tally.without_failures()
        };
        let [_, cpu_micros] = self.rate_and_cpu(load).await?;
        Ok(vec![median(&millis) * 1e3, cpu_micros])
    }

    async fn system_calls(&self) -> Result<Vec<f64>> {
        const WARM_UP_PUTS: u64 = 500;
        const PUTS: u64 = 4000;
        self.puts(Load::counted(self.concurrency, WARM_UP_PUTS)).await?;
        let puts = async { self.puts(Load::counted(self.concurrency, PUTS)).await.map(drop) };
        let counts = system_calls::count(&self.database.servers().ids(), puts).await?;
        Ok([counts.calls, counts.sleeps].map(|count| count as f64 / PUTS as f64).into())
    }

    async fn slowest_puts(&self) -> Result<Vec<f64>> {
        let values = self.values;
        let put = move |connection, number| values.put(connection, number);
        let (tally, millis) = self.load().with_latencies(&self.connections, put).await;
        Ok(vec![percentile(&millis, 99.0), tally.without_failures()?.rate()?])
    }

    /// Writes new keys, and returns the write amplification: the bytes that a node writes to disk per byte of
    /// the values. This ratio jumps at each snapshot, so the result is the mean ratio over the second half of
    /// the writes, during which the state doubles in size.
    async fn disk_bytes(&mut self) -> Result<f64> {
        const STEPS: u64 = 16;
        let bytes = self.values.bytes;
        let total_bytes = (self.window.as_millis() * (128 << 20) / 1000).min(1 << 30);
        let step_keys = u64::try_from(total_bytes)?.div_ceil(STEPS * bytes as u64);
        let before = device_written_bytes()?;
        let mut ratios = Vec::new();
        for step in 0..STEPS {
            let put = move |connection: D::Connection, number| {
                connection.put(key(step * step_keys + number), payload(number, bytes))
            };
            let load = Load::counted(self.concurrency, step_keys);
            load.over(&self.connections, put).await.without_failures()?;
            self.values.keys = (step + 1) * step_keys;
            if step >= STEPS / 2 {
                let of_one_node = device_written_bytes()?.saturating_sub(before) as f64 / 3.0;
                ratios.push(of_one_node / (self.values.keys as f64 * bytes as f64));
            }
        }
        Ok(ratios.iter().sum::<f64>() / ratios.len() as f64)
    }

    /// Waits until the three nodes hold the same values for a sample of the keys.
    async fn check(&self) -> Result<()> {
        let mut sample: Vec<_> = (0..50).map(|part| key(part * self.values.keys / 50)).collect();
        sample.dedup();
        eventually(async || {
            let copies = try_join_all((0..3).map(|node| self.database.copy_at(node, &sample)));
            let copies = copies.await?;
            ensure!(copies.iter().all(|copy| *copy == copies[0]), "the nodes hold different data");
            Ok(())
        })
        .await
    }
}
