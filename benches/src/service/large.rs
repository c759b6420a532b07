//! The program `large`. Its nodes are three processes of `raft_service::run`.

mod accounts;

use std::cell::Cell;
use std::fs;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Parser;
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt, stream};
use raft_rsm::{Client, Cluster, ConnectOptions, NodeId, Session, Status};
use rustix::process::{Pid, Signal, kill_process};
use tokio::time::{sleep, timeout};

use self::accounts::Accounts;
use super::load::Load;
use super::process::{Servers, block_on, free_addresses, parse_seconds};
use crate::statistics::{Ratio, median};

/// This environment variable turns the program into a node, and names its map.
const MAP_VARIABLE: &str = "LARGE_MAP";
const PERSISTENT: &str = "OrdMap";
const COPIED: &str = "BTreeMap";

/// Filling the state can take long enough for a snapshot, whose memory would then count as the state's.
/// A threshold above the default switches off the snapshots after ten seconds of `apply`.
const ONLY_REQUESTED_SNAPSHOTS: [&str; 2] = ["--snapshot-log-bytes", "17MiB"];

const WAIT_MAX: Duration = Duration::from_secs(4000);
const POLL: Duration = Duration::from_millis(20);
const NODES: [usize; 3] = [0, 1, 2];

/// Measures a large or slow state on three processes. Needs Linux
#[derive(Parser)]
enum Scenario {
    /// The longest write, the memory and the disk space during snapshots, a restart and a catch-up
    Snapshot {
        /// The number of keys. Each has 20 bytes, and a value of 100 bytes
        #[arg(long, default_value_t = 5_000_000, value_parser = clap::value_parser!(u64).range(1..))]
        keys: u64,
        /// The maps to measure. The BTreeMap is in an Arc, and gets only the first snapshot
        #[arg(long, value_delimiter = ',', value_parser = [PERSISTENT, COPIED], default_values = [PERSISTENT, COPIED])]
        maps: Vec<String>,
    },
    /// The memory of a witness, and the rate of puts beside it and on three full nodes
    Witness {
        /// The number of keys
        #[arg(long, default_value_t = 5_000_000, value_parser = clap::value_parser!(u64).range(1..))]
        keys: u64,
        /// How often each cluster gets the puts of 256 clients for five seconds
        #[arg(long, default_value_t = 6, value_parser = clap::value_parser!(u16).range(1..))]
        rounds: u16,
    },
    /// The time until a restarted cluster answers, after commands that sleep for 1 ms
    Restart {
        /// For how long the clients send commands
        #[arg(long, default_value = "300", value_parser = parse_seconds)]
        seconds: Duration,
    },
}

