//! Tests of MapReduce: the coordinator alone, and a job in real processes.

use std::assert_matches;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::process;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use raft_rsm::{Context, LogIndex, StateMachine, Term};
use test_support::{Process, ProcessCluster, Ran, act_as_main, wait_until};

use super::{ATTEMPTS_MAX, Attempt, Coordinator, JOBS_MAX, Plan, Query, Response, Step};

fn plan() -> Arc<Plan> {
    Arc::new(Plan { inputs: vec!["a".into()], parts: 1, scratch: "b".into(), timeout_ms: 1000 })
}

fn take(coordinator: &mut Coordinator, second: u64) -> Option<(Attempt, Step)> {
    let time = Duration::from_secs(second);
    let context = Context { index: LogIndex(second), term: Term(1), time, version: 1, date: None };
    coordinator.advance(&context);
    let Response::Run(attempt, step, _) = coordinator.take(&context)? else { return None };
    Some((attempt, step))
}

#[test]
fn late_and_repeated_reports_do_not_count() {
    let mut coordinator = Coordinator::default();
    coordinator.submit(1, plan());
    let (late, _) = take(&mut coordinator, 10).unwrap();
    let (second, step) = take(&mut coordinator, 11).unwrap();
    assert_eq!(step, Step::Map(0));
    coordinator.end(late, Ok(()));
    assert_eq!(take(&mut coordinator, 12), None, "the second attempt has twice the time");

    coordinator.end(second, Ok(()));
    coordinator.end(second, Ok(()));
    assert_eq!(coordinator.query(Query::Outcome(1)), None);
    let (last, step) = take(&mut coordinator, 13).unwrap();
    assert_eq!(step, Step::Reduce(0));
    coordinator.end(last, Ok(()));
    assert_eq!(coordinator.query(Query::Outcome(1)), Some(Ok(())));
}

#[test]
fn full_coordinator_forgets_only_an_ended_job() {
    let mut coordinator = Coordinator::default();
    coordinator.submit(500, plan());
    let attempts = (1..).map_while(|hour| take(&mut coordinator, hour * 3600)).count();
    assert_eq!(attempts, ATTEMPTS_MAX as usize);
    assert_matches!(coordinator.query(Query::Outcome(500)), Some(Err(_)));
    assert_eq!((1..500).map_while(|id| coordinator.submit(id, plan())).count(), JOBS_MAX);
    assert!(coordinator.jobs.values().all(|job| job.outcome.is_none()));
}

#[test]
#[ignore = "another test runs it as a process"]
fn program() {
    act_as_main("mapreduce", |args| crate::service().run_with(args));
}

fn command(cluster: &ProcessCluster, line: &str) -> process::Command {
    cluster.own_program("tests::program", line)
}

fn start(cluster: &mut ProcessCluster) {
    cluster.spawn(1, &mut command(cluster, "node --auto --id 1 --data node1"));
}

fn count_sequentially(texts: &[&str]) -> String {
    let mut counts = BTreeMap::<&str, u64>::new();
    for word in texts.iter().flat_map(|text| text.split(|c: char| !c.is_alphabetic())) {
        *counts.entry(word).or_default() += 1;
    }
    counts.remove("");
    counts.iter().map(|(word, count)| format!("{word} {count}\n")).collect()
}

#[test]
#[cfg_attr(windows, ignore = "it needs a named pipe")]
fn job_with_killed_worker_equals_a_sequential_run() {
    let mut cluster = ProcessCluster::with_directories(1);
    let dir = cluster.dir().to_owned();
    let texts = [include_str!("../minimal.rs"), include_str!("mod.rs"), "", "Grüße, job"];
    for (name, text) in ["a", "b", "c", "d"].into_iter().zip(texts) {
        fs::write(dir.join(name), text).unwrap();
    }
    // One input is a pipe at first, which holds the worker in the middle of that task.
    let pipe = dir.join("pipe");
    assert!(process::Command::new("mkfifo").arg(&pipe).status().unwrap().success());
    start(&mut cluster);
    let line = "count a pipe c d --output words --task-timeout-ms 1000";
    let count = Process::start(&mut command(&cluster, line));
    let worker = Process::start(&mut command(&cluster, "worker"));
    let writer = thread::spawn(|| File::options().write(true).open(pipe).unwrap());
    wait_until("the worker's read", || writer.is_finished());
    worker.signal("KILL");
    assert_eq!(worker.end().code, None);
    assert!(!dir.join("words").exists());
    fs::rename(dir.join("b"), dir.join("pipe")).unwrap();

    // The coordinator dies too, and continues from a snapshot.
    Ran::of(&mut command(&cluster, "snapshot")).ok();
    cluster.kill(1);
    start(&mut cluster);

    let _workers = [(); 2].map(|()| Process::start(&mut command(&cluster, "worker")));
    count.end().ok();
    assert_eq!(cluster.read("words"), count_sequentially(&texts));
}

#[test]
fn failed_job_names_its_input_and_keeps_the_old_output() {
    let mut cluster = ProcessCluster::with_directories(1);
    fs::write(cluster.dir().join("binary"), [0xff]).unwrap();
    fs::write(cluster.dir().join("words"), "old").unwrap();
    start(&mut cluster);
    let _worker = Process::start(&mut command(&cluster, "worker"));
    let ran = Ran::of(&mut command(&cluster, "count binary --output words"));
    assert!(ran.code == Some(1) && ran.stderr.contains("binary: "), "{}", ran.stderr);
    assert_eq!(cluster.read("words"), "old");
}
