//! The state of the coordinator, and what each command changes.
//!
//! `State::work` hands out tasks. `State::advance` makes the tasks of silent workers pending again,
//! and `State::failed` does so after a reported failure.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use imbl::{OrdMap, OrdSet};

use super::attempts::{Attempts, Running};
use super::command::{Failure, Instructions, JobState, Phase, Report, Response, WorkerId};
use super::job::{End, Job, QueueEntries, Turn, at};
use super::limits::{
    self, ATTEMPTS_MAX, BACKOFF_MAX, JOBS_ENDED_MAX, JOBS_QUEUED_MAX, LEASE, QUEUED_BYTES_MAX,
    QUEUED_TASKS_MAX, SLOTS_MAX,
};
use super::offers::Offers;
use super::suspects::{FailedAt, Suspects};
use super::tasks::{Failed, Finished};
use crate::task::{Attempt, AttemptId, Counts, JobId, JobSpec, TaskId};

/// The replicated state. Cheap to clone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct State {
    /// The current log time ([`Context::time`](raft_rsm::Context::time)), on which all replicas
    /// agree.
    pub(super) time: Duration,
    /// The index of the last applied log entry.
    pub(super) index: u64,
    /// Whether the coordinator accepts no more jobs.
    pub(super) is_closed: bool,
    pub(super) jobs: OrdMap<JobId, Arc<Job>>,
    pub(super) tokens: OrdMap<u128, JobId>,
    pub(super) attempts: Attempts,
    pub(super) suspects: Suspects,
    /// The jobs with a pending task, in the order in which they are served.
    pub(super) ready: Offers<Turn>,
    /// The jobs with a pending task that has not failed recently. While other workers are busy, a
    /// worker that has failed recently gets only such tasks.
    pub(super) fresh: OrdSet<Turn>,
    /// The jobs with a failed task in its backoff, ordered by the time at which the next backoff
    /// ends. During its backoff, a task is withheld from the worker that failed at it.
    pub(super) backoffs: OrdSet<(Duration, JobId)>,
    /// The jobs with an attempt that may become a straggler, ordered by the time at which the attempt becomes
    /// one. A straggler is an attempt that has run for too long. Its task gets a second attempt on another
    /// worker.
    pub(super) stragglers: OrdSet<(Duration, JobId)>,
    /// The ended jobs, by the index of the log entry that ended them.
    pub(super) ended: OrdSet<(u64, JobId)>,
    /// The number and size of all jobs that have not ended.
    pub(super) queued: Queued,
}

/// The number of jobs that have not ended, the number of their tasks, and the size of their
/// specifications in bytes.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Queued {
    pub(super) jobs: usize,
    pub(super) tasks: usize,
    pub(super) bytes: usize,
}

impl State {
    /// Moves log time forward, and removes the attempts with an expired lease. Their workers have
    /// crashed or are silent, so the tasks become pending and are handed out again.
    pub(super) fn advance(&mut self, index: u64, time: Duration) {
        self.index = index;
        self.time = time;
        while let Some(id) = self.attempts.take_ended(time) {
            self.gone(id);
            self.lost(id.job, id.task, "with its worker");
        }
        self.suspects.advance(time);
        while let Some((until, id)) = self.backoffs.get_min().copied()
            && until <= time
        {
            self.backoffs.remove(&(until, id));
            if let Some(job) = self.jobs.get_mut(&id) {
                Arc::make_mut(job).end_backoffs(time);
            }
            self.queue(id);
        }
    }

    /// The next time at which [`State::advance`] has work to do, or at which an attempt becomes a
    /// straggler.
    pub(super) fn due(&self) -> Option<Duration> {
        // Skip the attempts that are already stragglers. Their tasks wait for a free worker, so
        // they need no timer.
        let later = (Bound::Excluded((self.time, JobId(u64::MAX))), Bound::Unbounded);
        let straggler = self.stragglers.range(later).next().map(|(due, _)| *due);
        let backoff = self.backoffs.get_min().map(|(until, _)| *until);
        let suspect = self.suspects.next_backoff_end(self.time);
        self.attempts.next_end().into_iter().chain(straggler).chain(backoff).chain(suspect).min()
    }

