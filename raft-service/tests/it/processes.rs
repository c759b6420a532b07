//! Runs a small service and `raftctl` as processes.
//!
//! The service is this test program, started again with only the test `service_main`. So no further
//! program has to be linked.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::PathBuf;
use std::process::{Command, ExitCode, Stdio};

use raft_rsm::{Context, SnapshotView, StateMachine};
use raft_service::{ClientArgs, Node, Service};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use test_support::{Process, TestDir, eventually, free_address, member_list};

pub(crate) const LINE: &str = "SERVICE_COMMAND_LINE";

/// If this variable is set, each restore takes that many seconds.
pub(crate) const RESTORE_SECONDS: &str = "SERVICE_RESTORE_SECONDS";

/// If this variable is set, the service is a stricter program, which ignores negative commands.
pub(crate) const STRICT: &str = "SERVICE_IS_STRICT";

/// The output of the test runner, which precedes that of the service.
const RUNNER_OUTPUT: &str = "\nrunning 1 test\n";

pub(crate) struct Counter(pub(crate) i64);

#[derive(Serialize, Deserialize)]
pub(crate) enum Query {
    Total,
}

impl StateMachine for Counter {
    type Command = i64;
    type Response = i64;
    type Query = Query;
    type Answer = i64;

    fn service_name() -> Option<&'static str> {
        Some("counter")
    }

    fn apply(&mut self, _: &Context, add: i64) -> i64 {
        if add >= 0 || std::env::var_os(STRICT).is_none() {
            self.0 += add;
        }
        self.0
    }

    fn query(&self, Query::Total: Query) -> i64 {
        self.0
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        raft_rsm::snapshot_of(&self.0)
    }

    fn restore(&mut self, image: &mut dyn Read) -> io::Result<()> {
        let seconds = std::env::var(RESTORE_SECONDS).map_or(0, |text| text.parse().unwrap());
        std::thread::sleep(std::time::Duration::from_secs(seconds));
        raft_rsm::restore_into(&mut self.0, image)
    }
}

#[derive(clap::Args)]
struct OwnArgs {
    /// The leader writes its fencing number into this file, and panics if it cannot
    #[arg(long)]
    fence: Option<PathBuf>,
    /// The nodes compare their checksums after this many entries
    #[arg(long, default_value_t = 1024)]
    check_entries: u64,
}

#[derive(clap::Subcommand)]
enum OwnCommand {
    Increment(ClientArgs),
}

#[test]
#[ignore = "other tests run it as a process"]
fn service_main() {
    let Ok(line) = std::env::var(LINE) else { return };
    let service = Service::with_args(|OwnArgs { fence, check_entries }, _| {
        let node =
            Node::new(Counter(0)).options(move |it| it.divergence_check_entries = check_entries);
        Ok(node.while_leading(move |_, leadership| {
            let number = leadership.fencing_number().to_string();
            fence.iter().for_each(|file| fs::write(file, &number).unwrap());
            async {}
        }))
    });
    let service = service.name("counter").version("1.2.3").commands(async |command| {
        let OwnCommand::Increment(args) = command;
        println!("{}", args.connect::<Counter>()?.propose(&1).await?);
        Ok(())
    });
    exit_after(service.trial_machine(|| Counter(0)), &line);
}

pub(crate) fn exit_after(service: Service, line: &str) {
    let code = service.run_with(["counter"].into_iter().chain(line.split(' ')).map(Into::into));
    std::process::exit((0..=2).find(|known| ExitCode::from(*known) == code).unwrap().into());
}

/// A temporary directory in which processes run. Unlike `test_support::ProcessCluster`, it leaves each
/// process to the test that has started it.
pub(crate) struct Site {
    dir: TestDir,
    /// The addresses of the nodes 1, 2 and so on.
    pub(crate) addresses: Vec<String>,
}

impl Site {
    pub(crate) fn new(nodes: usize) -> Site {
        let dir = TestDir::create();
        (1..=nodes).for_each(|id| dir.create_data(id));
        let addresses = (0..nodes).map(|_| free_address()).collect();
        Site { dir, addresses }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(crate) fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap_or_default().replacen(RUNNER_OUTPUT, "", 1)
    }

    /// Returns the list of the first nodes, with their ids.
    pub(crate) fn list(&self, nodes: usize) -> String {
        member_list(&self.addresses[..nodes])
    }

    pub(crate) fn service(&self, line: &str) -> Command {
        self.program("processes::service_main", line)
    }

    /// Returns the command that runs the ignored test `main` as a service.
    pub(crate) fn program(&self, main: &str, line: &str) -> Command {
        let mut command = self.dir.ignored_test(main);
        command.env(LINE, line);
        command
    }

    pub(crate) fn raftctl(&self, line: &str) -> Command {
        let mut command = self.dir.command(env!("CARGO_BIN_EXE_raftctl"));
        command.args(line.split(' '));
        command
    }

    /// Starts a process whose output goes to the files `NAME.out` and `NAME.log`.
    pub(crate) fn start(&self, name: &str, command: &mut Command) -> Process {
        let file = |end| File::create(self.path(&format!("{name}.{end}"))).unwrap();
        Process::spawn(command.stdout(file("out")).stderr(file("log")))
    }

    pub(crate) fn wait_for(&self, file: &str, text: &str) {
        eventually(&format!("{text:?} in {file}"), || self.read(file).contains(text).then_some(()));
    }

    /// Runs a command with `stdin`. Returns its exit code, its stdout and its stderr.
    pub(crate) fn run(&self, command: &mut Command, stdin: &str) -> (i32, String, String) {
        let process = self.start("command", command.stdin(Stdio::piped()));
        process.write(stdin.as_bytes()).unwrap();
        (process.end().code.unwrap(), self.read("command.out"), self.read("command.log"))
    }

    /// Runs a command that succeeds, and returns its output as JSON.
    #[track_caller]
    pub(crate) fn json(&self, command: &mut Command) -> Value {
        let (code, stdout, stderr) = self.run(command, "");
        assert_eq!(code, 0, "{command:?}: {stderr}");
        serde_json::from_str(&stdout).unwrap_or_else(|error| panic!("{error}: {stdout:?}"))
    }

    #[track_caller]
    pub(crate) fn fails(&self, command: &mut Command, code: i32, text: &str) {
        let ran = self.run(command, "");
        assert!(ran.0 == code && ran.2.contains(text), "{command:?}: {ran:?}");
    }
}
