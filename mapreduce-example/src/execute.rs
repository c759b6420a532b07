//! Runs attempts at tasks. [`DataExecutor`] is the [`Executor`] of real workers.
//!
//! | file | contents |
//! |---|---|
//! | `execute/map.rs` | reads a split and writes sorted runs |
//! | `execute/reduce.rs` | reads one partition of all runs and writes a result file |
//! | `execute/errors.rs` | adds the task or the key to the errors and panics of a job |

mod errors;
mod map;
mod reduce;

use std::cmp::Ordering;
use std::io;
use std::sync::Arc;
use std::time::Instant;

use async_trait::async_trait;

use crate::data::{Catalogues, Layout, Location, ShareCheck, Stores, TextOptions, publish, unmark};
use crate::job::{Job, Registry, catch_panic};
use crate::sequential;
use crate::task::{Counts, Executor, Stop, TaskError, TaskId, Work};

/// Limits that bound the memory of an attempt.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The maximum size in bytes of the pairs that a map task keeps in memory. At this size the task writes
    /// them to disk as a run. The size is an estimate that uses [`Job::heap_bytes`]. Sorting the pairs can
    /// temporarily need 50% more memory.
    pub table_bytes_max: usize,
    /// The number of bytes that are read at once from an input or a run.
    pub read_bytes: u64,
    /// The maximum number of runs in one merge, at least 2. Each run has a buffer of `read_bytes`. A run that
    /// is shorter than `read_bytes` needs a smaller buffer. So a merge of short runs is allowed to exceed
    /// this number, as long as all buffers together need at most `fan_in_max * read_bytes` bytes.
    pub fan_in_max: usize,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits { table_bytes_max: 64 << 20, read_bytes: 512 << 10, fan_in_max: 64 }
    }
}

/// Runs attempts with the jobs of a registry, on data in stores.
///
/// [`Executor::execute`] does all its work on the thread that polls its future, and blocks this
/// thread until the attempt has ended. A worker therefore uses one thread for each concurrent
/// attempt.
///
/// An executor and its clones share a cache of about 32 MiB for the positions of the partitions in
/// map outputs. The cache relies on each job having its own [`token`](crate::task::JobSpec::token).
///
/// Local folders need no tokio runtime: without one, the polling thread reads and writes them
/// itself. The stores of the `cloud` feature need a tokio runtime with its own threads. Enter the
/// handle of this runtime on the polling thread, but never poll on a thread of the runtime.
#[derive(Clone, Debug)]
pub struct DataExecutor {
    registry: Registry,
    stores: Stores,
    limits: Limits,
    catalogues: Arc<Catalogues>,
    shares: Arc<ShareCheck>,
}

impl DataExecutor {
    /// Creates an executor. Pass the `stores` that the rest of the program uses, so that each store
    /// is opened only once.
    #[must_use]
    pub fn new(registry: Registry, stores: Stores, limits: Limits) -> DataExecutor {
        let Limits { table_bytes_max, read_bytes, fan_in_max } = limits;
        let limits = Limits {
            table_bytes_max,
            read_bytes: read_bytes.max(1),
            fan_in_max: fan_in_max.max(2),
        };
        DataExecutor {
            registry,
            stores,
            limits,
            catalogues: Arc::default(),
            shares: Arc::default(),
        }
    }

    fn carry_out(&self, work: &Work, stop: &Arc<dyn Stop>) -> Result<Counts, TaskError> {
        let Work { id, spec, inputs } = work;
        let job = self
            .registry
            .job(&spec.job, &spec.arguments)
            .map_err(|error| TaskError::Failed(error.to_string()))?;
        let stores = self.stores.with_watchdog(Arc::clone(stop));
        let layout = Layout::new(&stores, spec)?;
        self.shares.check(&stores, spec, *id, Instant::now())?;
        if !matches!(id.task, TaskId::Publish) {
            layout.claim()?;
        }
        let limits = self.limits;
        let catalogues = &*self.catalogues;
        let text = TextOptions::of(&spec.arguments).map_err(TaskError::Failed)?;
        let task = Task { work, stores: &stores, layout, limits, text, catalogues, stop: &**stop };
        let result = match id.task {
            TaskId::Map(number) => job.map_task(&task, number),
            TaskId::Reduce(number) => job.reduce_task(&task, number),
            TaskId::Publish => publish(&task.layout, inputs, || task.check_stop()).map(|()| {
                unmark(&stores, spec);
                Counts::default()
            }),
        };
        result.map_err(|error| self.shares.explain(&stores, spec, error))
    }
}

