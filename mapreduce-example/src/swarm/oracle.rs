//! A second, simple implementation of the coordinator's rules. It keeps the whole history and scans
//! all of it for each decision. `Oracle::apply` returns the answer that the coordinator must give.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::coordinator::limits::{
    BACKOFF, BACKOFF_MAX, LEASE, STRAGGLER_AFTER, STRAGGLER_FACTOR, STRAGGLER_MIN, SUSPECTED_FOR,
    check, tasks_lost_max,
};
use crate::coordinator::{Command, Instructions, JobState, Report, Response, WorkerId};
use crate::task::{Attempt, AttemptId, JobId, JobSpec, Split, TaskId};

/// The state that the coordinator should have. Unlike the coordinator, this model does not limit
/// the size of its state.
#[derive(Debug, Default)]
pub(crate) struct Oracle {
    time: Duration,
    is_closed: bool,
    jobs: BTreeMap<JobId, Job>,
    /// The suspects: workers that have failed at a task and have not finished one since. Each maps to the
    /// time of its last failure, and to the jobs in which it failed.
    suspects: BTreeMap<WorkerId, (Duration, BTreeSet<JobId>)>,
}

#[derive(Debug)]
struct Job {
    token: u128,
    spec: JobSpec,
    end: Option<JobState>,
    /// The log index of the latest command that handed out a task of this job. Until the first task
    /// is handed out, this is the index of the command that submitted the job.
    served: u64,
    /// A report that a map output is lost. The coordinator does not trust the report yet, because the
    /// reporting worker may be broken. Holds that worker and the time of its report. Reset to `None` when a
    /// reduce attempt that started after the report succeeds, since that attempt has read all map outputs.
    unconfirmed_loss: Option<(WorkerId, Duration)>,
    tasks: BTreeMap<TaskId, Task>,
}

#[derive(Debug, Default)]
struct Task {
    /// All attempts so far. The first one has the number 1.
    attempts: Vec<AttemptRecord>,
    failures: u32,
    /// The worker and the time of the latest failure of this task. An unreadable input counts as a
    /// failure.
    failed: Option<(WorkerId, Duration)>,
    losses: u32,
}

#[derive(Debug)]
struct AttemptRecord {
    worker: WorkerId,
    since: Duration,
    ends_at: Duration,
    /// Whether the worker has continued the attempt after its lease had expired.
    is_resumed: bool,
    outcome: Outcome,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
enum Outcome {
    Runs,
    /// The attempt has failed, was stopped or lost its lease. If it reports a success anyway, the
    /// coordinator accepts the report.
    Gone,
    /// The attempt provides the output of the task. The duration of the attempt is `None` if it is
    /// not known.
    Finished(Option<Duration>),
    /// This attempt or a later one finished the task, but the output was then lost. The coordinator ignores
    /// any further success report of this attempt.
    Void,
}

impl Oracle {
    /// Advances the log time, and ends the task leases that have expired.
    pub(crate) fn advance(&mut self, time: Duration) {
        self.time = time;
        self.suspects.retain(|_, (at, _)| *at + SUSPECTED_FOR > time);
        let ended =
            self.all().filter(|(_, one)| one.outcome == Outcome::Runs && one.ends_at <= time);
        let mut ended: Vec<_> = ended.map(|(id, one)| (one.ends_at, id)).collect();
        ended.sort_unstable();
        for (_, id) in ended {
            // This attempt may have ended already: an earlier iteration ends the whole job if a
            // task was lost too often.
            if self.one(id).is_some_and(|one| one.outcome == Outcome::Runs) {
                self.set(id, Outcome::Gone);
                self.lost(id.job, id.task, true, "with its worker");
            }
        }
    }

