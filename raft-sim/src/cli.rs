//! The command line of the simulator. [`run`] provides it for any state machine and workload.
//!
//! - `arguments.rs`: the options.
//! - `show.rs`: prints reports, summaries and replay commands.
//! - `hosts.rs`: the command `raft-sim hosts`.
//! - `html.rs`: writes the timeline of a run to a file.
//! - `progress.rs`: shows how far a long run is.

mod arguments;
mod hosts;
mod html;
mod progress;
mod show;

use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Instant;

use clap::Parser;
use raft_rsm::StateMachine;

use self::arguments::{Arguments, Seeds};
pub use self::hosts::run_hosts;
use self::progress::{SeedProgress, bar};
pub use self::show::replay;
use crate::plan::{Bounds, Plan};
use crate::recorder::TraceTo;
use crate::shrink::shrink_any;
use crate::simulation::{Failure, Violated};
use crate::swarm::{AnySubject, SeedViolation, Subject};
use crate::timeline::Timeline;
use crate::workload::Workload;

/// A run over many seeds stops after this many violations.
const VIOLATIONS_MAX: usize = 10;

const VIOLATED: u8 = 1;
const USAGE: u8 = 2;

/// Runs the command line for a state machine and a workload. `command` is what a user types before the
/// options; the printed replay commands begin with it. Returns exit code 0 if there was no violation, 1 if
/// there was one, and 2 if the arguments were invalid. If a range of seeds has a violation, the function
/// writes the [`Timeline`] of the first failing seed to a file and prints the file's name.
///
/// ```no_run
/// use raft_sim::registers::{ReadsAndWrites, Registers};
///
/// fn main() -> std::process::ExitCode {
///     raft_sim::cli::run("cargo run --release --", Registers::default, ReadsAndWrites::default)
/// }
/// ```
pub fn run<M: StateMachine, W: Workload<Machine = M>>(
    command: &str,
    machine: impl Fn() -> M + Send + Sync + 'static,
    workload: impl Fn() -> W + Send + Sync + 'static,
) -> ExitCode {
    run_any(command, &Subject { machine: Arc::new(machine), workload: Arc::new(workload) })
}

fn run_any(command: &str, subject: &dyn AnySubject) -> ExitCode {
    let arguments = Arguments::parse();
    // A panic in a node is reported as a violation, so the default message is not needed.
    let hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(|_| ()));
    let outcome = match arguments.what() {
        Ok(Seeds::One(seed)) => one(subject, command, &arguments, seed),
        Ok(Seeds::Many(seeds)) => many(subject, command, &arguments, seeds, Path::new("")),
        Err(problem) => Err(problem),
    };
    std::panic::set_hook(hook);
    match outcome {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(VIOLATED),
        Err(problem) => {
            show::error(&problem);
            ExitCode::from(USAGE)
        }
    }
}

/// `Ok(true)` if there was no violation, `Ok(false)` if there was one, and an error message if
/// nothing could be run.
type Outcome = Result<bool, String>;

fn one(subject: &dyn AnySubject, command: &str, arguments: &Arguments, seed: u64) -> Outcome {
    let bounds = arguments.bounds()?;
    let file = arguments.html()?;
    let plan = Plan::draw(seed, &bounds).map_err(|error| error.to_string())?;
    if let Some(keep) = &bounds.keep {
        let missing =
            keep.iter().find(|number| !plan.faults.iter().any(|it| it.number == **number));
        if let Some(number) = missing {
            return Err(format!("--keep: seed {seed} draws no fault {number} with these options"));
        }
    }
    let trace = arguments.trace.then(|| {
        show::line(&plan.to_string());
        to_stdout()
    });
    let timeline = Timeline::default();
    let write = || {
        file.map_or(Ok(()), |file| html::write(file, &timeline, &replay(command, seed, &bounds)))
    };
    match subject.record(seed, &bounds, trace, file.and(Some(&timeline))) {
        Ok(report) => {
            show::report(&report, arguments.json);
            write()?;
            Ok(true)
        }
        Err(Failure::Plan(error)) => Err(error.to_string()),
        Err(Failure::Violated(violated)) => {
            show::violated(&violated, &bounds, command, arguments.json);
            write().unwrap_or_else(|problem| show::error(&problem));
            if arguments.shrink {
                shrunk(subject, command, seed, &bounds, violated, file)?;
            }
            Ok(false)
        }
    }
}

fn shrunk(
    subject: &dyn AnySubject,
    command: &str,
    seed: u64,
    bounds: &Bounds,
    violated: Violated,
    file: Option<&Path>,
) -> Result<(), String> {
    let bar = bar(None);
    let progress = |tries: usize, best: &Bounds| {
        let faults = best.keep.as_ref().map_or(0, Vec::len);
        let nodes = best.nodes.unwrap_or(0);
        let operations = best.operations.unwrap_or(0);
        bar.set_message(format!(
            "shrinking: {tries} runs; {faults} faults, {nodes} nodes, {operations} operations"
        ));
        bar.tick();
    };
    let shrunk = shrink_any(subject, seed, bounds, violated, &progress);
    bar.finish_and_clear();
    let shrunk = shrunk.map_err(|error| error.to_string())?;
    show::shrunk(&shrunk, command);
    if let Some(file) = file {
        html::write_failing(file, subject, command, seed, &shrunk.bounds);
    }
    Ok(())
}

/// Runs a range of seeds. Without `--html`, a failing seed's timeline goes into `folder` or `folder/target`.
fn many(
    subject: &dyn AnySubject,
    command: &str,
    arguments: &Arguments,
    seeds: std::ops::Range<u64>,
    folder: &Path,
) -> Outcome {
    let bounds = arguments.bounds()?;
    let file = arguments.html()?;
    let progress = SeedProgress::new(seeds.end - seeds.start);
    let began = Instant::now();
    let update = |done, violations| progress.update(done, violations);
    // Prints each violation as soon as it is found. The summary lists the violations too, but is never
    // printed if the user interrupts the program.
    let found = |bad: &SeedViolation| {
        let text = show::violation(bad, &bounds, command);
        progress.bar.suspend(|| show::note(&text));
    };
    let jobs = arguments.jobs()?;
    let summary = subject
        .run_all_reporting(seeds, &bounds, jobs, VIOLATIONS_MAX, &update, &found)
        .map_err(|error| error.to_string())?;
    progress.bar.finish_and_clear();
    show::summary(&summary, began.elapsed(), &bounds, command, arguments.json);
    let Some(first) = summary.violations.first() else { return Ok(true) };
    let file = file.map_or_else(|| html::default_file(folder, first.seed), Path::to_owned);
    if arguments.shrink
        && let Err(Failure::Violated(violated)) = subject.record(first.seed, &bounds, None, None)
    {
        shrunk(subject, command, first.seed, &bounds, violated, Some(&file))?;
    } else {
        html::write_failing(&file, subject, command, first.seed, &bounds);
        show::note("with --shrink, the timeline shows the smallest run that fails in the same way");
    }
    Ok(false)
}

fn to_stdout() -> TraceTo {
    Arc::new(|line: &str| show::line(line))
}
