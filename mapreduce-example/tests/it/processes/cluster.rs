//! Tests that start the coordinator nodes and the workers one by one, without the command `run`,
//! and then submit jobs to them.

use std::ops::{Deref, DerefMut};
use std::path::Path;
use std::time::Duration;

use futures::executor::block_on;
use mapreduce_example::coordinator::{Clerk, JobState};
use mapreduce_example::task::JobId;
use raft_rsm::ConnectOptions;
use test_support::{Process, Ran, ServiceCluster, TIME_LIMIT, eventually, wait_until};

use super::{Folder, PROGRAM, start};

/// Waits until the process has ended.
#[track_caller]
pub(super) fn eventually_gone(process: u32) {
    if !Path::new("/proc/self/stat").exists() {
        return test_support::skip("the check that processes end needs /proc");
    }
    // An ended process stays in `/proc` as a zombie, with the state `Z`, until its parent reads its
    // exit status.
    let is_there = || {
        let state = std::fs::read_to_string(format!("/proc/{process}/stat")).unwrap_or_default();
        state.rsplit_once(") ").is_some_and(|(_, state)| !state.starts_with('Z'))
    };
    wait_until("the end of the process", || !is_there());
}

/// A coordinator with one or more nodes. It dereferences to [`ServiceCluster`].
pub(super) struct Cluster(ServiceCluster);

impl Cluster {
    /// Chooses the addresses of nodes that run `program`, and starts none of them.
    pub(super) fn new(program: &str, nodes: usize) -> Cluster {
        let mut cluster = ServiceCluster::new(program, nodes, &[]);
        cluster.node_name = "coordinator";
        Cluster(cluster)
    }

    pub(super) fn start() -> Cluster {
        Cluster::of(PROGRAM, 1)
    }

    /// Starts a coordinator with this many nodes. Each node is a process of `program`.
    pub(super) fn of(program: &str, nodes: usize) -> Cluster {
        Cluster(Cluster::new(program, nodes).0.init())
    }

    /// Kills the leader with SIGKILL. Returns its ID.
    pub(super) fn kill_leader(&mut self) -> usize {
        let leader = self.leader();
        self.kill(leader);
        leader
    }

    pub(super) fn worker(&self, slots: &str) -> Process {
        self.worker_with(&["--slots", slots])
    }

    pub(super) fn worker_with(&self, options: &[&str]) -> Process {
        self.worker_by(&[], options)
    }

    /// Starts a worker through `starter`, a command such as `sh -c SCRIPT`. The command line of the
    /// worker is appended to `starter`.
    pub(super) fn worker_by(&self, starter: &[&str], options: &[&str]) -> Process {
        let worker = [&*self.program, "worker", "--cluster", &self.members];
        let command = [starter, &worker, options].concat();
        let worker = start(command[0], &command[1..]);
        assert!(worker.becomes_ready());
        worker
    }

    pub(super) fn submit(&self, folder: &Folder, more: &[&str]) -> Ran {
        let pattern = folder.pattern();
        let output = folder.output();
        let args = ["submit", "--job", "word-count", "--input", &pattern, "--output", &output];
        self.run(&[&args[..], more].concat())
    }

    pub(super) fn job(&self, job: &str) -> serde_json::Value {
        self.run(&["status", job, "--json"]).ok().json()
    }

    /// Waits until the job has ended. Returns its final status.
    #[track_caller]
    pub(super) fn end_of(&self, job: &str) -> serde_json::Value {
        let options = ConnectOptions::new(self.members.parse::<raft_rsm::Cluster>().unwrap());
        let clerk = Clerk::new(options.deadline(TIME_LIMIT).connect());
        let id = JobId(job.parse().unwrap());
        wait_until("the end of the job", || {
            let state = block_on(clerk.done(id, Duration::from_secs(1))).unwrap();
            state != Some(JobState::Unfinished)
        });
        self.job(job)
    }
}

impl Deref for Cluster {
    type Target = ServiceCluster;

    fn deref(&self) -> &ServiceCluster {
        &self.0
    }
}

impl DerefMut for Cluster {
    fn deref_mut(&mut self) -> &mut ServiceCluster {
        &mut self.0
    }
}

pub(super) fn job_of(submitted: &Ran) -> String {
    submitted.json()["job"].to_string()
}

