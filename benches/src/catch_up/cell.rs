//! The measurements for one link and one way to catch up.

use std::fs::{self, File};
use std::io::ErrorKind::{Interrupted, WouldBlock};
use std::io::{self, BufWriter, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::Path;
use std::time::{Duration, Instant};
use std::{fmt, thread};

use anyhow::{Context, Result, bail, ensure};
use clap::ValueEnum;
use serde_json::Value;

use super::link::{FAR, Link, Shape, Traffic};
use super::nodes::{FOLLOWER, NEAR_NODES, Nodes, STEP_TIMEOUT, raft_port};
use super::{Arguments, wait};

/// The goal for [`Figures::ratio`].
const RATIO_MAX: f64 = 1.3;

/// About how many bytes a key and its metadata add to a value.
const OVERHEAD_BYTES: u64 = 32;

const BLOCK_BYTES: usize = 1 << 20;

#[derive(Copy, Clone, PartialEq, ValueEnum)]
pub(super) enum Way {
    /// The leader has compacted its log, and sends its snapshot
    Snapshot,
    /// The leader has no snapshot, and sends its entries
    Log,
}

impl fmt::Display for Way {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Way::Snapshot => "snapshot",
            Way::Log => "log",
        })
    }
}

#[derive(Copy, Clone)]
pub(super) struct Cell {
    pub(super) shape: Shape,
    pub(super) way: Way,
    pub(super) value_bytes: u32,
    /// About how many bytes the follower lacks.
    pub(super) bytes: u64,
}

impl fmt::Display for Cell {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Cell { shape: Shape { rate, round_trip, .. }, way, value_bytes, .. } = self;
        write!(f, "{rate}, {} ms, {way}, values of {value_bytes} bytes", round_trip.as_millis())
    }
}

/// The results of a cell. `catch_up --help` explains them.
pub(super) struct Figures {
    pub(super) payload_bytes: u64,
    pub(super) catch_up: CatchUp,
    pub(super) tcp: Duration,
    pub(super) store: Duration,
    pub(super) restore: Duration,
}

pub(super) struct CatchUp {
    /// Whether the follower has caught up before the time limit.
    pub(super) is_finished: bool,
    pub(super) time: Duration,
    pub(super) traffic: Traffic,
    pub(super) elections: u64,
    pub(super) closed_connections: u64,
    pub(super) silences: u64,
}

impl Figures {
    pub(super) fn ratio(&self) -> f64 {
        self.catch_up.time.div_duration_f64(self.tcp.max(self.store + self.restore))
    }

    pub(super) fn meets_goal(&self) -> bool {
        let CatchUp { is_finished, elections, closed_connections, .. } = self.catch_up;
        is_finished && self.ratio() <= RATIO_MAX && elections == 0 && closed_connections == 0
    }
}

/// The data that the follower lacks.
struct Backlog {
    leader: u16,
    /// The last entry that belongs to the data.
    index: u64,
    bytes: u64,
}

impl Cell {
    pub(super) fn measure(&self, program: &Path, arguments: &Arguments) -> Result<Figures> {
        let link = Link::new(self.shape, arguments.congestion.as_deref())?;
        let dir = tempfile::tempdir().context("cannot create a directory in TMPDIR")?;
        // With this limit, no node takes a snapshot by itself.
        let log_bytes = (4 * self.bytes).max(16 << 20);
        let mut options = vec![format!("--snapshot-log-bytes={log_bytes}")];
        options.extend_from_slice(&arguments.node_options);
        let mut nodes = Nodes::new(program, &link, dir.path(), options);

        let mut measure = || {
            let backlog = self.prepare(&mut nodes, dir.path())?;
            let tcp = plain_tcp(&link, backlog.bytes)?;
            let timeout = Duration::from_secs(arguments.timeout);
            let catch_up = catch_up(&mut nodes, &link, self.way, &backlog, timeout)?;
            nodes.kill_all();
            let store = store(dir.path(), backlog.bytes)?;
            let restore = restore(&mut nodes, &link, &backlog)?;
            Ok(Figures { payload_bytes: backlog.bytes, catch_up, tcp, store, restore })
        };
        let figures = measure();
        if let Some(logs) = &arguments.logs {
            let name = self.to_string().replace(", ", "_").replace([' ', '/'], "-");
            for log in [1, 2, FOLLOWER].map(|id| format!("node{id}.log")) {
                let from = dir.path().join(&log);
                let to = logs.join(format!("{name}_{log}"));
                if from.exists() {
                    fs::copy(from, &to).context(format!("cannot write {}", to.display()))?;
                }
            }
        }
        figures
    }

