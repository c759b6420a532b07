//! MapReduce that counts words. It teaches how to hand out work to processes that may die.
//!
//! The *coordinator* is the state machine. A *worker* takes a task from it, writes the task's files,
//! and reports. Without a report in time, the coordinator hands the task out again. The first worker
//! may only be slow, so a task can run twice. That is harmless, because each run writes the same
//! bytes, and a file gets its name only when it is complete.
//!
//! The workers and `count` must see the same files, and the inputs must not change during a job.
//! The data of a task must fit into memory, and so must the output.
//!
//! A copy in your own package needs an empty `src/tests.rs`, `raft-rsm`, `raft-service`, and
//! `cargo add clap serde serde_json tempfile tokio --features clap/derive,serde/derive,serde/rc`.
//!
//! ```sh
//! cargo build -p mapreduce-example --example minimal && mr=target/debug/examples/minimal
//! export RAFT_CLUSTER=1=127.0.0.1:7101,2=127.0.0.1:7102,3=127.0.0.1:7103
//! for id in 1 2 3; do $mr node --auto --id $id --data $(mktemp -d) & done
//! $mr worker & $mr worker &
//! $mr count docs/*.md --output target/words.txt && sort -k2nr target/words.txt | head
//! kill $(jobs -p)
//! ```

use std::collections::{BTreeMap, VecDeque};
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::{process::ExitCode, sync::Arc, time::Duration};

use raft_rsm::{Admission, Context, LogIndex, Session, SnapshotView, StateMachine};
use raft_service::{ClientArgs, Failure, Node, Service};
use serde::{Deserialize, Serialize};

const JOBS_MAX: usize = 100;
const ATTEMPTS_MAX: u32 = 8;
const QUERY_WAIT: Duration = Duration::from_secs(5);

/// For another computation, replace `map` and `reduce`. Both must be deterministic.
fn map(text: &str) -> impl Iterator<Item = (&str, u64)> {
    text.split(|c: char| !c.is_alphabetic()).filter(|word| !word.is_empty()).map(|word| (word, 1))
}

fn reduce(values: &[u64]) -> u64 {
    values.iter().sum()
}

/// The data stays in files, so this state is small enough to be cloned for a snapshot.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Coordinator {
    /// The jobs by id, which is the log index of their `Submit`.
    jobs: BTreeMap<u64, Job>,
    waiting: VecDeque<Task>,
    running: BTreeMap<Attempt, Task>,
}

#[derive(Clone, Serialize, Deserialize)]
struct Job {
    plan: Arc<Plan>,
    tasks_left: usize,
    outcome: Option<Outcome>,
}

type Outcome = Result<(), String>;

#[derive(Debug, Serialize, Deserialize)]
struct Plan {
    /// Each input is one map task.
    inputs: Vec<PathBuf>,
    /// The keys are split into this many parts. Each part is one reduce task.
    parts: usize,
    /// The directory for the files of the tasks. No other job may use it.
    scratch: PathBuf,
    timeout_ms: u32,
}

#[derive(Copy, Clone, Serialize, Deserialize)]
struct Task {
    job: u64,
    step: Step,
    failures: u32,
}

#[derive(Copy, Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Step {
    Map(usize),
    Reduce(usize),
}

/// One run of a task. Attempts sort by their deadline in log time, which is equal on all nodes.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Attempt {
    deadline: Duration,
    id: u64,
}

#[derive(Debug, Serialize, Deserialize)]
enum Command {
    Submit(Arc<Plan>),
    Take,
    Report(Attempt, Outcome),
}

#[derive(Debug, Serialize, Deserialize)]
enum Response {
    Submitted(u64),
    Run(Attempt, Step, Arc<Plan>),
    Recorded,
}

#[derive(Copy, Clone, Debug, Serialize, Deserialize)]
enum Query {
    /// Has an answer when a task waits for a worker.
    Work,
    /// Has an answer when this job has ended.
    Outcome(u64),
}

impl Coordinator {
    fn submit(&mut self, id: u64, plan: Arc<Plan>) -> Option<Response> {
        if self.jobs.len() >= JOBS_MAX {
            let oldest_ended = *self.jobs.iter().find(|(_, job)| job.outcome.is_some())?.0;
            self.jobs.remove(&oldest_ended);
        }
        let maps = (0..plan.inputs.len()).map(Step::Map);
        self.waiting.extend(maps.map(|step| Task { job: id, step, failures: 0 }));
        let tasks_left = plan.inputs.len() + plan.parts;
        self.jobs.insert(id, Job { plan, tasks_left, outcome: None });
        Some(Response::Submitted(id))
    }

