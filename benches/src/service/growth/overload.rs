//! Three hosts with more writes than they can take. The clients have the default time limits.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use raft_rsm::Client;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::machine::Machine;
use crate::service::hosts::{CLIENTS, Hosts, IDS, Kind, group_of};
use crate::service::load::{Load, PAYLOAD_BYTES, payload};
use crate::statistics::Ratio;

/// The default `call_timeout` of a client. A write with a retry can take longer, and still succeed.
const IN_TIME: Duration = Duration::from_secs(1);

/// The default `deadline` of a client. Under overload, the backlog of waiting writes grows for this long,
/// until the oldest writes begin to time out.
const DEADLINE: Duration = Duration::from_secs(10);

/// Sends writes to the groups in turn, and counts their results.
struct Writer {
    groups: Vec<Client<Machine>>,
    started: AtomicU64,
    in_time: AtomicU64,
    late: AtomicU64,
    failed: AtomicU64,
}

/// The results of the writes that have ended within some period.
#[derive(Copy, Clone, Default)]
struct Period {
    seconds: f64,
    started: f64,
    in_time: f64,
    late: f64,
    failed: f64,
}

impl Period {
    fn rate(self) -> f64 {
        (self.in_time + self.late) / self.seconds
    }

    fn percent_in_time(self) -> f64 {
        100.0 * self.in_time / (self.in_time + self.late + self.failed).max(1.0)
    }

    fn plus(self, other: Period) -> Period {
        Period {
            seconds: self.seconds + other.seconds,
            started: self.started + other.started,
            in_time: self.in_time + other.in_time,
            late: self.late + other.late,
            failed: self.failed + other.failed,
        }
    }
}

impl Writer {
    /// Writes once to each group, so that the group's client learns the leader before the measurement.
    async fn new(hosts: &Hosts) -> Result<Arc<Writer>> {
        let writer = Arc::new(Writer {
            groups: hosts.default_clients(),
            started: AtomicU64::new(0),
            in_time: AtomicU64::new(0),
            late: AtomicU64::new(0),
            failed: AtomicU64::new(0),
        });
        let load = Load::counted(CLIENTS / 4, writer.groups.len() as u64);
        let task = |client| {
            let writer = Arc::clone(&writer);
            async move {
                load.repeat(client, async |_| {
                    writer.write().await;
                    Ok(())
                })
                .await
            }
        };
        load.run(task).await.without_failures()?;
        Ok(writer)
    }

    async fn write(&self) {
        let began = Instant::now();
        let number = self.started.fetch_add(1, Ordering::Relaxed);
        let group = &self.groups[group_of(number, self.groups.len())];
        let result = group.propose(&payload(number, PAYLOAD_BYTES)).await;
        let count = match result {
            Ok(_) if began.elapsed() <= IN_TIME => &self.in_time,
            Ok(_) => &self.late,
            Err(_) => &self.failed,
        };
        count.fetch_add(1, Ordering::Relaxed);
    }

    /// Spawns `CLIENTS` tasks, each of which sends one write after the other. Dropping the returned set ends
    /// the tasks.
    fn saturate(self: &Arc<Self>) -> JoinSet<()> {
        let task = |writer: Arc<Writer>| async move {
            loop {
                writer.write().await;
            }
        };
        std::iter::repeat_n(Arc::clone(self), CLIENTS).map(task).collect()
    }

    /// Starts `rate` writes per second, whether or not the earlier ones have ended.
    fn flood(self: &Arc<Self>, rate: f64) -> JoinSet<()> {
        let writer = Arc::clone(self);
        JoinSet::from_iter([async move {
            let began = Instant::now();
            let mut writes = JoinSet::new();
            for number in 0..=u32::MAX {
                let planned = Duration::from_secs_f64(f64::from(number) / rate);
                match planned.checked_sub(began.elapsed()) {
                    Some(wait) => sleep(wait).await,
                    None => tokio::task::consume_budget().await,
                }
                let writer = Arc::clone(&writer);
                writes.spawn(async move { writer.write().await });
                while writes.try_join_next().is_some() {}
            }
        }])
    }

