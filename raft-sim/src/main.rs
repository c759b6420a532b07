//! The simulator's command line for its own state machine: versioned registers, with all faults.
//! `raft-sim hosts` simulates hosts with several groups instead.

use std::process::ExitCode;

use raft_sim::registers::{ReadsAndWrites, Registers};

fn main() -> ExitCode {
    if std::env::args_os().nth(1).is_some_and(|it| it == "hosts") {
        return raft_sim::cli::run_hosts();
    }
    let command = "cargo run --release -p raft-sim --";
    raft_sim::cli::run(command, Registers::default, ReadsAndWrites::default)
}