    fn take(&mut self, context: &Context) -> Option<Response> {
        let task = self.waiting.pop_front()?;
        let plan = Arc::clone(&self.jobs.get(&task.job)?.plan);
        // The time doubles with each failure, so that a long task gets enough of it.
        let timeout = Duration::from_millis(u64::from(plan.timeout_ms) << task.failures);
        let attempt = Attempt { deadline: context.time + timeout, id: context.index.0 };
        self.running.insert(attempt, task);
        Some(Response::Run(attempt, task.step, plan))
    }

    /// A late or repeated report finds no attempt, so no task counts twice.
    fn end(&mut self, attempt: Attempt, outcome: Outcome) -> Option<Response> {
        let task = self.running.remove(&attempt)?;
        let job = self.jobs.get_mut(&task.job).filter(|job| job.outcome.is_none())?;
        match outcome {
            Ok(()) => {
                job.tasks_left -= 1;
                // A reduce task reads a file of each map task, so it must wait for all of them.
                if job.tasks_left == job.plan.parts {
                    let reduces = (0..job.plan.parts).map(Step::Reduce);
                    self.waiting.extend(reduces.map(|step| Task { step, failures: 0, ..task }));
                }
                job.outcome = (job.tasks_left == 0).then_some(Ok(()));
            }
            Err(_) if task.failures + 1 < ATTEMPTS_MAX => {
                self.waiting.push_back(Task { failures: task.failures + 1, ..task });
            }
            Err(error) => {
                job.outcome = Some(Err(format!("a task has failed {ATTEMPTS_MAX} times: {error}")));
                self.waiting.retain(|other| other.job != task.job);
            }
        }
        Some(Response::Recorded)
    }
}

impl StateMachine for Coordinator {
    type Command = Command;
    /// `None` if too many jobs run, no task waits, or the report is late.
    type Response = Option<Response>;
    type Query = Query;
    type Answer = Option<Outcome>;

    fn service_name() -> Option<&'static str> {
        Some("example-mapreduce")
    }

    fn apply(&mut self, context: &Context, command: Command) -> Option<Response> {
        match command {
            Command::Submit(plan) => self.submit(context.index.0, plan),
            Command::Take => self.take(context),
            Command::Report(attempt, outcome) => self.end(attempt, outcome),
        }
    }

    fn advance(&mut self, context: &Context) {
        while let Some((&attempt, _)) = self.running.first_key_value()
            && attempt.deadline <= context.time
        {
            self.end(attempt, Err("its worker did not report in time".to_owned()));
        }
    }

    fn due(&self) -> Option<Duration> {
        self.running.first_key_value().map(|(attempt, _)| attempt.deadline)
    }

    fn admission(&self) -> Admission<Command> {
        Arc::new(|command| match command {
            Command::Submit(plan) => match (plan.inputs.len(), plan.parts, plan.timeout_ms) {
                (1..=1000, 1..=100, 100..) => Ok(()),
                _ => Err("a job needs 1 to 1000 inputs, 1 to 100 parts, and 100 ms or more".into()),
            },
            Command::Take | Command::Report(..) => Ok(()),
        })
    }

    fn query(&self, query: Query) -> Option<Outcome> {
        match query {
            Query::Work => (!self.waiting.is_empty()).then_some(Ok(())),
            Query::Outcome(id) => match self.jobs.get(&id) {
                Some(job) => job.outcome.clone(),
                None => Some(Err(format!("job {id} is unknown, or has ended long ago"))),
            },
        }
    }

    fn is_ready(&self, query: &Query, _: LogIndex) -> bool {
        self.query(*query).is_some()
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        raft_rsm::checked_snapshot_of(self)
    }

    fn restore(&mut self, image: &mut dyn Read) -> io::Result<()> {
        raft_rsm::restore_into(self, image)
    }
}

fn at(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::other(format!("{}: {error}", path.display()))
}

/// A reader finds the whole file or none of it, even if this process is killed.
fn write_atomically(draft: &Path, path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = File::create(draft).map_err(at(draft))?;
    file.write_all(bytes).and_then(|()| file.sync_all()).map_err(at(draft))?;
    fs::rename(draft, path).map_err(at(path))
}

fn read_pairs(path: &Path) -> io::Result<Vec<(String, u64)>> {
    fs::read(path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)).map_err(at(path))
}

