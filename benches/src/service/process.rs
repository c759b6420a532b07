//! The resources of the measuring process, and the servers that it starts.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use raft_service::free_ports;
use rustix::fs::{major, minor};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustix::time::{ClockId, clock_gettime};
use tempfile::TempDir;
use tokio::net::TcpStream;
use tokio::runtime::{Builder, Runtime};
use tokio::signal::unix::{SignalKind, signal};

/// With these environment variables, glibc never returns memory to the kernel. Without them, the page faults
/// after each compaction dominate the cost of large entries.
pub(super) const MALLOC_VARIABLES: [(&str, &str); 3] = [
    ("MALLOC_TRIM_THRESHOLD_", "2147483647"),
    ("MALLOC_MMAP_THRESHOLD_", "1073741824"),
    ("MALLOC_TOP_PAD_", "67108864"),
];

pub(super) fn runtime() -> Result<Runtime> {
    Ok(Builder::new_multi_thread().worker_threads(2).enable_all().build()?)
}

/// Runs `work` on a new runtime. On a signal, drops `work`, so that the processes that it has started are
/// killed and its files are removed.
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

/// Returns the bytes that all processes have written to the device of the temporary directory.
///
/// The counters in `/proc/PID/io` would not do: they count a whole page of the page cache for each change,
/// and such a page can be as large as a megabyte.
pub(super) fn device_written_bytes() -> Result<u64> {
    const SECTOR_BYTES: u64 = 512;
    rustix::fs::sync();
    let device = rustix::fs::stat(std::env::temp_dir())?.st_dev;
    let path = format!("/sys/dev/block/{}:{}/stat", major(device), minor(device));
    let counters = fs::read_to_string(&path).context(format!("cannot read {path}"))?;
    let sectors = counters.split_whitespace().nth(6).context(format!("{path} is incomplete"))?;
    Ok(sectors.parse::<u64>()? * SECTOR_BYTES)
}

/// Raises the limit of open files.
pub(super) fn allow_open_files() -> Result<()> {
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })
        .context("cannot raise the limit of open files")
}

/// Returns `count` distinct, unused loopback addresses.
pub(super) fn free_addresses(count: u64) -> Result<Vec<String>> {
    Ok(free_ports(count)?.addresses().map(|(_, address)| address.to_owned()).collect())
}

pub(super) async fn connect(address: &str) -> Result<TcpStream> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

pub(super) fn parse_seconds(text: &str) -> Result<Duration> {
    match text.parse() {
        Ok(seconds @ 0.01..=3600.0) => Ok(Duration::from_secs_f64(seconds)),
        _ => bail!("expected a number from 0.01 to 3600"),
    }
}

/// Three server processes. Dropping this value kills them and removes their files.
pub(crate) struct Servers {
    children: Vec<Child>,
    commands: Vec<Command>,
    dir: TempDir,
}

impl Servers {
    /// Starts the servers. `arguments` adds the arguments of one node, given its index and its data
    /// directory.
    pub(super) fn start(
        program: &Path,
        arguments: impl Fn(&mut Command, usize, &Path),
    ) -> Result<Servers> {
        let mut servers =
            Servers { children: Vec::new(), commands: Vec::new(), dir: tempfile::tempdir()? };
        for node in 0..3 {
            let mut command = Command::new(program);
            arguments(&mut command, node, &servers.data(node));
            // The servers use the default allocator settings, as in production.
            for (name, _) in MALLOC_VARIABLES {
                command.env_remove(name);
            }
            let log = File::create(servers.dir.path().join(format!("{node}.log")))?;
            let child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn();
            servers.children.push(child.context(format!("cannot start {}", program.display()))?);
            servers.commands.push(command);
        }
        Ok(servers)
    }

    pub(super) fn kill(&mut self, node: usize) -> Result<()> {
        self.children[node].kill()?;
        Ok(self.children[node].wait().map(drop)?)
    }

    /// Starts a killed server again.
    pub(super) fn restart(&mut self, node: usize) -> Result<()> {
        self.children[node] = self.commands[node].spawn()?;
        Ok(())
    }

    pub(super) fn ids(&self) -> Vec<u32> {
        self.children.iter().map(Child::id).collect()
    }

    pub(super) fn descriptors(&self, node: usize) -> Result<usize> {
        Ok(fs::read_dir(format!("/proc/{}/fd", self.children[node].id()))?.count())
    }

    pub(super) fn data(&self, node: usize) -> PathBuf {
        self.dir.path().join(node.to_string())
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
        Ok(self.read_status(node, "VmRSS:")? * 1024)
    }

    /// Runs `work`, and appends two figures to its own: the most threads that a server had meanwhile, and the most
    /// memory that a server has had since its start, in MiB. They are NaN if the system does not report them.
    pub(super) async fn with_peaks(
        &self,
        work: impl Future<Output = Result<Vec<f64>>>,
    ) -> Result<Vec<f64>> {
        let most = |field| {
            let values = (0..3).filter_map(|node| self.read_status(node, field).ok());
            values.max().map_or(f64::NAN, |value| value as f64)
        };
        let mut work = std::pin::pin!(work);
        let mut threads = f64::NAN;
        loop {
            let result = tokio::time::timeout(Duration::from_millis(50), &mut work).await;
            threads = threads.max(most("Threads:"));
            if let Ok(figures) = result {
                return Ok([figures?, vec![threads, most("VmHWM:") / 1024.0]].concat());
            }
        }
    }

    fn read_status(&self, node: usize, field: &str) -> Result<u64> {
        let status = self.read_proc(node, "status")?;
        let value = status.split_whitespace().skip_while(|word| *word != field).nth(1);
        Ok(value.context("the server has ended")?.parse()?)
    }

    /// Returns the CPU time of all servers together.
    pub(super) fn cpu_seconds(&self) -> Result<f64> {
        const TICKS_PER_SECOND: f64 = 100.0;
        let mut ticks = 0;
        for node in 0..self.children.len() {
            let stat = self.read_proc(node, "stat")?;
            let (_, after_name) = stat.rsplit_once(')').context("the server has ended")?;
            // These are the fields `utime` and `stime`.
            for field in after_name.split_whitespace().skip(11).take(2) {
                ticks += field.parse::<u64>()?;
            }
        }
        Ok(ticks as f64 / TICKS_PER_SECOND)
    }

    fn read_proc(&self, node: usize, file: &str) -> Result<String> {
        let path = format!("/proc/{}/{file}", self.children[node].id());
        fs::read_to_string(&path).context(format!("cannot read {path}"))
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        for child in &mut self.children {
            let _ = child.kill().and_then(|()| child.wait());
        }
    }
}
