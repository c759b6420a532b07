//! Tests that control the order of events, so that nothing depends on timing. They use the job in
//! `tests/it/program/staged.rs`. A test can block each call of the job's functions, such as `map`,
//! and release it later.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
#[cfg(unix)]
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;

use mapreduce_example::jobs::words;
use serde_json::Value;
use test_support::{
    Process, Ran, client_command, eventually, is_ignored, short_or_long, wait_until,
};

use super::cluster::{Cluster, eventually_gone, job_of};
use super::{Folder, OWN_JOBS, child_of, sorted, start_command};

pub(super) const INPUTS: usize = 8;
pub(super) const REDUCERS: usize = 10;

/// The calls that have started in a phase: for each task number, the ID of the process of each
/// call.
type Calls = BTreeMap<usize, Vec<u32>>;

/// The inputs and results of a job, and the folder `dir` with marker files. The job creates a file
/// in `dir/calls` when a call of one of its functions starts. The call then waits as long as a file
/// with its name exists in `dir/held`.
pub(super) struct Stage {
    folder: Folder,
    dir: PathBuf,
}

impl Stage {
    pub(super) fn new() -> Stage {
        // Each input has about 400 kB at most, so it is a single split with one map task.
        let folder = Folder::of_the_book(INPUTS, short_or_long(1, 3));
        let dir = folder.dir.path().join("stage");
        for name in ["calls", "held"] {
            std::fs::create_dir_all(dir.join(name)).unwrap();
        }
        Stage { folder, dir }
    }

    /// The command line arguments of the job.
    fn args(&self) -> Vec<String> {
        let stage = format!("stage={}", self.dir.display());
        let reducers = REDUCERS.to_string();
        let input = self.folder.pattern();
        let output = self.folder.output();
        let args = ["--job", "staged", "--arg", &stage, "--input", &input, "--output", &output];
        let args = [&args[..], &["--reducers", &reducers, "--json"]].concat();
        args.into_iter().map(str::to_owned).collect()
    }

    /// Submits the job, and returns its id.
    fn submit(&self, cluster: &Cluster) -> String {
        job_of(&Ran::of(cluster.command(&["submit"]).args(self.args())).ok())
    }

    pub(super) fn run(&self, workers: &str) -> Process {
        self.run_with(workers, &[])
    }

    pub(super) fn run_with(&self, workers: &str, options: &[&str]) -> Process {
        let mut command = client_command(OWN_JOBS, &["run", "--workers", workers, "--slots", "1"]);
        Process::start(command.args(options).args(self.args()))
    }

    pub(super) fn hold(&self, phase: &str, tasks: Range<usize>) {
        for task in tasks {
            std::fs::write(self.dir.join(format!("held/{phase}-{task}")), "").unwrap();
        }
    }

    pub(super) fn release(&self, phase: &str, tasks: impl IntoIterator<Item = usize>) {
        for task in tasks {
            std::fs::remove_file(self.dir.join(format!("held/{phase}-{task}"))).unwrap();
        }
    }

    fn calls(&self, phase: &str) -> Calls {
        let mut calls = Calls::new();
        for entry in std::fs::read_dir(self.dir.join("calls")).unwrap() {
            let name = entry.unwrap().file_name().into_string().unwrap();
            let mut parts = name.split('.');
            let Some((of, task)) = parts.next().unwrap().split_once('-') else { continue };
            if of == phase {
                let process = parts.next().unwrap().parse().unwrap();
                calls.entry(task.parse().unwrap()).or_default().push(process);
            }
        }
        calls
    }

    /// Waits until calls have started in this many processes. If the test is blocking these calls,
    /// this proves that they run at the same time.
    #[track_caller]
    fn calls_of(&self, phase: &str, processes: usize) -> Calls {
        eventually("calls in this many processes", || {
            let calls = self.calls(phase);
            let distinct: BTreeSet<u32> = calls.values().flatten().copied().collect();
            (distinct.len() >= processes).then_some(calls)
        })
    }