    /// Applies a command at a log index, and returns the expected answer.
    pub(crate) fn apply(&mut self, index: u64, time: Duration, command: Command) -> Response {
        self.advance(time);
        match command {
            Command::Submit { token, spec } => self.submit(JobId(index), token, spec),
            Command::Cancel { job } => match self.jobs.get(&job).map(|job| &job.end) {
                None => Response::NoJob,
                Some(Some(JobState::Cancelled)) => Response::Cancelled,
                Some(Some(_)) => Response::HasEnded,
                Some(None) => {
                    self.end(job, JobState::Cancelled);
                    Response::Cancelled
                }
            },
            Command::Work { worker, running, reports, slots } => {
                reports.into_iter().for_each(|report| self.handle_report(worker, report));
                let stop = self.renew(worker, &running);
                let mut begin = Vec::new();
                for _ in 0..slots {
                    begin.extend(self.hand_out(index, worker));
                }
                Response::Work(Instructions { begin, stop, lease: LEASE, ends: self.has_ended() })
            }
            Command::Leave { worker, reports } => {
                reports.into_iter().for_each(|report| self.handle_report(worker, report));
                self.renew(worker, &[]);
                Response::Left
            }
            Command::Close => {
                self.is_closed = true;
                Response::Closed
            }
            Command::Open => {
                self.is_closed = false;
                Response::Opened
            }
            Command::Forget { job } => match self.jobs.get(&job).map(|job| &job.end) {
                None => Response::NoJob,
                Some(None) => Response::HasNotEnded,
                Some(Some(_)) => {
                    self.jobs.remove(&job);
                    Response::Forgotten
                }
            },
        }
    }

    /// The running attempts, with their workers and the ends of their leases.
    pub(crate) fn running(&self) -> BTreeMap<AttemptId, (WorkerId, Duration)> {
        let running = self.all().filter(|(_, one)| one.outcome == Outcome::Runs);
        running.map(|(id, one)| (id, (one.worker, one.ends_at))).collect()
    }

    /// The next time at which the backoff of a failed task ends.
    #[cfg(test)]
    pub(crate) fn next_backoff_end(&self) -> Option<Duration> {
        let open = self.jobs.values().filter(|job| job.end.is_none());
        let tasks = open.flat_map(|job| job.tasks.values());
        let waiting = tasks.filter(|task| task.finished().is_none() && task.running() == 0);
        let failed = waiting.filter_map(|task| task.failed);
        let backoffs = failed.flat_map(|(_, at)| [at + BACKOFF, at + BACKOFF_MAX]);
        let backoffs = backoffs.chain(self.suspects.values().map(|(at, _)| *at + BACKOFF_MAX));
        backoffs.filter(|until| *until > self.time).min()
    }

    /// The state of a job, if the job is known.
    #[cfg(test)]
    pub(crate) fn state(&self, id: JobId) -> Option<JobState> {
        self.jobs.get(&id).map(|job| job.end.clone().unwrap_or(JobState::Unfinished))
    }

    /// The finished tasks of a job and the attempts that finished them. Empty after the job has
    /// ended.
    pub(crate) fn finished(&self, id: JobId) -> BTreeMap<TaskId, Attempt> {
        let tasks = self.jobs.get(&id).into_iter().flat_map(|job| &job.tasks);
        tasks.filter_map(|(id, task)| Some((*id, task.finished()?.0))).collect()
    }

    /// The IDs of all known jobs.
    pub(crate) fn jobs(&self) -> impl Iterator<Item = JobId> {
        self.jobs.keys().copied()
    }

    fn submit(&mut self, id: JobId, token: u128, spec: JobSpec) -> Response {
        if let Some((id, _)) = self.jobs.iter().find(|(_, job)| job.token == token) {
            return Response::Submitted(*id);
        }
        if self.is_closed {
            let why = "no more jobs are taken, until somebody opens the coordinator: see `open`";
            return Response::Refused(why.to_owned());
        }
        if let Err(why) = check(&spec) {
            return Response::Refused(why);
        }
        let maps = (0u32..).zip(&spec.inputs).map(|(number, _)| TaskId::Map(number));
        let reduces = (0..spec.reducers).map(TaskId::Reduce);
        let all = maps.chain(reduces).chain([TaskId::Publish]);
        let tasks = all.map(|task| (task, Task::default())).collect();
        self.jobs.insert(
            id,
            Job { token, spec, end: None, served: id.0, unconfirmed_loss: None, tasks },
        );
        Response::Submitted(id)
    }

