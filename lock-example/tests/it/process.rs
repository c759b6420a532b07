//! Runs the program as a process, for the tests. The nodes of the store run in the test's own
//! process.

#[cfg(unix)]
use std::os::fd::OwnedFd;
#[cfg(unix)]
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Arc;

use kv_example::clerk::Clerk;
use kv_example::connect::{connect, within};
use kv_example::node;
use kv_example::store::Store;
use lock_example::fenced::FencedLock;
use raft_rsm::raft_core::NodeId;
use raft_rsm::runtime::TokioRuntime;
use raft_rsm::{Begin, Cluster, Raft};
use test_support::{Process, Ran, TIME_LIMIT, eventually, free_members};

/// The maximum number of attempts to start a node. Another process may take a port that was free a
/// moment ago.
const STARTS_MAX: usize = 5;

pub(crate) const PROGRAM: &str = env!("CARGO_BIN_EXE_lock-example");

/// Runs the program with these arguments, and waits until it exits.
pub(crate) fn run(args: &[&str]) -> Ran {
    Ran::of(command(PROGRAM).args(args))
}

fn command(program: &str) -> Command {
    let mut command = Command::new(program);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    // Use a separate process group. Otherwise, if the tests run at a terminal, `run` would mistake
    // the signals of a test for keys such as Ctrl-C.
    #[cfg(unix)]
    command.process_group(0);
    command
}

/// Opens a pseudo-terminal. Returns the end that serves as the stdin of a command, and the other
/// end. The test has to keep the other end open as long as the command runs.
#[cfg(unix)]
pub(crate) fn terminal() -> (Stdio, OwnedFd) {
    use rustix::fs::{Mode, OFlags, open};
    use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
    // This is not the controlling terminal of any process, so it sends no signals.
    let end = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).expect("a terminal");
    grantpt(&end).unwrap();
    unlockpt(&end).unwrap();
    let name = ptsname(&end, Vec::new()).unwrap();
    let stdin = open(name, OFlags::RDWR | OFlags::NOCTTY, Mode::empty()).unwrap();
    (stdin.into(), end)
}

/// A store of one node, and a directory for the files of a test.
pub(crate) struct Nodes {
    pub(crate) cluster: String,
    dir: tempfile::TempDir,
    raft: Raft<Store>,
    runtime: tokio::runtime::Runtime,
}

impl Nodes {
    pub(crate) fn start() -> Nodes {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        for start in 0..STARTS_MAX {
            let dir = tempfile::tempdir().unwrap();
            let cluster = free_members(1);
            let members: Cluster = cluster.parse().unwrap();
            let data = dir.path().join(format!("node{start}"));
            let mut options = node::Options::new(NodeId(1), members, data);
            options.begin = Begin::Anew;
            let store = Store::new(options.limits);
            let started = runtime.block_on(node::start(&options, store));
            if let Ok(raft) = started {
                return Nodes { cluster, dir, raft, runtime };
            }
        }
        panic!("no node could be started in {STARTS_MAX} tries");
    }

    /// Returns the path of a file in the directory of the test.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(crate) fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.path(name)).unwrap_or_default()
    }

    /// Waits until the file exists.
    #[track_caller]
    pub(crate) fn wait_for(&self, name: &str) {
        eventually(name, || self.path(name).exists().then_some(()));
    }

    /// Creates a file that a script waits for.
    pub(crate) fn touch(&self, name: &str) {
        std::fs::write(self.path(name), "").unwrap();
    }

    /// Starts `lock-example run` with these options. The command is a shell script.
    pub(crate) fn begin(&self, options: &[&str], script: &str) -> Process {
        self.begin_as(command(PROGRAM), options, script)
    }

    /// Like `begin`, with this stdin.
    #[cfg(unix)]
    pub(crate) fn begin_at(&self, stdin: Stdio, options: &[&str], script: &str) -> Process {
        let mut program = command(PROGRAM);
        // The process stays in the process group of the tests. If they run at a terminal, its keys
        // reach that group.
        program.stdin(stdin).process_group(rustix::process::getpgrp().as_raw_pid());
        self.begin_as(program, options, script)
    }

    /// Like `begin`, but the process ignores `signal` from its start.
    pub(crate) fn begin_ignoring(&self, signal: &str, script: &str) -> Process {
        let ignores = format!("trap '' {signal}; exec \"$0\" \"$@\"");
        self.begin_in(&["sh", "-c", &ignores], &[], script)
    }

    /// Like `begin`, but the command in `by` starts the process.
    pub(crate) fn begin_in(&self, by: &[&str], options: &[&str], script: &str) -> Process {
        let mut starter = command(by[0]);
        starter.args(&by[1..]).arg(PROGRAM);
        self.begin_as(starter, options, script)
    }

    fn begin_as(&self, mut program: Command, options: &[&str], script: &str) -> Process {
        program.args(["run", "--cluster", &self.cluster, "--name", "l"]).args(options);
        program.args(["--", "sh", "-c", script]).current_dir(self.dir.path());
        Process::spawn(&mut program)
    }

    pub(crate) fn run(&self, options: &[&str], script: &str) -> Ran {
        self.begin(options, script).end()
    }

    /// Calls a function with a client of the store.
    pub(crate) fn with_clerk<T>(&self, work: impl AsyncFnOnce(Clerk) -> T) -> T {
        self.runtime.block_on(async {
            let client = connect(&self.cluster.parse().unwrap(), within(TIME_LIMIT)).unwrap();
            work(Clerk::new(client)).await
        })
    }

    /// Returns how many clients hold the lock or wait for it.
    pub(crate) fn in_line(&self) -> usize {
        self.with_clerk(async |clerk| {
            let runtime = Arc::new(TokioRuntime::current().unwrap());
            FencedLock::new(clerk, runtime).in_line("l").await.unwrap()
        })
    }

    /// Stops the node. The store does not answer from then on.
    pub(crate) fn stop(&self) {
        self.runtime.block_on(self.raft.shutdown());
    }

    /// Starts a process that holds the lock with this lease time.
    pub(crate) fn hold(&self, ttl: &str) -> Holder {
        let mut command = Command::new(PROGRAM);
        command.args(["hold", "--cluster", &self.cluster, "--name", "l", "--ttl", ttl, "--file"]);
        command.arg(self.path("fenced")).stdin(Stdio::piped()).stdout(Stdio::piped());
        let process = Process::spawn(&mut command);
        let token = process.line(0).strip_prefix("held ").expect("the lock").parse().unwrap();
        Holder { process, answers: 0, token }
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        self.stop();
    }
}

/// A process that holds the lock "l" ([`lock_example::hold`]). Dropping this kills the process.
pub(crate) struct Holder {
    pub(crate) process: Process,
    answers: usize,
    pub(crate) token: u64,
}

impl Holder {
    /// Tells the holder to write a line, and returns its answer.
    pub(crate) fn write(&mut self, line: &str) -> String {
        self.send(&format!("{line}\n"))
    }

    /// Sends any text to the holder, and returns its next answer.
    pub(crate) fn send(&mut self, text: &str) -> String {
        self.process.write(text.as_bytes()).expect("the holder reads stdin");
        self.answers += 1;
        self.process.line(self.answers)
    }
}