    /// Waits until calls for all of these tasks have started.
    #[track_caller]
    fn have_begun(&self, phase: &str, tasks: Range<usize>) {
        wait_until("the start of these calls", || {
            let calls = self.calls(phase);
            tasks.clone().all(|task| calls.contains_key(&task))
        });
    }

    /// Checks that the results are complete and correct.
    #[track_caller]
    pub(super) fn assert_is_done(&self) {
        let mut counts = [0; REDUCERS];
        for input in 0..INPUTS {
            let text = std::fs::read(self.folder.input(input)).unwrap();
            words(&text, |word| counts[word.chars().count() % REDUCERS] += 1);
        }
        let expected: String =
            counts.iter().enumerate().map(|(key, count)| format!("{key} {count}\n")).collect();
        assert_eq!(self.folder.results(), sorted(expected.as_bytes()));
        self.folder.assert_nothing_is_left();
    }
}

/// Checks that the run succeeds, and that no child process was restarted.
#[track_caller]
fn ends_well(running: Process) {
    ends_after_deaths(running, 0);
}

/// Checks that the run succeeds, and that child processes were restarted this many times.
#[track_caller]
fn ends_after_deaths(running: Process, deaths: u32) {
    let ran = running.end().ok();
    let report = ran.json();
    assert_eq!(report["processes_started_again"], deaths, "{report}");
}

/// Each call crashes its worker with a probability of 1/3, and hangs for a while with the same
/// probability.
#[test]
fn job_survives_random_crashes_and_hangs() {
    let stage = Stage::new();
    // The argument is a random seed. With this seed, some calls of `map` and some of `reduce`
    // crash.
    let running = stage.run_with("3", &["--arg", "crashes=1"]);
    let ran = running.end().ok();
    for phase in ["map", "reduce"] {
        let calls = stage.calls(phase);
        assert!(calls.values().any(|calls| calls.len() > 1), "no call of {phase} has crashed");
    }
    let report = ran.json();
    assert!(report["processes_started_again"].as_u64() > Some(1), "{report}");
    stage.assert_is_done();
}

/// In each phase, kills two workers in the middle of a call. Only the interrupted tasks may run
/// again.
#[test]
fn killed_workers_repeat_only_unfinished_tasks() {
    let stage = Stage::new();
    stage.hold("map", INPUTS - 2..INPUTS);
    stage.hold("reduce", REDUCERS - 2..REDUCERS);
    let running = stage.run("2");
    for (phase, tasks) in [("map", INPUTS), ("reduce", REDUCERS)] {
        // When the last two calls run, they occupy both workers. So all other tasks of the phase
        // are done.
        let last = tasks - 2..tasks;
        stage.have_begun(phase, last.clone());
        let calls = stage.calls(phase);
        let done: Calls =
            calls.clone().into_iter().filter(|(task, _)| *task < last.start).collect();
        for task in last.clone() {
            test_support::signal("KILL", calls[&task][0]);
        }
        wait_until("the same calls again", || {
            let calls = stage.calls(phase);
            last.clone().all(|task| calls[&task].len() > 1)
        });
        stage.release(phase, last.clone());
        let mut calls = stage.calls(phase);
        calls.retain(|task, _| *task < last.start);
        assert_eq!(calls, done, "{phase}: a finished call ran again");
    }
    ends_after_deaths(running, 4);
    stage.assert_is_done();
}

