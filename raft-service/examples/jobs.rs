//! A job queue whose leader posts each job to a webhook. It teaches the *outbox*: `apply` must not
//! call other systems, so it only stores the job, and work of the leader makes the call.
//!
//! Each job is delivered at least once, in no fixed order. The receiver drops a call whose `Job-Id`
//! it has seen, and answers 2xx. A replaced leader may still call, so the receiver also refuses a
//! `Fencing-Number` below the greatest it has seen.
//!
//! ```sh
//! cargo build -p raft-service --example jobs && jobs=target/debug/examples/jobs
//! export RAFT_CLUSTER=1=127.0.0.1:7101,2=127.0.0.1:7102,3=127.0.0.1:7103
//! export RAFT_WEBHOOK=http://127.0.0.1:9000/    # or the option --webhook
//! for id in 1 2 3; do $jobs node --auto --id $id --data $(mktemp -d) & done
//! python3 -c 'from http.server import *; Hook = BaseHTTPRequestHandler
//! Hook.do_POST = lambda it: (print(it.headers), it.send_response(204), it.end_headers())
//! HTTPServer(("127.0.0.1", 9000), Hook).serve_forever()' &    # prints each call
//! $jobs propose '{"Add":"send the invoice"}'
//! sleep 5; kill $(jobs -p)
//! ```

use std::io::{self, Read};
use std::{error::Error, process::ExitCode, sync::Arc, time::Duration};

use futures::future::{TryFuture, TryFutureExt, join_all};
use imbl::{OrdMap, OrdSet};
use raft_rsm::{Admission, Context, Leadership, LogIndex, ProposeError, Raft};
use raft_rsm::{SnapshotView, StateMachine, with_causes};
use raft_service::{Failure, Node, Service};
use reqwest::{Client, Url, redirect::Policy};
use serde::{Deserialize, Serialize};

const JOBS_MAX: usize = 10_000;
const CALLS_INFLIGHT_MAX: usize = 16;
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Default, Serialize, Deserialize)]
struct Queue {
    jobs: OrdMap<u64, Job>,
    /// The `call_at` and the id of each job, so that no query scans them. `restore` rebuilds this.
    #[serde(skip)]
    calls: OrdSet<(Duration, u64)>,
    /// The log time of the latest entry.
    now: Duration,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Job {
    id: u64,
    body: Arc<str>,
    failures: u32,
    /// The log time from which the next call is due.
    call_at: Duration,
}

#[derive(Debug, Serialize, Deserialize)]
enum Command {
    Add(String),
    /// The leader has delivered the job, or a client cancels it. Nothing else ends the retries.
    Remove(u64),
    /// A call has failed. The next one is due after 1 s, then after 2 s, and so on up to 64 s.
    Postpone(u64),
}

impl StateMachine for Queue {
    type Command = Command;
    /// The id of the job.
    type Response = Result<u64, String>;
    /// The id of a job, or `None` for the jobs that have been due longest.
    type Query = Option<u64>;
    type Answer = Vec<Job>;

    fn service_name() -> Option<&'static str> {
        Some("example-jobs")
    }

    fn never_blocks(&self) -> bool {
        true
    }

    fn apply(&mut self, context: &Context, command: Command) -> Self::Response {
        match command {
            Command::Add(_) if self.jobs.len() >= JOBS_MAX => Err("the queue is full".into()),
            Command::Add(body) => {
                let id = context.index.0;
                self.jobs.insert(id, Job { id, body: body.into(), failures: 0, call_at: self.now });
                self.calls.insert((self.now, id));
                Ok(id)
            }
            Command::Remove(id) => {
                let job = self.jobs.remove(&id).ok_or("there is no such job")?;
                self.calls.remove(&(job.call_at, id));
                Ok(id)
            }
            Command::Postpone(id) => {
                let job = self.jobs.get_mut(&id).ok_or("there is no such job")?;
                self.calls.remove(&(job.call_at, id));
                job.call_at = self.now + Duration::from_secs(1 << job.failures.min(6));
                job.failures = job.failures.saturating_add(1);
                self.calls.insert((job.call_at, id));
                Ok(id)
            }
        }
    }

    fn advance(&mut self, context: &Context) {
        self.now = context.time;
    }

    fn due(&self) -> Option<Duration> {
        self.calls.range((self.now, u64::MAX)..).next().map(|(at, _)| *at)
    }