    fn handle_report(&mut self, worker: WorkerId, report: Report) {
        let id = report.attempt();
        let Some(one) = self.one(id) else { return };
        let runs = one.outcome == Outcome::Runs;
        let since = one.since;
        let is_its = one.worker == worker;
        let is_timed = runs && !one.is_resumed;
        let may_finish = matches!(one.outcome, Outcome::Runs | Outcome::Gone)
            && self.task(id).is_some_and(|task| task.finished().is_none());
        if runs && !is_its {
            return;
        }
        match report {
            Report::Finished(..) if may_finish => {
                let took = is_timed.then(|| self.time - since);
                if let (true, TaskId::Reduce(_)) = (runs, id.task)
                    && let Some(job) = self.jobs.get_mut(&id.job)
                {
                    job.unconfirmed_loss =
                        job.unconfirmed_loss.filter(|(_, at)| !is_timed || since < *at);
                }
                self.suspects.remove(&worker);
                self.stop_all(|other| (other.job, other.task) == (id.job, id.task));
                self.set(id, Outcome::Finished(took));
                if self.jobs.get(&id.job).is_some_and(Job::is_reduced) {
                    self.stop_all(|map| map.job == id.job && matches!(map.task, TaskId::Map(_)));
                }
                if id.task == TaskId::Publish {
                    self.end(id.job, JobState::Succeeded);
                }
            }
            Report::Failed(_, text) if runs => self.failed(id, &text),
            Report::LostMap { map, lost, .. } => {
                let map = AttemptId { task: TaskId::Map(map), attempt: lost, ..id };
                let is_sensible = matches!(id.task, TaskId::Reduce(_)) && self.task(map).is_some();
                if !is_sensible {
                    if runs {
                        let text = format!(
                            "{} says that {} is lost, and does not build upon it",
                            id.task, map.task
                        );
                        self.failed(id, &text);
                    }
                    return;
                }
                let is_there =
                    self.one(map).is_some_and(|one| matches!(one.outcome, Outcome::Finished(_)));
                let unconfirmed_loss = self.jobs.get(&id.job).and_then(|job| job.unconfirmed_loss);
                let is_sure = !self.are_there_others_for(id.job, worker)
                    || unconfirmed_loss.is_some_and(|(of, _)| of != worker);
                let has_waited =
                    unconfirmed_loss.is_some_and(|(_, at)| at + BACKOFF_MAX <= self.time);
                if runs {
                    self.set(id, Outcome::Gone);
                }
                if may_finish && is_there && !is_sure {
                    let word = Some((worker, self.time));
                    let Some(job) = self.jobs.get_mut(&id.job) else { return };
                    job.unconfirmed_loss = job.unconfirmed_loss.or(word);
                    if let (true, Some(reduce)) = (runs, job.tasks.get_mut(&id.task)) {
                        reduce.failed = word;
                    }
                }
                if may_finish && is_there && (is_sure || has_waited) {
                    for number in 1..=lost.0 {
                        self.set(AttemptId { attempt: Attempt(number), ..map }, Outcome::Void);
                    }
                    if let (true, Some(job)) = (is_sure, self.jobs.get_mut(&id.job)) {
                        job.unconfirmed_loss = job.unconfirmed_loss.and(Some((worker, self.time)));
                    }
                    self.lost(map.job, map.task, is_sure, "with what it had written");
                }
            }
            Report::Finished(..) | Report::GaveBack(_) | Report::Failed(..) => {
                if runs {
                    self.set(id, Outcome::Gone);
                }
            }
        }
    }

    fn failed(&mut self, id: AttemptId, text: &str) {
        self.set(id, Outcome::Gone);
        let Some(worker) = self.one(id).map(|one| one.worker) else { return };
        let is_alone = !self.are_there_others_for(id.job, worker);
        let was_suspect = self.suspects.contains_key(&worker);
        let (at, jobs) = self.suspects.entry(worker).or_default();
        *at = self.time;
        jobs.insert(id.job);
        let Some(job) = self.jobs.get_mut(&id.job) else { return };
        let (max, Some(task)) = (job.spec.failures_max, job.tasks.get_mut(&id.task)) else {
            return;
        };
        let is_repeated = task.failed.is_some_and(|(of, _)| of == worker);
        let is_new = is_alone || !(is_repeated || was_suspect);
        task.failures += u32::from(is_new);
        task.failed = Some((worker, self.time));
        if is_new && task.failures == max {
            let times = if max == 1 { "" } else { &format!(" {max} times, the last time") };
            let text = format!("{} failed{times}: {text}", id.task);
            self.end(id.job, JobState::Failed(text));
        }
    }

