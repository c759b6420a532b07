//! Tests that kill the command `run` or its child processes. Each test blocks one task of the job, so that
//! the job cannot end before the kills.

use test_support::signal;

use super::child_of;
use super::staged::{INPUTS, REDUCERS, Stage};

/// Kills each worker twice, each time as soon as its process has started. Tests in `staged.rs` kill
/// workers in the middle of a task instead.
#[test]
fn run_restarts_killed_workers() {
    let stage = Stage::new();
    stage.hold("map", INPUTS - 1..INPUTS);
    let running = stage.run("3");
    let mut processes: Vec<(&str, Option<u32>)> =
        ["worker 1", "worker 2", "worker 3"].map(|who| (who, None)).into();
    for round in 0..6 {
        let (who, before) = &mut processes[round % 3];
        let process = child_of(&running, who, *before);
        signal("KILL", process);
        *before = Some(process);
    }
    stage.release("map", INPUTS - 1..INPUTS);
    let ran = running.end().ok();
    let report = ran.json();
    assert!(report["processes_started_again"].as_u64() >= Some(3), "{report}");
    stage.assert_is_done();
}

/// Kills all coordinator nodes, including the leader, as soon as they have started. Kills node 1
/// again in the reduce phase.
#[test]
fn run_restarts_killed_coordinator_nodes() {
    for nodes in ["1", "3"] {
        let stage = Stage::new();
        stage.hold("reduce", REDUCERS - 1..REDUCERS);
        let running = stage.run_with("2", &["--coordinators", nodes]);
        for id in 1..=nodes.parse().unwrap() {
            let who = format!("node {id} of the coordinator");
            signal("KILL", child_of(&running, &who, None));
        }
        let is_reducing = |line: &str| line.contains(": reduce ").then_some(());
        running.hears(is_reducing);
        let who = "node 1 of the coordinator";
        let first = child_of(&running, who, None);
        signal("KILL", child_of(&running, who, Some(first)));
        stage.release("reduce", REDUCERS - 1..REDUCERS);
        let ran = running.end().ok();
        let report = ran.json();
        assert!(report["processes_started_again"].as_u64() >= Some(1), "{report}");
        stage.assert_is_done();
    }
}

/// After SIGKILL, the `run` process cannot stop its children, so they must end by themselves. A
/// test in `staged.rs` stops `run` with SIGTERM instead.
#[test]
fn child_processes_end_after_run_is_killed() {
    let stage = Stage::new();
    stage.hold("map", INPUTS - 1..INPUTS);
    let running = stage.run("2");
    let processes = ["node 1 of the coordinator", "worker 1", "worker 2"]
        .map(|who| child_of(&running, who, None));
    drop(running);
    for process in processes {
        super::cluster::eventually_gone(process);
    }
}
