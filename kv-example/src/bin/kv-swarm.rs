//! The program `kv-swarm`: runs simulated clusters of the store and injects faults.

use std::process::ExitCode;

use kv_example::swarm::{self, Clients};

fn main() -> ExitCode {
    let command = "cargo run --release -p kv-example --features swarm --bin kv-swarm --";
    raft_sim::cli::run(command, swarm::store, Clients::default)
}
