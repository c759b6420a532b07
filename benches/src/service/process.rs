//! The resources of the measuring process, and the servers that it starts.

use std::fs::{self, File};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use rustix::time::{ClockId, clock_gettime};
use tempfile::TempDir;
use tokio::runtime::{Builder, Runtime};
use tokio::signal::unix::{SignalKind, signal};

/// With these variables, glibc never returns memory to the kernel. Without them, the page faults
/// after each compaction dominate the cost of large entries.
pub(super) const MALLOC_VARIABLES: [(&str, &str); 3] = [
    ("MALLOC_TRIM_THRESHOLD_", "2147483647"),
    ("MALLOC_MMAP_THRESHOLD_", "1073741824"),
    ("MALLOC_TOP_PAD_", "67108864"),
];

pub(super) fn runtime() -> Result<Runtime> {
    Ok(Builder::new_multi_thread().worker_threads(2).enable_all().build()?)
}

/// Runs `work` on a new runtime. On a signal, drops `work`, which kills its processes and removes
/// its files.
pub(super) fn block_on<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    let runtime = runtime()?;
    let result = runtime.block_on(async {
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut terminate = signal(SignalKind::terminate())?;
        let mut hangup = signal(SignalKind::hangup())?;
        tokio::select! {
            result = work => return result,
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            _ = hangup.recv() => {}
        }
        Err(anyhow!("stopped by a signal"))
    });
    runtime.shutdown_background();
    result
}

/// Returns the CPU time of all threads of this process.
pub(super) fn cpu_seconds() -> f64 {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}

pub(super) fn parse_seconds(text: &str) -> Result<Duration> {
    match text.parse() {
        Ok(seconds @ 0.01..=3600.0) => Ok(Duration::from_secs_f64(seconds)),
        _ => bail!("expected a number from 0.01 to 3600"),
    }
}

/// Three server processes. Dropping this value kills them and removes their files.
pub(super) struct Servers {
    children: Vec<Child>,
    dir: TempDir,
}

impl Servers {
    /// Starts the servers. `arguments` adds the arguments of one node, given its index and its data
    /// directory.
    pub(super) fn start(
        program: &Path,
        arguments: impl Fn(&mut Command, usize, &Path),
    ) -> Result<Servers> {
        let mut servers = Servers { children: Vec::new(), dir: tempfile::tempdir()? };
        for node in 0..3 {
            let mut command = Command::new(program);
            arguments(&mut command, node, &servers.dir.path().join(node.to_string()));
            // The servers use the default allocator settings, as in production.
            for (name, _) in MALLOC_VARIABLES {
                command.env_remove(name);
            }
            let log = File::create(servers.dir.path().join(format!("{node}.log")))?;
            let child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn();
            servers.children.push(child.context(format!("cannot start {}", program.display()))?);
        }
        Ok(servers)
    }

    /// Waits for `work`, but fails as soon as a server ends.
    pub(super) async fn watch<T>(&mut self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let mut work = std::pin::pin!(work);
        loop {
            if let Ok(result) = tokio::time::timeout(Duration::from_millis(100), &mut work).await {
                return result;
            }
            for (node, child) in self.children.iter_mut().enumerate() {
                if let Some(status) = child.try_wait()? {
                    let log = fs::read_to_string(self.dir.path().join(format!("{node}.log")))?;
                    let last = log.lines().last().unwrap_or("its log is empty");
                    bail!("a server ended ({status}): {last}");
                }
            }
        }
    }

    pub(super) fn resident_bytes(&self, node: usize) -> Result<u64> {
        let path = format!("/proc/{}/status", self.children[node].id());
        let status = fs::read_to_string(&path).context(format!("cannot read {path}"))?;
        let kib = status.split_whitespace().skip_while(|word| *word != "VmRSS:").nth(1);
        Ok(kib.context("the server has ended")?.parse::<u64>()? * 1024)
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        for child in &mut self.children {
            let _ = child.kill().and_then(|()| child.wait());
        }
    }
}