/// At ^C, a terminal sends SIGINT to all processes of the foreground process group. The signal must
/// reach only the `run` process, which then stops its children.
#[cfg(unix)]
#[test]
fn sigint_to_process_group_reaches_only_run() {
    let stage = Stage::new();
    stage.hold("map", 0..INPUTS);
    stage.hold("reduce", 0..REDUCERS);
    let args = stage.args();
    let mut command = Command::new(OWN_JOBS);
    command.args(["run", "--workers", "2", "--slots", "1"]).args(&args).process_group(0);
    let running = start_command(&mut command);
    stage.calls_of("map", 2);
    // Pause the `run` process, so that it cannot stop the workers yet. They then start reduce
    // tasks, which shows that SIGINT has not reached them.
    running.signal("STOP");
    test_support::signal("INT", format_args!("-{}", running.id()));
    stage.release("map", 0..INPUTS);
    stage.calls_of("reduce", 2);
    running.signal("CONT");
    running.end().fails_last(2, &["SIGINT"]);
    assert_eq!(stage.folder.left(), [""; 0]);
}

/// After SIGTERM, a worker exits without an error. The `run` process must start it again
/// nevertheless, because the job still needs it.
#[test]
#[cfg_attr(windows, ignore = "it needs signals")]
fn run_restarts_worker_after_sigterm() {
    let stage = Stage::new();
    stage.hold("map", 0..INPUTS);
    let running = stage.run("1");
    stage.have_begun("map", 0..1);
    let first = child_of(&running, "worker 1", None);
    test_support::signal("TERM", first);
    child_of(&running, "worker 1", Some(first));
    stage.release("map", 0..INPUTS);
    ends_after_deaths(running, 1);
    stage.assert_is_done();
}

/// No process and no intermediate file remains. The system sends SIGHUP when the terminal is closed.
#[test]
#[cfg_attr(windows, ignore = "it needs signals")]
fn signal_stops_run_and_its_processes() {
    for signal in ["TERM", "HUP"] {
        if signal == "HUP" && !cfg!(target_os = "linux") {
            return test_support::skip("only on Linux does `run` stop at SIGHUP");
        }
        if signal == "HUP" && is_ignored(1) {
            return test_support::skip("the tests were started with SIGHUP ignored");
        }
        let stage = Stage::new();
        stage.hold("map", 1..INPUTS);
        let running = stage.run("2");
        let processes = ["node 1 of the coordinator", "worker 1", "worker 2"]
            .map(|who| child_of(&running, who, None));
        running.hears(|line| line.contains(": map 1/").then_some(()));
        assert_eq!(stage.folder.left(), ["_mapreduce"], "the first map is done");
        running.signal(signal);
        running.end().fails_last(2, &[&format!("SIG{signal}")]);
        for process in processes {
            eventually_gone(process);
        }
        assert_eq!(stage.folder.left(), [""; 0]);
    }
}

/// `nohup` also starts a program with SIGHUP ignored, so that it survives the end of the terminal.
#[test]
#[cfg_attr(windows, ignore = "it needs signals")]
fn run_continues_when_started_to_ignore_sighup() {
    let stage = Stage::new();
    stage.hold("map", 1..INPUTS);
    let mut command = Command::new("sh");
    command.args(["-c", "trap '' HUP; exec \"$0\" \"$@\"", OWN_JOBS, "run"]).args(stage.args());
    let running = start_command(&mut command);
    stage.have_begun("map", 1..2);
    running.signal("HUP");
    stage.release("map", 1..INPUTS);
    ends_well(running);
    stage.assert_is_done();
}

/// At SIGTERM, a worker gives its tasks back to the coordinator. Other workers can then take them
/// at once, and not only when the leases expire.
#[test]
#[cfg_attr(windows, ignore = "it needs signals")]
fn worker_gives_back_tasks_at_sigterm() {
    let stage = Stage::new();
    stage.hold("map", 0..INPUTS);
    let cluster = Cluster::of(OWN_JOBS, 1);
    let job = stage.submit(&cluster);
    let first = cluster.worker("4");
    stage.have_begun("map", 0..4);
    assert_eq!(cluster.job(&job)["attempts"].as_array().map(Vec::len), Some(4));
    first.signal("TERM");
    // The calls may continue before or after the worker receives the signal. In both cases, the
    // coordinator must list no running attempts once the worker has ended. This is long before the
    // leases would expire.
    stage.release("map", 0..4);
    first.end().ok();
    let status = cluster.job(&job);
    assert_eq!(status["attempts"], Value::Array(vec![]), "{status}");
    stage.release("map", 4..INPUTS);
    let _second = cluster.worker("2");
    let status = cluster.end_of(&job);
    stage.assert_is_done();
    assert_eq!(status["failures"], Value::Array(vec![]));
}