    pub(super) fn submit(&mut self, token: u128, spec: JobSpec) -> Response {
        if let Some(id) = self.tokens.get(&token) {
            return Response::Submitted(*id);
        }
        if let Err(why) = self.has_room(&spec) {
            return Response::Refused(why);
        }
        let id = JobId(self.index);
        let mut job = Job::new(token, spec, self.time);
        job.served = self.index;
        self.tokens.insert(token, id);
        self.queued.add(&job.spec);
        self.jobs.insert(id, Arc::new(job));
        self.queue(id);
        Response::Submitted(id)
    }

    pub(super) fn has_room(&self, spec: &JobSpec) -> Result<(), String> {
        if self.is_closed {
            return Err("no more jobs are taken, until somebody opens the coordinator: see `open`"
                .to_owned());
        }
        limits::check(spec)?;
        let mut queued = self.queued;
        queued.add(spec);
        let is_full = queued.jobs > JOBS_QUEUED_MAX
            || queued.tasks > QUEUED_TASKS_MAX
            || queued.bytes > QUEUED_BYTES_MAX;
        match is_full {
            true => Err(format!(
                "there are {} jobs with {} tasks in the queue, and there is no room for {} more tasks: try again later",
                self.queued.jobs,
                self.queued.tasks,
                limits::tasks(spec)
            )),
            false => Ok(()),
        }
    }

    pub(super) fn cancel(&mut self, id: JobId) -> Response {
        match self.jobs.get(&id).map(|job| job.state()) {
            None => Response::NoJob,
            Some(JobState::Unfinished) => {
                self.end(id, JobState::Cancelled);
                Response::Cancelled
            }
            Some(JobState::Cancelled) => Response::Cancelled,
            Some(JobState::Succeeded | JobState::Failed(_)) => Response::HasEnded,
        }
    }

    pub(super) fn forget(&mut self, id: JobId) -> Response {
        let Some(job) = self.jobs.get(&id) else { return Response::NoJob };
        let Some(end) = &job.end else { return Response::HasNotEnded };
        self.ended.remove(&(end.index, id));
        self.drop_job(id);
        Response::Forgotten
    }

    /// Answers a worker that reports its attempts and asks for tasks. No other function hands out
    /// tasks.
    pub(super) fn work(
        &mut self,
        worker: WorkerId,
        running: &[AttemptId],
        reports: Vec<Report>,
        slots: u32,
    ) -> Response {
        self.handle_report(worker, reports);
        let ends_at = self.time.saturating_add(LEASE);
        let (kept, stop): (BTreeSet<AttemptId>, Vec<AttemptId>) = {
            let mut is_kept = |id: &AttemptId| {
                self.attempts.renew(worker, *id, ends_at) || self.resume(worker, *id)
            };
            let (kept, stop): (Vec<_>, Vec<_>) =
                running.iter().take(SLOTS_MAX).copied().partition(|id| is_kept(id));
            (kept.into_iter().collect(), stop)
        };
        let unheard: Vec<AttemptId> =
            self.attempts.of_worker(worker).filter(|id| !kept.contains(id)).collect();
        unheard.into_iter().for_each(|id| self.give_back(id));
        let slots = usize::try_from(slots).unwrap_or(SLOTS_MAX).min(SLOTS_MAX);
        let mut begin = Vec::new();
        while begin.len() < slots
            && let Some((job, task)) = self.next_for(worker)
        {
            begin.extend(self.hand_out(worker, job, task));
        }
        Response::Work(Instructions { begin, stop, lease: LEASE, ends: self.has_ended() })
    }

    pub(super) fn leave(&mut self, worker: WorkerId, reports: Vec<Report>) -> Response {
        self.handle_report(worker, reports);
        let all: Vec<AttemptId> = self.attempts.of_worker(worker).collect();
        all.into_iter().for_each(|id| self.give_back(id));
        Response::Left
    }

    /// Whether the workers should exit, because the coordinator is closed and all jobs have ended.
    pub(super) fn has_ended(&self) -> bool {
        self.is_closed && self.queued.jobs == 0
    }