#[test]
fn cli_submits_lists_and_cancels_jobs() {
    let cluster = Cluster::start();
    let waiting = Folder::of_the_book(2, 1);
    let job = job_of(&cluster.submit(&waiting, &["--json"]).ok());
    assert_eq!(cluster.job(&job)["maps"]["pending"], 2, "a task runs without a worker");
    cluster.run(&["cancel", &job]).ok();
    assert_eq!(cluster.job(&job)["state"], "cancelled");
    cluster.run(&["status", "77"]).fails_last(1, &["77"]);
    cluster.run(&["cancel", "77"]).fails_last(1, &["77"]);

    let folders = [Folder::of_the_book(3, 1), Folder::of_the_book(4, 1)];
    let _worker = std::thread::scope(|scope| {
        for folder in &folders {
            scope.spawn(|| cluster.submit(folder, &["--wait"]).ok());
        }
        // The worker starts last, so that the two jobs run at the same time.
        eventually("both jobs", || cluster.run(&["jobs", "--json"]).ok().json().get(2).map(|_| ()));
        cluster.worker("2")
    });
    folders.iter().for_each(|folder| folder.assert_is_done("word-count", &[]));
    let jobs = cluster.run(&["jobs", "--json"]).ok();
    let jobs = jobs.json();
    let states: Vec<_> = jobs.as_array().unwrap().iter().map(|job| job["state"].clone()).collect();
    assert_eq!(states, ["cancelled", "succeeded", "succeeded"]);
    let text = cluster.run(&["jobs"]).ok();
    assert_eq!(text.text().lines().count(), 4, "{text:?}");
}

#[test]
fn automatic_nodes_keep_a_job_through_loss_of_each_disk() {
    let mut cluster = Cluster::new(PROGRAM, 3);
    [3, 1, 2].into_iter().for_each(|id| cluster.spawn_auto(id, &[]));
    (1..=3).for_each(|id| assert!(cluster.node(id).becomes_ready()));
    let folder = Folder::of_the_book(2, 1);
    let job = job_of(&cluster.submit(&folder, &["--json"]).ok());
    for id in 1..=3 {
        cluster.lose(id);
        cluster.test_dir().create_data(id);
        cluster.restart_with(id, &["--auto"]);
    }
    let leader = cluster.kill_leader();
    cluster.restart_with(leader, &["--auto"]);
    let _worker = cluster.worker("1");
    assert_eq!(cluster.end_of(&job)["state"], "succeeded");
    assert!(folder.results() == folder.expected("word-count", &[]), "the results differ");
}

/// After the command `close`, the workers exit as soon as all jobs are done. Until the command
/// `open`, the coordinator refuses new jobs.
#[test]
#[cfg_attr(windows, ignore = "it needs signals")]
fn workers_exit_only_after_output_is_final() {
    let mut cluster = Cluster::start();
    let folder = Folder::of_the_book(8, test_support::short_or_long(1, 2));
    let expected = folder.expected("word-count", &[]);
    cluster.submit(&folder, &[]).ok();
    cluster.run(&["close"]).ok();
    // The workers start last, so that the job is still unfinished when the coordinator closes.
    let workers = [cluster.worker("1"), cluster.worker("1"), cluster.worker("1")];
    for worker in workers {
        worker.end().ok();
        assert!(
            Path::new(&folder.output()).join("_SUCCESS").exists(),
            "a worker ended before the publication"
        );
        folder.assert_has_results(&expected);
    }
    let another = Folder::of_the_book(1, 1);
    let old = Path::new(&another.output()).join("_mapreduce/old");
    std::fs::create_dir_all(old.parent().unwrap()).unwrap();
    std::fs::write(&old, "results").unwrap();
    cluster.submit(&another, &["--force"]).fails_last(1, &["no more jobs", "open"]);
    assert!(old.exists(), "old results were deleted for a refused job");
    std::fs::remove_dir_all(old.parent().unwrap()).unwrap();
    cluster.submit(&another, &[]).fails_last(1, &["no more jobs", "open"]);
    cluster.run(&["open"]).ok();
    let worker = cluster.worker("1");
    cluster.submit(&another, &["--wait"]).ok();
    another.assert_is_done("word-count", &[]);
    worker.signal("TERM");
    assert_eq!(worker.end().code, Some(0));
    cluster.terminate(1);
}

#[test]
fn submit_names_job_when_coordinator_is_lost() {
    let mut cluster = Cluster::start();
    let folder = Folder::of_the_book(1, 1);
    let pattern = folder.pattern();
    let output = folder.output();
    // The short timeout must not include the first election.
    cluster.leader();
    let args =
        ["submit", "--cluster", &cluster.members, "--job", "word-count", "--input", &pattern];
    let more = ["--output", &output, "--wait", "--timeout", "5"];
    let waiting = start(PROGRAM, &[&args[..], &more].concat());
    let line = waiting.line(0);
    let job = line.split_once(':').unwrap().0;
    cluster.kill_leader();
    waiting.end().fails_last(2, &[job, "was submitted", "`status "]);
}

