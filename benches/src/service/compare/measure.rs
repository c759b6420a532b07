//! The part of each scenario that runs in the child process `compare measure`. The code is the same for all
//! contestants.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use clap::Parser;
use futures::future::{TryFutureExt, select_ok, try_join_all};
use tokio::time::{sleep, timeout};

use super::case::{Case, Contestant, Scenario};
use super::{durable, server};
use crate::CoreCluster;
use crate::service::contestant::{
    Cluster, Cores, Pipelined, SMALL_BYTES, Settings, check_counters, eventually,
};
use crate::service::load::{Load, Sequence, payload};
#[cfg(feature = "peers")]
use crate::service::peers::{Lockstep, Omnipaxos, Openraft09, Openraft010, RaftRs};
use crate::service::process::{block_on, cpu_seconds, parse_seconds};
use crate::service::replicas::Replicas;
use crate::statistics::median;

/// Runs one measurement in this process, for example under a profiler.
///
/// Prints the figures as a JSON array, and with their units on stderr.
#[derive(Parser)]
#[command(bin_name = "compare measure")]
pub(super) struct Measurement {
    contestant: Contestant,
    #[command(flatten)]
    pub(super) case: Case,
    /// The same as --seconds
    #[arg(value_name = "SECONDS", value_parser = parse_seconds)]
    window: Duration,
    /// The program of the servers: kv-example, etcd, or else another build of this program
    server: Option<PathBuf>,
    /// Commit this many entries in `core`, and measure nothing
    #[arg(long)]
    entries: Option<usize>,
}

impl Measurement {
    pub(super) fn run(&self) -> Result<Vec<f64>> {
        use Scenario::{Core, ElectionClosed, Instructions, OrderedRuntime};
        let Case { scenario, concurrency, payload_bytes } = self.case;
        ensure!(concurrency > 0, "the concurrency must be at least 1");
        if scenario.has_servers() {
            ensure!(payload_bytes > 0, "this scenario needs values of at least 1 byte");
            let program = server(self.contestant, self.server.as_deref())?;
            return block_on(durable::measure(self.case, self.contestant, &program, self.window));
        }
        match (self.contestant, scenario) {
            (Contestant::This, Core | Instructions) => self.cores::<CoreCluster>(),
            (Contestant::This, ElectionClosed) => Ok(vec![block_on(elections(Replicas::kill))?]),
            (Contestant::This | Contestant::ThisBlocking, OrderedRuntime) => {
                block_on(self.ordered_writes::<Replicas>())
            }
            (Contestant::This | Contestant::ThisBlocking, _) => self.cluster::<Replicas>(),
            #[cfg(feature = "peers")]
            (Contestant::Openraft09, OrderedRuntime) => {
                block_on(self.ordered_writes::<Openraft09>())
            }
            #[cfg(feature = "peers")]
            (Contestant::Openraft010, OrderedRuntime) => {
                block_on(self.ordered_writes::<Openraft010>())
            }
            #[cfg(feature = "peers")]
            (Contestant::RaftRs, Core | Instructions) => self.cores::<Lockstep<RaftRs>>(),
            #[cfg(feature = "peers")]
            (Contestant::Omnipaxos, Core | Instructions) => self.cores::<Lockstep<Omnipaxos>>(),
            #[cfg(feature = "peers")]
            (Contestant::Openraft09, _) => self.cluster::<Openraft09>(),
            #[cfg(feature = "peers")]
            (Contestant::Openraft010, _) => self.cluster::<Openraft010>(),
            _ => self.case.unsupported(self.contestant),
        }
    }

    fn cores<C: Cores>(&self) -> Result<Vec<f64>> {
        let Case { concurrency: batch, payload_bytes, .. } = self.case;
        let mut cores = C::start(batch)?;
        let mut committed = 0;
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
                let began = Instant::now();
                let cpu_before = cpu_seconds();
                let mut entries = 0;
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
        #[expect(clippy::wildcard_enum_match_arm, reason = "only these scenarios use a `Cluster`")]
        let figure = match self.case.scenario {
            Scenario::Runtime => block_on(self.writes::<C>()),
            Scenario::Restart => block_on(restart::<C>()),
            Scenario::Election => block_on(elections(C::silence)),
            _ => return self.case.unsupported(self.contestant),
        };
        Ok(vec![figure?])
    }

    async fn start<C: Cluster>(&self) -> Result<C> {
        let applies_inline = self.contestant != Contestant::ThisBlocking;
        C::start(Settings { applies_inline, ..Settings::steady(self.case.payload_bytes) }).await
    }

    async fn ordered_writes<C: Pipelined>(&self) -> Result<Vec<f64>> {
        let Case { concurrency: in_flight_max, payload_bytes, .. } = self.case;
        let cluster = self.start::<C>().await?;
        let leader = cluster.leader().await?;
        let mut numbers = Sequence::new(self.window);
        // The caller is a task, so that it shares the two workers with the nodes.
        let caller = tokio::spawn(async move {
            let commands = numbers.by_ref().map(move |number| payload(number, payload_bytes));
            cluster.write_in_order(leader, in_flight_max, commands).await?;
            anyhow::Ok((cluster, numbers))
        });
        let (cluster, numbers) = caller.await??;
        cluster.check(&[0, 1, 2], numbers.started).await?;
        Ok(vec![numbers.rate()])
    }

    async fn writes<C: Cluster>(&self) -> Result<f64> {
        let Case { concurrency: clients, payload_bytes, .. } = self.case;
        let cluster = Arc::new(self.start::<C>().await?);
        let leader = cluster.leader().await?;
        let tally =
            Load::timed(clients, self.window).write(&cluster, leader, payload_bytes).await?;
        cluster.check(&[0, 1, 2], tally.succeeded).await?;
        tally.rate()
    }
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