    fn lost(&mut self, id: JobId, task: TaskId, counts: bool, how: &str) {
        let Some(job) = self.jobs.get_mut(&id) else { return };
        let (max, Some(lost)) = (tasks_lost_max(&job.spec), job.tasks.get_mut(&task)) else {
            return;
        };
        lost.losses += u32::from(counts);
        if counts && lost.losses == max {
            let spec = &job.spec;
            let place = match task {
                TaskId::Map(number) => {
                    let Split { input, offset, len } = &spec.inputs[number as usize];
                    format!("{}: {input}, bytes {offset} to {}", spec.job, offset + len)
                }
                TaskId::Reduce(_) | TaskId::Publish => spec.job.clone(),
            };
            let text = format!("{task} ({place}) was lost {max} times, the last time {how}");
            self.end(id, JobState::Failed(text));
        }
    }

    /// Renews a worker's leases on the attempts in `named`. Returns the attempts that the worker
    /// must stop.
    fn renew(&mut self, worker: WorkerId, named: &[AttemptId]) -> Vec<AttemptId> {
        let now = self.time;
        let ends_at = self.time + LEASE;
        let mut held = BTreeSet::new();
        for id in named {
            let is_of_use = self.jobs.get(&id.job).is_some_and(|job| job.is_of_use(id.task));
            let Some(task) = self.jobs.get_mut(&id.job).and_then(|job| job.tasks.get_mut(&id.task))
            else {
                continue;
            };
            let is_free = task.finished().is_none() && task.running() == 0;
            let number = (id.attempt.0 as usize).wrapping_sub(1);
            let Some(one) = task.attempts.get_mut(number) else { continue };
            match one.outcome {
                Outcome::Runs if one.worker == worker => one.ends_at = ends_at,
                // The lease had expired, and no other worker has taken over the task.
                Outcome::Gone if is_free && is_of_use => {
                    *one = AttemptRecord {
                        worker,
                        since: now,
                        ends_at,
                        is_resumed: true,
                        outcome: Outcome::Runs,
                    };
                    task.losses = task.losses.saturating_sub(1);
                }
                Outcome::Runs | Outcome::Gone | Outcome::Finished(_) | Outcome::Void => continue,
            }
            held.insert(*id);
        }
        for (id, (of, _)) in self.running() {
            if of == worker && !held.contains(&id) {
                self.set(id, Outcome::Gone);
            }
        }
        named.iter().copied().filter(|id| !held.contains(id)).collect()
    }

    fn hand_out(&mut self, index: u64, worker: WorkerId) -> Option<AttemptId> {
        let backup = || if self.is_in_backoff(worker) { None } else { self.backup(worker) };
        let (job, task) = self.pending(worker).or_else(backup)?;
        let since = self.time;
        let ends_at = self.time + LEASE;
        self.jobs.get_mut(&job)?.served = index;
        let attempts = &mut self.jobs.get_mut(&job)?.tasks.get_mut(&task)?.attempts;
        attempts.push(AttemptRecord {
            worker,
            since,
            ends_at,
            is_resumed: false,
            outcome: Outcome::Runs,
        });
        let attempt = Attempt(u32::try_from(attempts.len()).ok()?);
        Some(AttemptId { job, task, attempt })
    }

    /// Returns whether a worker may take a pending task.
    ///
    /// A suspect is a worker that has failed and has not finished a task since. Two rules steer a failed task
    /// to a healthy worker. They apply while some other worker is busy and not a suspect. First, the worker
    /// that last failed at the task cannot take it again for `BACKOFF_MAX`. Second, a suspect whose own
    /// failure is recent cannot take a task at which another worker has recently failed.
    ///
    /// If every other worker is idle or a suspect, the worker that failed waits only for
    /// `BACKOFF`.
    fn may_have(&self, worker: WorkerId, task: &Task) -> bool {
        task.failed.is_none_or(|(of, at)| {
            let has_rested = |rest| at + rest <= self.time;
            let is_alone = || !self.are_there_others(worker);
            has_rested(BACKOFF_MAX)
                || (of != worker && !self.is_in_backoff(worker))
                || (of == worker && has_rested(BACKOFF) && is_alone())
        })
    }

