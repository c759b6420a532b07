//! Shows the progress of a job: a bar for each phase if stderr is a terminal, and occasional lines otherwise.

use std::collections::BTreeSet;
use std::io::IsTerminal;
use std::mem;
use std::time::{Duration, Instant};

use indicatif::{MultiProgress, ProgressBar, ProgressStyle};
use object_store::path::Path;
use raft_service::Failure;
pub(crate) use raft_service::stdio::size as bytes;
use url::{Position, Url};

use crate::coordinator::{
    Clerk, ClerkError, JobState, JobSummary, JobView, Phase, Progress, WorkerId,
};
use crate::data::Stores;
use crate::stdio::{one_line, tell};
use crate::task::JobId;

/// The interval between two updates.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Without a terminal, a line is printed each time that a phase advances by this percentage of its tasks.
const LINE_EACH_PERCENT: u32 = 25;

/// The time without a running task after which the user is told that the job needs a worker.
const IDLE_WARN_AFTER: Duration = Duration::from_secs(5);

/// The explanation of an unfinished job without a running task.
pub(crate) const WAITS_FOR_WORKER: &str = "waiting for a worker to take a task; start one with `worker`, unless all are busy with other jobs";

/// Shows the progress of a job until the job has ended. Returns the final state.
///
/// # Errors
/// Returns an error if the coordinator does not know the job, or does not answer. In the second case the job
/// might still be running.
pub(crate) async fn follow(clerk: &Clerk, job: JobId) -> Result<JobView, Failure> {
    let mut shown = ProgressDisplay::new(job);
    let mut warnings = Warnings::default();
    let begun = Instant::now();
    loop {
        let state = clerk.done(job, POLL_INTERVAL).await?;
        let view = match state {
            Some(_) => clerk.job(job).await?,
            None => None,
        };
        let Some(view) = view else { return Err(ClerkError::NoJob.into()) };
        shown.show(&view);
        for warning in warnings.about(&view, begun.elapsed()) {
            shown.warn(&format!("job {job}: {warning}"));
        }
        match &view.state {
            JobState::Unfinished => {}
            JobState::Succeeded | JobState::Failed(_) | JobState::Cancelled => return Ok(view),
        }
    }
}

/// Tells a lasting lack of workers from the short gap between two tasks.
#[derive(Default)]
pub(crate) struct Idle {
    /// Since when no task has run or finished, and the number of finished tasks.
    since: Option<(Duration, u64)>,
}

impl Idle {
    /// Returns whether a job is unfinished, and no task of `jobs` has run or finished for some seconds.
    pub(crate) fn lasts(&mut self, jobs: &[JobSummary], now: Duration) -> bool {
        let done = jobs.iter().map(|job| u64::from(job.maps.done) + u64::from(job.reduces.done));
        let done: u64 = done.sum();
        let has_work = jobs.iter().any(|job| job.state == JobState::Unfinished);
        let is_idle = has_work && jobs.iter().all(|job| job.running == 0);
        let earlier = self.since.filter(|(_, before)| *before == done);
        self.since = is_idle.then_some(earlier.unwrap_or((now, done)));
        self.since.is_some_and(|(since, _)| now >= since + IDLE_WARN_AFTER)
    }
}

/// Why a job does not advance, for a user who waits for it.
#[derive(Default)]
struct Warnings {
    idle: Idle,
    has_told_of_wait: bool,
    /// The workers of the failures that were last seen.
    failed: BTreeSet<WorkerId>,
}

impl Warnings {
    /// Returns the new warnings: one for a lasting lack of workers, and one for each worker that fails.
    fn about(&mut self, view: &JobView, now: Duration) -> Vec<String> {
        let mut warnings = Vec::new();
        // The error of a failed job already names its last failure.
        if view.state != JobState::Unfinished {
            return warnings;
        }
        for failure in &view.failures {
            if self.failed.insert(failure.worker) {
                let text = one_line(&readable(&failure.text));
                warnings
                    .push(format!("an attempt has failed at worker {}: {text}", failure.worker));
            }
        }
        self.failed.retain(|worker| view.failures.iter().any(|it| it.worker == *worker));
        let waits = self.idle.lasts(std::slice::from_ref(&view.summary), now);
        let has_told = mem::replace(&mut self.has_told_of_wait, waits);
        if waits && !has_told {
            warnings.push(WAITS_FOR_WORKER.to_owned());
        }
        warnings
    }
}

/// A progress display for a job, on stderr.
pub(crate) struct ProgressDisplay {
    job: JobId,
    bars: Option<[ProgressBar; 2]>,
    /// For each phase, the progress in the latest printed line, in steps of [`LINE_EACH_PERCENT`].
    /// `None` before the first line.
    told: [Option<u32>; 2],
}

impl ProgressDisplay {
    /// Creates an empty display for a job.
    pub(crate) fn new(job: JobId) -> ProgressDisplay {
        let bars = std::io::stderr().is_terminal().then(|| {
            let all = MultiProgress::new();
            ["map", "reduce"].map(|name| {
                let bar = all.add(ProgressBar::new(0));
                let template = "{prefix:>6} {wide_bar} {pos}/{len} {msg}";
                if let Ok(style) = ProgressStyle::with_template(template) {
                    bar.set_style(style);
                }
                bar.set_prefix(name);
                bar
            })
        });
        ProgressDisplay { job, bars, told: [None; 2] }
    }

