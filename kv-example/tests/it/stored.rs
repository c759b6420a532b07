//! Tests that a node opens the data of each earlier release. `make.sh` wrote the folders in
//! `stored/`, each with the program of its release.
//!
//! Each archive there has the directories of three nodes, a backup, the output of `scan --json`, and the
//! lease of the key `tied`. The request with the `Idempotency-Key` `released-1` has created the key `once`.

use std::fs;
use std::path::{Path, PathBuf};

use test_support::http::{ask, get};
use test_support::{copy_dir, released, wait_until};

use crate::process::{Cluster, PROGRAM, restore};
use crate::witness::wait_until_safe;

const ARCHIVES: [&[u8]; 5] = [
    include_bytes!("stored/0.1.3.tar.gz"),
    include_bytes!("stored/0.1.4.tar.gz"),
    include_bytes!("stored/0.1.5.tar.gz"),
    include_bytes!("stored/0.1.6.tar.gz"),
    include_bytes!("stored/0.2.0.tar.gz"),
];

/// Sends the requests of `make.sh` that have an `Idempotency-Key` once more. Each gets the stored
/// response, and changes nothing.
#[track_caller]
fn assert_responses_are_known(node: &str, prefix: &str) {
    let once = |method, path: &str, body: &[u8]| {
        let name = match method {
            "POST" => format!("{prefix} transaction"),
            _ => format!("{prefix} {}", method.to_lowercase()),
        };
        ask(node, method, path, &[("idempotency-key", &name)], body)
    };
    let put = once("PUT", &format!("/v1/kv/{prefix}%2Fonce"), b"written once").is(201);
    assert_eq!(put.json()["version"], 1);
    once("DELETE", &format!("/v1/kv/{prefix}%2Fmore"), b"").is(204);
    let transaction = br#"{"conditions": [{"key": "none", "version": 7}], "writes": []}"#;
    let error = once("POST", "/v1/transactions", transaction).fails(412, "condition-failed");
    assert_eq!(error["current_version"], 0);
}

#[track_caller]
fn assert_is_complete(cluster: &Cluster, release: &Path) {
    let keys = fs::read_to_string(release.join("scan.jsonl")).unwrap();
    assert_eq!(cluster.run(&["scan", "--json"]).ok().text(), keys);
    let entries = keys.lines().map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap());
    for tied in entries.filter(|entry| entry["lease"].is_u64()) {
        let shown = cluster.run(&["lease", "show", "--json", &tied["lease"].to_string()]).ok();
        let lease = shown.json();
        assert_eq!((&lease["keys"][0], &lease["ttl_seconds"]), (&tied["key"], &86_400.0.into()));
    }
    for prefix in ["snapshot", "log"] {
        assert_responses_are_known(cluster.http(1), prefix);
    }
    // The folder of release 0.1.0 has no such file.
    for line in fs::read_to_string(release.join("etags")).unwrap_or_default().lines() {
        let (key, etag) = line.split_once(' ').unwrap();
        assert_eq!(get(cluster.http(1), &format!("/v1/kv/{key}")).is(200).header("etag"), etag);
    }
    let status = cluster.status().swap_remove(0);
    assert_eq!((&status["sessions"]["count"], &status["names"]["count"]), (&1.into(), &6.into()));
}

/// Returns the folders of all releases, from the oldest on.
fn releases() -> Vec<PathBuf> {
    let stored = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/it/stored");
    let entries = fs::read_dir(stored).unwrap().map(|entry| entry.unwrap().path());
    let mut folders: Vec<_> = entries.filter(|path| path.is_dir()).collect();
    folders.sort();
    assert!(folders.len() >= 2, "folders are missing");
    folders
}

/// Returns a cluster of one node, which is down and has no directory.
fn without_data() -> Cluster {
    Cluster::new(PROGRAM, 1, &["--http", "127.0.0.1:0"])
}

/// Starts the node with `options`, and compares its data with that of the release.
#[track_caller]
fn assert_opens(cluster: &mut Cluster, release: &Path, options: &[&str]) {
    cluster.restart_with(1, options);
    assert_is_complete(cluster, release);
    // The node has now rewritten the data in its current formats.
    cluster.run(&["snapshot"]).ok();
    cluster.restart_with(1, options);
    assert_is_complete(cluster, release);
}

#[test]
fn node_opens_complete_data_of_each_release() {
    for release in releases() {
        for options in [&[][..], &["--auto"]] {
            let mut cluster = without_data();
            copy_dir(&release.join("node"), &cluster.data(1));
            assert_opens(&mut cluster, &release, options);
        }
    }
}

