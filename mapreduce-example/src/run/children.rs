//! The child processes of a run. `Children::keep_running` starts a child again when it dies.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use raft_rsm::{Cluster, ConnectOptions};
use raft_service::{Failure, TemporaryKey};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStdout, Command};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::Instant;

use super::{introduce, tell_of_death};
use crate::process::{ALL_IS_DONE, Used, ready_split_off};

/// How long a child may take to become ready.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// The initial backoff for restarting a child that keeps dying. After its first death, a child is restarted
/// without a pause. After the second death, this pause applies. Each further death doubles the pause, up to
/// [`PAUSE_MAX`]. The count of deaths is reset when a task finishes, or when the child has lived for
/// [`STABLE_AGE`].
const PAUSE: Duration = Duration::from_millis(200);
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// A child's life counts as short if the child dies before reaching this age.
///
/// The age must be longer than a task lease, because a task may crash each worker that runs it. The
/// coordinator hands out such a task again only when the lease of the crashed worker has expired. So the next
/// worker may live for a whole lease before the task crashes it, and that life must still count as short.
const STABLE_AGE: Duration = Duration::from_secs(10);

/// The run fails if a child has more than this many short lives in a row. For a worker, the limit is higher
/// by `Children::losses_max`. So if a task keeps crashing its workers, the coordinator fails the job before
/// this limit is reached, with an error that names the task.
const SHORT_LIVES_MAX: u32 = 20;

/// The output of a child is forwarded line by line. Lines that are longer than this number of bytes
/// are forwarded in pieces.
const PIECE_BYTES_MAX: u64 = 16 << 10;

/// How long to wait for the last output of a child that has ended. The wait needs a limit, because
/// processes that a job has started may keep the child's stdout open.
const LAST_OUTPUT_TIMEOUT: Duration = Duration::from_secs(1);

/// How long to wait for the end of a killed child. The wait needs a limit, because a child that is
/// blocked on a disk may never end.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// The role of a child.
#[derive(Copy, Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Role {
    /// The coordinator node with this ID.
    Coordinator(u32),
    /// The worker with this number.
    Worker(u32),
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Role::Coordinator(id) => write!(f, "node {id} of the coordinator"),
            Role::Worker(number) => write!(f, "worker {number}"),
        }
    }
}

/// A running child.
struct Running {
    child: Child,
    begun: Instant,
    /// The child's reports. The channel closes with the child's stdout.
    reports: watch::Receiver<Reports>,
    is_introduced: bool,
}

/// The reports that a child has printed on its stdout for its parent, this process.
#[derive(Copy, Clone, Debug, Default)]
struct Reports {
    /// Whether the child is ready.
    is_ready: bool,
    /// The resources that the child has used. The child reports them just before it ends.
    used: Option<Used>,
}

/// All children, and their key.
pub(super) struct Children {
    program: PathBuf,
    cluster: Cluster,
    /// Additional arguments for each worker.
    worker_args: Vec<String>,
    running: BTreeMap<Role, Running>,
    /// The children that have to be started again, and when.
    missing: BTreeMap<Role, Instant>,
    /// For each child, how many times in a row it has died before the age [`STABLE_AGE`].
    short_lives: BTreeMap<Role, u32>,
    /// The coordinator fails the job when one task has been lost this many times, for example because the
    /// task's worker died.
    losses_max: u32,
    /// The CPU time and memory that the children reported when they exited: first those of the coordinator's
    /// nodes, then those of the workers.
    used: [Used; 2],
    died: u32,
    /// The key's private folder also holds the data of the coordinator's nodes. It is declared last, so that the
    /// nodes are dropped, and thereby killed, before the folder is deleted.
    key: TemporaryKey,
}

impl Children {
    /// Starts the coordinator's nodes and the workers, and waits until all of them are ready.
    pub(super) async fn start(
        coordinators: u32,
        workers: u32,
        worker_args: Vec<String>,
        losses_max: u32,
    ) -> Result<Children, Failure> {
        let program = std::env::current_exe()
            .map_err(|error| Failure::environment(format!("cannot find this program: {error}")))?;
        let key = TemporaryKey::create("mapreduce-")?;
        let cluster = raft_service::free_ports(coordinators.into())?;
        let (running, missing, short_lives, used) = Default::default();
        let mut children = Children {
            program,
            cluster,
            worker_args,
            running,
            missing,
            short_lives,
            losses_max,
            used,
            died: 0,
            key,
        };
        let nodes = (1..=coordinators).map(Role::Coordinator);
        for role in nodes.chain((1..=workers).map(Role::Worker)) {
            children.begin(role, true)?;
        }
        children.are_ready().await?;
        Ok(children)
    }

