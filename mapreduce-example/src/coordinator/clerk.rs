//! The client for programs that submit jobs and wait for them.

use std::time::Duration;

use raft_rsm::{Client, ClientError};

use super::{Answer, Command, Coordinator, JobState, JobSummary, JobView, Query, Response};
use crate::task::{JobId, JobSpec};

/// A client of the coordinator, which submits jobs and asks for their state. Every command may
/// safely be repeated, so the clerk repeats a command until it gets an answer or the client's time
/// limit has passed.
#[derive(Clone, Debug)]
#[doc(alias = "Client")]
pub struct Clerk {
    client: Client<Coordinator>,
}

/// Why a request to the coordinator failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ClerkError {
    /// The coordinator refused the request, so it has no effect. The text gives the reason.
    #[error("{0}")]
    Refused(String),
    /// The job does not exist, or the coordinator has forgotten it.
    #[error("the job does not exist, or the coordinator has forgotten it")]
    NoJob,
    /// The job ended before it could be cancelled.
    #[error("the job has already ended")]
    HasEnded,
    /// The coordinator did not answer. The inner error says whether the request may still take
    /// effect. The request may be repeated.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The answer has an unexpected type: the client and the nodes run different releases of this
    /// program.
    #[error("the coordinator's answer has an unexpected type: use the same version everywhere")]
    UnexpectedResponse,
}

impl Clerk {
    /// Returns a clerk that sends its requests through `client`.
    #[must_use]
    pub fn new(client: Client<Coordinator>) -> Clerk {
        Clerk { client }
    }

    /// Submits a job. `token` is a random number: a second submission with the same token returns
    /// the same job.
    ///
    /// # Errors
    /// [`ClerkError::Refused`] if the coordinator does not accept the job. After
    /// [`ClerkError::Client`] the job may have been accepted: submit it again with the same token.
    pub async fn submit(&self, token: u128, spec: JobSpec) -> Result<JobId, ClerkError> {
        let response = self.command(Command::Submit { token, spec }).await?;
        let Response::Submitted(job) = response else { return Err(unexpected(response)) };
        Ok(job)
    }

    /// Checks whether the coordinator would accept this job, without submitting it.
    ///
    /// # Errors
    /// [`ClerkError::Refused`] if the coordinator would refuse the job, or [`ClerkError::Client`]
    /// if the coordinator does not answer.
    pub(crate) async fn has_room(&self, spec: &JobSpec) -> Result<(), ClerkError> {
        let answer = self.client.query(&Query::HasRoom(spec.clone())).await?;
        let Answer::HasRoom(has_room) = answer else { return Err(ClerkError::UnexpectedResponse) };
        has_room.map_err(ClerkError::Refused)
    }

    /// Cancels a job. Cancelling a cancelled job succeeds.
    ///
    /// # Errors
    /// The job does not exist, it has succeeded or failed, or the coordinator does not answer.
    pub async fn cancel(&self, job: JobId) -> Result<(), ClerkError> {
        let response = self.command(Command::Cancel { job }).await?;
        let Response::Cancelled = response else { return Err(unexpected(response)) };
        Ok(())
    }

    /// Stops the coordinator from accepting jobs until [`Clerk::open`]. The workers exit when all
    /// accepted jobs have ended.
    ///
    /// # Errors
    /// The coordinator does not answer.
    pub async fn close(&self) -> Result<(), ClerkError> {
        let response = self.command(Command::Close).await?;
        let Response::Closed = response else { return Err(unexpected(response)) };
        Ok(())
    }

    /// Lets a closed coordinator accept jobs again.
    ///
    /// # Errors
    /// The coordinator does not answer.
    pub async fn open(&self) -> Result<(), ClerkError> {
        let response = self.command(Command::Open).await?;
        let Response::Opened = response else { return Err(unexpected(response)) };
        Ok(())
    }

    /// Waits until a job has ended, at most for `wait`, and returns its state. Returns `None` if
    /// the job does not exist.
    ///
    /// # Errors
    /// The coordinator does not answer.
    pub async fn done(&self, job: JobId, wait: Duration) -> Result<Option<JobState>, ClerkError> {
        let answer = self.client.query_when_ready(&Query::Done(job), wait).await?;
        let Answer::Done(state) = answer else { return Err(ClerkError::UnexpectedResponse) };
        Ok(state)
    }

    /// Returns all jobs in the order of their submission.
    ///
    /// # Errors
    /// The coordinator does not answer.
    pub async fn jobs(&self) -> Result<Vec<JobSummary>, ClerkError> {
        let Answer::Jobs(jobs) = self.client.query(&Query::Jobs).await? else {
            return Err(ClerkError::UnexpectedResponse);
        };
        Ok(jobs)
    }

    /// Returns the details of a job, or `None` if the job does not exist.
    ///
    /// # Errors
    /// The coordinator does not answer.
    pub async fn job(&self, job: JobId) -> Result<Option<JobView>, ClerkError> {
        let Answer::Job(view) = self.client.query(&Query::Job(job)).await? else {
            return Err(ClerkError::UnexpectedResponse);
        };
        Ok(view.map(|view| *view))
    }

    async fn command(&self, command: Command) -> Result<Response, ClerkError> {
        Ok(self.client.propose_until_answered(&command).await?.response)
    }
}

fn unexpected(response: Response) -> ClerkError {
    match response {
        Response::Refused(why) => ClerkError::Refused(why),
        Response::NoJob => ClerkError::NoJob,
        Response::HasEnded => ClerkError::HasEnded,
        Response::Submitted(_)
        | Response::Cancelled
        | Response::Work(_)
        | Response::Left
        | Response::Closed
        | Response::Forgotten
        | Response::HasNotEnded
        | Response::Opened => ClerkError::UnexpectedResponse,
    }
}

impl From<ClerkError> for raft_service::Failure {
    fn from(error: ClerkError) -> Self {
        match error {
            ClerkError::Refused(_)
            | ClerkError::Client(ClientError::NotAdmitted { .. })
            | ClerkError::NoJob
            | ClerkError::HasEnded => Self::refused(error),
            ClerkError::Client(_) | ClerkError::UnexpectedResponse => Self::environment(error),
        }
    }
}
