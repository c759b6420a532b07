//! Two releases of a job queue. Nodes of both releases run in one cluster while it is upgraded.
//! `docs/upgrades.md` explains the differences between `v1.rs` and `v2.rs`. The tests need the feature `testing`.

mod v1;
mod v2;

use std::error::Error;
use std::process::ExitCode;

use raft_rsm::{Begin, Cluster, NodeId, ServeOptions, StateMachine, block_on, with_causes};

const USAGE: &str = "wrong arguments; usage: upgrade RELEASE ID CLUSTER DIR BEGIN
RELEASE is 1 or 2, CLUSTER is ID=HOST:PORT,ID=HOST:PORT,..., and BEGIN is anew or again";

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let Err(error) = run(&args) else { return ExitCode::SUCCESS };
    eprintln!("error: {}", with_causes(&*error));
    ExitCode::FAILURE
}

fn run(args: &[String]) -> Result<(), Box<dyn Error>> {
    let [release, place @ ..] = args else { return Err(USAGE.into()) };
    match release.as_str() {
        "1" => node(place, v1::Queue::default()),
        "2" => node(place, v2::Queue::default()),
        _ => Err(USAGE.into()),
    }
}

/// Runs a node until it is killed or must stop.
fn node(place: &[String], machine: impl StateMachine) -> Result<(), Box<dyn Error>> {
    let [id, cluster, dir, begin] = place else { return Err(USAGE.into()) };
    let begin = match begin.as_str() {
        "anew" => Begin::Anew,
        "again" => Begin::Again,
        _ => return Err(USAGE.into()),
    };
    let (id, cluster): (u64, Cluster) = (id.parse()?, cluster.parse()?);
    let raft = block_on(ServeOptions::new(&cluster, NodeId(id), dir, begin).serve(machine))?;
    println!("ready: node {id}");
    Err(block_on(raft.stopped()).into())
}

#[cfg(test)]
mod tests;
