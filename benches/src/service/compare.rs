//! The program `compare`: its command line, and the order of its measurements.

mod case;
mod catch_up;
mod child;
mod durable;
mod measure;
mod report;

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::{Parser, ValueEnum, value_parser};
use kv_example::store::Store;
use raft_service::{Node, Service};

use self::case::{Case, Contestant, Entrant, Scenario, name};
use self::measure::Measurement;
use self::report::{Series, rounded};
use super::bare_log::BareNode;
use super::hosts::HostNode;
use super::interfaces::Interfaces;
use super::{kv, manual, process, sql, system_calls};

const EXAMPLES: &str = "\
Examples:
  cargo build --release -p kv-example
  cargo run --release -p benches --features peers --bin compare
  compare runtime --only this,openraft-0.9 --clients 1,64 --rounds 15
  TMPDIR=/mnt/ssd compare durable --clients 1,64,1000 --etcd ./etcd --json
  compare large-values --bytes 700,20000 --before ../old/target/release
  compare open-loop --rates 1000,4000 --seconds 5    # enough operations for p99.9
  compare interfaces --bytes 700                     # each interface on each kind of state
  compare measure this-http durable 256 256 1        # one measurement, as for a profiler";

/// Compares this library with other implementations of consensus.
///
/// In each round, the contestants run one after the other, each in a new process. Their order
/// rotates. Every run ends with a check of the nodes' states. Use an idle machine.
///
/// A ratio above 1 always favours this library, also for times. It is the geometric mean of the
/// ratios of the rounds, with a 95 % confidence interval. The verdict is "ahead" if the interval
/// lies above 1, "behind" if it lies below 1, and "level" otherwise. More rounds narrow the
/// interval. The variants of this library are also compared with `this`. `better-openraft` is the
/// version of openraft with the better median. The column "interval" is for the contestant's own
/// geometric mean.
///
/// Servers keep their data in TMPDIR, which should be on a disk and not in memory. Their clients
/// run in one process, and share 32 connections. With HTTP and the bare log, each client has its
/// own. At a fixed rate, a latency counts from the planned start of the operation.
#[derive(Parser)]
#[command(name = "compare", after_help = EXAMPLES)]
struct Arguments {
    /// The scenarios to run. Default: all
    scenarios: Vec<Scenario>,
    /// How often each contestant is measured. An interval needs at least 2 rounds
    #[arg(long, default_value_t = 5, value_parser = value_parser!(u16).range(1..))]
    rounds: u16,
    /// The length of one measurement of throughput. From `durable` on, it is twice as long
    #[arg(long, default_value = "0.5", value_parser = process::parse_seconds)]
    seconds: Duration,
    /// The contestants, separated by commas. Ratios need a variant of `this`. Default: all
    #[arg(long, value_delimiter = ',', value_name = "CONTESTANTS")]
    only: Vec<Contestant>,
    /// The numbers of clients, or of an ordered caller's commands in flight, separated by commas.
    /// They replace the defaults, except in `core` and where one client waits
    #[arg(long, value_delimiter = ',', value_parser = value_parser!(u32).range(1..=100_000))]
    clients: Vec<u32>,
    /// The operations per second from `long-link` to `mixed-sizes`, separated by commas. They
    /// replace the default rates
    #[arg(long, value_delimiter = ',', value_parser = value_parser!(u32).range(1..=1_000_000))]
    rates: Vec<u32>,
    /// The sizes of a command or a value, separated by commas. They replace the default sizes,
    /// except in `restart` and the elections
    #[arg(long, value_delimiter = ',')]
    bytes: Vec<usize>,
    /// The numbers of groups for `groups`, separated by commas. 100,000 need 6 GB of memory
    #[arg(long, default_value = "1,100,10000", value_delimiter = ',')]
    #[arg(value_parser = value_parser!(u32).range(1..))]
    groups: Vec<u32>,
    /// Print one JSON object for each row, with the results of all rounds
    #[arg(long)]
    json: bool,
    /// The program etcd, 3.5 or later. Default: the one on the PATH, if any
    #[arg(long, value_name = "PATH")]
    etcd: Option<PathBuf>,
    /// The program that `cargo build --release` makes in benches/hiqlite. Default: none
    #[arg(long, value_name = "PATH")]
    hiqlite: Option<PathBuf>,
    /// The program kv-example. Default: the one beside this program
    #[arg(long, value_name = "PATH")]
    kv_example: Option<PathBuf>,
    /// A folder with earlier builds of kv-example and compare. From `durable` on, each variant of
    /// this library is then compared with a twin, such as `this-before`, that runs these servers
    #[arg(long, value_name = "FOLDER")]
    before: Option<PathBuf>,
}