    /// Starts the two nodes on the leader's side of the link, and writes the data that the follower will
    /// lack.
    fn prepare(&self, nodes: &mut Nodes<'_>, dir: &Path) -> Result<Backlog> {
        for id in NEAR_NODES {
            nodes.start(id)?;
        }
        self.write_values(&dir.join("values")).context("cannot write the values into TMPDIR")?;
        let window = (4_000_000 / self.value_bytes).min(1024).to_string();
        let leader = nodes.leader()?;
        nodes.command(leader, &["import", "values", "--window", &window])?;
        fs::remove_file(dir.join("values"))?;

        let leader = nodes.leader()?;
        let put = |bytes| nodes.request(leader, "PUT", "/v1/kv/filler", &vec![0; bytes]);
        if self.way == Way::Snapshot {
            // The follower needs the snapshot only if the leader has discarded its first entries. But a node
            // keeps the last 4 MiB of its log after a snapshot, so append 5 MB more. These writes all go to
            // one key and end with an empty value, so they add almost nothing to the state.
            for bytes in [1_000_000; 5].into_iter().chain([0]) {
                put(bytes)?;
            }
            nodes.command(leader, &["snapshot", "--id", &leader.to_string()])?;
        }
        let status = nodes.status(leader)?;
        // `restore` later restarts this node alone. Without a majority, the node applies entries only up to
        // its stored commit index. One more write makes the node store a commit index that covers the
        // backlog.
        put(0)?;
        let size = match self.way {
            Way::Snapshot => "/snapshot/bytes",
            Way::Log => "/log_bytes",
        };
        Ok(Backlog { leader, index: number(&status, "/commit")?, bytes: number(&status, size)? })
    }

    /// Writes one value of random letters on each line.
    fn write_values(&self, path: &Path) -> Result<()> {
        let value_bytes = self.value_bytes as usize;
        let mut state = 1_u64;
        let letter = |_| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            b'0' + state.to_be_bytes()[0] % 64
        };
        let letters: Vec<_> = (0..BLOCK_BYTES + value_bytes).map(letter).collect();
        let mut file = BufWriter::new(File::create(path)?);
        let mut start = 0;
        for _ in 0..self.bytes.div_ceil(u64::from(self.value_bytes) + OVERHEAD_BYTES) {
            wait::check_signals()?;
            file.write_all(&letters[start..][..value_bytes])?;
            file.write_all(b"\n")?;
            start = (start + value_bytes + 1) % BLOCK_BYTES;
        }
        Ok(file.flush()?)
    }
}

fn number(status: &Value, path: &str) -> Result<u64> {
    let number = status.pointer(path).and_then(Value::as_u64);
    number.with_context(|| format!("a node's status has no number {path}"))
}

/// Starts the follower, and waits until it has applied and synced the backlog.
fn catch_up(
    nodes: &mut Nodes<'_>,
    link: &Link,
    way: Way,
    backlog: &Backlog,
    timeout: Duration,
) -> Result<CatchUp> {
    let (term_before, reconnects_before) = term_and_reconnects(nodes, &NEAR_NODES)?;
    link.watch(raft_port(FOLLOWER))?;
    nodes.start(FOLLOWER)?;
    let start = wait::until(Duration::from_secs(60), || {
        nodes.poll_status(FOLLOWER)?;
        Ok(link.traffic().first_data_at)
    })?;
    let start = start.context("no node has connected to the follower within a minute")?;

    let mut had_leader = false;
    let mut silences = 0;
    let finished = wait::until(timeout, || {
        let Some(status) = nodes.poll_status(FOLLOWER)? else { return Ok(None) };
        let has_leader = !status["leader"].is_null();
        silences += u64::from(had_leader && !has_leader);
        had_leader = has_leader;
        let is_finished = number(&status, "/applied")? >= backlog.index
            && nodes.metric(FOLLOWER, "raft_durable_index")? >= backlog.index;
        Ok(is_finished.then_some(status))
    })?;
    let time = start.elapsed();
    let traffic = link.traffic();
    if let Some(status) = &finished {
        let used = if status["snapshot"].is_null() { Way::Log } else { Way::Snapshot };
        ensure!(used == way, "the follower has caught up by {used}, and not by {way}");
    }
    let (term, reconnects) = term_and_reconnects(nodes, &[1, 2, FOLLOWER])?;
    Ok(CatchUp {
        is_finished: finished.is_some(),
        time,
        traffic,
        elections: term - term_before,
        closed_connections: reconnects - reconnects_before,
        silences,
    })
}

