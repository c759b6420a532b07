//! Runs a small service and `raftctl` as processes.
//!
//! The service is this test program, started again with only the test `service_main`. So no further
//! program has to be linked.

use std::fs;
use std::io::{self, Read};
use std::path::PathBuf;
use std::process::Command;

use raft_rsm::{Context, SnapshotView, StateMachine};
use raft_service::{ClientArgs, Node, Service};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use test_support::{Process, ProcessCluster, Ran, TIME_LIMIT, act_as_main};

/// If this variable is set, each restore takes that many seconds.
pub(crate) const RESTORE_SECONDS: &str = "SERVICE_RESTORE_SECONDS";

/// If this variable is set, the service is a stricter program, which ignores negative commands.
pub(crate) const STRICT: &str = "SERVICE_IS_STRICT";

/// A busy machine must not cause an election, which would leave a change of the members in doubt.
pub(crate) const ELECTION_TIMEOUT: (&str, &str) = ("RAFT_ELECTION_TIMEOUT_MS", "2000");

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
        raft_rsm::checked_snapshot_of(&self.0)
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
}

#[derive(clap::Subcommand)]
enum OwnCommand {
    Increment(ClientArgs),
}

#[test]
#[ignore = "other tests run it as a process"]
fn service_main() {
    let service = Service::with_args(|OwnArgs { fence }, _| {
        Ok(Node::new(Counter(0)).while_leading(move |_, leadership| {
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
    exit_after(service.trial_machine(|| Counter(0)));
}

pub(crate) fn exit_after(service: Service) {
    act_as_main("counter", |args| service.run_with(args));
}

/// The command lines of the service and of `raftctl`. They use all members unless they have `--cluster`.
pub(crate) trait Programs {
    fn service(&self, line: &str) -> Command;

    fn raftctl(&self, line: &str) -> Command;

    fn node_command(&self, id: usize, options: &str) -> Command {
        let mut command = self.service(&format!("node --id {id} --data node{id} {options}"));
        command.envs([ELECTION_TIMEOUT]);
        command
    }

    /// Kills a node if it runs, and starts it without waiting for it.
    fn launch(&mut self, id: usize, options: &str);

    /// Launches these nodes, and waits until they are ready.
    fn launch_ready(&mut self, ids: &[usize], options: &str);
}

impl Programs for ProcessCluster {
    fn service(&self, line: &str) -> Command {
        self.own_program("processes::service_main", line)
    }

    fn raftctl(&self, line: &str) -> Command {
        let mut command = self.test_dir().command(env!("CARGO_BIN_EXE_raftctl"));
        command.args(line.split_whitespace()).env("RAFT_CLUSTER", &self.members);
        command.env("RAFT_TIMEOUT", TIME_LIMIT.as_secs().to_string());
        command
    }

    fn launch(&mut self, id: usize, options: &str) {
        self.kill(id);
        self.spawn(id, &mut self.node_command(id, options));
    }

    fn launch_ready(&mut self, ids: &[usize], options: &str) {
        ids.iter().for_each(|id| self.launch(*id, options));
        ids.iter().for_each(|id| drop(ready_line(self.node(*id))));
    }
}

/// Waits for the line of the service's stdout with this number, counted from 0.
#[track_caller]
pub(crate) fn line(service: &Process, number: usize) -> String {
    service.line(RUNNER_OUTPUT.lines().count() + number)
}

#[track_caller]
pub(crate) fn ready_line(node: &Process) -> String {
    let line = line(node, 0);
    assert!(line.contains("ready"), "{line}");
    line
}

/// Starts `command` as the node `id`, and returns the line with which it becomes ready.
#[track_caller]
pub(crate) fn start(site: &mut ProcessCluster, id: usize, mut command: Command) -> String {
    site.kill(id);
    site.spawn(id, &mut command);
    ready_line(site.node(id))
}

/// Waits for the end of a process, and removes the test runner's part of its output.
#[track_caller]
pub(crate) fn end(process: Process) -> Ran {
    let mut ran = process.end();
    if ran.stdout.starts_with(RUNNER_OUTPUT.as_bytes()) {
        ran.stdout.drain(..RUNNER_OUTPUT.len());
    }
    ran
}

pub(crate) trait Run {
    #[track_caller]
    fn run(&mut self) -> Ran;

    /// Runs a command that succeeds, and returns its output as JSON.
    #[track_caller]
    fn json(&mut self) -> Value {
        self.run().ok().json()
    }

    /// Runs a command that ends with `code`, and has `text` on its stderr.
    #[track_caller]
    fn fails(&mut self, code: i32, text: &str) -> Ran {
        let ran = self.run();
        assert!(ran.code == Some(code) && ran.stderr.contains(text), "no {text:?} in {ran:?}");
        ran
    }
}

impl Run for Command {
    fn run(&mut self) -> Ran {
        end(Process::start(self))
    }
}

pub(crate) fn empty(site: &ProcessCluster, directory: &str) {
    fs::remove_dir_all(site.path(directory)).unwrap();
    fs::create_dir(site.path(directory)).unwrap();
}
