//! Counts the system calls and the sleeps of the servers, on Linux.
//!
//! `perf` counts the calls in the kernel. A tracer such as `strace` would stop each thread at each call, and so
//! change how the threads share their work.

use std::collections::BTreeMap;
use std::fs;
use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, Command};

const EVENT: &str = "raw_syscalls:sys_enter";

/// The counts of all threads of all servers.
pub(super) struct Counts {
    pub(super) calls: u64,
    /// How often a thread has blocked. The kernel calls this a voluntary context switch.
    pub(super) sleeps: u64,
}

/// Returns whether `perf` is installed, and may count system calls.
pub(super) fn can_count() -> bool {
    let output = std::process::Command::new("perf").args(["stat", "-e", EVENT, "true"]).output();
    output.is_ok_and(|output| output.status.success())
}

/// Counts while `work` runs. The sleeps of a thread that ends meanwhile are missing.
pub(super) async fn count(
    processes: &[u32],
    work: impl Future<Output = Result<()>>,
) -> Result<Counts> {
    let perf = start_perf(processes).await?;
    let before = sleeps(processes)?;
    work.await?;
    let after = sleeps(processes)?;
    let since_before =
        |(thread, sleeps): (&String, &u64)| sleeps - before.get(thread).unwrap_or(&0);
    let sleeps = after.iter().map(since_before).sum();
    Ok(Counts { calls: stop_perf(perf).await?, sleeps })
}

/// `perf` counts for as long as its command `cat` runs. So an echo shows that the counting has begun.
async fn start_perf(processes: &[u32]) -> Result<Child> {
    let ids = processes.iter().map(u32::to_string).collect::<Vec<_>>().join(",");
    let mut command = Command::new("perf");
    command.args(["stat", "--field-separator=,", "-e", EVENT, "--pid", &ids, "cat"]);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut perf = command.kill_on_drop(true).spawn().context("cannot start perf")?;
    perf.stdin.as_mut().context("perf has no input")?.write_u8(b'\n').await?;
    let echo = perf.stdout.as_mut().context("perf has no output")?.read_u8().await;
    echo.context("perf has not begun to count")?;
    Ok(perf)
}

async fn stop_perf(mut perf: Child) -> Result<u64> {
    perf.stdin = None;
    let output = perf.wait_with_output().await?;
    let report = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "perf has failed: {report}");
    let line = report.lines().find(|line| line.contains(EVENT));
    let calls = line.and_then(|line| line.split(',').next()?.parse().ok());
    calls.with_context(|| format!("perf has printed no count: {report}"))
}

/// Returns the sleeps so far, by the id of the thread.
fn sleeps(processes: &[u32]) -> Result<BTreeMap<String, u64>> {
    let mut sleeps = BTreeMap::new();
    for process in processes {
        for thread in fs::read_dir(format!("/proc/{process}/task"))? {
            let thread = thread?;
            // The thread may have ended since it was listed.
            let Ok(status) = fs::read_to_string(thread.path().join("status")) else { continue };
            let count = status.lines().find_map(|it| it.strip_prefix("voluntary_ctxt_switches:"));
            let count = count.context("the system counts no context switches")?.trim().parse()?;
            sleeps.insert(thread.file_name().to_string_lossy().into_owned(), count);
        }
    }
    Ok(sleeps)
}