    /// Chooses the next task for a worker: a pending task, or else a straggler for a second
    /// attempt. While other workers are busy, a worker that has failed recently gets only tasks
    /// that have not failed recently.
    pub(super) fn next_for(&self, worker: WorkerId) -> Option<(JobId, TaskId)> {
        let is_alone = !self.are_there_others(worker);
        if !is_alone && self.suspects.is_in_backoff(worker, self.time) {
            let id = self.fresh.get_min()?.job;
            return self.jobs.get(&id)?.next_fresh().map(|task| (id, task));
        }
        let pending =
            self.ready.first_for(worker, is_alone).and_then(|Turn { job: id, .. }| {
                self.jobs.get(&id)?.next_pending(worker, is_alone).map(|task| (id, task))
            });
        pending.or_else(|| self.backup_for(worker))
    }

    /// Whether any other worker runs an attempt and is not a suspect. A suspect is a worker that has
    /// failed, and has finished no task since. Most workers are not suspects, so the search is short.
    fn are_there_others(&self, worker: WorkerId) -> bool {
        self.attempts.workers().any(|of| of != worker && self.suspects.failed_at(of).is_none())
    }

    /// Whether another worker might succeed at this job. Only workers that are running an attempt are
    /// considered. Such a worker qualifies if it is not a suspect (see `are_there_others`). A suspect
    /// qualifies only if it is running an attempt of this job, and all its failures were in a single other
    /// job.
    fn are_there_others_for(&self, job: JobId, worker: WorkerId) -> bool {
        self.attempts.workers().any(|of| {
            let may_do_better = match self.suspects.failed_at(of) {
                None => true,
                Some(FailedAt::One(other)) => other != job && self.attempts.has(of, job),
                Some(FailedAt::Several) => false,
            };
            of != worker && may_do_better
        })
    }

    /// The first straggling task at which this worker may start a second attempt. The worker must
    /// not run the task already, and must not have failed at it recently. These conditions exclude
    /// few tasks, so the search is short.
    fn backup_for(&self, worker: WorkerId) -> Option<(JobId, TaskId)> {
        let late = self.stragglers.iter().take_while(|(due, _)| *due <= self.time);
        let mut tasks = late
            .filter_map(|(_, id)| Some((*id, self.jobs.get(id)?)))
            .flat_map(|(id, job)| job.stragglers(self.time).map(move |task| (id, task)));
        tasks.find(|(id, task)| {
            let failed = self.jobs.get(id).and_then(|job| job.task(*task)?.failed);
            let has_rested = |failed: Failed| failed.at.saturating_add(BACKOFF_MAX) <= self.time;
            failed.is_none_or(|failed| failed.worker != worker || has_rested(failed))
                && self.attempts.of_task(*id, *task).all(|(_, running)| running.worker != worker)
        })
    }

    /// Lets a worker continue an attempt after its lease expired, if no other worker has the task and the
    /// result is still needed. The expiry was counted in the task's `losses`. The attempt was not lost
    /// after all, so this function decrements that count.
    fn resume(&mut self, worker: WorkerId, id: AttemptId) -> bool {
        let AttemptId { job: job_id, task, attempt } = id;
        let Some(job) = self.unfinished(job_id) else { return false };
        let is_of_use = at(task).0 >= job.phase()
            && job.task(task).is_some_and(|task| task.may_finish(attempt));
        if !is_of_use || self.attempts.of_task(job_id, task).next().is_some() {
            return false;
        }
        let Some(job) = self.jobs.get_mut(&job_id).map(Arc::make_mut) else { return false };
        job.running += 1;
        if let Some(found) = job.task_mut(task) {
            found.losses = found.losses.saturating_sub(1);
        }
        let since = self.time;
        let ends_at = self.time.saturating_add(LEASE);
        self.attempts.insert(id, Running { worker, since, is_resumed: true, ends_at });
        self.place(job_id, task);
        true
    }

    /// Creates an attempt at a task. If the task has had too many attempts already, ends the job as
    /// failed and returns `None`.
    fn hand_out(&mut self, worker: WorkerId, id: JobId, task: TaskId) -> Option<AttemptId> {
        let since = self.time;
        let ends_at = self.time.saturating_add(LEASE);
        let job = Arc::make_mut(self.jobs.get_mut(&id)?);
        let found = job.task_mut(task)?;
        if found.handed_out >= ATTEMPTS_MAX {
            let place = job.spec.place(task);
            let text =
                format!("{task} ({place}) was handed out {ATTEMPTS_MAX} times and never finished");
            self.end(id, JobState::Failed(limits::cut(text)));
            return None;
        }
        found.handed_out += 1;
        let attempt = AttemptId { job: id, task, attempt: Attempt(found.handed_out) };
        job.running += 1;
        job.served = self.index;
        self.attempts.insert(attempt, Running { worker, since, is_resumed: false, ends_at });
        self.place(id, task);
        Some(attempt)
    }

