//! A state that is larger than the memory, in a database of its own. `blobs.rs` is the state machine.
//! The tests need the feature `testing`.
//!
//! ```sh
//! cargo run --release -p raft-rsm --example own_database -- DIR fill 10000    # adds 10 GB
//! cargo run --release -p raft-rsm --example own_database -- DIR restart
//! cargo run --release -p raft-rsm --example own_database -- DIR snapshot
//! ```
//!
//! Each command starts a cluster of one node, and ends without a shutdown, like a crash.

mod blobs;
#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;

use std::error::Error;
use std::path::Path;
use std::process::ExitCode;
use std::time::Instant;

use futures::StreamExt;
use futures::future::try_join_all;
use raft_rsm::{NodeId, Raft, ServeOptions, block_on, with_causes};

use crate::blobs::Blobs;

const USAGE: &str = "usage: own_database DIR (fill MEGABYTES | restart | snapshot)";
const BLOBS_PER_MEGABYTE: usize = 16;

fn main() -> ExitCode {
    let args: Vec<_> = std::env::args_os().skip(1).collect();
    let args: Option<Vec<&str>> = args.iter().map(|arg| arg.to_str()).collect();
    if let Err(error) = block_on(run(&args.unwrap_or_default())) {
        eprintln!("error: {}", with_causes(&*error));
        return ExitCode::from(2);
    }
    // Only Linux has this file.
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    if let Some(peak) = status.lines().find_map(|line| line.strip_prefix("VmHWM:")) {
        println!("peak memory: {}", peak.trim());
    }
    ExitCode::SUCCESS
}

async fn run(args: &[&str]) -> Result<(), Box<dyn Error>> {
    match args {
        [dir, "fill", megabytes] => {
            let megabytes: u64 = megabytes.parse().map_err(|_| USAGE)?;
            let raft = start(dir.as_ref()).await?;
            let blob = "x".repeat(1_000_000 / BLOBS_PER_MEGABYTE);
            for done in 1..=megabytes {
                try_join_all((0..BLOBS_PER_MEGABYTE).map(|_| raft.propose(blob.clone()))).await?;
                if done % 500 == 0 || done == megabytes {
                    println!("added {done} of {megabytes} MB");
                }
            }
        }
        [dir, "restart"] => drop(start(dir.as_ref()).await?),
        [dir, "snapshot"] => {
            let raft = start(dir.as_ref()).await?;
            let began = Instant::now();
            let last = raft.snapshot().await?;
            println!("wrote a snapshot up to entry {} in {:.1?}", last.index, began.elapsed());
        }
        _ => return Err(USAGE.into()),
    }
    Ok(())
}

/// Starts the node, and waits until it answers a linearizable query.
async fn start(dir: &Path) -> Result<Raft<Blobs>, Box<dyn Error>> {
    let began = Instant::now();
    let machine = Blobs::default();
    let data = dir.join("raft");
    if dir.join("blobs.redb").exists() {
        // Release 0.1.1 keeps the database beside the data directory.
        std::fs::create_dir_all(data.join("state"))?;
        std::fs::rename(dir.join("blobs.redb"), data.join("state/blobs.redb"))?;
    }
    std::fs::create_dir_all(&data)
        .map_err(|error| format!("cannot create {}: {error}", data.display()))?;
    let raft =
        ServeOptions::auto(&"1=127.0.0.1:0".parse()?, NodeId(1), data).serve(machine).await?;
    raft.status_changes().any(async |status| status.leader.is_some()).await;
    let (count, _) = match raft.query(0).await {
        Err(_) if !raft.status().running => return Err(raft.stopped().await.into()),
        answer => answer?,
    };
    println!("started with {count} blobs in {:.1?}", began.elapsed());
    Ok(raft)
}
