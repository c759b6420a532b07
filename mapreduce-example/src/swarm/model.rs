//! Specifies which answers a client of the coordinator may receive.

use raft_sim::model::Model;

use crate::coordinator::JobState;
use crate::task::JobId;

/// A request about one job. The number is the token that the client chose to submit the job.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Request {
    /// Submits the job.
    Submit(u64),
    /// Asks for the state of the job.
    Ask(u64),
    /// Cancels the job.
    Cancel(u64),
}

/// The answer to a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// The coordinator has accepted the job.
    Submitted(JobId),
    /// The state of the job.
    State(JobState),
    /// The job has ended and cannot be cancelled.
    HasEnded,
}

/// The state of a job, as far as clients have observed it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Job {
    id: Option<JobId>,
    /// The final state. It is stored as text, because [`JobState`] does not implement `Hash`.
    end: Option<String>,
    is_cancelled: bool,
}

/// The rules that the coordinator's answers about jobs must follow. All submissions with the same token must
/// return the same job. The final state of a job never changes.
#[derive(Copy, Clone, Debug, Default)]
pub struct Jobs;

impl Model for Jobs {
    type Input = Request;
    type Output = Reply;
    type State = Job;
    type Key = u64;

    fn key(&self, input: &Request) -> Option<u64> {
        match input {
            Request::Submit(token) | Request::Ask(token) | Request::Cancel(token) => Some(*token),
        }
    }

    fn initial(&self) -> Job {
        Job::default()
    }

    fn step(&self, job: &Job, input: &Request, output: Option<&Reply>) -> Option<Job> {
        let mut after = job.clone();
        let is_right = match (input, output) {
            (Request::Submit(_), Some(Reply::Submitted(id))) => *after.id.get_or_insert(*id) == *id,
            (Request::Ask(_), Some(Reply::State(JobState::Unfinished))) => {
                job.end.is_none() && !job.is_cancelled
            }
            (Request::Ask(_) | Request::Cancel(_), Some(Reply::State(state))) => {
                let is_cancelled = *state == JobState::Cancelled;
                let state = format!("{state:?}");
                let is_same = job.end.as_ref().is_none_or(|end| *end == state);
                after.end = Some(state);
                after.is_cancelled = is_cancelled;
                is_same && (is_cancelled || !job.is_cancelled)
            }
            (Request::Cancel(_), Some(Reply::HasEnded)) => !job.is_cancelled,
            // Without an answer, the request may or may not have taken effect. Both are allowed.
            (Request::Submit(_) | Request::Ask(_) | Request::Cancel(_), None) => true,
            (Request::Submit(_) | Request::Ask(_) | Request::Cancel(_), Some(_)) => false,
        };
        is_right.then_some(after)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_right(story: &[(Request, Reply)]) -> bool {
        let mut job = Jobs.initial();
        story.iter().all(|(request, reply)| match Jobs.step(&job, request, Some(reply)) {
            Some(after) => {
                job = after;
                true
            }
            None => false,
        })
    }

    #[test]
    fn model_rejects_two_jobs_for_one_token() {
        let submitted = |id| (Request::Submit(1), Reply::Submitted(JobId(id)));
        assert!(is_right(&[submitted(5), submitted(5)]));
        assert!(!is_right(&[submitted(5), submitted(6)]));
    }

    #[test]
    fn model_rejects_state_change_after_end() {
        let state = |state| (Request::Ask(1), Reply::State(state));
        assert!(is_right(&[state(JobState::Unfinished), state(JobState::Succeeded)]));
        assert!(!is_right(&[state(JobState::Succeeded), state(JobState::Unfinished)]));
        assert!(!is_right(&[state(JobState::Succeeded), state(JobState::Cancelled)]));
    }
}
