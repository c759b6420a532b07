//! Samples the jobs for the live page, `dashboard/jobs.html`. `dashboard/server.rs` serves it.

pub(crate) mod server;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Instant;

use axum::Router;
use axum::extract::Path;
use axum::http::StatusCode;
use axum::routing::get;
use raft_dashboard::Page;
use raft_rsm::{Consistency, Raft, Status};
use raft_service::http::{Caller, HttpError, Json, Routes};
use serde_json::{Value, json};

pub(crate) use self::server::Server;
use crate::cli::jobs::{summary_json, view_json};
use crate::coordinator::{Answer, Coordinator, JobState, JobSummary, JobView, Query, RunningView};
use crate::progress::{Idle, readable};
use crate::task::{JobId, JobSpec, TaskId};

/// The page lists at most this many jobs.
const JOBS_MAX: usize = 50;
/// A sample has the details of at most this many jobs. The page asks [`job`] for those of any other.
const DETAILS_MAX: usize = 5;
/// The details of a job list at most this many attempts and at most this many workers.
const ROWS_MAX: usize = 32;

const NO_ANSWER: &str = "The coordinator does not answer. The figures may be outdated.";
const NO_LEADER: &str =
    "This node of the coordinator knows no leader. The figures may be outdated.";
const STOPPED: &str = "This node has stopped; its log says why.";

/// The live page of the jobs.
pub(crate) struct Dashboard {
    page: Page,
    /// The state in the latest sample.
    state: Value,
    created_at: Instant,
    sampled_at: Instant,
    idle: Idle,
    /// For each job in the latest sample: the bytes that its finished map tasks have read, the bytes that
    /// its finished reduce tasks have read, and the number of finished tasks. `None` while the node may
    /// still be replaying old log entries, whose work must not show up in the current rates.
    totals: Option<BTreeMap<JobId, [u64; 3]>>,
}

impl Dashboard {
    fn new(has_cluster_page: bool) -> Dashboard {
        Dashboard {
            page: Page::new(include_str!("dashboard/jobs.html")),
            state: json!({ "cluster": has_cluster_page, "count": 0, "jobs": [], "details": [] }),
            created_at: Instant::now(),
            sampled_at: Instant::now(),
            idle: Idle::default(),
            totals: None,
        }
    }

    /// Serves the page of a single job. The caller passes each new view of the job to [`Dashboard::show`].
    pub(crate) fn of_run(server: Server) -> Dashboard {
        let dashboard = Dashboard { totals: Some(BTreeMap::new()), ..Dashboard::new(false) };
        server.serve(dashboard.page.router());
        dashboard
    }

    /// Shows the latest view of the job. `None` means that the coordinator does not answer.
    pub(crate) fn show(&mut self, view: Option<&JobView>, spec: &JobSpec) {
        let Some(view) = view else { return self.publish_no_answer() };
        let has_ended = view.state != JobState::Unfinished;
        if has_ended || self.sampled_at.elapsed() >= Page::SAMPLE_EACH {
            let jobs = std::slice::from_ref(&view.summary);
            self.publish(jobs, vec![details_json(view, Some(spec))], None, has_ended);
        }
    }

    /// Returns the page of all jobs, which links to the page of the coordinator's nodes.
    pub(crate) fn of_node() -> Dashboard {
        Dashboard::new(true)
    }

    /// Returns the HTTP routes of a node. No route accepts commands. Otherwise, on a port without
    /// authentication, anyone could submit a job that makes the workers read and write any path.
    pub(crate) fn routes(&self) -> Routes<Coordinator> {
        Routes::without_machine()
            .version(env!("CARGO_PKG_NAME"), env!("CARGO_PKG_VERSION"))
            .merge(Router::new().route("/jobs/{id}", get(job)))
            .front_page(self.page.clone())
    }