#[test]
fn backup_of_each_release_is_restored_completely() {
    // Release 0.1.0 has no command `backup`.
    for release in &releases()[1..] {
        let mut cluster = without_data();
        let backup = cluster.dir().join("backup");
        let data = cluster.data(1);
        copy_dir(&release.join("backup"), &backup);
        restore(backup.to_str().unwrap(), data.to_str().unwrap(), &cluster.members).ok();
        assert_opens(&mut cluster, release, &[]);
    }
}

/// Returns nodes that are down and have no directories, with the unpacked archive beside them.
fn with_archive(archive: &[u8], count: usize) -> Cluster {
    let cluster = Cluster::new(PROGRAM, count, &["--http", "127.0.0.1:0"]);
    released::unpack(archive, cluster.dir());
    cluster
}

#[track_caller]
fn assert_matches_archive(cluster: &Cluster) {
    let lease = cluster.run(&["lease", "show", "--json", cluster.read("lease").trim()]).ok().json();
    assert_eq!(lease["keys"][0], "tied");
    let name = [("idempotency-key", "released-1")];
    ask(cluster.http(cluster.leader()), "PUT", "/v1/kv/once", &name, b"first").is(201);
    assert_eq!(cluster.run(&["scan", "--json"]).ok().text(), cluster.read("scan.jsonl"));
}

#[test]
fn nodes_open_complete_data_of_each_archived_release() {
    for archive in ARCHIVES {
        let mut cluster = with_archive(archive, 3);
        for id in 1..=3 {
            copy_dir(&cluster.dir().join(format!("n{id}")), &cluster.data(id));
            cluster.restart(id);
        }
        assert_matches_archive(&cluster);
        cluster.run(&["snapshot"]).ok();
        (1..=3).for_each(|id| cluster.kill(id));
        (1..=3).for_each(|id| cluster.restart(id));
        assert_matches_archive(&cluster);
    }
}

#[test]
fn released_versions_hold_once_and_do_not_return() {
    let mut cluster = with_archive(ARCHIVES[3], 3);
    for id in 1..=3 {
        copy_dir(&cluster.dir().join(format!("n{id}")), &cluster.data(id));
        cluster.restart(id);
    }
    wait_until("version 3 is in force", || cluster.status().iter().all(|it| it["version"] == 3));
    let entry = cluster.run(&["get", "once", "--json"]).ok().json();
    let version = entry["version"].to_string();
    let conditional = ["put", "once", "new", "--version", &version];
    assert_eq!(cluster.run(&conditional).ok().text(), "2\n");
    cluster.run(&["delete", "once"]).ok();
    cluster.run(&["put", "once", "theirs"]).ok();
    cluster.run(&conditional).fails(1, &["nothing was written"]);
}

/// A node ignores a baseline that it cannot read, so a successful start does not show that it was compared.
#[test]
fn program_passes_the_baseline_of_each_release() {
    for (number, archive) in ARCHIVES.into_iter().enumerate() {
        let cluster = with_archive(archive, 1);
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

#[test]
fn backup_of_each_archived_release_is_restored_completely() {
    for archive in ARCHIVES {
        let mut cluster = with_archive(archive, 1);
        restore(&cluster.path("backup"), cluster.data(1).to_str().unwrap(), &cluster.members).ok();
        cluster.restart(1);
        assert_matches_archive(&cluster);
    }
}

/// Each archive has the directories of a witness and two full nodes, and the output of `export`. Only the logs
/// have the key `after`.
#[test]
fn witness_and_full_nodes_open_their_released_data() {
    let previous = include_bytes!("stored/0.2.0-witness.tar.gz");
    for archive in [&include_bytes!("stored/0.1.6-witness.tar.gz")[..], previous] {
        let mut cluster = with_archive(archive, 3);
        (1..=3).for_each(|id| copy_dir(&cluster.dir().join(format!("n{id}")), &cluster.data(id)));
        cluster.restart_with(1, &["--witness"]);
        (2..=3).for_each(|id| cluster.restart(id));
        wait_until_safe(&cluster);
        // The majority now needs the witness.
        cluster.kill(3);
        cluster.run(&["get", "after"]).ok();
        cluster.run(&["put", "later", "value"]).ok();
        assert_eq!(cluster.run(&["export"]).ok().text(), cluster.read("export.txt"));
    }
}
