//! Tests of `lock-example run` under SIGKILL.

use std::fs;
use std::process::Stdio;

use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use test_support::{eventually, wait_until};

use crate::process::{Nodes, terminal};

/// Starts four processes, which write their ids to `ids`, and would end by themselves with the folder of the test.
/// They are a child without an environment, an orphan, an orphan in another process group, and the command itself.
const JOB: &str = "echo $PPID > run; echo 'trap \"\" HUP TERM; echo $$ >> ids; while [ -e work ]; do sleep 0.05; done' > work
                   env -i /bin/sh work & (sh work &); (timeout 600 sh work &); exec sh work";

fn ids(text: &str) -> Vec<Pid> {
    text.split_whitespace().filter_map(|id| Pid::from_raw(id.parse().unwrap())).collect()
}

/// Returns the id of `run`, once all processes of the job have started.
fn wait_for_job(nodes: &Nodes) -> Pid {
    wait_until("the job runs", || ids(&nodes.read("ids")).len() == 4);
    ids(&nodes.read("run"))[0]
}

fn wait_for_end_of_job(nodes: &Nodes) {
    let runs = |id: &Pid| {
        fs::read_to_string(format!("/proc/{id}/stat")).is_ok_and(|stat| !stat.contains(") Z "))
    };
    wait_until("the job has ended", || !ids(&nodes.read("ids")).iter().any(runs));
}

fn watchdog_of(run: Pid) -> Option<Pid> {
    let mark = format!("watch-over-command\0{run}-");
    fs::read_dir("/proc").unwrap().flatten().find_map(|entry| {
        let line = fs::read_to_string(entry.path().join("cmdline")).ok()?;
        Pid::from_raw(entry.file_name().to_str()?.parse().ok()?).filter(|_| line.contains(&mark))
    })
}

#[test]
fn killed_run_takes_all_processes_of_its_job_along() {
    let (stdin, _end) = terminal();
    for stdin in [Stdio::null(), stdin] {
        let nodes = Nodes::start();
        let _running = nodes.begin_at(stdin, &[], JOB);
        kill_process(wait_for_job(&nodes), Signal::KILL).unwrap();
        wait_for_end_of_job(&nodes);
    }
}

#[test]
fn killed_process_group_takes_the_job_along() {
    let nodes = Nodes::start();
    let _running = nodes.begin(&[], JOB);
    kill_process_group(wait_for_job(&nodes), Signal::KILL).unwrap();
    wait_for_end_of_job(&nodes);
}

#[test]
fn killed_watchdog_is_replaced() {
    let nodes = Nodes::start();
    let _running = nodes.begin(&[], JOB);
    let run = wait_for_job(&nodes);
    let first = eventually("a watchdog", || watchdog_of(run));
    kill_process(first, Signal::KILL).unwrap();
    eventually("another watchdog", || watchdog_of(run).filter(|next| *next != first));
    assert_eq!(nodes.queue_len(), 1);
    kill_process(run, Signal::KILL).unwrap();
    wait_for_end_of_job(&nodes);
}
