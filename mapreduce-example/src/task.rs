//! The types that the coordinator and the workers share.
//!
//! A job has one map task for each split of its input, then one reduce task for each partition of
//! the keys, then one task that publishes the results. The coordinator may hand out a task several
//! times; each time is an *attempt*. The first attempt whose success reaches the coordinator
//! provides the task's output. Each attempt writes files with names of its own, so concurrent
//! attempts do not conflict.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use serde::{Deserialize, Serialize};

use crate::data::Stamp;

/// The specification of a job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobSpec {
    /// The name under which the job is registered with the workers.
    pub job: String,
    /// The arguments of the job, by name.
    pub arguments: BTreeMap<String, String>,
    /// The splits of the input. The job has one map task for each split.
    pub inputs: Vec<Split>,
    /// The URL of the folder for the results.
    pub output: String,
    /// The number of partitions of the keys. Each partition has one reduce task and one result
    /// file. At least 1.
    pub reducers: u32,
    /// The job fails when one of its tasks has failed this many times. At least 1.
    pub failures_max: u32,
    /// A random number that the submitter chooses. It distinguishes the files of this job from
    /// those of all other jobs, even if another coordinator runs a job with the same output folder.
    pub token: u128,
}

impl JobSpec {
    /// Describes a task for an error message: the name of its job and, for a map task, its split.
    ///
    /// The coordinator stores this text in its replicated state, and a replay of stored jobs must give the
    /// same text. So this function must not remove the stamps from the URLs.
    pub(crate) fn place(&self, task: TaskId) -> String {
        let split = match task {
            TaskId::Map(number) => {
                usize::try_from(number).ok().and_then(|number| self.inputs.get(number))
            }
            TaskId::Reduce(_) | TaskId::Publish => None,
        };
        match split {
            None => self.job.clone(),
            Some(split) => format!("{}: {}", self.job, split.describe(Cow::Borrowed)),
        }
    }
}

#[cfg(test)]
impl JobSpec {
    /// A word count without inputs.
    pub(crate) fn of_nothing(output: &str, token: u128) -> JobSpec {
        JobSpec {
            job: "word-count".to_owned(),
            arguments: BTreeMap::new(),
            inputs: Vec::new(),
            output: output.to_owned(),
            reducers: 1,
            failures_max: 1,
            token,
        }
    }
}

/// The input of a map task: a part of a file, or several whole files.
///
/// A part consists of whole lines: those whose first byte is at `offset` or later, and before
/// `offset + len`. A line that crosses the end of the split belongs to this split. A line that
/// crosses the start belongs to the split before.
///
/// If `input` contains a `#`, the split consists of whole files.
///
/// When the command line submits a job, it records a checksum of each file in the file's URL, as a path
/// segment that is followed by `..`. Use [`Stores::locate`](crate::data::Stores::locate) or another URL
/// parser to get the file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Split {
    /// The URL of the file, or the URLs of whole files with a `#` after each. In a job that the command line
    /// has submitted, the path of a URL may begin with a checksum segment followed by `/..`. A URL parser
    /// removes both, as does [`Stores::locate`](crate::data::Stores::locate).
    pub input: String,
    /// The start of the split in the file, in bytes. 0 for whole files.
    pub offset: u64,
    /// The length of the split, in bytes.
    pub len: u64,
}

impl Split {
    /// Whether the split consists of whole files.
    pub(crate) fn has_whole_files(&self) -> bool {
        self.input.contains(WHOLE)
    }

    /// The URLs of the files.
    pub(crate) fn files(&self) -> impl Iterator<Item = &str> {
        self.input.split_terminator(WHOLE)
    }

    /// Describes the split for a message. `show` returns the text for a URL.
    fn describe<'a>(&'a self, show: impl Fn(&'a str) -> Cow<'a, str>) -> String {
        let Split { input, offset: begin, len } = self;
        let mut files = self.files();
        match (files.next(), files.count()) {
            (Some(file), 0) if self.has_whole_files() => show(file).into_owned(),
            (Some(file), more @ 1..) => format!("{} and {more} more files", show(file)),
            (Some(_) | None, _) => {
                format!("{}, bytes {begin} to {}", show(input), begin.saturating_add(*len))
            }
        }
    }

    /// Adds a whole file to a split of whole files.
    pub(crate) fn add_file(&mut self, url: &str, bytes: u64) {
        self.input += url;
        self.input.push(WHOLE);
        self.len = self.len.saturating_add(bytes);
    }
}