    fn handle_report(&mut self, worker: WorkerId, reports: Vec<Report>) {
        for report in reports.into_iter().take(SLOTS_MAX) {
            let id = report.attempt();
            let held = self.attempts.get(id).copied();
            // Ignore the report if another worker runs this attempt.
            if held.is_some_and(|running| running.worker != worker) {
                continue;
            }
            match report {
                Report::Finished(id, counts) => self.finished(worker, id, counts, held),
                Report::Failed(id, text) => self.failed(worker, id, text),
                Report::LostMap { attempt, map, lost } => {
                    self.map_lost(worker, attempt, map, lost);
                }
                Report::GaveBack(id) => self.give_back(id),
            }
        }
    }

    /// Finishes the task of this attempt, if the task is unfinished. The report is accepted even if
    /// the lease has expired.
    fn finished(&mut self, worker: WorkerId, id: AttemptId, counts: Counts, held: Option<Running>) {
        let AttemptId { job: job_id, task, attempt } = id;
        self.give_back(id);
        let Some(job) = self.unfinished(job_id) else { return };
        if !job.task(task).is_some_and(|task| task.may_finish(attempt)) {
            return;
        }
        self.suspects.finished(worker);
        let others: Vec<AttemptId> =
            self.attempts.of_task(job_id, task).map(|(other, _)| other).collect();
        others.into_iter().for_each(|other| self.gone(other));
        let took = held.filter(|running| !running.is_resumed);
        let took = took.map(|running| self.time.saturating_sub(running.since));
        let finished = Finished { attempt, counts: limits::cap(counts), took };
        let (phase, number) = at(task);
        if let Some(job) = self.jobs.get_mut(&job_id).map(Arc::make_mut) {
            job.of_phase_mut(phase).finish(number, finished);
            // A successful reduce attempt has read all map outputs. So it disproves any report of a
            // lost output that was made before the attempt started.
            let has_read =
                |loss: &Failed| held.is_some_and(|one| !one.is_resumed && one.since >= loss.at);
            if phase == Phase::Reduce && job.unconfirmed_loss.as_ref().is_some_and(has_read) {
                job.unconfirmed_loss = None;
            }
        }
        self.place(job_id, task);
        match phase {
            Phase::Map => {}
            Phase::Reduce => self.reduced(job_id),
            Phase::Publish => self.end(job_id, JobState::Succeeded),
        }
    }

    /// Once all reduce tasks are finished, stops the map tasks that still run. These tasks were
    /// restarted because their output was lost, but no task needs that output any more.
    fn reduced(&mut self, id: JobId) {
        if !self.jobs.get(&id).is_some_and(|job| job.reduces.is_done()) {
            return;
        }
        let maps: Vec<AttemptId> = self.attempts.of_maps(id).map(|(map, _)| map).collect();
        maps.into_iter().for_each(|map| self.give_back(map));
    }

    /// Handles a reported failure. The task becomes pending and is handed out again, to another
    /// worker if possible.
    ///
    /// The failure normally counts towards the job's `failures_max`. It does not count if another worker
    /// might succeed and this worker seems to be broken. A worker seems broken if it has failed before
    /// and has finished no task since (see `suspects.rs`), or if it also caused this task's previous failure.
    fn failed(&mut self, worker: WorkerId, id: AttemptId, text: String) {
        if self.attempts.get(id).is_none() {
            return;
        }
        let AttemptId { job: job_id, task, attempt } = id;
        let others_work = self.are_there_others_for(job_id, worker);
        let is_suspect = self.suspects.failed_at(worker).is_some();
        self.suspects.failed(worker, self.time, job_id);
        let Some(job) = self.jobs.get_mut(&job_id) else { return };
        let job = Arc::make_mut(job);
        let text = limits::cut(text);
        job.remember(Failure { task, attempt, worker, text: text.clone() });
        let failures_max = job.spec.failures_max;
        let (phase, number) = at(task);
        let before = job.of_phase_mut(phase).fail(number, Failed { worker, at: self.time });
        let is_repeated = before.is_some_and(|before| before.worker == worker);
        let Some(task_failed) = job.task_mut(task) else { return };
        let counts = !(others_work && (is_repeated || is_suspect));
        task_failed.failures = task_failed.failures.saturating_add(u32::from(counts));
        let failures = task_failed.failures;
        self.give_back(id);
        if counts && failures >= failures_max {
            let times = match failures {
                1 => String::new(),
                times => format!(" {times} times, the last time"),
            };
            self.end(job_id, JobState::Failed(format!("{task} failed{times}: {text}")));
        }
    }

