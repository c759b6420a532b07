//! Checks a run against the replicated log. An `Oracle` replays the log and computes the correct responses of
//! the coordinator, which contain the instructions for the workers. [`judge`] compares these correct responses with
//! the actual responses and with the actions of the workers.

use std::collections::{BTreeMap, BTreeSet};

use raft_sim::Told;
use raft_sim::event::Digest;

use super::fake::Store;
use super::oracle::Oracle;
use crate::coordinator::limits::BACKOFF_MAX;
use crate::coordinator::{Command, Report, Response, WorkerId};
use crate::task::{AttemptId, JobId, TaskId};

/// Statistics of a checked run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verdict {
    /// The attempts that the coordinator handed out.
    pub handed_out: BTreeSet<AttemptId>,
    /// The number of times that each task was finished.
    pub finished: BTreeMap<(JobId, TaskId), u64>,
    /// The number of reports that the output of a map task is lost.
    pub losses: u64,
    /// The number of failed attempts.
    pub failures: u64,
}

/// Replays the commands that the state machines applied, and checks the rules.
///
/// # Errors
/// Returns a message for the first violation:
/// - the coordinator gave an answer that differs from the oracle's;
/// - a finished task was handed out again, although its output was not lost;
/// - a task was handed out to the worker that had recently failed at it, while other workers were
///   available;
/// - an attempt was handed out twice or started twice;
/// - an attempt was started without being handed out;
/// - an attempt was reported as finished but has written nothing;
/// - finished tasks ran again more often than outputs were lost.
pub fn judge(told: &[Told<Command>], store: &Store) -> Result<Verdict, String> {
    let mut oracle = Oracle::default();
    let mut verdict = Verdict::default();
    let mut failed = BTreeMap::new();
    let mut reported = BTreeSet::new();
    for Told { context, at: _, command } in told {
        oracle.advance(context.time);
        let Some((command, answered)) = command else { continue };
        let before = finished(&oracle, command);
        let failing = failing(&oracle, command);
        verdict.failures += failing.len() as u64;
        failed.extend(failing.into_iter().map(|(task, worker)| (task, (worker, context.time))));
        for report in reports(command) {
            match report {
                Report::Finished(id, _) => {
                    reported.insert(*id);
                }
                // Forget the reduce task's earlier failure, because the worker that failed then is now
                // allowed to get the task again. The coordinator remembers only the latest failure of a task,
                // and it counts this report as a new failure.
                Report::LostMap { attempt, .. } => {
                    failed.remove(&(attempt.job, attempt.task));
                    verdict.losses += 1;
                }
                Report::Failed(..) | Report::GaveBack(_) => {}
            }
        }
        let response = oracle.apply(context.index.0, context.time, command.clone());
        if Digest::of_value(&response) != *answered {
            return Err(format!(
                "the command of entry {} must be answered by {response:?}, and was not: {command:?}",
                context.index
            ));
        }
        let after = finished(&oracle, command);
        for done in after.difference(&before) {
            *verdict.finished.entry(*done).or_default() += 1;
        }
        let Response::Work(instructions) = response else { continue };
        for id in instructions.begin {
            if after.contains(&(id.job, id.task)) {
                return Err(format!("{id} is handed out, and its task is finished"));
            }
            if let Some((of, at)) = failed.get(&(id.job, id.task))
                && let Some((worker, _)) = oracle.running().get(&id)
                && of == worker
                && context.time < *at + BACKOFF_MAX
                && oracle.are_there_others(*worker)
            {
                return Err(format!("{id} is handed out to {worker}, which has failed at it"));
            }
            if !verdict.handed_out.insert(id) {
                return Err(format!("{id} is handed out twice"));
            }
        }
    }
    let mut begun = BTreeSet::new();
    for done in store.log() {
        if !verdict.handed_out.contains(&done.id) {
            return Err(format!("{} is begun and was never handed out", done.id));
        }
        if !begun.insert(done.id) {
            return Err(format!("{} is begun twice", done.id));
        }
        if done.written.is_some() {
            reported.remove(&done.id);
        }
    }
    if let Some(id) = reported.first() {
        return Err(format!("{id} is said to have finished, and has written nothing"));
    }
    let again: u64 = verdict.finished.values().map(|times| times - 1).sum();
    let lost = store.lost();
    if again > lost {
        return Err(format!("finished tasks were done again {again} times, for {lost} losses"));
    }
    Ok(verdict)
}

/// The reports of a worker in this command.
fn reports(command: &Command) -> &[Report] {
    match command {
        Command::Work { reports, .. } | Command::Leave { reports, .. } => reports,
        Command::Submit { .. }
        | Command::Cancel { .. }
        | Command::Close
        | Command::Forget { .. }
        | Command::Open => &[],
    }
}

/// The tasks that this command reports as failed, each with the worker that sent the command.
fn failing(oracle: &Oracle, command: &Command) -> BTreeMap<(JobId, TaskId), WorkerId> {
    let (Command::Work { worker, reports, .. } | Command::Leave { worker, reports }) = command
    else {
        return BTreeMap::new();
    };
    let is_own = |id: &AttemptId| oracle.running().get(id).is_some_and(|(of, _)| of == worker);
    let failing = reports.iter().filter_map(|report| match report {
        Report::Failed(id, _) if is_own(id) => Some(id),
        Report::Failed(..)
        | Report::Finished(..)
        | Report::LostMap { .. }
        | Report::GaveBack(_) => None,
    });
    failing.map(|id| ((id.job, id.task), *worker)).collect()
}

/// The finished tasks of all jobs. Empty if the command cannot finish a task.
fn finished(oracle: &Oracle, command: &Command) -> BTreeSet<(JobId, TaskId)> {
    let (Command::Work { .. } | Command::Leave { .. }) = command else { return BTreeSet::new() };
    let of_job = |job| oracle.finished(job).into_keys().map(move |task| (job, task));
    oracle.jobs().flat_map(of_job).collect()
}
