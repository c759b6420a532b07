//! Runs the tasks of a job one by one, in the order that a test chooses. No coordinator is needed.

use std::path::Path;
use std::sync::Arc;

use futures::executor::block_on;
use mapreduce_example::data::{Stores, splits};
use mapreduce_example::execute::{DataExecutor, Limits};
use mapreduce_example::job::{Arguments, Registry};
use mapreduce_example::run::merge_results;
use mapreduce_example::sequential;
use mapreduce_example::task::{
    Attempt, AttemptId, Counts, Executor, JobId, JobSpec, Stop, TaskError, TaskId, Work,
};

/// Limits that are so small that a short text covers the special cases: map tasks write several
/// runs to disk, lines extend over several reads, and reduce tasks merge the runs in several
/// passes.
pub(crate) const TINY: Limits = Limits { table_bytes_max: 2000, read_bytes: 100, fan_in_max: 3 };

/// A job whose tasks the test runs one by one.
pub(crate) struct Harness {
    pub(crate) registry: Registry,
    pub(crate) stores: Stores,
    pub(crate) executor: DataExecutor,
    pub(crate) spec: Arc<JobSpec>,
    pub(crate) job: JobId,
}

pub(crate) struct Never;

impl Stop for Never {
    fn is_stopped(&self) -> bool {
        false
    }
}

/// The description of a job from which a [`Harness`] is created. The input is a pattern.
pub(crate) struct JobRequest<'a> {
    pub(crate) job: &'a str,
    pub(crate) arguments: &'a [(&'a str, &'a str)],
    pub(crate) input: &'a str,
    pub(crate) output: &'a str,
    pub(crate) reducers: u32,
    pub(crate) split_bytes_max: u64,
}

impl<'a> JobRequest<'a> {
    /// Returns a job without arguments, with splits of 1 MiB, one reduce task, and its output in memory.
    pub(crate) fn new(job: &'a str, input: &'a str) -> JobRequest<'a> {
        JobRequest {
            job,
            arguments: &[],
            input,
            output: "memory:///out",
            reducers: 1,
            split_bytes_max: 1 << 20,
        }
    }
}

impl Harness {
    pub(crate) fn new(stores: &Stores, asked: &JobRequest<'_>, limits: Limits) -> Harness {
        Harness::with_registry(Registry::shipped(), stores, asked, limits)
    }

    /// Counts the words of the first `text_bytes` of the histories, with two reduce tasks. The input is the file
    /// `input` in `dir`. Without `output`, the results go to the folder `out` beside it.
    pub(crate) fn word_count(
        dir: &Path,
        text_bytes: usize,
        split_bytes_max: u64,
        output: Option<&str>,
        limits: Limits,
    ) -> Harness {
        let [input, local] = ["input", "out"].map(|name| dir.join(name).display().to_string());
        std::fs::write(&input, histories(text_bytes)).unwrap();
        let output = output.unwrap_or(&local);
        let asked = JobRequest {
            output,
            reducers: 2,
            split_bytes_max,
            ..JobRequest::new("word-count", &input)
        };
        Harness::new(&Stores::new(), &asked, limits)
    }

    pub(crate) fn with_registry(
        registry: Registry,
        stores: &Stores,
        asked: &JobRequest<'_>,
        limits: Limits,
    ) -> Harness {
        let arguments = arguments(asked.arguments);
        let inputs = splits(stores, &[asked.input.to_owned()], asked.split_bytes_max, &arguments);
        let mut spec = JobSpec {
            job: asked.job.to_owned(),
            arguments,
            inputs: inputs.unwrap(),
            output: asked.output.to_owned(),
            reducers: asked.reducers,
            failures_max: 1,
            token: 7,
        };
        registry.prepare(&mut spec, stores).unwrap();
        let executor = DataExecutor::new(registry.clone(), stores.clone(), limits);
        Harness { registry, stores: stores.clone(), executor, spec: Arc::new(spec), job: JobId(7) }
    }

    pub(crate) fn maps(&self) -> u32 {
        u32::try_from(self.spec.inputs.len()).unwrap()
    }

