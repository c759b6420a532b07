//! Checks that a worker sees the same local files as the command that has submitted a job.
//!
//! On another machine or in a container, the same path can lead to another folder. A worker would write its
//! results there, where the user would not find them. So `submit` leaves a *marker*, the empty file `.mapreduce-JOB`,
//! and each worker looks for it before its first task of the job.
//!
//! The marker lies in the output folder, or in the nearest existing folder above it. `submit` creates no folder
//! for it, because workers that run as another user could not write into that folder.
//!
//! The first bits of the job's token say that the job has a marker. A new field would change the format of the
//! coordinator's commands.

use std::collections::{BTreeSet, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::{fs, io};

use super::layout::Layout;
use super::location::{DataError, Stores};
use crate::task::{JobSpec, Split, TaskError, TaskId};

const MARKER_PREFIX: &str = ".mapreduce-";

/// The highest 48 bits of the token of a job with a marker. The other 80 bits are random.
const MARKED: u128 = 0x7368_6172_6564;
const RANDOM_BITS: u32 = 80;

/// The number of jobs for which a worker remembers that the check has passed.
const PASSED_MAX: usize = 1_000;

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
    /// The tokens of the latest jobs that have passed the check.
    passed: Mutex<VecDeque<u128>>,
}

impl ShareCheck {
    /// Fails if the job has a marker, and this worker does not see the marker or a folder with inputs.
    pub(crate) fn check(
        &self,
        stores: &Stores,
        spec: &JobSpec,
        task: TaskId,
    ) -> Result<(), TaskError> {
        let passed = || self.passed.lock().unwrap_or_else(PoisonError::into_inner);
        if !is_marked(spec) || passed().contains(&spec.token) {
            return Ok(());
        }
        let mut missing = Vec::new();
        // The publication removes the marker, but may be repeated afterwards.
        if find_marker(stores, spec).is_none() && !Layout::new(stores, spec)?.is_published()? {
            missing.push(format!("the output folder {}", stores.locate(&spec.output)?.name()));
        }
        let inputs = missing_inputs(stores, unread_splits(spec, task));
        missing.extend(inputs.map(|file| format!("the input {}", file.display())));
        if !missing.is_empty() {
            let missing = missing.join(" and ");
            return Err(TaskError::Failed(format!(
                "this worker does not share {missing} with `submit`, unless files were deleted since; {ADVICE}"
            )));
        }
        let mut passed = passed();
        passed.truncate(PASSED_MAX - 1);
        passed.push_front(spec.token);
        Ok(())
    }
}

/// Returns the splits from that of `task` on. An earlier input may be deleted, because its task has read it.
fn unread_splits(spec: &JobSpec, task: TaskId) -> &[Split] {
    match task {
        TaskId::Map(number) => spec.inputs.get(number as usize..).unwrap_or_default(),
        TaskId::Reduce(_) | TaskId::Publish => &[],
    }
}

/// Looks for one file in each folder, and returns the first few that do not exist.
fn missing_inputs(stores: &Stores, splits: &[Split]) -> impl Iterator<Item = PathBuf> {
    const SHOWN_MAX: usize = 3;
    let mut folders = BTreeSet::new();
    let files = splits.iter().flat_map(Split::files).filter_map(|url| local_path(stores, url));
    let firsts = files.filter(move |file| folders.insert(file.parent().map(Path::to_owned)));
    firsts.filter(|file| matches!(file.try_exists(), Ok(false))).take(SHOWN_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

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
        let check = |spec| ShareCheck::default().check(&Stores::new(), spec, TaskId::Map(0));
        check(&spec).unwrap();
        let error = check(&unshared).unwrap_err().to_string();
        let own = own.path().display();
        let named = format!("the output folder {own}/results/today and the input {own}/text ");
        assert!(error.contains(&named), "{error}");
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
        ShareCheck::default().check(&stores, &spec, TaskId::Publish).unwrap();
    }
}
