//! Tests that a coordinator opens the data of each earlier release. `stored/make.sh` wrote the
//! folders in `stored/`, each with the program of its release. Each archive there has the
//! directories of three nodes, and the output of `jobs --json`.

use std::fs;
use std::path::Path;

use futures::executor::block_on;
use mapreduce_example::ground::worker_client;
use raft_rsm::raft_core::NodeId;
use serde_json::Value;
use test_support::{TIME_LIMIT, released};

use super::cluster::Cluster;

const ARCHIVES: [&[u8]; 2] =
    [include_bytes!("stored/0.1.3.tar.gz"), include_bytes!("stored/0.1.4.tar.gz")];

/// Clears the fields that change with time. The stored attempts have no workers any more, so their
/// leases expire and their tasks become pending.
fn without_attempts(mut job: Value) -> Value {
    if job["state"] == "unfinished" {
        for field in ["attempts", "running", "seconds"] {
            job[field] = Value::Null;
        }
        for phase in ["maps", "reduces"] {
            job[phase]["pending"] = Value::Null;
        }
    }
    job
}

#[track_caller]
fn assert_is_complete(cluster: &Cluster, jobs: &[Value]) {
    let listed = cluster.run("jobs", &["--json"]).ok().json();
    assert_eq!(listed.as_array().unwrap().len(), jobs.len());
    for job in jobs {
        let stored = cluster.status(&job["job"].to_string());
        assert_eq!(without_attempts(stored), without_attempts(job.clone()));
    }
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        let to = to.join(entry.file_name());
        match entry.path().is_dir() {
            true => copy(&entry.path(), &to),
            false => drop(fs::copy(entry.path(), to).unwrap()),
        }
    }
}

#[test]
fn coordinator_opens_complete_data_of_each_release() {
    let releases = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/it/processes/stored");
    let folders = fs::read_dir(releases).unwrap().map(|entry| entry.unwrap().path());
    let mut opened = 0;
    for release in folders.filter(|path| path.is_dir()) {
        let jobs = fs::read_to_string(release.join("jobs.jsonl")).unwrap();
        let jobs: Vec<Value> = jobs.lines().map(|job| serde_json::from_str(job).unwrap()).collect();
        let mut cluster = Cluster::start();
        let node = cluster.kill_leader();
        fs::remove_dir_all(cluster.data(node)).unwrap();
        copy(&release.join("node"), &cluster.data(node));
        cluster.start_again(node);
        assert_is_complete(&cluster, &jobs);
        // The node has now rewritten the data in its current formats.
        let (_runtime, client) = worker_client(&cluster.text().parse().unwrap());
        block_on(client.snapshot(NodeId(node), TIME_LIMIT)).unwrap();
        cluster.kill_leader();
        cluster.start_again(node);
        assert_is_complete(&cluster, &jobs);
        opened += 1;
    }
    assert!(opened >= 1, "there are no folders");
}

#[test]
fn coordinators_open_complete_data_of_each_archived_release() {
    for archive in ARCHIVES {
        let dir = tempfile::tempdir().unwrap();
        released::unpack(archive, dir.path());
        let cluster =
            Cluster::on_data(3, |id, data| copy(&dir.path().join(format!("n{id}")), data));
        let jobs: Value =
            serde_json::from_slice(&fs::read(dir.path().join("jobs.json")).unwrap()).unwrap();
        assert_eq!(cluster.run("jobs", &["--json"]).ok().json(), jobs);
    }
}
