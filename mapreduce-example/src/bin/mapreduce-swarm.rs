//! The program `mapreduce-swarm`: simulates a replicated coordinator with workers and injects
//! faults.

use std::process::ExitCode;

use mapreduce_example::coordinator::Coordinator;
use mapreduce_example::swarm::Jobs;

fn main() -> ExitCode {
    let command =
        "cargo run --release -p mapreduce-example --features swarm --bin mapreduce-swarm --";
    raft_sim::cli::run(command, Coordinator::default, Jobs::default)
}
