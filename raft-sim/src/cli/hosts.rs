//! The command `raft-sim hosts`.

use std::num::NonZeroUsize;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::time::Instant;

use clap::Parser;
use raft_rsm::host::GroupId;

use super::arguments::parse_range;
use super::progress::SeedProgress;
use super::{USAGE, VIOLATED, html, show};
use crate::Timeline;
use crate::hosts::{Counts, Setup, run_groups, shrink, sweep};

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

    /// After a violation, look for a run with fewer faults and groups that fails in the same way
    #[arg(long)]
    shrink: bool,

    /// Write the first failing run, or else the first run, as a diagram of one group to this HTML file [default
    /// after a violation: timeline-SEED.html, in target/ if that exists]
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,

    /// The group in the diagram [default: the first one that the violation names, or else 0]
    #[arg(long, value_name = "ID")]
    group: Option<u64>,

    /// Only let the faults with these numbers happen, separated by commas; --shrink prints them
    #[arg(long, value_name = "NUMBERS", value_delimiter = ',', num_args = 0..)]
    keep: Option<Vec<usize>>,

    /// Number of further groups without commands [default: drawn]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(..=1000))]
    crowd: Option<u64>,
}

impl Arguments {
    fn setup(&self, seed: u64) -> Setup {
        let mut setup = Setup::draw(seed);
        setup.traces = false;
        setup.keep = self.keep.as_ref().map(|keep| keep.iter().copied().collect());
        setup.crowd = self.crowd.unwrap_or(setup.crowd);
        setup
    }

    fn write_timeline(&self, file: &Path, setup: Setup, problem: &str) -> Result<(), String> {
        let named = problem
            .split("group ")
            .skip(1)
            .find_map(|rest| rest.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok());
        let group = GroupId(self.group.or(named).unwrap_or(0));
        let timeline = Timeline::default();
        let command = replay(&setup);
        let _ = run(Setup { timeline: Some((group, timeline.clone())), ..setup });
        html::write(file, &timeline, &format!("{command} --group {group}"))
    }
}

fn run(setup: Setup) -> Result<Counts, String> {
    run_groups(setup, |_| ())
}

/// Returns the command that repeats a run.
fn replay(setup: &Setup) -> String {
    let mut command = format!("raft-sim hosts --seeds {}..{}", setup.seed, setup.seed + 1);
    if setup.crowd != Setup::draw(setup.seed).crowd {
        command += &format!(" --crowd {}", setup.crowd);
    }
    if let Some(keep) = &setup.keep {
        let numbers = Vec::from_iter(keep.iter().map(usize::to_string));
        command += format!(" --keep {}", numbers.join(",")).trim_end();
    }
    command
}

/// Runs `raft-sim hosts`. Expects the program's first argument to be the word `hosts`.
pub fn run_hosts() -> ExitCode {
    let arguments = Arguments::parse_from(std::env::args_os().skip(1));
    let Arguments { seeds, trace, jobs, .. } = &arguments;
    // A panic is reported as a violation, so the default panic message is turned off.
    std::panic::set_hook(Box::new(|_| ()));
    let began = Instant::now();
    let count = seeds.end - seeds.start;
    let jobs = jobs.or(trace.then_some(NonZeroUsize::MIN));
    let progress = SeedProgress::new(count);
    let done = AtomicU64::new(0);
    let violations = AtomicUsize::new(0);
    let run_seed = |seed| {
        let result = run(Setup { traces: *trace, ..arguments.setup(seed) });
        violations.fetch_add(usize::from(result.is_err()), Relaxed);
        if !trace {
            progress.update(done.fetch_add(1, Relaxed) + 1, violations.load(Relaxed));
        }
        result
    };
    let report = |text: &str| progress.bar.suspend(|| show::line(text));
    let (counts, failed) = sweep(seeds.clone(), jobs, &run_seed, &report);
    progress.bar.finish_and_clear();
    counts.iter().for_each(|(kind, count)| show::line(&format!("{count:>12}  {kind}")));
    show::line(&format!(
        "{count} seeds in {:.1?}, {} with a violation",
        began.elapsed(),
        failed.len()
    ));
    let Some((seed, problem)) = failed.first_key_value() else {
        let setup = arguments.setup(seeds.start);
        let written = arguments.html.as_ref().map(|file| arguments.write_timeline(file, setup, ""));
        let Some(Err(problem)) = written else { return ExitCode::SUCCESS };
        show::error(&problem);
        return ExitCode::from(USAGE);
    };
    let mut found = (arguments.setup(*seed), problem.clone());
    if arguments.shrink {
        show::note("looking for a smaller run");
        found = shrink(&found.0, run).unwrap_or(found);
        show::line(&format!("smallest run: {}", found.1));
    }
    let (setup, problem) = found;
    show::line(&format!("replay: {} --trace", replay(&setup)));
    let file = arguments.html.clone().unwrap_or_else(|| html::default_file(Path::new(""), *seed));
    if let Err(problem) = arguments.write_timeline(&file, setup, &problem) {
        show::error(&problem);
    }
    ExitCode::from(VIOLATED)
}
