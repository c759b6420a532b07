//! One job, with the tasks of its three phases.

use std::sync::Arc;
use std::time::Duration;

use imbl::Vector;
use serde::{Deserialize, Serialize};

use super::command::{Failure, JobState, JobSummary, Phase, WorkerId};
use super::limits::FAILURES_KEPT;
use super::offers::Eligible;
use super::tasks::{Failed, Task, Tasks};
use crate::task::{Attempt, JobId, JobSpec, TaskId};

pub(super) const PHASES: [Phase; 3] = [Phase::Map, Phase::Reduce, Phase::Publish];

/// A job. Cheap to clone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Job {
    pub(super) token: u128,
    /// The specification. Arguments and inputs are removed when the job ends.
    pub(super) spec: Arc<JobSpec>,
    /// The log time of the submission.
    pub(super) submitted_at: Duration,
    pub(super) maps: Tasks,
    pub(super) reduces: Tasks,
    pub(super) publish: Tasks,
    /// The number of running attempts.
    pub(super) running: u32,
    /// The index of the latest log entry that handed out a task of this job. Until the first task
    /// is handed out, this is the index of the entry that submitted the job.
    pub(super) served: u64,
    /// An unconfirmed report that the output of a map task is lost: the worker that sent it, and
    /// the time. That worker may itself be broken, so the loss is confirmed only when another
    /// worker reports a loss too. The field is cleared when a reduce attempt that started after the
    /// report has read all map outputs.
    pub(super) unconfirmed_loss: Option<Failed>,
    /// The latest failures, oldest first.
    pub(super) failures: Vector<Failure>,
    pub(super) end: Option<End>,
    /// The positions of this job in the job queues of `State`.
    pub(super) queue_entries: QueueEntries,
}

/// How a job ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct End {
    pub(super) state: JobState,
    /// The index of the log entry that ended the job.
    pub(super) index: u64,
    /// The log time of the end.
    pub(super) at: Duration,
}

/// The sort key of a job in a queue. The job with the fewest running attempts comes first. A tie goes to the
/// job whose last task was handed out longest ago.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Turn {
    running: u32,
    served: u64,
    pub(super) job: JobId,
}

/// The entries of a job in the queues of `State`.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct QueueEntries {
    /// The position of the job in the queue `State::ready`, and the workers that may get one of its
    /// pending tasks. `None` if the job has no pending task.
    pub(super) ready: Option<(Turn, Eligible)>,
    /// The position of the job in the queue `State::fresh`. `None` if the job has no pending task, or if
    /// all its pending tasks have failed recently.
    pub(super) fresh: Option<Turn>,
    /// The next time at which the backoff of a failed task ends. During its backoff, a task is
    /// withheld from the worker that failed at it.
    pub(super) backoff: Option<Duration>,
    /// The earliest time at which a task's only attempt becomes a straggler. From then on, that task is
    /// eligible for a second attempt.
    pub(super) straggler: Option<Duration>,
}

impl Job {
    pub(super) fn new(token: u128, spec: JobSpec, now: Duration) -> Job {
        let maps = Tasks::new(u32::try_from(spec.inputs.len()).unwrap_or(u32::MAX));
        let reduces = Tasks::new(spec.reducers);
        let publish = Tasks::new(1);
        Job::with_tasks(token, Arc::new(spec), now, [maps, reduces, publish])
    }

    pub(super) fn with_tasks(
        token: u128,
        spec: Arc<JobSpec>,
        submitted_at: Duration,
        tasks: [Tasks; 3],
    ) -> Job {
        let [maps, reduces, publish] = tasks;
        Job {
            token,
            spec,
            submitted_at,
            maps,
            reduces,
            publish,
            running: 0,
            served: 0,
            unconfirmed_loss: None,
            failures: Vector::new(),
            end: None,
            queue_entries: QueueEntries::default(),
        }
    }

    /// The current phase. If the output of a map task is lost, the job returns to the map phase. Once all
    /// reduce tasks are finished, however, the job stays in the publish phase, because no task needs the
    /// map outputs any more.
    pub(super) fn phase(&self) -> Phase {
        match (self.reduces.is_done(), self.maps.is_done()) {
            (true, _) => Phase::Publish,
            (false, true) => Phase::Reduce,
            (false, false) => Phase::Map,
        }
    }

    pub(super) fn of_phase(&self, phase: Phase) -> &Tasks {
        match phase {
            Phase::Map => &self.maps,
            Phase::Reduce => &self.reduces,
            Phase::Publish => &self.publish,
        }
    }

    pub(super) fn of_phase_mut(&mut self, phase: Phase) -> &mut Tasks {
        match phase {
            Phase::Map => &mut self.maps,
            Phase::Reduce => &mut self.reduces,
            Phase::Publish => &mut self.publish,
        }
    }