#[async_trait]
impl Executor for DataExecutor {
    async fn execute(&self, work: Work, stop: Arc<dyn Stop>) -> Result<Counts, TaskError> {
        let carried_out = catch_panic(|| self.carry_out(&work, &stop))
            .unwrap_or_else(|panic| Err(TaskError::Failed(panic)));
        // When the attempt is told to stop, a running request to a bucket is cancelled and returns an
        // error. Report this as a stop, and not as a failure of the task.
        if matches!(carried_out, Err(TaskError::Failed(_))) && stop.is_stopped() {
            return Err(TaskError::Stopped);
        }
        errors::with_place(|| format!("{} ({})", work.id, work.spec.job), carried_out)
    }
}

/// An attempt at a task, with everything that it needs.
pub(crate) struct Task<'a> {
    work: &'a Work,
    stores: &'a Stores,
    layout: Layout,
    limits: Limits,
    text: TextOptions,
    catalogues: &'a Catalogues,
    stop: &'a dyn Stop,
}

impl Task<'_> {
    fn check_stop(&self) -> Result<(), TaskError> {
        if self.stop.is_stopped() { Err(TaskError::Stopped) } else { Ok(()) }
    }
}

/// Temporary files of an attempt, which are deleted when this value is dropped. This frees the
/// space when the files are no longer needed, or when the attempt has failed.
#[derive(Default)]
struct Leftovers(Vec<Location>);

impl Drop for Leftovers {
    fn drop(&mut self) {
        // Stop at the first error. Otherwise, if the store is unreachable, each deletion would wait for its
        // own timeout. The publish task deletes any remaining files later.
        let _ = self.0.iter().try_for_each(Location::delete);
    }
}

/// A [`Job`] without its associated types, so that a registry can hold jobs of all types.
pub(crate) trait AnyJob: Send + Sync {
    /// Runs the map task with this number, counted from 0.
    fn map_task(&self, task: &Task<'_>, number: u32) -> Result<Counts, TaskError>;

    /// Runs the reduce task with this number, counted from 0.
    fn reduce_task(&self, task: &Task<'_>, number: u32) -> Result<Counts, TaskError>;

    /// Compares two lines of the results, each without its line end.
    fn compare_lines(&self, one: &[u8], other: &[u8]) -> Ordering;

    /// Runs the whole job in memory.
    fn run_sequentially(&self, inputs: &[(String, Vec<u8>)]) -> Result<Vec<u8>, TaskError>;
}

impl<J: Job> AnyJob for J {
    fn map_task(&self, task: &Task<'_>, number: u32) -> Result<Counts, TaskError> {
        map::map(self, task, number)
    }

    fn reduce_task(&self, task: &Task<'_>, number: u32) -> Result<Counts, TaskError> {
        reduce::reduce(self, task, number)
    }

    fn compare_lines(&self, one: &[u8], other: &[u8]) -> Ordering {
        Job::compare_lines(self, one, other)
    }

    fn run_sequentially(&self, inputs: &[(String, Vec<u8>)]) -> Result<Vec<u8>, TaskError> {
        sequential::run_job(self, inputs)
    }
}

/// Converts an error of [`Job::write`] that did not come from the store.
pub(crate) fn write_failed(error: &io::Error) -> TaskError {
    TaskError::Failed(format!("the results cannot be written: {error}"))
}
