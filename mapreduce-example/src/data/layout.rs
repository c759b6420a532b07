//! The names of all files that a job writes.
//!
//! ```text
//! OUTPUT/part-00000, part-00001, …                  the results, one file for each reduce task
//! OUTPUT/_SUCCESS                                   written last: all results are complete
//! OUTPUT/merged                                     all results in one file, written by `run`
//! OUTPUT/_mapreduce/owner                           the job that owns the folder: the first job that writes
//!                                                   into it, unless it already holds results
//! OUTPUT/_mapreduce/JOB/map-00012-1                 the last run of attempt 1 at map task 12
//! OUTPUT/_mapreduce/JOB/map-00012-1-SPILL-0         an earlier run, if the pairs did not fit into one
//! OUTPUT/_mapreduce/JOB/reduce-00003-1              the output of attempt 1 at reduce task 3
//! OUTPUT/_mapreduce/JOB/reduce-00003-1-SPILL-0      a temporary run from a merge pass of this attempt
//! .mapreduce-JOB                                    in OUTPUT or above it, from `submit`: see `shares.rs`
//! ```
//!
//! JOB is the job's token, a random number that is unique across all coordinators. A *run* is a
//! file of sorted pairs. A *spill* is a run that an attempt writes to disk before its last file,
//! because the data does not fit into memory. SPILL is another random number.
//!
//! The file without SPILL in its name is the last one that an attempt writes, and it appears
//! atomically. So the output of an attempt is either complete or absent. The same attempt may be
//! executed twice at the same time. Each execution then replaces this file as a whole. The file
//! refers only to the spills of the execution that wrote it, because the names of spills are
//! random.

use std::hash::{BuildHasher, RandomState};

use bytes::Bytes;

use super::location::{DataError, Location, Stores};
use crate::task::{Attempt, AttemptId, JobSpec, TaskError, TaskId};

/// The file that contains the name of the job that owns the output folder.
const OWNER: &str = "owner";
/// The folder for intermediate files.
pub(super) const INTERMEDIATE: &str = "_mapreduce";
/// The prefix of the result files.
pub(super) const PART: &str = "part-";
/// The file with all results.
pub(super) const MERGED: &str = "merged";
/// The file that marks the results as complete.
pub(super) const SUCCESS: &str = "_SUCCESS";
/// The beginning of the text in `_SUCCESS`. The name of the job follows.
pub(super) const SUCCESS_PREFIX: &str = "job ";

/// The names of the files of one job.
#[derive(Clone, Debug)]
pub(crate) struct Layout {
    output: Location,
    intermediate: Location,
}

impl Layout {
    pub(crate) fn new(stores: &Stores, spec: &JobSpec) -> Result<Layout, DataError> {
        let output = stores.locate(&spec.output)?;
        let intermediate =
            output.join(INTERMEDIATE).private().join(&format!("{:032x}", spec.token));
        Ok(Layout { output, intermediate })
    }

    /// The name that identifies the job in its output folder. It is JOB in the list at the top of
    /// this file.
    pub(crate) fn job(&self) -> String {
        self.intermediate.file_name().to_owned()
    }

    /// Claims the output folder for this job. Succeeds if the job owns the folder already.
    ///
    /// # Errors
    /// The folder belongs to another job, holds results, or cannot be written to.
    pub(crate) fn claim(&self) -> Result<(), TaskError> {
        // Read the owner before trying to write it. Nearly always the job owns the folder already,
        // and a read is cheaper than a write.
        match self.read_owner()? {
            Some(name) if name == self.job() => return Ok(()),
            Some(_) => return Err(self.is_taken()),
            None => {}
        }
        // A job publishes results only while it owns the folder. So if the folder has results but
        // no owner, they belong to a job that has ended.
        self.refuse_results(|name| name == SUCCESS || name.starts_with(PART))?;
        // If the file exists, it may still be this job's: from another attempt, or from a request that was repeated.
        if !self.owner().put_new(self.job().into())? && !self.is_owned()? {
            return Err(self.is_taken());
        }
        // Check for results again. Between the first check and this job's claim, another job may have claimed
        // the folder, published its results and released the folder. Look only for `_SUCCESS` this time,
        // because another attempt of this job may already have created `part-` files.
        self.refuse_results(|name| name == SUCCESS).inspect_err(|_| {
            if let Err(error) = self.release() {
                tracing::warn!(%error, "cannot give the output folder back");
            }
        })
    }