    /// Updates the page until the node stops.
    pub(crate) async fn follow(mut self, raft: Raft<Coordinator>) {
        while let status @ Status { running: true, .. } = raft.status() {
            if status.is_witness() {
                self.state["witness"] = where_jobs_are(&status).into();
                self.page.publish(&self.state, &json!({}), false);
            } else {
                self.sample_node(&raft, &status).await;
            }
            let _ = tokio::time::timeout(Page::SAMPLE_EACH, raft.stopped()).await;
        }
        self.state["stopped"] = true.into();
        self.state["warning"] = STOPPED.into();
        self.page.publish(&self.state, &json!({}), true);
    }

    /// Samples the jobs from the local replica. Stale queries need no leader, so this works on
    /// every full node.
    async fn sample_node(&mut self, raft: &Raft<Coordinator>, status: &Status) {
        let is_watched = self.page.is_watched();
        let ask = |query| raft.query_with(query, Consistency::Stale);
        let Ok(Answer::Jobs(mut jobs)) = ask(Query::Jobs).await else {
            return self.publish_no_answer();
        };
        jobs.sort_by_key(|job| (job.state != JobState::Unfinished, Reverse(job.id)));
        let mut details = Vec::new();
        for job in jobs.iter().take(if is_watched { DETAILS_MAX } else { 0 }) {
            if let Ok(Answer::Job(Some(view))) = ask(Query::Job(job.id)).await
                && let Ok(Answer::Spec(spec)) = ask(Query::Spec(job.id)).await
            {
                details.push(details_json(&view, spec.as_deref()));
            }
        }
        self.publish(&jobs, details, status.leader.is_none().then_some(NO_LEADER), false);
        if status.leader.is_none() {
            self.totals = None;
        }
    }

    fn publish(
        &mut self,
        jobs: &[JobSummary],
        details: Vec<Value>,
        warning: Option<&str>,
        is_last: bool,
    ) {
        self.state["count"] = jobs.len().into();
        self.state["jobs"] = jobs.iter().take(JOBS_MAX).map(summary_json).collect();
        self.state["details"] = details.into();
        self.state["warning"] = warning.into();
        // Without a leader, no worker can take a task.
        let known = if warning.is_none() { jobs } else { &[] };
        self.state["lacks_workers"] = self.idle.lasts(known, self.created_at.elapsed()).into();
        let [map, reduce, tasks] = self.advance_totals(jobs);
        let values = match warning {
            None => json!({ "map": map, "reduce": reduce, "tasks": tasks }),
            Some(_) => json!({}),
        };
        self.page.publish(&self.state, &values, is_last);
    }

    fn publish_no_answer(&mut self) {
        self.state["warning"] = NO_ANSWER.into();
        self.page.publish(&self.state, &json!({}), false);
    }

    /// Updates the totals, and returns how much they have grown per second since the previous
    /// sample.
    fn advance_totals(&mut self, jobs: &[JobSummary]) -> [f64; 3] {
        let totals =
            BTreeMap::from_iter(jobs.iter().map(|JobSummary { id, maps, reduces, .. }| {
                let tasks = u64::from(maps.done) + u64::from(reduces.done);
                (*id, [maps.counts.bytes_in, reduces.counts.bytes_in, tasks])
            }));
        let before = self.totals.as_ref().unwrap_or(&totals);
        let seconds = self.sampled_at.elapsed().max(Page::SAMPLE_EACH).as_secs_f64();
        let rates = std::array::from_fn(|at| {
            let old = |id| before.get(id).map_or(0, |old: &[u64; 3]| old[at]);
            let growth = totals.iter().map(|(id, new)| new[at].saturating_sub(old(id)) as f64);
            growth.sum::<f64>() / seconds
        });
        self.totals = Some(totals);
        self.sampled_at = Instant::now();
        rates
    }
}

/// A witness has no state, so its page names the full nodes. It does not know their HTTP ports.
fn where_jobs_are(status: &Status) -> String {
    let witnesses = status.witnesses();
    let mut text =
        "This node is a witness, and has no jobs. Open this page at a full node".to_owned();
    let full = status.configuration.members().into_iter().filter(|it| !witnesses.contains(&it.id));
    for (at, member) in full.enumerate() {
        let separator = if at == 0 { ":" } else { "," };
        let host =
            member.address.rsplit_once(':').map_or(member.address.as_str(), |(host, _)| host);
        text += &format!("{separator} node {} on {host}", member.id);
    }
    text + "."
}