    async fn are_ready(&mut self) -> Result<(), Failure> {
        let until = Instant::now() + START_TIMEOUT;
        for (role, running) in &mut self.running {
            let is_ready = running.reports.wait_for(|reports| reports.is_ready);
            match tokio::time::timeout_at(until, is_ready).await {
                Ok(Ok(_)) => {}
                Ok(Err(_)) => {
                    return Err(cannot_start(role, "it exited at once; its output is above"));
                }
                Err(_) => return Err(cannot_start(role, &silent())),
            }
        }
        self.running.iter_mut().for_each(|(role, running)| running.introduce(role));
        Ok(())
    }

    /// The options of a client of the coordinator's nodes.
    pub(super) fn connect_options(&self) -> ConnectOptions {
        ConnectOptions::new(&self.cluster).tls(self.key.tls()).tokio(Handle::current())
    }

    /// The total number of deaths among all children.
    pub(super) fn died(&self) -> u32 {
        self.died
    }

    /// Checks the children at intervals of `each`, and restarts dead ones. `done` holds the number
    /// of finished tasks. Returns an error when a child dies too often.
    pub(super) async fn keep_running(&mut self, each: Duration, done: &AtomicU32) -> Failure {
        let mut done_before = 0;
        loop {
            let done = done.load(Ordering::Relaxed);
            if done != done_before {
                done_before = done;
                self.short_lives.clear();
            }
            if let Err(failure) = self.restart_dead().await {
                return failure;
            }
            tokio::time::sleep(each).await;
        }
    }

    /// Restarts each child that has died, or that did not become ready in time.
    async fn restart_dead(&mut self) -> Result<(), Failure> {
        let mut dead = Vec::new();
        for (role, running) in &mut self.running {
            if let Ok(Some(status)) = running.child.try_wait() {
                dead.push((*role, Some(status)));
            } else if running.reports.borrow().is_ready {
                running.introduce(role);
            } else if running.begun.elapsed() > START_TIMEOUT {
                // Dropping the child kills it.
                dead.push((*role, None));
            }
        }
        for (role, status) in dead {
            let Some(mut ended) = self.running.remove(&role) else { continue };
            self.count(role, &mut ended, Instant::now() + LAST_OUTPUT_TIMEOUT).await;
            // A worker with this exit code has exited because the job is done, which this process
            // will learn in a moment. Any other exit counts as a death, even if a signal or the
            // job's own code ended the worker.
            if is_worker(&role)
                && status.and_then(|status| status.code()) == Some(ALL_IS_DONE.into())
            {
                continue;
            }
            let (lived, how) = match status {
                Some(status) => (ended.begun.elapsed(), status.to_string()),
                None => (Duration::ZERO, silent()),
            };
            tell_of_death(&role, &how);
            self.died = self.died.saturating_add(1);
            self.schedule_restart(role, lived, &how)?;
        }
        let now = Instant::now();
        let due: Vec<Role> =
            self.missing.iter().filter(|(_, at)| **at <= now).map(|(role, _)| *role).collect();
        for role in due {
            self.missing.remove(&role);
            if let Err(failure) = self.begin(role, false) {
                self.schedule_restart(role, Duration::ZERO, &failure.to_string())?;
            }
        }
        Ok(())
    }

    /// Schedules the next start of a child that has died. `lived` is how long the child ran. Returns an error
    /// if the child has died too often.
    fn schedule_restart(&mut self, role: Role, lived: Duration, how: &str) -> Result<(), Failure> {
        let short_lives = self.short_lives.entry(role).or_default();
        *short_lives = if lived >= STABLE_AGE { 0 } else { *short_lives + 1 };
        let losses_max = if is_worker(&role) { self.losses_max } else { 0 };
        if *short_lives > SHORT_LIVES_MAX.saturating_add(losses_max) {
            return Err(Failure::environment(format!(
                "{role} has died {short_lives} times in a row, each time in less than {} seconds, and no task finished in between: the last time ({how})",
                STABLE_AGE.as_secs()
            )));
        }
        let pause = match short_lives.checked_sub(2) {
            Some(doubled) => PAUSE.saturating_mul(2_u32.saturating_pow(doubled)).min(PAUSE_MAX),
            None => Duration::ZERO,
        };
        self.missing.insert(role, Instant::now() + pause);
        Ok(())
    }

    /// Waits until the workers have exited by themselves, and kills those that take longer than
    /// `within`.
    pub(super) async fn wait_for_workers(&mut self, within: Duration) {
        let workers: Vec<Role> = self.running.keys().copied().filter(is_worker).collect();
        self.end(&workers, within).await;
    }

    /// Stops all children, and kills those that take longer than `within`.
    pub(super) async fn stop(&mut self, within: Duration) {
        // The workers stop first, because the coordinator must still run when they give back their
        // attempts.
        for of in [is_worker as fn(&Role) -> bool, |role| !is_worker(role)] {
            let roles: Vec<Role> = self.running.keys().copied().filter(of).collect();
            for role in &roles {
                if let Some(running) = self.running.get_mut(role) {
                    // A child stops when its standard input ends.
                    drop(running.child.stdin.take());
                }
            }
            self.end(&roles, within).await;
        }
    }

