//! Runs each measurement in a new process, so that no contestant inherits the heap or the threads
//! of another.

use std::mem::DropGuard;
use std::path::PathBuf;
use std::process::{Output, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::process::Command;

use super::case::{Case, Contestant, Scenario, name};
use crate::service::process::MALLOC_VARIABLES;

pub(super) async fn measure(
    case: Case,
    contestant: Contestant,
    window: Duration,
    server: Option<PathBuf>,
) -> Result<Vec<f64>> {
    let program = std::env::current_exe()?;
    let arguments = [
        "measure".to_owned(),
        name(contestant),
        name(case.scenario),
        case.concurrency.to_string(),
        case.payload_bytes.to_string(),
        window.as_secs_f64().to_string(),
    ];
    let limit = Duration::from_mins(2) + 30 * window;
    if case.scenario != Scenario::Instructions {
        let output = run(Command::new(program).args(arguments).args(server), limit).await?;
        let figures: Vec<Option<f64>> = serde_json::from_slice(&output.stdout)?;
        return Ok(figures.into_iter().map(|figure| figure.unwrap_or(f64::NAN)).collect());
    }

    let instructions = async |entries: u32| -> Result<f64> {
        let mut command = Command::new("valgrind");
        command.args(["--tool=callgrind", "--callgrind-out-file=/dev/null"]).arg(&program);
        command.args(&arguments).arg(format!("--entries={entries}"));
        let log = String::from_utf8(run(&mut command, limit).await?.stderr)?;
        let count = log.lines().find_map(|line| line.split_once("Collected :"));
        Ok(count.context("callgrind printed no count")?.1.trim().parse()?)
    };
    // Subtracting a short run from a long one removes the cost of the program's start and of the
    // election.
    let (few, many) = if case.concurrency == 1 { (2000, 6000) } else { (10_240, 40_960) };
    let (short, long) = tokio::try_join!(instructions(few), instructions(many))?;
    Ok(vec![(long - short) / f64::from(many - few)])
}

async fn run(command: &mut Command, limit: Duration) -> Result<Output> {
    let dir = tempfile::tempdir()?;
    command.envs(MALLOC_VARIABLES).env("TMPDIR", dir.path()).process_group(0);
    // Writes fail during an election, and a backtrace for each error would add to the time.
    command.env("RUST_LIB_BACKTRACE", "0");
    let child =
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let group = child.id().and_then(|id| Pid::from_raw(id.try_into().ok()?));
    let group = DropGuard::new(group, kill);
    let output = tokio::time::timeout(limit, child.wait_with_output()).await;
    let output = output.context(format!("no result after {} s", limit.as_secs()))??;
    let log = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{}\n{}", output.status, log.trim());
    DropGuard::dismiss(group);
    Ok(output)
}

/// Kills the process group of a child that has failed, because the child may have left servers running.
fn kill(group: Option<Pid>) {
    if group.is_some_and(|group| kill_process_group(group, Signal::KILL).is_ok()) {
        // Wait before the temporary directory is removed, because a killed server may still complete a
        // system call that creates a file there.
        std::thread::sleep(Duration::from_millis(100));
    }
}
