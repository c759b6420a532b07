//! Runs the nodes of a cluster as processes.
//!
//! This module knows where the nodes keep their files, and which of them run. It does not know their
//! program. For a program of `raft-service`, `service.rs` adds the command lines.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::{Process, TestDir, free_members, wait_until};

/// The addresses, the directories and the processes of a cluster's nodes.
///
/// Dropping this kills the nodes and deletes their files. If the test has failed, it first prints the logs
/// of the nodes that the test has not killed.
pub struct ProcessCluster {
    /// The value of `--cluster`. A test may change it for the commands that it starts afterwards.
    pub members: String,
    /// Declared before `dir`, so that the processes are killed before their files are deleted.
    nodes: BTreeMap<usize, NodeProcess>,
    dir: TestDir,
}

impl ProcessCluster {
    /// Chooses free addresses for the nodes 1 to `count`, and starts none of them.
    pub fn new(count: usize) -> ProcessCluster {
        ProcessCluster {
            members: free_members(count),
            nodes: BTreeMap::new(),
            dir: TestDir::create(),
        }
    }

    /// Returns the directory that holds the data and the logs of all nodes.
    pub fn test_dir(&self) -> &TestDir {
        &self.dir
    }

    /// Returns the path of [`ProcessCluster::test_dir`]. A test may put its own files there.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Returns the path of a file in [`ProcessCluster::dir`], as text for a command line.
    pub fn path(&self, name: &str) -> String {
        self.dir().join(name).display().to_string()
    }

    /// Returns the text of a file in [`ProcessCluster::dir`], or an empty text if the file is missing.
    pub fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap_or_default()
    }

    /// Returns the address of a node in `members`.
    #[track_caller]
    pub fn address(&self, id: usize) -> &str {
        let prefix = format!("{id}=");
        self.members.split(',').find_map(|member| member.strip_prefix(&prefix)).expect("a member")
    }

    /// Returns the path of a node's data directory, which need not exist.
    pub fn data(&self, id: usize) -> PathBuf {
        self.dir.data(id)
    }

    /// Returns the file to which a node's stderr is redirected. Each start of the node empties the file.
    pub fn log(&self, id: usize) -> PathBuf {
        self.data(id).with_extension("log")
    }

    /// Starts `command` as the node `id`, and does not wait for it. An earlier process of the node is
    /// killed only after the new one has started.
    pub fn spawn(&mut self, id: usize, command: &mut Command) {
        let node = NodeProcess::spawn(command, &self.log(id));
        self.nodes.insert(id, node);
    }

    /// Like [`ProcessCluster::spawn`], but waits until the node is ready. If the node does not become
    /// ready, returns its output on stderr.
    pub fn try_start(&mut self, id: usize, command: &mut Command) -> Result<(), String> {
        let node = NodeProcess::start(command, &self.log(id))?;
        self.nodes.insert(id, node);
        Ok(())
    }

    /// Like [`ProcessCluster::try_start`], for a node that must become ready.
    #[track_caller]
    pub fn start(&mut self, id: usize, command: &mut Command) {
        if let Err(logged) = self.try_start(id, command) {
            panic!("node {id} does not start: {logged}");
        }
    }

    /// Returns the ids of the nodes that the test has started and not killed, in ascending order. Such a
    /// node may have ended by itself: see [`Process::runs`].
    pub fn started(&self) -> Vec<usize> {
        self.nodes.keys().copied().collect()
    }

    /// Returns the process of a node that the test has started and not killed.
    #[track_caller]
    pub fn node(&mut self, id: usize) -> &mut NodeProcess {
        self.nodes.get_mut(&id).expect("the node was started")
    }

    /// Kills a node, as `kill -9` does, and waits until it has ended. Does nothing if the node is down.
    pub fn kill(&mut self, id: usize) {
        self.nodes.remove(&id);
    }

    /// Stops a node with SIGTERM, and asserts that it ends with the exit code 0.
    #[track_caller]
    pub fn terminate(&mut self, id: usize) {
        let node = self.node(id);
        assert_eq!(node.terminate(), 0, "node {id}");
        self.kill(id);
    }

    /// Kills a node and deletes its data directory, as if its disk were lost.
    #[track_caller]
    pub fn lose(&mut self, id: usize) {
        self.kill(id);
        fs::remove_dir_all(self.data(id)).expect("there is a directory");
    }
}

impl Drop for ProcessCluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for (id, node) in &self.nodes {
                eprintln!("the log of node {id}:\n{}", node.logged());
            }
        }
    }
}

/// A node in its own process, whose stderr goes to a file. Dropping this kills the process.
pub struct NodeProcess {
    process: Process,
    log: PathBuf,
}

impl NodeProcess {
    /// Starts a node, and does not wait for it.
    pub fn spawn(command: &mut Command, log: &Path) -> NodeProcess {
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(File::create(log).unwrap());
        NodeProcess { process: Process::spawn(command), log: log.to_owned() }
    }

    /// Starts a node, and waits until it has printed `ready: ...` as its first line. If the node does not
    /// become ready, returns the text that the node has written to stderr.
    pub fn start(command: &mut Command, log: &Path) -> Result<NodeProcess, String> {
        let node = NodeProcess::spawn(command, log);
        if !node.becomes_ready() {
            return Err(node.logged());
        }
        Ok(node)
    }

    /// Returns the node's output on stderr so far.
    pub fn logged(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Waits until the node has written a line to stderr that contains all `parts`.
    #[track_caller]
    pub fn logs(&self, parts: &[&str]) {
        let has_parts = |line: &str| parts.iter().all(|part| line.contains(part));
        wait_until(&format!("{parts:?} in the log"), || self.logged().lines().any(has_parts));
    }
}

impl Deref for NodeProcess {
    type Target = Process;

    fn deref(&self) -> &Process {
        &self.process
    }
}

impl DerefMut for NodeProcess {
    fn deref_mut(&mut self) -> &mut Process {
        &mut self.process
    }
}
