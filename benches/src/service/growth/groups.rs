//! The costs of three hosts, as their number of groups grows.

use std::fmt::Write;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use futures::future::join_all;
use tokio::time::{sleep, timeout};

use crate::machine::Machine;
use crate::service::hosts::{Hosts, IDS, Kind, STUCK};
use crate::service::load::{Load, PAYLOAD_BYTES, payload};

const MIB: f64 = 1024.0 * 1024.0;

pub(super) async fn life(counts: &[u32], idle_for: Duration) -> Result<String> {
    let mut rows = Vec::new();
    for &count in counts {
        eprintln!("groups: {count}");
        let figures = figures(count as usize, idle_for).await?;
        rows.resize(figures.len(), String::new());
        for (row, (name, figure)) in rows.iter_mut().zip(figures) {
            if row.is_empty() {
                write!(row, "{name:<60}")?;
            }
            write!(row, "{figure:>10.*}", if figure.fract() == 0.0 { 0 } else { 2 })?;
        }
    }
    Ok(rows.join("\n") + "\n")
}

type Figures = Vec<(&'static str, f64)>;

async fn figures(count: usize, idle_for: Duration) -> Result<Figures> {
    let mut hosts = Hosts::start(&std::env::current_exe()?, Kind::Host).await?;
    let empty_bytes = hosts.servers.resident_bytes(0)?;
    let began = Instant::now();
    let kib = |hosts: &Hosts, node| -> Result<f64> {
        let bytes = hosts.servers.resident_bytes(node)?.saturating_sub(empty_bytes);
        Ok(bytes as f64 / 1024.0 / count as f64)
    };
    hosts.create(count).await?;
    let mut figures = vec![
        ("groups", count as f64),
        ("s to create them, until all sleep", began.elapsed().as_secs_f64()),
    ];
    hosts.write(Load::counted(64, count as u64), count, PAYLOAD_BYTES).await?;
    figures.extend(idle(&hosts, idle_for).await?);
    figures.push(("idle: KiB of resident memory for a replica", kib(&hosts, 0)?));

    let leader = hosts.groups[0].status(IDS[0]).await?.leader;
    let killed = IDS.iter().position(|id| Some(*id) == leader).context("group 0 has no leader")?;
    let leaders = hosts.client.status(IDS[killed]).await?.leaders;
    figures.extend(failover(&mut hosts, killed).await?);
    figures.push(("kill: KiB for a replica on a survivor", kib(&hosts, (killed + 1) % 3)?));

    let began = Instant::now();
    hosts.servers.restart(killed)?;
    hosts.until(&[IDS[killed]], |it| it.leaders.values().sum::<usize>() == count).await?;
    figures
        .push(("restart: s until all its replicas know a leader", began.elapsed().as_secs_f64()));
    hosts.until(&IDS, |it| it.leaders == leaders).await?;
    figures.push(("restart: s until it leads its groups again", began.elapsed().as_secs_f64()));
    figures.push(("restart: KiB for a replica", kib(&hosts, killed)?));
    hosts.check(count as u64 + 1).await.map(|()| figures)
}

async fn idle(hosts: &Hosts, time: Duration) -> Result<Figures> {
    let packets = || -> Result<f64> {
        Ok(std::fs::read_to_string("/sys/class/net/lo/statistics/tx_packets")?.trim().parse()?)
    };
    hosts.until_asleep(&IDS).await?;
    // Wait until the timers of the last requests have expired, so that they do not count as idle work.
    sleep(Duration::from_secs(12)).await;
    let before = (hosts.servers.cpu_seconds()?, packets()?);
    sleep(time).await;
    let each = |total: f64| total / time.as_secs_f64() / IDS.len() as f64;
    Ok(vec![
        ("idle: % of a core for a host", 100.0 * each(hosts.servers.cpu_seconds()? - before.0)),
        ("idle: packets per second for a host, with acknowledgements", each(packets()? - before.1)),
        ("idle: descriptors of a host", hosts.servers.descriptors(0)? as f64),
    ])
}

/// Kills the host that leads group 0.
async fn failover(hosts: &mut Hosts, killed: usize) -> Result<Figures> {
    let survivors = [1, 2].map(|step| IDS[(killed + step) % 3]);
    let before = hosts.client.groups(survivors[0]).await?;
    // Start the clock only after the killed host's process has ended. The connections stay open until the
    // kernel has freed the process's memory, and that delay is not part of the failover.
    hosts.servers.kill(killed)?;
    let began = Instant::now();
    hosts.groups[0].propose_once(b"after the kill", &payload(0, PAYLOAD_BYTES)).await?;
    let write = began.elapsed();
    // Read from five more groups that the killed host led. The surviving hosts do not wake all groups at
    // once, but in order of priority, so most of the five have no leader yet.
    let mut later = vec![];
    for group in before.iter().filter(|it| it.leader == Some(IDS[killed])).skip(1).take(5) {
        if before.len() >= 10_000 {
            sleep(Duration::from_millis(100)).await;
        }
        let began = Instant::now();
        hosts.client.group::<Machine>(group.id).query(&()).await?;
        later.push(began.elapsed());
    }
    let read = later.into_iter().max().map_or(f64::NAN, |it| it.as_secs_f64() * 1e3);
    hosts.until_asleep(&survivors).await?;
    let all = began.elapsed();
    let after = hosts.client.groups(survivors[0]).await?;
    let unaffected = before.iter().zip(&after).filter(|(it, _)| it.leader != Some(IDS[killed]));
    let elections = unaffected.filter(|(before, after)| before.term != after.term).count();
    Ok(vec![
        ("kill: ms for a write to a group that has lost its leader", write.as_secs_f64() * 1e3),
        ("kill: ms for the slowest of five later reads of such groups", read),
        ("kill: s until all groups have a leader, and sleep", all.as_secs_f64()),
        ("kill: elections in the other groups", elections as f64),
    ])
}

pub(super) async fn shared_log() -> Result<String> {
    const GROUPS: usize = 10_000;
    const BUSY_GROUPS: usize = 8;
    const COMMAND_BYTES: usize = 16 * 1024;
    const STEPS: u64 = 128;
    const WRITES: u64 = 512;
    let mut hosts = Hosts::start(&std::env::current_exe()?, Kind::Host).await?;
    hosts.create(GROUPS).await?;
    hosts.write(Load::counted(256, GROUPS as u64), GROUPS, 4096).await?;
    hosts.client.create::<Machine>(STUCK, &IDS).await?;
    let stuck = hosts.client.group::<Machine>(STUCK);
    let command = payload(0, COMMAND_BYTES);
    let unanswered = join_all((0..256).map(|_| stuck.propose(&command)));
    timeout(Duration::from_secs(3), unanswered).await.err().context("the group is not stuck")?;
    let mut worst = (0.0, 1.0);
    for _ in 0..STEPS {
        hosts.write(Load::counted(64, WRITES), BUSY_GROUPS, COMMAND_BYTES).await?;
        let status = hosts.client.status(IDS[0]).await?;
        let sizes = (status.log_bytes as f64 / MIB, status.log_live_bytes as f64 / MIB);
        if sizes.0 / sizes.1 > worst.0 / worst.1 {
            worst = sizes;
        }
    }
    hosts.check(GROUPS as u64 + STEPS * WRITES).await?;
    let written = (STEPS * WRITES) as f64 * COMMAND_BYTES as f64 / MIB;
    let (mib, live_mib) = worst;
    Ok(format!(
        "{BUSY_GROUPS} of {GROUPS} groups write {written} MiB, beside a stuck group\n\
         the log has at most {:.2} times its live bytes: {mib:.0} MiB for {live_mib:.0} MiB\n",
        mib / live_mib
    ))
}
