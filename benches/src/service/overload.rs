//! The program `overload`: its command line. Each case runs in a process of its own, so that the memory of one
//! case does not count for the next.

mod case;
mod cluster;
mod http;
mod machine;
mod measure;

use std::io::{Write, stdout};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::{Parser, value_parser};
use futures::{StreamExt, stream};
use tokio::process::Command;

use self::case::{Case, Scenario, Way};
use super::process;

const AFTER_HELP: &str = "\
Columns:
  goodput  the machine's time for the requests that succeeded, as a share of the second half of the run
  doubt    the share of all requests that failed, but may have taken effect
  median   the time of a success, in the second half
  readyz   the probes of /readyz that passed, and all probes
  terms    how far the term has risen
  MiB      the memory of nodes and clients after 2, 3 and 4 quarters of the run. Needs Linux
  late     the longest delay of the load driver. Above 0.3 s, the computer is too busy to measure

In `batch` and `nightly`, the columns describe the cheap commands. There, --costs gives the time of the costly
commands, and --loads multiplies the rate of the cheap ones.

Examples:
  cargo run --release -p benches --features service --bin overload -- --jobs 4
  overload steady --ways session,http --costs 20 --loads 10";

/// Measures three nodes whose state machine is slower than the requests arrive.
///
/// The nodes have the default options, use TCP on loopback, and keep their data in TMPDIR. Their
/// machine sleeps for the cost of each request. Requests arrive at a fixed rate, whatever the answers.
#[derive(Parser)]
#[command(name = "overload", after_help = AFTER_HELP)]
struct Arguments {
    /// The scenarios to run. Default: all
    scenarios: Vec<Scenario>,
    /// How requests reach the cluster, separated by commas. Default: depends on the scenario
    #[arg(long, value_delimiter = ',')]
    ways: Vec<Way>,
    /// The milliseconds of one request, separated by commas. Default: depends on the scenario
    #[arg(long, value_delimiter = ',', value_parser = value_parser!(u32).range(1..=60_000))]
    costs: Vec<u32>,
    /// The rates as multiples of the capacity, separated by commas. Default: depends on the scenario
    #[arg(long, value_delimiter = ',', value_parser = parse_load)]
    loads: Vec<f64>,
    /// The length of each case. Default: 120 for `lease` and `skew`, 60 for `batch`, otherwise 40
    #[arg(long, value_parser = value_parser!(u64).range(20..=3600))]
    seconds: Option<u64>,
    /// The number of cases that run at the same time
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u16).range(1..))]
    jobs: u16,
    /// Runs only the case with this index, in this process
    #[arg(long, hide = true)]
    child: Option<usize>,
}

fn parse_load(text: &str) -> Result<f64> {
    let load = text.parse().ok().filter(|load| (0.01..=100.0).contains(load));
    load.context("expected a number from 0.01 to 100")
}

fn given_or<'a, T>(given: &'a [T], default: &'a [T]) -> &'a [T] {
    if given.is_empty() { default } else { given }
}

impl Arguments {
    fn cases(&self) -> Vec<Case> {
        let mut cases = Vec::new();
        for &scenario in given_or(&self.scenarios, clap::ValueEnum::value_variants()) {
            let defaults = scenario.defaults();
            let length = Duration::from_secs(self.seconds.unwrap_or(defaults.seconds));
            for &way in given_or(&self.ways, defaults.ways) {
                for &cost_millis in given_or(&self.costs, defaults.costs_millis) {
                    let case = |&load| Case { scenario, way, cost_millis, load, length };
                    cases.extend(given_or(&self.loads, defaults.loads).iter().map(case));
                }
            }
        }
        cases
    }
}

/// Runs the program `overload` with the arguments of this process.
///
/// # Errors
/// A case could not be measured. A low goodput is a result, and no error.
pub fn overload() -> Result<()> {
    let arguments = Arguments::parse();
    let cases = arguments.cases();
    if let Some(index) = arguments.child {
        let case = *cases.get(index).context("there is no such case")?;
        process::allow_open_files()?;
        let figures = process::block_on(measure::run(case)).context(case)?;
        return Ok(writeln!(stdout(), "{case} {figures}")?);
    }
    writeln!(stdout(), "{} {}", case::HEADER, measure::HEADER)?;
    process::block_on(async {
        let mut lines = stream::iter(0..cases.len()).map(run_child).buffered(arguments.jobs.into());
        while let Some(line) = lines.next().await {
            stdout().write_all(&line?)?;
        }
        Ok(())
    })
}

async fn run_child(index: usize) -> Result<Vec<u8>> {
    // The parent owns the folder, because a killed child cannot remove its files.
    let dir = tempfile::tempdir()?;
    let mut child = Command::new(std::env::current_exe()?);
    child.args(["--child", &index.to_string()]).args(std::env::args_os().skip(1));
    child.env("TMPDIR", dir.path()).stdout(Stdio::piped()).kill_on_drop(true);
    let output = child.spawn()?.wait_with_output().await?;
    ensure!(output.status.success(), "a case has failed ({})", output.status);
    Ok(output.stdout)
}