/// The character that follows the URL of each whole file in a split. A `#` cannot occur inside such a URL: it
/// would begin a URL fragment, and `Stores::locate` refuses URLs with fragments.
const WHOLE: char = '#';

/// The ID of a job: the log index at which the job was submitted. A later job has a higher ID.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct JobId(pub u64);

/// A task of a job.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum TaskId {
    /// The map task of this split, counted from 0.
    Map(u32),
    /// The reduce task of this partition, counted from 0.
    Reduce(u32),
    /// The task that gives the result files their final names and deletes the intermediate files.
    Publish,
}

/// The number of an attempt at a task, counted from 1 for each task.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Attempt(pub u32);

/// Identifies one attempt at a task of a job.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct AttemptId {
    /// The job.
    pub job: JobId,
    /// The task.
    pub task: TaskId,
    /// The attempt.
    pub attempt: Attempt,
}

/// Everything that a worker needs to run an attempt.
#[derive(Clone, Debug)]
pub struct Work {
    /// The attempt.
    pub id: AttemptId,
    /// The specification of the job.
    pub spec: Arc<JobSpec>,
    /// The attempts whose outputs this task reads. Element `n` is the attempt that finished task `n` of the
    /// previous phase. A reduce task reads the output of all map tasks, and the publish task reads the output
    /// of all reduce tasks. For a map task, the list is empty.
    pub inputs: Arc<[Attempt]>,
}

/// The amount of data that an attempt has processed.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counts {
    /// The bytes that the attempt has read.
    pub bytes_in: u64,
    /// The bytes that the attempt has written.
    pub bytes_out: u64,
    /// The number of lines mapped, or of distinct keys reduced.
    pub records: u64,
}

/// The reason why an attempt did not finish.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum TaskError {
    /// The task failed. The message says what failed, where and why. When a task has failed too
    /// often, its job fails.
    #[error("{0}")]
    Failed(String),
    /// The output of this map task (counted from 0) is missing or damaged. The map task must run
    /// again before this task can succeed.
    #[error("the output of map task {0} is lost")]
    LostMap(u32),
    /// The attempt ended early, because the worker told it to stop.
    #[error("stopped")]
    Stopped,
}

/// Runs attempts. An executor reads and writes the data; the [`Worker`](crate::worker::Worker)
/// talks to the coordinator.
#[async_trait]
pub trait Executor: Send + Sync + 'static {
    /// Runs an attempt, and returns soon after `stop` reports a stop.
    ///
    /// The same task may run several times, even at the same time on several machines, and even
    /// with the same attempt number. The process may be killed at any point, so an implementation
    /// must ensure that partly written output is never mistaken for complete output.
    ///
    /// # Errors
    /// Returns a [`TaskError`]. A panic of the job is reported as [`TaskError::Failed`].
    async fn execute(&self, work: Work, stop: Arc<dyn Stop>) -> Result<Counts, TaskError>;
}

/// Tells an attempt whether it must stop.
pub trait Stop: Send + Sync {
    /// Returns whether the attempt must stop.
    ///
    /// This function must be cheap, because an attempt calls it for almost every record, and before
    /// and after each read or write of data. Each call is also a *sign of life*: if an attempt does
    /// not call this function for a long time, the worker assumes that the attempt hangs.
    fn is_stopped(&self) -> bool;
}

impl fmt::Display for Split {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.describe(|url| Stamp::split_off(url).0))
    }
}

impl fmt::Display for JobId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

impl fmt::Display for TaskId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            TaskId::Map(number) => write!(f, "map task {number}"),
            TaskId::Reduce(number) => write!(f, "reduce task {number}"),
            TaskId::Publish => f.write_str("publication"),
        }
    }
}

impl fmt::Display for AttemptId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let AttemptId { job, task, attempt } = self;
        write!(f, "job {job}, {task}, attempt {}", attempt.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stamp_is_hidden_except_in_replicated_text() {
        let split = Split { input: "file:///~9-f/../a".to_owned(), offset: 0, len: 9 };
        assert_eq!(split.to_string(), "file:///a, bytes 0 to 9");
        let spec = JobSpec { inputs: vec![split], ..JobSpec::of_nothing("out", 1) };
        assert_eq!(spec.place(TaskId::Map(0)), "word-count: file:///~9-f/../a, bytes 0 to 9");
    }
}
