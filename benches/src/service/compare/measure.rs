//! The scenarios as they run in a child process. The code is the same for all contestants.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use clap::Parser;
use futures::future::{TryFutureExt, select_ok, try_join_all};
use tokio::time::{sleep, timeout};

use super::case::{Case, Contestant, Scenario, name};
use crate::CoreCluster;
use crate::service::contestant::{
    Cluster, Connection, Cores, Database, SMALL_BYTES, Settings, check_counters, eventually,
};
use crate::service::kv::Kv;
use crate::service::load::{self, KEYS, Load, Tally, key, payload};
#[cfg(feature = "peers")]
use crate::service::peers::{Driven, Etcd, Lockstep, Omnipaxos, Openraft09, Openraft010, RaftRs};
use crate::service::process::{block_on, cpu_seconds, parse_seconds};
use crate::service::replicas::Replicas;
use crate::statistics::median;

/// Runs one measurement in this process, for example under a profiler.
#[derive(Parser)]
pub(super) struct Measurement {
    contestant: Contestant,
    #[command(flatten)]
    case: Case,
    #[arg(value_name = "SECONDS", value_parser = parse_seconds)]
    window: Duration,
    /// The program of the servers in `durable`
    server: Option<PathBuf>,
    /// Commit this many entries in `core`, and measure nothing
    #[arg(long)]
    entries: Option<usize>,
}

impl Measurement {
    pub(super) fn run(&self) -> Result<Vec<f64>> {
        use Scenario::{Core, Durable, ElectionClosed, Instructions};
        let Case { scenario, concurrency, payload_bytes } = self.case;
        ensure!(concurrency > 0 && payload_bytes > 0, "concurrency and size must be at least 1");
        match (self.contestant, scenario) {
            (Contestant::This, Core | Instructions) => self.cores::<CoreCluster>(),
            (Contestant::This, Durable) => block_on(self.durable::<Kv>()),
            (Contestant::This, ElectionClosed) => Ok(vec![block_on(elections(Replicas::kill))?]),
            (Contestant::This | Contestant::ThisInline, _) => self.cluster::<Replicas>(),
            #[cfg(feature = "peers")]
            (Contestant::RaftRs, Core | Instructions) => self.cores::<Lockstep<RaftRs>>(),
            #[cfg(feature = "peers")]
            (Contestant::RaftRs, _) => self.cluster::<Driven<RaftRs>>(),
            #[cfg(feature = "peers")]
            (Contestant::Omnipaxos, Core | Instructions) => self.cores::<Lockstep<Omnipaxos>>(),
            #[cfg(feature = "peers")]
            (Contestant::Omnipaxos, _) => self.cluster::<Driven<Omnipaxos>>(),
            #[cfg(feature = "peers")]
            (Contestant::Openraft09, _) => self.cluster::<Openraft09>(),
            #[cfg(feature = "peers")]
            (Contestant::Openraft010, _) => self.cluster::<Openraft010>(),
            #[cfg(feature = "peers")]
            (Contestant::Etcd, Durable) => block_on(self.durable::<Etcd>()),
            _ => self.unsupported(),
        }
    }

    fn unsupported(&self) -> Result<Vec<f64>> {
        bail!("{} cannot run {}", name(self.contestant), name(self.case.scenario))
    }

    fn cores<C: Cores>(&self) -> Result<Vec<f64>> {
        let Case { concurrency: batch, payload_bytes, .. } = self.case;
        let (mut cores, mut committed) = (C::start(batch)?, 0);
        let mut commit = |entries: usize| -> Result<u64> {
            let before = committed;
            for _ in 0..entries.div_ceil(batch) {
                let numbers = committed..committed + batch as u64;
                committed = numbers.end;
                cores.commit(numbers.map(|number| payload(number, payload_bytes)))?;
            }
            Ok(committed - before)
        };
        let mut figures = Vec::new();
        if let Some(entries) = self.entries {
            commit(entries)?;
        } else {
            let mut rate_during = |window| -> Result<f64> {
                let (began, cpu_before, mut entries) = (Instant::now(), cpu_seconds(), 0);
                while began.elapsed() < window {
                    entries += commit(1024)?;
                }
                Ok(entries as f64 / (cpu_seconds() - cpu_before))
            };
            let _warm_up = rate_during(self.window / 4)?;
            figures.push(rate_during(self.window)?);
        }
        check_counters(&cores.counters(), committed)?;
        Ok(figures)
    }

