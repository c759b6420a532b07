//! Tests that start the coordinator nodes and the workers one by one, without the command `run`,
//! and then submit jobs to them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::executor::block_on;
use mapreduce_example::coordinator::{Clerk, JobState};
use mapreduce_example::ground::worker_client;
use mapreduce_example::task::JobId;
use raft_rsm::raft_core::{NodeId, Role};
use test_support::{Process, Ran, eventually, free_members};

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
    eventually("the end of the process", || (!is_there()).then_some(()));
}

/// A coordinator with one or more nodes, which are killed on drop.
pub(super) struct Cluster {
    program: &'static str,
    text: String,
    nodes: BTreeMap<u64, Process>,
    dir: tempfile::TempDir,
}

impl Cluster {
    pub(super) fn start() -> Cluster {
        Cluster::of(PROGRAM, 1)
    }

    /// Starts a coordinator with this many nodes. Each node is a process of `program`.
    pub(super) fn of(program: &'static str, nodes: u64) -> Cluster {
        Cluster::begun_by(program, nodes, |cluster| {
            (1..=nodes).all(|id| cluster.start_node(id, &["--init"]))
        })
    }

    /// Starts nodes that have run before. `create` creates the data directory of a node.
    pub(super) fn on_data(nodes: u64, create: impl Fn(u64, &Path)) -> Cluster {
        Cluster::begun_by(PROGRAM, nodes, |cluster| {
            (1..=nodes).all(|id| {
                create(id, &cluster.data(id));
                cluster.start_node(id, &[])
            })
        })
    }

    /// Calls `start` with new ports until it succeeds in starting the nodes.
    fn begun_by(
        program: &'static str,
        nodes: u64,
        start: impl Fn(&mut Cluster) -> bool,
    ) -> Cluster {
        for _ in 0..5 {
            let text = free_members(nodes.try_into().unwrap());
            let dir = tempfile::tempdir().unwrap();
            let mut cluster = Cluster { program, text, nodes: BTreeMap::new(), dir };
            if start(&mut cluster) {
                return cluster;
            }
        }
        panic!("no free port");
    }

    pub(super) fn text(&self) -> &str {
        &self.text
    }

    pub(super) fn data(&self, id: u64) -> PathBuf {
        self.dir.path().join(format!("node{id}"))
    }

    fn start_node(&mut self, id: u64, more: &[&str]) -> bool {
        self.spawn_node(id, more);
        self.is_ready(id)
    }

    fn spawn_node(&mut self, id: u64, more: &[&str]) {
        let data = self.data(id).display().to_string();
        let args = ["coordinator", "--id", &id.to_string(), "--cluster", &self.text];
        let args = [&args[..], &["--data", &data], more].concat();
        self.nodes.insert(id, start(self.program, &args));
    }

    /// Waits until the node is ready or has ended.
    fn is_ready(&self, id: u64) -> bool {
        self.nodes[&id].becomes_ready()
    }

    /// Starts these nodes with `--auto` and empty directories. Returns whether all of them run.
    fn start_empty(&mut self, ids: &[u64]) -> bool {
        for &id in ids {
            std::fs::create_dir(self.data(id)).unwrap();
            self.spawn_node(id, &["--auto"]);
        }
        // If another process has taken the port of a node, the other nodes would wait for that node
        // forever.
        let has_started = eventually("the data of the nodes", || {
            let has_failed = !self.nodes.values_mut().all(Process::runs);
            let have_data = ids.iter().all(|id| self.data(*id).join("identity").exists());
            (has_failed || have_data).then_some(!has_failed)
        });
        has_started && ids.iter().all(|id| self.is_ready(*id))
    }

    /// Kills the leader with SIGKILL. Returns its ID.
    pub(super) fn kill_leader(&mut self) -> u64 {
        let leader = self.leader();
        drop(self.nodes.remove(&leader));
        leader
    }

    /// Restarts a killed node.
    pub(super) fn start_again(&mut self, id: u64) {
        assert!(self.start_node(id, &[]), "node {id} does not start again");
    }

    /// Restarts a node with a live page.
    pub(super) fn restart_with_page(&mut self, id: u64) -> &Process {
        drop(self.nodes.remove(&id));
        assert!(self.start_node(id, &["--http", "127.0.0.1:0"]), "node {id} does not start again");
        &self.nodes[&id]
    }

    fn leader(&self) -> u64 {
        let (_runtime, client) = worker_client(&self.text.parse().unwrap());
        eventually("a leader", || {
            self.nodes.keys().copied().find(|id| {
                let status = block_on(client.status(NodeId(*id)));
                status.is_ok_and(|status| status.role == Role::Leader)
            })
        })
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
        let worker = [self.program, "worker", "--cluster", &self.text];
        let command = [starter, &worker, options].concat();
        let worker = start(command[0], &command[1..]);
        assert!(worker.becomes_ready());
        worker
    }

    pub(super) fn run(&self, command: &str, args: &[&str]) -> Ran {
        let args = [&[command, "--cluster", &self.text], args].concat();
        start(self.program, &args).end()
    }

    pub(super) fn submit(&self, folder: &Folder, more: &[&str]) -> Ran {
        let pattern = folder.pattern();
        let output = folder.output();
        let args = ["--job", "word-count", "--input", &pattern, "--output", &output];
        self.run("submit", &[&args[..], more].concat())
    }