    async fn watch(&self, time: Duration) -> Period {
        let counts =
            || [&self.in_time, &self.late, &self.failed].map(|it| it.swap(0, Ordering::Relaxed));
        let began = Instant::now();
        let started_before = self.started.load(Ordering::Relaxed);
        counts();
        sleep(time).await;
        let [in_time, late, failed] = counts().map(|count| count as f64);
        let started = (self.started.load(Ordering::Relaxed) - started_before) as f64;
        Period { seconds: began.elapsed().as_secs_f64(), started, in_time, late, failed }
    }

    async fn measure(&self, load: JoinSet<()>, warm_up: Duration, window: Duration) -> Period {
        sleep(warm_up).await;
        let period = self.watch(window).await;
        drop(load);
        period
    }
}

async fn start(groups: usize) -> Result<(Hosts, Arc<Writer>)> {
    let mut hosts = Hosts::start(&std::env::current_exe()?, Kind::Host).await?;
    hosts.create(groups).await?;
    let writer = Writer::new(&hosts).await?;
    Ok((hosts, writer))
}

pub(super) async fn twice_the_rate(rounds: u16, window: Duration) -> Result<String> {
    const GROUPS: usize = 10_000;
    let (hosts, writer) = start(GROUPS).await?;
    let mut report = format!("successful writes per second to {GROUPS} groups\n");
    let mut best_rates = Vec::new();
    let mut flooded_rates = Vec::new();
    for _ in 0..rounds {
        let best = writer.measure(writer.saturate(), IN_TIME, window).await.rate();
        let flooded = writer.measure(writer.flood(2.0 * best), DEADLINE, window).await;
        let started = flooded.started / flooded.seconds;
        let flooded = flooded.rate();
        report += &format!("{best:>8.0} at best, {flooded:>8.0} if {started:.0} start\n");
        best_rates.push(best);
        flooded_rates.push(flooded);
        hosts.until_asleep(&IDS).await?;
    }
    Ok(report + &format!("ratio: {}\n", Ratio::paired(&flooded_rates, &best_rates)))
}

pub(super) async fn returning_host(window: Duration) -> Result<String> {
    const GROUPS: usize = 50_000;
    const SECONDS_MAX: usize = 300;
    let (mut hosts, writer) = start(GROUPS).await?;
    hosts.servers.kill(0)?;
    hosts.until_asleep(&IDS[1..]).await?;
    let _load = writer.saturate();
    sleep(window).await;
    let before = writer.watch(window).await;
    hosts.servers.restart(0)?;
    eprintln!("second   writes in time   % of all   its replicas with a leader");
    let mut all = Period::default();
    let mut worst = 100.0_f64;
    for second in 1.. {
        ensure!(second <= SECONDS_MAX, "the host has not caught up in {SECONDS_MAX} s");
        let (period, status) = tokio::join!(
            writer.watch(Duration::from_secs(1)),
            tokio::time::timeout(IN_TIME, hosts.client.status(IDS[0]))
        );
        let led = status.ok().and_then(Result::ok).map(|it| it.leaders.values().sum::<usize>());
        // Require a leader for only 99.5 % of the groups. While the restarted host takes its leaderships
        // back, a few groups are always in the middle of a leader change.
        let is_back = led.is_some_and(|led| led >= GROUPS - GROUPS / 200);
        let led = led.map_or("unknown".to_owned(), |led| led.to_string());
        let Period { in_time, .. } = period;
        eprintln!("{second:>6} {in_time:>16} {:>10.1} {led:>28}", period.percent_in_time());
        worst = worst.min(period.percent_in_time());
        all = all.plus(period);
        if is_back {
            break;
        }
    }
    Ok(format!(
        "a host returns while {CLIENTS} clients write to {GROUPS} groups\n\
         {:.0} s until 99.5 % of its replicas know their leaders\n\
         {:.0} writes per second before, and {:.0} meanwhile\n\
         {:.2} % are answered within a second; {worst:.1} % in the worst second\n",
        all.seconds,
        before.rate(),
        all.rate(),
        all.percent_in_time()
    ))
}