    fn cluster<C: Cluster>(&self) -> Result<Vec<f64>> {
        use Scenario::{Core, Durable, Election, ElectionClosed, Instructions, Restart, Runtime};
        let figure = match self.case.scenario {
            Runtime => block_on(self.writes::<C>()),
            Restart => block_on(restart::<C>()),
            Election => block_on(elections(C::silence)),
            Core | Instructions | ElectionClosed | Durable => return self.unsupported(),
        };
        Ok(vec![figure?])
    }

    async fn writes<C: Cluster>(&self) -> Result<f64> {
        let Case { concurrency: clients, payload_bytes, .. } = self.case;
        let applies_inline = self.contestant == Contestant::ThisInline;
        let settings = Settings { applies_inline, ..Settings::steady(payload_bytes) };
        let cluster = Arc::new(C::start(settings).await?);
        let leader = cluster.leader().await?;
        let tally =
            Load::timed(clients, self.window).write(&cluster, leader, payload_bytes).await?;
        cluster.check(&[0, 1, 2], tally.succeeded).await?;
        rate(tally)
    }

    async fn durable<D: Database>(&self) -> Result<Vec<f64>> {
        let database = D::start(self.server.as_ref().context("SERVER is missing")?).await?;
        let connections = database.connect_and_fill().await?;
        let load = || Load::timed(self.case.concurrency, 2 * self.window);
        // Each client's first put must replace one of these values, and its first get checks that
        // it did.
        let marked = (0..self.case.concurrency as u64)
            .map(|number| connections[0].clone().put(key(number % KEYS), payload(0, 1)));
        try_join_all(marked.take(64)).await?;
        let puts = rate(load().over(&connections, load::put).await)?;
        let gets = rate(load().over(&connections, load::get).await)?;
        for key in (0..KEYS).step_by(200).map(key) {
            let value = connections[0].clone().get(key.clone()).await?;
            eventually(async || {
                let copies = (0..3).map(|node| database.get_at(node, key.clone()));
                let agree = try_join_all(copies).await?.iter().all(|copy| *copy == value);
                ensure!(agree, "the nodes have different values for the key {key}");
                Ok(())
            })
            .await?;
        }
        Ok(vec![puts, gets])
    }
}

fn rate(tally: Tally) -> Result<f64> {
    let rate = tally.without_failures()?.per_second;
    ensure!(rate > 0.0, "no operation ended during the measurement; raise --seconds");
    Ok(rate)
}

async fn restart<C: Cluster>() -> Result<f64> {
    const ENTRIES: u64 = 1_000_000;
    let (time, counter) = C::restart(ENTRIES).await?;
    check_counters(&[counter], ENTRIES)?;
    Ok(time.as_secs_f64() * 1e3)
}

/// Returns the median failover time of ten clusters. The clusters run at the same time, because
/// they mostly wait. Their leaders fail at times that are spread evenly over one heartbeat
/// interval.
async fn elections<C: Cluster>(fail: fn(&C, usize)) -> Result<f64> {
    let runs = (0..10).map(|step| election(Duration::from_millis(400 + 5 * step), fail));
    Ok(median(&try_join_all(runs).await?))
}

async fn election<C: Cluster>(delay: Duration, fail: fn(&C, usize)) -> Result<f64> {
    const WRITES: u64 = 10;
    let cluster = Arc::new(C::start(Settings::FAILOVER).await?);
    cluster.leader().await?;
    sleep(delay).await;
    let leader = cluster.leader().await?;
    Load::counted(1, WRITES).write(&cluster, leader, SMALL_BYTES).await?;
    let survivors = [(leader + 1) % 3, (leader + 2) % 3];

    let began = Instant::now();
    fail(&cluster, leader);
    let successor = eventually(async || {
        let write = |node| {
            Box::pin(cluster.write(node, payload(WRITES, SMALL_BYTES)).map_ok(move |()| node))
        };
        // Some libraries queue a write during an election instead of refusing it, so each attempt
        // has a timeout.
        Ok(timeout(Duration::from_millis(20), select_ok(survivors.map(write))).await??.0)
    })
    .await?;
    let time = began.elapsed();

    // Writes that have timed out may have taken effect too.
    let commands = cluster.counter(successor).await?.commands.max(WRITES + 1);
    cluster.check(&survivors, commands).await?;
    Ok(time.as_secs_f64() * 1e3)
}