    fn admission(&self) -> Admission<Command> {
        Arc::new(|command| match command {
            Command::Add(body) if body.len() > 16_384 => Err("a job has at most 16 KiB".into()),
            Command::Add(_) | Command::Remove(_) | Command::Postpone(_) => Ok(()),
        })
    }

    fn query(&self, id: Option<u64>) -> Vec<Job> {
        if let Some(id) = id {
            return self.jobs.get(&id).into_iter().cloned().collect();
        }
        // In this order, jobs that keep failing cannot starve the others.
        let due = self.calls.range(..(self.now, u64::MAX)).take(CALLS_INFLIGHT_MAX);
        due.filter_map(|(_, id)| self.jobs.get(id)).cloned().collect()
    }

    fn is_ready(&self, id: &Option<u64>, _: LogIndex) -> bool {
        id.is_some() || self.calls.get_min().is_some_and(|(at, _)| *at <= self.now)
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        raft_rsm::checked_snapshot_of(self)
    }

    fn restore(&mut self, image: &mut dyn Read) -> io::Result<()> {
        raft_rsm::restore_into(self, image)?;
        self.calls = self.jobs.values().map(|job| (job.call_at, job.id)).collect();
        Ok(())
    }
}

/// Delivers jobs until the leadership ends, which drops this future at any `await`. A job stays in
/// the queue until its call has succeeded. The simulator replaces the three functions.
async fn outbox<C: Future<Output = bool>, P: TryFuture<Error = ProposeError>, S: Future>(
    raft: &Raft<impl StateMachine<Query = Option<u64>, Answer = Vec<Job>>>,
    leadership: Leadership,
    call: impl Fn(Job, u64) -> C,
    propose: impl Fn(Command) -> P,
    sleep: impl Fn(Duration) -> S,
) {
    let deliver = async |job @ Job { id, .. }| {
        let is_delivered = call(job, leadership.fencing_number()).await;
        let report = if is_delivered { Command::Remove(id) } else { Command::Postpone(id) };
        propose(report).map_ok(drop).await
    };
    loop {
        let batch = async {
            let due = raft.query_when_ready(None, Duration::from_secs(5)).await?;
            leadership.confirm().await?; // This makes stale calls rare, but cannot prevent them.
            let reports = join_all(due.into_iter().map(&deliver)).await;
            Ok(reports.into_iter().collect::<Result<(), _>>()?)
        };
        if let Err::<(), Box<dyn Error + Send + Sync>>(error) = batch.await {
            tracing::warn!("the outbox pauses for a second: {error}");
            sleep(Duration::from_secs(1)).await;
        }
    }
}

async fn post(client: &Client, url: Url, job: Job, fencing_number: u64) -> bool {
    let request = client.post(url).timeout(CALL_TIMEOUT).body(job.body.to_string());
    let request = request.header("Job-Id", job.id).header("Fencing-Number", fencing_number);
    let problem = match request.send().await {
        Ok(response) if response.status().is_success() => return true,
        Ok(response) => response.status().to_string(),
        Err(error) => with_causes(&error.without_url()), // The URL may hold a secret.
    };
    tracing::warn!("the webhook has failed for job {}: {problem}", job.id);
    false
}

#[derive(clap::Args)]
struct Own {
    /// The URL to which the leader posts each job
    #[arg(long, value_name = "URL")]
    webhook: Url,
}

fn service() -> Service {
    Service::with_args(|Own { webhook }, _| {
        // For HTTPS, enable reqwest's feature `rustls`, and accept that scheme here.
        if webhook.scheme() != "http" {
            return Err(Failure::environment("--webhook must begin with http://"));
        }
        // A redirect can turn the POST into a GET, whose success would lose the job.
        let client = Client::builder().redirect(Policy::none()).build();
        let client = client.map_err(Failure::environment)?;
        Ok(Node::new(Queue::default()).while_leading(move |raft, leadership| {
            let client = client.clone();
            let url = webhook.clone();
            async move {
                let call = |job, number| post(&client, url.clone(), job, number);
                outbox(&raft, leadership, call, |it| raft.propose(it), tokio::time::sleep).await;
            }
        }))
    })
    .trial_machine(Queue::default)
}

fn main() -> ExitCode {
    service().about("A job queue that calls a webhook").run()
}

#[cfg(test)]
#[path = "tests/jobs.rs"]
mod tests;
