//! The program `growth`: its command line.

mod groups;
mod overload;

use std::io::Write;
use std::time::Duration;

use anyhow::Result;
use clap::{Parser, ValueEnum, value_parser};

use super::hosts::HostNode;
use super::process;

const EXAMPLES: &str = "\
Examples:
  cargo run --release -p benches --features service --bin growth
  growth groups --groups 1,100";

/// Shows how the costs of hosts grow with their groups and their load.
///
/// Ranges in parentheses are 95 % confidence intervals. Servers keep their data in TMPDIR. Use an
/// idle machine.
#[derive(Parser)]
#[command(name = "growth", after_help = EXAMPLES)]
struct Arguments {
    /// The parts to run. Default: all
    parts: Vec<Part>,
    /// The number of pairs of measurements in `overload`
    #[arg(long, default_value_t = 10, value_parser = value_parser!(u16).range(1..))]
    rounds: u16,
    /// The numbers of groups in `groups`, separated by commas. 100,000 need 6 GB of memory
    #[arg(long, default_value = "1,100,10000,100000", value_delimiter = ',')]
    #[arg(value_parser = value_parser!(u32).range(1..))]
    groups: Vec<u32>,
    /// The length of a measurement in `overload` and `return`, and of the pause in `groups`
    #[arg(long, default_value = "5", value_parser = process::parse_seconds)]
    seconds: Duration,
}

#[derive(Copy, Clone, ValueEnum)]
enum Part {
    /// Three hosts create groups and stay idle. Then one is killed, and restarts. Needs Linux
    Groups,
    /// The size of a host's log under steady writes, with one stuck and many idle groups
    SharedLog,
    /// The answers of three hosts with 10,000 groups, if twice as many writes arrive as they can take
    Overload,
    /// The answers of hosts with 50,000 groups under full load, while a killed host returns
    Return,
}

/// Runs the program `growth` with the arguments of this process.
///
/// # Errors
/// A measurement has failed.
pub fn growth() -> Result<()> {
    // The program starts itself as a server.
    if std::env::args_os().nth(1).is_some_and(|command| command == "host-node") {
        return HostNode::parse_from(std::env::args_os().skip(1)).run();
    }
    let Arguments { parts, rounds, groups, seconds } = Arguments::parse();
    let parts = if parts.is_empty() { Part::value_variants() } else { &parts };
    for part in parts {
        let table = process::block_on(async {
            match part {
                Part::Groups => groups::life(&groups, seconds).await,
                Part::SharedLog => groups::shared_log().await,
                Part::Overload => overload::twice_the_rate(rounds, seconds).await,
                Part::Return => overload::returning_host(seconds).await,
            }
        })?;
        writeln!(std::io::stdout(), "{table}")?;
    }
    Ok(())
}
