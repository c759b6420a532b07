//! The commands and queries of the coordinator, and their answers.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::task::{Attempt, AttemptId, Counts, JobId, JobSpec, TaskId};

/// The identity of a worker process: a random number, chosen anew at each start.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct WorkerId(pub u64);

/// A command that changes the coordinator's state. Every command may safely be repeated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Submits a job. A second submission with the same token returns the same job.
    Submit {
        /// A random number, chosen by the submitter.
        token: u128,
        /// The specification of the job.
        spec: JobSpec,
    },
    /// Cancels a job.
    Cancel {
        /// The job.
        job: JobId,
    },
    /// Reports what a worker does, and asks for more tasks.
    ///
    /// If an attempt of this worker is neither in `running` nor in `reports`, the worker has not
    /// received the response that assigned the attempt. The coordinator then takes the attempt back
    /// and hands out its task again.
    Work {
        /// The worker.
        worker: WorkerId,
        /// The attempts that the worker runs. Their leases are renewed.
        running: Vec<AttemptId>,
        /// The outcomes of attempts that have ended. The worker repeats an outcome in each command
        /// until the coordinator has answered one of these commands.
        reports: Vec<Report>,
        /// How many more attempts the worker can start.
        slots: u32,
    },
    /// Announces that a worker exits. The coordinator takes back all of its attempts, so that other
    /// workers can run the tasks at once.
    Leave {
        /// The worker.
        worker: WorkerId,
        /// The outcomes of attempts that have ended. The worker repeats an outcome in each command
        /// until the coordinator has answered one of these commands.
        reports: Vec<Report>,
    },
    /// Stops accepting jobs until [`Command::Open`]. The workers exit when all accepted jobs have
    /// ended.
    Close,
    /// Makes the coordinator forget a job that has ended.
    Forget {
        /// The job.
        job: JobId,
    },
    /// Accepts jobs again.
    Open,
}

/// The outcome of an attempt.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Report {
    /// The attempt finished its task. The counts say how much data it processed.
    Finished(AttemptId, Counts),
    /// The attempt failed. The text gives the reason.
    Failed(AttemptId, String),
    /// A reduce attempt stopped because it could not read the output of a map task.
    LostMap {
        /// The reduce attempt that stopped.
        attempt: AttemptId,
        /// The number of the map task, counted from 0.
        map: u32,
        /// The attempt at the map task that had written the lost output.
        lost: Attempt,
    },
    /// The worker gave up the attempt for a reason that is not the task's fault, such as its own
    /// shutdown.
    GaveBack(AttemptId),
}

/// The response to a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Response {
    /// The job was accepted.
    Submitted(JobId),
    /// The job was not accepted. The text gives the reason.
    Refused(String),
    /// The job is cancelled.
    Cancelled,
    /// The job could not be cancelled, because it has succeeded or failed.
    HasEnded,
    /// The job could not be forgotten, because it has not ended.
    HasNotEnded,
    /// The job does not exist, or the coordinator has forgotten it.
    NoJob,
    /// The instructions for the worker that sent [`Command::Work`].
    Work(Instructions),
    /// The coordinator has taken back all attempts of the worker.
    Left,
    /// The coordinator accepts no more jobs.
    Closed,
    /// The job is forgotten.
    Forgotten,
    /// The coordinator accepts jobs.
    Opened,
}

/// The instructions for a worker: which attempts to start and to stop, and whether to exit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Orders")]
pub struct Instructions {
    /// The attempts that the worker has to start.
    pub begin: Vec<AttemptId>,
    /// The attempts that the worker has to stop, because their results are not needed.
    pub stop: Vec<AttemptId>,
    /// The length of the leases: a worker that is silent for this long loses its attempts.
    pub lease: Duration,
    /// Whether the worker should exit, because all jobs have ended and the coordinator accepts no
    /// more.
    pub ends: bool,
}

/// A query about the coordinator's state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Query {
    /// Lists all jobs.
    Jobs,
    /// Asks for the details of one job.
    Job(JobId),
    /// Asks for the specification of a job.
    Spec(JobId),
    /// Asks for the attempts whose outputs this attempt has to read.
    Inputs(AttemptId),
    /// Waits until [`Command::Work`] would return new instructions for the worker.
    WorkFor {
        /// The worker.
        worker: WorkerId,
        /// The attempts that the worker runs.
        running: Vec<AttemptId>,
        /// Whether the worker can start more attempts.
        is_free: bool,
    },
    /// Waits until the job has ended or does not exist.
    Done(JobId),
    /// Asks whether the coordinator would accept this job.
    HasRoom(JobSpec),
}