/// Serves the details of one job, from the local replica.
async fn job(
    caller: Caller<Coordinator>,
    Path(id): Path<String>,
) -> Result<Json<Value>, HttpError> {
    let unknown = || {
        let message = format!("job {id} does not exist, or the coordinator has forgotten it");
        HttpError::new(StatusCode::NOT_FOUND, "no-job", message)
    };
    let job = JobId(id.parse().map_err(|_| unknown())?);
    let ask = |query| caller.query_with(query, Consistency::Stale);
    if let Answer::Job(Some(view)) = ask(Query::Job(job)).await?
        && let Answer::Spec(spec) = ask(Query::Spec(job)).await?
    {
        return Ok(Json(details_json(&view, spec.as_deref())));
    }
    Err(unknown())
}

/// Returns the details of a job: the output of `status --json`, extended by the oldest attempts,
/// their inputs, and the workers.
fn details_json(view: &JobView, spec: Option<&JobSpec>) -> Value {
    let mut shown = view.clone();
    shown.running.truncate(ROWS_MAX);
    let mut details = view_json(&shown);
    details["output"] = readable(&view.output).into();
    let input = |task| {
        let TaskId::Map(number) = task else { return None };
        Some(readable(&spec?.inputs.get(usize::try_from(number).ok()?)?.to_string()))
    };
    for (at, running) in shown.running.iter().enumerate() {
        details["attempts"][at]["input"] = input(running.attempt.task).into();
    }
    let mut workers = BTreeMap::<_, Vec<&RunningView>>::new();
    for running in &view.running {
        workers.entry(running.worker).or_default().push(running);
    }
    details["worker_count"] = workers.len().into();
    details["workers"] = Value::from_iter(workers.iter().take(ROWS_MAX).map(|(id, attempts)| {
        let slow = attempts.iter().filter(|running| running.is_straggler).count();
        json!({ "id": id.to_string(), "running": attempts.len(), "slow": slow })
    }));
    details
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use test_support::Browser;

    use super::*;
    use crate::coordinator::{Phase, Progress};

    #[test]
    fn page_warns_only_of_a_lasting_lack_of_workers() {
        let Some(browser) = Browser::start() else { return };
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let _entered = runtime.enter();
        let options = raft_service::http::Options::new("127.0.0.1:0");
        let server = runtime.block_on(raft_service::http::Server::bind(options)).unwrap();
        let url = format!("http://{}/", server.address());
        let mut dashboard = Dashboard::new(false);
        server.serve_page(dashboard.page.router());
        let summary = JobSummary {
            id: JobId(1),
            job: "sort".to_owned(),
            state: JobState::Unfinished,
            phase: Phase::Map,
            maps: Progress::default(),
            reduces: Progress::default(),
            running: 0,
        };
        let view = JobView {
            summary: summary.clone(),
            output: String::new(),
            state: JobState::Unfinished,
            age: Duration::ZERO,
            running: Vec::new(),
            failures: Vec::new(),
        };
        // The page repeats a last sample for each new connection, so the browser cannot miss it.
        let mut publish_later = |jobs: &[JobSummary]| {
            let earlier = dashboard.created_at.checked_sub(Duration::from_secs(5));
            dashboard.created_at = earlier.unwrap();
            dashboard.publish(jobs, vec![details_json(&view, None)], None, true);
        };
        let busy = JobSummary { id: JobId(2), running: 1, ..summary.clone() };
        let jobs = [summary, busy];
        publish_later(&jobs);
        publish_later(&jobs);
        publish_later(&jobs[..1]);
        browser.open(&url);
        browser.shows("#details", "Job 1");
        assert_eq!(browser.evaluate("document.querySelectorAll('.warning').length"), 0);
        publish_later(&jobs[..1]);
        browser.shows("#details .warning", "No worker");
        browser.shows("#health", "no worker");
    }
}