    /// Handles the report of a reduce attempt that could not read the output of a map task. The map
    /// task runs again if an unfinished reduce task needs the output.
    ///
    /// While another worker might succeed, the report of a single worker is not enough, because this worker
    /// may be broken. The reduce task then goes to another worker first. If no reduce attempt manages to
    /// read all map outputs within [`BACKOFF_MAX`], the map task runs again anyway. Such an unconfirmed
    /// loss does not count in the map task's `losses`.
    fn map_lost(&mut self, worker: WorkerId, id: AttemptId, map: u32, lost: Attempt) {
        let AttemptId { job: job_id, task, attempt } = id;
        let Some(job) = self.unfinished(job_id) else { return };
        let (TaskId::Reduce(_), Some(of_map)) = (task, job.maps.get(map)) else {
            let text =
                format!("{task} says that map task {map} is lost, and does not build upon it");
            return self.failed(worker, id, text);
        };
        let is_needed = job.task(task).is_some_and(|task| task.may_finish(attempt));
        let is_there = of_map.finished.is_some_and(|finished| finished.attempt == lost);
        let unconfirmed = job.unconfirmed_loss;
        let others_work = self.are_there_others_for(job_id, worker);
        let is_sure = !others_work || unconfirmed.is_some_and(|loss| loss.worker != worker);
        let waits = unconfirmed.is_none_or(|loss| loss.at.saturating_add(BACKOFF_MAX) > self.time);
        let is_lost = is_needed && is_there;
        let report = Failed { worker, at: self.time };
        if is_lost && !is_sure {
            self.record_unconfirmed_loss(report, id);
        }
        self.give_back(id);
        if !is_lost || (!is_sure && waits) {
            return;
        }
        if let Some(job) = self.jobs.get_mut(&job_id).map(Arc::make_mut) {
            job.maps.take_back(map, is_sure);
            // The loss is confirmed, so replace the earlier report with this one. The next loss that a
            // different worker reports then counts as confirmed at once. A further report from this worker
            // alone stays unconfirmed.
            if is_sure && job.unconfirmed_loss.is_some() {
                job.unconfirmed_loss = Some(report);
            }
        }
        self.place(job_id, TaskId::Map(map));
        self.end_if_hopeless(job_id, TaskId::Map(map), "with what it had written");
    }

    /// Records an unconfirmed loss, and withholds the reduce task from the worker that reported the
    /// loss.
    fn record_unconfirmed_loss(&mut self, report: Failed, id: AttemptId) {
        let holds = self.attempts.get(id).is_some();
        if let Some(job) = self.jobs.get_mut(&id.job).map(Arc::make_mut) {
            job.unconfirmed_loss.get_or_insert(report);
            if holds {
                job.reduces.fail(at(id.task).1, report);
            }
        }
    }

    /// Counts a loss of the task after a lease expired, and makes the task pending again.
    fn lost(&mut self, id: JobId, task: TaskId, how: &str) {
        let Some(job) = self.jobs.get_mut(&id) else { return };
        if let Some(lost) = Arc::make_mut(job).task_mut(task) {
            lost.losses = lost.losses.saturating_add(1);
        }
        self.place(id, task);
        self.end_if_hopeless(id, task, how);
    }

    fn end_if_hopeless(&mut self, id: JobId, task: TaskId, how: &str) {
        let Some(job) = self.unfinished(id) else { return };
        let losses = job.task(task).map_or(0, |task| task.losses);
        if losses >= limits::tasks_lost_max(&job.spec) {
            let place = job.spec.place(task);
            let text = format!("{task} ({place}) was lost {losses} times, the last time {how}");
            self.end(id, JobState::Failed(limits::cut(text)));
        }
    }

