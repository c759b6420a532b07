//! Limits and timeouts of the coordinator. They bound its memory use, whatever jobs are submitted.

use std::time::Duration;

use super::command::Command;
use crate::task::{Counts, JobSpec};

/// The length of a task lease: a worker that is silent for this long loses its attempts. The lease is
/// much longer than an election, so a change of leader loses no work. All replicas must use the same
/// value.
pub(crate) const LEASE: Duration = Duration::from_secs(5);

/// The short backoff: how long a failed task is withheld from the worker that failed at it, even if
/// no other worker is available. Without this pause, a task whose attempts fail immediately would
/// use up its allowed failures within moments. All replicas must use the same value.
pub(crate) const BACKOFF: Duration = Duration::from_secs(1);

/// The long backoff: how long a failed task is withheld from the worker that failed at it, while
/// other workers are busy. If no other worker is busy, [`BACKOFF`] applies instead. All
/// replicas must use the same value.
///
/// Every live worker should get a chance to take the failed task. A live worker contacts the coordinator at
/// least once per task lease, so the backoff lasts as long as ten leases. But the backoff must end, for two
/// reasons. First, the other workers may stay busy forever. Second, no straggler of the job gets a second
/// attempt while the failed task is pending.
pub(crate) const BACKOFF_MAX: Duration = Duration::from_secs(10 * LEASE.as_secs());

/// How long a worker remains a suspect after its last failure, unless it finishes a task. A suspect
/// is a worker that may be broken. This time is much longer than [`BACKOFF_MAX`], so that the
/// worker is still a suspect if its next attempt runs for a long time and then fails. All replicas
/// must use the same value.
pub(crate) const SUSPECTED_FOR: Duration = Duration::from_secs(720 * LEASE.as_secs());

/// The maximum number of suspects (see `SUSPECTED_FOR`). Beyond it, the coordinator forgets the suspect
/// whose last failure is oldest.
pub(super) const SUSPECTS_MAX: usize = 10_000;

/// The greatest number of jobs that have not ended.
pub(crate) const JOBS_QUEUED_MAX: usize = 1_000;

/// The greatest number of ended jobs that the coordinator remembers.
pub(crate) const JOBS_ENDED_MAX: usize = 1_000;

/// The greatest number of tasks of a job. It is limited because each reduce task receives a list of
/// all map tasks.
pub(crate) const JOB_TASKS_MAX: usize = 100_000;

/// The greatest number of tasks of all jobs that have not ended. This many tasks take about 150 MB
/// of memory.
pub(crate) const QUEUED_TASKS_MAX: usize = 1_000_000;

/// The greatest size of a job's specification, in bytes. It is limited because the whole
/// specification must fit into one command, and into one answer to a worker.
pub(crate) const SPEC_BYTES_MAX: usize = 3 * 1024 * 1024;

/// The greatest number of arguments of a job. A limit on the bytes is not enough, because an
/// argument takes much more memory than its text.
pub(crate) const ARGUMENTS_MAX: usize = 1_000;

/// The greatest total size of the specifications of all jobs that have not ended, in bytes.
pub(crate) const QUEUED_BYTES_MAX: usize = 256 * 1024 * 1024;

/// The greatest length of a job's name, in bytes. The limit is low because the answer to `Query::Jobs`
/// contains the name of every job.
pub(crate) const NAME_BYTES_MAX: usize = 100;
/// The greatest length of the output's URL, in bytes.
pub(crate) const OUTPUT_BYTES_MAX: usize = 4 * 1024;

/// The greatest number of concurrent attempts of a worker, and of reports in one command.
pub(crate) const SLOTS_MAX: usize = 1_024;

/// The greatest value of [`JobSpec::failures_max`].
pub(crate) const FAILURES_MAX: u32 = 1_000;

/// A task is lost when its worker disappears, or when its output cannot be read. A job fails when
/// one of its tasks has been lost `failures_max * LOSSES_PER_FAILURE` times, since such a task
/// probably crashes its workers.
const LOSSES_PER_FAILURE: u32 = 3;

/// The greatest number of attempts at one task, including attempts that a worker gave back before
/// they ended. This limit guarantees that each job ends.
pub(super) const ATTEMPTS_MAX: u32 = 100_000;

/// How many failures of a job are remembered. Older failures are dropped.
pub(super) const FAILURES_KEPT: usize = 8;

/// The greatest length of a failure's text, in bytes. Longer texts are truncated.
pub(super) const TEXT_BYTES_MAX: usize = 1_000;

/// The greatest number of running attempts that [`Query::Job`](super::Query::Job) lists.
pub(super) const RUNNING_SHOWN_MAX: usize = 1_000;

/// An attempt becomes a straggler when it has run this many times as long as the median finished task of its
/// phase. The straggler's task then gets a second attempt.
pub(crate) const STRAGGLER_FACTOR: u32 = 2;