fn execute(attempt: Attempt, step: Step, plan: &Plan) -> io::Result<()> {
    let draft = plan.scratch.join(format!("draft-{}", attempt.id));
    let write = |name: String, pairs: Vec<(&str, u64)>| {
        write_atomically(&draft, &plan.scratch.join(name), &serde_json::to_vec(&pairs)?)
    };
    match step {
        Step::Map(input) => {
            let path = &plan.inputs[input];
            let text = fs::read_to_string(path).map_err(at(path))?;
            let mut parts = vec![Vec::new(); plan.parts];
            for (key, value) in map(&text) {
                // All workers must choose the same part, which Rust's own hashers do not promise.
                let hash = key.bytes().fold(0, |hash, it| (hash * 257 + usize::from(it)) % 65_521);
                parts[hash % plan.parts].push((key, value));
            }
            (0..).zip(parts).try_for_each(|(part, it)| write(format!("map-{input}-{part}"), it))
        }
        Step::Reduce(part) => {
            let mut groups = BTreeMap::<String, Vec<u64>>::new();
            for input in 0..plan.inputs.len() {
                for (key, value) in read_pairs(&plan.scratch.join(format!("map-{input}-{part}")))? {
                    groups.entry(key).or_default().push(value);
                }
            }
            let reduced = groups.iter().map(|(key, values)| (key.as_str(), reduce(values)));
            write(format!("reduce-{part}"), reduced.collect())
        }
    }
}

fn merge(plan: &Plan, output: &Path) -> io::Result<()> {
    let mut pairs = BTreeMap::new();
    for part in 0..plan.parts {
        pairs.extend(read_pairs(&plan.scratch.join(format!("reduce-{part}")))?);
    }
    let text: String = pairs.iter().map(|(key, value)| format!("{key} {value}\n")).collect();
    write_atomically(&plan.scratch.join("draft"), output, text.as_bytes())
}

/// Waits with a query, because polling with commands would fill the log.
async fn wait_for(session: &Session<Coordinator>, query: Query) -> Result<(), Failure> {
    loop {
        if let Some(outcome) = session.client().query_when_ready(&query, QUERY_WAIT).await? {
            return outcome.map_err(Failure::refused);
        }
    }
}

/// The session applies each command exactly once, so a failover cannot take a second task.
async fn work(session: Session<Coordinator>) -> Result<(), Failure> {
    loop {
        wait_for(&session, Query::Work).await?;
        if let Some(Response::Run(attempt, step, plan)) = session.propose(&Command::Take).await? {
            let ran = tokio::task::spawn_blocking(move || execute(attempt, step, &plan)).await;
            let outcome = ran.map_err(io::Error::from).flatten().map_err(|it| it.to_string());
            session.propose(&Command::Report(attempt, outcome)).await?;
        }
    }
}

async fn count(args: CountArgs) -> Result<(), Failure> {
    let CountArgs { inputs, output, parts, task_timeout_ms: timeout_ms, client } = args;
    let inputs = inputs.iter().map(|path| fs::canonicalize(path).map_err(at(path)));
    let inputs = inputs.collect::<Result<_, _>>().map_err(Failure::environment)?;
    // A rename works only within one file system. Dropping `scratch` removes the directory.
    let mut private = tempfile::Builder::new();
    #[cfg(unix)]
    private.permissions(std::os::unix::fs::PermissionsExt::from_mode(0o700));
    let scratch = private.tempdir_in(output.parent().unwrap_or(&output));
    let scratch = scratch.map_err(at(&output)).map_err(Failure::environment)?;
    let plan = Arc::new(Plan { inputs, parts, scratch: scratch.path().into(), timeout_ms });
    let session = client.connect::<Coordinator>()?.session();
    let submitted = session.propose(&Command::Submit(Arc::clone(&plan))).await;
    let _ = session.close().await; // After an error, the session expires by itself.
    let Some(Response::Submitted(id)) = submitted? else {
        return Err(Failure::refused("too many jobs are running; try later"));
    };
    eprintln!("waiting for the workers to finish job {id}");
    wait_for(&session, Query::Outcome(id)).await?;
    merge(&plan, &output).map_err(Failure::environment)
}

#[derive(clap::Args)]
struct CountArgs {
    /// Text files in UTF-8
    #[arg(required = true)]
    inputs: Vec<PathBuf>,
    /// The file for the result, which is replaced when the job has succeeded
    #[arg(long)]
    output: PathBuf,
    /// The number of reduce tasks
    #[arg(long, default_value_t = 4)]
    parts: usize,
    /// Hand a task out again after this time
    #[arg(long, default_value_t = 10_000)]
    task_timeout_ms: u32,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(clap::Subcommand)]
enum Own {
    /// Run tasks for as long as the cluster answers
    Worker(ClientArgs),
    /// Count the words of files, with the help of the workers
    Count(CountArgs),
}

fn service() -> Service {
    Service::new(Node::new(Coordinator::default())).commands(async |own| match own {
        Own::Worker(client) => work(client.connect()?.session()).await,
        Own::Count(args) => count(args).await,
    })
}

fn main() -> ExitCode {
    service().about("MapReduce that counts words").run()
}

#[cfg(test)]
mod tests;
