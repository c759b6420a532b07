//! Tests of programs whose output cannot be written, because its reader has ended or hangs, or
//! because the disk is full.

use std::fs::File;
use std::io::{BufRead, BufReader, PipeReader, Write, pipe};
use std::process::{Command, Stdio};

use test_support::Process;

use crate::process::{Cluster, PROGRAM};

/// Nodes whose stdout and stderr go to the same place.
struct Nodes {
    /// These are not in `cluster`, which would redirect their output.
    children: Vec<Process>,
    cluster: Cluster,
}

impl Nodes {
    fn start(count: usize, output: impl Fn() -> Stdio) -> Nodes {
        let cluster = Cluster::new(PROGRAM, count, &["--init"]);
        let start = |id| {
            let mut command = cluster.node_command(id, &[]);
            Process::spawn(command.env("RUST_LOG", "trace").stdout(output()).stderr(output()))
        };
        let children = (1..=count).map(start).collect();
        cluster.run(&["put", "first", "value"]).ok();
        Nodes { children, cluster }
    }

    fn assert_writable(&self, key: &str) {
        self.cluster.run(&["put", key, "value"]).ok();
    }

    /// Stops the last node with a signal, and asserts that it succeeds.
    fn stop_one(&mut self) {
        assert_eq!(self.children.pop().unwrap().terminate(), 0);
    }
}

/// Returns a full pipe whose reader never reads.
fn full_pipe() -> (PipeReader, impl Fn() -> Stdio) {
    let (reader, writer) = pipe().unwrap();
    let mut filling = writer.try_clone().unwrap();
    // The thread blocks when the pipe is full, and ends when the reader is dropped.
    std::thread::spawn(move || while filling.write_all(&[b'\n'; 4096]).is_ok() {});
    (reader, move || writer.try_clone().unwrap().into())
}

#[test]
#[cfg_attr(windows, ignore = "it needs signals")]
fn nodes_outlive_reader_of_their_common_log() {
    let (reader, writer) = pipe().unwrap();
    let reading = std::thread::spawn(move || {
        let lines = BufReader::new(reader).split(b'\n').map(Result::unwrap);
        lines.filter(|line| line.starts_with(b"ready: ")).take(3).count()
    });
    let mut nodes = Nodes::start(3, || writer.try_clone().unwrap().into());
    drop(writer);
    assert_eq!(reading.join().unwrap(), 3);
    nodes.assert_writable("without reader");
    nodes.stop_one();
    nodes.assert_writable("with two nodes");
    nodes.stop_one();
    nodes.stop_one();
}

#[test]
#[cfg_attr(windows, ignore = "it needs signals")]
fn node_runs_while_its_log_is_not_read() {
    let (_reader, output) = full_pipe();
    Nodes::start(1, output).stop_one();
}

#[test]
fn node_runs_while_disk_of_its_log_is_full() {
    let full = || File::options().write(true).open("/dev/full");
    if full().is_err() {
        return test_support::skip("/dev/full cannot be opened");
    }
    Nodes::start(1, || full().unwrap().into()).stop_one();
}

#[test]
fn exit_code_does_not_depend_on_stderr() {
    for args in [&["node"][..], &["put", "--timeout", "x"], &["export", "--cluster", "1=a"]] {
        let (reader, closed) = pipe().unwrap();
        drop(reader);
        let (_reader, full) = full_pipe();
        for stderr in [closed.into(), full()] {
            let status = Command::new(PROGRAM).args(args).stderr(stderr).status().unwrap();
            assert_eq!(status.code(), Some(2), "{args:?}");
        }
    }
}