    /// Waits until these children have ended, and kills those that take longer than `within`.
    async fn end(&mut self, roles: &[Role], within: Duration) {
        let deadline = Instant::now() + within;
        for role in roles {
            let Some(mut running) = self.running.remove(role) else { continue };
            match tokio::time::timeout_at(deadline, running.child.wait()).await {
                Ok(_) => {
                    let until = deadline.min(Instant::now()) + LAST_OUTPUT_TIMEOUT;
                    self.count(*role, &mut running, until).await;
                }
                Err(_) => {
                    let until = deadline + KILL_TIMEOUT;
                    // Do not wait any longer if even a killed child does not end in time.
                    drop(tokio::time::timeout_at(until, running.child.kill()).await);
                }
            }
        }
    }

    /// Updates `used` with the CPU time and memory that an ended child has reported. A killed child reports
    /// nothing.
    async fn count(&mut self, role: Role, ended: &mut Running, until: Instant) {
        // If the child never reports its resources, the channel closes or the time runs out.
        let reported = ended.reports.wait_for(|reports| reports.used.is_some());
        drop(tokio::time::timeout_at(until, reported).await);
        if let Some(used) = ended.reports.borrow().used {
            let sum = &mut self.used[usize::from(is_worker(&role))];
            *sum = sum.and(used);
        }
    }

    /// The CPU time and memory that the children used: first those of the coordinator's nodes, then
    /// those of the workers. Killed children are not included.
    pub(super) fn used(&self) -> [Used; 2] {
        self.used
    }

    fn begin(&mut self, role: Role, is_first: bool) -> Result<(), Failure> {
        let mut command = Command::from(self.key.command(&self.program));
        let cluster = self.cluster.to_string();
        match role {
            Role::Coordinator(id) => {
                let data = self.key.folder().join(format!("node{id}"));
                command.args(["coordinator", "--id", &id.to_string(), "--cluster", &cluster]);
                command.arg("--data").arg(data);
                if is_first {
                    command.arg("--init");
                }
            }
            Role::Worker(_) => {
                command.args(["worker", "--cluster", &cluster]).args(&self.worker_args);
            }
        }
        command.arg("--with-parent");
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
        // Give the child its own process group, so that Ctrl-C in the terminal does not reach it.
        // Only this process receives the SIGINT, and then stops the children in the right order.
        #[cfg(unix)]
        command.process_group(0);
        #[cfg(windows)]
        {
            const CREATE_NEW_PROCESS_GROUP: u32 = 0x200;
            command.creation_flags(CREATE_NEW_PROCESS_GROUP);
        }
        let mut child = command.spawn().map_err(|error| cannot_start(&role, &error.to_string()))?;
        let stdout = child.stdout.take().ok_or_else(|| cannot_start(&role, "no pipe"))?;
        let (sender, reports) = watch::channel(Reports::default());
        tokio::spawn(pass_on(BufReader::new(stdout), sender));
        let running = Running { child, begun: Instant::now(), reports, is_introduced: false };
        self.running.insert(role, running);
        Ok(())
    }
}

impl Running {
    fn introduce(&mut self, role: &Role) {
        if let (false, Some(process)) = (self.is_introduced, self.child.id()) {
            introduce(role, process);
            self.is_introduced = true;
        }
    }
}

fn cannot_start(role: &Role, why: &str) -> Failure {
    Failure::environment(format!("{role} cannot be started: {why}"))
}

fn silent() -> String {
    format!("not ready in {} seconds", START_TIMEOUT.as_secs())
}

/// Forwards the stdout of a child to stderr. If the pipe were not read, the output of the child's jobs
/// would fill it and block the child. The lines that the child prints for its parent go to `reports`
/// instead.
async fn pass_on(mut stdout: BufReader<ChildStdout>, reports: watch::Sender<Reports>) {
    let mut stderr = tokio::io::stderr();
    let mut piece = Vec::new();
    loop {
        piece.clear();
        match (&mut stdout).take(PIECE_BYTES_MAX).read_until(b'\n', &mut piece).await {
            Ok(1..) => {}
            Ok(0) | Err(_) => return,
        }
        let is_ready = reports.borrow().is_ready;
        // A child's report (that it is ready, or what it has used) can follow other text on the same line,
        // because a job may have printed text without a line feed.
        let printed = if is_ready {
            let (printed, used) = Used::split_off(&piece);
            if used.is_some() {
                reports.send_modify(|reports| reports.used = used);
            }
            printed
        } else {
            let (printed, is_ready) = ready_split_off(&piece);
            reports.send_modify(|reports| reports.is_ready = is_ready);
            printed
        };
        // Ignore errors of stderr.
        drop(stderr.write_all(printed).await);
        drop(stderr.flush().await);
    }
}

fn is_worker(role: &Role) -> bool {
    match role {
        Role::Worker(_) => true,
        Role::Coordinator(_) => false,
    }
}