    fn is_in_backoff(&self, worker: WorkerId) -> bool {
        let has_failed =
            self.suspects.get(&worker).is_some_and(|(at, _)| *at + BACKOFF_MAX > self.time);
        has_failed && self.are_there_others(worker)
    }

    /// Returns whether a busy worker other than `worker` might succeed at `job`. Any worker that is not in
    /// `suspects` might. A worker in `suspects` counts only if it is running an attempt of `job`, and all its
    /// failures were in a single other job.
    fn are_there_others_for(&self, job: JobId, worker: WorkerId) -> bool {
        self.running().into_iter().any(|(id, (of, _))| {
            let jobs = self.suspects.get(&of).map(|(_, jobs)| jobs);
            let may_do_better =
                |jobs: &BTreeSet<JobId>| jobs.len() == 1 && !jobs.contains(&job) && id.job == job;
            of != worker && jobs.is_none_or(may_do_better)
        })
    }

    /// Returns whether any other worker is running an attempt and is not in `suspects`.
    pub(crate) fn are_there_others(&self, worker: WorkerId) -> bool {
        let mut workers = self.running().into_values().map(|(of, _)| of);
        workers.any(|of| of != worker && !self.suspects.contains_key(&of))
    }

    /// Chooses a waiting task for a worker. Prefers the job with the fewest running attempts, then
    /// the job that was served least recently, then the oldest job.
    fn pending(&self, worker: WorkerId) -> Option<(JobId, TaskId)> {
        let unfinished = self.jobs.iter().filter(|(_, job)| job.end.is_none());
        let pending = unfinished.filter_map(|(id, job)| {
            let mut tasks = job.of_phase();
            let (task, _) = tasks.find(|(_, task)| {
                task.finished().is_none() && task.running() == 0 && self.may_have(worker, task)
            })?;
            let running: usize = job.tasks.values().map(Task::running).sum();
            Some((running, job.served, *id, task))
        });
        pending.min().map(|(_, _, job, task)| (job, task))
    }

    /// Chooses a straggler for a second, concurrent attempt by this worker. A straggler is a task whose only
    /// running attempt takes longer than expected. Only stragglers that are running on another worker
    /// qualify. Prefers the job that has the most overdue straggler.
    fn backup(&self, worker: WorkerId) -> Option<(JobId, TaskId)> {
        let mut jobs = Vec::new();
        for (id, job) in self.jobs.iter().filter(|(_, job)| job.end.is_none()) {
            let Some(threshold) = job.straggler_threshold() else { continue };
            let mut alone: Vec<_> = job
                .of_phase()
                .filter(|(_, task)| task.finished().is_none() && task.running() == 1)
                .filter_map(|(number, task)| {
                    let one = task.attempts.iter().find(|one| one.outcome == Outcome::Runs)?;
                    // A worker that failed at this task recently does not get a backup attempt at
                    // the task.
                    let has_failed = task
                        .failed
                        .is_some_and(|(of, at)| of == worker && at + BACKOFF_MAX > self.time);
                    let is_for_it = one.worker != worker && !has_failed;
                    Some((one.since + threshold, number, is_for_it))
                })
                .filter(|(late_at, ..)| *late_at <= self.time)
                .collect();
            alone.sort_unstable();
            if let Some((late_at, ..)) = alone.first() {
                jobs.push((*late_at, *id, alone));
            }
        }
        jobs.sort_unstable();
        let all = jobs.into_iter().flat_map(|(_, job, alone)| {
            alone.into_iter().map(move |(_, task, is_for_it)| (job, task, is_for_it))
        });
        let mut for_it = all.filter(|(.., is_for_it)| *is_for_it);
        for_it.next().map(|(job, task, _)| (job, task))
    }

    fn has_ended(&self) -> bool {
        self.is_closed && self.jobs.values().all(|job| job.end.is_some())
    }

