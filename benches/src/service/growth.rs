//! The program `growth`: its command line.

mod groups;
mod library;
mod overhead;
mod overload;
mod store;

use std::io::Write;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use clap::{Parser, ValueEnum, value_parser};

use super::hosts::HostNode;
use super::{kv, process};

const EXAMPLES: &str = "\
Examples:
  cargo build --release -p kv-example
  cargo run --release -p benches --features service --bin growth
  growth log sessions
  growth keys --keys 5000000";

/// Shows how the costs of this library grow with the size of the work.
///
/// Each part compares larger cases with its smallest case, within one run. Ranges in parentheses
/// are 95 % confidence intervals. Servers keep their data in TMPDIR. Use an idle machine.
#[derive(Parser)]
#[command(name = "growth", after_help = EXAMPLES)]
struct Arguments {
    /// The parts to run. Default: all
    parts: Vec<Part>,
    /// The longest log in `log`, as a power of ten. 7 needs a few GB of memory
    #[arg(long, default_value_t = 7, value_parser = value_parser!(u32).range(5..=8))]
    log_exponent: u32,
    /// The number of pairs of measurements in `log`, `sessions`, `tls`, `pages` and `overload`
    #[arg(long, default_value_t = 10, value_parser = value_parser!(u16).range(1..))]
    rounds: u16,
    /// The numbers of clients in `connections`, separated by commas
    #[arg(long, default_value = "100,1000,10000", value_delimiter = ',')]
    #[arg(value_parser = value_parser!(u16).range(1..))]
    clients: Vec<u16>,
    /// The number of keys in `keys`
    #[arg(long, default_value_t = 500_000, value_parser = value_parser!(u64).range(100..))]
    keys: u64,
    /// The numbers of groups in `groups`, separated by commas. 100,000 need 6 GB of memory
    #[arg(long, default_value = "1,100,10000,100000", value_delimiter = ',')]
    #[arg(value_parser = value_parser!(u32).range(1..))]
    groups: Vec<u32>,
    /// The length of a measurement in `connections`, `large-values`, `handshakes` and `overload`,
    /// and of the pause in `keys` and `groups`
    #[arg(long, default_value = "5", value_parser = process::parse_seconds)]
    seconds: Duration,
    /// The program kv-example. Default: the one beside this program
    #[arg(long, value_name = "PATH")]
    kv_example: Option<PathBuf>,
}

#[derive(Copy, Clone, ValueEnum)]
enum Part {
    /// The CPU time of an entry as the log grows from 10,000 entries, without compaction
    Log,
    /// The CPU time of an entry with 1, 1,000 and 100,000 sessions in use
    Sessions,
    /// Puts per second on three processes, with one connection for each client
    Connections,
    /// The latency of small puts, alone and beside four writers of 1 MB values
    LargeValues,
    /// The time to pass one lock through 10, 100 and 1,000 waiting clients
    Lock,
    /// Memory, stalls and elections while keys are loaded and 98 % of them are deleted. Needs Linux
    Keys,
    /// Puts and linearizable gets per second of 64 clients, with and without TLS
    Tls,
    /// Latency and memory while 10,000 TLS handshakes arrive and never finish. Needs Linux
    Handshakes,
    /// Puts per second of 64 clients, with and without 20 streams of the leader's live page
    Pages,
    /// Three hosts create groups and stay idle. Then one is killed, and restarts. Needs Linux
    Groups,
    /// The size of a host's log under steady writes, with one stuck and many idle groups
    SharedLog,
    /// The answers of three hosts with 10,000 groups, if twice as many writes arrive as they can take
    Overload,
    /// The answers of hosts with 50,000 groups under full load, while a killed host returns
    Return,
}

impl Part {
    fn runs_kv_example(self) -> bool {
        let runs_hosts =
            matches!(self, Part::Groups | Part::SharedLog | Part::Overload | Part::Return);
        !runs_hosts && !matches!(self, Part::Log | Part::Sessions)
    }
}

/// Runs the program `growth` with the arguments of this process.
///
/// # Errors
/// `kv-example` is missing, or a measurement has failed.
pub fn growth() -> Result<()> {
    // The program starts itself as a server.
    if std::env::args_os().nth(1).is_some_and(|command| command == "host-node") {
        return HostNode::parse_from(std::env::args_os().skip(1)).run();
    }
    let Arguments { parts, log_exponent, rounds, clients, keys, groups, seconds, kv_example } =
        Arguments::parse();
    let parts = if parts.is_empty() { Part::value_variants() } else { &parts };
    let program = || kv::program(kv_example.as_deref());
    if parts.iter().any(|part| part.runs_kv_example()) {
        program()?;
    }
    for part in parts {
        let table = process::block_on(async {
            match part {
                Part::Log => library::log(log_exponent, rounds).await,
                Part::Sessions => library::sessions(rounds).await,
                Part::Connections => store::connections(&program()?, &clients, seconds).await,
                Part::LargeValues => store::large_values(&program()?, seconds).await,
                Part::Lock => store::lock(&program()?).await,
                Part::Tls => overhead::tls(&program()?, rounds).await,
                Part::Handshakes => overhead::handshakes(&program()?, seconds).await,
                Part::Pages => overhead::pages(&program()?, rounds).await,
                Part::Groups => groups::life(&groups, seconds).await,
                Part::SharedLog => groups::shared_log().await,
                Part::Overload => overload::twice_the_rate(rounds, seconds).await,
                Part::Return => overload::returning_host(seconds).await,
                Part::Keys => store::keys(&program()?, keys, seconds).await,
            }
        })?;
        writeln!(std::io::stdout(), "{table}")?;
    }
    Ok(())
}
