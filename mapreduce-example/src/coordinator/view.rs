//! The answers to queries.

use std::sync::Arc;
use std::time::Duration;

use super::command::{Answer, JobState, JobView, Query, RunningView};
use super::job::{Job, at};
use super::limits::{RUNNING_SHOWN_MAX, SLOTS_MAX};
use super::state::State;
use crate::task::{Attempt, AttemptId, JobId};

/// Answers a query. `time` is the current log time, which is used to compute the ages of jobs and
/// attempts.
pub(super) fn answer(state: &State, query: Query, time: Duration) -> Answer {
    match query {
        Query::Jobs => Answer::Jobs(state.jobs.iter().map(|(id, job)| job.summary(*id)).collect()),
        Query::Job(id) => {
            let job = state.jobs.get(&id);
            Answer::Job(job.map(|job| Box::new(view(state, id, job, time))))
        }
        Query::Spec(id) => {
            let job = state.jobs.get(&id).filter(|job| job.end.is_none());
            Answer::Spec(job.map(|job| Arc::clone(&job.spec)))
        }
        Query::Inputs(attempt) => Answer::Inputs(inputs(state, attempt)),
        Query::WorkFor { .. } => Answer::WorkFor(is_ready(state, &query)),
        Query::Done(id) => Answer::Done(state.jobs.get(&id).map(|job| job.state())),
        Query::HasRoom(spec) => Answer::HasRoom(state.has_room(&spec)),
    }
}

pub(super) fn is_ready(state: &State, query: &Query) -> bool {
    match query {
        Query::WorkFor { worker, running, is_free } => {
            let is_held = |id: &AttemptId| {
                state.attempts.get(*id).is_some_and(|running| running.worker == *worker)
            };
            // If a worker lists too many attempts, answer at once. The worker then sends
            // `Command::Work`, whose refusal tells it the reason.
            state.has_ended()
                || running.len() > SLOTS_MAX
                || (*is_free && state.next_for(*worker).is_some())
                || !running.iter().all(is_held)
        }
        Query::Done(id) => state.jobs.get(id).is_none_or(|job| job.state() != JobState::Unfinished),
        Query::Jobs | Query::Job(_) | Query::Spec(_) | Query::Inputs(_) | Query::HasRoom(_) => true,
    }
}

fn inputs(state: &State, attempt: AttemptId) -> Option<Vec<Attempt>> {
    state.attempts.get(attempt)?;
    state.jobs.get(&attempt.job)?.inputs(attempt.task)
}

fn view(state: &State, id: JobId, job: &Job, time: Duration) -> JobView {
    let until = job.end.as_ref().map_or(time, |end| end.at);
    let mut running: Vec<RunningView> = state
        .attempts
        .of_job(id)
        .map(|(attempt, running)| {
            let age = time.saturating_sub(running.since);
            let threshold = job.of_phase(at(attempt.task).0).straggler_threshold();
            let is_straggler = threshold.is_some_and(|threshold| threshold <= age);
            RunningView { attempt, worker: running.worker, age, is_straggler }
        })
        .collect();
    running.sort_by_key(|running| std::cmp::Reverse(running.age));
    running.truncate(RUNNING_SHOWN_MAX);
    JobView {
        summary: job.summary(id),
        output: job.spec.output.clone(),
        state: job.state(),
        age: until.saturating_sub(job.submitted_at),
        running,
        failures: job.failures.iter().cloned().collect(),
    }
}