    fn end(&mut self, id: JobId, state: JobState) {
        if let Some(job) = self.jobs.get_mut(&id) {
            job.end = Some(state);
            job.tasks.clear();
        }
    }

    fn stop_all(&mut self, which: impl Fn(AttemptId) -> bool) {
        let running: Vec<AttemptId> = self.running().into_keys().filter(|id| which(*id)).collect();
        running.into_iter().for_each(|id| self.set(id, Outcome::Gone));
    }

    fn all(&self) -> impl Iterator<Item = (AttemptId, &AttemptRecord)> {
        self.jobs.iter().flat_map(|(job, of)| {
            of.tasks.iter().flat_map(|(task, of)| {
                (1..).zip(&of.attempts).map(|(number, one)| {
                    (AttemptId { job: *job, task: *task, attempt: Attempt(number) }, one)
                })
            })
        })
    }

    fn task(&self, id: AttemptId) -> Option<&Task> {
        self.jobs.get(&id.job)?.tasks.get(&id.task)
    }

    fn one(&self, id: AttemptId) -> Option<&AttemptRecord> {
        self.task(id)?.attempts.get(usize::try_from(id.attempt.0).ok()?.checked_sub(1)?)
    }

    fn set(&mut self, id: AttemptId, outcome: Outcome) {
        let task = self.jobs.get_mut(&id.job).and_then(|job| job.tasks.get_mut(&id.task));
        for (number, one) in (1..).zip(task.into_iter().flat_map(|task| &mut task.attempts)) {
            if number == id.attempt.0 {
                one.outcome = outcome;
            }
        }
    }
}

impl Job {
    fn is_reduced(&self) -> bool {
        let is_open = |(id, task): (&TaskId, &Task)| {
            matches!(id, TaskId::Reduce(_)) && task.finished().is_none()
        };
        !self.tasks.iter().any(is_open)
    }

    /// All tasks of the current phase, finished or not.
    fn of_phase(&self) -> impl Iterator<Item = (TaskId, &Task)> {
        let is_open = |(_, task): &(&TaskId, &Task)| task.finished().is_none();
        let is_map = |id: &TaskId| matches!(id, TaskId::Map(_));
        let is_reduce = |id: &TaskId| matches!(id, TaskId::Reduce(_));
        let is_mapped = !self.tasks.iter().filter(is_open).any(|(id, _)| is_map(id));
        let is_reduced = self.is_reduced();
        let tasks = self.tasks.iter().map(|(id, task)| (*id, task));
        tasks.filter(move |(id, _)| match (is_reduced, is_mapped) {
            (true, _) => *id == TaskId::Publish,
            (false, true) => is_reduce(id),
            (false, false) => is_map(id),
        })
    }

    /// Returns whether the job still needs the output of a task.
    fn is_of_use(&self, task: TaskId) -> bool {
        let is_needed = !matches!(task, TaskId::Map(_)) || !self.is_reduced();
        self.end.is_none() && is_needed
    }

    fn straggler_threshold(&self) -> Option<Duration> {
        let mut all = 0;
        let mut done = 0;
        let mut took = Vec::new();
        for (_, task) in self.of_phase() {
            match task.finished() {
                None if task.running() == 0 => return None,
                None => {}
                Some((_, after)) => {
                    done += 1;
                    took.extend(after);
                }
            }
            all += 1;
        }
        took.sort_unstable();
        let middle = took.len().saturating_sub(1) / 2;
        Some(match took.get(middle) {
            Some(median) if 2 * done >= all => {
                STRAGGLER_AFTER.min((*median * STRAGGLER_FACTOR).max(STRAGGLER_MIN))
            }
            Some(_) | None => STRAGGLER_AFTER,
        })
    }
}

impl Task {
    fn finished(&self) -> Option<(Attempt, Option<Duration>)> {
        (1..).zip(&self.attempts).find_map(|(number, one)| match one.outcome {
            Outcome::Finished(took) => Some((Attempt(number), took)),
            Outcome::Runs | Outcome::Gone | Outcome::Void => None,
        })
    }

    fn running(&self) -> usize {
        self.attempts.iter().filter(|one| one.outcome == Outcome::Runs).count()
    }
}
