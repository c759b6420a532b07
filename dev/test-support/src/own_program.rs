//! Runs the test program itself as a service, so that no further program has to be linked. Also changes the
//! addresses and the directories of such a cluster.

use std::ffi::OsString;
use std::fs;
use std::process::{Command, ExitCode};

use crate::{ProcessCluster, TIME_LIMIT, free_address};

const LINE: &str = "SERVICE_COMMAND_LINE";

/// Is the body of an ignored test that acts as the `main` of the program `name`. If
/// [`ProcessCluster::own_program`] has started the test, passes the command line to `run`, and exits.
pub fn act_as_main(name: &str, run: impl FnOnce(Vec<OsString>) -> ExitCode) {
    let Ok(line) = std::env::var(LINE) else { return };
    let code = run([name].into_iter().chain(line.split_whitespace()).map(Into::into).collect());
    std::process::exit((0..=2).find(|known| ExitCode::from(*known) == code).unwrap().into());
}

impl ProcessCluster {
    /// Like [`ProcessCluster::new`], and creates an empty data directory for each node.
    pub fn with_directories(count: usize) -> ProcessCluster {
        let cluster = ProcessCluster::new(count);
        (1..=count).for_each(|id| cluster.test_dir().create_data(id));
        cluster
    }

    /// Returns a command that runs the ignored test `main`, which calls [`act_as_main`]. Unless `line` says
    /// otherwise, the program uses all members, and waits for them for [`TIME_LIMIT`].
    pub fn own_program(&self, main: &str, line: &str) -> Command {
        let mut command = self.test_dir().ignored_test(main);
        // With more threads, the test runner would print a remark to stdout after a minute.
        command.arg("--test-threads=1").env(LINE, line).env("RAFT_CLUSTER", &self.members);
        command.env("RAFT_TIMEOUT", TIME_LIMIT.as_secs().to_string());
        command
    }

    /// Returns the first members, in the form of `--cluster`.
    pub fn first_members(&self, count: usize) -> String {
        Vec::from_iter(self.members.split(',').take(count)).join(",")
    }

    /// Replaces the address of a node in `members` by a free one.
    pub fn change_address(&mut self, id: usize) {
        self.members = self.members.replace(self.address(id), &free_address());
    }

    /// Kills all nodes.
    pub fn kill_all(&mut self) {
        self.started().into_iter().for_each(|id| self.kill(id));
    }

    /// Kills a node, and gives it an empty data directory.
    #[track_caller]
    pub fn wipe(&mut self, id: usize) {
        self.lose(id);
        self.test_dir().create_data(id);
    }

    /// Renames a file or a directory in [`ProcessCluster::dir`].
    #[track_caller]
    pub fn rename(&self, from: &str, to: &str) {
        fs::rename(self.path(from), self.path(to)).unwrap();
    }
}
