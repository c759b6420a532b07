//! Gives the results their final names.

use std::fs;
use std::io::ErrorKind;

use super::layout::{INTERMEDIATE, Layout, MERGED, PART, SUCCESS, SUCCESS_PREFIX};
use super::location::{DataError, Location, Stores};
use super::shares::{is_marker, unmark};
use crate::task::{Attempt, JobSpec, TaskError, TaskId};

/// Publishes the results of a job. It copies the outputs of `attempts`, one for each reduce task in
/// order, to their final names, writes `_SUCCESS`, and removes the intermediate files.
///
/// It is safe to repeat this function, to run it twice at the same time, or to interrupt it at any point. The
/// intermediate files stay until all results are complete, and each step detects whether it was done before.
///
/// `check_stop` is called before each step. The function fails if the job no longer owns the
/// folder. So a cancelled job cannot publish results into a folder that may now belong to the next
/// job.
pub(crate) fn publish(
    layout: &Layout,
    attempts: &[Attempt],
    check_stop: impl Fn() -> Result<(), TaskError>,
) -> Result<(), TaskError> {
    let success = layout.success();
    let mut text = format!("{SUCCESS_PREFIX}{}, attempts", layout.job());
    for Attempt(attempt) in attempts {
        text += &format!(" {attempt}");
    }
    text += "\n";
    let is_published = || match success.read() {
        Ok(bytes) => Ok(bytes == text.as_bytes()),
        Err(DataError::Missing { .. }) => Ok(false),
        Err(error @ (DataError::Failed { .. } | DataError::Damaged { .. })) => Err(error),
    };
    // Returns whether the results still have to be published. Fails if they are unpublished and the job does
    // not own the output folder. If the results are published already, ownership is not required, because a
    // job releases the folder after publishing.
    let is_open = || -> Result<bool, TaskError> {
        if is_published()? {
            return Ok(false);
        }
        if layout.is_owned()? {
            return Ok(true);
        }
        if is_published()? { Ok(false) } else { Err(layout.not_owned()) }
    };
    if is_open()? {
        for (reduce, attempt) in (0..).zip(attempts) {
            check_stop()?;
            let output = layout.attempt(TaskId::Reduce(reduce), *attempt);
            match output.copy_to(&layout.part(reduce)) {
                Ok(()) => {}
                // Another attempt has published the results, and is removing the intermediate
                // files.
                Err(DataError::Missing { .. }) if is_published()? => break,
                Err(error) => return Err(error.into()),
            }
        }
        check_stop()?;
        if is_open()? {
            check_stop()?;
            success.put(text.clone().into())?;
        }
    }
    // The results are complete, so a failure to clean up is no error.
    remove_intermediate(layout);
    Ok(())
}

/// Removes the intermediate files of a job that has failed or was cancelled. Published results and
/// the files of other jobs stay.
///
/// An attempt that still runs may write more files afterwards. These files stay.
pub(crate) fn abandon(stores: &Stores, spec: &JobSpec) {
    unmark(stores, spec);
    match Layout::new(stores, spec) {
        Ok(layout) => remove_intermediate(&layout),
        Err(error) => tracing::warn!(%error, "cannot find the output folder"),
    }
}

fn remove_intermediate(layout: &Layout) {
    let removed = remove_folder(layout.intermediate()).and_then(|()| layout.release());
    if let Err(error) = removed {
        tracing::warn!(%error, "cannot remove the intermediate files");
    }
    // The shared folder `_mapreduce` stays if it holds files of other jobs.
    remove_if_empty(&layout.all_intermediate());
}

/// Returns whether the folder is empty or does not exist.
///
/// # Errors
/// The folder cannot be listed.
pub fn is_empty(stores: &Stores, output: &str) -> Result<bool, DataError> {
    Ok(contents(stores, output)? == Contents::Nothing)
}

/// The contents of an output folder before a job begins.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Contents {
    Nothing,
    /// Only the results of jobs.
    Results,
    /// Only files of jobs, of which one has not finished.
    Unfinished,
    /// The entry with this name, which no job has written, and perhaps others.
    Foreign(String),
}

pub(crate) fn contents(stores: &Stores, output: &str) -> Result<Contents, DataError> {
    let folder = stores.locate(output)?;
    let mut names = names_in(&folder)?;
    names.retain(|name| !is_marker(name));
    let Some(first) = names.first() else { return Ok(Contents::Nothing) };
    // The local store appends `#` and a number to the name of an unfinished file.
    let is_of_job = |name: &str| {
        let name = name.split_once('#').map_or(name, |(name, _)| name);
        let is_part = name.strip_prefix(PART).is_some_and(|number| number.parse::<u32>().is_ok());
        is_part || [SUCCESS, MERGED, INTERMEDIATE].contains(&name)
    };
    if let Some(name) = names.iter().find(|name| !is_of_job(name)) {
        return Ok(Contents::Foreign(name.clone()));
    }
    // Hadoop and Spark use the same names, but leave `_SUCCESS` empty.
    let success = folder.join(SUCCESS).read();
    if success.is_ok_and(|text| text.starts_with(SUCCESS_PREFIX.as_bytes())) {
        return Ok(Contents::Results);
    }
    let has_intermediate = names.iter().any(|name| name == INTERMEDIATE);
    Ok(if has_intermediate { Contents::Unfinished } else { Contents::Foreign(first.clone()) })
}