    /// Updates the display.
    pub(crate) fn show(&mut self, view: &JobView) {
        let summary = &view.summary;
        let phases = [(Phase::Map, &summary.maps), (Phase::Reduce, &summary.reduces)];
        for (number, (phase, progress)) in phases.into_iter().enumerate() {
            match &self.bars {
                Some(bars) => show_bar(&bars[number], progress, view, phase),
                None => self.tell(number, phase, progress),
            }
        }
        if let (Some(bars), false) = (&self.bars, matches!(view.state, JobState::Unfinished)) {
            bars.iter().for_each(ProgressBar::finish_and_clear);
        }
    }

    fn warn(&self, line: &str) {
        match &self.bars {
            Some([bar, _]) => bar.println(line),
            None => tell(line),
        }
    }

    fn tell(&mut self, number: usize, phase: Phase, progress: &Progress) {
        let Progress { tasks, done, counts, .. } = progress;
        let percent = done.saturating_mul(100).checked_div(*tasks).unwrap_or(100);
        let step = percent / LINE_EACH_PERCENT;
        if *done > 0 && self.told[number].is_none_or(|told| told < step) {
            self.told[number] = Some(step);
            tell(&format!("job {}: {phase} {done}/{tasks}, {}", self.job, bytes(counts.bytes_in)));
        }
    }
}

fn show_bar(bar: &ProgressBar, progress: &Progress, view: &JobView, phase: Phase) {
    bar.set_length(progress.tasks.into());
    bar.set_position(progress.done.into());
    let slow = view.running.iter().filter(|one| one.is_straggler).count();
    let message = match (view.summary.phase == phase, slow) {
        (true, 0) => {
            format!("{} running, {}", view.summary.running, bytes(progress.counts.bytes_in))
        }
        (true, slow) => format!("{} running, {slow} slow", view.summary.running),
        (false, _) => bytes(progress.counts.bytes_in),
    };
    bar.set_message(message);
}

/// Formats the URL of an input or output. A local file is shown by its path.
pub(crate) fn place(url: &str) -> String {
    Stores::new().locate(url).map_or_else(|_| url.to_owned(), |place| readable(&place.name()))
}

/// Shows each URL of a file in `text` as users type it: without percent-encoding, and a local file
/// by its path.
///
/// The coordinator puts URLs into the texts of failures. These texts are replicated state, which
/// must be the same in all releases. So the URLs are decoded only when a text is shown.
pub(crate) fn readable(text: &str) -> String {
    let words = text.split(' ').map(|word| decoded(word).unwrap_or_else(|| word.to_owned()));
    words.collect::<Vec<_>>().join(" ")
}

fn decoded(word: &str) -> Option<String> {
    // `Url::parse` also removes an input's stamp (its checksum), because the stamp is a path segment followed
    // by `..`.
    let url = Url::parse(word).ok().filter(|_| word.contains("://"))?;
    let store = match url.scheme() {
        "file" => "",
        "s3" | "s3a" | "gs" | "az" | "adl" | "azure" | "abfs" | "abfss" => {
            &url[..Position::BeforePath]
        }
        _ => return None,
    };
    Some(format!("{store}/{}", Path::from_url_path(url.path()).ok()?))
}

/// Formats a duration in seconds: `1.5 s`.
pub(crate) fn seconds(time: Duration) -> String {
    format!("{:.1} s", time.as_secs_f64())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::coordinator;
    use crate::task::{Attempt, TaskId};

    #[test]
    fn lack_of_workers_and_each_failing_worker_are_told_once() {
        let summary = JobSummary {
            id: JobId(1),
            job: "sort".to_owned(),
            state: JobState::Unfinished,
            phase: Phase::Map,
            maps: Progress::default(),
            reduces: Progress::default(),
            running: 0,
        };
        let mut view = JobView {
            summary,
            output: String::new(),
            state: JobState::Unfinished,
            age: Duration::ZERO,
            running: Vec::new(),
            failures: Vec::new(),
        };
        let mut warnings = Warnings::default();
        let mut at = |view: &JobView, seconds| warnings.about(view, Duration::from_secs(seconds));
        assert_eq!([0, 4, 5, 60].map(|seconds| at(&view, seconds).len()), [0, 0, 1, 0]);
        view.summary.maps.done = 1;
        assert_eq!([61, 65, 66, 67].map(|seconds| at(&view, seconds).len()), [0, 0, 1, 0]);
        let text = "no share".to_owned();
        let failure = coordinator::Failure {
            task: TaskId::Map(0),
            attempt: Attempt(1),
            worker: WorkerId(7),
            text,
        };
        view.failures = vec![failure; 2];
        assert_eq!(at(&view, 68), ["an attempt has failed at worker 0000000000000007: no share"]);
        assert_eq!(at(&view, 69), [""; 0]);
    }

    #[test]
    fn readable_decodes_only_urls_of_files() {
        for (text, shown) in [
            ("(sort: file:///a%20b/%C3%A4%2541, bytes 0 to 9)", "(sort: /a b/ä%41, bytes 0 to 9)"),
            ("s3://bucket/stamp/../%E6%97%A5 and 2 more files", "s3://bucket/日 and 2 more files"),
        ] {
            assert_eq!(readable(text), shown);
        }
        for text in ["/in/a%20b:  damaged", "key \"file:///a%20b\"", "http://a/%20", "file:///%FF"]
        {
            assert_eq!(readable(text), text);
        }
    }
}
