//! Tests that a coordinator opens the data of each earlier release. `stored/make.sh` wrote the
//! folders in `stored/`, each with the program of its release. Each archive there has the
//! directories of three nodes, and the output of `jobs --json`.

use std::fs;
use std::path::Path;

use serde_json::Value;
use test_support::{copy_dir, released};

use super::PROGRAM;
use super::cluster::Cluster;

const ARCHIVES: [&[u8]; 5] = [
    include_bytes!("stored/0.1.3.tar.gz"),
    include_bytes!("stored/0.1.4.tar.gz"),
    include_bytes!("stored/0.1.5.tar.gz"),
    include_bytes!("stored/0.1.6.tar.gz"),
    include_bytes!("stored/0.2.0.tar.gz"),
];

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
    let listed = cluster.run(&["jobs", "--json"]).ok().json();
    assert_eq!(listed.as_array().unwrap().len(), jobs.len());
    for job in jobs {
        let stored = cluster.job(&job["job"].to_string());
        assert_eq!(without_attempts(stored), without_attempts(job.clone()));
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
        let mut cluster = Cluster::new(PROGRAM, 1);
        copy_dir(&release.join("node"), &cluster.data(1));
        cluster.restart(1);
        assert_is_complete(&cluster, &jobs);
        // The node has now rewritten the data in its current formats.
        cluster.run(&["snapshot"]).ok();
        cluster.restart(1);
        assert_is_complete(&cluster, &jobs);
        opened += 1;
    }
    assert!(opened >= 1, "there are no folders");
}

#[test]
fn coordinators_open_complete_data_of_each_archived_release() {
    for archive in ARCHIVES {
        let mut cluster = Cluster::new(PROGRAM, 3);
        released::unpack(archive, cluster.dir());
        for id in 1..=3 {
            fs::rename(cluster.path(&format!("n{id}")), cluster.data(id)).unwrap();
            cluster.restart(id);
        }
        let jobs: Value = cluster.read("jobs.json").parse().unwrap();
        assert_eq!(cluster.run(&["jobs", "--json"]).ok().json(), jobs);
    }
}

/// A node ignores a baseline that it cannot read, so a successful start does not show that it was compared.
#[test]
fn program_passes_the_baseline_of_each_release() {
    for (number, archive) in ARCHIVES.into_iter().enumerate() {
        let cluster = Cluster::new(PROGRAM, 1);
        released::unpack(archive, cluster.dir());
        for data in ["n1", "n2", "n3"] {
            let trial = cluster.run(&["inspect", "--data", data, "--try-restore"]).ok();
            // Releases have baselines since 0.1.5.
            match number {
                0 | 1 => assert!(trial.stderr.contains("has no baseline"), "{trial:?}"),
                _ => assert_eq!(trial.stderr, ""),
            }
        }
    }
}