/// Runs the program `compare` with the arguments of this process.
///
/// # Errors
/// A required program is missing, or a measurement has failed.
pub fn compare() -> Result<ExitCode> {
    let rest = std::env::args_os().skip(1);
    // `compare` starts itself with these subcommands: for each measurement, and as a server.
    match std::env::args_os().nth(1).unwrap_or_default().to_str() {
        Some("measure") => measure_once(&Measurement::parse_from(rest))?,
        Some("interfaces") => process::block_on(Interfaces::parse_from(rest).run())?,
        Some("node" | "certs") => return Ok(Service::new(Node::new(Store::default())).run()),
        Some("manual") => return Ok(Service::new(Node::new(manual::Map::default())).run_with(rest)),
        Some("overtaking") => {
            let node = Node::new(manual::Map::default())
                .options(|options| options.large_command_bytes = Some(128 * 1024));
            return Ok(Service::new(node).run_with(rest));
        }
        Some("sql") => return Ok(sql::service().run_with(rest)),
        Some("host-node") => HostNode::parse_from(rest).run()?,
        Some("bare-node") => BareNode::parse_from(rest).run()?,
        _ => process::block_on(Arguments::parse().run())?,
    }
    Ok(ExitCode::SUCCESS)
}

fn measure_once(measurement: &Measurement) -> Result<()> {
    let figures = measurement.run()?;
    for (figure, unit) in figures.iter().zip(measurement.case.scenario.units()) {
        eprintln!("{:>8} {}", rounded(*figure), unit.name);
    }
    Ok(writeln!(std::io::stdout(), "{}", serde_json::to_string(&figures)?)?)
}

/// Returns the executable that runs a contestant's servers: `given`, or else the default.
fn server(contestant: Contestant, given: Option<&Path>) -> Result<PathBuf> {
    match (contestant, given) {
        _ if contestant.runs_kv_example() => kv::program(given),
        (_, Some(given)) => Ok(given.to_owned()),
        (Contestant::Etcd, None) => Ok("etcd".into()),
        (_, None) => Ok(std::env::current_exe()?),
    }
}

