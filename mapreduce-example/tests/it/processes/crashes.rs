//! Tests that kill the command `run` or its child processes.

use test_support::{Process, short_or_long, signal};

use super::{Folder, PROGRAM, child_of, start};

/// Returns how often the inputs repeat their text. The optimised programs of a long run need more.
fn copies() -> usize {
    short_or_long(2, 12)
}

/// Creates enough text for dozens of map tasks, which take up to 0.2 s each. The test therefore has
/// time to kill processes before the job ends.
fn folder() -> Folder {
    Folder::of_the_book(8, copies())
}

fn count_words(folder: &Folder, more: &[&str]) -> Process {
    let pattern = folder.pattern();
    let output = folder.output();
    let args = ["run", "--job", "word-count", "--input", &pattern, "--output", &output];
    let split_bytes = (20_000 * copies()).to_string();
    start(PROGRAM, &[&args[..], &["--split-bytes", &split_bytes], more].concat())
}

/// Kills each worker twice, each time as soon as its process has started. Tests in `staged.rs` kill
/// workers in the middle of a task instead.
#[test]
fn run_restarts_killed_workers() {
    let folder = folder();
    let running = count_words(&folder, &["--workers", "3", "--slots", "1", "--json"]);
    let mut processes: Vec<(&str, Option<u32>)> =
        ["worker 1", "worker 2", "worker 3"].map(|who| (who, None)).into();
    for round in 0..6 {
        let (who, before) = &mut processes[round % 3];
        let process = child_of(&running, who, *before);
        signal("KILL", process);
        *before = Some(process);
    }
    let ran = running.end().ok();
    let report = ran.json();
    assert!(report["processes_started_again"].as_u64() >= Some(3), "{report}");
    folder.assert_is_done("word-count", &[]);
}

/// Kills all coordinator nodes, including the leader, as soon as they have started. Kills node 1
/// again in the reduce phase.
#[test]
fn run_restarts_killed_coordinator_nodes() {
    for nodes in ["1", "3"] {
        let folder = folder();
        let running = count_words(&folder, &["--coordinators", nodes, "--json"]);
        for id in 1..=nodes.parse().unwrap() {
            let who = format!("node {id} of the coordinator");
            signal("KILL", child_of(&running, &who, None));
        }
        let is_reducing = |line: &str| line.contains(": reduce ").then_some(());
        running.hears(is_reducing);
        let who = "node 1 of the coordinator";
        let first = child_of(&running, who, None);
        signal("KILL", child_of(&running, who, Some(first)));
        let ran = running.end().ok();
        let report = ran.json();
        assert!(report["processes_started_again"].as_u64() >= Some(1), "{report}");
        folder.assert_is_done("word-count", &[]);
    }
}

/// After SIGKILL, the `run` process cannot stop its children, so they must end by themselves. A
/// test in `staged.rs` stops `run` with SIGTERM instead.
#[test]
fn child_processes_end_after_run_is_killed() {
    let folder = folder();
    let running = count_words(&folder, &["--workers", "2"]);
    let processes = ["node 1 of the coordinator", "worker 1", "worker 2"]
        .map(|who| child_of(&running, who, None));
    drop(running);
    for process in processes {
        super::cluster::eventually_gone(process);
    }
}
