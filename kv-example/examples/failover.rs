//! Measures how long clients wait when the leader is killed, and when it transfers leadership.
//!
//! ```sh
//! cargo run --release -p kv-example --example failover            # 20 of each
//! cargo run --release -p kv-example --example failover -- 100
//! ```
//!
//! Three nodes run in their own processes, with a key and default settings, on the loopback interface
//! and in a temporary directory. One client writes without a pause. Each time that the leader is killed by
//! `kill -9` or transfers leadership, the program measures the longest time between two
//! acknowledged writes. This pause includes the normal time of a write.

use std::error::Error;
use std::ffi::OsString;
use std::process::ExitCode;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use kv_example::clerk::{Clerk, PutError};
use kv_example::connect::with_deadline;
use kv_example::demo::Processes;
use kv_example::store::{Store, Version};
use raft_rsm::raft_core::{NodeId, Role};
use raft_rsm::{Client, Status};

const NODES: u64 = 3;
const ROUNDS: usize = 20;
/// The time limit of each request and of each wait. Both normally take much less.
const TIME_LIMIT: Duration = Duration::from_secs(30);
/// How long to measure before and after each kill or transfer.
const AROUND: Duration = Duration::from_millis(300);

type Outcome<T> = Result<T, Box<dyn Error + Send + Sync>>;

#[tokio::main]
async fn main() -> ExitCode {
    let arguments: Vec<OsString> = std::env::args_os().collect();
    // The nodes run this same program, so that no other binary has to be found.
    if arguments.get(1).is_some_and(|first| first == "node") {
        return kv_example::cli::run(arguments).await;
    }
    match measure(&arguments[1..]).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("failover: {error}");
            ExitCode::from(2)
        }
    }
}

async fn measure(arguments: &[OsString]) -> Outcome<()> {
    let rounds = match arguments {
        [] => ROUNDS,
        [rounds] => rounds.to_string_lossy().parse()?,
        _ => return Err("usage: failover [ROUNDS]".into()),
    };
    let mut nodes = Processes::start("node")?;
    let client = nodes.connect_options().options(|own| *own = with_deadline(TIME_LIMIT)).connect();
    let acknowledged = Acknowledged::default();
    tokio::spawn(write(client.clone(), acknowledged.clone()));

    let mut kills = Vec::new();
    for _ in 0..rounds {
        let leader = settled(&client).await?;
        let begin = Instant::now();
        tokio::time::sleep(AROUND).await;
        nodes.kill(leader)?;
        kills.push(acknowledged.longest_pause(begin).await?);
        nodes.start_node(leader)?;
    }
    print("kill -9 of the leader", kills);

    let mut transfers = Vec::new();
    for _ in 0..rounds {
        settled(&client).await?;
        let begin = Instant::now();
        tokio::time::sleep(AROUND).await;
        client.transfer_leadership(None).await?;
        transfers.push(acknowledged.longest_pause(begin).await?);
    }
    print("transfer of the lead", transfers);
    Ok(())
}

/// Writes one value after another until a write fails. After a failure, the measurement reports
/// that no more writes are acknowledged.
async fn write(client: Client<Store>, acknowledged: Acknowledged) {
    let clerk = Clerk::new(client);
    let mut version = Version::ABSENT;
    loop {
        match clerk.put("key", Bytes::from_static(b"value"), version).await {
            Ok(written) => version = written,
            Err(PutError::Maybe) => match clerk.get("key").await {
                Ok(found) => version = found.map_or(Version::ABSENT, |found| found.version),
                Err(error) => return eprintln!("failover: a read failed: {error}"),
            },
            Err(error) => {
                eprintln!("failover: a write failed: {error}");
                return;
            }
        }
        acknowledged.times().push(Instant::now());
    }
}

/// The times at which writes were acknowledged.
#[derive(Clone, Default)]
struct Acknowledged(Arc<Mutex<Vec<Instant>>>);

impl Acknowledged {
    fn times(&self) -> MutexGuard<'_, Vec<Instant>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until writes are acknowledged again after the kill or transfer. Returns the longest
    /// time between two acknowledgements since `begin`.
    async fn longest_pause(&self, begin: Instant) -> Outcome<Duration> {
        let event = Instant::now();
        loop {
            tokio::time::sleep(AROUND).await;
            let mut times = self.times();
            times.retain(|at| *at >= begin);
            let is_back = times.last().is_some_and(|last| *last > event + AROUND / 2);
            if is_back {
                let pauses = times.windows(2).map(|pair| pair[1] - pair[0]);
                return pauses.max().ok_or_else(|| "no write was acknowledged".into());
            }
            if event.elapsed() > TIME_LIMIT {
                return Err("no writes are acknowledged after the event".into());
            }
        }
    }
}

/// Waits until all nodes have almost caught up with the leader, and returns the leader.
async fn settled(client: &Client<Store>) -> Outcome<NodeId> {
    let begin = Instant::now();
    while begin.elapsed() < TIME_LIMIT {
        let mut statuses: Vec<Status> = Vec::new();
        for id in 1..=NODES {
            statuses.extend(client.status(NodeId(id)).await);
        }
        let leader = statuses.iter().find(|status| status.role == Role::Leader);
        if let Some(leader) = leader {
            let near =
                |s: &Status| s.leader == Some(leader.id) && s.applied.0 + 64 >= leader.applied.0;
            if statuses.len() as u64 == NODES && statuses.iter().all(near) {
                return Ok(leader.id);
            }
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    Err("the nodes do not catch up with the leader".into())
}

fn print(event: &str, mut pauses: Vec<Duration>) {
    pauses.sort_unstable();
    let rank = |percent: usize| pauses.get((pauses.len() * percent).div_ceil(100).max(1) - 1);
    let millis = |pause: Option<&Duration>| pause.map_or(0.0, |pause| pause.as_secs_f64() * 1e3);
    println!(
        "{event}: {} times; the longest pause in ms: min {:.1}, median {:.1}, p90 {:.1}, p99 {:.1}, max {:.1}",
        pauses.len(),
        millis(pauses.first()),
        millis(rank(50)),
        millis(rank(90)),
        millis(rank(99)),
        millis(pauses.last()),
    );
}
