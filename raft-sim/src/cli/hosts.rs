//! The command `raft-sim hosts`.

use std::num::NonZeroUsize;
use std::ops::Range;
use std::process::ExitCode;
use std::time::Instant;

use clap::Parser;

use super::arguments::parse_range;
use super::{VIOLATED, show};
use crate::hosts::{Setup, run_groups, sweep};

/// Simulates hosts with several groups and all faults, while operators create, move and destroy the groups.
#[derive(Parser)]
#[command(
    bin_name = "raft-sim hosts",
    after_help = "Exit codes: 0 no violation, 1 a violation, 2 invalid arguments."
)]
struct Arguments {
    /// Run all seeds from FROM up to, but not including, TO
    #[arg(long, value_name = "FROM..TO", value_parser = parse_range)]
    seeds: Range<u64>,

    /// Print the faults, the operations and the events of each replica, on one thread
    #[arg(long, conflicts_with = "jobs")]
    trace: bool,

    /// Number of threads [default: number of cores]
    #[arg(long, value_name = "N")]
    jobs: Option<NonZeroUsize>,
}

/// Runs the command, whose name is the first argument of the program.
pub fn run_hosts() -> ExitCode {
    let Arguments { seeds, trace, jobs } = Arguments::parse_from(std::env::args_os().skip(1));
    // A panic is reported as a violation.
    std::panic::set_hook(Box::new(|_| ()));
    let (began, count) = (Instant::now(), seeds.end - seeds.start);
    let jobs = jobs.or(trace.then_some(NonZeroUsize::MIN));
    let run = |seed| run_groups(Setup { traces: trace, ..Setup::draw(seed) }, |_| ());
    let (counts, failed) = sweep(seeds, jobs, &run, &show::line);
    counts.iter().for_each(|(kind, count)| show::line(&format!("{count:>12}  {kind}")));
    show::line(&format!(
        "{count} seeds in {:.1?}, {} with a violation",
        began.elapsed(),
        failed.len()
    ));
    let Some(seed) = failed.first() else { return ExitCode::SUCCESS };
    show::line(&format!("replay: raft-sim hosts --seeds {seed}..{} --trace", seed + 1));
    ExitCode::from(VIOLATED)
}
