//! Test of a worker with a hung call. Only the end of the worker's process can stop this call.

use std::process::Command;

use super::Folder;
use super::cluster::{Cluster, job_of};

/// One input is a pipe without a writer. The map task tries to open it and blocks forever.
#[test]
#[cfg_attr(windows, ignore = "it needs mkfifo")]
fn worker_reports_hung_call_and_exits() {
    let cluster = Cluster::start();
    let folder = Folder::of_the_book(3, 1);
    let job = job_of(&cluster.submit(&folder, &["--json"]).ok());
    let pipe = folder.input(1);
    let text = std::fs::read(folder.input(1)).unwrap();
    std::fs::remove_file(&pipe).unwrap();
    assert!(Command::new("mkfifo").arg(&pipe).status().unwrap().success());
    let ended = cluster.worker_with(&["--slots", "1", "--hang-seconds", "10"]).end();
    ended.fails_last(1, &[&job, "map task 1", "hangs", "10 seconds"]);
    assert_eq!(ended.stderr.lines().count(), 1, "{ended:?}");
    let status = cluster.job(&job);
    let failure = status["failures"][0]["error"].as_str().unwrap_or_default();
    assert!(failure.contains("word-count") && failure.contains("hung"), "{status}");
    assert_eq!(status["attempts"], serde_json::json!([]), "{status}");

    std::fs::remove_file(&pipe).unwrap();
    std::fs::write(&pipe, text).unwrap();
    let worker = cluster.worker("1");
    cluster.run(&["close"]).ok();
    assert_eq!(worker.end().code, Some(0));
    folder.assert_is_done("word-count", &[]);
}