    /// Removes an attempt, if it still runs. The task becomes pending again, unless it is finished
    /// or another attempt runs.
    fn give_back(&mut self, id: AttemptId) {
        if self.attempts.remove(id).is_some() {
            self.gone(id);
            self.place(id.job, id.task);
        }
    }

    /// Removes an attempt. The caller has to update the task with [`State::place`].
    fn gone(&mut self, id: AttemptId) {
        self.attempts.remove(id);
        if let Some(job) = self.jobs.get_mut(&id.job) {
            let job = Arc::make_mut(job);
            job.running = job.running.saturating_sub(1);
        }
    }

    fn end(&mut self, id: JobId, state: JobState) {
        let running: Vec<AttemptId> = self.attempts.of_job(id).map(|(id, _)| id).collect();
        running.into_iter().for_each(|id| self.gone(id));
        let index = self.index;
        let at = self.time;
        let Some(job) = self.jobs.get_mut(&id).map(Arc::make_mut) else { return };
        self.queued.remove(&job.spec);
        job.end(End { state, index, at });
        self.queue(id);
        self.ended.insert((index, id));
        if self.ended.len() > JOBS_ENDED_MAX
            && let Some((_, oldest)) = self.ended.remove_min()
        {
            self.drop_job(oldest);
        }
    }

    fn drop_job(&mut self, id: JobId) {
        if let Some(job) = self.jobs.remove(&id) {
            self.tokens.remove(&job.token);
        }
    }

    fn unfinished(&self, id: JobId) -> Option<&Job> {
        self.jobs.get(&id).map(|job| &**job).filter(|job| job.end.is_none())
    }

    /// Updates all queues after a change of a task or its attempts. An unfinished task without a
    /// running attempt becomes pending.
    fn place(&mut self, id: JobId, task: TaskId) {
        self.set(id, task);
        self.queue(id);
    }

    /// Updates the task's entries in the task queues of its phase, but not the job's entries in the job
    /// queues.
    pub(super) fn set(&mut self, id: JobId, task: TaskId) {
        let running: Vec<Duration> =
            self.attempts.of_task(id, task).map(|(_, running)| running.since).collect();
        let (phase, number) = at(task);
        if let Some(job) = self.jobs.get_mut(&id) {
            Arc::make_mut(job).of_phase_mut(phase).place(number, &running, self.time);
        }
    }

    /// Updates the entries of this job in the queues of jobs.
    pub(super) fn queue(&mut self, id: JobId) {
        let Some(job) = self.jobs.get_mut(&id) else { return };
        let wanted = job.wanted_queue_entries(id);
        if job.queue_entries == wanted {
            return;
        }
        let before = std::mem::replace(&mut Arc::make_mut(job).queue_entries, wanted);
        let QueueEntries { ready, fresh, backoff, straggler } = before;
        if let Some((turn, eligible)) = ready {
            self.ready.remove(turn, eligible);
        }
        if let Some(turn) = fresh {
            self.fresh.remove(&turn);
        }
        if let Some(until) = backoff {
            self.backoffs.remove(&(until, id));
        }
        if let Some(due) = straggler {
            self.stragglers.remove(&(due, id));
        }
        if let Some((turn, eligible)) = wanted.ready {
            self.ready.insert(turn, eligible);
        }
        if let Some(turn) = wanted.fresh {
            self.fresh.insert(turn);
        }
        if let Some(until) = wanted.backoff {
            self.backoffs.insert((until, id));
        }
        if let Some(due) = wanted.straggler {
            self.stragglers.insert((due, id));
        }
    }
}

impl Queued {
    pub(super) fn add(&mut self, spec: &JobSpec) {
        self.jobs = self.jobs.saturating_add(1);
        self.tasks = self.tasks.saturating_add(limits::tasks(spec));
        self.bytes = self.bytes.saturating_add(limits::bytes(spec));
    }

    fn remove(&mut self, spec: &JobSpec) {
        self.jobs = self.jobs.saturating_sub(1);
        self.tasks = self.tasks.saturating_sub(limits::tasks(spec));
        self.bytes = self.bytes.saturating_sub(limits::bytes(spec));
    }
}