    pub(super) fn status(&self, job: &str) -> serde_json::Value {
        self.run("status", &[job, "--json"]).ok().json()
    }

    /// Waits until the job has ended. Returns its final status.
    #[track_caller]
    pub(super) fn end_of(&self, job: &str) -> serde_json::Value {
        let (_runtime, client) = worker_client(&self.text.parse().unwrap());
        let clerk = Clerk::new(client);
        let id = JobId(job.parse().unwrap());
        eventually("the end of the job", || {
            let state = block_on(clerk.done(id, Duration::from_secs(1))).unwrap();
            (state != Some(JobState::Unfinished)).then_some(())
        });
        self.status(job)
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
    assert_eq!(cluster.status(&job)["maps"]["pending"], 2, "a task runs without a worker");
    cluster.run("cancel", &[&job]).ok();
    assert_eq!(cluster.status(&job)["state"], "cancelled");
    cluster.run("status", &["77"]).fails_last(1, &["77"]);
    cluster.run("cancel", &["77"]).fails_last(1, &["77"]);

    let folders = [Folder::of_the_book(3, 1), Folder::of_the_book(4, 1)];
    let _worker = std::thread::scope(|scope| {
        for folder in &folders {
            scope.spawn(|| cluster.submit(folder, &["--wait"]).ok());
        }
        // The worker starts last, so that the two jobs run at the same time.
        eventually("both jobs", || cluster.run("jobs", &["--json"]).ok().json().get(2).map(|_| ()));
        cluster.worker("2")
    });
    folders.iter().for_each(|folder| folder.assert_is_done("word-count", &[]));
    let jobs = cluster.run("jobs", &["--json"]).ok();
    let jobs = jobs.json();
    let states: Vec<_> = jobs.as_array().unwrap().iter().map(|job| job["state"].clone()).collect();
    assert_eq!(states, ["cancelled", "succeeded", "succeeded"]);
    let text = cluster.run("jobs", &[]).ok();
    assert_eq!(text.text().lines().count(), 4, "{text:?}");
}

#[test]
fn automatic_nodes_keep_a_job_through_loss_of_each_disk() {
    let mut cluster = Cluster::begun_by(PROGRAM, 3, |cluster| cluster.start_empty(&[3, 1, 2]));
    let folder = Folder::of_the_book(2, 1);
    let job = job_of(&cluster.submit(&folder, &["--json"]).ok());
    for id in 1..=3 {
        drop(cluster.nodes.remove(&id));
        std::fs::remove_dir_all(cluster.data(id)).unwrap();
        assert!(cluster.start_empty(&[id]), "node {id} does not return");
    }
    let leader = cluster.kill_leader();
    assert!(cluster.start_node(leader, &["--auto"]), "node {leader} does not start again");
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
    cluster.run("close", &[]).ok();
    // The workers start last, so that the job is still unfinished when the coordinator closes.
    let workers = [cluster.worker("1"), cluster.worker("1"), cluster.worker("1")];
    for worker in workers {
        let ended = worker.end();
        assert_eq!(ended.code, Some(0), "{ended:?}");
        assert!(
            Path::new(&folder.output()).join("_SUCCESS").exists(),
            "a worker ended before the publication"
        );
        folder.assert_has_results(&expected);
    }
    let another = Folder::of_the_book(1, 1);
    let old = Path::new(&another.output()).join("old");
    std::fs::create_dir(another.output()).unwrap();
    std::fs::write(&old, "results").unwrap();
    cluster.submit(&another, &["--force"]).fails_last(1, &["no more jobs", "open"]);
    assert!(old.exists(), "old results were deleted for a refused job");
    std::fs::remove_file(&old).unwrap();
    cluster.submit(&another, &[]).fails_last(1, &["no more jobs", "open"]);
    cluster.run("open", &[]).ok();
    let worker = cluster.worker("1");
    cluster.submit(&another, &["--wait"]).ok();
    another.assert_is_done("word-count", &[]);
    worker.signal("TERM");
    assert_eq!(worker.end().code, Some(0));
    for node in std::mem::take(&mut cluster.nodes).into_values() {
        node.signal("TERM");
        assert_eq!(node.end().code, Some(0));
    }
}

#[test]
fn submit_names_job_when_coordinator_is_lost() {
    let mut cluster = Cluster::start();
    let folder = Folder::of_the_book(1, 1);
    let pattern = folder.pattern();
    let output = folder.output();
    let args = ["submit", "--cluster", &cluster.text, "--job", "word-count", "--input", &pattern];
    let more = ["--output", &output, "--wait", "--timeout", "5"];
    let waiting = start(PROGRAM, &[&args[..], &more].concat());
    let line = waiting.line(0);
    let job = line.split_once(':').unwrap().0;
    cluster.kill_leader();
    waiting.end().fails_last(2, &[job, "was submitted", "`status "]);
}

#[test]
fn worker_keeps_trying_without_coordinator() {
    let mut worker = start(PROGRAM, &["worker", "--cluster", "1=127.0.0.1:1"]);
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
    assert!(cluster.run("status", &[&job]).ok().text().contains("waiting for a worker"));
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
    let args = ["submit", "--cluster", cluster.text(), "--job", "word-count", "--wait"];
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
    let ran = submit.end();
    assert!(ran.text().contains("its results were not found here"), "{ran:?}");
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
        let args = ["--job", "word-count", "--input", &path(input), "--output", &output];
        cluster.run("submit", &args).ok().stderr.contains(words)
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
