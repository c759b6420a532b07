//! Three processes of `kv-example` under many connections, large values and many keys. Failed
//! operations are counted, and do not end the measurement.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use futures::future::try_join_all;
use kv_example::clerk::Clerk;
use lock_example::fenced::FencedLock;
use raft_rsm::runtime::TokioRuntime;
use raft_service::stdio::{size, table};
use tokio::time::sleep;

use crate::service::contestant::{Connection, Database};
use crate::service::kv::Kv;
use crate::service::load::{self, Load, PAYLOAD_BYTES, Tally, key, payload};
use crate::service::network::node_of;
use crate::service::process::allow_open_files;
use crate::statistics::{median, percentile};

/// Measures the time to pass one lock through many clients. All clients connect and queue for the lock at the
/// same time.
pub(super) async fn lock(program: &Path) -> Result<String> {
    allow_open_files()?;
    let kv = Kv::start(program).await?;
    let mut rows = Vec::new();
    let hold = |clerk, _| async move {
        let lock = FencedLock::new(clerk, Arc::new(TokioRuntime::current()?));
        let ttl = Duration::from_secs(10);
        let patience = Duration::from_secs(120);
        lock.acquire("growth", ttl, patience).await?.release().await?;
        Ok(())
    };
    for count in [10, 100, 1000_u32] {
        eprintln!("lock: {count} clients");
        let clerks = try_join_all((0..count).map(|_| kv.connect())).await?;
        let began = Instant::now();
        let tally = Load::counted(clerks.len(), count.into()).over(&clerks, hold).await;
        rows.push([
            count.to_string(),
            format!("{:.1?}", began.elapsed() / count),
            failures(&tally),
        ]);
    }
    Ok(table(["waiting clients", "time per client", "failed"], &rows))
}

pub(super) async fn connections(
    program: &Path,
    counts: &[u16],
    window: Duration,
) -> Result<String> {
    let maximum = allow_open_files()?;
    let mut rows = Vec::new();
    let mut first_rate = None;
    for &count in counts {
        eprintln!("connections: {count} clients");
        if let Some(files) = maximum.filter(|files| *files < u64::from(count) + 100) {
            eprintln!("warning: a process may open only {files} files; see `ulimit -Hn`");
        }
        let kv = Kv::start(program).await?;
        let clerks = kv.clerks_of_leader(count.into()).await?;
        // The clients connect one by one, so that the kernel's listen queue does not overflow.
        let arrive = |clerk, number| async move {
            sleep(Duration::from_micros(250 * number)).await;
            load::put(clerk, number).await
        };
        let arrivals = Load::counted(clerks.len(), count.into()).over(&clerks, arrive).await;
        let tally = Load::timed(clerks.len(), window).over(&clerks, load::put).await;
        let rate = tally.per_second;
        rows.push([
            count.to_string(),
            format!("{rate:.0}"),
            format!("{:.2}", rate / *first_rate.get_or_insert(rate)),
            failures(&arrivals),
            failures(&tally),
        ]);
    }
    Ok(table(["clients", "puts per second", "ratio", "failed to connect", "failed puts"], &rows))
}

pub(super) async fn large_values(program: &Path, window: Duration) -> Result<String> {
    let kv = Kv::start(program).await?;
    let clerks = kv.connect_and_fill().await?;
    let (for_large, for_small) = clerks.split_at(4);
    let put_large = |clerk, number: u64| {
        Connection::put(clerk, format!("large/{}", number % 4), payload(number, 1_000_000))
    };
    let mut rows = Vec::new();
    let mut p99_alone = None;
    for writers in [0, 4] {
        eprintln!("large-values: {writers} writers");
        let (large, (small, millis)) = tokio::join!(
            Load::timed(writers, window).over(for_large, put_large),
            Load::timed(16, window).with_latencies(for_small, load::put),
        );
        let p99 = percentile(&millis, 99.0);
        rows.push([
            writers.to_string(),
            format!("{:.0}", large.per_second),
            format!("{:.0}", small.per_second),
            format!("{:.1}", median(&millis)),
            format!("{p99:.1}"),
            format!("{:.2}", p99 / *p99_alone.get_or_insert(p99)),
            format!("{} large, {} small", failures(&large), failures(&small)),
        ]);
    }
    let heading = ["large writers", "MB/s", "small puts/s", "p50 ms", "p99 ms", "ratio", "failed"];
    Ok(table(heading, &rows))
}

pub(super) async fn keys(program: &Path, keys: u64, pause: Duration) -> Result<String> {
    let kv = Kv::start(program).await?;
    let clerks = try_join_all((0..32).map(|_| kv.connect())).await?;
    let leader = kv.leader().await?;
    let mut term = leader.term;
    let mut bytes_loaded = None;
    let mut row = async |keys: u64, (tally, millis): (Tally, Vec<f64>)| -> Result<_> {
        let bytes = kv.servers.resident_bytes(node_of(leader.id.0))?;
        let term_before = std::mem::replace(&mut term, kv.leader().await?.term);
        Ok([
            keys.to_string(),
            size(bytes),
            format!("{:.2}", bytes as f64 / *bytes_loaded.get_or_insert(bytes) as f64),
            format!("{:.0}", percentile(&millis, 100.0)),
            term.0.saturating_sub(term_before.0).to_string(),
            failures(&tally),
        ])
    };

    eprintln!("keys: loading {keys} keys");
    let put = |clerk, number| Connection::put(clerk, key(number), payload(number, PAYLOAD_BYTES));
    let puts = Load::counted(256, keys).with_latencies(&clerks, put).await;
    let stored = puts.0.succeeded;
    let loaded = row(stored, puts).await?;

    eprintln!("keys: deleting the oldest 98 %");
    let delete = |clerk: Clerk, number| async move {
        clerk.delete(&key(number), None).await?;
        Ok(())
    };
    let deletes = Load::counted(256, keys - keys / 50).with_latencies(&clerks, delete).await;
    sleep(pause).await;
    let emptied = row(stored.saturating_sub(deletes.0.succeeded), deletes).await?;
    let heading = ["keys", "leader's RSS", "ratio", "longest write ms", "elections", "failed"];
    Ok(table(heading, &[loaded, emptied]))
}

/// Returns the table cell with the number of failures, and prints the cause of one failure.
pub(super) fn failures(tally: &Tally) -> String {
    if let Some(error) = &tally.error {
        eprintln!("{} operations failed, for example: {error:#}", tally.failed);
    }
    tally.failed.to_string()
}