fn names_in(folder: &Location) -> Result<Vec<String>, DataError> {
    let Some(path) = folder.local_path() else {
        let list = folder.list()?;
        let paths = list.objects.iter().map(|it| &it.location).chain(&list.common_prefixes);
        return Ok(paths.map(|path| path.filename().unwrap_or_default().to_owned()).collect());
    };
    // This also finds entries that `Location::list` omits, such as empty folders and unfinished files.
    let name = |entry: fs::DirEntry| entry.file_name().to_string_lossy().into_owned();
    match fs::read_dir(path).and_then(|entries| entries.map(|it| it.map(name)).collect()) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        names => names.map_err(|error| failed(folder, &error)),
    }
}

/// Deletes the content of the folder.
///
/// # Errors
/// An entry cannot be deleted. Other entries may be gone by then.
pub fn clear(stores: &Stores, output: &str) -> Result<(), DataError> {
    let folder = stores.locate(output)?;
    let Some(path) = folder.local_path() else { return folder.delete_below() };
    let failed = |error| failed(&folder, &error);
    let entries = match fs::read_dir(&path) {
        Ok(entries) => entries,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(failed(error)),
    };
    // Deletes `_SUCCESS` first: a partly deleted folder must not look complete.
    match fs::remove_file(path.join(SUCCESS)) {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(failed(error)),
        Ok(()) | Err(_) => {}
    }
    for entry in entries {
        let entry = entry.map_err(failed)?;
        if entry.file_name() == SUCCESS {
            continue;
        }
        // `file_type` does not follow links, so a link is deleted, but not its target.
        let is_folder = entry.file_type().map_err(failed)?.is_dir();
        let path = entry.path();
        let removed = if is_folder { fs::remove_dir_all(path) } else { fs::remove_file(path) };
        removed.map_err(failed)?;
    }
    Ok(())
}

fn remove_folder(folder: &Location) -> Result<(), DataError> {
    match folder.local_path() {
        None => folder.delete_below(),
        Some(path) => match fs::remove_dir_all(path) {
            Ok(()) => Ok(()),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            Err(error) => Err(failed(folder, &error)),
        },
    }
}

fn remove_if_empty(folder: &Location) {
    if let Some(path) = folder.local_path() {
        let _ = fs::remove_dir(path);
    }
}

fn failed(folder: &Location, error: &std::io::Error) -> DataError {
    DataError::Failed { place: folder.name(), reason: error.to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_files_of_jobs_count_as_results() {
        let foreign = |name: &str| Contents::Foreign(name.to_owned());
        for (files, expected) in [
            (&[(".mapreduce-7", "")][..], Contents::Nothing),
            (&[("_SUCCESS", "job 7"), ("part-00000", ""), ("merged", "")], Contents::Results),
            (&[("_mapreduce/owner", "7"), ("part-00000", "")], Contents::Unfinished),
            (&[("_SUCCESS", "job 7"), (".git/HEAD", "")], foreign(".git")),
            (&[("_SUCCESS", "job 7"), ("part-list.txt", "")], foreign("part-list.txt")),
            (&[("_SUCCESS", "")], foreign("_SUCCESS")),
            (&[("merged", "my own")], foreign("merged")),
        ] {
            let stores = Stores::new();
            let dir = tempfile::tempdir().unwrap();
            for output in [dir.path().to_str().unwrap(), "memory:///out"] {
                for (name, text) in files {
                    stores
                        .locate(&format!("{output}/{name}"))
                        .unwrap()
                        .put((*text).into())
                        .unwrap();
                }
                assert_eq!(contents(&stores, output).unwrap(), expected, "{files:?}");
            }
        }
    }

    #[test]
    fn abandon_removes_the_claim_of_a_killed_worker() {
        let stores = Stores::new();
        let dir = tempfile::tempdir().unwrap();
        let spec = JobSpec::of_nothing(dir.path().to_str().unwrap(), 7);
        Layout::new(&stores, &spec).unwrap().claim().unwrap();
        fs::write(dir.path().join("_mapreduce/owner#1"), "").unwrap();
        abandon(&stores, &spec);
        assert!(is_empty(&stores, &spec.output).unwrap());
    }

    #[test]
    fn abandon_keeps_the_files_of_other_jobs() {
        let stores = Stores::new();
        let dir = tempfile::tempdir().unwrap();
        for output in [dir.path().to_str().unwrap(), "memory:///abandoned"] {
            let spec = |token| JobSpec::of_nothing(output, token);
            let [ours, theirs] = [7, 8].map(|token| Layout::new(&stores, &spec(token)).unwrap());
            let run = |layout: &Layout| layout.attempt(TaskId::Map(0), Attempt(1));
            let is_there = |place: &Location| place.head().is_ok();
            let owner = ours.all_intermediate().join("owner");
            for owns in [&ours, &theirs] {
                owns.claim().unwrap();
                for layout in [&ours, &theirs] {
                    run(layout).put("a run".into()).unwrap();
                }
                abandon(&stores, &spec(7));
                assert!(!is_there(&run(&ours)) && is_there(&run(&theirs)));
            }
            assert_eq!(owner.read().unwrap(), theirs.job(), "it was free in between");
            abandon(&stores, &spec(8));
            assert!(!is_there(&owner) && !is_there(&run(&theirs)));
        }
        assert!(is_empty(&stores, dir.path().to_str().unwrap()).unwrap());
    }
}