#[test]
fn worker_keeps_trying_without_coordinator() {
    let mut worker = start(PROGRAM, &["worker", "--cluster", "1=127.0.0.1:1", "--timeout", "1"]);
    worker.hears(|line| line.contains("the coordinator does not answer").then_some(()));
    assert!(worker.runs());
}

#[test]
fn job_error_names_deleted_input() {
    let cluster = Cluster::start();
    let folder = Folder::of_the_book(2, 1);
    let job = job_of(&cluster.submit(&folder, &["--json", "--failures", "2"]).ok());
    std::fs::remove_file(folder.input(1)).unwrap();
    let _worker = cluster.worker("1");
    let status = cluster.end_of(&job);
    let error = status["error"].as_str().unwrap();
    assert!(error.contains("1.txt") && error.contains("map task 1"), "{status}");
    assert!(!Path::new(&folder.output()).join("part-00000").exists());
    assert_eq!(folder.left(), ["_mapreduce"], "no `submit --wait` has deleted the files");
    // Other jobs still succeed.
    let another = Folder::of_the_book(2, 1);
    cluster.submit(&another, &["--wait"]).ok();
    another.assert_is_done("word-count", &[]);
}

#[test]
fn job_fails_and_names_a_folder_that_its_worker_lacks() {
    let cluster = Cluster::start();
    let folder = Folder::of_the_book(1, 1);
    let job = job_of(&cluster.submit(&folder, &["--json", "--failures", "1"]).ok());
    assert!(cluster.run(&["status", &job]).ok().text().contains("waiting for a worker"));
    // The worker finds another folder under the same path, as it would on another machine.
    let elsewhere = tempfile::tempdir().unwrap();
    std::fs::rename(folder.dir.path(), elsewhere.path().join("moved")).unwrap();
    let _worker = cluster.worker("1");
    let error = cluster.end_of(&job)["error"].to_string();
    for words in ["does not share the output folder", "and the input"] {
        assert!(error.contains(words), "{error}");
    }
    assert!(!folder.dir.path().exists(), "the worker has written nothing");
}

#[test]
fn job_succeeds_in_an_output_folder_that_only_workers_see() {
    let cluster = Cluster::start();
    let folder = Folder::of_the_book(2, 1);
    std::fs::create_dir_all(folder.output()).unwrap();
    let job = job_of(&cluster.submit(&folder, &["--json", "--failures", "1"]).ok());
    std::fs::rename(folder.output(), folder.dir.path().join("of-submit")).unwrap();
    let _worker = cluster.worker("1");
    cluster.end_of(&job);
    folder.assert_is_done("word-count", &[]);
}

#[test]
#[cfg_attr(windows, ignore = "it needs signals")]
fn submit_does_not_claim_results_that_it_cannot_find() {
    let cluster = Cluster::start();
    let folder = Folder::of_the_book(1, 1);
    let args = ["submit", "--cluster", &cluster.members, "--job", "word-count", "--wait"];
    let places = ["--input", &folder.pattern(), "--output", &folder.output()];
    std::fs::create_dir_all(folder.output()).unwrap();
    let submit = start(PROGRAM, &[&args[..], &places].concat());
    let line = submit.line(0);
    let job = line.split([' ', ':']).nth(1).unwrap();
    // While `submit` is paused, the path leads to a folder without the marker.
    submit.signal("STOP");
    std::fs::remove_dir_all(folder.output()).unwrap();
    let _worker = cluster.worker("1");
    cluster.end_of(job);
    folder.assert_is_done("word-count", &[]);
    std::fs::remove_dir_all(folder.output()).unwrap();
    submit.signal("CONT");
    submit.end().fails_last(1, &["its results are not in"]);
}

#[test]
fn submit_warns_of_results_among_its_inputs() {
    let cluster = Cluster::start();
    let folder = Folder::of_the_book(1, 1);
    let path = |name: &str| folder.dir.path().join(name).display().to_string();
    std::fs::create_dir(path("in/old")).unwrap();
    for name in ["in/old/_SUCCESS", "in/old/merged", "in/old/part-00000"] {
        std::fs::write(path(name), "job 7").unwrap();
    }
    let warns = |input: &str, words: &str| {
        let output = path(&format!("out {} {words}", input.len()));
        let args = ["submit", "--job", "word-count", "--input", &path(input), "--output", &output];
        cluster.run(&args).ok().stderr.contains(words)
    };
    for (input, is_warned) in
        [("in", true), ("in/**", true), ("in/old/**", false), ("in/**/*.txt", false)]
    {
        assert_eq!(warns(input, "results of another job"), is_warned, "{input}");
    }
    std::fs::remove_file(path("in/old/_SUCCESS")).unwrap();
    for input in ["in/old", "in/old/*"] {
        assert!(warns(input, "count twice"), "{input}");
    }
}