    pub(super) fn task(&self, task: TaskId) -> Option<&Task> {
        let (phase, number) = at(task);
        self.of_phase(phase).get(number)
    }

    pub(super) fn task_mut(&mut self, task: TaskId) -> Option<&mut Task> {
        let (phase, number) = at(task);
        self.of_phase_mut(phase).get_mut(number)
    }

    /// The first pending task of the current phase that this worker may get. `is_alone` is true if every
    /// other worker is idle or is a suspect (it has failed, and has finished no task since).
    pub(super) fn next_pending(&self, worker: WorkerId, is_alone: bool) -> Option<TaskId> {
        let phase = self.phase();
        let first = self.of_phase(phase).pending().first_for(worker, is_alone);
        first.map(|number| task_of(phase, number))
    }

    /// The first pending task of the current phase that has not failed recently.
    pub(super) fn next_fresh(&self) -> Option<TaskId> {
        let phase = self.phase();
        self.of_phase(phase).pending().first_for_any().map(|number| task_of(phase, number))
    }

    /// The tasks that may get a second attempt at `now`, the longest-running one first.
    pub(super) fn stragglers(&self, now: Duration) -> impl Iterator<Item = TaskId> {
        let phase = self.phase();
        let tasks = self.of_phase(phase);
        let until = tasks.straggler_threshold().and_then(|threshold| now.checked_sub(threshold));
        let late = move |(since, number)| {
            until.is_some_and(|until| since <= until).then(|| task_of(phase, number))
        };
        tasks.alone().map_while(late)
    }

    /// Calculates the entries that the job should have in the queues of `State`.
    pub(super) fn wanted_queue_entries(&self, id: JobId) -> QueueEntries {
        if self.end.is_some() {
            return QueueEntries::default();
        }
        let tasks = self.of_phase(self.phase());
        let turn = Turn { running: self.running, served: self.served, job: id };
        QueueEntries {
            ready: tasks.pending().eligible().map(|eligible| (turn, eligible)),
            fresh: tasks.pending().first_for_any().map(|_| turn),
            backoff: PHASES
                .iter()
                .filter_map(|phase| self.of_phase(*phase).next_backoff_end())
                .min(),
            straggler: tasks.next_straggler(),
        }
    }

    /// Ends the backoffs that are over at `now`. During its backoff, a failed task is withheld from
    /// the worker that failed at it.
    pub(super) fn end_backoffs(&mut self, now: Duration) {
        PHASES.iter().for_each(|phase| self.of_phase_mut(*phase).end_backoffs(now));
    }

    /// The attempts that produced the inputs of `task`. `None` if one of the inputs is missing,
    /// because the task that produces it is not finished.
    pub(super) fn inputs(&self, task: TaskId) -> Option<Vec<Attempt>> {
        let inputs = match task {
            TaskId::Map(_) => return Some(Vec::new()),
            TaskId::Reduce(_) => &self.maps,
            TaskId::Publish => &self.reduces,
        };
        inputs.iter().map(|task| Some(task.finished?.attempt)).collect()
    }

    pub(super) fn remember(&mut self, failure: Failure) {
        self.failures.push_back(failure);
        if self.failures.len() > FAILURES_KEPT {
            self.failures.pop_front();
        }
    }

    /// Ends the job, and drops its tasks and inputs to free their memory.
    pub(super) fn end(&mut self, end: End) {
        for phase in PHASES {
            self.of_phase_mut(phase).end();
        }
        let spec = &self.spec;
        self.spec = Arc::new(JobSpec {
            job: spec.job.clone(),
            arguments: Default::default(),
            inputs: Vec::new(),
            output: spec.output.clone(),
            ..**spec
        });
        self.end = Some(end);
    }

    pub(super) fn state(&self) -> JobState {
        self.end.as_ref().map_or(JobState::Unfinished, |end| end.state.clone())
    }

    pub(super) fn summary(&self, id: JobId) -> JobSummary {
        let state = match self.state() {
            JobState::Failed(_) => JobState::Failed(String::new()),
            other @ (JobState::Unfinished | JobState::Succeeded | JobState::Cancelled) => other,
        };
        JobSummary {
            id,
            job: self.spec.job.clone(),
            state,
            phase: self.phase(),
            maps: self.maps.progress(),
            reduces: self.reduces.progress(),
            running: self.running,
        }
    }
}

/// The phase of a task, and the number of the task in this phase, counted from 0.
pub(super) fn at(task: TaskId) -> (Phase, u32) {
    match task {
        TaskId::Map(number) => (Phase::Map, number),
        TaskId::Reduce(number) => (Phase::Reduce, number),
        TaskId::Publish => (Phase::Publish, 0),
    }
}

pub(super) fn task_of(phase: Phase, number: u32) -> TaskId {
    match phase {
        Phase::Map => TaskId::Map(number),
        Phase::Reduce => TaskId::Reduce(number),
        Phase::Publish => TaskId::Publish,
    }
}
