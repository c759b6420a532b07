//! The program `compare`: its command line, and the order of its measurements.

mod case;
mod child;
mod measure;
mod report;

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::{Parser, ValueEnum, value_parser};

use self::case::{Case, Contestant, Scenario, name};
use self::report::Series;
use super::{kv, process};

const EXAMPLES: &str = "\
Examples:
  cargo build --release -p kv-example
  cargo run --release -p benches --features peers --bin compare
  compare runtime --only this,openraft-0.9 --clients 1,64 --rounds 15
  TMPDIR=/mnt/ssd compare durable --etcd ./etcd --json";

/// Compares this library with other implementations of consensus.
///
/// In each round, the contestants run one after the other, each in a new process. Their order
/// rotates. Every run ends with a check of the nodes' states. Use an idle machine.
///
/// A ratio above 1 always favours this library. It is the geometric mean of the ratios of the
/// rounds, with a 95 % confidence interval. The verdict is "ahead" if the interval lies above 1,
/// "behind" if it lies below 1, and "level" otherwise. More rounds narrow the interval.
///
/// Servers keep their data in TMPDIR, which should be on a disk and not in memory.
#[derive(Parser)]
#[command(name = "compare", after_help = EXAMPLES)]
struct Arguments {
    /// The scenarios to run. Default: all
    scenarios: Vec<Scenario>,
    /// How often each contestant is measured. An interval needs at least 2 rounds
    #[arg(long, default_value_t = 5, value_parser = value_parser!(u16).range(1..))]
    rounds: u16,
    /// The length of one measurement of throughput. `durable` measures twice as long
    #[arg(long, default_value = "0.5", value_parser = process::parse_seconds)]
    seconds: Duration,
    /// The contestants, separated by commas. Ratios need `this`. Default: all
    #[arg(long, value_delimiter = ',', value_name = "CONTESTANTS")]
    only: Vec<Contestant>,
    /// Other numbers of clients for `runtime` and `durable`, separated by commas
    #[arg(long, value_delimiter = ',', value_parser = value_parser!(u16).range(1..))]
    clients: Vec<u16>,
    /// Print one JSON object for each row, with the results of all rounds
    #[arg(long)]
    json: bool,
    /// The program etcd. Default: the one on the PATH, if any
    #[arg(long, value_name = "PATH")]
    etcd: Option<PathBuf>,
    /// The program kv-example. Default: the one beside this program
    #[arg(long, value_name = "PATH")]
    kv_example: Option<PathBuf>,
}

/// Runs the program `compare` with the arguments of this process.
///
/// # Errors
/// A required program is missing, or a measurement has failed.
pub fn compare() -> Result<()> {
    if std::env::args_os().nth(1).is_some_and(|first| first == "measure") {
        let figures = measure::Measurement::parse_from(std::env::args_os().skip(1)).run()?;
        return Ok(writeln!(std::io::stdout(), "{}", serde_json::to_string(&figures)?)?);
    }
    process::block_on(Arguments::parse().run())
}

impl Arguments {
    async fn run(self) -> Result<()> {
        let mut failures = 0;
        for (scenario, contestants) in self.plan()? {
            for case in scenario.cases(&self.clients) {
                let series = self.in_turn(case, &contestants).await?;
                failures += contestants.len() - series.len();
                if !series.is_empty() {
                    write!(std::io::stdout(), "{}", report::format(case, &series, self.json))?;
                }
            }
        }
        ensure!(failures == 0, "failed measurements: {failures}; the report leaves them out");
        Ok(())
    }

    /// Returns the contestants of each scenario. Fails before the first measurement if a program is
    /// missing.
    fn plan(&self) -> Result<Vec<(Scenario, Vec<Contestant>)>> {
        let mut plan = Vec::new();
        let all = Scenario::value_variants();
        for &scenario in if self.scenarios.is_empty() { all } else { &self.scenarios } {
            let mut contestants = Vec::new();
            for &contestant in scenario.contestants() {
                if self.only.is_empty() || self.only.contains(&contestant) {
                    match self.obstacle(scenario, contestant)? {
                        Some(why) => {
                            eprintln!("skipped: {} in {}: {why}", name(contestant), name(scenario));
                        }
                        None => contestants.push(contestant),
                    }
                }
            }
            if !contestants.is_empty() {
                plan.push((scenario, contestants));
            }
        }
        ensure!(!plan.is_empty(), "none of these contestants can run these scenarios; see --help");
        Ok(plan)
    }

    fn obstacle(&self, scenario: Scenario, contestant: Contestant) -> Result<Option<&str>> {
        if !contestant.is_ours() && !cfg!(feature = "peers") {
            return Ok(Some("this program was built without `--features peers`"));
        }
        if scenario == Scenario::Instructions && version(Path::new("valgrind")).is_none() {
            return Ok(Some("valgrind is not installed"));
        }
        if let (Some(etcd), Contestant::Etcd) = (self.server(scenario, contestant)?, contestant) {
            let Some(version) = version(&etcd) else {
                ensure!(self.etcd.is_none(), "cannot run `{} --version`", etcd.display());
                return Ok(Some("etcd is not on the PATH; name it with --etcd"));
            };
            eprintln!("{version}");
        }
        Ok(None)
    }

    fn server(&self, scenario: Scenario, contestant: Contestant) -> Result<Option<PathBuf>> {
        if contestant == Contestant::Etcd {
            return Ok(Some(self.etcd.clone().unwrap_or_else(|| "etcd".into())));
        }
        (scenario == Scenario::Durable).then(|| kv::program(self.kv_example.as_deref())).transpose()
    }

    /// Measures the contestants one after the other. A contestant that fails once gets no results,
    /// and the others continue.
    async fn in_turn(&self, case: Case, contestants: &[Contestant]) -> Result<Vec<Series>> {
        let rounds = if case.scenario == Scenario::Instructions { 1 } else { self.rounds.into() };
        let mut all: Vec<_> =
            contestants.iter().map(|&contestant| Series { contestant, rounds: vec![] }).collect();
        for round in 0..rounds {
            eprintln!("{case}: round {} of {rounds}", round + 1);
            for turn in round..round + contestants.len() {
                let series = &mut all[turn % contestants.len()];
                if series.rounds.len() < round {
                    continue;
                }
                let server = self.server(case.scenario, series.contestant)?;
                match child::measure(case, series.contestant, self.seconds, server).await {
                    Ok(figures) => series.rounds.push(figures),
                    Err(error) => eprintln!("failed: {}: {error:#}", name(series.contestant)),
                }
            }
        }
        all.retain(|series| series.rounds.len() == rounds);
        Ok(all)
    }
}

fn version(program: &Path) -> Option<String> {
    let output = Command::new(program).arg("--version").output().ok()?;
    String::from_utf8_lossy(&output.stdout).lines().next().map(str::to_owned)
}
