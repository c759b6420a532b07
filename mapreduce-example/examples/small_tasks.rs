//! Measures how many small tasks a coordinator hands out in a second. Compares this number with the
//! number of puts (writes of a key) that the store of `kv-example` handles in a second, for the
//! same number of clients.
//!
//! ```sh
//! cargo run --release -p mapreduce-example --example small_tasks                  # 10000 tasks, 32 clients, 3 rounds
//! cargo run --release -p mapreduce-example --example small_tasks -- 10000 64 5
//! ```
//!
//! Both services have three nodes with default settings. The nodes are processes that use the
//! loopback interface and a temporary directory. The two services are measured one after the other.
//! The exit code is 1 if the coordinator has handed out less than one task for every four puts.
//!
//! The tasks do nothing, so only the cost of their distribution is measured. Each worker runs one
//! task at a time. For each task, the coordinator grants a lease and receives a report. A majority
//! of the nodes stores the lease and the report on disk before the worker starts its next task.

use std::error::Error;
use std::ffi::OsString;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::try_join_all;
use kv_example::clerk::Clerk as StoreClerk;
use kv_example::connect::with_deadline;
use kv_example::demo::Processes;
use kv_example::store::Version;
use mapreduce_example::coordinator::{Clerk, JobState};
use mapreduce_example::job::Registry;
use mapreduce_example::task::{Counts, Executor, JobSpec, Split, Stop, TaskError, Work};
use mapreduce_example::worker::{ExecutionMode, HANG_MAX, Worker, WorkerOptions};
use raft_rsm::runtime::TokioRuntime;

/// The minimum ratio of the tasks per second to the puts per second. It is less than 1, because a
/// task costs more than a put: the worker usually sends a command and a query for it.
const TASKS_PER_PUT_MIN: f64 = 0.25;
/// The time limit for a request, and for the whole job. Normally both take much less time.
const TIME_LIMIT: Duration = Duration::from_secs(120);

type Outcome<T> = Result<T, Box<dyn Error + Send + Sync>>;

#[tokio::main]
async fn main() -> ExitCode {
    let arguments: Vec<OsString> = std::env::args_os().collect();
    // This program starts itself as the nodes of both services, so that no other executable is
    // needed.
    match arguments.get(1).and_then(|first| first.to_str()) {
        Some("node") => kv_example::cli::run(arguments).await,
        Some("coordinator") => mapreduce_example::cli::run(Registry::shipped(), arguments).await,
        Some(_) | None => match measure(&arguments[1..]).await {
            Ok(tasks_per_put) if tasks_per_put < TASKS_PER_PUT_MIN => {
                eprintln!(
                    "small_tasks: {tasks_per_put:.2} tasks a put, the goal is {TASKS_PER_PUT_MIN} or more"
                );
                ExitCode::FAILURE
            }
            Ok(_) => ExitCode::SUCCESS,
            Err(error) => {
                eprintln!("small_tasks: {error}");
                ExitCode::from(2)
            }
        },
    }
}

/// Runs all rounds. Each round measures the ratio of the tasks per second to the puts per second.
/// Returns the median of these ratios.
async fn measure(arguments: &[OsString]) -> Outcome<f64> {
    let number = |at: usize, default: u32| -> Outcome<u32> {
        Ok(arguments.get(at).map_or(Ok(default), |text| text.to_string_lossy().parse())?)
    };
    let tasks = number(0, 10_000)?;
    let clients = number(1, 32)?;
    let rounds = number(2, 3)?;
    let mut ratios = Vec::new();
    for round in 0..rounds {
        let (handed_out, put) = match round % 2 {
            0 => {
                let put = puts(tasks, clients).await?;
                (hand_out(tasks, clients).await?, put)
            }
            _ => (hand_out(tasks, clients).await?, puts(tasks, clients).await?),
        };
        let ratio = handed_out / put;
        println!("{handed_out:.0} tasks a second, {put:.0} puts a second: {ratio:.2}");
        ratios.push(ratio);
    }
    ratios.sort_by(f64::total_cmp);
    let median = *ratios.get(ratios.len() / 2).ok_or("at least one round is needed")?;
    println!("{tasks} tasks, {clients} clients: median {median:.2} tasks a put");
    Ok(median)
}

/// Measures how many puts the store handles in a second.
async fn puts(count: u32, clients: u32) -> Outcome<f64> {
    let nodes = Processes::start("node")?;
    let options = nodes.connect_options().options(|own| *own = with_deadline(TIME_LIMIT));
    let store = || StoreClerk::new(options.clone().connect());
    let value = Bytes::from_static(&[b'v'; 128]);
    store().put("ready", value.clone(), Version::ABSENT).await?;
    let begin = Instant::now();
    let clients = (0..clients).map(|number| {
        let store = store();
        let value = value.clone();
        async move {
            let key = format!("key {number}");
            for put in 0..count / clients {
                store.put(&key, value.clone(), Version(put.into())).await?;
            }
            Ok::<_, Box<dyn Error + Send + Sync>>(())
        }
    });
    try_join_all(clients).await?;
    Ok(f64::from(count) / begin.elapsed().as_secs_f64())
}

/// Measures how many tasks the coordinator hands out in a second.
async fn hand_out(tasks: u32, workers: u32) -> Outcome<f64> {
    let nodes = Processes::start("coordinator")?;
    let clerk = Clerk::new(nodes.connect_options().deadline(TIME_LIMIT).connect());
    clerk.jobs().await?;
    let runtime = Arc::new(TokioRuntime::current()?);
    let mut working = Vec::new();
    for _ in 0..workers {
        let client = nodes.connect_options().connect();
        let options = WorkerOptions { slots: 1, mode: ExecutionMode::Tasks, hang_max: HANG_MAX };
        let (worker, _) =
            Worker::new(Arc::clone(&runtime) as _, client, Arc::new(Nothing), options);
        working.push(tokio::spawn(worker.run()));
    }
    let split = |number| Split { input: "memory:///nothing".to_owned(), offset: number, len: 1 };
    let spec = JobSpec {
        job: "nothing".to_owned(),
        arguments: Default::default(),
        inputs: (0..u64::from(tasks)).map(split).collect(),
        output: "memory:///results".to_owned(),
        reducers: 1,
        failures_max: 1,
        token: 1,
    };
    let begin = Instant::now();
    let job = clerk.submit(1, spec).await?;
    clerk.close().await?;
    while begin.elapsed() < TIME_LIMIT {
        match clerk.done(job, Duration::from_secs(1)).await? {
            Some(JobState::Unfinished) => {}
            Some(JobState::Succeeded) => {
                let rate = f64::from(tasks) / begin.elapsed().as_secs_f64();
                for worker in working {
                    worker.await?;
                }
                return Ok(rate);
            }
            state => return Err(format!("the job ended as {state:?}").into()),
        }
    }
    Err("the job does not end".into())
}

/// An executor whose tasks do nothing.
struct Nothing;

#[async_trait]
impl Executor for Nothing {
    async fn execute(&self, _: Work, _: Arc<dyn Stop>) -> Result<Counts, TaskError> {
        Ok(Counts::default())
    }
}