    pub(crate) fn map(&self, number: u32, attempt: u32) -> Result<Counts, TaskError> {
        self.execute(TaskId::Map(number), attempt, &[])
    }

    pub(crate) fn reduce(
        &self,
        number: u32,
        attempt: u32,
        maps: &[u32],
    ) -> Result<Counts, TaskError> {
        self.execute(TaskId::Reduce(number), attempt, maps)
    }

    pub(crate) fn publish(&self, reduces: &[u32]) -> Result<Counts, TaskError> {
        self.execute(TaskId::Publish, 1, reduces)
    }

    pub(crate) fn execute(
        &self,
        task: TaskId,
        attempt: u32,
        inputs: &[u32],
    ) -> Result<Counts, TaskError> {
        self.execute_until(task, attempt, inputs, Arc::new(Never))
    }

    pub(crate) fn execute_until(
        &self,
        task: TaskId,
        attempt: u32,
        inputs: &[u32],
        stop: Arc<dyn Stop>,
    ) -> Result<Counts, TaskError> {
        let id = AttemptId { job: self.job, task, attempt: Attempt(attempt) };
        let inputs = inputs.iter().copied().map(Attempt).collect();
        block_on(self.executor.execute(Work { id, spec: self.spec.clone(), inputs }, stop))
    }

    /// Runs each task once. Returns how many lines and bytes the map tasks have read.
    pub(crate) fn run(&self) -> Counts {
        let mut mapped = Counts::default();
        for number in 0..self.maps() {
            let counts = self.map(number, 1).unwrap();
            mapped.records += counts.records;
            mapped.bytes_in += counts.bytes_in;
        }
        self.run_reduces();
        mapped
    }

    /// Runs each reduce task and the publication once.
    pub(crate) fn run_reduces(&self) {
        let maps = vec![1; self.maps() as usize];
        for number in 0..self.spec.reducers {
            self.reduce(number, 1, &maps).unwrap();
        }
        self.publish(&vec![1; self.spec.reducers as usize]).unwrap();
    }

    pub(crate) fn part(&self, number: u32) -> Vec<u8> {
        let output = self.stores.locate(&self.spec.output).unwrap();
        output.join(&format!("part-{number:05}")).read().unwrap().to_vec()
    }

    /// Returns the contents of all result files, concatenated.
    pub(crate) fn parts(&self) -> Vec<u8> {
        (0..self.spec.reducers).flat_map(|number| self.part(number)).collect()
    }

    /// Merges the result files, and returns the contents of the merged file.
    pub(crate) fn merged(&self) -> Vec<u8> {
        let merged = merge_results(&self.registry, &self.spec, &self.stores, &Never).unwrap();
        self.stores.locate(&merged).unwrap().read().unwrap().to_vec()
    }

    /// Returns the correct result, which is computed in memory without separate tasks.
    pub(crate) fn expected(&self) -> Vec<u8> {
        sequential::run(&self.registry, &self.spec, &self.stores).unwrap()
    }
}

pub(crate) fn arguments(arguments: &[(&str, &str)]) -> Arguments {
    let owned = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
    arguments.iter().map(owned).collect()
}

/// Asserts that a task has failed with a message that contains all `words`.
#[track_caller]
pub(crate) fn assert_failed<T: std::fmt::Debug>(outcome: Result<T, TaskError>, words: &[&str]) {
    let Err(TaskError::Failed(text)) = outcome else {
        panic!("the task did not fail: {outcome:?}")
    };
    for word in words {
        assert!(text.contains(word), "{word:?} is missing: {text}");
    }
}

/// Sorts the lines of a text by their bytes.
pub(crate) fn sorted(text: &[u8]) -> Vec<u8> {
    let mut lines: Vec<&[u8]> = text.split_inclusive(|byte| *byte == b'\n').collect();
    lines.sort();
    lines.concat()
}

/// Returns the first `bytes` bytes of Shakespeare's histories, or the whole text if it is shorter.
pub(crate) fn histories(bytes: usize) -> &'static [u8] {
    let text = kv_example::demo::TEXT;
    &text[..bytes.min(text.len())]
}
