//! Runs the program and a node of the store as processes, for the tests.

#[cfg(unix)]
use std::os::fd::OwnedFd;
#[cfg(unix)]
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Arc;

use kv_example::clerk::Clerk;
use kv_example::connect::{connect, with_deadline};
use lock_example::fenced::FencedLock;
use raft_rsm::runtime::TokioRuntime;
use test_support::{Process, ProcessCluster, Ran, TIME_LIMIT, act_as_main, wait_until};

/// Defaults that a slow machine does not reach. A lease that was not released ends before a wait does.
pub(crate) const DEFAULTS: [(&str, &str); 3] =
    [("RAFT_RUN_TTL", "60s"), ("RAFT_RUN_WAIT", "120s"), ("RAFT_HOLD_WAIT", "120s")];

/// The lease time in a test that waits for the end of a lease.
pub(crate) const SHORT_TTL: &str = "2s";

pub(crate) const PROGRAM: &str = env!("CARGO_BIN_EXE_lock-example");

/// Runs the program with these arguments, and waits until it exits.
pub(crate) fn run(args: &[&str]) -> Ran {
    Ran::of(command(PROGRAM).args(args))
}

fn command(program: &str) -> Command {
    let mut command = Command::new(program);
    command.envs(DEFAULTS).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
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

/// The node is this test program, started again with only this test. So the store keeps running while the
/// process of the tests stands still.
#[test]
#[ignore = "other tests run it as a process"]
fn node_main() {
    act_as_main("kv-example", |line| kv_example::cli::block_on(kv_example::cli::run(line)));
}

/// A store of one node, and a directory for the files of a test.
pub(crate) struct Nodes {
    pub(crate) store: ProcessCluster,
}

impl Nodes {
    /// Starts the store, and waits until it answers.
    pub(crate) fn start() -> Nodes {
        let nodes = Nodes::spawn(ProcessCluster::new(1), "");
        nodes.queue_len();
        nodes
    }

    /// Starts the node with these options, and does not wait for it.
    pub(crate) fn spawn(mut store: ProcessCluster, options: &str) -> Nodes {
        let line = format!("node --init --id 1 --data node1 {options}");
        let mut node = store.own_program("process::node_main", &line);
        store.spawn(1, &mut node);
        Nodes { store }
    }

    /// Returns the path of a file in the directory of the test.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.store.dir().join(name)
    }

    pub(crate) fn read(&self, name: &str) -> String {
        self.store.read(name)
    }

    /// Waits until the file exists.
    #[track_caller]
    pub(crate) fn wait_for(&self, name: &str) {
        wait_until(name, || self.path(name).exists());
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
        program.args(["run", "--cluster", &self.store.members, "--name", "l"]).args(options);
        program.args(["--", "sh", "-c", script]).current_dir(self.store.dir());
        Process::spawn(&mut program)
    }

    pub(crate) fn run(&self, options: &[&str], script: &str) -> Ran {
        self.begin(options, script).end()
    }

    /// Calls a function with a client of the store.
    pub(crate) fn with_clerk<T>(&self, work: impl AsyncFnOnce(Clerk) -> T) -> T {
        tokio::runtime::Runtime::new().unwrap().block_on(async {
            let client =
                connect(&self.store.members.parse().unwrap(), with_deadline(TIME_LIMIT)).unwrap();
            work(Clerk::new(client)).await
        })
    }

    /// Returns how many clients hold the lock or wait for it.
    pub(crate) fn queue_len(&self) -> usize {
        self.with_clerk(async |clerk| {
            let runtime = Arc::new(TokioRuntime::current().unwrap());
            FencedLock::new(clerk, runtime).queue_len("l").await.unwrap()
        })
    }

    /// Starts a process that holds the lock with this lease time.
    pub(crate) fn hold(&self, ttl: &str) -> Holder {
        let mut command = command(PROGRAM);
        command.args([
            "hold",
            "--cluster",
            &self.store.members,
            "--name",
            "l",
            "--ttl",
            ttl,
            "--file",
        ]);
        command.arg(self.path("fenced")).stdin(Stdio::piped());
        let process = Process::spawn(&mut command);
        let token = process.line(0).strip_prefix("held ").expect("the lock").parse().unwrap();
        Holder { process, answers: 0, token }
    }
}

/// A process that holds the lock "l" (`lock-example hold`). Dropping this kills the process.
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