    /// Whether this job owns the folder.
    pub(crate) fn is_owned(&self) -> Result<bool, DataError> {
        Ok(self.read_owner()?.is_some_and(|name| name == self.job()))
    }

    /// Whether the folder holds the complete results of this job.
    pub(crate) fn is_published(&self) -> Result<bool, DataError> {
        match self.success().read() {
            Ok(text) => Ok(text.starts_with(format!("{SUCCESS_PREFIX}{},", self.job()).as_bytes())),
            Err(DataError::Missing { .. }) => Ok(false),
            Err(error @ (DataError::Failed { .. } | DataError::Damaged { .. })) => Err(error),
        }
    }

    /// The error for a job that does not own its output folder any more.
    pub(crate) fn not_owned(&self) -> TaskError {
        let output = self.output.name();
        TaskError::Failed(format!(
            "{output} is not this job's any more: the job was cancelled or has failed"
        ))
    }

    fn is_taken(&self) -> TaskError {
        TaskError::Failed(format!("another job writes into {}", self.output.name()))
    }

    /// Releases the output folder if this job owns it. Another job can then claim the folder.
    pub(crate) fn release(&self) -> Result<(), DataError> {
        if !self.is_owned()? {
            return Ok(());
        }
        // Also remove temporary files such as `owner#1`. The local store writes such a file before it
        // creates `owner`, and the file stays if the worker is killed in between.
        let entries = self.all_intermediate().local_path().and_then(|it| it.read_dir().ok());
        for entry in entries.into_iter().flatten().flatten() {
            if entry.file_name().to_string_lossy().starts_with(&format!("{OWNER}#")) {
                let _ = std::fs::remove_file(entry.path());
            }
        }
        self.owner().delete()
    }

    fn owner(&self) -> Location {
        self.all_intermediate().join(OWNER)
    }

    fn read_owner(&self) -> Result<Option<Bytes>, DataError> {
        match self.owner().read() {
            Ok(name) => Ok(Some(name)),
            Err(DataError::Missing { .. }) => Ok(None),
            Err(error @ (DataError::Failed { .. } | DataError::Damaged { .. })) => Err(error),
        }
    }

    /// Returns an error if the folder has results. Without this check, the results of two jobs would be
    /// mixed, and some stores would overwrite the old results.
    fn refuse_results(&self, is_result: impl Fn(&str) -> bool) -> Result<(), TaskError> {
        let list = self.output.list()?;
        let mut names = list.objects.iter().filter_map(|object| object.location.filename());
        match names.find(|name| is_result(name)) {
            None => Ok(()),
            Some(name) => Err(TaskError::Failed(format!(
                "results of another job are in {} already: {name}",
                self.output.name()
            ))),
        }
    }

    /// The folder for the intermediate files of all jobs.
    pub(crate) fn all_intermediate(&self) -> Location {
        self.output.join(INTERMEDIATE).private()
    }

    /// The folder for the intermediate files of this job.
    pub(crate) fn intermediate(&self) -> &Location {
        &self.intermediate
    }

    /// The file that an attempt writes last. If it exists, the output of the attempt is complete.
    pub(crate) fn attempt(&self, task: TaskId, attempt: Attempt) -> Location {
        let file = self.private_file(task, attempt);
        match task {
            TaskId::Reduce(_) => file.becoming_result(),
            TaskId::Map(_) | TaskId::Publish => file,
        }
    }

    fn private_file(&self, task: TaskId, Attempt(attempt): Attempt) -> Location {
        self.intermediate().join(&match task {
            TaskId::Map(number) => format!("map-{number:05}-{attempt}"),
            TaskId::Reduce(number) => format!("reduce-{number:05}-{attempt}"),
            TaskId::Publish => format!("publish-{attempt}"),
        })
    }

    /// Returns new names for the spills of an attempt.
    pub(crate) fn spills(&self, id: AttemptId) -> Spills {
        let AttemptId { job: _, task, attempt } = id;
        // The standard library seeds this hasher at random, so the hash is a random number.
        let chance = RandomState::new().hash_one(());
        Spills { base: self.private_file(task, attempt), chance, count: 0 }
    }

    /// The result file of a reduce task.
    pub(crate) fn part(&self, reduce: u32) -> Location {
        self.output.join(&format!("{PART}{reduce:05}"))
    }

