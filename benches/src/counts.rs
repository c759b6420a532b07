//! Makes a fixed number of durable writes, so that callgrind can count their cost: see `.ci/counts`.
//!
//! Three nodes or hosts and their client share one thread, with real sockets and files. The clock moves only
//! when all tasks wait. So the timers do the same work on a loaded machine, or under valgrind.

mod parts;

use std::hint::black_box;
use std::net::TcpListener;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures::future::{Either, select, try_join_all};
use raft_rsm::host::{GroupId, HostOptions};
use raft_rsm::storage::fs::StdFileSystem;
use raft_rsm::{Begin, Client, Cluster, ClusterId, ConnectOptions, NodeId, ServeOptions};
use tokio::runtime::Handle;
use tokio::time::{interval, sleep};

use self::parts::{OneThread, Ports};
use crate::machine::Machine;

const IDS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
const CLUSTER: ClusterId = ClusterId(1);
const COMMAND_BYTES: usize = 256;

/// The maximum number of groups that are created concurrently.
const CREATIONS_MAX: usize = 256;

/// How long to wait before the first write, so that each group's leadership moves to its preferred host and
/// the groups fall asleep.
const SETTLING: Duration = Duration::from_secs(10);

/// How many times the sockets are polled before the clock may advance. Work that is not done by then is
/// assumed to wait for a timer.
const POLLS_MAX: usize = 24;

struct Case {
    name: &'static str,
    /// The number of groups on three hosts. `None` for three single nodes.
    groups: Option<u64>,
    /// The number of writes that begin together. They go to the groups in turn.
    wave: usize,
    /// The time from one wave to the next, in milliseconds.
    period_millis: u64,
    /// The number of waves that are counted. The same number of waves runs before them as an uncounted
    /// warm-up.
    waves: usize,
}

const CASES: [Case; 6] = [
    Case { name: "nodes-lone", groups: None, wave: 1, period_millis: 1, waves: 1000 },
    Case { name: "nodes-busy", groups: None, wave: 64, period_millis: 1, waves: 100 },
    Case { name: "one-group", groups: Some(1), wave: 1, period_millis: 1, waves: 1000 },
    // Each group gets about eight writes per second in `loaded`, one per second in `spread`, and one every
    // five seconds in `sparse`.
    Case { name: "loaded", groups: Some(1024), wave: 64, period_millis: 8, waves: 64 },
    Case { name: "spread", groups: Some(1024), wave: 16, period_millis: 16, waves: 128 },
    Case { name: "sparse", groups: Some(1024), wave: 16, period_millis: 80, waves: 128 },
];

/// Runs the case given on the command line. Prints the number of counted writes, and the number of TCP frames
/// that the nodes or hosts sent during these writes.
///
/// # Errors
/// There is no such case, or the cluster fails.
pub fn run() -> Result<()> {
    let name = std::env::args().nth(1).unwrap_or_default();
    let names = CASES.map(|case| case.name).join("|");
    let case = CASES.iter().find(|case| case.name == name);
    let case = case.with_context(|| format!("usage: counts {names}"))?;
    let dir = tempfile::tempdir()?;
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_all().start_paused(true).build()?.block_on(measure(case, dir.path()))
}

async fn measure(case: &Case, dir: &Path) -> Result<()> {
    let ports = Ports::new(free_addresses()?)?;
    let clients = match case.groups {
        None => complete(start_nodes(&ports, dir)).await?,
        Some(groups) => complete(start_hosts(&ports, dir, groups)).await?,
    };
    complete(sleep(SETTLING)).await;
    write(case, &clients).await?;

    let frames_before = ports.frames();
    begin_counting();
    write(case, &clients).await?;
    end_counting();
    let frames = ports.frames() - frames_before;

    let mut applied = 0;
    for client in &clients {
        applied += complete(client.query(&())).await?.0;
    }
    let writes = (case.waves * case.wave) as u64;
    ensure!(applied == 2 * writes, "{applied} of {} writes were applied", 2 * writes);
    println!("{writes} {frames}");
    Ok(())
}

/// Marks the start of the counted work. `.ci/counts` tells callgrind to count from this function to
/// `end_counting`. The two bodies differ, so that the compiler does not merge the functions.
#[inline(never)]
fn begin_counting() {
    black_box(1);
}

#[inline(never)]
fn end_counting() {
    black_box(2);
}

async fn write(case: &Case, clients: &[Client<Machine>]) -> Result<()> {
    let command = Bytes::from(vec![1; COMMAND_BYTES]);
    let mut in_turn = clients.iter().cycle();
    let mut period = interval(Duration::from_millis(case.period_millis));
    for _ in 0..case.waves {
        period.tick().await;
        let wave = in_turn.by_ref().take(case.wave).map(|client| client.propose(&command));
        complete(try_join_all(wave)).await?;
    }
    Ok(())
}

/// Waits for `work`. Whenever the runtime is idle, tokio's paused clock jumps to the next timer, even if a
/// socket has unread data. So this function keeps the runtime busy, and lets the clock move only by a
/// millisecond at a time.
async fn complete<T>(work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    loop {
        let millisecond = pin!(async {
            for _ in 0..POLLS_MAX {
                tokio::task::yield_now().await;
            }
            sleep(Duration::from_millis(1)).await;
        });
        if let Either::Left((result, _)) = select(work.as_mut(), millisecond).await {
            return result;
        }
    }
}

fn free_addresses() -> Result<Cluster> {
    let mut listeners = Vec::new();
    let mut members = Vec::new();
    for id in IDS {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        members.push(format!("{id}={}", listener.local_addr()?));
        listeners.push(listener);
    }
    Ok(members.join(",").parse()?)
}

fn connect(ports: &Ports) -> ConnectOptions {
    ConnectOptions::new(&ports.cluster).tokio(Handle::current())
}

async fn start_nodes(ports: &Ports, dir: &Path) -> Result<Vec<Client<Machine>>> {
    for id in IDS {
        let options = ServeOptions::new(&ports.cluster, id, dir.join(id.to_string()), Begin::Anew);
        let options = options.runtime(OneThread::new(id)).own_transport(ports.clone());
        options.serve(Machine::new(true, false)).await?;
    }
    Ok(vec![connect(ports).connect()])
}

async fn start_hosts(ports: &Ports, dir: &Path, groups: u64) -> Result<Vec<Client<Machine>>> {
    for id in IDS {
        let dir = dir.join(id.to_string());
        std::fs::create_dir(&dir)?;
        let options = HostOptions::new(CLUSTER, &ports.cluster, id, dir);
        let options = options.machine(|_| Machine::new(true, false));
        options.serve_on(Arc::new(StdFileSystem), ports, OneThread::new(id)).await?;
    }
    let hosts = connect(ports).connect_hosts();
    let groups = Vec::from_iter((0..groups).map(GroupId));
    for some in groups.chunks(CREATIONS_MAX) {
        try_join_all(some.iter().map(|group| hosts.create::<Machine>(*group, &IDS))).await?;
    }
    Ok(groups.into_iter().map(|group| hosts.group(group)).collect())
}
