//! Samples the jobs for the live page, `dashboard/jobs.html`. `dashboard/server.rs` serves it.

pub(crate) mod server;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Instant;

use raft_dashboard::Page;
use raft_rsm::{Consistency, Raft};
use raft_service::http::Routes;
use serde_json::{Value, json};

pub(crate) use self::server::Server;
use crate::cli::jobs::{summary_json, view_json};
use crate::coordinator::{Answer, Coordinator, JobState, JobSummary, JobView, Query, RunningView};
use crate::progress::readable;
use crate::task::{JobId, JobSpec, TaskId};

/// The page lists at most this many jobs.
const JOBS_MAX: usize = 50;
/// The page shows the details of at most this many jobs.
const DETAILS_MAX: usize = 5;
/// The details of a job list at most this many attempts and at most this many workers.
const ROWS_MAX: usize = 32;

const NO_ANSWER: &str = "The coordinator does not answer. The figures may be outdated.";
const NO_LEADER: &str =
    "This node of the coordinator knows no leader. The figures may be outdated.";

/// The live page of the jobs.
pub(crate) struct Dashboard {
    page: Page,
    /// The state in the latest sample.
    state: Value,
    sampled_at: Instant,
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
            sampled_at: Instant::now(),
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
            .front_page(self.page.clone())
    }

    /// Updates the page until the node stops.
    pub(crate) async fn follow(mut self, raft: Raft<Coordinator>) {
        while raft.status().running {
            self.sample_node(&raft).await;
            tokio::time::sleep(Page::SAMPLE_EACH).await;
        }
    }

    /// Samples the jobs from the local replica. Stale queries need no leader, so this works on
    /// every node.
    async fn sample_node(&mut self, raft: &Raft<Coordinator>) {
        let status = raft.status();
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