/// An attempt that has run for less than this time is not a straggler, because a second attempt at
/// a short task gains nothing.
pub(crate) const STRAGGLER_MIN: Duration = Duration::from_secs(1);

/// An attempt that has run for this time is always a straggler. This holds even if the median duration is
/// longer, or if too few tasks have finished to know the median. A needless second attempt costs little,
/// because it runs only on a worker that has no other task to start.
pub(crate) const STRAGGLER_AFTER: Duration = Duration::from_mins(1);

/// Checks a job's specification against the limits. The error is the reason for a refusal.
///
/// Never change the error texts. They are part of the responses, which the replicas compare. During
/// a rolling upgrade, a node with different texts would be outvoted.
pub(crate) fn check(spec: &JobSpec) -> Result<(), String> {
    let JobSpec { job, arguments, inputs, output, reducers, failures_max, token: _ } = spec;
    if job.len() > NAME_BYTES_MAX {
        return Err(format!("the name of a job is at most {NAME_BYTES_MAX} bytes long"));
    }
    if output.len() > OUTPUT_BYTES_MAX {
        return Err(format!("the URL of the output is at most {OUTPUT_BYTES_MAX} bytes long"));
    }
    if arguments.len() > ARGUMENTS_MAX {
        return Err(format!("a job is told at most {ARGUMENTS_MAX} arguments"));
    }
    if *reducers == 0 {
        return Err("a job needs at least 1 reducer".to_owned());
    }
    if !(1..=FAILURES_MAX).contains(failures_max) {
        return Err(format!("a task may fail from 1 to {FAILURES_MAX} times, not {failures_max}"));
    }
    let tasks = tasks(spec);
    if tasks > JOB_TASKS_MAX {
        let inputs = inputs.len();
        let reducers = *reducers;
        return Err(format!(
            "a job has at most {JOB_TASKS_MAX} tasks, and this one would have {inputs} to map and {reducers} to reduce: \
             make the splits larger"
        ));
    }
    let bytes = bytes(spec);
    if bytes > SPEC_BYTES_MAX {
        return Err(format!(
            "what is to be done takes {bytes} bytes to say, the limit is {SPEC_BYTES_MAX}: make the splits larger"
        ));
    }
    Ok(())
}

/// The number of times that one task has to be lost for this job to fail.
pub(crate) fn tasks_lost_max(spec: &JobSpec) -> u32 {
    spec.failures_max.saturating_mul(LOSSES_PER_FAILURE)
}

/// The number of map and reduce tasks.
pub(super) fn tasks(spec: &JobSpec) -> usize {
    spec.inputs.len().saturating_add(usize::try_from(spec.reducers).unwrap_or(usize::MAX))
}

/// An upper bound of the serialized size, in bytes.
pub(crate) fn bytes(spec: &JobSpec) -> usize {
    // The greatest size of a split without its URL: ten bytes for the offset, ten for the length of
    // the split, and five for the length of the URL.
    const SPLIT_BYTES: usize = 25;
    const OTHERS: usize = 64;
    let arguments = spec.arguments.iter().map(|(name, value)| name.len() + value.len() + 10);
    let inputs = spec.inputs.iter().map(|split| split.input.len() + SPLIT_BYTES);
    arguments.chain(inputs).sum::<usize>() + spec.job.len() + spec.output.len() + OTHERS
}

/// Checks a command before it enters the log.
pub(super) fn admit(command: &Command) -> Result<(), String> {
    let (running, reports) = match command {
        // Admit even an invalid job, and let `apply` refuse it. The submitter then gets every refusal as
        // `Response::Refused`, and need not handle admission errors as well.
        Command::Submit { .. }
        | Command::Cancel { .. }
        | Command::Close
        | Command::Forget { .. }
        | Command::Open => {
            return Ok(());
        }
        Command::Work { running, reports, .. } => (running.len(), reports.len()),
        Command::Leave { reports, .. } => (0, reports.len()),
    };
    if running > SLOTS_MAX || reports > SLOTS_MAX {
        return Err(format!(
            "a worker has at most {SLOTS_MAX} attempts, and this one runs {running} and reports {reports}"
        ));
    }
    Ok(())
}

/// Caps the counts of a task, so that their sum over all tasks of a job cannot overflow.
pub(super) fn cap(counts: Counts) -> Counts {
    const COUNT_MAX: u64 = u64::MAX / (2 * JOB_TASKS_MAX as u64);
    let Counts { bytes_in, bytes_out, records } = counts;
    Counts {
        bytes_in: bytes_in.min(COUNT_MAX),
        bytes_out: bytes_out.min(COUNT_MAX),
        records: records.min(COUNT_MAX),
    }
}

/// Truncates a text to [`TEXT_BYTES_MAX`].
pub(crate) fn cut(mut text: String) -> String {
    if text.len() > TEXT_BYTES_MAX {
        let mut end = TEXT_BYTES_MAX;
        while !text.is_char_boundary(end) {
            end -= 1;
        }
        text.truncate(end);
        text.push('…');
    }
    text
}
