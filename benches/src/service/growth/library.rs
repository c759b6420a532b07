//! Measures the CPU time per entry on three nodes in one process. The measurements alternate between two
//! clusters: one with a short log or a single session, and one with a long log or many sessions.

use std::sync::Arc;

use anyhow::Result;
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt, stream};
use raft_rsm::{SessionId, SessionRequest};
use raft_service::stdio::table;

use crate::service::contestant::{Cluster, SMALL_BYTES, Settings};
use crate::service::load::{Load, PAYLOAD_BYTES, payload};
use crate::service::process::cpu_seconds;
use crate::service::replicas::{Replicas, storages};
use crate::statistics::{Ratio, median};

/// The length of the shortest log, and also the number of entries that each measurement in `log` appends.
const SHORT_ENTRIES: u64 = 10_000;
/// The number of entries that each measurement in `sessions` appends. It is large enough to use every
/// session, and to include snapshots.
const SESSION_ENTRIES: u64 = 128_000;
/// The number of commands in flight. It does not depend on the number of sessions.
const WAVE_ENTRIES: u64 = 64;

pub(super) async fn log(exponent_max: u32, rounds: u16) -> Result<String> {
    let start = async || Subject::new(Replicas::without_compaction(&storages(3)).await?, 0).await;
    let mut long = start().await?;
    let mut rows = Vec::new();
    // Keep the clusters with short logs alive after their measurements. Otherwise each new short log would
    // reuse the memory of the previous one, and only the long log would pay for page faults.
    let mut used = Vec::new();
    for entries in (5..=exponent_max).map(|exponent| 10_u64.pow(exponent)) {
        eprintln!("log: {entries} entries");
        let filling = long.append(entries.saturating_sub(long.commands).max(1)).await?;
        let mut small = Vec::new();
        let mut large = Vec::new();
        for _ in 0..rounds {
            let mut short = start().await?;
            short.append(SHORT_ENTRIES).await?;
            small.push(short.append(SHORT_ENTRIES).await?);
            large.push(long.append(SHORT_ENTRIES).await?);
            used.push(short);
        }
        let [entries, large, small, ratio] = cells(entries, &large, &small);
        rows.push([entries, large, small, ratio, format!("{filling:.0}")]);
    }
    for subject in used.iter().chain([&long]) {
        subject.replicas.shutdown().await;
    }
    let heading = ["log entries", "CPU ns per entry", "with 10000", "ratio", "while filling"];
    Ok(table(heading, &rows))
}

pub(super) async fn sessions(rounds: u16) -> Result<String> {
    let start = async |sessions| -> Result<Subject> {
        let replicas = Replicas::start(Settings::steady(PAYLOAD_BYTES)).await?;
        let mut subject = Subject::new(replicas, sessions).await?;
        let _warm_up = subject.append_in_sessions().await?;
        Ok(subject)
    };
    let mut single = start(1).await?;
    let mut rows = Vec::new();
    for sessions in [1000, 100_000] {
        eprintln!("sessions: {sessions} sessions");
        let mut many = start(sessions).await?;
        let mut small = Vec::new();
        let mut large = Vec::new();
        for _ in 0..rounds {
            small.push(single.append_in_sessions().await?);
            large.push(many.append_in_sessions().await?);
        }
        many.replicas.shutdown().await;
        rows.push(cells(sessions, &large, &small));
    }
    single.replicas.shutdown().await;
    Ok(table(["sessions", "CPU ns per entry", "with 1", "ratio"], &rows))
}

fn cells(size: u64, large: &[f64], small: &[f64]) -> [String; 4] {
    let nanos = |series| format!("{:.0}", median(series));
    [size.to_string(), nanos(large), nanos(small), Ratio::paired(large, small).to_string()]
}

/// A cluster under measurement. Appending returns the CPU time of one entry, in nanoseconds.
struct Subject {
    replicas: Arc<Replicas>,
    leader: usize,
    sessions: Arc<[SessionId]>,
    /// The number of commands so far.
    commands: u64,
}

impl Subject {
    async fn new(replicas: Replicas, sessions: u64) -> Result<Subject> {
        let leader = replicas.leader().await?;
        let opening = stream::iter(0..sessions).map(|_| replicas.nodes[leader].open_session());
        let sessions = opening.buffered(256).try_collect::<Vec<_>>().await?.into();
        Ok(Subject { replicas: Arc::new(replicas), leader, sessions, commands: 0 })
    }

    async fn append(&mut self, entries: u64) -> Result<f64> {
        let cpu_before = cpu_seconds();
        Load::counted(256, entries).write(&self.replicas, self.leader, SMALL_BYTES).await?;
        self.finish(entries, cpu_before).await
    }

    /// Appends commands, using one session after the other.
    async fn append_in_sessions(&mut self) -> Result<f64> {
        let raft = self.replicas.nodes[self.leader].clone();
        let sessions = self.sessions.clone();
        let count = sessions.len() as u64;
        let before = self.commands;
        let cpu_before = cpu_seconds();
        let client = tokio::spawn(async move {
            for wave in 0..SESSION_ENTRIES / WAVE_ENTRIES {
                let first = before + wave * WAVE_ENTRIES;
                let mut proposals = Vec::new();
                for number in first..first + WAVE_ENTRIES {
                    let request = SessionRequest {
                        session: sessions[usize::try_from(number % count)?],
                        sequence: number / count,
                        answered_below: first / count,
                    };
                    proposals
                        .push(raft.propose_in_session(request, payload(number, PAYLOAD_BYTES)));
                }
                try_join_all(proposals).await?;
            }
            anyhow::Ok(())
        });
        client.await??;
        self.finish(SESSION_ENTRIES, cpu_before).await
    }

    async fn finish(&mut self, entries: u64, cpu_before: f64) -> Result<f64> {
        self.commands += entries;
        self.replicas.check(&[0, 1, 2], self.commands).await?;
        Ok((cpu_seconds() - cpu_before) * 1e9 / entries as f64)
    }
}
