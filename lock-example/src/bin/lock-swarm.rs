//! The program `lock-swarm`: runs clusters of the store in the simulator, with clients that take
//! locks and with injected faults.

use std::process::ExitCode;

use kv_example::store::Store;
use lock_example::swarm::Locks;

fn main() -> ExitCode {
    let command = "cargo run --release -p lock-example --features swarm --bin lock-swarm --";
    raft_sim::cli::run(command, Store::default, Locks::default)
}