/// The answer to a query.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// All jobs, in the order of their submission.
    Jobs(Vec<JobSummary>),
    /// The details of the job, or `None` if it does not exist.
    Job(Option<Box<JobView>>),
    /// The specification of the job, or `None` if the job has ended or does not exist.
    Spec(Option<Arc<JobSpec>>),
    /// The attempts whose outputs the queried attempt has to read, in the order of their tasks.
    /// `None` if the queried attempt no longer runs, or if one of its inputs is missing.
    Inputs(Option<Vec<Attempt>>),
    /// Whether there are new instructions for the worker.
    WorkFor(bool),
    /// The state of the job, or `None` if it does not exist.
    Done(Option<JobState>),
    /// Whether the job would be accepted. The error gives the reason why not.
    HasRoom(Result<(), String>),
}

/// The state of a job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobState {
    /// The job has not ended.
    Unfinished,
    /// The job has published all of its results.
    Succeeded,
    /// The job failed. The text gives the reason.
    Failed(String),
    /// The job was cancelled.
    Cancelled,
}

/// A phase of a job. The phases run in this order.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Phase {
    /// Map tasks read the inputs.
    Map,
    /// Reduce tasks compute the results, one task for each partition.
    Reduce,
    /// A single task gives the results their final names.
    Publish,
}

/// The summary of a job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobSummary {
    /// The job.
    pub id: JobId,
    /// The name under which the workers know the kind of job, such as `word-count`.
    pub job: String,
    /// The state of the job. The error text in [`JobState::Failed`] is left empty here. [`JobView::state`]
    /// has the full text.
    pub state: JobState,
    /// The current phase. If the job has ended: the phase in which it ended.
    pub phase: Phase,
    /// The progress of the map tasks.
    pub maps: Progress,
    /// The progress of the reduce tasks.
    pub reduces: Progress,
    /// The number of running attempts.
    pub running: u32,
}

/// The progress of the tasks of one phase.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// The number of all tasks.
    pub tasks: u32,
    /// The number of finished tasks.
    pub done: u32,
    /// The number of unfinished tasks without a running attempt.
    pub pending: u32,
    /// How much data the finished tasks have processed.
    pub counts: Counts,
}

/// The details of a job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobView {
    /// The summary of the job.
    pub summary: JobSummary,
    /// The URL of the folder for the results.
    pub output: String,
    /// The state of the job, with the text of a failure.
    pub state: JobState,
    /// The time from the submission to the end of the job, or to the query if the job has not
    /// ended. It is measured in log time ([`Context::time`](raft_rsm::Context::time)).
    pub age: Duration,
    /// The running attempts, oldest first. At most 1,000 are listed.
    pub running: Vec<RunningView>,
    /// The 8 latest failures, oldest first.
    pub failures: Vec<Failure>,
}

/// A running attempt.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunningView {
    /// The attempt.
    pub attempt: AttemptId,
    /// The worker that runs the attempt.
    pub worker: WorkerId,
    /// How long the attempt has been running.
    pub age: Duration,
    /// Whether the attempt has run so long that its task is eligible for a second, concurrent attempt.
    pub is_straggler: bool,
}

/// A failed attempt.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// The task.
    pub task: TaskId,
    /// The number of the attempt.
    pub attempt: Attempt,
    /// The worker that ran the attempt.
    pub worker: WorkerId,
    /// The reason of the failure.
    pub text: String,
}

impl fmt::Display for WorkerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl fmt::Display for Phase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Phase::Map => "map",
            Phase::Reduce => "reduce",
            Phase::Publish => "publish",
        })
    }
}

impl Report {
    /// Returns the attempt that this report is about.
    #[must_use]
    pub(crate) fn attempt(&self) -> AttemptId {
        match self {
            Report::Finished(attempt, _)
            | Report::Failed(attempt, _)
            | Report::LostMap { attempt, .. }
            | Report::GaveBack(attempt) => *attempt,
        }
    }
}
