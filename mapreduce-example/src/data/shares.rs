//! Checks that a worker sees the same local files as the command that has submitted a job.
//!
//! On another machine or in a container, the same path can lead to another folder. A worker would write its
//! results there, where the user would not find them. So `submit` leaves a *marker*, the empty file `.mapreduce-JOB`,
//! and each worker looks for it before its first task of the job.
//!
//! A worker without the marker may be the only one that lacks the folder, or all workers may share a folder that
//! `submit` does not see. So it refuses its tasks at first, which leaves them to other workers. It joins the job if:
//!
//! - a refused task soon comes back, which the coordinator allows only while no healthy worker is busy;
//! - another worker has begun the job in this worker's folder; or
//! - its first refusal of a task could end the job.
//!
//! The marker lies in the output folder, or in the nearest existing folder above it. `submit` creates no folder
//! for it, because workers that run as another user could not write into that folder.
//!
//! The first bits of the job's token say that the job has a marker. A new field would change the format of the
//! coordinator's commands.

use std::collections::{BTreeMap, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::Instant;
use std::{fs, io};

use super::layout::Layout;
use super::location::{DataError, Stores};
use crate::coordinator::limits::{BACKOFF_MAX, JOB_TASKS_MAX};
use crate::task::{AttemptId, JobSpec, Split, TaskError, TaskId};

const MARKER_PREFIX: &str = ".mapreduce-";

/// The highest 48 bits of the token of a job with a marker. The other 80 bits are random.
const MARKED: u128 = 0x7368_6172_6564;
const RANDOM_BITS: u32 = 80;

/// The number of jobs for which a worker remembers the result of the check.
const CHECKED_MAX: usize = 1_000;

const ADVICE: &str = "all workers need the same files under the same paths: mount a shared folder there, or use a bucket";

/// Writes the marker of a job with a local output folder, and changes the job's token accordingly.
///
/// # Errors
/// The marker cannot be written. The job is then unchanged.
pub(crate) fn mark(stores: &Stores, spec: &mut JobSpec) -> io::Result<()> {
    let token = (MARKED << RANDOM_BITS) | (spec.token & ((1 << RANDOM_BITS) - 1));
    let Some(output) = local_path(stores, &spec.output) else { return Ok(()) };
    let Some(folder) = output.ancestors().find(|folder| folder.is_dir()) else { return Ok(()) };
    fs::write(folder.join(marker_name(token)), "")?;
    spec.token = token;
    Ok(())
}

/// Removes the marker of a job that has ended. A marker that stays does no harm.
pub(crate) fn unmark(stores: &Stores, spec: &JobSpec) {
    if let Some(marker) = find_marker(stores, spec) {
        let _ = fs::remove_file(marker);
    }
}

pub(super) fn is_marker(name: &str) -> bool {
    name.starts_with(MARKER_PREFIX)
}

fn marker_name(token: u128) -> String {
    format!("{MARKER_PREFIX}{token:032x}")
}

fn is_marked(spec: &JobSpec) -> bool {
    spec.token >> RANDOM_BITS == MARKED
}

fn find_marker(stores: &Stores, spec: &JobSpec) -> Option<PathBuf> {
    let output = local_path(stores, &spec.output).filter(|_| is_marked(spec))?;
    let name = marker_name(spec.token);
    output.ancestors().map(|folder| folder.join(&name)).find(|marker| marker.exists())
}

fn local_path(stores: &Stores, url: &str) -> Option<PathBuf> {
    stores.locate(url).ok()?.local_path()
}

/// Converts the error of opening an input.
pub(crate) fn with_advice(error: &DataError) -> TaskError {
    TaskError::Failed(match error {
        DataError::Missing { place } if Path::new(place).is_absolute() => {
            format!("{error}; it was deleted, or it is not shared with this worker; {ADVICE}")
        }
        DataError::Missing { .. } | DataError::Damaged { .. } | DataError::Failed { .. } => {
            error.to_string()
        }
    })
}

/// The check of one worker.
#[derive(Debug, Default)]
pub(crate) struct ShareCheck {
    /// The tokens of the latest jobs, each with whether this worker shares its output folder with `submit`.
    checked: Mutex<VecDeque<(u128, bool)>>,
    /// When this worker last refused a task, by the token of its job. Has at most `JOB_TASKS_MAX` entries.
    refused: Mutex<BTreeMap<(u128, TaskId), Instant>>,
}

impl ShareCheck {
    /// Fails if this worker should leave the task to others. Warns once if it joins a job without the marker.
    pub(crate) fn check(
        &self,
        stores: &Stores,
        spec: &JobSpec,
        id: AttemptId,
        now: Instant,
    ) -> Result<(), TaskError> {
        if !is_marked(spec) || self.is_shared(spec).is_some() {
            return Ok(());
        }
        // The publication removes the marker, but may be repeated afterwards.
        let is_shared =
            find_marker(stores, spec).is_some() || Layout::new(stores, spec)?.is_published()?;
        if !is_shared {
            let folder = output_folder(stores, spec);
            if let Some(input) = missing_input(stores, spec, id.task) {
                let both = format!("{folder} and the input {}", input.display());
                return Err(TaskError::Failed(not_shared(&both)));
            }
            if !Layout::new(stores, spec)?.is_owned()? && self.refuses(spec, id, now) {
                return Err(TaskError::Failed(not_shared(&folder)));
            }
            tracing::warn!("{}", not_shared(&folder));
        }
        let mut checked = self.checked.lock().unwrap_or_else(PoisonError::into_inner);
        checked.truncate(CHECKED_MAX - 1);
        checked.push_front((spec.token, is_shared));
        Ok(())
    }

    fn refuses(&self, spec: &JobSpec, id: AttemptId, now: Instant) -> bool {
        let mut refused = self.refused.lock().unwrap_or_else(PoisonError::into_inner);
        let before = refused.insert((spec.token, id.task), now);
        if refused.len() > JOB_TASKS_MAX {
            refused.clear();
        }
        match before {
            // After `BACKOFF_MAX`, a task comes back even while healthy workers are busy.
            Some(before) => now.duration_since(before) > BACKOFF_MAX / 2,
            None => id.attempt.0 < spec.failures_max,
        }
    }

    /// Tells the probable cause of a task's error, if this worker has not seen the job's marker.
    pub(crate) fn explain(&self, stores: &Stores, spec: &JobSpec, error: TaskError) -> TaskError {
        if self.is_shared(spec) != Some(false) {
            return error;
        }
        let explained = format!("{error}; {}", not_shared(&output_folder(stores, spec)));
        match error {
            TaskError::Failed(_) => return TaskError::Failed(explained),
            // The coordinator needs this variant to run the map task again.
            TaskError::LostMap(_) => tracing::warn!("{explained}"),
            TaskError::Stopped => {}
        }
        error
    }

    fn is_shared(&self, spec: &JobSpec) -> Option<bool> {
        let checked = self.checked.lock().unwrap_or_else(PoisonError::into_inner);
        checked.iter().find(|(token, _)| *token == spec.token).map(|(_, is_shared)| *is_shared)
    }
}

fn output_folder(stores: &Stores, spec: &JobSpec) -> String {
    let name = stores.locate(&spec.output).map_or_else(|_| spec.output.clone(), |it| it.name());
    format!("the output folder {name}")
}

fn not_shared(what: &str) -> String {
    format!(
        "this worker does not share {what} with `submit`, unless files were deleted since; {ADVICE}"
    )
}

fn missing_input(stores: &Stores, spec: &JobSpec, task: TaskId) -> Option<PathBuf> {
    let TaskId::Map(number) = task else { return None };
    let urls = spec.inputs.get(number as usize).into_iter().flat_map(Split::files);
    urls.filter_map(|url| local_path(stores, url))
        .find(|file| matches!(file.try_exists(), Ok(false)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::coordinator::limits::BACKOFF;
    use crate::task::{Attempt, JobId};

    fn attempt(task: TaskId, number: u32) -> AttemptId {
        AttemptId { job: JobId(1), task, attempt: Attempt(number) }
    }

    /// Returns a job with a marker in `shared`, and the same job as a worker sees it that has only `own`.
    fn jobs(shared: &Path, own: &Path) -> [JobSpec; 2] {
        let spec_in = |folder: &Path, token| {
            let input = format!("file://{}/text#", folder.display());
            let output = folder.join("results/today");
            let inputs = vec![Split { input, offset: 0, len: 1 }];
            JobSpec { inputs, ..JobSpec::of_nothing(output.to_str().unwrap(), token) }
        };
        fs::write(shared.join("text"), "a").unwrap();
        let mut spec = spec_in(shared, u128::MAX);
        mark(&Stores::new(), &mut spec).unwrap();
        [spec_in(own, spec.token), spec]
    }

    #[test]
    #[cfg_attr(windows, ignore = "it writes a path as a URL")]
    fn worker_names_each_folder_that_it_does_not_share() {
        let [shared, own] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let [unshared, spec] = jobs(shared.path(), own.path());
        let check = |spec| {
            ShareCheck::default().check(
                &Stores::new(),
                spec,
                attempt(TaskId::Map(0), 1),
                Instant::now(),
            )
        };
        check(&spec).unwrap();
        let error = check(&unshared).unwrap_err().to_string();
        let own = own.path().display();
        let named = format!("the output folder {own}/results/today and the input {own}/text ");
        assert!(error.contains(&named), "{error}");
    }

    #[test]
    #[cfg_attr(windows, ignore = "it writes a path as a URL")]
    fn worker_without_marker_explains_failures_and_keeps_losses() {
        let [shared, own] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let [spec, _] = jobs(shared.path(), own.path());
        let shares = ShareCheck::default();
        shares.check(&Stores::new(), &spec, attempt(TaskId::Reduce(0), 1), Instant::now()).unwrap();
        let explain = |error| shares.explain(&Stores::new(), &spec, error);
        let failure = explain(TaskError::Failed(String::new())).to_string();
        assert!(failure.contains("does not share the output folder"), "{failure}");
        assert_eq!(explain(TaskError::LostMap(0)), TaskError::LostMap(0));
    }

    #[test]
    #[cfg_attr(windows, ignore = "it writes a path as a URL")]
    fn worker_without_marker_leaves_tasks_to_other_workers() {
        let [shared, own] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        fs::write(own.path().join("text"), "a").unwrap();
        let [mut spec, _] = jobs(shared.path(), own.path());
        spec.failures_max = 4;
        let start = Instant::now();
        let joins = |worker: &ShareCheck, number, now| {
            worker.check(&Stores::new(), &spec, attempt(TaskId::Map(0), number), now).is_ok()
        };
        let worker = ShareCheck::default();
        for number in 1..=5 {
            assert!(!joins(&worker, number, start + number * BACKOFF_MAX), "others are busy");
        }
        assert!(joins(&worker, 6, start + 5 * BACKOFF_MAX + BACKOFF), "it is alone");
        assert!(!joins(&ShareCheck::default(), 2, start), "a straggler's second attempt");
        assert!(joins(&ShareCheck::default(), 4, start), "the last attempt");
        Layout::new(&Stores::new(), &spec).unwrap().claim().unwrap();
        assert!(joins(&ShareCheck::default(), 1, start), "another worker uses its folder");
    }

    #[test]
    #[cfg_attr(windows, ignore = "it writes a path as a URL")]
    fn publication_can_be_repeated_after_the_marker_is_gone() {
        let [shared, own] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let [_, spec] = jobs(shared.path(), own.path());
        let stores = Stores::new();
        let layout = Layout::new(&stores, &spec).unwrap();
        layout.claim().unwrap();
        crate::data::publish(&layout, &[], || Ok(())).unwrap();
        unmark(&stores, &spec);
        assert_eq!(find_marker(&stores, &spec), None);
        ShareCheck::default()
            .check(&stores, &spec, attempt(TaskId::Publish, 2), Instant::now())
            .unwrap();
    }
}