    /// The file with all results, which `run` writes.
    pub(crate) fn merged(&self) -> Location {
        self.output.join(MERGED)
    }

    pub(crate) fn success(&self) -> Location {
        self.output.join(SUCCESS)
    }
}

/// Unique names for spills.
pub(crate) struct Spills {
    base: Location,
    chance: u64,
    count: u32,
}

impl Spills {
    /// Returns a new name, in the folder for the intermediate files of this job.
    pub(crate) fn next(&mut self) -> Location {
        let number = self.count;
        self.count += 1;
        self.base.beside(&format!("-{:016x}-{number}", self.chance))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;
    use crate::task::Stop;

    /// Counts the calls of `is_stopped`. There is one call before each access to a store, and one after the
    /// access.
    #[derive(Default)]
    struct Signs(AtomicU32);

    impl Stop for Signs {
        fn is_stopped(&self) -> bool {
            self.0.fetch_add(1, Ordering::Relaxed);
            false
        }
    }

    #[test]
    fn claim_of_an_owned_folder_takes_one_read() {
        let signs = Arc::new(Signs::default());
        let stores = Stores::new().with_watchdog(signs.clone());
        let dir = tempfile::tempdir().unwrap();
        let layout =
            Layout::new(&stores, &JobSpec::of_nothing(dir.path().to_str().unwrap(), 7)).unwrap();
        layout.claim().unwrap();
        let before = signs.0.load(Ordering::Relaxed);
        layout.claim().unwrap();
        assert_eq!(signs.0.load(Ordering::Relaxed) - before, 2);
    }

    #[cfg(unix)]
    #[test]
    fn intermediate_files_are_private_but_results_are_not() {
        use super::super::object::ObjectWriter;
        use crate::task::JobId;

        let dir = tempfile::tempdir().unwrap();
        let output = dir.path().join("output");
        let spec = JobSpec::of_nothing(output.to_str().unwrap(), 7);
        let layout = Layout::new(&Stores::new(), &spec).unwrap();
        layout.claim().unwrap();
        let attempt = Attempt(1);
        let task = TaskId::Reduce(0);
        layout.attempt(TaskId::Map(0), attempt).put("pairs".into()).unwrap();
        let spill = layout.spills(AttemptId { job: JobId(1), task, attempt }).next();
        let mut in_parts = ObjectWriter::new(spill, 0);
        in_parts.append(&vec![0; 20 << 20]).unwrap();
        in_parts.finish().unwrap();
        assert_eq!(test_support::readable_by_others(&output.join(INTERMEDIATE)), [""; 0]);

        layout.attempt(task, attempt).put("result".into()).unwrap();
        super::super::publish::publish(&layout, &[attempt], || Ok(())).unwrap();
        std::fs::create_dir(dir.path().join("folder")).unwrap();
        std::fs::write(dir.path().join("file"), "").unwrap();
        let mode = |name: &str| dir.path().join(name).metadata().unwrap().permissions();
        assert_eq!(mode("output"), mode("folder"));
        assert_eq!(mode("output/part-00000"), mode("file"));
        assert_eq!(mode("output/_SUCCESS"), mode("file"));

        // A late attempt creates the folders again.
        layout.attempt(TaskId::Map(1), attempt).put("pairs".into()).unwrap();
        assert_eq!(test_support::readable_by_others(&output.join(INTERMEDIATE)), [""; 0]);
    }

    #[test]
    fn claim_refuses_a_folder_with_results() {
        let stores = Stores::new();
        let dir = tempfile::tempdir().unwrap();
        for output in [dir.path().to_str().unwrap(), "memory:///taken"] {
            let layout = Layout::new(&stores, &JobSpec::of_nothing(output, 7)).unwrap();
            for result in [layout.success(), layout.part(3)] {
                result.put("theirs".into()).unwrap();
                let why = layout.claim().unwrap_err().to_string();
                let name = result.file_name();
                assert!(why.contains(output) && why.ends_with(name), "{why}");
                assert!(!layout.is_owned().unwrap() && layout.read_owner().unwrap().is_none());
                result.delete().unwrap();
            }
            // A job that owns the folder can claim it again, even if the folder has results by
            // then.
            layout.claim().unwrap();
            layout.part(0).put("its own".into()).unwrap();
            layout.claim().unwrap();
        }
    }
}