#[test]
fn hung_call_fails_run() {
    let stage = Stage::new();
    stage.hold("reduce", 0..REDUCERS);
    let running = stage.run_with("1", &["--hang-seconds", "10", "--failures", "1"]);
    running.end().fails_last(1, &["reduce task 0", "staged", "hung", "10 seconds"]);
}

/// The signal arrives when the job is done and `run` merges the result files into one. The result
/// files stay, and the error names their folder. The merge stops at once and leaves no file.
#[test]
#[cfg_attr(windows, ignore = "it needs signals")]
fn run_stopped_during_merge_keeps_results() {
    for signal in ["TERM", "INT"] {
        let stage = Stage::new();
        stage.hold("merge", 0..1);
        let mut running = stage.run("1");
        stage.have_begun("merge", 0..1);
        running.signal(signal);
        // The process must end although the test does not release the merge.
        running.wait();
        let output = stage.folder.output();
        let why = format!("stopped by SIG{signal} before the results were merged");
        running.end().fails_last(2, &[&why, &output]);
        stage.assert_is_done();
        let is_result = |name: &String| name == "_SUCCESS" || name.starts_with("part-");
        assert!(stage.folder.left().iter().all(is_result));
    }
}

/// `submit --wait` deletes the intermediate files when it learns that the job was cancelled.
#[test]
fn cancelled_job_leaves_no_intermediate_files() {
    let stage = Stage::new();
    stage.hold("map", 1..INPUTS);
    let cluster = Cluster::of(OWN_JOBS, 1);
    let _worker = cluster.worker("1");
    let waiting = Process::start(cluster.command(&["submit", "--wait"]).args(stage.args()));
    stage.have_begun("map", 0..2);
    assert_eq!(stage.folder.left(), ["_mapreduce"], "the first map is done");
    let jobs = cluster.run(&["jobs", "--json"]).ok();
    let jobs = jobs.json();
    cluster.run(&["cancel", &jobs[0]["job"].to_string()]).ok();
    waiting.end().fails_last(1, &["(staged) was cancelled"]);
    assert_eq!(stage.folder.left(), [""; 0]);
}

/// The test damages the output of a map task. When a reduce task finds the damage, the map task
/// runs again, and the job succeeds. The log names the damaged file, so that an operator can check
/// the disk.
#[test]
fn damaged_map_output_is_logged_and_rebuilt() {
    let stage = Stage::new();
    stage.hold("map", INPUTS - 1..INPUTS);
    let running = stage.run("1");
    stage.have_begun("map", INPUTS - 1..INPUTS);
    let between = PathBuf::from(stage.folder.output()).join("_mapreduce");
    let folders = std::fs::read_dir(between).unwrap().map(|entry| entry.unwrap().path());
    let damaged = folders.map(|path| path.join("map-00000-1")).find(|path| path.exists()).unwrap();
    let mut bytes = std::fs::read(&damaged).unwrap();
    // This byte belongs to the first block of data, which follows the magic number of the file.
    bytes[20] ^= 1;
    std::fs::write(&damaged, bytes).unwrap();
    stage.release("map", INPUTS - 1..INPUTS);
    let path = damaged.display().to_string();
    running.hears(|line| (line.contains(&path) && line.contains("damaged")).then_some(()));
    ends_well(running);
    assert_eq!(stage.calls("map")[&0].len(), 2);
    stage.assert_is_done();
}