/// Runs the program `large`.
///
/// # Errors
/// A node does not start, a request fails, or a restarted cluster lacks data.
pub fn large() -> Result<ExitCode> {
    if let Some(map) = std::env::var_os(MAP_VARIABLE) {
        return Ok(raft_service::run(match map == COPIED {
            true => Accounts::Copied(Default::default()),
            false => Accounts::Persistent(Default::default()),
        }));
    }
    match Scenario::parse() {
        Scenario::Snapshot { keys, maps } => {
            maps.iter().try_for_each(|map| block_on(snapshots(map, keys)))?;
        }
        Scenario::Witness { keys, rounds } => block_on(witness(keys, rounds))?,
        Scenario::Restart { seconds } => {
            let stops = [("a clean stop", Signal::TERM), ("kill -9", Signal::KILL)];
            block_on(try_join_all(stops.map(|(name, signal)| restart(name, signal, seconds))))?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

async fn snapshots(map: &str, keys: u64) -> Result<()> {
    let mut nodes = Nodes::start(map, |_| &ONLY_REQUESTED_SNAPSHOTS).await?;
    let filled = nodes.fill(keys).await?;
    let state_bytes = nodes.servers.resident_bytes(0)?;
    println!("{map}: {keys} keys, {} MiB in memory", state_bytes >> 20);

    // The later snapshots show whether the allocator reuses the memory that it keeps.
    let follower = usize::from(filled.leader == Some(id(0)));
    for takers in [&NODES[..], &[follower], &[follower]] {
        let work = nodes.write_during_snapshots(takers, keys);
        nodes.measure("snapshot", takers, state_bytes, work).await?;
        if map == COPIED {
            return Ok(());
        }
    }

    // Unlike a restarted follower, a paused one still has the memory that its allocator has kept.
    let missed_after = nodes.settle().await?.applied;
    nodes.signal(follower, Signal::STOP)?;
    sleep(Duration::from_secs(10)).await;
    try_join_all((0..5000).map(|number| nodes.write(number % keys, Duration::ZERO))).await?;
    try_join_all([1 - follower, 2].map(|node| nodes.client().snapshot(id(node), WAIT_MAX))).await?;
    nodes.signal(follower, Signal::CONT)?;
    nodes.measure("catch-up", &[follower], state_bytes, nodes.settle()).await?;
    let received = nodes.client().status(id(follower)).await?.snapshot;
    ensure!(received.is_some_and(|it| it.index > missed_after), "the follower got no snapshot");

    nodes.servers.kill(follower)?;
    nodes.servers.restart(follower)?;
    nodes.measure("restart", &[follower], state_bytes, nodes.settle()).await
}

async fn witness(keys: u64, rounds: u16) -> Result<()> {
    const WITNESS: usize = 2;
    let full = Nodes::start(PERSISTENT, |_| &[]).await?;
    let role = |node| if node == WITNESS { &["--witness"][..] } else { &[] };
    let mixed = Nodes::start(PERSISTENT, role).await?;
    let mut rates = [Vec::new(), Vec::new()];
    for nodes in [&mixed, &full] {
        nodes.fill(keys).await?;
    }
    for _ in 0..rounds {
        for (nodes, rates) in [&mixed, &full].into_iter().zip(&mut rates) {
            let put = move |client: Client<Accounts>, number| async move {
                let key = number * 1_000_003 % keys;
                Ok(client.propose(&(key..key + 1, Duration::ZERO)).await?)
            };
            let clients = [nodes.client().clone()];
            let tally = Load::timed(256, Duration::from_secs(5)).over(&clients, put).await;
            rates.push(tally.without_failures()?.rate()?);
            nodes.settle().await?;
        }
    }
    let [state, witness] = [0, WITNESS].map(|node| mixed.servers.resident_bytes(node));
    println!(
        "{keys} keys: a full node has {} MiB, the witness {} MiB",
        state? >> 20,
        witness? >> 20
    );
    let [mixed, full] = &rates;
    println!(
        "{:.0} puts per second with a witness, {:.0} with three full nodes: ratio {}",
        median(mixed),
        median(full),
        Ratio::paired(mixed, full)
    );
    Ok(())
}

async fn restart(name: &str, signal: Signal, load: Duration) -> Result<()> {
    let mut nodes = Nodes::start(PERSISTENT, |_| &[]).await?;
    let began = Instant::now();
    let writes = std::iter::from_fn(|| {
        (began.elapsed() < load).then(|| nodes.write(0, Duration::from_millis(1)))
    });
    let commands = stream::iter(writes).buffered(64).try_collect::<Vec<()>>().await?.len();
    nodes.write(1, Duration::ZERO).await?;
    NODES.into_iter().try_for_each(|node| nodes.signal(node, signal))?;
    for node in NODES {
        until(async || nodes.servers.resident_bytes(node).err()).await?;
        nodes.servers.kill(node)?;
    }
    let began = Instant::now();
    NODES.into_iter().try_for_each(|node| nodes.servers.restart(node))?;
    let client = nodes.client().clone();
    let keys = nodes.servers.watch(until(async || client.query(&()).await.ok())).await?;
    ensure!(keys == 2, "the last command is lost");
    println!("{commands} commands and {name}: the first answer after {:.1?}", began.elapsed());
    Ok(())
}

struct Nodes {
    servers: Servers,
    session: Session<Accounts>,
}

impl Nodes {
    async fn start(map: &str, flags: impl Fn(usize) -> &'static [&'static str]) -> Result<Nodes> {
        let addresses = free_addresses(3)?;
        let list = NODES.map(|node| format!("{}={}", id(node).0, addresses[node])).join(",");
        let mut servers = Servers::start(&std::env::current_exe()?, |command, node, data| {
            let _ = fs::create_dir(data); // The node reports a missing directory.
            command.env(MAP_VARIABLE, map).args(["node", "--auto", "--cluster", &list]);
            command.args(["--id", &id(node).0.to_string(), "--data"]).arg(data).args(flags(node));
        })?;
        let options = ConnectOptions::new(&list.parse::<Cluster>()?);
        let client = options.deadline(Duration::from_mins(2)).connect::<Accounts>();
        servers.watch(async { Ok(client.query(&()).await?) }).await?;
        Ok(Nodes { servers, session: client.session() })
    }

    fn client(&self) -> &Client<Accounts> {
        self.session.client()
    }

    fn signal(&self, node: usize, signal: Signal) -> Result<()> {
        let process = Pid::from_raw(self.servers.ids()[node].try_into()?);
        Ok(kill_process(process.context("the node has no process")?, signal)?)
    }

    async fn write(&self, number: u64, sleep: Duration) -> Result<()> {
        Ok(self.session.propose(&(number..number + 1, sleep)).await?)
    }

    /// Writes all keys, and settles.
    async fn fill(&self, keys: u64) -> Result<Status> {
        for first in (0..keys).step_by(10_000) {
            self.session.propose(&(first..keys.min(first + 10_000), Duration::ZERO)).await?;
        }
        self.settle().await
    }

    /// Waits until all nodes have applied the same entries, and returns the status of the first node.
    async fn settle(&self) -> Result<Status> {
        until(async || {
            let all = try_join_all(NODES.map(|node| self.client().status(id(node)))).await.ok()?;
            all.iter().all(|it| it.applied == all[0].last.index).then(|| all[0].clone())
        })
        .await
    }

    /// Overwrites scattered keys while `nodes` take a snapshot, and prints the longest write.
    async fn write_during_snapshots(&self, nodes: &[usize], keys: u64) -> Result<()> {
        let is_done = Cell::new(false);
        let snapshots = async {
            sleep(5 * POLL).await;
            let take = |node: &usize| self.client().snapshot(id(*node), WAIT_MAX);
            try_join_all(nodes.iter().map(take)).await?;
            is_done.set(true);
            anyhow::Ok(())
        };
        let writes = async {
            let mut longest = Duration::ZERO;
            for count in (0..).take_while(|_| !is_done.get()) {
                let began = Instant::now();
                self.write(count * 1_000_003 % keys, Duration::ZERO).await?;
                longest = longest.max(began.elapsed());
                sleep(Duration::from_millis(5)).await;
            }
            Ok(longest)
        };
        let ((), longest) = tokio::try_join!(snapshots, writes)?;
        println!("  longest write: {longest:.1?}");
        Ok(())
    }

    /// Runs `work`, and prints the most memory and disk space that one of `nodes` has used.
    async fn measure<T>(
        &self,
        name: &str,
        nodes: &[usize],
        state_bytes: u64,
        work: impl Future<Output = Result<T>>,
    ) -> Result<()> {
        let most = |bytes: &dyn Fn(usize) -> Result<u64>| {
            nodes.iter().try_fold(0.0, |most, node| anyhow::Ok((bytes(*node)? as f64).max(most)))
        };
        let resident = || most(&|node| self.servers.resident_bytes(node));
        let began = Instant::now();
        let mut work = std::pin::pin!(work);
        let mut memory = 0.0;
        let mut disk = 0.0;
        while timeout(POLL, &mut work).await.ok().transpose()?.is_none() {
            memory = resident()?.max(memory);
            disk = most(&|node| Ok(file_bytes(&self.servers.data(node))))?.max(disk);
        }
        let elapsed = began.elapsed();
        sleep(Duration::from_secs(2)).await;
        let image_bytes = self.settle().await?.snapshot_bytes;
        println!(
            "  {name}: {elapsed:.1?}; memory {:.2} states, and {:.2} after 2 s; disk {:.2} images of {} MiB",
            memory / state_bytes as f64,
            resident()? / state_bytes as f64,
            disk / image_bytes as f64,
            image_bytes >> 20,
        );
        Ok(())
    }
}

fn id(node: usize) -> NodeId {
    NodeId(node as u64 + 1)
}

async fn until<T>(attempt: impl AsyncFn() -> Option<T>) -> Result<T> {
    let began = Instant::now();
    loop {
        if let Some(result) = attempt().await {
            return Ok(result);
        }
        ensure!(began.elapsed() < WAIT_MAX, "the nodes have not finished in {WAIT_MAX:?}");
        sleep(POLL).await;
    }
}

/// Returns the size of all files below `path`. A file that the node has just deleted counts as empty.
fn file_bytes(path: &Path) -> u64 {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| file_bytes(&entry.path())).sum(),
        Err(_) => path.metadata().map_or(0, |file| file.len()),
    }
}
