//! Wraps running clusters in blocking functions, which criterion can call.

use std::sync::Arc;

use anyhow::Result;

use super::contestant::{Cluster, Settings};
use super::kv::Kv;
use super::load::{self, Load, PAYLOAD_BYTES};
use super::process::runtime;
use super::replicas::{Replicas, options, storages};

/// Starts one to three nodes with in-memory storage. The returned function runs a write load on them. Its
/// arguments are the number of clients, and the total number of commands to commit.
///
/// # Errors
/// A node cannot start, or no node becomes the leader.
pub fn in_one_process(nodes: u64) -> Result<impl Fn(usize, u64) -> Result<()>> {
    let runtime = runtime()?;
    let options = options(Settings::steady(PAYLOAD_BYTES))?;
    let replicas = Arc::new(runtime.block_on(Replicas::on(&storages(nodes), options))?);
    let leader = runtime.block_on(replicas.leader())?;
    Ok(move |clients, commands| {
        let load = Load::counted(clients, commands);
        runtime.block_on(load.write(&replicas, leader, PAYLOAD_BYTES)).map(drop)
    })
}

/// Starts this program three times, with the command line of a node of `kv-example`. The returned function
/// runs a write load on the nodes. Its arguments are the number of clients, and the total number of puts to
/// send. Dropping the function ends the processes.
///
/// # Errors
/// The nodes do not form a cluster.
pub fn in_three_processes() -> Result<impl Fn(usize, u64) -> Result<()>> {
    let runtime = runtime()?;
    let kv = runtime.block_on(Kv::start(&std::env::current_exe()?))?;
    let connections = runtime.block_on(kv.connect_and_fill())?;
    Ok(move |clients, puts| {
        let _keep_running = &kv;
        let tally = runtime.block_on(Load::counted(clients, puts).over(&connections, load::put));
        tally.without_failures().map(drop)
    })
}