impl Arguments {
    async fn run(self) -> Result<()> {
        let mut failures = 0;
        let plan = self.plan()?;
        let mut entrants = plan.iter().flat_map(|(_, entrants)| entrants);
        if entrants.any(|entrant| entrant.contestant == Contestant::Etcd) {
            report_etcd(&server(Contestant::Etcd, self.etcd.as_deref())?);
        }
        for (scenario, all) in plan {
            for case in scenario.cases(&self.clients, &self.rates, &self.groups, &self.bytes) {
                // In raft-rs, an empty entry is a no-op, and not a command.
                let mut entrants = all.clone();
                entrants.retain(|it| case.payload_bytes > 0 || it.contestant != Contestant::RaftRs);
                let series = self.in_turn(case, &entrants).await?;
                failures += entrants.len() - series.len();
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
    fn plan(&self) -> Result<Vec<(Scenario, Vec<Entrant>)>> {
        let mut plan = Vec::new();
        let all = Scenario::value_variants();
        for &scenario in if self.scenarios.is_empty() { all } else { &self.scenarios } {
            let mut entrants = Vec::new();
            for &contestant in scenario.contestants() {
                if self.only.is_empty() || self.only.contains(&contestant) {
                    match self.obstacle(scenario, contestant)? {
                        Some(why) => {
                            eprintln!("skipped: {} in {}: {why}", name(contestant), name(scenario));
                        }
                        None => entrants.extend(self.entrants(scenario, contestant)?),
                    }
                }
            }
            if !entrants.is_empty() {
                plan.push((scenario, entrants));
            }
        }
        ensure!(!plan.is_empty(), "none of these contestants can run these scenarios; see --help");
        Ok(plan)
    }

    /// Returns the contestant, followed by its twin for `--before` if it has one.
    fn entrants(&self, scenario: Scenario, contestant: Contestant) -> Result<Vec<Entrant>> {
        let mut entrants = vec![Entrant { contestant, is_before: false }];
        if self.before.is_some() && contestant.is_ours() && scenario.runs_earlier_servers() {
            let twin = Entrant { contestant, is_before: true };
            self.server(scenario, twin)?;
            entrants.push(twin);
        }
        Ok(entrants)
    }

    fn obstacle(&self, scenario: Scenario, contestant: Contestant) -> Result<Option<&str>> {
        if contestant == Contestant::Hiqlite {
            return Ok(self.hiqlite.is_none().then_some("name its program with --hiqlite"));
        }
        let is_baseline = matches!(contestant, Contestant::BareLog | Contestant::NoSnapshots);
        if !contestant.is_ours() && !is_baseline && !cfg!(feature = "peers") {
            return Ok(Some("this program was built without `--features peers`"));
        }
        if scenario == Scenario::Instructions && version(Path::new("valgrind")).is_none() {
            return Ok(Some("valgrind is not installed"));
        }
        if scenario == Scenario::SystemCalls && !system_calls::can_count() {
            return Ok(Some("perf is not installed, or may not count system calls"));
        }
        if scenario == Scenario::DiskBytes && process::device_written_bytes().is_err() {
            return Ok(Some("the system counts no writes for the device of TMPDIR"));
        }
        let server = self.server(scenario, Entrant { contestant, is_before: false })?;
        if let (Some(etcd), Contestant::Etcd) = (server, contestant)
            && version(&etcd).is_none()
        {
            ensure!(self.etcd.is_none(), "cannot run `{} --version`", etcd.display());
            return Ok(Some("etcd is not on the PATH; name it with --etcd"));
        }
        Ok(None)
    }

    fn server(&self, scenario: Scenario, entrant: Entrant) -> Result<Option<PathBuf>> {
        let Entrant { contestant, is_before } = entrant;
        if is_before && let Some(folder) = &self.before {
            let path =
                folder.join(if contestant.runs_kv_example() { "kv-example" } else { "compare" });
            ensure!(path.is_file(), "there is no program {}", path.display());
            return Ok(Some(path));
        }
        let given = if contestant.runs_kv_example() {
            self.kv_example.as_deref()
        } else if contestant == Contestant::Hiqlite {
            self.hiqlite.as_deref()
        } else {
            self.etcd.as_deref().filter(|_| contestant == Contestant::Etcd)
        };
        scenario.has_servers().then(|| server(contestant, given)).transpose()
    }

    /// Measures the contestants one after the other. A contestant that fails once gets no results,
    /// and the others continue.
    async fn in_turn(&self, case: Case, entrants: &[Entrant]) -> Result<Vec<Series>> {
        let rounds = usize::from(self.rounds.min(case.scenario.rounds_max().unwrap_or(u16::MAX)));
        let mut all: Vec<_> =
            entrants.iter().map(|&entrant| Series { entrant, rounds: vec![] }).collect();
        for round in 0..rounds {
            eprintln!("{case}: round {} of {rounds}", round + 1);
            for turn in round..round + entrants.len() {
                let series = &mut all[turn % entrants.len()];
                if series.rounds.len() < round {
                    continue;
                }
                let server = self.server(case.scenario, series.entrant)?;
                match child::measure(case, series.entrant.contestant, self.seconds, server).await {
                    Ok(figures) => series.rounds.push(figures),
                    Err(error) => eprintln!("failed: {}: {error:#}", series.entrant),
                }
            }
        }
        all.retain(|series| series.rounds.len() == rounds);
        Ok(all)
    }
}

fn report_etcd(program: &Path) {
    let version = version(program).unwrap_or_default();
    eprintln!("{version}");
    let numbers = version.rsplit(' ').next().unwrap_or_default().split('.');
    let numbers: Vec<u32> = numbers.map_while(|number| number.parse().ok()).collect();
    if numbers < vec![3, 5] {
        eprintln!("warning: etcd before 3.5 is slower, so the ratios overstate the lead");
    }
}

fn version(program: &Path) -> Option<String> {
    let output = Command::new(program).arg("--version").output().ok()?;
    String::from_utf8_lossy(&output.stdout).lines().next().map(str::to_owned)
}