/// Returns the highest term of these nodes, and the sum of their reconnects.
fn term_and_reconnects(nodes: &Nodes<'_>, ids: &[u16]) -> Result<(u64, u64)> {
    let mut term = 0;
    let mut reconnects = 0;
    for &id in ids {
        term = term.max(nodes.metric(id, "raft_term")?);
        reconnects += nodes.metric(id, r#"raft_transport_events_total{event="reconnects"}"#)?;
    }
    Ok((term, reconnects))
}

/// Returns the time in which one new TCP connection carries `bytes` to the far host.
fn plain_tcp(link: &Link, bytes: u64) -> Result<Duration> {
    const PORT: u16 = 9000;
    link.watch(PORT)?;
    let listener = link.far.run(|| Ok(TcpListener::bind((FAR, PORT))?))?;
    let sender = link.near.run(|| Ok(TcpStream::connect((FAR, PORT))?))?;
    let (mut receiver, _) = listener.accept()?;
    receiver.set_read_timeout(Some(Duration::from_millis(100)))?;
    let mut receive = || {
        let mut block = vec![0; BLOCK_BYTES];
        let mut received = 0;
        let mut read_at = Instant::now();
        while received < bytes {
            wait::check_signals()?;
            ensure!(read_at.elapsed().as_secs() < 60, "plain TCP has stalled for a minute");
            match receiver.read(&mut block) {
                Ok(0) => bail!("the plain TCP connection has ended early"),
                Ok(count) => (received, read_at) = (received + count as u64, Instant::now()),
                Err(error) if matches!(error.kind(), WouldBlock | Interrupted) => {}
                Err(error) => bail!("the plain TCP connection has failed: {error}"),
            }
        }
        Ok(link.traffic().first_data_at.context("the link has seen no data")?.elapsed())
    };
    thread::scope(|scope| {
        scope.spawn(|| write_bytes(&sender, bytes));
        let time = receive();
        // If receiving has failed, the sending thread may be blocked in a write. The shutdown unblocks it.
        let _ = sender.shutdown(Shutdown::Write);
        time
    })
}

/// Returns the time to write `bytes` into a new file and to sync it.
fn store(dir: &Path, bytes: u64) -> Result<Duration> {
    let file = tempfile::tempfile_in(dir)?;
    let start = Instant::now();
    write_bytes(&file, bytes).and_then(|()| file.sync_all()).context("cannot write into TMPDIR")?;
    Ok(start.elapsed())
}

/// Returns the time in which the former leader starts alone and applies the backlog from its disk.
fn restore(nodes: &mut Nodes<'_>, link: &Link, backlog: &Backlog) -> Result<Duration> {
    // A starting node asks the other nodes for their status. Delete the route to the far host, so that the
    // request fails at once and the link's delay is not measured.
    link.near.ip(&format!("route delete {FAR}"))?;
    let start = Instant::now();
    nodes.start(backlog.leader)?;
    let time = wait::until(STEP_TIMEOUT, || {
        let Some(status) = nodes.poll_status(backlog.leader)? else { return Ok(None) };
        Ok((number(&status, "/applied")? >= backlog.index).then(|| start.elapsed()))
    })?;
    time.context("a restarted node has not restored its state")
}

fn write_bytes(mut to: impl Write, bytes: u64) -> io::Result<()> {
    let block = vec![1; BLOCK_BYTES];
    for written in (0..bytes).step_by(BLOCK_BYTES) {
        let left = usize::try_from(bytes - written).unwrap_or(usize::MAX);
        to.write_all(&block[..left.min(BLOCK_BYTES)])?;
    }
    Ok(())
}
